//! The command `store`. This file has the subcommands for a job's binding.

mod lines;
mod shown_state;
mod edited_state;
mod key_choice;
mod one_key;
mod reading;
mod rewriting;

use std::process::ExitCode;

use clap::Subcommand;
use mandoline::key_engine::Store as _;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_store::{BindOutcome, Database, Error, TakeOver, url_from_env};
use serde_json::json;

use crate::admin_commands::AdminArgs;
use crate::store_commands::key_choice::KeyArgs;
use crate::store_commands::one_key::PutArgs;
use crate::store_commands::reading::ListArgs;
use crate::store_commands::rewriting::ImportArgs;
use crate::store_upgrade::upgrade;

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
        /// Accept what the job would refuse. That can be the rows of a deleted job, or of another
        /// cluster, as after a restore of the assigners: stop their tasks first. It can also be
        /// this database in place of the job's, after you have restored, moved or upgraded it, or
        /// new tables in place of dropped ones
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
    /// Brings a store of Mandoline 0.1.1 to the newest format, which saves large states cheaply
    ///
    /// Run this once for each database, after you have updated all tasks that use it, with the URL
    /// of the tables' owner in MANDOLINE_STORE. The jobs go on running, and no state is rewritten.
    /// Afterwards, you cannot go back to tasks of 0.1.1. A new store needs no upgrade.
    ///
    /// Example: mandoline store upgrade
    Upgrade {
        /// Go on although the database has jobs that this cluster does not know, because they are
        /// deleted or belong to another cluster. If their tasks run 0.1.1, they can load no more
        /// keys
        #[arg(long)]
        ignore_unknown_jobs: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Lists the keys that have saved state, with their sizes and alarms
    ///
    /// The command reads the database in MANDOLINE_STORE directly, and is safe while the job runs.
    /// A large state may be compressed, and then shows that size. With --json, each key is one
    /// object on a line of its own.
    ///
    /// Example: mandoline store list carts --prefix user- --by size
    List(ListArgs),
    /// Prints the saved state of a key; exits with 1 if it has none
    ///
    /// The command reads the database in MANDOLINE_STORE directly, and calls no task. It prints a
    /// value of the library's map as JSON.
    ///
    /// Example: mandoline store show carts user-17
    Show {
        #[command(flatten)]
        key: KeyArgs,
        /// Print the bytes unchanged, for example to redirect them to a file
        #[arg(long)]
        raw: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Replaces the saved state of a key, from a file or standard input
    ///
    /// Give the state in the form in which `store show` prints it. This is safe while the job runs:
    /// the key's owner evicts its copy, and saves the new state without reading the old one.
    /// Requests in flight for the key fail, and its sockets close. The command takes a second or
    /// two, and needs the environment variable MANDOLINE_STORE.
    ///
    /// Example: mandoline store put carts user-17 cart.json
    Put(PutArgs),
    /// Deletes the saved state of a key; exits with 1 if it has none
    ///
    /// This is safe while the job runs. The key's owner evicts its copy, and deletes the saved
    /// state without reading it. Requests in flight for the key fail, and its sockets close. The
    /// command takes a second or two, and needs the environment variable MANDOLINE_STORE.
    ///
    /// Example: mandoline store delete carts user-17
    Delete {
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Prints all saved keys of a job as JSON Lines; exits with 1 if it leaves out a damaged row
    ///
    /// The command reads the database in MANDOLINE_STORE directly, and is safe while the job runs.
    /// Each key is then whole, but two keys may be from different moments.
    ///
    /// Example: mandoline store export carts > carts.jsonl
    Export {
        /// The job's name
        job: JobName,
    },
    /// Saves the keys of a file in a job's store
    ///
    /// The job has to exist, and to have no task. The command checks the whole file before it
    /// writes to the database in MANDOLINE_STORE. From then on, no task can load a key until an
    /// import has ended, so run it again if it fails.
    ///
    /// Example: mandoline store import carts carts.jsonl
    Import(ImportArgs),
    /// Deletes the saved state of all keys of a job
    ///
    /// The job has to exist, and to have no task, so run this before `job delete`. It needs the
    /// environment variable MANDOLINE_STORE. No task can load a key until it has ended.
    ///
    /// Example: mandoline store drop carts --force
    Drop {
        /// The job's name
        job: JobName,
        /// Delete the state for good. Without this, the command only counts the keys
        #[arg(long)]
        force: bool,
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
        StoreCommand::Upgrade { ignore_unknown_jobs, ask } => {
            upgrade(&url()?, ignore_unknown_jobs, &ask).await
        }
        StoreCommand::Show { key, raw, ask } => one_key::show(&url()?, &key, raw, &ask).await,
        StoreCommand::Put(args) => one_key::put(&url()?, &args).await,
        StoreCommand::Delete { key, ask } => one_key::delete(&url()?, &key, &ask).await,
        StoreCommand::List(args) => reading::list(&url()?, &args).await,
        StoreCommand::Export { job } => reading::export(&url()?, &job).await,
        StoreCommand::Import(args) => rewriting::import(&url()?, &args).await,
        StoreCommand::Drop { job, force, ask } => {
            rewriting::drop_rows(&url()?, &job, force, &ask).await
        }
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
    let recorded = recorded_database(&status);
    let database = open_for_binding(url, job, &status, take_over).await?;
    let is_moved =
        database.identity().zip(recorded).is_some_and(|(it, old)| it.check(old).is_err());

    let has_old_rows = status.never_had_store
        && database.last_writer(job).await.map_err(UserError::new)? == Some(incarnation);
    if has_old_rows && take_over == TakeOver::No {
        return Err(UserError::new(Error::DeletedJob(job.clone())));
    }
    let outcome = database.bind(job, incarnation, take_over).await.map_err(UserError::new)?;
    // A new job with rows has state from here on, so it must not wait for a first task to record
    // its store.
    if is_moved || has_old_rows || (status.never_had_store && outcome == BindOutcome::TakenOver) {
        set_store(&client, job, Some(&database)).await?;
    }

    let (result, text) = match outcome {
        _ if is_moved => ("taken_over", "uses this database from now on"),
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

/// Opens a database that has the job's store, or may become it.
///
/// New tables may take the place of the job's only in its own database. Anywhere else they are more
/// likely the result of a wrong URL.
async fn open_for_binding(
    url: &str,
    job: &JobName,
    status: &pb::JobStatus,
    take_over: TakeOver,
) -> Result<Database, UserError> {
    if status.store_id.is_empty() {
        return Database::create(url).await.map_err(UserError::new);
    }
    let recorded = recorded_database(status);
    let refusal = UserError::new(format!("job {job} has another store"));

    if take_over == TakeOver::No && recorded.is_some() {
        // This creates no tables, which would be in the way of a restore.
        return match Database::open_recorded(url, recorded).await {
            Ok(database) if database.id() == status.store_id => Ok(database),
            Ok(_) | Err(Error::NoTables) => Err(refusal.because("this database lacks the job's tables").try_this(
                "check the URL. If the tables were dropped, restore them. Without a backup, add --take-over: the tasks then save the keys in their memory, and all other keys start empty",
            )),
            Err(error) => Err(UserError::new(error)),
        };
    }

    let mut database = Database::create(url).await.map_err(UserError::new)?;
    let is_own_database =
        database.identity().zip(recorded).is_some_and(|(it, old)| it.check(old).is_ok());
    if database.id() == status.store_id
        || is_own_database
            && database.replace_store(&status.store_id).await.map_err(UserError::new)?
    {
        return Ok(database);
    }
    Err(refusal.because("its keys would start empty in this database").try_this(format!(
        "check the URL. To go on without the saved state, stop all tasks and run `mandoline store remove {job}`"
    )))
}

async fn remove(job: &JobName, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, _)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    set_store(&client, job, None).await?;
    let text =
        format!("job {job} has no store; to give it one, run `mandoline store bind {job}`\n");
    ask.output.print(&json!({ "job": job.as_str(), "result": "removed" }), text);
    Ok(ExitCode::SUCCESS)
}

async fn set_store(
    client: &AssignerClient,
    job: &JobName,
    store: Option<&Database>,
) -> Result<(), UserError> {
    let request = pb::SetJobStoreRequest {
        job: job.to_string(),
        store_id: store.map_or("", Database::id).to_owned(),
        database: store.and_then(Database::identity).as_ref().map(Into::into),
    };
    client.change(request, "mandoline changes", AdminStub::set_job_store).await.map(drop)
}

fn recorded_database(status: &pb::JobStatus) -> Option<DatabaseIdentity> {
    status.database?.try_into().ok()
}

fn generation_of(status: &pb::JobStatus) -> Result<Generation, UserError> {
    let generation =
        status.generation.ok_or_else(|| UserError::new("the job has no generation"))?;
    Ok(Generation { incarnation: generation.incarnation, number: generation.number })
}
