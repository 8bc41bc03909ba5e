//! The command `store upgrade`.
//!
//! The new format locks tasks of 0.1.1 out, so they cannot lose state. The checks here prevent the
//! outage of their keys.

use std::process::ExitCode;

use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_core::owner::store::{NEWEST_FORMAT, Store as _};
use mandoline_proto::pb;
use mandoline_proto::task_labels::abilities;
use mandoline_store::{Database, Error, Format};
use serde_json::json;

use crate::admin_commands::AdminArgs;

/// Runs `store upgrade`.
pub(crate) async fn upgrade(
    url: &str,
    ignores_unknown_jobs: bool,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let database = Database::open(url).await.map_err(UserError::new)?;
    let (result, text) = match database.format() {
        Format::Two => ("unchanged", format!("the store has format {NEWEST_FORMAT} already\n")),
        Format::One => {
            let client = ask.client()?;
            for job in database.jobs().await.map_err(UserError::new)? {
                match find_bound_job(&client, &database, &job).await? {
                    Some(status) => check_tasks(&job, &status, &database)?,
                    None if ignores_unknown_jobs => {}
                    None => return Err(unknown_job(&job)),
                }
            }
            database.upgrade().await.map_err(|error| refusal().because(error))?;
            ("upgraded", format!("upgraded the store to format {NEWEST_FORMAT}\n"))
        }
    };
    ask.output.print(&json!({ "result": result, "format": NEWEST_FORMAT }), text);
    Ok(ExitCode::SUCCESS)
}

/// Returns a job's status, if the database's job of that name is this cluster's.
async fn find_bound_job(
    client: &AssignerClient,
    database: &Database,
    job: &JobName,
) -> Result<Option<pb::JobStatus>, UserError> {
    let Some(status) = client.job_status(job).await? else { return Ok(None) };
    let incarnation = status.generation.unwrap_or_default().incarnation;
    match database.check_binding(job, incarnation).await {
        Ok(()) => Ok(Some(status)),
        Err(Error::OtherCluster(_)) => Ok(None),
        Err(error) => Err(UserError::new(error)),
    }
}

fn check_tasks(
    job: &JobName,
    status: &pb::JobStatus,
    database: &Database,
) -> Result<(), UserError> {
    // A job whose store was removed stays bound, and may have another database by now.
    let recorded = status.database.filter(|_| status.store_id == database.id());
    let recorded = recorded.and_then(|it| it.try_into().ok());
    if let Some((found, recorded)) = database.identity().zip(recorded) {
        found.check(recorded).map_err(|why| refusal().because(Error::WrongDatabase(why)))?;
    }
    if status.stale {
        return Err(refusal()
            .because("no leader answers, so the versions of the tasks are unknown")
            .try_this("check the assigners: mandoline cluster status"));
    }
    // A leader of 0.1.1 passes on no task's format, and it sends no state either.
    if status.state.is_none() {
        return Err(refusal()
            .because("the leader runs 0.1.1, so the versions of the tasks are unknown")
            .try_this("update all assigners first"));
    }
    let old_name = |task: &pb::TaskStatus| {
        let info = task.task.as_ref()?.info.as_ref()?;
        let uses_store = abilities(info).state.store() == Some(database.id());
        let is_old = task.store.as_ref().is_none_or(|store| store.newest_format < NEWEST_FORMAT);
        (uses_store && is_old).then(|| info.name.clone())
    };
    let names: Vec<_> = status.tasks.iter().filter_map(old_name).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(refusal()
        .because(format!(
            "these tasks of job {job} have not reported that they can use format {NEWEST_FORMAT}: {}",
            names.join(", ")
        ))
        .try_this("update them. A task that has just started reports within seconds"))
}

fn unknown_job(job: &JobName) -> UserError {
    refusal()
        .because(format!("it has the job {job}, which is deleted or belongs to another cluster"))
        .try_this("make sure that no task of that job runs 0.1.1, and add --ignore-unknown-jobs")
}

fn refusal() -> UserError {
    UserError::new("the store was not upgraded")
}
