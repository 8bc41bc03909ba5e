//! `mandoline sim fleet`: many jobs through deploys and the loss of a region.

use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::{Args, value_parser};
use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::log::state::JOBS_MAX;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::task::TASKS_MAX;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::hub::DELTA_SLICES_MAX;
use mandoline_proto::update::{encode_delta, encode_full};
use mandoline_sim::outage::job;
use mandoline_sim::outage::scenario::{OutagePhase, OutageScenario, PhaseCost};
use serde::Serialize;

use crate::sim;
use crate::sim::explained_table::ExplainedTable;

/// Simulates jobs in several regions, with constant deploys and the loss of one region
///
/// Each minute, one task in a hundred drains and restarts. In the middle of the run, the tasks of
/// one region are unreachable for five minutes, or for a quarter of a shorter run. Each job has a
/// leader of its own.
///
/// The table has a row for each size of job and each phase, and explains its columns.
///
/// Examples:
///   mandoline sim fleet --jobs 3x200 --minutes 1440
///   mandoline sim fleet --jobs 1x10000,40x1000,500x100 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct FleetArgs {
    /// The jobs: 40x1000 means 40 jobs with 1,000 tasks each
    #[arg(
        long,
        default_value = "1x1000,10x100",
        value_name = "JOBSxTASKS,..",
        value_delimiter = ','
    )]
    jobs: Vec<JobGroup>,
    /// The regions. If one of 2 has over half of the tasks, the leader moves nothing when it fails
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(2..=10))]
    regions: u32,
    /// The replicas of each slice, spread over the regions
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=3))]
    replicas: u32,
    /// The length of the run, in simulated minutes
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(4..=10_080))]
    minutes: u64,
    /// Print the rows as one JSON array on a line
    #[arg(long)]
    json: bool,
}

/// Jobs of one size.
#[derive(Clone, Copy, Debug, Serialize)]
struct JobGroup {
    jobs: usize,
    tasks: u32,
}

impl FromStr for JobGroup {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = |(jobs, tasks): (&str, &str)| Some((jobs.parse().ok()?, tasks.parse().ok()?));
        match text.trim().split_once('x').and_then(numbers) {
            Some((jobs @ 1..=JOBS_MAX, tasks @ TASKS_MIN..=TASKS_MAX)) => {
                Ok(Self { jobs, tasks: tasks as u32 })
            }
            _ => Err(format!(
                "write 1 to {JOBS_MAX} jobs and {TASKS_MIN} to {TASKS_MAX} tasks for each, such as 40x1000"
            )),
        }
    }
}

/// One phase of the jobs of a group.
#[derive(Debug, Serialize)]
struct FleetRow {
    #[serde(flatten)]
    group: JobGroup,
    phase: &'static str,
    seconds: u64,
    moved_percent: f64,
    unserved_seconds: u64,
    lost_seconds: f64,
    imbalance: f64,
    updates_per_second: f64,
    watcher_kib_per_second: f64,
    tasks_mib_per_second: f64,
}

/// Runs all jobs.
pub(crate) fn run(args: &FleetArgs) -> Result<ExitCode, UserError> {
    let sizes = args.jobs.iter().flat_map(|group| std::iter::repeat_n(group.tasks, group.jobs));
    let FleetArgs { regions, replicas, minutes, .. } = *args;
    if replicas > regions {
        let error = UserError::new(format!("{replicas} replicas need {replicas} regions"));
        return Err(error.try_this("raise --regions, or lower --replicas"));
    }
    let scenario =
        |(tasks, seed)| OutageScenario { tasks, regions, replicas, seconds: minutes * 60, seed };
    let costs = simulate(&sizes.zip(1..).map(scenario).collect::<Vec<_>>());
    let mut rest = costs.as_slice();
    let mut rows = Vec::new();
    for &group in &args.jobs {
        let jobs = rest.split_off(..group.jobs).expect("each job has its costs");
        rows.extend(OutagePhase::ALL.map(|phase| FleetRow::new(group, phase, jobs)));
    }
    if args.json {
        sim::print_json(&rows)?;
    } else {
        sim::print(&table(&rows).to_string())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the scenarios on all processors. Returns their costs in the same order.
fn simulate(scenarios: &[OutageScenario]) -> Vec<[PhaseCost; 3]> {
    let total = scenarios.iter().map(|it| u64::from(it.tasks) * it.seconds).sum();
    let progress = ProgressLine::new("task seconds", Some(total));
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Vec::new();
        while let Some(scenario) = scenarios.get(next.fetch_add(1, Ordering::Relaxed)) {
            let costs = job::run(scenario, wire_size, &|| progress.add(scenario.tasks.into()));
            done.push((scenario.seed, costs));
        }
        done
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut done: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .flat_map(|it| it.join().expect("the simulator does not panic"))
            .collect()
    });
    done.sort_by_key(|(seed, _)| *seed);
    done.into_iter().map(|(_, costs)| costs).collect()
}

