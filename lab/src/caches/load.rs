//! The requests of `mandoline-lab caches`, and their outcomes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use mandoline_dev::drive::client::{DriverClient, DriverReply};
use mandoline_sim::workload::{Sampler, Workload};
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

/// A sequence of keys. All balancers get the same one.
pub(super) struct KeyStream {
    sampler: Sampler,
    prng: SplitMix64,
}

impl KeyStream {
    pub(super) fn new(workload: Workload) -> Self {
        Self { sampler: workload.sampler(), prng: SplitMix64::seed_from_u64(1) }
    }

    /// Sends requests at an even pace, however slow the responses are, and waits for the last one.
    pub(super) async fn send(&mut self, to: SocketAddr, rate: f64, length: Duration) -> Tally {
        let client = Arc::new(DriverClient::new(to));
        let mut sent = JoinSet::new();
        let mut pace = interval(Duration::from_secs_f64(1.0 / rate));
        for _ in 0..(rate * length.as_secs_f64()).ceil() as u64 {
            pace.tick().await;
            let path = format!("/kv/{}", self.sampler.draw(&mut self.prng));
            let client = Arc::clone(&client);
            sent.spawn(async move {
                let reply = client.send(Method::GET, &path, 1, Bytes::new());
                timeout(RESPONSE_TIMEOUT, reply).await.ok()?.ok()
            });
        }
        let mut tally = Tally::default();
        for reply in sent.join_all().await {
            tally.add(reply);
        }
        client.close().await;
        tally
    }
}

/// The outcomes of some requests.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) requests: u64,
    pub(super) failed: u64,
    hits: u64,
    by_cache: BTreeMap<String, u64>,
}

impl Tally {
    fn add(&mut self, reply: Option<DriverReply>) {
        self.requests += 1;
        self.failed += u64::from(!reply.as_ref().is_some_and(|reply| reply.status.is_success()));
        // A cache sends its name, and whether it had the page.
        let Some(header) = reply.and_then(|reply| reply.task) else { return };
        let (cache, cache_status) = header.split_once(' ').unwrap_or((&header, ""));
        self.hits += u64::from(cache_status == "HIT");
        *self.by_cache.entry(cache.to_owned()).or_default() += 1;
    }

    pub(super) fn failed_percent(&self) -> f64 {
        100.0 * self.failed as f64 / self.requests as f64
    }

    pub(super) fn hit_percent(&self) -> f64 {
        100.0 * self.hits as f64 / self.requests as f64
    }

    /// Returns the requests of the busiest cache over the mean.
    pub(super) fn busiest(&self, caches: usize) -> f64 {
        let max_requests = self.by_cache.values().max().copied().unwrap_or_default();
        max_requests as f64 * caches as f64 / self.requests as f64
    }
}

/// Far longer than the queue of a slow cache.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
