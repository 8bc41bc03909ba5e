//! Real tasks restart one after another under load, each when the restart check allows it.
//! No request fails. `core/src/leader/machine/tests/rollouts.rs` checks how much load moves.

use std::time::Duration;

use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, TaskProcess};
use mandoline_tests::command::{run, text};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use serde_json::Value;

use crate::callers::{Callers, assert_none};

const TASKS: usize = 6;
/// Number of keys: enough that their distribution is not mere chance.
const KEYS: usize = 240;

/// Returns a spec with frequent balancing, so that keys also move between two restarts.
fn job() -> JobSpec {
    JobSpec {
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(2),
        ..JobSpec::new("kv".parse().unwrap())
    }
}

/// Asks the restart check by HTTP.
fn may_restart(cluster: &Cluster, task: &str) -> (u16, Value) {
    let path = format!("/api/jobs/kv/tasks/{task}/may-restart");
    let response = ask(cluster.nodes[0].client, "GET", &path, "").expect("the node answers");
    (response.status, serde_json::from_str(&response.body).expect("it answers in JSON"))
}

/// Asks the restart check by the command line.
fn may_restart_command(cluster: &Cluster, task: &str) -> (Option<i32>, String) {
    let assigner = cluster.nodes[0].client.to_string();
    let args = ["task", "may-restart", task, "--job", "kv", "--assigners", &assigner];
    let output = run(&args);
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

/// Restarts every task once.
async fn check(spec: &JobSpec) {
    let cluster = cluster_with_job(1, &pb::JobSpec::from(spec)).await;
    let mut tasks: Vec<TaskProcess> =
        (0..TASKS).map(|index| cluster.start_task(&format!("kv-{index}")).unwrap()).collect();
    cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::repeating_puts()).await.unwrap();
    let callers = Callers::start(proxy.address, KEYS);
    until_all_carry(&cluster, "all to carry something").await;
    for (index, task) in tasks.iter_mut().enumerate() {
        let name = task.name.clone();
        let poll = async |cluster: &Cluster| (may_restart(cluster, &name).0 == 200).then_some(());
        cluster.until("the gate to let the next one go", TEST_TIMEOUT, poll).await.unwrap();
        if index == 0 {
            assert_restart_check(&cluster);
        }
        task.process.terminate().unwrap();
        let ended = task.process.wait_ended(TEST_TIMEOUT).await.unwrap();
        assert!(ended.success(), "{ended}: {}", task.process.log_tail());
        *task = cluster.start_task(&name).unwrap();
        cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
    }
    until_all_carry(&cluster, "the last one to be filled").await;
    let outcomes = callers.stop().await;
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
}

/// A task got permission a moment ago, so the others get none.
fn assert_restart_check(cluster: &Cluster) {
    assert_eq!(may_restart(cluster, "kv-0").0, 200, "it may ask again");
    let (status, page) = may_restart(cluster, "kv-1");
    assert_eq!((status, &page["may_restart"]), (409, &Value::Bool(false)), "{page}");
    assert!(page["reason"].as_str().is_some_and(|why| why.contains("kv-0 was told")), "{page}");
    let (code, text) = may_restart_command(cluster, "kv-1");
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("kv-1 may not restart now: 1 may be unavailable at once"), "{text}");
    let (code, text) = may_restart_command(cluster, "kv-0");
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = may_restart_command(cluster, "kv-9");
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("no task kv-9"), "{text}");
    assert_eq!(may_restart(cluster, "kv-9").0, 404);
    assert_eq!(may_restart(cluster, "k%20v").0, 400);
}

/// Waits until each task has an eighth of its part. With so few requests the measured load is
/// noisy, and balancing is slow.
async fn until_all_carry(cluster: &Cluster, what: &str) -> pb::JobStatus {
    let poll = async |cluster: &Cluster| {
        let job = cluster.served("kv", TASKS, TEST_TIMEOUT).await.ok()?;
        let all: u64 = job.tasks.iter().map(|task| task.load).sum();
        let carries = |task: &pb::TaskStatus| task.load * TASKS as u64 * 8 > all;
        (all > 0 && job.tasks.iter().all(carries)).then_some(job)
    };
    cluster.until(what, TEST_TIMEOUT, poll).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_task_does_not_wait_for_nobody() {
    let mut cluster = cluster_with_job(1, &pb::JobSpec::from(&job())).await;
    // A task that waited for another to take over its slices would not end during this test.
    cluster.access.task_flags.push("--grace=1h".to_owned());
    let mut task = cluster.start_task("kv-0").unwrap();
    // The assigner knows the assignment first, and a task that has yet to get it leaves nothing.
    task.process.until_logged("serves at");
    task.process.terminate().unwrap();
    let ended = task.process.wait_ended(TEST_TIMEOUT).await.unwrap();
    assert!(ended.success(), "{ended}: {}", task.process.log_tail());
    let printed = task.process.log_tail();
    assert!(printed.contains("slices that no other task took over"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_restart_one_after_another_and_nothing_fails() {
    check(&job()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_restart_one_after_another_and_nothing_fails() {
    let spec = JobSpec { consistency: Consistency::Exclusive, ..job() };
    check(&spec).await;
}
