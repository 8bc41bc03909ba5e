//! Counters of an exclusive job in PostgreSQL, under faults that a seed draws. Each history must be
//! linearizable. Gates also reload meanwhile, and one run has counters that are only in memory.
//! Another has lists of ids in the job's store, and there the database fails too.
//!
//! `MANDOLINE_HISTORY_SEED`, `MANDOLINE_HISTORY_MINUTES` and `MANDOLINE_HISTORY_FAULTS` choose a
//! run, which ends when it has had both. The seed fixes the faults, but not their timing.

mod checker;
mod database;
mod clients;
mod stalls;

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use mandoline_tests::command::{assert_success, mandoline};
use mandoline_tests::paths::{needed_path, program, repository_path};
use mandoline_tests::postgres::USER;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::callers::number;
use crate::gate::children;
use crate::history::clients::{Clients, Protocol};
use crate::history::database::Database;
use crate::history::stalls::stall;
use crate::hosted_cluster::{CALLERS, HostedCluster};
use crate::hosts::port_of;

const NODES: [usize; 3] = [1, 2, 3];
const TASKS: [usize; 3] = [4, 5, 6];
const DATABASE: usize = 7;
const ALL: [usize; 8] = [0, 1, 2, 3, 4, 5, 6, 7];
/// The shortest lease, so that many faults outlast it.
const SPEC: &str = "name: counters\nconsistency: exclusive\nlease: 2s\nheartbeat: 500ms\n\
                    report_every: 1s\nbalance_every: 2s\nconfine_after: 0\n";

/// The program of the tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counters {
    /// The example `fenced_counter`, with the library.
    Rust,
    /// A server in Node behind a gate. The task's process is the agent.
    Gated,
    /// A server without a store, behind a gate with `--carry`.
    Carried,
    /// A server with lists in a plain variable, behind a gate with `--store`.
    Stored,
}

/// A fault, with its hosts.
#[derive(Clone, Debug, PartialEq)]
enum Fault {
    /// All nodes stand still for moments.
    Stalls,
    /// All gates reload. The next faults come this much later.
    Reloads(Duration),
    Kill(usize),
    Pause(usize),
    /// A task gets SIGTERM, as in a deploy.
    Stop(usize),
    KillServer(usize),
    PauseServer(usize),
    LoseDisk(usize),
    Cut(Vec<usize>, Vec<usize>),
    CrashDatabase,
    PauseDatabase,
}

/// All processes of a run. They end in this order.
struct Scene {
    counters: Counters,
    clients: Clients,
    _proxy: Process,
    /// The commands of all reloads so far.
    reloads: Vec<Process>,
    paused_server: Option<Pid>,
    tasks: Vec<Option<Process>>,
    database: Database,
    cluster: HostedCluster,
}

impl Scene {
    fn start(counters: Counters, seed: u64) -> Self {
        let cluster = HostedCluster::start(NODES.len(), TASKS.len() + 1);
        let database = Database::start(&cluster.hosts, DATABASE);
        // Carried state outlasts the shorter faults, as in a new set-up.
        let resume = if counters == Counters::Carried { "resume_within: 5s\n" } else { "" };
        cluster.apply(&format!("{SPEC}{resume}"));
        if counters == Counters::Stored {
            bind_store(&cluster, &database);
        }
        let tasks = TASKS.map(|host| Some(start_task(counters, &cluster, &database, host))).into();
        let (proxy, address) = cluster.proxy("counters", 8080);
        let protocol = match counters {
            Counters::Rust | Counters::Gated => Protocol::Counters,
            Counters::Carried => Protocol::CarriedCounters,
            Counters::Stored => Protocol::Lists,
        };
        let clients = cluster.hosts.within(CALLERS, || Clients::start(address, protocol, seed));
        let scene = Self {
            counters,
            clients,
            _proxy: proxy,
            reloads: Vec::new(),
            paused_server: None,
            tasks,
            database,
            cluster,
        };
        scene.until_served();
        scene
    }

