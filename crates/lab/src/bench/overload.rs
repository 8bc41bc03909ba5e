//! `mandoline bench overload`: whether a flood keeps others from a slow service.
//!
//! A service can do 200 requests in a second. Many clients need a part of that, and then a few more
//! send many times as much. Each client has an address of its own on loopback. The same happens
//! behind HAProxy.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use clap::Args;
use mandoline_core::user_error::UserError;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{HAPROXY, Process, free_port};
use crate::bench::raw_client::RawClient;

/// Measures whether a flood by a few clients keeps others from a slow service
///
/// Starts a service and proxies as separate processes on loopback. They stop with this command.
/// HAProxy is compared if it is installed.
///
/// Exits with 1 if over 0.1 % of the other clients' requests failed, or if their 99th percentile
/// more than doubled.
///
/// Example: mandoline bench overload --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct OverloadArgs {
    /// Number of clients; one in a hundred takes part in the flood
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(100..=10_000))]
    clients: u32,
    /// What the flood sends, as a multiple of what the service can do
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=200))]
    times: u32,
    /// Time without and with the flood, in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=600))]
    seconds: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// What the service does at a time, and how long each request takes.
const SLOTS: usize = 20;
const SERVICE_MS: std::ops::Range<u64> = 80..120;
/// What the service can do in a second.
const CAPACITY: f64 = 200.0;
/// What the other clients need of that.
const USUAL_SHARE: f64 = 0.4;
/// Connections of each client in the flood. Some of its requests wait in the proxy.
const FLOOD_CONNECTIONS: usize = 200;
/// Nobody waits longer for an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Goal: the largest share of the other clients' requests that may fail.
const FAILED_SHARE_MAX: f64 = 0.001;
/// Goal: the largest ratio of their 99th percentiles with and without the flood.
const P99_RATIO_MAX: f64 = 2.0;

/// The proxies that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shelter {
    /// Knows nothing of the clients or the service.
    Ours,
    /// Knows what a client may send.
    Haproxy,
}

impl Shelter {
    const fn name(self) -> &'static str {
        match self {
            Self::Ours => "mandoline",
            Self::Haproxy => "haproxy",
        }
    }
}

/// What the other clients have seen.
#[derive(Debug, Default)]
struct ClientsView {
    /// The latency of each answer with status 200, in order.
    answers: Vec<Duration>,
    failed: usize,
}

impl ClientsView {
    fn success(&self) -> f64 {
        self.answers.len() as f64 / (self.answers.len() + self.failed).max(1) as f64
    }

    fn p99(&self) -> Duration {
        let place = (self.answers.len() * 99 / 100).min(self.answers.len().saturating_sub(1));
        self.answers.get(place).copied().unwrap_or(ANSWER_WITHIN)
    }
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: OverloadArgs) -> Result<ExitCode, UserError> {
    let Some(found) = until_stopped(Box::pin(measure(&args))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let mut is_good = true;
    let mut all = Map::new();
    for (shelter, [rest, flood]) in &found {
        let ratio = flood.p99().as_secs_f64() / rest.p99().as_secs_f64();
        if *shelter == Shelter::Ours {
            is_good = 1.0 - flood.success() <= FAILED_SHARE_MAX && ratio <= P99_RATIO_MAX;
        }
        let [rest_ms, flood_ms] = [rest, flood].map(|view| view.p99().as_secs_f64() * 1e3);
        let name = shelter.name();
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

async fn measure(args: &OverloadArgs) -> anyhow::Result<Vec<(Shelter, [ClientsView; 2])>> {
    let dir = tempfile::tempdir()?;
    let service = start_service()?;
    let mut found = Vec::new();
    for shelter in [Shelter::Ours, Shelter::Haproxy] {
        if shelter == Shelter::Haproxy && !Path::new(HAPROXY).exists() {
            eprintln!("haproxy is not installed, and is left out");
            continue;
        }
        let address = free_port()?;
        let _process = start_proxy(shelter, address, service, dir.path()).await?;
        eprintln!("{}: without a flood", shelter.name());
        let rest = ask_as_usual(args, address).await;
        eprintln!("{}: with a flood", shelter.name());
        let flood = start_flood(args, address);
        let during = ask_as_usual(args, address).await;
        drop(flood);
        found.push((shelter, [rest, during]));
    }
    Ok(found)
}

async fn start_proxy(
    shelter: Shelter,
    address: SocketAddr,
    service: SocketAddr,
    dir: &Path,
) -> anyhow::Result<Process> {
    let file = dir.join(shelter.name());
    let mut command = match shelter {
        Shelter::Ours => {
            let admin = free_port()?;
            let config = format!(
                "{{listen: '{address}', admin: '{admin}', pools: {{service: {{servers: ['{service}']}}}}, routes: [{{pool: service}}], shield: {{overload: {{}}}}}}"
            );
            fs::write(&file, config)?;
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["proxy", "--config"]);
            command
        }
        Shelter::Haproxy => {
            let config = include_str!("../../bench/proxy/haproxy-stick-table.cfg")
                .replace("@listen@", &address.to_string())
                .replace("@service@", &service.to_string());
            fs::write(&file, config)?;
            let mut command = Command::new(HAPROXY);
            command.args(["-db", "-f"]);
            command
        }
    };
    command.arg(&file);
    let mut process = Process::spawn(command, &format!("{}-proxy", shelter.name()), dir)?;
    if process.wait_listening(address, START_WITHIN).await {
        return Ok(process);
    }
    anyhow::bail!("{} does not start:\n{}", shelter.name(), process.log_tail())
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

/// Creates a client of a number. Each has an address of its own.
fn client(number: u32, to: SocketAddr) -> RawClient {
    RawClient::from(Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number), to)
}

/// Sends requests of the usual clients, evenly spread.
async fn ask_as_usual(args: &OverloadArgs, proxy: SocketAddr) -> ClientsView {
    let view = Arc::new(Mutex::new(ClientsView::default()));
    let start = Instant::now();
    let clients = args.clients - args.clients / 100;
    let every = Duration::from_secs_f64(1.0 / (CAPACITY * USUAL_SHARE));
    let requests = (f64::from(args.seconds) * CAPACITY * USUAL_SHARE) as u32;
    let mut asked = JoinSet::new();
    for number in 0..requests {
        let view = Arc::clone(&view);
        asked.spawn(async move {
            sleep_until(start + every * number).await;
            let mut client = client(number % clients, proxy);
            let since = Instant::now();
            let answer = timeout(ANSWER_WITHIN, client.ask("GET", "a", &[])).await;
            let mut view = view.lock().unwrap_or_else(PoisonError::into_inner);
            match answer {
                Ok(Ok(answer)) if answer.status == 200 => view.answers.push(since.elapsed()),
                _ => view.failed += 1,
            }
        });
    }
    asked.join_all().await;
    let mut view = std::mem::take(&mut *view.lock().unwrap_or_else(PoisonError::into_inner));
    view.answers.sort_unstable();
    view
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
                    // Whatever becomes of it.
                    drop(timeout(ANSWER_WITHIN, client.ask("GET", "a", &[])).await);
                }
            });
        }
    }
    flood
}
