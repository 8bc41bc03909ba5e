//! Opens the store of a task, and binds a new job to it.
//!
//! An unbound database is either the first store of a new job or a wrong URL, and only the leader
//! can tell which. Binding a wrong one would make all saved keys look empty.

use std::time::Duration;

use futures_util::future::select_ok;
use mandoline_core::name::JobName;
use mandoline_core::task::Address;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_store::{Database, Error, TakeOver};
use tokio::time::timeout;

/// The wait for the leader. After it, a task opens only a database that is set up already.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the database at `url` for a task of `job`.
pub async fn open_job_store(
    url: &str,
    job: &JobName,
    assigners: &[Address],
    connector: &Connector,
) -> Result<Database, Error> {
    let Some(incarnation) = incarnation_if_new(job, assigners, connector).await else {
        return Database::open(url).await;
    };
    let database = Database::create(url).await?;
    database.bind(job, incarnation, TakeOver::No).await?;

    // Another task of this job may have written rows meanwhile, but then the job is no longer new.
    let has_rows = database.has_rows(job, incarnation).await?;
    if has_rows && incarnation_if_new(job, assigners, connector).await.is_some() {
        return Err(Error::DeletedJob(job.clone()));
    }
    Ok(database)
}

/// Returns the cluster's incarnation, if the leader confirms that the job has never had a store.
async fn incarnation_if_new(
    job: &JobName,
    assigners: &[Address],
    connector: &Connector,
) -> Option<u64> {
    let calls = assigners.iter().map(|at| Box::pin(status_by_leader(job, at, connector)));
    let (status, _) = timeout(LEADER_TIMEOUT, select_ok(calls)).await.ok()?.ok()?;
    Some(status.generation?.incarnation).filter(|_| status.never_had_store)
}

async fn status_by_leader(
    job: &JobName,
    assigner: &Address,
    connector: &Connector,
) -> Result<pb::JobStatus, ()> {
    let channel = connector.connect(assigner).await.map_err(drop)?;
    let admin = AdminClient::with_interceptor(channel, connector.authorize());
    let request = pb::GetJobRequest { name: job.to_string() };
    let status =
        admin.max_decoding_message_size(usize::MAX).get_job(request).await.map_err(drop)?;
    Some(status.into_inner()).filter(|status| !status.stale).ok_or(())
}