    /// Has some faults last for a while. Returns once all counters are served again.
    fn suffer(&mut self, faults: &[Fault], lasts: Duration) {
        println!("{faults:?} for {lasts:?}");
        for fault in faults {
            match fault {
                Fault::Kill(host) | Fault::LoseDisk(host) => *self.process(*host) = None,
                Fault::Pause(host) => self.signal(*host, Signal::STOP),
                Fault::Stop(host) => self.signal(*host, Signal::TERM),
                Fault::KillServer(host) => _ = self.signal_server(*host, Signal::KILL),
                Fault::PauseServer(host) => {
                    self.paused_server = Some(self.signal_server(*host, Signal::STOP));
                }
                Fault::Reloads(lead) => {
                    for host in TASKS {
                        let command = mandoline(&["reload", &port_of(host, 9000).to_string()]);
                        self.reloads
                            .push(self.cluster.hosts.within(host, || Process::spawn(command)));
                    }
                    sleep(*lead);
                }
                Fault::Cut(these, those) => self.cluster.hosts.cut(these, those),
                Fault::CrashDatabase => self.database.server.crash(),
                Fault::PauseDatabase => self.database.server.signal_all(Signal::STOP),
                Fault::Stalls => {}
            }
        }
        if faults.contains(&Fault::Stalls) {
            stall(self.cluster.nodes.iter().flatten(), lasts);
        } else {
            sleep(lasts);
        }
        for fault in faults.iter().rev() {
            match *fault {
                Fault::Kill(host) if NODES.contains(&host) => self.cluster.start_node(host, &[]),
                Fault::Kill(host) | Fault::Stop(host) | Fault::KillServer(host) => {
                    // An agent may still drain, and has the port.
                    *self.process(host) = None;
                    if self.counters == Counters::Stored {
                        // A gate does not start without its database.
                        until_reached(&self.cluster, &self.database, host);
                    }
                    let task = start_task(self.counters, &self.cluster, &self.database, host);
                    *self.process(host) = Some(task);
                }
                // A reload may have replaced it.
                Fault::PauseServer(_) => {
                    _ = self.paused_server.map(|it| kill_process(it, Signal::CONT));
                }
                Fault::LoseDisk(host) => self.cluster.lose_disk(host),
                Fault::Pause(host) => self.signal(host, Signal::CONT),
                Fault::Cut(ref these, ref those) => self.cluster.hosts.mend(these, those),
                Fault::CrashDatabase => self.database.restart(&self.cluster.hosts),
                Fault::PauseDatabase => self.database.server.signal_all(Signal::CONT),
                Fault::Stalls | Fault::Reloads(_) => {}
            }
        }
        self.cluster.until_whole();
        self.until_served();
    }

    /// Demands that no fault has left a gate unable to reload.
    fn reload_in_peace(&mut self) {
        self.reloads.iter_mut().for_each(|reload| _ = reload.ended());
        for host in TASKS {
            // It may just have been restarted.
            self.process(host).as_mut().expect("each task runs").event("Task is registered", &[]);
        }
        self.suffer(&[Fault::Reloads(Duration::ZERO)], Duration::ZERO);
        for reload in self.reloads.iter_mut().rev().take(TASKS.len()) {
            // On a busy machine this short lease runs low, and then any gate cuts answers.
            let is_complete = reload.ended() == Some(0)
                || reload.stderr().contains("the new server serves, but the reload has");
            assert!(is_complete, "{}", reload.stderr());
        }
        self.until_served();
    }

    fn until_served(&self) {
        if self.counters == Counters::Stored {
            // A gate opens its store once its server is healthy, and exits if it cannot. The other
            // gates may serve before that, so the next fault has to wait.
            self.tasks.iter().flatten().for_each(|task| task.until_logged("Task is registered"));
        }
        let before = self.clients.answers();
        until("each counter to be served", || {
            self.clients
                .answers()
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before)
                .then_some(())
        });
    }

    fn process(&mut self, host: usize) -> &mut Option<Process> {
        match host.checked_sub(TASKS[0]) {
            Some(task) => &mut self.tasks[task],
            None => &mut self.cluster.nodes[host - NODES[0]],
        }
    }

    fn signal(&mut self, host: usize, signal: Signal) {
        self.process(host).as_ref().expect("a process has one fault at a time").signal(signal);
    }

    /// Signals a server of a gate. During a reload, the old and the new one take turns.
    fn signal_server(&mut self, host: usize, signal: Signal) -> Pid {
        let turn = self.reloads.len() / TASKS.len();
        let agent = self.process(host).as_ref().expect("a task has one fault at a time");
        until("a server", || {
            let reapers = children(agent.id().cast_signed());
            let mut servers: Vec<i32> = reapers.into_iter().flat_map(children).collect();
            servers.sort_unstable();
            let server = Pid::from_raw(servers[turn.checked_rem(servers.len())?])?;
            kill_process(server, signal).is_ok().then_some(server)
        })
    }
}

