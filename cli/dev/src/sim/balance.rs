//! `mandoline sim balance`: its options, and the comparison of balancing policies on the same load.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::contest::{Contest, PolicyFactory, PolicyOutcome};
use mandoline_sim::fleet::{Fleet, FleetEvents};
use mandoline_sim::registry::{self, PolicyName};
use mandoline_sim::scenario::{Scenario, ScenarioError, ScenarioSpec};
use mandoline_sim::timed_request::TimedRequest;
use serde::Serialize;

use crate::cpu_clock;
use crate::sim::explained_table::ExplainedTable;
use crate::sim::recorded_load::{self, RecordedLoadFile};
use crate::sim::rounds::words::KeyNames;
use crate::sim::rounds::{self, Listing, RoundOptions};
use crate::sim::{self, failure, plot};

/// Shows a rebalancing round by round, or compares balancing policies on the same load
///
/// In each interval, a policy sees the load of the previous one and assigns keys to tasks. It is
/// judged on the next load: how even it is, and how much had to move.
///
/// With --rounds or --html, you watch Mandoline's planner beside a hash ring: each task's load,
/// what moved and why. Without them, you get a table that compares all policies.
///
/// The load is generated (--workload) or recorded (--trace). A generated load is a list of words:
///   zipf:ALPHA or uniform     first: the distribution of requests over keys
///   keys=N rate=N             number of keys; requests for each task in an interval
///   intervals=N warmup=N      number of intervals; how many of the first do not count
///   drift[=SHARE] flash diurnal growing alternating
///                             how the load changes over time
///   fail[=SHARE] rolling scale[=TIMES] hetero[=A/B/C] late[=SHARE]
///                             events of the tasks; --events adds them to any load
///
/// Figures, with percentiles by nearest rank; the names are those of --json:
///   imbalance                 the busiest task's load over the mean, by capacity
///   load_churn, key_churn     the mean share of the load, or of all keys, that is new on a task;
///                             one new replica of r counts 1/r
///   plan_ms                   CPU time of a plan
///
/// Results go to stdout, notes and progress to stderr.
/// Exit code: 0, 2 (invalid input), 130 (Ctrl-C).
///
/// Examples:
///   mandoline sim balance --tasks 5 --events scale --rounds --html report.html
///   mandoline sim balance --tasks 100 --workload zipf:0.99,keys=1000000,drift
///   mandoline sim balance --tasks 20 --workload zipf:1.2,fail --policy mandoline --policy ring
///   mandoline sim balance --tasks 20 --trace trace.tsv.zst --interval 5m --plot out.svg
///   mandoline sim balance --tasks 8 --trace access.log --key query:user --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct BalanceArgs {
    /// Follow Mandoline's planner round by round: each task's load, what moved and why
    #[arg(long, conflicts_with_all = ["policies", "plot"])]
    rounds: bool,
    /// Write the rounds to one HTML file with a time slider, which needs no network
    #[arg(long, value_name = "FILE.html", conflicts_with_all = ["policies", "plot"])]
    html: Option<PathBuf>,
    /// Policy to compare; may be given several times [default: all]
    #[arg(long = "policy", value_name = "NAME", long_help = policy_help())]
    policies: Vec<PolicyName>,
    /// Generated load [default: zipf:0.99]
    #[arg(long, value_name = "WORDS", conflicts_with = "trace")]
    workload: Option<ScenarioSpec>,
    #[command(flatten)]
    recording: RecordingArgs,
    /// Length of an interval of a recorded load; each one has a balancing round
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    interval: HumanDuration,
    /// Maximum number of intervals [default: all of a recording, 60 of a generated load]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    intervals: Option<u32>,
    /// Number of tasks
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    tasks: u32,
    /// Events of the tasks, such as fail,late=0.1
    #[arg(long, value_name = "WORDS")]
    events: Option<String>,
    /// Maximum number of tasks for one key [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas_max: Option<u32>,
    /// Seeds for random choices: 5 means the seeds 1 to 5, and 7,8 means these two
    #[arg(long, value_name = "SEEDS", default_value = "1")]
    seeds: Seeds,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: ResultFormat,
    /// Same as --output json
    #[arg(long, conflicts_with = "output")]
    json: bool,
    /// Draw imbalance against churn, and imbalance over time
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// A recorded load, in place of a generated one.
#[derive(Debug, Args)]
struct RecordingArgs {
    /// Recorded load: a trace (`seconds key [weight [bytes]]`) or an access log, plain, gzip or
    /// zstd; - reads standard input
    #[arg(long, visible_alias = "log", value_name = "FILE")]
    trace: Option<PathBuf>,
    /// The part of an access log's line that is the key: path, path:N, query:NAME, header:NAME,
    /// cookie:NAME, target, host (the client), site, user, referer, agent
    #[arg(long, value_name = "PART", requires = "trace")]
    key: Option<KeyPart>,
    /// Format of the access log: common, json, w3c, cloudfront, alb, haproxy, envoy, or the proxy's
    /// access_log.format [default: detected from the first lines]
    #[arg(long, value_name = "FORMAT", requires = "trace")]
    format: Option<AccessLogFormat>,
    /// Skip malformed lines of a trace, and count them
    #[arg(long, requires = "trace")]
    lenient: bool,
}

