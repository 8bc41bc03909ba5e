//! `mandoline sim changes`: shows what ordinary events cost a small cache, beside a ring.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use mandoline_cli_support::job_file;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::yaml_file;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::access_log::KeyPart;
use mandoline_sim::changes::case::ChangeCase;
use mandoline_sim::changes::experiment::ChangeExperiment;
use mandoline_sim::changes::figures::ChangeFigures;
use mandoline_sim::virtual_job::Reporters;
use serde::Serialize;

use crate::sim;
use crate::sim::explained_table::ExplainedTable;
use crate::sim::recorded_load::{self, RecordedLoadFile};

/// The keys of a trace that are used. A run at 1,000 requests a second needs so many.
const TRACE_KEYS_MAX: usize = 1_200_000;

/// Shows what growth, hot keys and rollouts cost a small cache, with Mandoline and with a ring
///
/// Sends single requests to tasks with an LRU cache each. The real leader balances them by their
/// load reports. A run lasts 20 simulated minutes, and its change comes after 5.
///
/// There are 3,000 keys. With uniform load the caches have room for all of them and a fifth more.
/// With Zipf load (0.99) a task caches 250. The ring has 160 points a task, and the bounded ring
/// stops at 1.15 times the mean load of the current ten seconds.
///
/// Cases, with their tasks:
///   uniform, zipf, zipf-8        5, 5, 8   nothing changes
///   grow-uniform, grow-zipf      2 to 6    four tasks join
///   shrink-uniform, shrink-zipf  6 to 3    three tasks drain in turn
///   grow-50                      40 to 50  ten tasks join; Zipf 0.7 over 30,000 keys
///   night                        3 to 4    a task joins 90 s into two minutes without load
///   spike                        8         a key has twice a task's load for 20 s
///   was-hot                      4         the same for the two minutes before the change
///   stays-hot                    4         a key has 0.7 times a task's load from then on
///   bursts                       4         a key has three times a task's load for 5 s a minute
///   waves                        4         a key has a task's load for one minute in three
///   rollout-new                  5         each task is away for 10 s, and gets a new name
///   rollout-same, rollout-disk   5         it keeps its name, or its name and its cache
///   tenant-4, tenant-8           4, 8      a new group of 1,000 keys has 60 % or 25 % of the load;
///                                          the rings hash the whole key
///   trace, grow-trace            4, 2 to 6 the keys of --trace at --rate, without unreadable lines
///
/// Examples:
///   mandoline sim changes
///   mandoline sim changes --case grow-zipf --case spike --rate 200 --spec job.yaml
///   mandoline sim changes --trace access.log --key path:1 --cache 500 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ChangesArgs {
    /// Case to run, such as grow-zipf, spike or rollout-same; may be given several times [default:
    /// all]
    #[arg(long = "case", value_name = "NAME")]
    cases: Vec<String>,
    /// Requests in a second, for the whole job
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Runs of each case; the figures are their means
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    seeds: u16,
    /// Trace or access log whose keys are asked for, in their order; its cases are trace and
    /// grow-trace
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// The part of an access log's line that is the key, as for `sim advise` [default: path]
    #[arg(long, value_name = "PART", requires = "trace")]
    key: Option<KeyPart>,
    /// Keys in the cache of a task [default: by the case; 500 with a trace]
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    cache: Option<u64>,
    /// Job spec for the policy mandoline [default: the default spec]
    #[arg(long, value_name = "FILE")]
    spec: Option<PathBuf>,
    /// The processes that count requests
    #[arg(long, value_enum, default_value_t = ReportsFrom::Callers, value_name = "WHO")]
    reports: ReportsFrom,
    /// Print one JSON object on a line
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ReportsFrom {
    /// A proxy, in front of servers behind an agent
    Callers,
    /// Tasks with the library
    Tasks,
    /// The proxy and the tasks
    Both,
}

/// The figures of one case.
#[derive(Serialize)]
struct CaseJson {
    case: &'static str,
    policies: [ChangeFigures; 3],
}

