//! Spill with real processes. If the job allows it, other tasks help to serve a key that is too hot
//! for its owner.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline::Clerk;
use mandoline_core::model::spec::{JobSpec, Ratio, Spill};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::time::Instant;

use crate::callers::{Callers, Outcome, assert_none, at_rest};

/// Four seconds of requests: enough for the callers of all workers to learn the load.
const REQUESTS: usize = 1_200;

/// Requests only one key, and returns the number of answers from each of three tasks.
async fn hot_key(spill: Option<Spill>) -> Vec<usize> {
    let spec = JobSpec {
        balance_every: Duration::from_secs(3_600),
        prepare_within: Duration::ZERO,
        spill,
        ..JobSpec::new("kv".parse().unwrap())
    };
    let cluster = cluster_with_job(1, &pb::JobSpec::from(&spec)).await;
    let names = ["kv-0", "kv-1", "kv-2"];
    let _tasks = names.map(|name| cluster.start_task(name).unwrap());
    cluster.served("kv", names.len(), TEST_TIMEOUT).await.unwrap();
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
    at_rest(&clerk, names.len()).await;
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let callers = Callers::start(proxy.address, 1);
    let began = Instant::now();
    let poll = async |_: &Cluster| (callers.since(began).len() >= REQUESTS).then_some(());
    cluster.until("enough requests", TEST_TIMEOUT, poll).await.unwrap();
    let outcomes = callers.stop().await;
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
    let by_task = by_task(&outcomes);
    names.map(|name| by_task.get(name).copied().unwrap_or_default()).to_vec()
}

fn by_task(outcomes: &[Outcome]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    let tasks = outcomes.iter().filter_map(|outcome| outcome.response.as_ref().ok()?.task.clone());
    tasks.for_each(|task| *counts.entry(task).or_default() += 1);
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_is_served_by_as_many_tasks_as_it_needs() {
    let counts = hot_key(Some(Spill { cap: Ratio::percent(115) })).await;
    // The simulator checks how even the load is.
    assert!(!counts.contains(&0), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_spill_a_hot_key_stays_with_its_task() {
    let counts = hot_key(None).await;
    assert_eq!(counts.iter().filter(|count| **count > 0).count(), 1, "{counts:?}");
}