impl RecordingArgs {
    fn file(&self) -> Option<RecordedLoadFile<'_>> {
        let Self { trace, key, format, lenient } = self;
        let key = key.as_ref();
        let format = format.as_ref();
        let lenient = *lenient;
        trace.as_deref().map(|path| RecordedLoadFile { path, key, format, lenient })
    }
}

fn policy_help() -> String {
    let mut help = "Policy to compare; may be given several times [default: all]\n".to_owned();
    for (name, what) in registry::ALL {
        let _ = write!(help, "\n{name:<15} {what}");
    }
    help
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ResultFormat {
    /// Aligned columns, one row for each policy.
    #[default]
    Table,
    /// Comma-separated values, one row for each policy and interval.
    Csv,
    /// One JSON object on a line.
    Json,
}

/// Seeds for random choices.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seeds(Vec<u64>);

/// A text that is not a list of seeds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid list of seeds: use a count from 1 to {SEEDS_MAX}, or numbers such as 7,8"
)]
struct SeedsError(String);

/// More would take days without better results.
const SEEDS_MAX: usize = 1_000;

impl FromStr for Seeds {
    type Err = SeedsError;

    fn from_str(text: &str) -> Result<Self, SeedsError> {
        let bad = || SeedsError(text.to_owned());
        let number = |text: &str| text.trim().parse::<u64>().map_err(|_| bad());
        let seeds: Vec<u64> = if text.contains(',') {
            let list = text.strip_suffix(',').unwrap_or(text);
            list.split(',').map(number).collect::<Result<_, _>>()?
        } else {
            (1..=number(text)?.min(SEEDS_MAX as u64 + 1)).collect()
        };
        if (1..=SEEDS_MAX).contains(&seeds.len()) { Ok(Self(seeds)) } else { Err(bad()) }
    }
}

