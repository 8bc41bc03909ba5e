//! The commands `store bind`, `store remove`, `store show` and `store delete`.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use mandoline::key_engine::{Stamp, Store as _};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_config_values::text::{one_line, printable};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_store::{BindOutcome, DELETION_TIMEOUT, Database, Error, TakeOver, url_from_env};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::admin_commands::AdminArgs;

/// Manages the store: the database in which a job's tasks save their state
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Binds a job to a database, so that this cluster's tasks can save their state there
    ///
    /// Put the database's URL into the environment variable MANDOLINE_STORE, as for the tasks.
    /// There is no option for the URL, because the process list would show the password.
    ///
    /// A new job needs no such command, because its first task binds it. Use it for a job that
    /// Mandoline 0.1.1 has created, after `store remove`, or with --take-over.
    ///
    /// The command creates the tables if they are missing. From then on, the store refuses the
    /// tasks of any other cluster, so that a test cluster with the same URL cannot take over the
    /// keys. The command exits with 1 if the job does not exist.
    ///
    /// Example: mandoline store bind carts
    Bind {
        /// The job's name
        job: JobName,
        /// Take over rows that the database has for this name: those of another cluster, for
        /// example after you have restored the assigners, or those of a deleted job. Stop their
        /// tasks first
        #[arg(long)]
        take_over: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Lets a job run without its store, or with another one; its keys then start empty
    ///
    /// A job records the store of its first task, and refuses new tasks without that store. Use
    /// this command if the database is gone for good, or if you no longer want the saved state.
    /// Stop the job's tasks first. The command deletes no rows, and needs no database.
    ///
    /// Example: mandoline store remove carts
    Remove {
        /// The job's name
        job: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Prints the saved state of a key; exits with 1 if it has none
    ///
    /// The command reads the database in MANDOLINE_STORE directly, and calls no task.
    ///
    /// Example: mandoline store show carts user-17
    Show {
        /// The job's name
        job: JobName,
        /// The key, as the application writes it
        key: String,
        /// Print the bytes unchanged, for example to redirect them to a file
        #[arg(long)]
        raw: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Deletes the saved state of a key; exits with 1 if it has none
    ///
    /// This is safe while the job runs. The key's owner evicts its copy, and deletes the saved
    /// state without reading it. Requests in flight for the key fail, and its sockets close. The
    /// command takes about a second, and needs the environment variable MANDOLINE_STORE.
    ///
    /// Example: mandoline store delete carts user-17
    Delete {
        /// The job's name
        job: JobName,
        /// The key, as the application writes it
        key: String,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Runs `store`.
pub(crate) async fn run(command: StoreCommand) -> Result<ExitCode, UserError> {
    let url = || url_from_env().map_err(UserError::new);
    match command {
        StoreCommand::Bind { job, take_over, ask } => {
            bind(&url()?, &job, if take_over { TakeOver::Yes } else { TakeOver::No }, &ask).await
        }
        StoreCommand::Remove { job, ask } => remove(&job, &ask).await,
        StoreCommand::Show { job, key, raw, ask } => show(&url()?, &job, &key, raw, &ask).await,
        StoreCommand::Delete { job, key, ask } => delete(&url()?, &job, &key, &ask).await,
    }
}

async fn bind(
    url: &str,
    job: &JobName,
    take_over: TakeOver,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let Some((client, status)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    let incarnation = generation_of(&status)?.incarnation;
    let database = Database::create(url).await.map_err(UserError::new)?;
    if !status.store_id.is_empty() && status.store_id != database.id() {
        return Err(UserError::new(format!("job {job} has another store"))
            .because("its keys would start empty in this database")
            .try_this(format!(
                "check the URL. To go on without the saved state, stop all tasks and run `mandoline store remove {job}`"
            )));
    }

    let has_old_rows = status.never_had_store
        && database.last_writer(job).await.map_err(UserError::new)? == Some(incarnation);
    if has_old_rows && take_over == TakeOver::No {
        return Err(UserError::new(Error::DeletedJob(job.clone())));
    }
    let outcome = database.bind(job, incarnation, take_over).await.map_err(UserError::new)?;
    if has_old_rows || (status.never_had_store && outcome == BindOutcome::TakenOver) {
        // The job has state from here on, so it must not wait for a first task to record its store.
        set_store(&client, job, database.id()).await?;
    }

    let (result, text) = match outcome {
        BindOutcome::Bound => ("bound", "is bound to the database"),
        BindOutcome::Unchanged => ("unchanged", "was bound to the database already"),
        BindOutcome::TakenOver => ("taken_over", "has taken over its rows from another cluster"),
    };
    let mut text = format!("job {job} {text}\n");
    let revocations = database.revocations().await.map_err(UserError::new)?;
    if !revocations.is_empty() {
        text += "other roles of the database can use the store's tables. Unless they belong to this service, let the tables' owner run:\n";
        text.extend(revocations.iter().map(|statement| format!("  {statement}\n")));
    }
    let document = json!({ "job": job.as_str(), "result": result, "revoke": revocations });
    ask.output.print(&document, text);
    Ok(ExitCode::SUCCESS)
}

async fn remove(job: &JobName, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, _)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    set_store(&client, job, "").await?;
    let text =
        format!("job {job} has no store; to give it one, run `mandoline store bind {job}`\n");
    ask.output.print(&json!({ "job": job.as_str(), "result": "removed" }), text);
    Ok(ExitCode::SUCCESS)
}

async fn set_store(client: &AssignerClient, job: &JobName, id: &str) -> Result<(), UserError> {
    let request = pb::SetJobStoreRequest { job: job.to_string(), store_id: id.to_owned() };
    client.change(request, "mandoline changes", AdminStub::set_job_store).await.map(drop)
}

async fn show(
    url: &str,
    job: &JobName,
    key: &str,
    is_raw: bool,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let database = Database::open(url).await.map_err(UserError::new)?;
    let Some(state) = find_state(&database, job, key).await? else { return Ok(ExitCode::from(1)) };
    if is_raw {
        let written = std::io::stdout().write_all(&state).and_then(|()| std::io::stdout().flush());
        written.map_err(|error| UserError::new("cannot write the state").because(error))?;
        return Ok(ExitCode::SUCCESS);
    }

    // Callers choose the state, so it must not move the cursor of a terminal.
    let text = str::from_utf8(&state).ok();
    let shown =
        text.map_or_else(|| state.escape_ascii().to_string(), |it| printable(it).to_string());
    let json = json!({ "job": job.as_str(), "key": key, "bytes": state.len(), "text": text });
    ask.output.print(&json, format!("{}\n", shown.trim_end()));
    Ok(ExitCode::SUCCESS)
}

async fn delete(
    url: &str,
    job: &JobName,
    key: &str,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let Some((_, status)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    let generation = generation_of(&status)?;
    let database = Database::open(url).await.map_err(UserError::new)?;
    database.check_binding(job, generation.incarnation).await.map_err(UserError::new)?;
    if find_state(&database, job, key).await?.is_none() {
        return Ok(ExitCode::from(1));
    }

    database.request_deletion(job, key).await.map_err(UserError::new)?;
    if status.tasks.is_empty() && !status.stale {
        // This stamp is above those of all former owners, and below those of all later ones.
        let stamp = Stamp { token: generation, count: u64::MAX };
        database.delete(job, key, stamp).await.map_err(UserError::new)?;
    }
    let began = Instant::now();
    while database.is_deletion_pending(job, key).await.map_err(UserError::new)? {
        let is_overdue = began.elapsed() >= DELETION_TIMEOUT;
        if is_overdue && database.withdraw_deletion(job, key).await.map_err(UserError::new)? {
            return Err(UserError::new("the key's state was not deleted")
                .because(format!("its owner has not done so within {DELETION_TIMEOUT:?}"))
                .try_this(format!("check the owner and its store: mandoline explain {job} KEY")));
        }
        sleep(POLL_EVERY).await;
    }
    let json = json!({ "job": job.as_str(), "key": key, "result": "deleted" });
    ask.output.print(&json, format!("deleted the state of {}\n", one_line(key)));
    Ok(ExitCode::SUCCESS)
}

/// Returns a key's state. If it has none, prints that.
async fn find_state(
    database: &Database,
    job: &JobName,
    key: &str,
) -> Result<Option<Vec<u8>>, UserError> {
    let state = database.state(job, key).await.map_err(UserError::new)?;
    if state.is_none() {
        eprintln!("job {job} has no saved state for the key {}", one_line(key));
        eprintln!("  try: check the job's name with `mandoline job list`; `dev` calls its job app");
    }
    Ok(state)
}

fn generation_of(status: &pb::JobStatus) -> Result<Generation, UserError> {
    let generation =
        status.generation.ok_or_else(|| UserError::new("the job has no generation"))?;
    Ok(Generation { incarnation: generation.incarnation, number: generation.number })
}

/// An owner looks for requests once a second.
const POLL_EVERY: Duration = Duration::from_millis(100);
