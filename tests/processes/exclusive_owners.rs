//! Owners of an exclusive job as processes. A crashed owner keeps its keys until its lease ends. An
//! owner that was suspended does not answer for keys that it has lost. Values move with their keys.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use mandoline_core::log::feature::Feature;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, TaskProcess};
use mandoline_tests::command::{assert_success, run};
use mandoline_tests::http::page;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::callers::ask;

const LEASE: Duration = Duration::from_secs(2);
const HEARTBEAT: Duration = Duration::from_millis(500);
const KEYS: usize = 60;
/// Without a new generation for this long, a job is even: its rounds follow each other within
/// milliseconds.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

fn job(consistency: Consistency) -> pb::JobSpec {
    pb::JobSpec::from(&JobSpec {
        consistency,
        lease: LEASE,
        heartbeat: HEARTBEAT,
        balance_every: Duration::from_secs(3_600),
        ..JobSpec::new("kv".parse().unwrap())
    })
}

async fn two_tasks(spec: &pb::JobSpec) -> (Cluster, TaskProcess, TaskProcess) {
    let cluster = cluster_with_job(1, spec).await;
    let one = cluster.start_task("kv-0").unwrap();
    let two = cluster.start_task("kv-1").unwrap();
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    (cluster, one, two)
}

/// Returns true if a task serves the key itself. Returns false if the task is gone.
async fn serves(task: SocketAddr, key: usize) -> bool {
    let mut connection = None;
    let request = ask(&mut connection, task, "GET", key);
    let response = timeout(TEST_TIMEOUT, request).await;
    matches!(response, Ok(Ok(response)) if matches!(response.status, 200 | 404))
}

/// Waits until `owner` serves any key, and returns that key.
async fn key_of(owner: &TaskProcess) -> usize {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        for key in 0..KEYS {
            if serves(owner.address, key).await {
                return key;
            }
        }
        assert!(Instant::now() < deadline, "{} serves nothing", owner.name);
    }
}

/// Returns a key that stays with `owner`. Right after a join, a key may be on its way out.
async fn settled_key_of(cluster: &Cluster, owner: &TaskProcess) -> usize {
    slices_of(cluster, &owner.name).await;
    key_of(owner).await
}

