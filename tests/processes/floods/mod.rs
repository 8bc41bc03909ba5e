//! `mandoline bench flood`: how much memory a flood costs the proxy, and how much longer other
//! clients wait.
//!
//! An assigner, a task and a proxy with one worker run as processes. A few clients send requests at
//! a steady pace, from their own thread. Each flood lasts for one window, and the window before has
//! none. The two are compared, so other processes disturb both.
//!
//! A flood also takes CPU time from the other clients, even if the proxy is fair. So the same
//! flood goes to a second proxy on the same machine, in a third window. The difference is the first
//! proxy's own effect. Memory is the kernel's count for the proxy's process, read during the whole
//! flood.

mod kinds;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use clap::builder::PossibleValuesParser;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::bench::flood::kinds::{FloodKind, KINDS};
use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, ProxyOptions, ProxyProcess, TaskProcess, memory_kib};
use crate::bench::raw_client::RawClient;
use crate::quantile::upper_median;

/// Floods a proxy in all known ways, and measures its memory and the latency of other clients
///
/// Starts an assigner, a task and two proxies as separate processes on loopback. They stop with
/// this command. Exits with 1 if the proxy needed over 64 MiB more than at rest, if the other
/// clients' 99th percentile more than doubled, or if one of their requests failed.
///
/// The second proxy is for comparison: if the clients wait longer while it gets the same flood, the
/// cause is the machine.
///
/// Example: mandoline bench flood --rounds 5 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct FloodArgs {
    /// How many times to repeat each flood; the result is the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Length of a flood, and of the quiet period before it, in milliseconds
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    window_ms: u64,
    /// Run only these floods
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(KINDS.map(|kind| kind.name)))]
    only: Vec<String>,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// The effect of a flood.
struct FloodEffect {
    name: &'static str,
    /// The proxy's peak memory, beyond its memory at rest.
    more_kib: u64,
    /// The other clients' 99th percentile during the flood, divided by that without it. The median
    /// of the rounds.
    p99_ratio: f64,
    p99_ms: f64,
    /// That percentile while another proxy was flooded, divided by that without a flood.
    p99_ratio_elsewhere: f64,
    /// Number of connections that the proxy closed.
    closed_connections: u64,
}

