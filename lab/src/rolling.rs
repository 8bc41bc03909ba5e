//! `mandoline-lab rolling`: what callers and the cache notice when all tasks restart, one after
//! another.
//!
//! Tasks of the sample cache run behind a proxy. Their values move with their slices, and an open
//! load fills the misses. When the restart check allows it, a task drains and ends, and starts
//! again with the same name and no values. This happens once with an exclusive job and once with an
//! affinity job.
//!
//! Each task's load at its stop had to move. The last task gets its part back by balancing, since
//! no other task drains after it.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use mandoline_dev::drive::run_stats::RunTotals;
use mandoline_dev::drive::{Driver, DriverLoad, RunLimits};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use serde_json::{Value, json};
use tokio::time::{Instant, interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::interruptible::{STOPPED, until_stopped};

/// Restarts every task under load, and measures failures, moves and lost cache hits
///
/// Starts assigners, tasks and a proxy as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if a request failed.
///
/// Example: mandoline-lab rolling --tasks 20 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct RollingArgs {
    /// Number of tasks
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(2..=50))]
    tasks: u8,
    /// Requests per second through the proxy
    #[arg(long, default_value_t = 1_000, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(100..=100_000))]
    rate: u32,
    /// Number of keys, drawn by Zipf's law (0.99)
    #[arg(long, default_value_t = 3_000, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    keys: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: RollingArgs, program: &Path) -> Result<ExitCode, UserError> {
    let measure_both = async {
        let exclusive = measure(&args, program, Consistency::Exclusive).await?;
        anyhow::Ok([
            ("exclusive", exclusive),
            ("affinity", measure(&args, program, Consistency::Affinity).await?),
        ])
    };
    let Some(results) = until_stopped(Box::pin(measure_both)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        let kinds = results.iter().map(|(kind, results)| ((*kind).to_owned(), results.json()));
        println!("{}", Value::Object(kinds.collect()));
    } else {
        for (kind, results) in &results {
            println!("{kind:<10} {}", results.text());
        }
    }
    let has_passed = results.iter().all(|(_, results)| results.failed == 0);
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

async fn measure(
    args: &RollingArgs,
    program: &Path,
    consistency: Consistency,
) -> anyhow::Result<RollingResults> {
    let mut cache = WarmCache::start(args, program, consistency).await?;
    let from = cache.driver.totals();
    let restarts = restart_all(&cache.cluster, &mut cache.tasks, &cache.driver);
    let (restarts, hits_lowest) = with_lowest_hit_rate(&cache.driver, restarts).await;
    let restarts = restarts?;
    let slow_during = restarts.totals.latency.count_above(SLOW) - from.latency.count_above(SLOW);
    let requests_during = restarts.totals.requests - from.requests;
    cache.stop.cancel();
    let (totals, _) = cache.driver.finished().await;
    Ok(RollingResults {
        tasks: cache.tasks.len(),
        restart_time: restarts.duration,
        is_last_filled: restarts.is_last_filled,
        requests: totals.requests - from.requests,
        failed: totals.failed + totals.refused,
        errors: totals.errors.clone(),
        moved: (load_moved(&restarts.job) - cache.load_moved) as f64 / 1e6,
        must_move: restarts.must_move,
        fill: 1.0 / cache.tasks.len() as f64,
        hits_before: cache.hit_rate,
        hits: hit_rate(&from, &totals).unwrap_or(0.0),
        hits_lowest,
        p99: totals.latency.quantile(0.99),
        longest: totals.latency.max(),
        slow: slow_during as f64 / requests_during.max(1) as f64,
    })
}

/// Tasks that hold nearly every requested key, behind a proxy and under load.
struct WarmCache {
    cluster: Cluster,
    tasks: Vec<TaskProcess>,
    _proxy: ProxyProcess,
    driver: Driver,
    stop: CancellationToken,
    hit_rate: f64,
    /// The load that had moved by then, as the assigner counts it.
    load_moved: u64,
}

