//! `mandoline bench limits`: how well limits hold over all proxies.
//!
//! Many clients send three times as many requests as they may, through all proxies in turn, and a
//! few want three times as many at a time. Then one proxy is killed.

mod slow_service;

use std::fs;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use mandoline_core::model::internal_jobs::LIMITS_JOB;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::slow_service::{IN_FLIGHT_MAX, InFlight, SlowService};
use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, ProxyOptions, START_WITHIN};
use crate::bench::raw_client::RawClient;

/// Measures how accurately all proxies together enforce a limit, also when one is killed
///
/// Starts an assigner, a task and proxies as separate processes on loopback. They stop with this
/// command.
///
/// Exits with 1 if the admitted requests differ from the rate limit by more than 2 %, or by more
/// than 10 % after the kill. It also exits with 1 if the same shares of requests exceed the limit
/// on requests in flight.
///
/// Example: mandoline bench limits --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct LimitsArgs {
    /// Number of proxies
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(2..=50))]
    proxies: u16,
    /// Number of clients, each with a limit of its own
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Time before and after the kill, in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(10..=600))]
    seconds: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// The limit of a client: requests in a minute, and how many may come at once.
const RATE: u32 = 60;
const BURST: u32 = 10;
/// The rate at which clients send, as a multiple of their limit.
const OVERLOAD: u32 = 3;
/// Connections to each proxy.
const CONNECTIONS: usize = 8;
/// The largest error over a minute, and over the minute after a kill.
const GOALS: [f64; 2] = [0.02, 0.1];
/// Goal: the mean number of requests in flight, as a share of the limit. It is below 1 because the
/// slots of a killed proxy come back only after a while.
const IN_FLIGHT_SHARE_MIN: f64 = 0.75;

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: LimitsArgs) -> Result<ExitCode, UserError> {
    let Some(phases) = until_stopped(Box::pin(measure(&args))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", json!({"before": phases[0].json(), "after_kill": phases[1].json()}));
    } else {
        for (phase, what) in phases.iter().zip(["with all proxies", "after one was killed"]) {
            let PhaseCounts { sent, admitted, allowed, in_flight } = phase;
            let error = phase.error() * 100.0;
            println!(
                "{what}: {admitted} of {sent} requests admitted, {allowed:.0} allowed ({error:+.2} %)"
            );
            println!(
                "{what}: {:.1} of {IN_FLIGHT_MAX} requests of a client in flight on average, {:.2} % beyond the limit",
                in_flight.mean * f64::from(IN_FLIGHT_MAX),
                in_flight.over_limit * 100.0
            );
        }
    }
    let is_good = phases.iter().zip(GOALS).all(|(phase, goal)| {
        phase.error().abs() <= goal
            && phase.in_flight.over_limit <= goal
            && phase.in_flight.mean >= IN_FLIGHT_SHARE_MIN
    });
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// The requests in a part of the run.
#[derive(Debug)]
struct PhaseCounts {
    sent: u64,
    admitted: u64,
    allowed: f64,
    in_flight: InFlight,
}

impl PhaseCounts {
    /// Returns the relative difference between admitted and allowed requests.
    fn error(&self) -> f64 {
        self.admitted as f64 / self.allowed - 1.0
    }

    fn json(&self) -> Value {
        json!({"sent": self.sent, "admitted": self.admitted, "allowed": self.allowed, "error": self.error(), "at_a_time": self.in_flight.json()})
    }
}

async fn measure(args: &LimitsArgs) -> anyhow::Result<[PhaseCounts; 2]> {
    let cluster = Cluster::start(&std::env::current_exe()?, 1).await?;
    cluster.apply(&(&JobSpec::new("kv".parse()?)).into(), START_WITHIN).await?;
    let _task = cluster.start_task("kv-0")?;
    cluster.served("kv", 1, START_WITHIN).await?;

    let file = cluster.dir().join("shield.yaml");
    let (slow, address) = SlowService::start().await?;
    fs::write(&file, proxy_config(address))?;
    let flags = vec!["--config".to_owned(), file.display().to_string()];
    let mut proxies = Vec::new();
    for n in 0..args.proxies {
        let options = ProxyOptions { flags: flags.clone(), ..ProxyOptions::default() };
        proxies.push(cluster.start_proxy(&format!("proxy-{n}"), options).await?);
    }
    cluster.served(LIMITS_JOB, proxies.len(), START_WITHIN).await?;
    // All proxies have to know each other.
    sleep(Duration::from_secs(1)).await;

    let addresses: Vec<SocketAddr> = proxies.iter().map(|proxy| proxy.address).collect();
    let counts = Arc::new(LoadCounts::default());
    let _slow_load = slow_service::start_load(&addresses);
    // At first, the proxies connect to each other.
    sleep(Duration::from_secs(1)).await;
    slow.reset();

    let _load = start_load(&addresses, args.clients, &counts);
    let length = Duration::from_secs(args.seconds.into());
    let clients = f64::from(args.clients);
    let rate = f64::from(RATE) / 60.0;
    let began = Instant::now();
    sleep(length).await;
    let (sent, admitted) = counts.take();
    let elapsed = began.elapsed();
    let allowed = clients * (f64::from(BURST) + rate * elapsed.as_secs_f64());
    let in_flight = slow.take(elapsed);
    let first = PhaseCounts { sent, admitted, allowed, in_flight };

    let began = Instant::now();
    proxies.pop().context("there are proxies")?.process.kill();
    eprintln!("killed a proxy");
    sleep(length).await;
    let (sent, admitted) = counts.take();
    let elapsed = began.elapsed();
    let allowed = clients * rate * elapsed.as_secs_f64();
    let in_flight = slow.take(elapsed);
    Ok([first, PhaseCounts { sent, admitted, allowed, in_flight }])
}

/// Returns a configuration with both limits. `address` is that of the slow service.
fn proxy_config(address: SocketAddr) -> String {
    format!(
        "pools: {{slow: {{servers: ['{address}']}}}}
routes: [{{path: /kv/slow/*, pool: slow}}, {{job: kv}}]
shield:
  rules:
    - {{name: at-a-time, path: /kv/slow/*, concurrent: {IN_FLIGHT_MAX}, by: 'path:2'}}
    - {{name: each-key, path: /kv/client-*, rate: {RATE}/m, burst: {BURST}, by: key}}
"
    )
}

/// The requests since the last call of `take`.
#[derive(Debug, Default)]
struct LoadCounts {
    next: AtomicU64,
    sent: AtomicU64,
    admitted: AtomicU64,
}

impl LoadCounts {
    fn take(&self) -> (u64, u64) {
        (self.sent.swap(0, Relaxed), self.admitted.swap(0, Relaxed))
    }
}

/// Sends an even stream of requests. Each client uses all proxies.
fn start_load(proxies: &[SocketAddr], clients: u32, counts: &Arc<LoadCounts>) -> JoinSet<()> {
    let every = Duration::from_secs(60) / (RATE * OVERLOAD * clients);
    let start = Instant::now();
    let mut load = JoinSet::new();
    for address in proxies.iter().flat_map(|address| [*address; CONNECTIONS]) {
        let counts = Arc::clone(counts);
        load.spawn(async move {
            let mut caller = RawClient::new(address);
            loop {
                let number = counts.next.fetch_add(1, Relaxed);
                let number_32 = u32::try_from(number).expect("the run is short");
                sleep_until(start + every * number_32).await;
                let key = format!("client-{}", number % u64::from(clients));
                // A proxy that was killed admits nothing.
                if let Ok(response) = caller.send("GET", &key, &[]).await {
                    counts.sent.fetch_add(1, Relaxed);
                    counts.admitted.fetch_add(u64::from(response.status != 429), Relaxed);
                }
            }
        });
    }
    load
}
