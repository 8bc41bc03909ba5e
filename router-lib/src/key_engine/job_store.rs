//! Opens the store of a task, and binds a new job to it.
//!
//! An unbound database is either the first store of a new job or a wrong URL, and only the leader
//! can tell which. Binding a wrong one would make all saved keys look empty.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_store::{Database, Error, TakeOver};
use tokio::time::timeout;
use tonic::Code;

/// The wait for the leader. After it, a task opens only a database that is set up already.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the database at `url` for a task of `job`.
pub async fn open_job_store(
    url: &str,
    job: &JobName,
    assigners: &[Address],
    connector: &Connector,
) -> Result<Database, Error> {
    let ask = || ask_leader(job, assigners, connector);
    let answer = ask().await;
    let database = match answer {
        Answer::New(_) => Database::create(url).await?,
        Answer::WithStore(recorded) => Database::open_recorded(url, recorded).await?,
        _ => Database::open(url).await?,
    };
    match answer {
        Answer::New(incarnation) => {
            database.bind(job, incarnation, TakeOver::No).await?;
            // Another task of this job may have written the rows, but then it is no longer new.
            let has_rows = database.last_writer(job).await? == Some(incarnation);
            if has_rows && matches!(ask().await, Answer::New(_)) {
                return Err(Error::DeletedJob(job.clone()));
            }
        }
        // The task would take keys that it cannot save, and make the job record this store.
        Answer::WithoutStore(incarnation) => database.check_binding(job, incarnation).await?,
        Answer::NoJob if database.last_writer(job).await?.is_some() => {
            return Err(Error::RowsWithoutJob(job.clone()));
        }
        Answer::NoJob | Answer::WithStore(_) | Answer::None => {}
    }
    Ok(database)
}

/// What the assigners say about a job's store. The number is the cluster's incarnation.
#[derive(Clone, Copy)]
enum Answer {
    /// The job has never had a store.
    New(u64),
    /// The job has none, but may have had one.
    WithoutStore(u64),
    /// The job has one, and the leader refuses a task with any other. A copy of the database has
    /// the same store, so the task itself has to compare it with the job's record.
    WithStore(Option<DatabaseIdentity>),
    NoJob,
    None,
}

async fn ask_leader(job: &JobName, assigners: &[Address], connector: &Connector) -> Answer {
    let calls =
        assigners.iter().map(|it| timeout(LEADER_TIMEOUT, ask_assigner(job, it, connector)));
    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut best = Answer::None;
    while let Some(answer) = calls.next().await {
        match answer {
            // A node that is still joining knows no job, so another one may know better.
            Ok(Answer::NoJob) => best = Answer::NoJob,
            Ok(Answer::None) | Err(_) => {}
            Ok(answer) => return answer,
        }
    }
    best
}

async fn ask_assigner(job: &JobName, assigner: &Address, connector: &Connector) -> Answer {
    let Ok(channel) = connector.connect(assigner).await else { return Answer::None };
    let admin = AdminClient::with_interceptor(channel, connector.authorize());
    let request = pb::GetJobRequest { name: job.to_string() };
    let status = match admin.max_decoding_message_size(usize::MAX).get_job(request).await {
        Ok(status) => status.into_inner(),
        Err(error) if error.code() == Code::NotFound => return Answer::NoJob,
        Err(_) => return Answer::None,
    };
    match status.generation.filter(|_| !status.stale) {
        None => Answer::None,
        Some(_) if !status.store_id.is_empty() => {
            Answer::WithStore(status.database.and_then(|it| it.try_into().ok()))
        }
        Some(generation) if status.never_had_store => Answer::New(generation.incarnation),
        Some(generation) => Answer::WithoutStore(generation.incarnation),
    }
}