struct FloodResults {
    rest_kib: u64,
    effects: Vec<FloodEffect>,
    requests: u64,
    failed: u64,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: FloodArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let more_kib = results.effects.iter().map(|effect| effect.more_kib).max().unwrap_or(0);
    let ratio = results.effects.iter().map(|effect| effect.p99_ratio).fold(0.0, f64::max);
    if args.json {
        let effects: Map<String, Value> = results
            .effects
            .iter()
            .map(|effect| {
                let of = json!({
                    "more_kib": effect.more_kib, "p99_ratio": rounded(effect.p99_ratio),
                    "p99_ms": rounded(effect.p99_ms),
                    "p99_ratio_elsewhere": rounded(effect.p99_ratio_elsewhere), "ended": effect.closed_connections,
                });
                (effect.name.to_owned(), of)
            })
            .collect();
        println!(
            "{}",
            json!({
                "rounds": args.rounds, "window_ms": args.window_ms, "rest_kib": results.rest_kib,
                "more_kib_max": more_kib, "p99_ratio_max": rounded(ratio),
                "asked": results.requests, "failed": results.failed, "floods": effects,
            })
        );
    } else {
        println!(
            "{} floods: at most {more_kib} KiB more than the {} KiB at rest, p99 at most {ratio:.2} times as long, {} of {} requests of other clients failed",
            results.effects.len(),
            results.rest_kib,
            results.failed,
            results.requests
        );
    }
    let is_fine = more_kib <= EXTRA_KIB_MAX && ratio <= P99_RATIO_MAX && results.failed == 0;
    Ok(if is_fine { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

/// The processes under test.
struct FloodCluster {
    // Dropping it ends the assigner.
    _cluster: Cluster,
    _task: TaskProcess,
    proxy: ProxyProcess,
    // Gets the same floods, but serves none of the measured clients.
    elsewhere: ProxyProcess,
}

impl FloodCluster {
    async fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start(&std::env::current_exe()?, 1).await?;
        let spec = JobSpec::new("kv".parse()?);
        cluster.apply(&(&spec).into(), WITHIN).await?;
        let task = cluster.start_task("kv-0")?;
        cluster.served("kv", 1, WITHIN).await?;
        let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await?;
        let elsewhere = cluster.start_proxy("elsewhere", ProxyOptions::default()).await?;
        let mut caller = RawClient::new(proxy.address);
        let put = caller.send("PUT", "flood", &vec![b'x'; VALUE_BYTES]).await?;
        ensure!(put.is_served(), "the task did not store the value: {put:?}");
        Ok(Self { _cluster: cluster, _task: task, proxy, elsewhere })
    }
}

async fn measure(args: &FloodArgs) -> anyhow::Result<FloodResults> {
    let cluster = FloodCluster::start().await?;
    let window = Duration::from_millis(args.window_ms);
    let mut others = BystanderClients::start(cluster.proxy.address);
    // After this, the proxy has the pools and buffers that any client causes.
    others.during(sleep(2 * window)).await?;
    let rest_kib = memory_kib(cluster.proxy.process.id(), "VmRSS:")?;
    eprintln!("{rest_kib} KiB at rest");

    let mut effects = Vec::new();
    let mut requests = 0;
    let mut failed = 0;
    let is_wanted =
        |kind: &FloodKind| args.only.is_empty() || args.only.iter().any(|name| name == kind.name);
    for kind in KINDS.into_iter().filter(is_wanted) {
        let mut peak = 0;
        let mut closed_connections = 0;
        let mut ratios = Vec::new();
        let mut p99s = Vec::new();
        let mut elsewhere = Vec::new();
        for _ in 0..args.rounds {
            let calm = others.during(sleep(window)).await?;
            let flooding = flood(&cluster.elsewhere, &kind, window);
            let (flood_result, bystanders) = others.during_with(flooding).await?;
            flood_result?;
            elsewhere.push(bystanders.p99() / calm.p99());
            requests += bystanders.requests();
            failed += bystanders.failed;
            sleep(window / 4).await;

            let flooding = flood(&cluster.proxy, &kind, window);
            let (flood_result, bystanders) = others.during_with(flooding).await?;
            let (round_peak, closed) = flood_result?;
            sleep(window / 4).await;
            peak = peak.max(round_peak);
            closed_connections += closed;
            ratios.push(bystanders.p99() / calm.p99());
            p99s.push(bystanders.p99());
            requests += calm.requests() + bystanders.requests();
            failed += calm.failed + bystanders.failed;
        }

        let effect = FloodEffect {
            name: kind.name,
            more_kib: peak.saturating_sub(rest_kib),
            p99_ratio: upper_median(&mut ratios),
            p99_ms: upper_median(&mut p99s),
            p99_ratio_elsewhere: upper_median(&mut elsewhere),
            closed_connections,
        };
        eprintln!(
            "{}: {} KiB more, p99 {:.2} times as long ({:.2} ms; {:.2} times while another proxy is flooded), {} connections closed",
            effect.name,
            effect.more_kib,
            effect.p99_ratio,
            effect.p99_ms,
            effect.p99_ratio_elsewhere,
            effect.closed_connections
        );
        effects.push(effect);
    }
    Ok(FloodResults { rest_kib, effects, requests, failed })
}

/// Runs a flood for one window. Returns the proxy's peak memory, and the number of connections that
/// it closed.
async fn flood(
    proxy: &ProxyProcess,
    kind: &FloodKind,
    window: Duration,
) -> anyhow::Result<(u64, u64)> {
    let closed_connections = Arc::new(AtomicU64::new(0));
    let mut connections = JoinSet::new();
    for index in 0..kind.connections {
        let address = proxy.address;
        let kind = *kind;
        let closed_connections = Arc::clone(&closed_connections);
        // Connections start one after another, since a burst of them would be another flood.
        let first = window.mul_f64(0.5 * index as f64 / kind.connections as f64);
        connections.spawn(async move {
            sleep(first).await;
            loop {
                // Reopens a closed connection after a pause.
                drop(send(address, &kind).await);
                closed_connections.fetch_add(1, Relaxed);
                sleep(TICK).await;
            }
        });
    }

    let end = Instant::now() + window;
    let mut peak = 0;
    while Instant::now() < end {
        peak = peak.max(memory_kib(proxy.process.id(), "VmRSS:")?);
        sleep(POLL_EVERY).await;
    }
    Ok((peak, closed_connections.load(Relaxed)))
}

/// Sends a flood's data until the proxy closes the connection.
async fn send(address: std::net::SocketAddr, kind: &FloodKind) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();
    let writing = async {
        writer.write_all(&(kind.first_bytes)()).await?;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for tick in 0.. {
            ticks.tick().await;
            writer.write_all(&(kind.next_bytes)(tick)).await?;
        }
        Ok(())
    };
    let reading = async {
        let mut buffer = vec![0; 16 << 10];
        if !kind.reads {
            std::future::pending::<()>().await;
        }
        while reader.read(&mut buffer).await? > 0 {}
        Ok(())
    };
    tokio::select! {
        written = writing => written,
        read = reading => read,
    }
}

/// The other clients, on their own thread.
struct BystanderClients {
    receiver: mpsc::Receiver<RequestTime>,
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<()>>,
}

/// How long a request took, or `None` if it failed.
type RequestTime = Option<Duration>;

/// The other clients' results in one window.
struct BystanderResults {
    latencies: Vec<Duration>,
    failed: u64,
}

impl BystanderClients {
    fn start(address: std::net::SocketAddr) -> Self {
        let (sender, receiver) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime starts").block_on(async {
                let mut clients = JoinSet::new();
                for _ in 0..CLIENTS {
                    clients.spawn(send_steadily(address, sender.clone(), Arc::clone(&stopped)));
                }
                while clients.join_next().await.is_some() {}
            });
        });
        Self { receiver, stop, thread: Some(thread) }
    }

    async fn during(&mut self, work: impl Future<Output = ()>) -> anyhow::Result<BystanderResults> {
        Ok(self.during_with(work).await?.1)
    }

    async fn during_with<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> anyhow::Result<(T, BystanderResults)> {
        self.receiver.try_iter().for_each(drop);
        let done = work.await;
        let mut samples: Vec<RequestTime> = self.receiver.try_iter().collect();
        // On a busy machine, a short window may end without a response. Then the next response
        // counts.
        let end = Instant::now() + WITHIN;
        while samples.iter().all(Option::is_none) && Instant::now() < end {
            sleep(POLL_EVERY).await;
            samples.extend(self.receiver.try_iter());
        }
        let failed = samples.iter().filter(|sample| sample.is_none()).count() as u64;
        let mut latencies: Vec<Duration> = samples.into_iter().flatten().collect();
        latencies.sort_unstable();
        ensure!(
            !latencies.is_empty(),
            "no other client got an answer during the flood: {failed} requests failed"
        );
        Ok((done, BystanderResults { latencies, failed }))
    }
}

