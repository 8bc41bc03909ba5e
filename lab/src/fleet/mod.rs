//! `mandoline-lab fleet`: what thousands of tasks and watchers cost an assigner.
//!
//! Each case starts an assigner process of its own. This process plays all tasks and watchers, each
//! on its own connection. The kernel counts the assigner's CPU time and memory.

mod streams;
mod server;
mod sessions;
mod leader;
mod fan_out;
mod sizes;

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use mandoline_core::model::task::TASKS_MAX;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::hub::WATCHERS_MAX;
use mandoline_upstream::descriptors;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::fleet::fan_out::{WatchKind, WatcherCounts};
use crate::fleet::server::{JobSize, SLICES_EACH};
use crate::fleet::sizes::ClusterSize;
use crate::interruptible::{STOPPED, until_stopped};

/// Measures the CPU time and memory that thousands of tasks and watchers cost an assigner
///
/// Each case starts its assigners on loopback, with data in a temporary directory. They stop with
/// this command. All cases together take some minutes, and need Linux. The figures hold for this
/// machine at this moment, so they do not change the exit code.
///
/// Examples:
///   mandoline-lab fleet --json
///   mandoline-lab fleet --only leader --tasks 2000
///   mandoline-lab fleet --only grpc,sse --watchers 2000,8000,16000
///   mandoline-lab fleet --only sizes --tasks 1000 --watchers 5000 --changes 60
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct FleetArgs {
    /// Measure only these cases
    #[arg(long, value_enum, value_delimiter = ',', value_name = "CASE,..")]
    only: Vec<FleetCase>,
    /// The number of tasks that report to the leader
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u16).range(1..=TASKS_MAX as i64))]
    tasks: u16,
    /// The number of slices of each of these tasks
    #[arg(long, default_value_t = SLICES_EACH, value_parser = value_parser!(u64).range(SLICES_EACH..=2 * SLICES_EACH))]
    slices_each: u64,
    /// How long to measure the leader, in seconds. It plans every 10 s, and stores loads every 60 s
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u16).range(1..=3_600))]
    seconds: u16,
    /// The numbers of watchers to measure
    #[arg(long, default_value = "2000", value_delimiter = ',', value_name = "N,..", value_parser = value_parser!(u16).range(1..WATCHERS_MAX as i64))]
    watchers: Vec<u16>,
    /// How many changes the watchers get; in the case `sizes`, over --seconds
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u16).range(1..=1_000))]
    changes: u16,
    /// How many tasks register, or watchers connect, at the same moment
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u16).range(1..=TASKS_MAX as i64))]
    at_once: u16,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FleetCase {
    /// Tasks send heartbeats and load reports
    Leader,
    /// As `leader`, but one task reports the load of 100,000 slices
    HugeReport,
    /// The tasks of a new job register at the same moment
    Registrations,
    /// Changes go to watchers by gRPC
    Grpc,
    /// Changes go to watchers by server-sent events
    Sse,
    /// As `grpc` and `sse`, but one watcher in a hundred does not read
    SlowWatchers,
    /// Watchers of each kind connect at the same moment
    Connects,
    /// Three assigners, a distributor with the watchers, and a proxy; runs only if --only names it
    Sizes,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: FleetArgs, program: &Path) -> Result<ExitCode, UserError> {
    check_open_files(&args)?;
    if args.only.contains(&FleetCase::Sizes) && usize::from(args.tasks) == TASKS_MAX {
        let error =
            UserError::new("the case `sizes` replaces tasks, and a full job takes no new one");
        return Err(error.try_this(format!("give --tasks below {TASKS_MAX}")));
    }
    let Some(results) = until_stopped(Box::pin(measure(&args, program))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", Value::Object(results));
    }
    Ok(ExitCode::SUCCESS)
}

impl FleetArgs {
    fn cases(&self) -> impl Iterator<Item = FleetCase> {
        let all = FleetCase::value_variants().iter().copied();
        all.filter(|case| {
            self.only.contains(case) || self.only.is_empty() && *case != FleetCase::Sizes
        })
    }