impl WarmCache {
    async fn start(
        args: &RollingArgs,
        program: &Path,
        consistency: Consistency,
    ) -> anyhow::Result<Self> {
        let cluster = Cluster::start(program, 3).await?;
        let spec = JobSpec {
            consistency,
            heartbeat: Duration::from_millis(500),
            report_every: Duration::from_millis(500),
            // Frequent rounds, so that moves between two restarts show.
            balance_every: Duration::from_secs(2),
            ..JobSpec::new("kv".parse()?)
        };
        cluster.apply(&(&spec).into(), WITHIN).await?;
        let tasks = cluster.start_tasks(args.tasks.into())?;
        cluster.served("kv", tasks.len(), WITHIN).await?;
        let proxy = cluster.start_proxy("proxy", ProxyOptions::repeating_puts()).await?;
        let workload = format!("zipf:0.99,keys={}", args.keys).parse()?;
        let load =
            DriverLoad::Generated { workload, seed: 1, rate: args.rate.to_string().parse()? };
        let stop = CancellationToken::new();
        let driver = Driver::start(proxy.address, load, RunLimits::default(), &stop).await?;
        let load_moved = load_moved(&until_all_have_load(&cluster, tasks.len()).await?);
        let hit_rate = until_warm(&driver).await?;
        let hits = hit_rate * 100.0;
        eprintln!("{consistency:?}: {} tasks are warm, {hits:.2} % hits", tasks.len());
        Ok(Self { cluster, tasks, _proxy: proxy, driver, stop, hit_rate, load_moved })
    }
}

/// The restarts of all tasks.
struct Restarts {
    duration: Duration,
    /// The requests until the last task was back.
    totals: RunTotals,
    /// Total load of the tasks when each was stopped.
    must_move: f64,
    /// True if the last task had its part again within `FILL_WITHIN`.
    is_last_filled: bool,
    /// The job afterwards.
    job: pb::JobStatus,
}

/// Restarts the tasks one after another, and waits until the last one has its part again.
async fn restart_all(
    cluster: &Cluster,
    tasks: &mut [TaskProcess],
    driver: &Driver,
) -> anyhow::Result<Restarts> {
    let began = Instant::now();
    let count = tasks.len();
    let mut must_move = 0.0;
    for task in tasks {
        must_move += restart(cluster, task, count).await?;
    }
    let duration = began.elapsed();
    let totals = driver.totals();
    // The moves of balancing count for this run. If they take too long, the other results are still
    // valid.
    let job = timeout(FILL_WITHIN, until_all_have_load(cluster, count)).await;
    let is_last_filled = job.is_ok_and(|job| job.is_ok());
    Ok(Restarts {
        duration,
        totals,
        must_move,
        is_last_filled,
        job: cluster.served("kv", count, WITHIN).await?,
    })
}

/// Waits for the end of `work`. Also returns the lowest hit rate in any window meanwhile.
async fn with_lowest_hit_rate<T>(driver: &Driver, work: impl Future<Output = T>) -> (T, f64) {
    let mut work = std::pin::pin!(work);
    let mut ticks = interval(HITS_WINDOW);
    let mut previous_totals = driver.totals();
    let mut lowest = 1.0_f64;
    ticks.tick().await;
    loop {
        tokio::select! {
            done = &mut work => return (done, lowest),
            _ = ticks.tick() => {
                let totals = driver.totals();
                if let Some(hits) = hit_rate(&previous_totals, &totals) {
                    lowest = lowest.min(hits);
                }
                previous_totals = totals;
            }
        }
    }
}

/// Returns the load that has moved since the job was created, in millionths of all load.
fn load_moved(job: &pb::JobStatus) -> u64 {
    job.churn.unwrap_or_default().load
}

/// Restarts a task when the restart check allows it, and returns its share of the load before.
async fn restart(cluster: &Cluster, task: &mut TaskProcess, count: usize) -> anyhow::Result<f64> {
    let name = task.name.clone();
    let may_restart = async |cluster: &Cluster| {
        let leader = cluster.leader(WITHIN).await.ok()?;
        let request = pb::MayRestartRequest { job: "kv".to_owned(), task: name.clone() };
        let reply = cluster.admin(leader.index).may_restart(request).await.ok()?;
        reply.into_inner().yes.then_some(())
    };
    cluster.until("the restart check to allow the next restart", WITHIN, may_restart).await?;
    let job = cluster.served("kv", count, WITHIN).await?;
    let all: u64 = job.tasks.iter().map(|task| task.load).sum();
    let task_status = job.tasks.iter().find(|status| {
        status
            .task
            .as_ref()
            .and_then(|task| task.info.as_ref())
            .is_some_and(|info| info.name == name)
    });
    let load_share = task_status.context("the task is registered")?.load as f64 / all.max(1) as f64;
    task.process.terminate()?;
    let exit_status = task.process.wait_ended(WITHIN).await?;
    if !exit_status.success() {
        bail!("{name} ended with {exit_status}:\n{}", task.process.log_tail());
    }
    *task = cluster.start_task(&name)?;
    cluster.served("kv", count, WITHIN).await?;
    eprintln!("{name} had {:.2} % of the load, and is back", load_share * 100.0);
    Ok(load_share)
}