/// Runs the simulation, and prints the results.
pub(crate) fn run(args: &BalanceArgs) -> Result<ExitCode, UserError> {
    if args.rounds || args.html.is_some() {
        follow_rounds(args)?;
    } else {
        compare_policies(args)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn follow_rounds(args: &BalanceArgs) -> Result<(), UserError> {
    let Seeds(seeds) = &args.seeds;
    let [seed] = seeds[..] else {
        return Err(UserError::new("--rounds and --html follow a single run")
            .try_this("name one seed with a comma after it, such as `--seeds 7,`"));
    };
    let listing = match args.output {
        ResultFormat::Csv => {
            return Err(UserError::new("the rounds cannot be printed as CSV")
                .try_this("use --json, which prints one object for each round"));
        }
        ResultFormat::Json => Listing::Json,
        ResultFormat::Table if args.json => Listing::Json,
        ResultFormat::Table if args.rounds => Listing::Text,
        ResultFormat::Table => Listing::SummaryOnly,
    };

    if let (Some(trace), Some(html)) = (&args.recording.trace, &args.html) {
        if trace.canonicalize().is_ok_and(|trace| html.canonicalize().is_ok_and(|it| it == trace)) {
            return Err(UserError::new("the report would overwrite the recorded load")
                .try_this("give --html another file than --trace"));
        }
        let warning = "the report names the hottest keys, so do not share it if they are secret";
        recorded_load::remark([warning.to_owned()]);
    }

    let mut names = KeyNames::default();
    let scenario = scenario(args, &mut |request| names.learn(&request.key))?;
    let options = RoundOptions {
        seed,
        tasks: args.tasks,
        replicas_max: args.replicas_max,
        listing,
        html: args.html.as_deref(),
    };
    rounds::run(&scenario, names, &options)
}

fn compare_policies(args: &BalanceArgs) -> Result<(), UserError> {
    let scenario = scenario(args, &mut |_| {})?;
    let count = scenario.count();
    let warmup = scenario.warmup();
    if count <= warmup {
        let few = format!("{count} interval(s) are too few: the first {warmup} are the warm-up");
        return Err(UserError::new(few).try_this(
            "more --intervals, a smaller warmup=N in --workload, or a shorter --interval",
        ));
    }

    let names = chosen_policies(args);
    let policies: Vec<PolicyFactory<'_>> =
        names.iter().map(|name| name.factory(args.replicas_max)).collect();
    let Seeds(seeds) = &args.seeds;
    let total = (policies.len() * seeds.len() * count) as u64;
    let progress = ProgressLine::new("intervals", Some(total));
    let mut outcomes = Contest {
        scenario: &scenario,
        policies: &policies,
        seeds,
        threads: std::thread::available_parallelism().map_or(1, usize::from),
        clock: &cpu_clock::cpu_time,
        progress: &|| progress.add(1),
    }
    .run();
    drop(progress);
    // Uses the names as the user wrote them.
    for (outcome, name) in outcomes.iter_mut().zip(&names) {
        outcome.policy = name.to_string();
    }

    if let Some(path) = &args.plot {
        let title = format!("{}, {} tasks", scenario.name(), args.tasks);
        std::fs::write(path, plot::svg(&title, &outcomes, warmup)).map_err(|error| {
            UserError::new(format!("cannot write {}", path.display())).because(error)
        })?;
    }
    match args.output {
        _ if args.json => print_json(&outcomes)?,
        ResultFormat::Json => print_json(&outcomes)?,
        ResultFormat::Csv => sim::print(&csv(&outcomes))?,
        ResultFormat::Table => {
            let name = scenario.name();
            let head = format!(
                "{name}: {} tasks, {count} intervals, the first {warmup} as warm-up",
                args.tasks
            );
            let next = "To watch the planner at work, add --rounds or --html report.html.";
            sim::print(&format!("{head}\n\n{}\n{next}\n", table(&outcomes)))?;
        }
    }
    Ok(())
}

/// Returns each policy of `--policy` once, or all if none is named.
fn chosen_policies(args: &BalanceArgs) -> Vec<PolicyName> {
    if args.policies.is_empty() {
        return registry::ALL.iter().map(|(name, _)| *name).collect();
    }
    let mut names = Vec::new();
    for name in &args.policies {
        if !names.contains(name) {
            names.push(*name);
        }
    }
    names
}

/// Builds the scenario. If the load is recorded, calls `each` for every request.
fn scenario(
    args: &BalanceArgs,
    each: &mut dyn FnMut(&TimedRequest),
) -> Result<Scenario, UserError> {
    let refuse = |error: ScenarioError| failure(&error);
    let Some(file) = args.recording.file() else {
        let mut words =
            args.workload.as_ref().map_or_else(|| "zipf:0.99".to_owned(), ScenarioSpec::to_string);
        if let Some(events) = &args.events {
            // Parsed alone first, so that this refuses words for a load.
            events.parse::<FleetEvents>().map_err(refuse)?;
            words = format!("{words},{events}");
        }
        if let Some(intervals) = args.intervals {
            words = format!("{words},intervals={intervals}");
        }
        let recipe: ScenarioSpec = words.parse().map_err(refuse)?;
        recorded_load::remark(recorded_load::few_keys(recipe.keys(), args.tasks));
        return Scenario::synthetic(&recipe, args.tasks).map_err(refuse);
    };
    let events: FleetEvents = args.events.as_deref().unwrap_or("").parse().map_err(refuse)?;
    let fleet = Fleet::new(args.tasks, events).map_err(|error| failure(&error))?;
    let HumanDuration(interval) = args.interval;
    let intervals_max = args.intervals.map(|count| count as usize);
    let recording = file.intervals(interval, intervals_max, each)?;
    recorded_load::remark(recording.remarks.iter().cloned());
    recorded_load::remark(recorded_load::few_keys(recording.keys() as u64, args.tasks));
    let name = file.path.file_name().unwrap_or(file.path.as_os_str()).to_string_lossy();
    Ok(Scenario::recorded(&name, recording.intervals, fleet))
}

/// The JSON form.
#[derive(Serialize)]
struct BalanceJson<'a> {
    policies: Vec<PolicyJson<'a>>,
}

/// The results of a policy.
#[derive(Serialize)]
pub(crate) struct PolicyJson<'a> {
    policy: &'a str,
    /// `None` without load.
    imbalance: Option<ImbalanceJson>,
    load_churn: f64,
    key_churn: f64,
    moves: u64,
    plan_ms: Option<PlanTimeJson>,
    slices: usize,
}