/// Returns the bytes that a distributor sends. It replaces a large delta by the whole assignment.
fn wire_size(assignment: &Assignment, delta: Option<&Delta>) -> usize {
    match delta.filter(|delta| delta.slices.len() <= DELTA_SLICES_MAX) {
        Some(delta) => encode_delta(delta).len(),
        None => encode_full(assignment).iter().map(|part| part.len()).sum(),
    }
}

impl FleetRow {
    fn new(group: JobGroup, phase: OutagePhase, jobs: &[[PhaseCost; 3]]) -> Self {
        let costs = || jobs.iter().map(|costs| &costs[phase as usize]);
        let mean = |of: fn(&PhaseCost) -> f64| costs().map(of).sum::<f64>() / jobs.len() as f64;
        let seconds = jobs[0][phase as usize].seconds;
        let rate = |of| mean(of) / seconds as f64;
        Self {
            group,
            phase: phase.name(),
            seconds,
            moved_percent: mean(|cost| cost.moved) * 100.0,
            unserved_seconds: costs().map(|cost| cost.unserved_seconds).max().unwrap_or_default(),
            lost_seconds: mean(|cost| cost.unserved),
            imbalance: costs().map(|cost| cost.imbalance).fold(0.0, f64::max),
            updates_per_second: rate(|cost| cost.updates as f64),
            watcher_kib_per_second: rate(|cost| cost.watcher_bytes as f64) / 1_024.0,
            tasks_mib_per_second: rate(|cost| cost.task_bytes as f64) * jobs.len() as f64
                / 1_048_576.0,
        }
    }
}

fn table(rows: &[FleetRow]) -> ExplainedTable {
    let mut table = ExplainedTable::new(&[
        ("JOBS", "the number of jobs, times the tasks of each; the row has their mean"),
        ("PHASE", "the part of the run: only deploys, a region is down, or that region is back"),
        ("SECONDS", "the length of that phase"),
        ("MOVED", "the load that went to another task, in percent of the job's load"),
        ("UNSERVED_S", "the seconds in which some key had no running task, in the worst job"),
        ("LOST_S", "the load without a running task, in seconds of a job's whole load"),
        (
            "MAX/MEAN",
            "the busiest task's load over the mean at the end of the phase, in the worst job",
        ),
        ("UPDATES/S", "the changes of a job's assignment in a second"),
        ("WATCHER", "the KiB a second that one watcher of a job receives"),
        ("TASKS", "the MiB a second that the leaders send to all tasks of these jobs"),
    ]);
    for row in rows {
        let rates = [row.updates_per_second, row.watcher_kib_per_second, row.tasks_mib_per_second];
        let figures = [row.lost_seconds, row.imbalance].into_iter().chain(rates);
        let first = [
            format!("{}x{}", row.group.jobs, row.group.tasks),
            row.phase.to_owned(),
            row.seconds.to_string(),
            format!("{:.1}", row.moved_percent),
            row.unserved_seconds.to_string(),
        ];
        table.row(first.into_iter().chain(figures.map(|figure| format!("{:.2}", figure.abs()))));
    }
    table
}

/// Each of ten regions has a task then.
const TASKS_MIN: usize = 10;
