//! The commands `store import` and `store drop`. A task would write its copies of keys back, so
//! they refuse while the job has one, and lock its rows until they have ended.

use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::text::one_line;
use mandoline_core::model::name::JobName;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::Store as _;
use mandoline_proto::pb;
use mandoline_store::{Database, Error, Format, LockedJob, SavedKey, TakeOver};
use serde_json::json;

use crate::admin_commands::AdminArgs;
use crate::store_commands::lines::LineReader;
use crate::store_commands::{generation_of, open_for_binding, recorded_database, set_store};

/// A statement has about this many bytes. Each row counts as its key and state, and some more.
const BATCH_BYTES: usize = 4 << 20;
const ROW_OVERHEAD_BYTES: usize = 256;

/// The arguments of `store import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The job's name
    job: JobName,
    /// The file, as `store export` writes it
    file: PathBuf,
    /// Go on although the job has saved keys. Those in the file are replaced, and the others stay
    #[arg(long)]
    replace: bool,
    /// Take a file that was exported from this other job
    #[arg(long, value_name = "JOB")]
    from_job: Option<JobName>,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `store import`.
pub(super) async fn import(url: &str, args: &ImportArgs) -> Result<ExitCode, UserError> {
    let ImportArgs { job, file: path, replace, from_job, ask } = args;
    let refusal = || UserError::new(format!("nothing was imported from {}", path.display()));
    let Some((client, status)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    check_is_stopped(job, &status)?;

    let file = File::open(path).map_err(|error| refusal().because(error))?;
    let read_from_start = || {
        (&file)
            .rewind()
            .map_err(|_| refusal().because("it is a pipe, and has to be read twice"))?;
        Ok::<_, UserError>(LineReader::new(BufReader::new(&file), from_job.as_ref().unwrap_or(job)))
    };
    let count = check_file(read_from_start()?).map_err(|why| refusal().because(one_line(&why)))?;
    if count == 0 {
        return Err(refusal().because("it has no key, as after an export that has failed"));
    }

    let database = open_for_binding(url, job, &status, TakeOver::No).await?;
    if database.format() == Format::One {
        return Err(refusal().because(Error::NeedsUpgrade));
    }
    let bound = database.bind(job, generation_of(&status)?.incarnation, TakeOver::No).await;
    match bound {
        Ok(_) | Err(Error::RowsLocked(_)) if *replace => {}
        Ok(_) if count_keys(&database, job, 1).await? == 0 => {}
        Ok(_) => {
            return Err(refusal().because(format!("job {job} has saved keys")).try_this(format!(
                "add --replace to write over them, or first run `mandoline store drop {job}`"
            )));
        }
        Err(error @ Error::RowsLocked(_)) => {
            return Err(refusal().because(error).try_this("to repeat an import, add --replace"));
        }
        Err(error) => return Err(refusal().because(error)),
    }

    let keys = read_from_start()?;
    let (locked, stamp) = lock(&client, &database, job, &status).await?;
    // The job has state from here on, so it must not take a task without this store.
    if status.store_id.is_empty() {
        set_store(&client, job, Some(&database)).await?;
    }
    let failure = |why: &str| unfinished("import", why).try_this("run it again with --replace");
    put_keys(&locked, stamp, keys, count).await.map_err(|why| failure(&why))?;
    locked.unlock().await.map_err(|error| failure(&error.to_string()))?;
    let json = json!({ "job": job.as_str(), "result": "imported", "keys": count });
    ask.output.print(&json, format!("imported {} into job {job}\n", counted(count, "key")));
    Ok(ExitCode::SUCCESS)
}

/// Runs `store drop`.
pub(super) async fn drop_rows(
    url: &str,
    job: &JobName,
    is_forced: bool,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let Some((client, status)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    check_is_stopped(job, &status)?;
    let database =
        Database::open_recorded(url, recorded_database(&status)).await.map_err(UserError::new)?;
    if !status.store_id.is_empty() && status.store_id != database.id() {
        return Err(
            UserError::new(format!("job {job} has another store")).try_this("check the URL")
        );
    }
    if !is_forced {
        let keys = counted(count_keys(&database, job, u64::MAX).await?, "key");
        return Err(UserError::new(format!("this would delete the state of {keys} for good"))
            .try_this(format!("keep a copy by `mandoline store export {job}`, and add --force")));
    }

    let (mut locked, stamp) = lock(&client, &database, job, &status).await?;
    let dropped = async {
        let progress = ProgressLine::new("dropped rows", None);
        while let count @ 1.. = locked.drop_some(stamp).await? {
            progress.add(count as u64);
        }
        locked.unlock().await
    };
    dropped.await.map_err(|why| unfinished("drop", &why.to_string()).try_this("run it again"))?;
    let json = json!({ "job": job.as_str(), "result": "dropped" });
    ask.output.print(&json, format!("dropped the saved state of job {job}\n"));
    Ok(ExitCode::SUCCESS)
}

/// Locks a job without tasks, and returns the stamp for its rows.
async fn lock<'a>(
    client: &AssignerClient,
    database: &'a Database,
    job: &'a JobName,
    before: &pb::JobStatus,
) -> Result<(LockedJob<'a>, Stamp), UserError> {
    let incarnation = generation_of(before)?.incarnation;
    let was_open = database.check_binding(job, incarnation).await.is_ok();
    let locked = database.lock(job, incarnation).await.map_err(UserError::new)?;

    // A task may have come, and loaded keys, since the first check.
    let stopped_at = async {
        let status = client.job_status(job).await?;
        let status = status.ok_or_else(|| UserError::new(format!("job {job} was deleted")))?;
        check_is_stopped(job, &status)?;
        generation_of(&status)
    };
    match stopped_at.await {
        // This stamp is above those of all former owners, and below those of all later ones.
        Ok(token) => Ok((locked, Stamp { token, count: u64::MAX })),
        Err(error) if was_open => locked.unlock().await.map_err(UserError::new).and(Err(error)),
        Err(error) => Err(error),
    }
}

fn unfinished(command: &str, why: &str) -> UserError {
    UserError::new(format!("the {command} has not ended, so the job's tasks can load no key"))
        .because(one_line(why))
}

fn check_is_stopped(job: &JobName, status: &pb::JobStatus) -> Result<(), UserError> {
    if status.stale {
        return Err(UserError::new(format!("no leader can say whether job {job} has tasks"))
            .try_this("check the assigners: mandoline cluster status"));
    }
    if !status.tasks.is_empty() {
        // The brake keeps the tasks of a job in the list if all of them have crashed.
        let advice = match status.tasks.iter().any(|task| task.connected) {
            true => format!("stop them all, until `mandoline task list {job}` shows none"),
            false => format!(
                "none is connected. If you know that they have stopped, run `mandoline task believe-lost {job}`, and wait until `mandoline task list {job}` shows none"
            ),
        };
        return Err(UserError::new(format!(
            "job {job} has {}",
            counted(status.tasks.len() as u64, "task")
        ))
        .because("a task keeps copies of keys, and would write them back")
        .try_this(advice));
    }
    Ok(())
}

/// Counts the keys with state, until it has found `enough`.
async fn count_keys(database: &Database, job: &JobName, enough: u64) -> Result<u64, UserError> {
    let mut pages = database.keys(job, "").await.map_err(UserError::new)?;
    let mut count = 0;
    while count < enough
        && let Some(page) = pages.next().await.map_err(UserError::new)?
    {
        count += page.len() as u64;
    }
    Ok(count)
}

fn check_file(mut keys: impl Iterator<Item = Result<SavedKey, String>>) -> Result<u64, String> {
    let progress = ProgressLine::new("checked keys", None);
    keys.try_fold(0, |count, key| {
        progress.add(1);
        key.map(|_| count + 1)
    })
}

async fn put_keys(
    locked: &LockedJob<'_>,
    stamp: Stamp,
    keys: impl Iterator<Item = Result<SavedKey, String>>,
    count: u64,
) -> Result<(), String> {
    let progress = ProgressLine::new("imported keys", Some(count));
    let mut keys = keys.peekable();
    let mut imported = 0;
    while keys.peek().is_some() {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(saved) = keys.next().transpose()?
        {
            bytes += saved.key.text.len() + saved.state.len() + ROW_OVERHEAD_BYTES;
            batch.push(saved);
        }
        locked.put(stamp, &batch).await.map_err(|error| error.to_string())?;
        imported += batch.len() as u64;
        progress.add(batch.len() as u64);
    }
    (imported == count).then_some(()).ok_or_else(|| "the file has changed meanwhile".to_owned())
}
