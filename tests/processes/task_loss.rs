//! A task dies or drains. Measures which requests notice, and for how long.

use mandoline::clerk::Clerk;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::callers::{Callers, assert_none, at_rest, bytes_of, kv};

/// Number of keys: each caller requests all of them within a second.
const KEYS: usize = 240;
const TASKS: usize = 4;

struct Scene {
    callers: Callers,
    clerk: Clerk,
    _proxy: ProxyProcess,
    tasks: Vec<TaskProcess>,
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let cluster = cluster_with_job(1, &kv()).await;
        let clerk = Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
        // A task that joins during hand-offs gets its full share only in the next round, and this
        // job has none.
        let mut tasks = Vec::new();
        for index in 0..TASKS {
            tasks.push(cluster.start_task(&format!("kv-{index}")).unwrap());
            at_rest(&clerk, tasks.len()).await;
        }
        let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
        let callers = Callers::start(proxy.address, KEYS);
        let all: Vec<usize> = (0..KEYS).collect();
        let began = Instant::now();
        let poll = async |_: &Cluster| callers.answered(&all, began).then_some(());
        cluster.until("every key to be answered", TEST_TIMEOUT, poll).await.unwrap();
        assert_none("requests failed before anything happened", bad(&callers.since(began)));
        Self { callers, clerk, _proxy: proxy, tasks, cluster }
    }

    /// Returns the keys of a task in the newest assignment.
    fn keys_of(&self, task: &str) -> Vec<usize> {
        let is_its = |key: &usize| {
            self.clerk.route(&bytes_of(*key)).is_ok_and(|target| target.name().as_str() == task)
        };
        (0..KEYS).filter(is_its).collect()
    }
}

fn bad(outcomes: &[crate::callers::Outcome]) -> impl Iterator<Item = &crate::callers::Outcome> {
    outcomes.iter().filter(|outcome| !outcome.is_good())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_when_a_task_is_killed_or_hangs() {
    for signal in [Signal::KILL, Signal::STOP] {
        let mut scene = Scene::start().await;
        let victim = scene.tasks.remove(1);
        let keys = scene.keys_of("kv-1");
        assert!((20..KEYS / 2).contains(&keys.len()), "kv-1 has {} of {KEYS} keys", keys.len());

        victim.process.signal(signal);
        scene.cluster.served("kv", TASKS - 1, TEST_TIMEOUT).await.unwrap();
        let lost = Instant::now();
        let poll = async |_: &Cluster| scene.callers.answered(&keys, lost).then_some(());
        let what = "the lost task's keys to be answered by others";
        scene.cluster.until(what, TEST_TIMEOUT, poll).await.unwrap();

        let outcomes = scene.callers.stop().await;
        let slowest = outcomes.iter().map(|outcome| outcome.took).max().unwrap();
        println!(
            "{signal:?} to one task of {TASKS}: {} requests, none failed, the slowest took {:.2} s",
            outcomes.len(),
            slowest.as_secs_f64()
        );
        assert_none("requests failed", bad(&outcomes));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_when_a_task_is_killed_and_back_in_its_place_at_once() {
    let mut scene = Scene::start().await;
    for _ in 0..3 {
        let mut old = scene.tasks.remove(1);
        let keys = scene.keys_of("kv-1");
        old.process.signal(Signal::KILL);
        old.process.wait_ended(TEST_TIMEOUT).await.unwrap();
        let back = Instant::now();
        scene.tasks.insert(1, scene.cluster.start_task_at("kv-1", old.address, old.watch).unwrap());
        let poll = async |_: &Cluster| scene.callers.answered(&keys, back).then_some(());
        scene.cluster.until("its keys to be answered", TEST_TIMEOUT, poll).await.unwrap();
    }
    assert_none("requests failed", bad(&scene.callers.stop().await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_that_is_told_to_stop_is_drained_and_nothing_fails() {
    let mut scene = Scene::start().await;
    let mut leaver = scene.tasks.remove(1);
    let keys = scene.keys_of("kv-1");
    assert!(!keys.is_empty(), "kv-1 has no key");

    let terminated_at = Instant::now();
    leaver.process.terminate().unwrap();
    let status = leaver.process.wait_ended(TEST_TIMEOUT).await.unwrap();
    let ended = Instant::now();
    assert!(status.success(), "{status}: {}", leaver.process.log_tail());
    let poll = async |_: &Cluster| scene.callers.answered(&keys, ended).then_some(());
    scene
        .cluster
        .until("the drained task's keys to be answered", TEST_TIMEOUT, poll)
        .await
        .unwrap();
    scene.cluster.served("kv", TASKS - 1, TEST_TIMEOUT).await.unwrap();

    let outcomes = scene.callers.stop().await;
    println!(
        "a task that was told to stop ended after {:.2} s; {} requests, none failed",
        (ended - terminated_at).as_secs_f64(),
        outcomes.len()
    );
    assert_none("requests failed", bad(&outcomes));
}