    fn connections(&self, case: FleetCase) -> u64 {
        let watchers = u64::from(self.watchers.iter().copied().max().unwrap_or_default());
        match case {
            FleetCase::Leader | FleetCase::HugeReport => self.tasks.into(),
            FleetCase::Registrations | FleetCase::Connects => self.at_once.into(),
            FleetCase::Grpc | FleetCase::Sse => watchers,
            FleetCase::SlowWatchers => watchers + watchers.div_ceil(100),
            FleetCase::Sizes => watchers + u64::from(self.tasks),
        }
    }
}

/// Raises the limit of open files, which the assigner inherits. Fails if the largest case does not
/// fit.
fn check_open_files(args: &FleetArgs) -> Result<(), UserError> {
    let connections = args.cases().map(|case| args.connections(case)).max().unwrap_or_default();
    let needed = connections + OTHER_FILES;
    let limit = descriptors::raise();
    if needed <= limit {
        return Ok(());
    }
    Err(UserError::new(format!(
        "{connections} connections need {needed} open files, but the limit is {limit}: raise it \
         (`ulimit -Hn {needed}`, as root), or lower --tasks, --watchers and --at-once"
    )))
}

/// Runs the cases, and prints each result as it comes. Returns the results of each case as a list.
async fn measure(args: &FleetArgs, program: &Path) -> anyhow::Result<Map<String, Value>> {
    let mut results = Map::new();
    let job = JobSize { tasks: args.tasks.into(), slices_each: args.slices_each };
    let window = Duration::from_secs(args.seconds.into());
    for case in args.cases() {
        let value = case.to_possible_value().expect("no case is hidden");
        let name = value.get_name();
        let mut rows = Vec::new();
        eprintln!("{name}: starting an assigner");
        let mut show = |(text, row): (String, Value)| {
            if args.json {
                eprintln!("{name}: {text}");
            } else {
                println!("{name}: {text}");
            }
            rows.push(row);
        };
        let kinds: &[WatchKind] = match case {
            FleetCase::Grpc => &[WatchKind::Grpc],
            FleetCase::Sse => &[WatchKind::Sse],
            _ => &[WatchKind::Grpc, WatchKind::Sse],
        };
        match case {
            FleetCase::Leader | FleetCase::HugeReport => {
                let is_huge = case == FleetCase::HugeReport;
                show(row(&leader::at_rest(program, job, window, is_huge).await?));
            }
            FleetCase::Registrations => {
                show(row(&leader::registrations(program, args.at_once.into()).await?));
            }
            FleetCase::Grpc | FleetCase::Sse | FleetCase::SlowWatchers => {
                for kind in kinds {
                    for watchers in args.watchers.iter().copied().map(usize::from) {
                        let is_slow = case == FleetCase::SlowWatchers;
                        let stalled = if is_slow { watchers.div_ceil(100) } else { 0 };
                        let counts = WatcherCounts { reading: watchers, stalled };
                        let changes = args.changes.into();
                        let cost =
                            fan_out::measure_changes(program, *kind, counts, changes).await?;
                        show(row(&cost));
                    }
                }
            }
            FleetCase::Sizes => {
                for callers in args.watchers.iter().copied().map(usize::from) {
                    let changes_per_second = f64::from(args.changes) / window.as_secs_f64();
                    let size = ClusterSize { job, callers, changes_per_second };
                    show(row(&sizes::measure(program, size, window).await?));
                }
            }
            FleetCase::Connects => {
                for kind in kinds {
                    let cost =
                        fan_out::measure_connects(program, *kind, args.at_once.into()).await?;
                    show(row(&cost));
                }
            }
        }
        results.insert(name.replace('-', "_"), rows.into());
    }
    Ok(results)
}

fn row(result: &(impl Display + Serialize)) -> (String, Value) {
    (result.to_string(), json!(result))
}

/// The assigner keeps 288 descriptors for its peers and files, and the benchmark makes some calls
/// of its own.
const OTHER_FILES: u64 = 300;
