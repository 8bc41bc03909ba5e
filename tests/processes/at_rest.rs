//! Processes without work sleep: at rest, without a leader, and without file descriptors.
//!
//! The tests count wake-ups for each health check of an agent, so a slow machine changes nothing.

use std::io::Read as _;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use mandoline_tests::http::until_ready;
use mandoline_tests::jobs::apply_job;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

/// The health checks of one observation, a second apart.
const CHECKS: u64 = 3;
/// A leader wakes some hundred times for each, and threads that wake each other some thousand.
const WAKE_UPS_MAX: u64 = 1_000 * CHECKS;

/// One process of each kind, with default settings.
struct Scene {
    /// A gate, a task, a proxy and a distributor, each with its ports.
    others: Vec<(Process, Vec<SocketAddr>)>,
    /// The gate's server.
    server: TcpListener,
    nodes: Nodes,
}

impl Scene {
    fn start() -> Self {
        let nodes = Nodes::start(3, &[]);
        let list = &nodes.list;
        let spec = "{name: kv, consistency: exclusive}";
        apply_job(list, spec);
        let server = free_address();
        let mut others = Vec::from([
            format!("agent --job kv --assigners {list} --gate PORT --for {server} --key path:0 -- sleep 600"),
            format!("demo task --name kv-0 --assigners {list} --listen PORT --watch-listen PORT"),
            format!("proxy --assigners {list} --listen PORT --admin PORT"),
            format!("distributor --job kv --upstream {list} --listen PORT"),
        ].map(start_on_free_ports));
        others[0].0.event("Health check failed", &[]);
        let server = TcpListener::bind(server).unwrap();
        server.set_nonblocking(true).unwrap();
        others[0].0.event("Task is registered", &[]);
        until("the task to serve", || nodes.has_slices("kv-0").then_some(()));
        for (_, ports) in &others[2..] {
            until_ready(*ports.last().unwrap());
        }
        Self { others, server, nodes }
    }

    #[track_caller]
    fn assert_all_sleep(&self) {
        let all = || self.nodes.nodes.iter().chain(self.others.iter().map(|(process, _)| process));
        all().for_each(until_asleep);
        while self.server.accept().is_ok() {}
        let before: Vec<u64> = all().map(wake_ups).collect();
        for _ in 0..CHECKS {
            until("a health check", || self.server.accept().ok());
        }
        let counts = all().zip(before).map(|(it, before)| wake_ups(it).saturating_sub(before));
        let counts: Vec<u64> = counts.collect();
        println!("wake-ups: {counts:?}");
        assert!(counts.iter().all(|count| *count < WAKE_UPS_MAX));
    }
}

/// Starts a command line in which each `PORT` stands for a free address.
pub(crate) fn start_on_free_ports(mut line: String) -> (Process, Vec<SocketAddr>) {
    let ports = Vec::from_iter(free_ports(line.matches("PORT").count()).into_iter().map(local));
    for port in &ports {
        line = line.replacen("PORT", &port.to_string(), 1);
    }
    (Process::start(&Vec::from_iter(line.split(' '))), ports)
}

/// Returns a field of the status of each thread.
fn of_threads(process: &Process, field: &str) -> impl Iterator<Item = String> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.id())).unwrap();
    threads.filter_map(move |thread| {
        let status = std::fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        Some(status.lines().find_map(|line| line.strip_prefix(field))?.trim().to_owned())
    })
}

fn wake_ups(process: &Process) -> u64 {
    of_threads(process, "voluntary_ctxt_switches:").map(|it| it.parse::<u64>().unwrap()).sum()
}

/// Waits until all threads sleep at several polls in a row, because a thread that spins has
/// no wake-ups.
fn until_asleep(process: &Process) {
    let mut polls_asleep = 0;
    until(&format!("process {} to sleep", process.id()), || {
        let sleeps = of_threads(process, "State:").all(|state| state.starts_with('S'));
        polls_asleep = if sleeps { polls_asleep + 1 } else { 0 };
        (polls_asleep == 3).then_some(())
    });
}

#[test]
fn all_processes_sleep_with_a_leader_without_a_majority_and_without_assigners() {
    let mut scene = Scene::start();
    for assigners in [3, 1, 0] {
        scene.nodes.nodes.truncate(assigners);
        scene.assert_all_sleep();
    }
}

#[test]
fn each_port_without_descriptors_says_so_sleeps_and_recovers() {
    let scene = Scene::start();
    let others = scene.others.iter().map(|(process, ports)| (process, ports.as_slice()));
    let assigner_port = [local(scene.nodes.ports[0])];
    for (process, ports) in others.chain([(&scene.nodes.nodes[0], &assigner_port[..])]) {
        for port in ports {
            let warnings = || process.stderr().matches("Cannot accept connections").count();
            let before = warnings();
            let limit = process.limit_descriptors(Some(3));
            let mut client = TcpStream::connect(port).unwrap();
            until("the warning", || (warnings() > before).then_some(()));
            until_asleep(process);
            process.limit_descriptors(limit);
            client.shutdown(Shutdown::Write).unwrap();
            client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            client.read_to_end(&mut Vec::new()).expect("the port accepts the client, and closes");
            assert_eq!(warnings(), before + 1, "{port}");
        }
    }
}