fn bind_store(cluster: &HostedCluster, database: &Database) {
    let mut bind = mandoline(&["store", "bind", "counters", "--assigners", &cluster.list]);
    bind.env("MANDOLINE_STORE", &database.url);
    assert_success(&cluster.hosts.within(CALLERS, || bind.output().unwrap()));
}

/// Waits until a host can read the store.
fn until_reached(cluster: &HostedCluster, database: &Database, host: usize) {
    let mut show = mandoline(&["store", "show", "counters", "missing"]);
    show.env("MANDOLINE_STORE", &database.url);
    until("the database", || {
        let status = cluster.hosts.within(host, || show.output().unwrap()).status;
        (status.code() == Some(1)).then_some(())
    });
}

fn start_task(
    counters: Counters,
    cluster: &HostedCluster,
    database: &Database,
    host: usize,
) -> Process {
    let name = format!("counters-{host}");
    let address = port_of(host, 9000).to_string();
    let mut task = match counters {
        Counters::Rust => {
            let program = program().with_file_name("examples/fenced_counter");
            assert!(program.exists(), "run `cargo build --workspace --examples` first");
            let mut task = Command::new(program);
            task.args([&name, &address, &database.settings]);
            task
        }
        Counters::Gated => {
            let mut task =
                mandoline(&["agent", "--insecure", "--job", "counters", "--name", &name]);
            task.args(["--gate", &address, "--key", "path:1", "--hook", "/_unload"]);
            task.args(["--state", "own", "--", "node"]);
            task.arg(needed_path("MANDOLINE_COUNTER"))
                .env("PGHOST", port_of(DATABASE, 0).ip().to_string());
            task.envs([("PGUSER", USER), ("PGDATABASE", "postgres")]);
            task
        }
        Counters::Carried => {
            let mut task =
                mandoline(&["agent", "--insecure", "--job", "counters", "--name", &name]);
            task.args(["--gate", &address, "--key", "path:1", "--hook", "/_keys", "--carry"]);
            task.args(["--idle-after", "24h", "--", "node"]);
            task.arg(repository_path("tests/carry/counter.mjs"));
            task
        }
        Counters::Stored => {
            let mut task =
                mandoline(&["agent", "--insecure", "--job", "counters", "--name", &name]);
            task.args(["--gate", &address, "--key", "path:1", "--hook", "/_keys", "--store"]);
            task.args(["--", "node"]).arg(repository_path("tests/processes/history/lists.mjs"));
            // Keys move between servers with and without versions, and one has a Unix socket.
            task.args(&["inline", "{socket}"][..host - TASKS[0]]);
            task.env("MANDOLINE_STORE", &database.url);
            task
        }
    };
    task.env("MANDOLINE_ASSIGNERS", &cluster.list);
    cluster.hosts.within(host, || Process::spawn(task))
}

