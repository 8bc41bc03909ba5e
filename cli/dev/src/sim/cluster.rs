//! `mandoline sim cluster`: simulates whole clusters with a bad network on a virtual clock, and
//! checks invariants for each seed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::cluster::fault_scenario::{FaultKind, FaultScenario, FaultScenarioError};
use mandoline_sim::cluster::flaw::Flaw;
use mandoline_sim::cluster::simulated_cluster;
use mandoline_sim::cluster::sweep::{self, FailedSeed, SeedSweep, SweepReport};
use serde::Serialize;

use crate::sim::{self, failure};

/// Length of the trace before a violation.
const LINES: usize = 60;
/// Number of violations with a trace. The others are listed by seed.
const TRACED: usize = 3;

/// How many seeds to try for each deliberate fault of the protocol.
const HUNT_SEEDS: u64 = 400;

/// Set when the user interrupts a sweep.
static STOP: AtomicBool = AtomicBool::new(false);

/// Simulates whole clusters with a bad network on a virtual clock, and checks invariants
///
/// Each seed is one cluster: three or five assigners, two to seven tasks and some clerks. They run
/// the product's own state machines for the given number of simulated minutes. Scenarios: calm,
/// crashes, partitions, pauses, drift (clocks are further off than the protocol allows, so there
/// will be two owners, and fencing must hold), restore, mixed (crashes, partitions and pauses
/// together), links (single links break for minutes, and the job must be served meanwhile). The
/// last 75 s have no faults, to see that everything recovers.
///
/// A violation names its check:
///   single_owner  two tasks never both believe that they own a key, each by its own clock
///   generations   nobody goes back, and no generation names two assignments
///   coverage      every key lies in one slice of every assignment
///   served        after the last fault, no key is without an owner for 45 s
///   fencing       tokens grow, and no earlier owner's write is accepted once a new owner has read
///   convergence   a minute after the last fault, every watcher has the newest assignment
///   imported      a new owner's state is what the old owner sent in that hand-off
///   memory        a task keeps its data after its lease only if nobody else has had the slice
///   consent       a release that needs the owner's consent finds no request in flight
///   service       over steady links, with one leader, no reachable key is unserved for 40 s
///   leader        if a node with a current log reaches a majority, there is a leader within 20 s
///   kept          an affinity job keeps its tasks if all live but reach no node
///
/// A seed gives the same result on every machine. After a violation, the seed runs again, and the
/// command prints the steps that led to it and how to repeat it. Ctrl-C ends a sweep and prints the
/// results so far. Exit code: 0, 1 (a violation), 2 (error).
///
/// Example: mandoline sim cluster --scenario mixed --seeds 300 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ClusterArgs {
    /// Kind of faults
    #[arg(long, default_value = "mixed", value_parser = scenario)]
    scenario: FaultScenario,
    /// Number of clusters
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Seed of the first cluster; the others follow
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Length of each simulation, in simulated minutes
    #[arg(long, default_value_t = 20)]
    minutes: u32,
    /// Number of threads [default: the number of processors]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Print one JSON object on a line
    ///
    /// It has `seeds`, `violations` (`seed`, `check`, `message`), `simulated_hours`, `faults` by
    /// kind, and counts such as `handoffs_done`, `leader_changes` and `double_owners`.
    #[arg(long)]
    json: bool,
    /// Break the protocol in each known way, and fail unless a check notices
    #[arg(long, conflicts_with = "trace")]
    self_test: bool,
    /// Print every step of the first seed, and run no other
    #[arg(long, conflicts_with = "json")]
    trace: bool,
}

fn scenario(text: &str) -> Result<FaultScenario, FaultScenarioError> {
    text.parse()
}

/// Ends a sweep soon. It still prints its results so far.
pub(crate) fn stop() {
    STOP.store(true, Ordering::Relaxed);
}

