//! The commands `store show`, `store put` and `store delete`. A change goes through the key's
//! owner, because that task has a copy in its memory, and would write it back.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline::key_engine::{
    ListedAlarm, STATE_MAX_BYTES, STORED_KEY_MAX_BYTES, Stamp, Store as _, WallClock,
};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_core::model::name::{JobName, KindName};
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_core::model::wall_time::WallTime;
use mandoline_proto::pb;
use mandoline_store::{DELETION_TIMEOUT, Database, Error, NamedKey};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::admin_commands::AdminArgs;
use crate::store_commands::key_choice::{KeyArgs, describe};
use crate::store_commands::{edited_state, generation_of, recorded_database, shown_state};

/// An owner looks for requests once a second.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// With its indentation, the JSON of a value is much longer than its CBOR.
const INPUT_MAX_BYTES: usize = 16 * STATE_MAX_BYTES;

/// The arguments of `store put`.
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// The file with the new state [default: standard input]
    file: Option<PathBuf>,
    /// Save the bytes unchanged, such as those from `store show --raw`
    #[arg(long)]
    raw: bool,
    /// Save JSON as a value of the library's map, whatever the key's state is at the moment
    #[arg(long, conflicts_with = "raw")]
    cbor: bool,
    #[command(flatten)]
    ask: AdminArgs,
}

/// A job whose rows this cluster may change.
struct BoundJob<'a> {
    name: &'a JobName,
    client: AssignerClient,
    status: pb::JobStatus,
    database: Database,
}

/// Runs `store show`.
pub(super) async fn show(
    url: &str,
    args: &KeyArgs,
    is_raw: bool,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let database = Database::open(url).await.map_err(UserError::new)?;
    let key = args.resolve(&database).await?;
    let Some(state) = database.state(&args.job, key.row_key()).await.map_err(UserError::new)?
    else {
        return args.report_miss(&database, &key).await;
    };
    if is_raw {
        let written = io::stdout().write_all(&state).and_then(|()| io::stdout().flush());
        written.map_err(|error| UserError::new("cannot write the state").because(error))?;
        return Ok(ExitCode::SUCCESS);
    }

    let (requests, value) = shown_state::split(&state);
    if !requests.is_empty() {
        eprintln!("the key also remembers {}", counted(requests.len() as u64, "request id"));
    }
    if value.is_empty() {
        eprintln!("its value was deleted");
        return Ok(ExitCode::from(1));
    }
    let mut json = names(&args.job, &key);
    json["bytes"] = json!(state.len());
    json["text"] = json!(str::from_utf8(value).ok());
    json["value"] = json!(shown_state::as_cbor(value));
    ask.output.print(&json, format!("{}\n", shown_state::as_text(value)));
    Ok(ExitCode::SUCCESS)
}

/// Runs `store put`.
pub(super) async fn put(url: &str, args: &PutArgs) -> Result<ExitCode, UserError> {
    // The input comes first, because `show` may still be writing it.
    let input = read_input(args.file.as_deref())?;
    let ask = &args.ask;
    let Some(job) = BoundJob::open(url, &args.key.job, ask).await? else {
        return Ok(ExitCode::from(1));
    };
    let key = args.key.resolve(&job.database).await?;
    if !(1..=STORED_KEY_MAX_BYTES).contains(&key.text.len()) {
        return Err(UserError::new(format!("a key must have 1 to {STORED_KEY_MAX_BYTES} bytes")));
    }
    let (old, is_new) = match job.database.state(job.name, key.row_key()).await {
        Ok(None) if args.key.is_unknown_hash(&key) => {
            return args.key.report_miss(&job.database, &key).await;
        }
        Ok(None) => (Vec::new(), true),
        Ok(Some(old)) => (old, false),
        Err(Error::DamagedRow(..)) => (Vec::new(), false),
        Err(error) => return Err(UserError::new(error)),
    };

    let state = match args {
        PutArgs { raw: true, .. } => Ok(input),
        PutArgs { cbor: true, .. } => edited_state::as_value(&old, &input),
        _ => edited_state::in_form_of(&old, &input),
    };
    let other_kinds = if is_new { args.key.other_kinds(&job.database, &key).await? } else { None };
    let state = state.map_err(|error| other_kinds.into_iter().fold(error, UserError::try_this))?;
    if state.len() > STATE_MAX_BYTES {
        return Err(too_large());
    }

    job.change(&key, &state).await?;
    let result = if is_new { "created" } else { "replaced" };
    report(ask, job.name, &key, result);
    Ok(ExitCode::SUCCESS)
}

/// Runs `store delete`.
pub(super) async fn delete(
    url: &str,
    args: &KeyArgs,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let Some(job) = BoundJob::open(url, &args.job, ask).await? else {
        return Ok(ExitCode::from(1));
    };
    let key = args.resolve(&job.database).await?;
    match job.database.state(job.name, key.row_key()).await {
        Ok(Some(_)) | Err(Error::DamagedRow(..)) => {}
        Ok(None) => return args.report_miss(&job.database, &key).await,
        Err(error) => return Err(UserError::new(error)),
    }
    job.change(&key, &[]).await?;
    report(ask, job.name, &key, "deleted");
    Ok(ExitCode::SUCCESS)
}

