//! Many tasks are lost at the same time, and a key crashes every task that serves it. Uses real
//! processes.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::command::{assert_fails, assert_success, mandoline, text};
use mandoline_tests::http::{ask, metrics_page};
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::alarms::raised;

fn task_args<'a>(node: &'a SingleNode, name: &'a str, listen: &'a str) -> Vec<&'a str> {
    node.to(&["demo", "task", "--name", name, "--listen", listen])
}

fn job(node: &SingleNode) -> Value {
    node.json(&["job", "get", "kv"])
}

fn metric(node: &SingleNode, name: &str) -> String {
    let page = metrics_page(node.address);
    let begins = format!("mandoline_assigner_{name}{{job=\"kv\"}} ");
    let line = page.lines().find_map(|line| line.strip_prefix(&begins));
    line.unwrap_or_else(|| panic!("no {name}: {page}")).to_owned()
}

/// Waits until this many tasks serve.
fn serving(node: &SingleNode, count: usize) {
    until("all tasks to serve", || {
        let tasks = job(node)["tasks"].clone();
        let tasks = tasks.as_array()?;
        let serve = tasks.iter().all(|task| task["slices"].as_u64() > Some(0));
        (tasks.len() == count && serve).then_some(())
    });
}

/// Waits until a round of the balancer, one a second, moves nothing. Tasks that joined late may
/// still get slices.
fn at_rest(node: &SingleNode) -> Value {
    until("the balancer to rest", || {
        let before = job(node);
        std::thread::sleep(Duration::from_millis(1_500));
        let now = job(node);
        (now["churn"] == before["churn"]).then_some(now)
    })
}

#[test]
fn most_tasks_stopped_at_once_lose_nothing_until_somebody_knows_better() {
    let node = SingleNode::with_job("name: kv\nheartbeat: 200ms\nbalance_every: 1s\nlease: 2s\n");
    let tasks: Vec<Process> = (0..5)
        .map(|index| Process::start(&task_args(&node, &format!("kv-{index}"), "127.0.0.1:0")))
        .collect();
    serving(&node, 5);
    assert_fails(&node.to(&["task", "believe-lost", "kv"]), 2, "its brake is off");
    assert_fails(&node.to(&["task", "believe-lost", "nope"]), 2, "there is no job nope");
    assert_eq!(metric(&node, "brake_holding"), "0");

    let stop = |signal| tasks[..3].iter().for_each(|task| task.signal(signal));
    let held = |count: usize| {
        until("the brake to hold", || {
            let job = job(&node);
            (job["brake"]["missing"].as_array()?.len() == count).then_some(job)
        })
    };
    let before = at_rest(&node);
    stop(Signal::STOP);
    let during = held(3);
    assert_eq!(during["brake"]["tasks"], 5);
    assert_eq!(during["tasks"].as_array().unwrap().len(), 5, "{during}");
    assert_eq!((&during["churn"], &during["unserved"]), (&before["churn"], &0.into()));
    assert_eq!(
        (metric(&node, "brake_holding"), metric(&node, "brake_missing_tasks")),
        ("1".into(), "3".into())
    );
    raised(&node.assigner, "tasks_missing");
    let status = text(&node.run(&["status"]).stdout);
    assert!(status.contains("ALARM  job kv: 3 of 5 tasks are missing at once"), "{status}");
    assert!(status.contains("mandoline task believe-lost kv"), "{status}");
    assert_eq!(ask(node.address, "GET", "/readyz", "").unwrap().status, 200);

    stop(Signal::CONT);
    until("the brake to let go", || job(&node)["brake"].is_null().then_some(()));
    until("all tasks to be connected", || {
        let tasks = job(&node)["tasks"].clone();
        tasks.as_array()?.iter().all(|task| task["connected"] == true).then_some(())
    });
    let after = job(&node);
    assert_eq!(after["tasks"].as_array().unwrap().len(), 5);
    assert_eq!(after["churn"]["moves"], before["churn"]["moves"], "all well without a move");

    stop(Signal::STOP);
    held(3);
    let output = node.run(&["task", "believe-lost", "kv"]);
    assert_success(&output);
    assert_eq!(text(&output.stdout), "confirmed as lost: kv-0, kv-1, kv-2\n");
    until("the others to serve everything", || {
        let job = job(&node);
        let left = job["tasks"].as_array()?.len();
        (left == 2 && job["unserved"] == 0 && job["brake"].is_null()).then_some(())
    });
    stop(Signal::CONT);
}

