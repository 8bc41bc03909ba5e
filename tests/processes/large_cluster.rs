//! A cluster with 10,000 tasks and 320,000 slices: its explanations, its web page, and what open
//! pages cost.
//!
//! The state comes from a snapshot, so no ten thousand processes are needed. `MANDOLINE_BIN` names
//! the program to measure. Without it, the program of the tests gets a twentieth of the size,
//! because it is not optimized. `--nocapture` shows the figures.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline_assigner::raft::backup::{self, Backup};
use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::log::command::{Command, LogEntry};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::origin::EntryOrigin;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_core::model::wall_time::WallTime;
use mandoline_proto::pb;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::paths::program;
use mandoline_tests::process::memory_kib;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::json;
use tokio::time::Instant;

use crate::browser::{Browser, BrowserKind};
use crate::web_page::page_data;

const TASKS: u64 = 10_000;
/// The balancer cuts slices until each task has 32.
const SLICES_EACH: u64 = 32;
const PAGES: usize = 10;
const WATCHED: Duration = Duration::from_secs(10);

/// Returns the first key of a slice.
fn first_key(slice: u64, slices: u64) -> SliceKey {
    SliceKey(slice * (u64::MAX / slices))
}

/// Returns a state in which each task has 32 slices, some of them hotter than others.
fn state(tasks: u64) -> ClusterState {
    let slices = SLICES_EACH * tasks;
    let mut state = ClusterState::default();
    for feature in Feature::ALL {
        state.apply(Command::EnableFeature { feature: *feature }).unwrap();
    }
    let name: mandoline_core::model::name::JobName = "kv".parse().unwrap();
    // Without rounds of the balancer, the rest is what pages cost.
    let balance_every = Duration::from_secs(3_600);
    let heartbeat = Duration::from_secs(60);
    let spec = JobSpec { heartbeat, balance_every, ..JobSpec::new(name.clone()) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let job = state.jobs.get_mut(&name).unwrap();
    let known = &mut Arc::make_mut(&mut job.assignment).tasks;
    for id in 1..=tasks {
        let address = format!("10.{}.{}.{}:80", id >> 16, (id >> 8) & 255, id & 255);
        let info = TaskInfo::new(format!("kv-{id}").parse().unwrap(), id, address.parse().unwrap());
        known.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
    }
    state.last_session = tasks;
    let load = |slice: u64| Load::from_milli(if slice.is_multiple_of(97) { 30_000 } else { 2_000 });
    let split = |slice| Edit::Split { at: first_key(slice, slices), low: Load::ZERO };
    let assign = |slice: u64| {
        let last = if slice + 1 == slices {
            SliceKey::MAX
        } else {
            SliceKey(first_key(slice + 1, slices).0 - 1)
        };
        Edit::Move(Move {
            slice: Slice::new(first_key(slice, slices), last).unwrap(),
            from: None,
            to: Some(SessionId(1 + slice % tasks)),
            reason: Reason::First,
            load: load(slice),
            before: Load::ZERO,
            after: load(slice),
        })
    };
    let base = state.jobs[&name].assignment.generation;
    let edits = (1..slices).map(split).chain((0..slices).map(assign)).collect();
    let imbalance = (Ratio::percent(100), Ratio::percent(100));
    let plan = Plan { base, edits, imbalance, total: Load::ZERO, patience: 0 };
    let origin = Some(EntryOrigin { at: WallTime::from_millis(1_798_000_000_000), by: None });
    let command = Command::ApplyPlan { job: name.clone(), plan };
    state.apply(LogEntry { command, origin }).unwrap();
    let base = state.jobs[&name].assignment.generation;
    let loads = (0..slices).map(load).collect();
    state.apply(Command::StoreLoads { job: name, base, loads }).unwrap();
    state
}

/// Returns the CPU time of a process, in steps of 10 ms. A sum over its threads would be
/// finer, but it falls when a thread ends.
pub(crate) fn cpu_time(process: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    // `utime` and `stime` of proc_pid_stat(5). The name before them may have spaces.
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    let ticks = fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap());
    Duration::from_millis(10 * ticks.sum::<u64>())
}