impl<'a> BoundJob<'a> {
    /// Returns `None` if the job does not exist, and has said so.
    async fn open(
        url: &str,
        name: &'a JobName,
        ask: &AdminArgs,
    ) -> Result<Option<Self>, UserError> {
        let Some((client, status)) = ask.find_job(name).await? else { return Ok(None) };
        let incarnation = generation_of(&status)?.incarnation;
        let database = Database::open_recorded(url, recorded_database(&status)).await;
        let database = database.map_err(UserError::new)?;
        database.check_binding(name, incarnation).await.map_err(UserError::new)?;
        Ok(Some(Self { name, client, status, database }))
    }

    /// Has a key's state replaced, and waits for that. An empty state is a deletion.
    async fn change(&self, key: &NamedKey, state: &[u8]) -> Result<(), UserError> {
        let Self { name: job, client, status, database } = self;
        let (kind, key) = (key.kind.as_ref(), &*key.row_key());
        database.request_change(job, key, state).await.map_err(UserError::new)?;
        if status.tasks.is_empty() && !status.stale {
            // This stamp is above those of all former owners, and below those of all later ones.
            let stamp = Stamp { token: generation_of(status)?, count: u64::MAX };
            let alarm =
                if state.is_empty() { None } else { self.alarm_without_owner(kind).await? };
            database.carry_out(job, key, stamp, alarm).await.map_err(UserError::new)?;
        }

        let began = Instant::now();
        while database.is_change_pending(job, key).await.map_err(UserError::new)? {
            let is_overdue = began.elapsed() >= DELETION_TIMEOUT;
            if is_overdue && database.withdraw_change(job, key).await.map_err(UserError::new)? {
                let verb = if state.is_empty() { "deleted" } else { "replaced" };
                return Err(UserError::new(format!("the key's state was not {verb}"))
                    .because(format!("its owner has not done so within {DELETION_TIMEOUT:?}"))
                    .try_this(format!(
                        "check the owner and its store: mandoline explain {job} KEY"
                    )));
            }
            // An owner without keys does not poll. A new leader has to hear this too, and under one
            // of 0.1.1, which lacks the call, no task sleeps.
            let wake = pb::WakeTasksRequest { job: job.to_string() };
            drop(client.ask(wake, AdminStub::wake_tasks).await);
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Only a task can read the alarm of a state, so the row has to be due when the next one
    /// starts. But an application without alarms would never clear that time, and only other rows
    /// of the same kind can show that this one has alarms.
    async fn alarm_without_owner(
        &self,
        kind: Option<&KindName>,
    ) -> Result<Option<WallTime>, UserError> {
        let alarms = self.database.alarms_after(self.name, &ListedAlarm::default()).await;
        let alarms = alarms.map_err(UserError::new)?;
        let mut keys = alarms.iter().filter_map(|it| NamedKey::from_row_key(&it.key));
        if keys.any(|key| key.kind.as_ref() == kind) {
            return Ok(Some(WallClock::default().now()));
        }
        eprintln!(
            "the job has no task and no alarm: if the new state has an alarm, send the key a request once a task runs"
        );
        Ok(None)
    }
}

fn read_input(path: Option<&Path>) -> Result<Vec<u8>, UserError> {
    let name = path.map_or_else(|| "standard input".to_owned(), |it| it.display().to_string());
    let unreadable = |error| UserError::new(format!("cannot read {name}")).because(error);
    let file: Box<dyn Read> = match path {
        Some(path) => Box::new(File::open(path).map_err(unreadable)?),
        None if io::stdin().is_terminal() => {
            return Err(UserError::new("the new state is missing")
                .try_this("name its file after the key, or pipe it to the command"));
        }
        None => Box::new(io::stdin()),
    };
    let mut input = Vec::new();
    match file.take(INPUT_MAX_BYTES as u64).read_to_end(&mut input).map_err(unreadable)? {
        // A command before this one in a pipe may have failed.
        0 => Err(UserError::new(format!("{name} is empty"))
            .try_this("to delete the key's state, run `mandoline store delete`")),
        INPUT_MAX_BYTES => Err(too_large()),
        _ => Ok(input),
    }
}

fn too_large() -> UserError {
    UserError::new(format!("the new state has over {} MiB", STATE_MAX_BYTES >> 20))
}

fn names(job: &JobName, key: &NamedKey) -> Value {
    let kind = key.kind.as_ref().map(KindName::as_str);
    json!({ "job": job.as_str(), "key": &*key.text, "kind": kind })
}

fn report(ask: &AdminArgs, job: &JobName, key: &NamedKey, result: &str) {
    let mut json = names(job, key);
    json["result"] = json!(result);
    ask.output.print(&json, format!("{result} the state of {}\n", describe(key)));
}
