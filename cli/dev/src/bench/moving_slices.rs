//! `mandoline bench moving`: how many requests notice that the slices of an exclusive job move all
//! the time.
//!
//! This repeats the experiment of Slicer's paper (OSDI'16, 4.4.2) on one machine. There are fifty
//! task processes, and 25 clients in this process, each with its own clerk. They ask for evenly
//! drawn keys. Meanwhile an operator's pins move slices from task to task, and the old owner
//! releases each one in a hand-off. The number of moves comes from the assignments, slice by slice,
//! and not from the pins.
//!
//! Load is open: each request has its due time, whatever happened to earlier ones, and its latency
//! counts from then. After a refusal, clients do as the library does: `Attempts` chooses the next
//! task and the time.

mod moves;
mod clients;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use mandoline::clerk::Clerk;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::task::SessionId;
use mandoline_core::model::user_error::UserError;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::moving_slices::clients::{BenchClients, REQUEST_TIMEOUT, RequestCounts, take};
use crate::bench::moving_slices::moves::{MoveCounter, MovedSlices, SliceMover, width};
use crate::bench::processes::Cluster;
use crate::drive::histogram::Histogram;

/// Keeps moving slices of an exclusive job under load, and measures the effect on requests
///
/// Starts assigners and tasks as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if a request failed.
///
/// Example: mandoline bench moving --rate 5000 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct MovingArgs {
    /// Number of tasks
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(2..=100))]
    tasks: u8,
    /// Number of clients, each with its own clerk
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u8).range(1..=100))]
    clients: u8,
    /// Requests per second, of all clients together
    #[arg(long, default_value_t = 10_000, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Slices to move per second; 0 for a baseline
    #[arg(long, default_value_t = 16, value_name = "PER_SECOND", value_parser = clap::value_parser!(u8).range(0..=100))]
    moves: u8,
    /// Length of the measurement, in seconds
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=3_600))]
    seconds: u16,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: MovingArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", results.json());
    } else {
        println!("{}", results.text());
    }
    Ok(if results.tally.failed == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

async fn measure(args: &MovingArgs) -> anyhow::Result<MovingResults> {
    let cluster = Cluster::start(&std::env::current_exe()?, 3).await?;
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        // The next round applies a pin.
        balance_every: Duration::from_millis(500),
        ..JobSpec::new("kv".parse()?)
    };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let tasks = cluster.start_tasks(args.tasks.into())?;
    cluster.served("kv", tasks.len(), START_WITHIN).await?;

    let clerks: Vec<Clerk> = (0..args.clients)
        .map(|client| {
            let named = format!("client-{client}");
            Clerk::builder("kv")
                .sources(cluster.addresses())
                .named(named)
                .start()
                .map_err(anyhow::Error::from)
        })
        .collect::<Result<_, _>>()?;
    for clerk in &clerks {
        timeout(START_WITHIN, clerk.ready()).await.context("a client received no assignment")?;
    }

    let mut mover = SliceMover::new(&clerks[0], args.moves);
    let tally = Arc::<Mutex<RequestCounts>>::default();
    let mut clients = BenchClients::start(&clerks, args.rate, &tally);
    until_all_own(&clerks[0], tasks.len()).await?;
    eprintln!("{} tasks own their part; {} clients send requests", tasks.len(), clerks.len());
    // By then, all requests from the start have ended.
    sleep(REQUEST_TIMEOUT).await;
    drop(take(&tally));

    let mut results =
        MovingResults { tasks: tasks.len(), clients: clerks.len(), ..MovingResults::default() };
    let began = Instant::now();
    let busy = cpu_time();
    let move_counter = MoveCounter::new(&clerks[0])?;
    for second in 1..=u32::from(args.seconds) {
        let end = began + Duration::from_secs(second.into());
        tokio::select! {
            () = mover.until(end, &cluster) => {},
            ended = clients.0.join_next() => bail!("a client ended: {ended:?}"),
        }
        let moved = move_counter.take();
        let of_second = take(&tally);
        eprintln!(
            "second {second}: {} requests, {} not at first try, {} failed; {} slices with {:.2} % of the keys moved",
            of_second.requests,
            of_second.requests - of_second.first_attempt,
            of_second.failed,
            moved.slices,
            moved.share * 100.0
        );
        results.tally.add(&of_second);
        results.moved.push(moved);
    }
    results.seconds = began.elapsed().as_secs_f64();
    results.busy = busy.zip(cpu_time()).map(|(before, after)| after.busy_since(before));
    Ok(results)
}