/// Restarts a task after each crash, and counts the crashes. Dropping it ends the task.
struct Supervisor {
    crashes: Arc<AtomicU32>,
    stop: Arc<AtomicBool>,
    running: Option<JoinHandle<()>>,
}

impl Supervisor {
    fn start(args: Vec<String>) -> Self {
        let crashes = Arc::<AtomicU32>::default();
        let stop = Arc::<AtomicBool>::default();
        let count = Arc::clone(&crashes);
        let stopped = Arc::clone(&stop);
        let running = std::thread::spawn(move || {
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            let start = || mandoline(&args).stderr(Stdio::null()).spawn().unwrap();
            let mut child = start();
            while !stopped.load(Ordering::Relaxed) {
                if child.try_wait().unwrap().is_some() {
                    count.fetch_add(1, Ordering::Relaxed);
                    child = start();
                }
                std::thread::park_timeout(Duration::from_millis(20));
            }
            // The task may have crashed a moment ago.
            child.kill().ok();
            child.wait().ok();
        });
        Self { crashes, stop, running: Some(running) }
    }

    fn crashes(&self) -> u32 {
        self.crashes.load(Ordering::Relaxed)
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(running) = self.running.take() {
            running.join().ok();
        }
    }
}

#[test]
fn a_key_that_crashes_tasks_is_confined_to_one_and_shown() {
    let node = SingleNode::with_job(
        "name: kv\nheartbeat: 100ms\nbalance_every: 1s\nlease: 2s\nbrake: 100%\nconfine_after: 3\n",
    );
    let ports = free_ports(4);
    let supervisors: Vec<Supervisor> = (0..4)
        .map(|index| {
            let name = format!("kv-{index}");
            let listen = local(ports[index]).to_string();
            let args = task_args(&node, &name, &listen);
            let args = [&args[..], &["--crash-on", "poison"]].concat();
            Supervisor::start(args.into_iter().map(str::to_owned).collect())
        })
        .collect();
    serving(&node, 4);
    // A caller keeps requesting the key from the task that serves it.
    let ask_all = || {
        for port in &ports {
            ask(local(*port), "GET", "/kv/poison", "");
        }
    };
    // On a busy machine, tasks that are late with their heartbeats also count as crashed. So the
    // first quarantine may be of other keys.
    let key = SliceKey::of(b"poison").to_string();
    let has_key = |quarantine: &&Value| {
        let (first, last) = quarantine["slice"].as_str().unwrap().split_once("..").unwrap();
        (first..=last).contains(&key.as_str())
    };
    let quarantine = until("the key to be quarantined", || {
        ask_all();
        job(&node)["confined"].as_array()?.iter().find(has_key).cloned()
    });
    assert!(quarantine["crashes"].as_array().unwrap().len() >= 3, "{quarantine}");
    let keeper = quarantine["task"].as_str().unwrap().to_owned();
    let status = text(&node.run(&["status"]).stdout);
    let expected =
        format!("crashes tasks and is quarantined on {keeper}, which serves nothing else");
    assert!(status.contains(&expected) && status.contains("assignment release kv"), "{status}");
    assert_ne!(metric(&node, "job_confined"), "0");
    raised(&node.assigner, "keys_quarantined");

    // From here on, no other task crashes, even with many requests. A task with an old assignment
    // may still crash once more.
    let (keepers, others): (Vec<usize>, Vec<usize>) =
        (0..4).partition(|index| keeper == format!("kv-{index}"));
    until("the others to know", || {
        let knows = |index: &usize| {
            let response = ask(local(ports[*index]), "GET", "/kv/poison", "");
            response.is_some_and(|response| response.status == 421)
        };
        others.iter().all(knows).then_some(())
    });
    // Counts processes that ended, not lost sessions: on a busy machine, a task may also be late
    // with its heartbeats.
    let crashes = |tasks: &[usize]| -> Vec<u32> {
        tasks.iter().map(|index| supervisors[*index].crashes()).collect()
    };
    let keeper_before = crashes(&keepers)[0];
    let others_before = crashes(&others);
    until("its keeper to crash three times more", || {
        ask_all();
        (crashes(&keepers)[0] >= keeper_before + 3).then_some(())
    });
    assert_eq!(crashes(&others), others_before, "no other died");

    let slice = quarantine["slice"].as_str().unwrap();
    assert_success(&node.run(&["assignment", "release", "kv", slice]));
    assert_fails(&node.to(&["assignment", "release", "kv", slice]), 2, "has no quarantine of");
    assert_fails(&node.to(&["assignment", "release", "nope", slice]), 2, "there is no job nope");
    println!("crashes by task: {:?}", crashes(&[0, 1, 2, 3]));
}
