//! What names and rights cost the leader of a job with 1,000 tasks.
//!
//! Run it by hand, with an optimized program: `MANDOLINE_BIN=$PWD/target/dist/mandoline cargo test
//! --workspace --test processes access_cost -- --ignored --nocapture`. It needs 4,096 open files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mandoline_core::spec::JobSpec;
use mandoline_lab::bench::processes::Cluster;
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_client::AssignmentsClient;
use mandoline_proto::pb::update::Update;
use mandoline_tests::paths::program;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use crate::callers::number;
use crate::large_cluster::cpu_time;
use crate::session::scripted_task::{ScriptedTask, info, register};

const TASKS: u64 = 1_000;
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Whole heartbeat intervals, so that each task counts equally often.
const WINDOW: Duration = Duration::from_secs(8);
/// The time before a window: right after the registrations, a heartbeat seems to cost twice as
/// much.
const WARM_UP: Duration = Duration::from_secs(3);

/// A leader with 1,000 tasks.
struct BusyLeader {
    process: u32,
    client: AssignmentsClient<Channel>,
    headers: MetadataMap,
    /// The heartbeats and watches that it has answered.
    events: Arc<AtomicU64>,
    is_quiet: Arc<AtomicBool>,
    tasks: JoinSet<()>,
    _cluster: Cluster,
}

impl BusyLeader {
    /// Returns the seconds of CPU time for each event of the next window.
    async fn price(&self) -> f64 {
        let began = cpu_time(self.process);
        let before = self.events.load(Ordering::Relaxed);
        sleep(WINDOW).await;
        let count = self.events.load(Ordering::Relaxed) - before;
        (cpu_time(self.process) - began).as_secs_f64() / count as f64
    }

    /// Opens a watch, and reads until it has the whole assignment.
    async fn watch(&self) {
        let watch_request = pb::WatchRequest { job: "kv".to_owned(), ..Default::default() };
        let mut request = Request::new(watch_request);
        *request.metadata_mut() = self.headers.clone();
        let mut updates = self.client.clone().watch(request).await.unwrap().into_inner();
        loop {
            let update = updates.message().await.unwrap().unwrap().update.unwrap();
            if matches!(update, Update::Full(part) if part.last) {
                break;
            }
        }
        self.events.fetch_add(1, Ordering::Relaxed);
    }
}

/// Ends the heartbeats, and opens watches at both leaders in turn, without end.
async fn watch_in_turn(leaders: [&BusyLeader; 2]) {
    for leader in leaders {
        leader.is_quiet.store(true, Ordering::Relaxed);
    }
    for leader in leaders.iter().cycle() {
        leader.watch().await;
    }
}

