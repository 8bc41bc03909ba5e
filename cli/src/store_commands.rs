//! The command `store bind`.

use std::process::ExitCode;

use clap::Subcommand;
use mandoline_core::name::JobName;
use mandoline_core::user_error::UserError;
use mandoline_store::{BindOutcome, Database, TakeOver, url_from_env};
use serde_json::json;

use crate::admin_commands::AdminArgs;

/// The database in which a job's tasks save their state
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Lets this cluster's tasks save a job's keys in a database; exits with 1 if there is no such
    /// job
    ///
    /// The variable MANDOLINE_STORE has the URL of the database, as it does for the tasks. There is
    /// no option for it, because the process list would show the password.
    ///
    /// This creates the tables if they are missing. Tasks of any other cluster are then refused, so
    /// that a test cluster with this URL cannot take the keys.
    ///
    /// Example: mandoline store bind carts
    Bind {
        /// The job's name
        job: JobName,
        /// Take the job's rows from the cluster that has used them so far, such as after a restore
        /// of the assigners. Stop that cluster's tasks first
        #[arg(long)]
        take_over: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Runs `store`.
pub(crate) async fn run(command: StoreCommand) -> Result<ExitCode, UserError> {
    let StoreCommand::Bind { job, take_over, ask } = command;
    let url = url_from_env().map_err(UserError::new)?;
    let Some((_, status)) = ask.find_job(&job).await? else { return Ok(ExitCode::from(1)) };
    let generation =
        status.generation.ok_or_else(|| UserError::new("the job has no generation"))?;

    let take_over = if take_over { TakeOver::Yes } else { TakeOver::No };
    let database = Database::create(&url).await.map_err(UserError::new)?;
    let outcome = database.bind(&job, generation.incarnation, take_over).await;
    let (result, text) = match outcome.map_err(UserError::new)? {
        BindOutcome::Bound => ("bound", "is bound to the database"),
        BindOutcome::Unchanged => ("unchanged", "was bound to the database already"),
        BindOutcome::TakenOver => ("taken_over", "has taken over its rows from another cluster"),
    };
    ask.output
        .print(&json!({ "job": job.as_str(), "result": result }), format!("job {job} {text}\n"));
    Ok(ExitCode::SUCCESS)
}