impl Drop for BystanderClients {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            // After a panic there is nothing to stop.
            drop(thread.join());
        }
    }
}

impl BystanderResults {
    fn requests(&self) -> u64 {
        self.latencies.len() as u64 + self.failed
    }

    /// Returns the 99th percentile in milliseconds.
    fn p99(&self) -> f64 {
        let at = self.latencies.len() * 99 / 100;
        self.latencies[at.min(self.latencies.len() - 1)].as_secs_f64() * 1e3
    }
}

/// Sends requests at a steady pace on one connection.
async fn send_steadily(
    address: std::net::SocketAddr,
    sender: mpsc::Sender<RequestTime>,
    stop: Arc<AtomicBool>,
) {
    let mut caller = RawClient::new(address);
    let mut ticks = interval(REQUEST_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stop.load(Relaxed) {
        ticks.tick().await;
        let since = Instant::now();
        let response = timeout(WITHIN, caller.send("GET", "other", &[])).await;
        let is_served =
            response.is_ok_and(|response| response.is_ok_and(|response| response.is_served()));
        if sender.send(is_served.then(|| since.elapsed())).is_err() {
            return;
        }
    }
}

/// Goal: the most additional memory that the proxy may need.
const EXTRA_KIB_MAX: u64 = 64 << 10;
/// Goal: the highest ratio of the other clients' 99th percentiles.
const P99_RATIO_MAX: f64 = 2.0;
/// Pause of a flood's connection between two pieces. A hundred pieces a second make some ten
/// thousand frames.
const TICK: Duration = Duration::from_millis(10);
const POLL_EVERY: Duration = Duration::from_millis(5);
/// Together, the clients send two thousand requests a second. That is enough for a percentile in
/// one window, and a small part of a worker's capacity.
const CLIENTS: usize = 8;
const REQUEST_EVERY: Duration = Duration::from_millis(4);
/// Size of the requested value. A hundred responses on each connection exceed any window.
const VALUE_BYTES: usize = 64 << 10;
/// How long anything may take on a busy machine.
const WITHIN: Duration = Duration::from_secs(30);
