//! `mandoline-lab overload`: whether a flood keeps others from a slow service.
//!
//! A service can do 200 requests in a second. Many clients need a part of that, and then a few more
//! send many times as much. Each client has an address of its own on loopback. The same happens
//! behind HAProxy.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use clap::Args;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::lock::lock;
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::interruptible::{STOPPED, until_stopped};
use crate::programs::HAPROXY;
use crate::raw_client::RawClient;

/// Measures whether a few clients that flood a slow service lock the other clients out
///
/// Starts a service and proxies as separate processes on loopback. They stop with this command.
/// HAProxy is compared if it is installed.
///
/// Exits with 1 if over 0.1 % of the other clients' requests failed, or if their 99th percentile
/// more than doubled.
///
/// Example: mandoline-lab overload --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct OverloadArgs {
    /// Number of clients; one in a hundred takes part in the flood
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(100..=10_000))]
    clients: u32,
    /// The rate of the flood, as a multiple of the service's capacity
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=200))]
    times: u32,
    /// Time without and with the flood, in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=600))]
    seconds: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// How many requests the service handles at a time, and how long each one takes.
const SLOTS: usize = 20;
const SERVICE_MS: std::ops::Range<u64> = 80..120;
/// The requests that the service can handle in a second.
const CAPACITY: f64 = 200.0;
/// The share of that capacity that the clients outside the flood use.
const USUAL_SHARE: f64 = 0.4;
/// Connections of each client in the flood. Some of its requests wait in the proxy.
const FLOOD_CONNECTIONS: usize = 200;
/// A request counts as failed after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Goal: the largest share of the other clients' requests that may fail.
const FAILED_SHARE_MAX: f64 = 0.001;
/// Goal: the largest ratio of their 99th percentiles with and without the flood.
const P99_RATIO_MAX: f64 = 2.0;

/// The proxies that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProxyKind {
    /// Has no configured limit for the clients or the service.
    Ours,
    /// Has a configured limit for each client.
    Haproxy,
}

impl ProxyKind {
    const fn name(self) -> &'static str {
        match self {
            Self::Ours => "mandoline",
            Self::Haproxy => "haproxy",
        }
    }
}

/// The outcomes of the requests outside the flood.
#[derive(Debug, Default)]
struct ClientOutcomes {
    /// The latency of each response with status 200, in order.
    latencies: Vec<Duration>,
    failed: usize,
}

impl ClientOutcomes {
    fn success(&self) -> f64 {
        self.latencies.len() as f64 / (self.latencies.len() + self.failed).max(1) as f64
    }

    fn p99(&self) -> Duration {
        let index = (self.latencies.len() * 99 / 100).min(self.latencies.len().saturating_sub(1));
        self.latencies.get(index).copied().unwrap_or(RESPONSE_TIMEOUT)
    }
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: OverloadArgs, program: &Path) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(Box::pin(measure(&args, program))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let mut is_good = true;
    let mut all = Map::new();
    for (kind, [rest, flood]) in &results {
        let ratio = flood.p99().as_secs_f64() / rest.p99().as_secs_f64();
        if *kind == ProxyKind::Ours {
            is_good = 1.0 - flood.success() <= FAILED_SHARE_MAX && ratio <= P99_RATIO_MAX;
        }
        let [rest_ms, flood_ms] = [rest, flood].map(|outcomes| outcomes.p99().as_secs_f64() * 1e3);
        let name = kind.name();
        let success = flood.success();
        all.insert(
            name.to_owned(),
            json!({"success": success, "p99_ratio": ratio, "p99_ms": flood_ms, "rest_p99_ms": rest_ms}),
        );
        if !args.json {
            println!(
                "{name}: {:.2} % of the others' requests succeeded; p99 {flood_ms:.1} ms, {ratio:.2} times that at rest",
                success * 100.0
            );
        }
    }
    if args.json {
        println!("{}", Value::Object(all));
    }
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

async fn measure(
    args: &OverloadArgs,
    program: &Path,
) -> anyhow::Result<Vec<(ProxyKind, [ClientOutcomes; 2])>> {
    let dir = tempfile::tempdir()?;
    let service = start_service()?;
    let mut results = Vec::new();
    for kind in [ProxyKind::Ours, ProxyKind::Haproxy] {
        if kind == ProxyKind::Haproxy && !Path::new(HAPROXY).exists() {
            eprintln!("haproxy is not installed, and is left out");
            continue;
        }
        let address = free_port()?;
        let _process = start_proxy(kind, program, address, service, dir.path()).await?;
        eprintln!("{}: without a flood", kind.name());
        let rest = send_normal_load(args, address).await;
        eprintln!("{}: with a flood", kind.name());
        let flood = start_flood(args, address);
        let during = send_normal_load(args, address).await;
        drop(flood);
        results.push((kind, [rest, during]));
    }
    Ok(results)
}

async fn start_proxy(
    kind: ProxyKind,
    program: &Path,
    address: SocketAddr,
    service: SocketAddr,
    dir: &Path,
) -> anyhow::Result<Process> {
    let file = dir.join(kind.name());
    let mut command = match kind {
        ProxyKind::Ours => {
            let admin = free_port()?;
            let config = format!(
                "{{listen: '{address}', admin: '{admin}', pools: {{service: {{servers: ['{service}']}}}}, routes: [{{pool: service}}], shield: {{overload: {{}}}}}}"
            );
            fs::write(&file, config)?;
            let mut command = Command::new(program);
            command.args(["proxy", "--config"]);
            command
        }
        ProxyKind::Haproxy => {
            let config = include_str!("../proxy/haproxy-stick-table.cfg")
                .replace("@listen@", &address.to_string())
                .replace("@service@", &service.to_string());
            fs::write(&file, config)?;
            let mut command = Command::new(HAPROXY);
            command.args(["-db", "-f"]);
            command
        }
    };
    command.arg(&file);
    let mut process = Process::spawn_logged(command, &format!("{}-proxy", kind.name()), dir)?;
    if process.wait_listening(address, START_WITHIN).await {
        return Ok(process);
    }
    anyhow::bail!("{} does not start:\n{}", kind.name(), process.log_tail())
}

const START_WITHIN: Duration = Duration::from_secs(10);

/// Starts a service on a thread of its own. It works on some requests at a time, and others wait
/// inside it.
fn start_service() -> anyhow::Result<SocketAddr> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    thread::spawn(move || {
        runtime.block_on(async {
            let listener = TcpListener::from_std(listener).expect("the runtime has started");
            let slots = Arc::new(Semaphore::new(SLOTS));
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&slots)));
            }
        });
    });
    Ok(address)
}