/// Waits until no task owns more than twice its part, and no hand-off is running.
async fn until_all_own(clerk: &Clerk, tasks: usize) -> anyhow::Result<()> {
    let mut changes = clerk.changes();
    let is_even = |newest: &Option<Arc<Assignment>>| {
        let Some(assignment) = newest else { return false };
        let mut owned: BTreeMap<SessionId, f64> = BTreeMap::new();
        for (slice, assigned) in assignment.slices.iter() {
            if assigned.transit.is_some() {
                return false;
            }
            let Some(owner) = assigned.replicas.as_slice().first() else { return false };
            *owned.entry(owner.session).or_default() += width(slice);
        }
        let max_share = owned.values().fold(0.0_f64, |max_share, width| max_share.max(*width));
        owned.len() == tasks && max_share * tasks as f64 <= 2.0
    };
    timeout(EVEN_WITHIN, changes.wait_for(is_even))
        .await
        .with_context(|| format!("the load was still uneven after {EVEN_WITHIN:?}"))?
        .context("the clerk ended")?;
    Ok(())
}

/// The results.
#[derive(Debug, Default)]
struct MovingResults {
    tasks: usize,
    clients: usize,
    seconds: f64,
    tally: RequestCounts,
    moved: Vec<MovedSlices>,
    /// The share of CPU time that the whole machine used.
    busy: Option<f64>,
}

impl MovingResults {
    fn share(&self, of: u64) -> f64 {
        of as f64 / self.tally.requests.max(1) as f64
    }

    /// Returns the mean and the minimum per second.
    fn per_second(&self, of: impl Fn(&MovedSlices) -> f64) -> (f64, f64) {
        let sum: f64 = self.moved.iter().map(&of).sum();
        let min = self.moved.iter().map(of).fold(f64::INFINITY, f64::min);
        (sum / self.moved.len().max(1) as f64, min)
    }

    fn json(&self) -> Value {
        let ms = |of: &Histogram, share: f64| of.quantile(share).as_secs_f64() * 1e3;
        let spread = |of: &Histogram| {
            json!({
                "p50": ms(of, 0.5), "p99": ms(of, 0.99), "p999": ms(of, 0.999),
                "max": of.max().as_secs_f64() * 1e3,
            })
        };
        let (slices, slices_min) = self.per_second(|moved| moved.slices as f64);
        let (share, share_min) = self.per_second(|moved| moved.share);
        let tally = &self.tally;
        json!({
            "tasks": self.tasks,
            "clients": self.clients,
            "seconds": self.seconds,
            "requests": tally.requests,
            "requests_per_s": tally.requests as f64 / self.seconds,
            "failed": tally.failed,
            "errors": tally.errors,
            "at_first_try": self.share(tally.first_attempt),
            "within_50_ms": self.share(tally.in_time),
            "at_first_try_or_within_50_ms": self.share(tally.good),
            "not_so": tally.requests - tally.good,
            "latency_ms": spread(&tally.latency),
            "retried": tally.retry_latency.count(),
            "retried_latency_ms": spread(&tally.retry_latency),
            "sent_late_ms": spread(&tally.late),
            "moves_per_s": { "mean": slices, "least": slices_min },
            "load_moved_per_s": { "mean": share, "least": share_min },
            "machine_busy": self.busy,
        })
    }

    fn text(&self) -> String {
        let percent = |of: u64| format!("{:.3} %", self.share(of) * 100.0);
        let tally = &self.tally;
        let (slices, _) = self.per_second(|moved| moved.slices as f64);
        let (share, _) = self.per_second(|moved| moved.share);
        let at = |share: f64| tally.latency.quantile(share).as_secs_f64() * 1e3;
        let mut text = format!(
            "{} requests in {:.1} s while {slices:.1} slices with {:.2} % of the load moved each second\n\
             served at the first try {}, within 50 ms {}, either {}; failed: {}\n\
             latency p50 {:.1} ms, p99 {:.1} ms, p99.9 {:.1} ms",
            tally.requests,
            self.seconds,
            share * 100.0,
            percent(tally.first_attempt),
            percent(tally.in_time),
            percent(tally.good),
            tally.failed,
            at(0.5),
            at(0.99),
            at(0.999),
        );
        for (error, times) in &tally.errors {
            text.push_str(&format!("\n{times} times: {error}"));
        }
        text
    }
}

/// CPU time of the whole machine since its start, in ticks.
#[derive(Clone, Copy, Debug, PartialEq)]
struct CpuTicks {
    all: u64,
    idle: u64,
}

impl CpuTicks {
    fn busy_since(self, before: Self) -> f64 {
        let all = self.all - before.all;
        let idle = self.idle - before.idle;
        1.0 - idle as f64 / all.max(1) as f64
    }
}

/// Reads the CPU time, on Linux.
fn cpu_time() -> Option<CpuTicks> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    // cpu user nice system idle iowait irq softirq steal guest guest_nice; guests are in user and
    // nice.
    let line = text.lines().next()?.strip_prefix("cpu ")?;
    let ticks: Vec<u64> = line.split_whitespace().take(8).map_while(|n| n.parse().ok()).collect();
    Some(CpuTicks { all: ticks.iter().sum(), idle: ticks.get(3)? + ticks.get(4)? })
}

/// Fifty processes take a while to start on two cores.
const START_WITHIN: Duration = Duration::from_secs(60);
/// How long new tasks may take to get their part.
const EVEN_WITHIN: Duration = Duration::from_secs(120);