/// Draws faults for the nodes, one task, the network and the store. Each may have none.
fn draw(prng: &mut SplitMix64, counters: Counters, leader: usize) -> Vec<Fault> {
    let node = if prng.random() { leader } else { NODES[prng.random_range(0..NODES.len())] };
    let task = TASKS[prng.random_range(0..TASKS.len())];
    let (these, those) = ALL.iter().partition(|_| prng.random());
    let of_node = [Fault::Kill(node), Fault::Pause(node), Fault::LoseDisk(node), Fault::Stalls];
    let mut of_task = vec![Fault::Kill(task), Fault::Pause(task), Fault::Pause(task)];
    let mut faults = Vec::new();
    if counters != Counters::Rust {
        // A new server is found healthy after a second, and then its keys pass.
        let lead = Duration::from_millis(prng.random_range(1_000..1_800));
        faults.extend(prng.random_bool(0.6).then_some(Fault::Reloads(lead)));
        of_task.extend([
            Fault::Stop(task),
            Fault::Stop(task),
            Fault::KillServer(task),
            Fault::PauseServer(task),
            Fault::PauseServer(task),
        ]);
    }
    let of_network = [
        Fault::Cut(vec![leader], TASKS.into()),
        Fault::Cut(vec![task], ALL.into()),
        Fault::Cut(vec![task], NODES.into()),
        Fault::Cut(these, those),
    ];
    let cut_off = |hosts: &[usize]| Fault::Cut(hosts.into(), vec![DATABASE]);
    let of_database =
        [Fault::CrashDatabase, Fault::PauseDatabase, cut_off(&[task]), cut_off(&TASKS)];
    let of_database = (counters == Counters::Stored).then_some(&of_database[..]);
    let kinds = [&of_node[..], &of_task, &of_network].into_iter().chain(of_database);
    faults.extend(kinds.filter_map(|kind| kind.get(prng.random_range(0..kind.len() + 2)).cloned()));
    faults
}

#[test]
#[ignore = "needs PostgreSQL, and the right to create network namespaces"]
fn no_increment_is_lost_or_doubled() {
    check_under_faults(Counters::Rust);
}

#[test]
#[ignore = "needs PostgreSQL, Node, and the right to create network namespaces"]
fn no_increment_is_lost_or_doubled_behind_gates() {
    check_under_faults(Counters::Gated);
}

#[test]
#[ignore = "needs PostgreSQL, Node, and the right to create network namespaces"]
fn carried_memory_is_never_older_and_never_at_two_servers() {
    check_under_faults(Counters::Carried);
}

#[test]
#[ignore = "needs PostgreSQL, Node, and the right to create network namespaces"]
fn with_a_store_each_id_that_was_seen_stays_once_and_in_order() {
    check_under_faults(Counters::Stored);
}

fn check_under_faults(counters: Counters) {
    let seed = number("MANDOLINE_HISTORY_SEED", 1);
    let minutes = number("MANDOLINE_HISTORY_MINUTES", 1);
    let mut scene = Scene::start(counters, seed);
    let mut prng = SplitMix64::seed_from_u64(seed);
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let faults_min = number("MANDOLINE_HISTORY_FAULTS", 0);
    let mut fault_count = 0;
    while Instant::now() < end || fault_count < faults_min {
        let faults = draw(&mut prng, counters, scene.cluster.leader());
        scene.suffer(&faults, Duration::from_millis(prng.random_range(500..6_000)));
        fault_count += faults.len() as u64;
    }
    let check = |scene: &Scene| {
        scene.clients.check().unwrap_or_else(|fault| panic!("seed {seed}: {fault}"))
    };
    let (unanswered, restarts) = check(&scene);
    if counters != Counters::Rust {
        scene.reload_in_peace();
        assert_eq!(check(&scene).1, restarts, "seed {seed}: a reload without a fault lost memory");
    }
    if counters == Counters::Stored {
        let ids = scene.cluster.hosts.within(CALLERS, || scene.clients.check_lists());
        println!("seed {seed}: all {ids} ids that were acknowledged or read are in their places");
    }
    let answers: usize = scene.clients.answers().iter().sum();
    let reloaded = scene.reloads.iter().filter(|it| it.stdout().contains("reloaded in")).count();
    println!(
        "seed {seed}: {fault_count} faults, {answers} answers, {unanswered} increments without one; \
         {reloaded} of {} reloads complete; a counter began anew {restarts} times",
        scene.reloads.len()
    );
}

#[test]
#[ignore = "needs PostgreSQL, and the right to create network namespaces"]
fn without_the_fence_the_checker_finds_a_fault() {
    let mut scene = Scene::start(Counters::Rust, 1);
    scene.database.remove_fence();
    let mut tasks = TASKS.into_iter().cycle();
    let fault = until("a late write", || {
        // The task reads its counters, and is paused before the answers come.
        let task = tasks.next().unwrap();
        scene.database.while_reads_wait(|| {
            scene.tasks[task - TASKS[0]].as_ref().unwrap().signal(Signal::STOP);
        });
        scene.suffer(&[Fault::Pause(task)], Duration::from_secs(4));
        scene.clients.check().err()
    });
    println!("{fault}");
}
