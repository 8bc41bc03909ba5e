//! `mandoline-lab proxy`: the CPU time of a request in our proxy, compared with nginx and
//! HAProxy.
//!
//! All proxies run at the same time, each with one worker on the first core, and are loaded in
//! turns or together. The load and the tasks use the second core. The kernel counts the CPU
//! time of each proxy's threads. A ratio is the median of the ratios in each round, so other work
//! on the machine affects both sides alike. The configurations are in `lab/proxy/`.

pub(crate) mod origin;
pub(crate) mod cpu;
mod load;
mod contenders;
mod idle;
mod ratios;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;
use mandoline_upstream::descriptors;
use serde_json::json;

use crate::interruptible::{STOPPED, until_stopped};
use crate::proxy::contenders::{ContenderSetup, ProxyContender, RunningContender};
use crate::proxy::idle::IdleMemory;
use crate::proxy::load::{Latency, LoadResult};
use crate::proxy::ratios::{RoundCosts, median};

/// Measures the CPU time of a request in the proxy, compared with nginx and HAProxy
///
/// Needs their Debian packages, and names the missing ones; see lab/proxy/README.md.
/// Everything runs on loopback and stops with this command. The figures hold for this machine at
/// this moment, so they do not change the exit code: it is 1 only if requests failed. A proxy that
/// serves no request ends the run with an error.
///
/// Examples:
///   mandoline-lab proxy --quick
///   mandoline-lab proxy --json
///   mandoline-lab proxy --only bare,haproxy-map --rounds 21
///   mandoline-lab proxy --only bare,shield --together
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ProxyBenchArgs {
    /// Run for less than a minute: four rounds of one second
    #[arg(long, conflicts_with_all = ["rounds", "seconds"])]
    quick: bool,
    /// How many times to put load on each proxy
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
    /// Length of each load, in seconds
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=600))]
    seconds: u16,
    /// Put load on all proxies at the same time, and restart them for each round. Each request then
    /// costs more, but the ratios between the proxies vary less
    #[arg(long)]
    together: bool,
    /// Measure only these proxies
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,..")]
    only: Vec<ProxyContender>,
    /// Also measure this `mandoline` binary, under the name `other`, with the configuration of
    /// `bare`
    #[arg(long, value_name = "FILE")]
    beside: Option<PathBuf>,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: ProxyBenchArgs, program: &Path) -> Result<ExitCode, UserError> {
    let contenders = args.contenders();
    contenders::check(&contenders)?;
    let Some(results) = until_stopped(Box::pin(measure(&args, program, &contenders))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", results.json());
    } else {
        print!("{}", results.text());
    }
    Ok(if results.failed == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

impl ProxyBenchArgs {
    fn contenders(&self) -> Vec<ProxyContender> {
        let all = ProxyContender::ALL.into_iter();
        let wanted = |one: &ProxyContender| match one {
            ProxyContender::Other => self.beside.is_some(),
            one => self.only.is_empty() || self.only.contains(one),
        };
        all.filter(wanted).collect()
    }

    const fn rounds(&self) -> (u16, u16) {
        if self.quick { (4, 1) } else { (self.rounds, self.seconds) }
    }
}

/// The results.
struct ProxyBenchResults {
    rounds: RoundCosts,
    latency: Vec<AddedLatency>,
    idle: Vec<IdleMemory>,
    requests: u64,
    failed: u64,
}

/// The latency that a proxy adds to a direct request.
struct AddedLatency {
    by: ProxyContender,
    connections: u16,
    latency: Latency,
}

async fn measure(
    args: &ProxyBenchArgs,
    program: &Path,
    contenders: &[ProxyContender],
) -> anyhow::Result<ProxyBenchResults> {
    let cluster = Cluster::start(program, 1).await?;
    let ports = [free_port()?, free_port()?, free_port()?, free_port()?];
    let assigner = cluster.nodes[0].client;
    let _tasks = start_tasks(&cluster, &ports, assigner).await?;
    let program = program.to_owned();
    let other = args.beside.clone();
    let setup = ContenderSetup { dir: cluster.dir().to_owned(), ports, assigner, program, other };
    setup.write()?;

    let mut running = start(&setup, contenders).await?;
    let mut results = ProxyBenchResults {
        rounds: RoundCosts::default(),
        latency: Vec::new(),
        idle: Vec::new(),
        requests: 0,
        failed: 0,
    };
    let (rounds, seconds) = args.rounds();
    for round in 0..usize::from(rounds) {
        if args.together && round > 0 {
            // A process may be lucky with its memory layout.
            end(running).await?;
            running = start(&setup, contenders).await?;
        }
        // Rotates the order, so that each proxy has every position equally often.
        let turn = round % running.len().max(1);
        let (early, late) = running.split_at(turn);
        let loads = late.iter().chain(early).map(|one| run_load(one, cluster.dir(), seconds));
        let at_once = if args.together { running.len() } else { 1 };
        let loads: Vec<_> = stream::iter(loads).buffered(at_once.max(1)).try_collect().await?;
        let mut costs = BTreeMap::new();
        for (contender, used, load) in loads {
            results.requests += load.requests;
            results.failed += load.failed;
            costs.insert(contender, used.as_secs_f64() * 1e6 / load.requests as f64);
        }
        eprintln!("round {} of {rounds}: {}", round + 1, ratios::line(&costs));
        results.rounds.0.push(costs);
    }

    let timed = [ProxyContender::Bare, ProxyContender::HaproxyMap, ProxyContender::Nginx];
    let timed: Vec<&RunningContender> =
        running.iter().filter(|one| timed.contains(&one.contender)).collect();
    results.latency = measure_added_latency(&timed, ports[0], cluster.dir(), args.quick).await?;
    if !args.quick {
        descriptors::raise();
        for one in timed {
            results.idle.push(idle::measure(one).await?);
        }
    }

    if let Err(error) = end(running).await {
        eprintln!("a proxy did not shut down: {error:#}");
    }
    Ok(results)
}

/// Starts the contenders, and loads each for a second.
async fn start(
    setup: &ContenderSetup,
    contenders: &[ProxyContender],
) -> anyhow::Result<Vec<RunningContender>> {
    let mut running = Vec::new();
    for contender in contenders.iter().copied() {
        running.push(setup.start(contender).await?);
    }
    for one in &running {
        run_load(one, &setup.dir, 1).await?;
    }
    Ok(running)
}

/// Loads a contender. Returns the CPU time that it used, and fails if it answered no request.
async fn run_load(
    one: &RunningContender,
    dir: &Path,
    seconds: u16,
) -> anyhow::Result<(ProxyContender, Duration, LoadResult)> {
    let before = cpu::used(one.process.id())?;
    let load = load::run(one.contender.load(), one.address, dir, seconds).await?;
    let used = cpu::used(one.process.id())? - before;
    ensure!(load.requests > 0, "{} does not answer:\n{}", one.contender, one.process.log_tail());
    Ok((one.contender, used, load))
}

/// Shuts the proxies down. A build that counts what it executes (`deploy/build`) writes its counts
/// when it ends.
async fn end(running: Vec<RunningContender>) -> anyhow::Result<()> {
    for one in &running {
        one.process.terminate()?;
    }
    for mut one in running {
        one.process.wait_ended(END_WITHIN).await?;
    }
    Ok(())
}

/// Measures the latency that each proxy adds to a direct request, with one connection and with 64
/// slow ones. Direct and proxied requests take turns, so the time to wake up a process is the same
/// for all.
async fn measure_added_latency(
    proxies: &[&RunningContender],
    task: SocketAddr,
    dir: &Path,
    quick: bool,
) -> anyhow::Result<Vec<AddedLatency>> {
    let (rounds, seconds) = if quick { (1, 1) } else { (5, 3) };
    let mut all = Vec::new();
    for connections in [1, load::CONNECTIONS] {
        let mut more: Vec<(Vec<f64>, Vec<f64>)> = vec![Default::default(); proxies.len()];
        for _ in 0..rounds {
            let direct = load::latency(task, connections, dir, seconds).await?;
            for (proxy, (p50, p99)) in proxies.iter().zip(&mut more) {
                let by_proxy = load::latency(proxy.address, connections, dir, seconds).await?;
                p50.push(by_proxy.p50_us - direct.p50_us);
                p99.push(by_proxy.p99_us - direct.p99_us);
            }
        }
        for (proxy, (p50, p99)) in proxies.iter().zip(more) {
            let [p50_us, p99_us] = [p50, p99].map(|of| median(of).unwrap_or_default());
            let latency = Latency { p50_us, p99_us };
            all.push(AddedLatency { by: proxy.contender, connections, latency });
        }
    }
    Ok(all)
}

/// Starts one process with all four tasks, and pins each of 1,000 slices to one of them.
async fn start_tasks(
    cluster: &Cluster,
    ports: &[SocketAddr; 4],
    assigner: SocketAddr,
) -> anyhow::Result<Process> {
    // The tasks share a core with the load, so their heartbeats can be late.
    let spec = JobSpec { heartbeat: Duration::from_secs(10), ..JobSpec::new("kv".parse()?) };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let listen = ports.map(|port| port.to_string()).join(",");
    let command = cpu::on_core(
        cpu::LOAD_CORE,
        &std::env::current_exe()?,
        ["origin", "--listen", &listen, "--assigner", &assigner.to_string()],
    );
    let process = Process::spawn_logged(command, "tasks", cluster.dir())?;
    cluster.served("kv", ports.len(), START_WITHIN).await?;

    let leader = cluster.leader(START_WITHIN).await?;
    let pins = (0..SLICES).map(|n| {
        let mut admin = cluster.admin(leader.index);
        async move {
            let first = n * STEP;
            let last = if n + 1 == SLICES { u64::MAX } else { (n + 1) * STEP - 1 };
            let slice = Slice::new(SliceKey(first), SliceKey(last)).context("a slice")?;
            let task = origin::name(usize::try_from(n * 7_919 % 4)?);
            let request =
                pb::PinSliceRequest { job: "kv".to_owned(), slice: Some(slice.into()), task };
            admin.pin_slice(request).await.context("the assigner refused a pin")?;
            anyhow::Ok(())
        }
    });
    stream::iter(pins).buffer_unordered(PINS_AT_ONCE).try_collect::<()>().await?;

    let settled = async |cluster: &Cluster| {
        let job = cluster.served("kv", 4, START_WITHIN).await.ok()?;
        (job.slices >= SLICES).then_some(())
    };
    cluster.until("an assignment of 1,000 slices", START_WITHIN, settled).await?;
    Ok(process)
}

impl ProxyBenchResults {
    fn text(&self) -> String {
        let mut text = self.rounds.text();
        for AddedLatency { by, connections, latency: Latency { p50_us, p99_us } } in &self.latency {
            text += &format!(
                "added latency, {by}, {connections} connections: {p50_us:.0} us p50, {p99_us:.0} us p99\n"
            );
        }
        for IdleMemory { by, kib } in &self.idle {
            text += &format!("memory of an idle connection, {by}: {kib:.2} KiB\n");
        }
        text + &format!("{} requests, {} failed\n", self.requests, self.failed)
    }

    fn json(&self) -> serde_json::Value {
        let mut object = self.rounds.json();
        let mut latency = json!({});
        for AddedLatency { by, connections, latency: Latency { p50_us, p99_us } } in &self.latency {
            latency[by.to_string()][connections.to_string()] =
                json!({ "p50": p50_us, "p99": p99_us });
        }
        object.insert("added_latency_us".to_owned(), latency);
        let idle = self.idle.iter().map(|one| (one.by.to_string(), json!(one.kib)));
        object.insert("idle_connection_kib".to_owned(), idle.collect());
        object.insert("requests".to_owned(), self.requests.into());
        object.insert("failed".to_owned(), self.failed.into());
        object.into()
    }
}

/// Number of slices, which go to the tasks in turn.
const SLICES: u64 = 1_000;
const STEP: u64 = u64::MAX / SLICES;
/// Pins at the same time. The leader writes several at once.
const PINS_AT_ONCE: usize = 64;
/// How long a start may take on a busy machine.
const START_WITHIN: Duration = Duration::from_secs(60);
/// How long a proxy may take to shut down.
const END_WITHIN: Duration = Duration::from_secs(30);