/// Answers the requests of a connection. They have no body.
async fn serve(mut stream: TcpStream, slots: Arc<Semaphore>) {
    let mut buffer = Vec::new();
    while stream.read_buf(&mut buffer).await.is_ok_and(|length| length > 0) {
        if !buffer.ends_with(b"\r\n\r\n") {
            continue;
        }
        buffer.clear();
        let slot = slots.acquire().await.expect("it is never closed");
        sleep(Duration::from_millis(rand::random_range(SERVICE_MS))).await;
        drop(slot);
        if stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.is_err() {
            return;
        }
    }
}

/// Creates the client with this number. Each has an address of its own.
fn client(number: u32, to: SocketAddr) -> RawClient {
    RawClient::from(Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number), to)
}

/// Sends requests of the usual clients, evenly spread.
async fn send_normal_load(args: &OverloadArgs, proxy: SocketAddr) -> ClientOutcomes {
    let outcomes = Arc::new(Mutex::new(ClientOutcomes::default()));
    let start = Instant::now();
    let clients = args.clients - args.clients / 100;
    let every = Duration::from_secs_f64(1.0 / (CAPACITY * USUAL_SHARE));
    let requests = (f64::from(args.seconds) * CAPACITY * USUAL_SHARE) as u32;
    let mut in_flight = JoinSet::new();
    for number in 0..requests {
        let outcomes = Arc::clone(&outcomes);
        in_flight.spawn(async move {
            sleep_until(start + every * number).await;
            let mut client = client(number % clients, proxy);
            let since = Instant::now();
            let response = timeout(RESPONSE_TIMEOUT, client.send("GET", "a", &[])).await;
            let mut outcomes = lock(&outcomes);
            match response {
                Ok(Ok(response)) if response.status == 200 => {
                    outcomes.latencies.push(since.elapsed());
                }
                _ => outcomes.failed += 1,
            }
        });
    }
    in_flight.join_all().await;
    let mut outcomes = std::mem::take(&mut *lock(&outcomes));
    outcomes.latencies.sort_unstable();
    outcomes
}

/// Sends many requests of a few clients. The flood ends when this is dropped.
fn start_flood(args: &OverloadArgs, proxy: SocketAddr) -> JoinSet<()> {
    let start = Instant::now();
    let every = Duration::from_secs_f64(1.0 / (CAPACITY * f64::from(args.times)));
    let next = Arc::new(AtomicU64::new(0));
    let mut flood = JoinSet::new();
    for number in args.clients - args.clients / 100..args.clients {
        for _ in 0..FLOOD_CONNECTIONS {
            let next = Arc::clone(&next);
            flood.spawn(async move {
                let mut client = client(number, proxy);
                loop {
                    let turn = next.fetch_add(1, Relaxed);
                    sleep_until(start + every.mul_f64(turn as f64)).await;
                    // The outcomes of the flood's requests are not measured.
                    drop(timeout(RESPONSE_TIMEOUT, client.send("GET", "a", &[])).await);
                }
            });
        }
    }
    flood
}