/// Starts a leader, and returns when all its tasks send heartbeats. They are spread evenly over
/// each interval since `origin`, since heartbeats that arrive together cost less.
async fn start(program: &Path, has_names: bool, origin: Instant) -> BusyLeader {
    let mut cluster = Cluster::describe(program, 1).unwrap();
    let folder = cluster.dir().join("access");
    let path = |name: &str| folder.join(name).display().to_string();
    let mut init = Command::new(program);
    init.args(["access", "init", "--job", "kv", "--dir"]).arg(&folder);
    assert!(init.output().unwrap().status.success());
    let bearer = |name: &str| {
        let token = std::fs::read_to_string(path(name)).unwrap();
        format!("Bearer {}", token.trim()).parse().unwrap()
    };
    let (file, [operator, caller]) = match has_names {
        true => (Some(["--access-file".to_owned(), path("access.yaml")]), ["operators", "kv"]),
        false => (None, ["nodes", "nodes"]),
    };
    cluster.access.node_flags = vec!["--token-file".to_owned(), path("nodes.token")];
    cluster.access.node_flags.extend(file.into_iter().flatten());
    cluster.access.authorization = Some(bearer(&format!("{operator}.token")));
    let mut headers = MetadataMap::new();
    headers.insert("authorization", bearer(&format!("{caller}.token")));
    let cluster = cluster.start_nodes().await.unwrap();
    let rare = Duration::from_secs(60);
    let spec = JobSpec {
        heartbeat: rare,
        balance_every: 60 * rare,
        ..JobSpec::new("kv".parse().unwrap())
    };
    cluster.apply(&pb::JobSpec::from(&spec), TEST_TIMEOUT).await.unwrap();

    let node = &cluster.nodes[0];
    let address = node.client.to_string();
    let process = node.process.as_ref().unwrap().id();
    let registered = Arc::new(AtomicU64::new(0));
    let beats = Arc::new(AtomicU64::new(0));
    let is_quiet = Arc::new(AtomicBool::new(false));
    // Unlike real tasks, these do not connect again after a reset. So only a few connect at a time.
    let turns = Arc::new(Semaphore::new(32));
    let mut tasks = JoinSet::new();
    for task in 1..=TASKS {
        let address = address.clone();
        let headers = headers.clone();
        let registered = Arc::clone(&registered);
        let beats = Arc::clone(&beats);
        let is_quiet = Arc::clone(&is_quiet);
        let turn = Arc::clone(&turns).acquire_owned().await.unwrap();
        tasks.spawn(async move {
            let first = register(info(&format!("kv-{task}"), task, &format!("h:{task}")));
            let mut session =
                ScriptedTask::open_with(&address, &headers, Some(first)).await.unwrap();
            session.session().await;
            drop(turn);
            registered.fetch_add(1, Ordering::Relaxed);
            let phase = HEARTBEAT.mul_f64(task as f64 / TASKS as f64);
            let mut tick = interval_at(origin + phase, HEARTBEAT);
            tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for request in 1.. {
                tick.tick().await;
                if is_quiet.load(Ordering::Relaxed) {
                    continue;
                }
                session.granted(request).await;
                beats.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let all = async |_: &Cluster| (registered.load(Ordering::Relaxed) == TASKS).then_some(());
    cluster.until("the tasks to register", TEST_TIMEOUT, all).await.unwrap();
    let client = AssignmentsClient::connect(format!("http://{address}")).await.unwrap();
    BusyLeader { process, client, headers, events: beats, is_quiet, tasks, _cluster: cluster }
}

/// Returns the price with names over that without. Both leaders work at the same time, so other
/// processes slow both alike.
async fn ratio(what: &str, with: &BusyLeader, without: &BusyLeader) -> f64 {
    sleep(WARM_UP).await;
    let (with, without) = tokio::join!(with.price(), without.price());
    println!("{what}: {:.1} us with names, {:.1} us without", with * 1e6, without * 1e6);
    with / without
}

/// Returns the geometric mean of ratios, and its standard error as a share of it.
fn mean(ratios: &[f64]) -> (f64, f64) {
    let count = ratios.len() as f64;
    let mean = ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / count;
    let squares: f64 = ratios.iter().map(|ratio| (ratio.ln() - mean).powi(2)).sum();
    (mean.exp(), (squares / (count - 1.0) / count).sqrt())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement: needs an idle machine"]
async fn names_and_rights_cost_the_leader_next_to_nothing() {
    let measured =
        std::env::var_os("MANDOLINE_BIN").map_or_else(|| program().to_owned(), PathBuf::from);
    let mut heartbeats = vec![];
    let mut watches = vec![];
    for round in 0..number("MANDOLINE_ROUNDS", 20).next_multiple_of(2) {
        // New processes each time, since one may be lucky with its places in memory. Which one
        // comes first alternates.
        let first = round % 2 == 0;
        let origin = Instant::now();
        let one = start(&measured, first, origin).await;
        let other = start(&measured, !first, origin).await;
        let (mut with, mut without) = if first { (one, other) } else { (other, one) };
        heartbeats.push(ratio("a heartbeat", &with, &without).await);
        tokio::select! {
            ratio = ratio("a watch", &with, &without) => watches.push(ratio),
            () = watch_in_turn([&with, &without]) => {}
        }
        for leader in [&mut with, &mut without] {
            assert!(leader.tasks.try_join_next().is_none(), "a task has lost its session");
        }
        // Tasks would fail without their leader.
        tokio::join!(with.tasks.shutdown(), without.tasks.shutdown());
    }
    let means = [("a heartbeat", mean(&heartbeats)), ("a watch", mean(&watches))];
    for (what, (ratio, error)) in means {
        println!("{what}, with names over without: {ratio:.3}, standard error {error:.3}");
    }
    assert!(means.iter().all(|(_, (ratio, _))| *ratio < 1.02), "names cost more than 2 %");
}