/// Returns the share of a core that a process uses for a while.
async fn busy(process: u32) -> f64 {
    let before = cpu_time(process);
    tokio::time::sleep(WATCHED).await;
    (cpu_time(process) - before).as_secs_f64() / WATCHED.as_secs_f64()
}

/// Opens the stream of a page, and reads it to its end.
fn open_page(node: SocketAddr) {
    std::thread::spawn(move || {
        use std::io::Write as _;
        let mut stream = TcpStream::connect(node).unwrap();
        let head = format!("GET /ui/api/events?job=kv HTTP/1.1\r\nhost: {node}\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut piece = [0; 65_536];
        while stream.read(&mut piece).is_ok_and(|length| length > 0) {}
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn ten_thousand_tasks_are_explained_and_shown() {
    let browser = Browser::start(BrowserKind::Chromium);
    let measured = std::env::var_os("MANDOLINE_BIN").map(PathBuf::from);
    let tasks = if measured.is_some() { TASKS } else { TASKS / 20 };
    let program = measured.unwrap_or_else(|| program().to_owned());
    let mut cluster = Cluster::describe(&program, 1).unwrap();
    let content = Backup::new(state(tasks), true).encode();
    backup::place(&cluster.nodes[0].data, &content).unwrap();
    cluster.start_node(0).unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    let node = cluster.nodes[0].client;
    let process = cluster.nodes[0].process.as_ref().unwrap().id();
    println!(
        "snapshot: {} KiB, memory: {} KiB",
        content.len() >> 10,
        memory_kib(process, "VmRSS:").unwrap()
    );

    let mut took = Vec::new();
    for number in 0..100 {
        let key = format!("key-{number}").into_bytes().into();
        let request = pb::ExplainKeyRequest { job: "kv".to_owned(), key, slice_key: None };
        let began = Instant::now();
        let reply = cluster.admin(0).explain_key(request).await.unwrap().into_inner();
        took.push(began.elapsed());
        assert!(reply.owners.len() == 1 && reply.moves.len() == 1, "{reply:?}");
    }
    took.sort();
    println!("explain: {:?} in the middle, {:?} at most", took[50], took[99]);

    let idle = busy(process).await;
    let address = json!(format!("http://{node}/ui/#/job/kv"));
    browser.open(&format!("http://{node}/livez"));
    browser.run(&format!("location.href = {address}"));
    // Before the page has its data, this fails or returns nothing.
    let shown = "if (!document.querySelector('.heat')) return null;
        window.slow ??= [];
        window.watch ??= new PerformanceObserver((list) => window.slow.push(...list.getEntries().map((it) => it.duration)));
        window.watch.observe({type: 'longtask', buffered: true});
        const paint = performance.getEntriesByName('first-data')[0];
        return paint?.startTime ?? null";
    let first = until("the first view", || browser.run(shown).as_f64());
    println!("first view: {first:.0} ms after the navigation began");
    tokio::time::sleep(Duration::from_secs(2)).await;
    browser.run("window.slow.length = 0");
    (1..PAGES).for_each(|_| open_page(node));
    tokio::time::sleep(Duration::from_secs(2)).await;
    let open = busy(process).await;
    let slow = browser.run("return window.slow");
    println!("updates of more than 50 ms in {} s: {slow}", WATCHED.as_secs() + 2);
    println!(
        "{PAGES} open pages: {:.2} % of a core, and {:.2} % without",
        open * 100.0,
        idle * 100.0
    );
    let data = page_data(node, "kv").unwrap();
    assert_eq!(
        (&data["data"]["job"]["tasks"], &data["data"]["job"]["slices"]),
        (&json!(tasks), &json!(SLICES_EACH * tasks))
    );
}