/// Runs the cases, and prints their figures.
pub(crate) fn run(args: &ChangesArgs) -> Result<ExitCode, UserError> {
    let spec = job_spec(args.spec.as_deref())?;
    let reporters = match args.reports {
        ReportsFrom::Callers => Reporters::Callers,
        ReportsFrom::Tasks => Reporters::Tasks,
        ReportsFrom::Both => Reporters::Both,
    };
    let experiment =
        ChangeExperiment { spec, reporters, rate: args.rate.into(), seeds: args.seeds };
    let cases = chosen_cases(args)?;
    let progress = ProgressLine::new("runs", Some(cases.len() as u64 * u64::from(args.seeds)));
    let run = |case: &ChangeCase| CaseJson {
        case: case.name,
        policies: experiment.run(case, &|| progress.add(1)),
    };
    let results: Vec<CaseJson> = cases.iter().map(run).collect();
    drop(progress);
    if args.json {
        sim::print_json(&serde_json::json!({ "cases": results }))?;
    } else {
        sim::print(&table(&results).to_string())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn chosen_cases(args: &ChangesArgs) -> Result<Vec<ChangeCase>, UserError> {
    let mut cases = match &args.trace {
        Some(path) => ChangeCase::recorded(trace_keys(path, args.key.as_ref())?.into(), 500),
        None => ChangeCase::generated(),
    };
    keep_named(&mut cases, &args.cases, |case| case.name)?;
    if let Some(cache_keys) = args.cache {
        for case in &mut cases {
            case.cache_keys = cache_keys;
        }
    }
    Ok(cases)
}

/// Reads the file of `--spec`, or returns the default spec.
pub(super) fn job_spec(path: Option<&Path>) -> Result<JobSpec, UserError> {
    match path {
        Some(path) => job_file::parse(&yaml_file::read_text(path)?, &path.display().to_string()),
        None => job_file::parse("name: cache", "the default spec"),
    }
}

/// Keeps the wanted cases, or all if none is named.
pub(super) fn keep_named<C>(
    cases: &mut Vec<C>,
    wanted: &[String],
    name_of: fn(&C) -> &'static str,
) -> Result<(), UserError> {
    let names: Vec<&str> = cases.iter().map(name_of).collect();
    if let Some(unknown) = wanted.iter().find(|name| !names.contains(&name.as_str())) {
        let error = UserError::new(format!("there is no case {unknown:?}"));
        return Err(error.try_this(format!("choose from {}", names.join(", "))));
    }
    cases.retain(|case| wanted.is_empty() || wanted.iter().any(|name| name == name_of(case)));
    Ok(())
}

/// Reads the first keys of a trace. The reader refuses a file without requests.
fn trace_keys(path: &Path, key: Option<&KeyPart>) -> Result<Vec<SliceKey>, UserError> {
    let mut keys = Vec::new();
    let file = RecordedLoadFile { path, key, format: None, lenient: true };
    recorded_load::remark(file.events(&mut |request| {
        if keys.len() < TRACE_KEYS_MAX {
            keys.push(SliceKey::of(request.key.as_bytes()));
        }
    })?);
    Ok(keys)
}

fn table(results: &[CaseJson]) -> ExplainedTable {
    let mut table = ExplainedTable::new(&[
        ("CASE", "what happens in the run; --help describes each"),
        (
            "POLICY",
            "Mandoline, a hash ring, or a ring that passes over tasks above 1.15 times the mean",
        ),
        (
            "BUSIEST",
            "the busiest task's requests over the mean, in minutes 2 to 10 after the change",
        ),
        ("IDLEST", "the same for the task with the fewest requests"),
        (
            "HITS%",
            "the requests that found their key in a cache, in the 10 minutes after the change",
        ),
        ("KEYS", "the least and the most keys on a task over an even share, 5 minutes after it"),
        ("MOVED%", "the share of all keys that changed their task in those 5 minutes"),
        ("MOVED%/MIN", "the same in each later minute"),
        ("SETTLED", "the last minute after the change in which more than 3 % of the keys moved"),
    ]);
    for CaseJson { case, policies } in results {
        for figures in policies {
            table.row([
                (*case).to_owned(),
                figures.policy.to_owned(),
                format!("{:.2}", figures.busiest),
                format!("{:.2}", figures.idlest),
                format!("{:.1}", 100.0 * figures.hit_rate),
                format!("{:.2}-{:.2}", figures.keys_least, figures.keys_most),
                format!("{:.0}", 100.0 * figures.moved),
                format!("{:.2}", 100.0 * figures.moved_per_minute),
                figures.settled_minutes.to_string(),
            ]);
        }
    }
    table
}