#[derive(Serialize)]
struct ImbalanceJson {
    p50: f64,
    p90: f64,
    p99: f64,
    max: f64,
}

#[derive(Serialize)]
struct PlanTimeJson {
    p50: f64,
    p99: f64,
}

impl<'a> From<&'a PolicyOutcome> for PolicyJson<'a> {
    fn from(outcome: &'a PolicyOutcome) -> Self {
        Self {
            policy: &outcome.policy,
            imbalance: outcome.imbalance.map(|i| ImbalanceJson {
                p50: i.p50,
                p90: i.p90,
                p99: i.p99,
                max: i.max,
            }),
            load_churn: outcome.load_churn,
            key_churn: outcome.key_churn,
            moves: outcome.moves,
            plan_ms: outcome.plan_ms.map(|ms| PlanTimeJson { p50: ms.p50, p99: ms.p99 }),
            slices: outcome.slices,
        }
    }
}

fn print_json(outcomes: &[PolicyOutcome]) -> Result<(), UserError> {
    sim::print_json(&BalanceJson { policies: outcomes.iter().map(PolicyJson::from).collect() })
}

fn csv(outcomes: &[PolicyOutcome]) -> String {
    let mut text =
        "policy,seed,interval,imbalance,load_churn,forced_churn,key_churn,moves,plan_ms,slices,unserved\n"
            .to_owned();
    for outcome in outcomes {
        for point in &outcome.series {
            let imbalance = point.imbalance.map_or(String::new(), |value| value.to_string());
            let _ = writeln!(
                text,
                "{},{},{},{imbalance},{},{},{},{},{},{},{}",
                outcome.policy,
                point.seed,
                point.interval,
                point.load_churn,
                point.forced_churn,
                point.key_churn,
                point.moves,
                point.plan_ms,
                point.slices,
                point.unserved
            );
        }
    }
    text
}

/// Formats the results as a table, and explains its columns.
pub(crate) fn table(outcomes: &[PolicyOutcome]) -> String {
    let mut table = ExplainedTable::new(&[
        ("POLICY", "the way of assigning keys to tasks; `sim balance --help` describes each"),
        ("P50", "the busiest task's load over the mean in a typical interval; 1 is perfectly even"),
        ("P90", "the same, exceeded in one interval of ten"),
        ("P99", "the same, exceeded in one interval of a hundred"),
        ("MAX", "the same, in the worst interval"),
        ("LOAD%", "the share of the load that changes its task in an interval, on average"),
        ("KEYS%", "the same for the share of all possible keys"),
        ("MOVES", "the number of slices (ranges of keys) that changed their task in the whole run"),
        ("MS50", "the CPU time of a typical plan, in milliseconds"),
        ("MS99", "the same, exceeded by one plan of a hundred"),
        ("SLICES", "the number of slices, or of a ring's points, at the end"),
    ]);
    for outcome in outcomes {
        let imbalance = outcome.imbalance.map_or_else(Default::default, |i| {
            [i.p50, i.p90, i.p99, i.max].map(|value| format!("{value:.3}"))
        });
        let plan = outcome.plan_ms.map_or_else(Default::default, |ms| {
            [ms.p50, ms.p99].map(|value| format!("{value:.2}"))
        });
        let churn =
            [outcome.load_churn, outcome.key_churn].map(|share| format!("{:.3}", share * 100.0));
        let counts = [outcome.moves.to_string()];
        let cells = [outcome.policy.clone()].into_iter().chain(imbalance).chain(churn);
        table.row(cells.chain(counts).chain(plan).chain([outcome.slices.to_string()]));
    }
    let mut text = table.to_string();
    for outcome in outcomes.iter().filter(|outcome| outcome.unserved > 0.0) {
        let share = outcome.unserved * 100.0;
        let _ = writeln!(text, "{} left {share:.3} % of the load without a task.", outcome.policy);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_number_or_a_list() {
        let cases = [("3", vec![1, 2, 3]), ("7,", vec![7]), ("7,8", vec![7, 8]), ("0,", vec![0])];
        for (text, seeds) in cases {
            assert_eq!(text.parse(), Ok(Seeds(seeds)), "{text}");
        }
        for bad in ["", "0", "-1", "a", "1,,2", ",", "1001", "18446744073709551615", "1.5"] {
            assert!(bad.parse::<Seeds>().is_err(), "{bad}");
        }
    }
}
