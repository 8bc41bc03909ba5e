//! All assigners are gone. Running callers continue, and new ones get the assignment from a peer or
//! from their disk.
//!
//! `MANDOLINE_AWAY_SECONDS` sets the time without assigners; the default is 10.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mandoline::clerk::Clerk;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess, address};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::time::{Instant, timeout};

use crate::callers::{Callers, ask, assert_none, at_rest, bytes_of, kv, number};

const KEYS: usize = 120;

/// Requests every key through a proxy, and returns the names of the tasks that answered.
async fn answerers(proxy: &ProxyProcess) -> Vec<String> {
    let mut connection = None;
    let mut tasks = vec![];
    for key in 0..KEYS {
        let response = ask(&mut connection, proxy.address, "GET", key).await.unwrap();
        assert!(response.status < 500, "key {key} through {}: {response:?}", proxy.address);
        tasks.extend(response.task);
    }
    tasks.sort();
    tasks.dedup();
    tasks
}

/// Waits until a new proxy has an assignment.
async fn routes(cluster: &Cluster, proxy: &ProxyProcess, what: &str) {
    let poll = async |_: &Cluster| {
        let response = ask(&mut None, proxy.address, "GET", 0).await.ok()?;
        (response.status < 500).then_some(())
    };
    cluster.until(what, TEST_TIMEOUT, poll).await.unwrap();
    assert_eq!(answerers(proxy).await, ["kv-0", "kv-1"], "{what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_go_on_and_new_ones_start_while_every_assigner_is_gone() {
    let away = Duration::from_secs(number("MANDOLINE_AWAY_SECONDS", 10));
    let mut service = Service::start().await;
    let callers = Callers::start(service.proxy.address, KEYS);

    let gone_at = Instant::now();
    service.cluster.kill_nodes();
    let newcomers = service.start_proxies().await;
    let clerks = service.start_clerks().await;
    let clerks: Vec<&Clerk> = clerks.iter().chain([&service.clerk]).collect();
    let poll = async |_: &Cluster| {
        route_all(&clerks);
        (gone_at.elapsed() >= away).then_some(())
    };
    let passes = service.cluster.until("the time to pass", away + TEST_TIMEOUT, poll);
    passes.await.unwrap();
    let away_for = gone_at.elapsed();

    for index in 0..3 {
        service.cluster.start_node(index).unwrap();
    }
    let back_at = Instant::now();
    let proxies: Vec<&ProxyProcess> = newcomers.iter().chain([&service.proxy]).collect();
    let _new = all_follow_again(&service.cluster, &clerks, &proxies).await;
    let back = back_at.elapsed();

    let outcomes = callers.stop().await;
    println!(
        "no assigner for {:.1} s: {} requests, none failed; all followed again {:.1} s after the assigners were back",
        away_for.as_secs_f64(),
        outcomes.len(),
        back.as_secs_f64()
    );
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
}

/// Two tasks, a proxy and a clerk, with the same assignment in both caches.
struct Service {
    proxy: ProxyProcess,
    clerk: Clerk,
    proxy_cache: PathBuf,
    clerk_cache: PathBuf,
    tasks: [TaskProcess; 2],
    cluster: Cluster,
}

impl Service {
    async fn start() -> Self {
        let cluster = cluster_with_job(3, &kv()).await;
        let tasks = ["kv-0", "kv-1"].map(|name| cluster.start_task(name).unwrap());
        cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
        cluster.settled(TEST_TIMEOUT).await.unwrap();
        let [proxy_cache, clerk_cache] =
            ["proxy.assignment", "clerk.assignment"].map(|name| cluster.dir().join(name));
        let options = ProxyOptions { cache: Some(proxy_cache.clone()), ..ProxyOptions::default() };
        let proxy = cluster.start_proxy("proxy", options).await.unwrap();
        let clerk = Clerk::builder("kv").sources(cluster.addresses()).cache(&clerk_cache);
        let clerk = clerk.start().unwrap();
        let generation = at_rest(&clerk, 2).await;

        let cache_copy = cluster.dir().join("glance.assignment");
        let holds = |cache: &Path| {
            std::fs::copy(cache, &cache_copy).ok()?;
            let builder = Clerk::builder("kv").sources(cluster.addresses());
            let known = builder.cache(&cache_copy).start().unwrap().assignment()?;
            (known.generation == generation).then_some(())
        };
        let poll = async |_: &Cluster| holds(&proxy_cache).and_then(|()| holds(&clerk_cache));
        cluster.until("both caches to have what is known", TEST_TIMEOUT, poll).await.unwrap();
        routes(&cluster, &proxy, "the proxy to route").await;
        Self { proxy, clerk, proxy_cache, clerk_cache, tasks, cluster }
    }

    /// Starts new proxies. Each has exactly one source.
    async fn start_proxies(&self) -> Vec<ProxyProcess> {
        let copy = self.cluster.dir().join("copy.assignment");
        std::fs::copy(&self.proxy_cache, &copy).unwrap();
        let by_peer = |watch| ProxyOptions { peers: vec![watch], ..ProxyOptions::default() };
        let by_disk = ProxyOptions { cache: Some(copy), ..ProxyOptions::default() };
        let mut newcomers = vec![];
        for (name, options) in [
            ("by-task", by_peer(self.tasks[0].watch)),
            ("by-proxy", by_peer(self.proxy.watch)),
            ("by-disk", by_disk),
        ] {
            let newcomer = self.cluster.start_proxy(name, options).await.unwrap();
            let what = format!("a proxy that learns {name} to route");
            routes(&self.cluster, &newcomer, &what).await;
            newcomers.push(newcomer);
        }
        newcomers
    }

    /// Starts new clerks. Each has exactly one source.
    async fn start_clerks(&self) -> Vec<Clerk> {
        let copy = self.cluster.dir().join("copy-of-clerk.assignment");
        std::fs::copy(&self.clerk_cache, &copy).unwrap();
        let builder = || Clerk::builder("kv").sources(self.cluster.addresses());
        let mut clerks = vec![];
        for (from, builder) in [
            ("task", builder().peers([address(self.tasks[1].watch)])),
            ("proxy", builder().peers([address(self.proxy.watch)])),
            ("disk", builder().cache(copy)),
        ] {
            let clerk = builder.start().unwrap();
            let ready = timeout(TEST_TIMEOUT, clerk.ready()).await;
            ready.unwrap_or_else(|_| panic!("a clerk that learns from a {from} knows nothing"));
            clerks.push(clerk);
        }
        clerks
    }
}

/// Checks that each clerk finds a task for every key.
fn route_all(clerks: &[&Clerk]) {
    for (clerk, key) in clerks.iter().flat_map(|clerk| (0..KEYS).map(move |key| (clerk, key))) {
        let target = clerk.route(&bytes_of(key));
        assert!(target.is_ok(), "key {key}: {:?}", target.err());
    }
}

/// Starts a new task, and waits until all clerks and proxies know it.
async fn all_follow_again(
    cluster: &Cluster,
    clerks: &[&Clerk],
    proxies: &[&ProxyProcess],
) -> TaskProcess {
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    let new = cluster.start_task("kv-2").unwrap();
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    for clerk in clerks {
        let mut changes = clerk.changes();
        let has_it =
            changes.wait_for(|known| known.as_ref().is_some_and(|known| known.tasks.len() == 3));
        let update = timeout(TEST_TIMEOUT, has_it).await.map(|update| drop(update.unwrap()));
        update.unwrap_or_else(|_| {
            panic!("a clerk has not heard of the new task: {:?}", clerk.state())
        });
    }
    for proxy in proxies {
        let poll =
            async |_: &Cluster| answerers(proxy).await.contains(&"kv-2".to_owned()).then_some(());
        cluster
            .until("the new task to answer through each proxy", TEST_TIMEOUT, poll)
            .await
            .unwrap();
    }
    new
}