/// Waits until a task serves a key, and returns the time since `since`.
async fn until_served(task: &TaskProcess, key: usize, since: Instant) -> Duration {
    while !serves(task.address, key).await {
        assert!(since.elapsed() < TEST_TIMEOUT, "{} never serves it", task.name);
    }
    since.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_owner_keeps_its_keys_until_its_lease_is_over() {
    let (cluster, mut owner, other) = two_tasks(&job(Consistency::Exclusive)).await;
    let key = settled_key_of(&cluster, &owner).await;
    assert!(!serves(other.address, key).await, "it has one owner");
    let killed = Instant::now();
    owner.process.kill();
    let took = until_served(&other, key, killed).await;
    println!("a crashed owner's key was served elsewhere after {:.2} s", took.as_secs_f64());
    // The last heartbeat renewed the lease at most one interval before the crash. The lease also
    // has a margin of one percent. How soon the other task serves the key afterwards depends on the
    // machine.
    assert!(took >= LEASE - HEARTBEAT - LEASE / 50, "{took:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_slept_answers_for_nothing_that_went_meanwhile() {
    let (cluster, owner, other) = two_tasks(&job(Consistency::Exclusive)).await;
    let key = settled_key_of(&cluster, &owner).await;
    owner.process.signal(Signal::STOP);
    until_served(&other, key, Instant::now()).await;

    // A task that wakes up joins the job again. Within milliseconds, the leader would then give
    // that task half of the slices, perhaps with this key.
    let assigner = cluster.nodes[0].client.to_string();
    assert_success(&run(&["assignment", "freeze", "kv", "--assigners", &assigner]));

    // This request arrives during the suspension, and the task answers it afterwards.
    let request = tokio::spawn(async move { ask(&mut None, owner.address, "GET", key).await });
    tokio::task::yield_now().await;
    owner.process.signal(Signal::CONT);
    let response = timeout(TEST_TIMEOUT, request).await.unwrap().unwrap().unwrap();
    assert!(matches!(response.status, 421 | 503), "{response:?}");
    for _ in 0..20 {
        assert!(!serves(owner.address, key).await, "it has one owner");
    }

    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    assert!(!serves(owner.address, key).await, "its new session does not bring the key back");
    assert!(serves(other.address, key).await);
}

/// Waits until a task has slices and the assignment stays as it is: after a task joins, several
/// rounds even the job out. Returns the job's status and these slices.
async fn slices_of(cluster: &Cluster, task: &str) -> (pb::JobStatus, Vec<String>) {
    let newest = Cell::new((None, Instant::now()));
    let assigner = cluster.nodes[0].client.to_string();
    let args = ["assignment", "show", "kv", "--task", task, "-o", "json"];
    let poll = async |cluster: &Cluster| {
        let job = cluster.served("kv", 2, TEST_TIMEOUT).await.ok()?;
        if newest.get().0 != job.generation {
            newest.set((job.generation, Instant::now()));
        }
        if newest.get().1.elapsed() < SETTLED_AFTER {
            return None;
        }
        let output = run(&[&args[..], &["--assigners", &assigner]].concat());
        let page: Value = serde_json::from_slice(&output.stdout).ok()?;
        let slices = page["slices"].as_array()?;
        let stays = !slices.is_empty() && slices.iter().all(|slice| slice["transit"].is_null());
        stays.then(|| (job, slices.iter().map(|slice| slice["slice"].to_string()).collect()))
    };
    cluster.until("nothing to be on its way", TEST_TIMEOUT, poll).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_that_was_killed_has_its_slices_back_within_its_grace() {
    for consistency in [Consistency::Exclusive, Consistency::Affinity] {
        // Longer than any restart on a busy machine.
        let grace_ms = Some(600_000);
        let spec = pb::JobSpec { grace_ms, ..job(consistency) };
        let (cluster, mut crashes, other) = two_tasks(&spec).await;
        let (before, had) = slices_of(&cluster, &crashes.name).await;
        let key = key_of(&crashes).await;
        crashes.process.kill();
        let unserved = async |cluster: &Cluster| {
            let jobs = cluster.status(0).await.ok()?.jobs;
            (jobs[0].tasks.len() == 1).then(|| jobs[0].unserved)
        };
        let waits = cluster.until("it to be found lost", TEST_TIMEOUT, unserved).await.unwrap();
        assert_eq!(waits as usize, had.len(), "they wait for it");
        assert!(!serves(other.address, key).await);
        let back = cluster.start_task(&crashes.name).unwrap();
        until_served(&back, key, Instant::now()).await;
        let (after, has) = slices_of(&cluster, &back.name).await;
        let moves = |job: pb::JobStatus| job.churn.unwrap_or_default().moves;
        assert_eq!((has, moves(after)), (had, moves(before)), "as if it had never gone");
    }
}

/// Restarts the tasks one after another. Returns how many of the written values are left, and the
/// logs of the tasks.
async fn restart_all(consistency: Consistency) -> (usize, String) {
    const TASKS: usize = 3;
    let spec = pb::JobSpec { lease_ms: None, heartbeat_ms: 1_000, ..job(consistency) };
    let cluster = cluster_with_job(1, &spec).await;
    let mut tasks = vec![cluster.start_task("kv-0").unwrap()];
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let mut connection = None;
    for key in 0..KEYS {
        let response = ask(&mut connection, proxy.address, "PUT", key).await.unwrap();
        assert_eq!(response.status, 204, "{response:?}");
    }
    // Writes while no hand-off is running, since an affinity job may lose writes to a moving slice.
    tasks.extend((1..TASKS).map(|index| cluster.start_task(&format!("kv-{index}")).unwrap()));
    cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
    for task in &mut tasks {
        task.process.terminate().unwrap();
        let ended = task.process.wait_ended(TEST_TIMEOUT).await.unwrap();
        assert!(ended.success(), "{ended}: {}", task.process.log_tail());
        *task = cluster.start_task(&task.name).unwrap();
        cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
    }
    let mut left = 0;
    for key in 0..KEYS {
        let response = ask(&mut connection, proxy.address, "GET", key).await.unwrap();
        left += usize::from(response.status == 200);
    }
    (left, tasks.iter().map(|task| task.process.stderr()).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_survive_a_rolling_restart() {
    let (left, logs) = restart_all(Consistency::Exclusive).await;
    assert_eq!(left, KEYS, "{logs}");
}

/// The new owner in an affinity job waits only a second for the last changes, and a busy machine
/// can take longer. The library's tests move all values with a timeout that cannot fire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_affinity_job_loses_no_value_in_silence() {
    let (left, logs) = restart_all(Consistency::Affinity).await;
    assert!(left == KEYS || logs.contains("starts empty"), "{left} are left: {logs}");
}

/// Asks the tasks for a key one after another, and returns the owner's status and value.
async fn look_up(tasks: &[&TaskProcess], method: &str, key: usize) -> Option<(u16, String)> {
    for task in tasks {
        let mut connection = None;
        let request = ask(&mut connection, task.address, method, key);
        if let Ok(Ok(response)) = timeout(TEST_TIMEOUT, request).await
            && matches!(response.status, 200 | 204 | 404)
        {
            return Some((response.status, response.body));
        }
    }
    None
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_keep_what_they_hold_while_no_assigner_answers_for_longer_than_their_lease() {
    // The default lease gives a busy machine enough time to restart all tasks.
    let spec = pb::JobSpec { lease_ms: Some(5_000), ..job(Consistency::Exclusive) };
    let (mut cluster, one, two) = two_tasks(&spec).await;
    let tasks = [&one, &two];
    let all_features = format!("mandoline_assigner_log_features {}\n", Feature::ALL.len());
    let resumes = async |cluster: &Cluster| {
        let page = page(cluster.nodes[0].client, "/metrics").await?;
        page.contains(&all_features).then_some(())
    };
    cluster.until("the features to be on", TEST_TIMEOUT, resumes).await.unwrap();
    // The end of a session during a hand-off gives the slice to the next task, which may not have
    // its values yet.
    slices_of(&cluster, &two.name).await;
    for key in 0..KEYS {
        let (status, _) = look_up(&tasks, "PUT", key).await.expect("each key has an owner");
        assert_eq!(status, 204);
    }
    cluster.kill_nodes();
    let lapsed = async |_: &Cluster| {
        let owner = async |key| look_up(&tasks, "GET", key).await;
        (owner(0).await.is_none() && owner(1).await.is_none()).then_some(())
    };
    cluster.until("the leases to be over", TEST_TIMEOUT, lapsed).await.unwrap();
    cluster.start_node(0).unwrap();
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let mut lost = 0;
    for key in 0..KEYS {
        let got = async |_: &Cluster| look_up(&tasks, "GET", key).await;
        let (status, _) = cluster.until("an owner", TEST_TIMEOUT, got).await.unwrap();
        lost += usize::from(status != 200);
    }
    assert_eq!(lost, 0, "of {KEYS} keys: {}", cluster.logs());
}