/// Waits until each task has a quarter of its part. More would take long: with so few requests the
/// measured load is noisy, and balancing is slow.
async fn until_all_have_load(cluster: &Cluster, count: usize) -> anyhow::Result<pb::JobStatus> {
    let poll = async |cluster: &Cluster| {
        let job = cluster.served("kv", count, WITHIN).await.ok()?;
        let all: u64 = job.tasks.iter().map(|task| task.load).sum();
        let carries = |task: &pb::TaskStatus| task.load * count as u64 * 4 > all;
        (all > 0 && job.tasks.iter().all(carries)).then_some(job)
    };
    cluster.until("every task to have load", WITHIN, poll).await
}

/// Waits until the cache has nearly every requested key, and returns its hit rate.
async fn until_warm(driver: &Driver) -> anyhow::Result<f64> {
    let warm = async {
        let mut ticks = interval(WARM_WINDOW);
        let mut previous_totals = driver.totals();
        ticks.tick().await;
        loop {
            ticks.tick().await;
            let totals = driver.totals();
            let hits = hit_rate(&previous_totals, &totals).unwrap_or(0.0);
            if hits >= WARM {
                return hits;
            }
            previous_totals = totals;
        }
    };
    timeout(WARM_WITHIN, warm).await.with_context(|| {
        format!("the cache was not warm after {WARM_WITHIN:?}: use fewer --keys or a higher --rate")
    })
}

/// Returns the hit rate between two moments, or `None` without reads.
fn hit_rate(before: &RunTotals, after: &RunTotals) -> Option<f64> {
    let hits = after.hits - before.hits;
    let misses = after.misses - before.misses;
    (hits + misses > 0).then(|| hits as f64 / (hits + misses) as f64)
}

/// The results.
#[derive(Debug)]
struct RollingResults {
    tasks: usize,
    /// Duration of all restarts.
    restart_time: Duration,
    /// True if the last task had its part again within `FILL_WITHIN`.
    is_last_filled: bool,
    requests: u64,
    failed: u64,
    errors: Vec<String>,
    /// Share of all load, as the assigner counts it.
    moved: f64,
    /// Total load of the tasks when each was stopped.
    must_move: f64,
    /// Load that the last task gets back.
    fill: f64,
    hits_before: f64,
    hits: f64,
    hits_lowest: f64,
    p99: Duration,
    longest: Duration,
    /// The share of the requests during the restarts that took over `SLOW`.
    slow: f64,
}

impl RollingResults {
    fn json(&self) -> Value {
        json!({
            "tasks": self.tasks,
            "seconds": self.restart_time.as_secs_f64(),
            "last_is_filled": self.is_last_filled,
            "requests": self.requests,
            "failed": self.failed,
            "errors": self.errors,
            "load_moved": self.moved,
            "load_that_had_to": self.must_move,
            "moved_of_what_had_to": self.moved / self.must_move,
            "moved_of_what_had_to_and_the_last_fill": self.moved / (self.must_move + self.fill),
            "hit_rate": {
                "before": self.hits_before,
                "during": self.hits,
                "lowest_second": self.hits_lowest,
                "dip_points": (self.hits_before - self.hits_lowest) * 100.0,
            },
            "over_100_ms": self.slow,
            "latency_ms": { "p99": self.p99.as_secs_f64() * 1e3, "max": self.longest.as_secs_f64() * 1e3 },
        })
    }

    fn text(&self) -> String {
        let mut text = format!(
            "{} tasks restarted within {:.0} s: {} of {} requests failed, {:.2} % took over 100 ms; \
             {:.2} of all load moved, {:.2} of what had to; hits {:.2} % before, {:.2} % in the worst second",
            self.tasks,
            self.restart_time.as_secs_f64(),
            self.failed,
            self.requests,
            self.slow * 100.0,
            self.moved,
            self.moved / self.must_move,
            self.hits_before * 100.0,
            self.hits_lowest * 100.0,
        );
        for error in &self.errors {
            text.push_str(&format!("\n           {error}"));
        }
        text
    }
}

/// People notice this delay.
const SLOW: Duration = Duration::from_millis(100);
/// Least hit rate before the first restart.
const WARM: f64 = 0.99;
/// Window of that hit rate.
const WARM_WINDOW: Duration = Duration::from_secs(5);
/// At a thousand requests a second, three thousand keys take a third of this time.
const WARM_WITHIN: Duration = Duration::from_secs(180);
/// Window of the lowest hit rate: about a thousand reads.
const HITS_WINDOW: Duration = Duration::from_secs(1);
/// How long the last task may take to get its part back.
const FILL_WITHIN: Duration = Duration::from_secs(50);
/// How long anything may take on a busy machine.
const WITHIN: Duration = Duration::from_secs(60);
