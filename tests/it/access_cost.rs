//! What names and rights cost the leader of a job with 1,000 tasks.
//!
//! Run it by hand, with an optimized program: `MANDOLINE_BIN=$PWD/target/dist/mandoline cargo test -p mandoline-cli --test it
//! access_cost -- --ignored --nocapture`. It needs 4,096 open files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mandoline_core::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_client::AssignmentsClient;
use mandoline_proto::pb::update::Update;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tonic::Request;
use tonic::metadata::MetadataMap;

use crate::callers::{PATIENCE, my_turn, number, program};
use crate::large_cluster::processor_time;
use crate::processes::Cluster;
use crate::session::scripted_task::{Raw, info, register};

const TASKS: u64 = 1_000;
const HEARTBEAT: Duration = Duration::from_secs(1);
const WATCHERS: usize = 2;
/// Whole heartbeat intervals, so that each task counts equally often.
const WINDOW: Duration = Duration::from_secs(4);

/// A leader with 1,000 tasks.
struct BusyLeader {
    process: u32,
    address: String,
    headers: MetadataMap,
    /// The heartbeats and watches that it has answered.
    events: Arc<AtomicU64>,
    is_quiet: Arc<AtomicBool>,
    callers: JoinSet<()>,
    _cluster: Cluster,
}

impl BusyLeader {
    /// Returns the seconds of processor time for each event of the next window.
    async fn price(&self) -> f64 {
        let (began, before) = (processor_time(self.process), self.events.load(Ordering::Relaxed));
        sleep(WINDOW).await;
        let count = self.events.load(Ordering::Relaxed) - before;
        (processor_time(self.process) - began).as_secs_f64() / count as f64
    }

    /// Ends the heartbeats, and begins to open watches.
    fn switch_to_watches(&mut self) {
        self.is_quiet.store(true, Ordering::Relaxed);
        for _ in 0..WATCHERS {
            let address = format!("http://{}", self.address);
            self.callers.spawn(open_watches(
                address,
                self.headers.clone(),
                Arc::clone(&self.events),
            ));
        }
    }
}

/// Opens one watch after another, each until it has the whole assignment.
async fn open_watches(address: String, headers: MetadataMap, opened: Arc<AtomicU64>) {
    let mut client = AssignmentsClient::connect(address).await.unwrap();
    loop {
        let asked = pb::WatchRequest { job: "kv".to_owned(), ..Default::default() };
        let mut request = Request::new(asked);
        *request.metadata_mut() = headers.clone();
        let mut updates = client.watch(request).await.unwrap().into_inner();
        loop {
            let update = updates.message().await.unwrap().unwrap().update.unwrap();
            if matches!(update, Update::Full(part) if part.last) {
                break;
            }
        }
        opened.fetch_add(1, Ordering::Relaxed);
    }
}

/// Starts a leader, and returns when all its tasks send heartbeats.
async fn start(program: &Path, has_names: bool) -> BusyLeader {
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
    cluster.apply(&pb::JobSpec::from(&spec), PATIENCE).await.unwrap();

    let node = &cluster.nodes[0];
    let (address, process) = (node.client.to_string(), node.process.as_ref().unwrap().id());
    let (registered, beats) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let is_quiet = Arc::new(AtomicBool::new(false));
    // Unlike real tasks, these do not connect again after a reset. So only a few connect at a time.
    let turns = Arc::new(Semaphore::new(32));
    let mut tasks = JoinSet::new();
    for task in 1..=TASKS {
        let (address, headers) = (address.clone(), headers.clone());
        let (registered, beats) = (Arc::clone(&registered), Arc::clone(&beats));
        let is_quiet = Arc::clone(&is_quiet);
        let turn = Arc::clone(&turns).acquire_owned().await.unwrap();
        tasks.spawn(async move {
            let first = register(info(&format!("kv-{task}"), task, &format!("h:{task}")));
            let mut session = Raw::open_with(&address, &headers, Some(first)).await.unwrap();
            session.session().await;
            drop(turn);
            registered.fetch_add(1, Ordering::Relaxed);
            let mut tick = interval(HEARTBEAT);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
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
    cluster.until("the tasks to register", PATIENCE, all).await.unwrap();
    BusyLeader {
        process,
        address,
        headers,
        events: beats,
        is_quiet,
        callers: tasks,
        _cluster: cluster,
    }
}

/// Returns the price with names over that without. Both leaders work at the same time, so other processes slow both alike.
async fn ratio(what: &str, with: &BusyLeader, without: &BusyLeader) -> f64 {
    // The first window does not count: right after the registrations, a heartbeat seems to cost twice as much.
    tokio::join!(with.price(), without.price());
    let (with, without) = tokio::join!(with.price(), without.price());
    println!("{what}: {:.1} us with names, {:.1} us without", with * 1e6, without * 1e6);
    with / without
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn names_and_rights_cost_the_leader_next_to_nothing() {
    let _turn = my_turn().await;
    let measured =
        std::env::var_os("MANDOLINE_BIN").map_or_else(|| program().to_owned(), PathBuf::from);
    let (mut heartbeats, mut watches) = (vec![], vec![]);
    for round in 0..number("MANDOLINE_ROUNDS", 10).next_multiple_of(2) {
        // New processes each time, since one may be lucky with its places in memory. Which one comes first alternates.
        let first = round % 2 == 0;
        let (one, other) = (start(&measured, first).await, start(&measured, !first).await);
        let (mut with, mut without) = if first { (one, other) } else { (other, one) };
        heartbeats.push(ratio("a heartbeat", &with, &without).await);
        with.switch_to_watches();
        without.switch_to_watches();
        watches.push(ratio("a watch", &with, &without).await);
        // Callers would fail without their leader.
        tokio::join!(with.callers.shutdown(), without.callers.shutdown());
    }
    let [heartbeat, watch] = [heartbeats, watches].map(|all| {
        // A heartbeat costs the later leader a seventh more, with names or without. So two rounds in a row count as one.
        let mut all: Vec<f64> = all.chunks_exact(2).map(|two| (two[0] * two[1]).sqrt()).collect();
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
    });
    println!("with names over without, median: a heartbeat {heartbeat:.3}, a watch {watch:.3}");
    assert!(heartbeat < 1.02, "a heartbeat costs {heartbeat:.3} times as much");
    assert!(watch < 1.02, "a watch costs {watch:.3} times as much");
}
