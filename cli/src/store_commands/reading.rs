//! The commands `store list` and `store export`. They only read, and call neither an assigner nor
//! a task.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd as _;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use mandoline_cli_support::output::OutputArgs;
use mandoline_cli_support::progress::{self, ProgressLine};
use mandoline_config_values::text::{one_line, printable_json};
use mandoline_core::model::name::{JobName, KindName};
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_core::model::wall_time::WallTime;
use mandoline_proxy::access_log::timestamp::timestamp;
use mandoline_store::{Database, Error, KeyPages, ListedKey};
use serde_json::json;

use crate::store_commands::key_choice::Kind;
use crate::store_commands::lines::LineWriter;

/// A list by size or time has to keep its keys in memory, so it has a limit by default.
const RANKED_KEYS: usize = 100;
/// The end of the year 9999. Later times have no usual notation.
const LAST_DATE: WallTime = WallTime::from_millis(253_402_300_799_999);

/// The arguments of `store list`.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// The job's name
    job: JobName,
    /// List only the keys that begin with this text
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    prefix: String,
    /// List only the keys of this kind; `-` is the unnamed kind
    #[arg(long, value_name = "NAME")]
    kind: Option<Kind>,
    /// The order of the keys
    #[arg(long, value_enum, default_value = "key")]
    by: KeyOrder,
    /// List at most this many keys. The default is all of them, or 100 by size or by due time
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum KeyOrder {
    /// By their kinds, and then their bytes
    Key,
    /// The largest state first
    Size,
    /// The earliest alarm first, and only keys that have one
    Due,
}

/// Why a command has ended early.
enum Failure {
    Store(Error),
    Output(io::Error),
}

/// Runs `store list`.
pub(super) async fn list(url: &str, args: &ListArgs) -> Result<ExitCode, UserError> {
    let database = Database::open(url).await.map_err(UserError::new)?;
    let mut pages = open_keys(&database, &args.job, &args.prefix).await?;
    if let Some(Kind(kind)) = &args.kind {
        pages = pages.of_kind(kind.clone());
    }
    match print_keys(pages, args).await {
        // The reader has had enough, as `head` does.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
        result => result.map_err(|failure| failure.explain("the list is incomplete"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `store export`.
pub(super) async fn export(url: &str, job: &JobName) -> Result<ExitCode, UserError> {
    let database = Database::open(url).await.map_err(UserError::new)?;
    let pages = open_keys(&database, job, "").await?;
    let progress = ProgressLine::new("exported keys", None);
    // `Stdout` would pass on only whole lines, and so hide that a killed export is cut off.
    let stdout = io::stdout().as_fd().try_clone_to_owned().map_err(UserError::new)?;
    let mut file = LineWriter::new(BufWriter::with_capacity(1 << 16, File::from(stdout)), job);
    let (mut exported, mut damaged) = (0, 0);
    let read = pages.read_states(|saved| {
        match saved {
            Ok(saved) => {
                file.write(&saved)?;
                exported += 1;
                progress.add(1);
            }
            // One damaged row must not keep an operator from saving the others.
            Err(error) => {
                progress::clear();
                eprintln!("{error}");
                damaged += 1;
            }
        }
        Ok::<_, Failure>(())
    });
    let written = read.await.and_then(|()| Ok(file.finish()?));
    drop(progress);
    written.map_err(|failure| failure.explain("the export is incomplete"))?;

    eprintln!("exported {}", counted(exported, "key"));
    if damaged > 0 {
        eprintln!("left out {}", counted(damaged, "damaged row"));
    }
    Ok(ExitCode::from(u8::from(damaged > 0)))
}

async fn open_keys<'a>(
    database: &'a Database,
    job: &'a JobName,
    prefix: &'a str,
) -> Result<KeyPages<'a>, UserError> {
    match database.keys(job, prefix).await {
        Err(Error::Unbound(_)) => {
            let jobs = database.jobs().await.map_err(UserError::new)?;
            let jobs: Vec<_> = jobs.iter().map(JobName::as_str).collect();
            Err(UserError::new(format!("the database has no job {job}"))
                .try_this(format!("check the URL, or take one of its jobs: {}", jobs.join(", "))))
        }
        pages => pages.map_err(UserError::new),
    }
}

async fn print_keys(mut pages: KeyPages<'_>, args: &ListArgs) -> Result<(), Failure> {
    let ListArgs { by, limit, output, .. } = *args;
    let mut out = BufWriter::new(io::stdout());
    if !output.is_json() {
        writeln!(out, "{:>8}  {:24}  {:10}  KEY", "BYTES", "ALARM", "KIND")?;
    }

    let mut left = limit.unwrap_or(if by == KeyOrder::Key { usize::MAX } else { RANKED_KEYS });
    let progress = (by != KeyOrder::Key).then(|| ProgressLine::new("read keys", None));
    let mut keys = Vec::new();
    while left > 0
        && let Some(page) = pages.next().await?
    {
        progress.iter().for_each(|progress| progress.add(page.len() as u64));
        keys.extend(page.into_iter().filter(|it| by != KeyOrder::Due || it.alarm.is_some()));
        match by {
            KeyOrder::Key => {}
            KeyOrder::Size => keys.sort_by_key(|it| Reverse(it.stored_bytes)),
            KeyOrder::Due => keys.sort_by_key(|it| it.alarm),
        }
        keys.truncate(left);
        if by == KeyOrder::Key {
            left -= keys.len();
            keys.drain(..).try_for_each(|key| print_key(&mut out, output, &key))?;
        }
    }
    drop(progress);
    keys.iter().try_for_each(|key| print_key(&mut out, output, key))?;
    Ok(out.flush()?)
}

fn print_key(out: &mut impl Write, output: OutputArgs, listed: &ListedKey) -> io::Result<()> {
    let ListedKey { key, stored_bytes, alarm } = listed;
    if output.is_json() {
        let alarm = alarm.map(WallTime::as_millis);
        let kind = key.kind.as_ref().map(KindName::as_str);
        let line =
            json!({ "key": &*key.text, "kind": kind, "bytes": stored_bytes, "alarm": alarm });
        return writeln!(out, "{}", printable_json(&line.to_string()));
    }
    let alarm = match *alarm {
        None => "-".to_owned(),
        Some(time) if time > LAST_DATE => "after 9999".to_owned(),
        Some(time) => timestamp(UNIX_EPOCH + Duration::from_millis(time.as_millis())),
    };
    let kind = Kind(key.kind.clone());
    writeln!(out, "{stored_bytes:8}  {alarm:24}  {kind:10}  {}", one_line(&key.text))
}

impl Failure {
    fn explain(self, what: &str) -> UserError {
        match self {
            Self::Store(error) => UserError::new(what).because(error),
            Self::Output(error) => UserError::new(what).because(format!("writing fails: {error}")),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}