/// Runs all seeds.
pub(crate) fn run(args: &ClusterArgs) -> Result<ExitCode, UserError> {
    let length = Duration::from_secs(60 * u64::from(args.minutes));
    let sweep = SeedSweep::new(args.scenario, args.first_seed, args.seeds, length)
        .map_err(|error| failure(&error))?;
    if args.trace {
        return trace(args, length);
    }
    if args.self_test {
        return self_test(args);
    }
    let threads = args.threads.map_or_else(std::thread::available_parallelism, Ok);
    let threads = threads.unwrap_or(NonZeroUsize::MIN);
    let progress = ProgressLine::new("seeds", Some(args.seeds));
    let report = sweep.run(threads, &STOP, &|| progress.add(1));
    drop(progress);
    if args.json {
        sim::print_json(&SweepJson::from(&report))?;
    } else {
        sim::print(&as_text(args, &report))?;
    }
    for violation in report.failed_seeds.iter().take(TRACED) {
        eprint!("{}", explain(args, violation, length));
    }
    Ok(if report.failed_seeds.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Breaks the protocol in each known way, until a check notices.
fn self_test(args: &ClusterArgs) -> Result<ExitCode, UserError> {
    let mut missed = 0;
    for flaw in Flaw::ALL {
        let found = sweep::hunt(flaw, HUNT_SEEDS, &STOP);
        missed += u32::from(found.is_none());
        let seed = found.as_ref().map(|violation| violation.seed);
        let check = found.as_ref().map(|violation| violation.violation.check);
        if args.json {
            sim::print_json(&FlawJson { flaw: flaw.as_str(), check, seed })?;
        } else {
            let by = check.unwrap_or("no check");
            let seed = seed.map_or_else(String::new, |seed| format!(" at seed {seed}"));
            sim::print(&format!("{}: noticed by {by}{seed}\n", flaw.as_str()))?;
        }
    }
    Ok(if missed == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// The JSON form of a deliberate fault, and the check that noticed it.
#[derive(Serialize)]
struct FlawJson {
    flaw: &'static str,
    check: Option<&'static str>,
    seed: Option<u64>,
}

/// Runs one seed, and prints every step.
fn trace(args: &ClusterArgs, length: Duration) -> Result<ExitCode, UserError> {
    let outcome = simulated_cluster::run(args.scenario, args.first_seed, length, true, None);
    for line in outcome.trace.lines() {
        sim::print(&format!("{line}\n"))?;
    }
    let Some(breach) = outcome.violation else { return Ok(ExitCode::SUCCESS) };
    sim::print(&format!("{:>12} BROKEN     {}: {}\n", breach.at, breach.check, breach.message))?;
    Ok(ExitCode::from(1))
}

/// Describes a violation: the steps that led to it, and how to repeat it.
fn explain(args: &ClusterArgs, violation: &FailedSeed, length: Duration) -> String {
    let FailedSeed { seed, violation: breach } = violation;
    let outcome = simulated_cluster::run(args.scenario, *seed, length, true, None);
    let mut text =
        format!("\nseed {seed} at {}: {}: {}\n", breach.at, breach.check, breach.message);
    for line in outcome.trace.about(breach.slice, LINES) {
        writeln!(text, "  {line}").expect("a string takes it");
    }
    let scenario = args.scenario;
    let minutes = args.minutes;
    writeln!(
        text,
        "  repeat: mandoline sim cluster --scenario {scenario} --first-seed {seed} --seeds 1 --minutes {minutes} --trace"
    )
    .expect("a string takes it");
    text
}

/// The JSON form.
#[derive(Serialize)]
struct SweepJson {
    seeds: u64,
    violations: Vec<ViolationJson>,
    simulated_hours: f64,
    faults: BTreeMap<&'static str, u64>,
    #[serde(flatten)]
    counts: BTreeMap<&'static str, u64>,
}

#[derive(Serialize)]
struct ViolationJson {
    seed: u64,
    check: &'static str,
    message: String,
}

impl From<&SweepReport> for SweepJson {
    fn from(report: &SweepReport) -> Self {
        let violation = |violation: &FailedSeed| ViolationJson {
            seed: violation.seed,
            check: violation.violation.check,
            message: violation.violation.message.clone(),
        };
        let kinds = FaultKind::ALL.iter().zip(report.tally.faults);
        Self {
            seeds: report.seeds,
            violations: report.failed_seeds.iter().map(violation).collect(),
            simulated_hours: report.simulated.as_secs_f64() / 3_600.0,
            faults: kinds.map(|(kind, count)| (kind.as_str(), count)).collect(),
            counts: report.tally.counts().collect(),
        }
    }
}

fn as_text(args: &ClusterArgs, report: &SweepReport) -> String {
    let hours = report.simulated.as_secs_f64() / 3_600.0;
    let mut text = format!(
        "{} seeds of {}, {hours:.1} simulated hours: {} violations\n",
        report.seeds,
        args.scenario,
        report.failed_seeds.len()
    );
    let kinds =
        FaultKind::ALL.iter().zip(report.tally.faults).map(|(kind, count)| (kind.as_str(), count));
    for (name, count) in kinds.chain(report.tally.counts()).filter(|(_, count)| *count > 0) {
        writeln!(text, "  {count:>12} {}", name.replace('_', " ")).expect("a string takes it");
    }
    text
}
