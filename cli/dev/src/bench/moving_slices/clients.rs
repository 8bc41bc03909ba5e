//! The clients of `bench moving`, and the outcomes of their requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::anyhow;
use mandoline::clerk::Clerk;
use mandoline::retry::Attempts;
use mandoline_core::model::key_hash::SliceKey;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::bench::raw_client::{RawClient, RawResponse};
use crate::drive::histogram::Histogram;

/// Outcomes of the requests.
#[derive(Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) requests: u64,
    /// Served by the first task.
    pub(super) first_attempt: u64,
    /// Answered within `LATENCY_GOAL` of the due time.
    pub(super) in_time: u64,
    /// Either of the two.
    pub(super) good: u64,
    pub(super) failed: u64,
    pub(super) latency: Histogram,
    /// Latency of the requests that needed another attempt.
    pub(super) retry_latency: Histogram,
    /// How late requests were sent, because the machine or the driver was busy.
    pub(super) late: Histogram,
    pub(super) errors: BTreeMap<String, u64>,
}

impl RequestCounts {
    pub(super) fn add(&mut self, more: &Self) {
        self.requests += more.requests;
        self.first_attempt += more.first_attempt;
        self.in_time += more.in_time;
        self.good += more.good;
        self.failed += more.failed;
        self.latency.add(&more.latency);
        self.retry_latency.add(&more.retry_latency);
        self.late.add(&more.late);
        for (error, times) in &more.errors {
            *self.errors.entry(error.clone()).or_default() += times;
        }
    }
}

pub(super) fn take(tally: &Mutex<RequestCounts>) -> RequestCounts {
    std::mem::take(&mut *tally.lock().unwrap_or_else(PoisonError::into_inner))
}

/// The running clients. Dropping them ends them.
pub(super) struct BenchClients(pub(super) JoinSet<()>);

impl BenchClients {
    pub(super) fn start(clerks: &[Clerk], rate: u32, tally: &Arc<Mutex<RequestCounts>>) -> Self {
        let interval = Duration::from_secs_f64(clerks.len() as f64 / f64::from(rate));
        let mut all = JoinSet::new();
        for (nth, clerk) in clerks.iter().enumerate() {
            let client = Arc::new(BenchClient {
                clerk: clerk.clone(),
                idle: Mutex::default(),
                tally: Arc::clone(tally),
            });
            // Spreads the clients over the interval.
            let first = Instant::now() + interval.mul_f64(nth as f64 / clerks.len() as f64);
            all.spawn(client.send_steadily(first, interval, SplitMix64::seed_from_u64(nth as u64)));
        }
        Self(all)
    }
}

struct BenchClient {
    clerk: Clerk,
    // At most as many as were in use at once.
    idle: Mutex<BTreeMap<SocketAddr, Vec<RawClient>>>,
    tally: Arc<Mutex<RequestCounts>>,
}

impl BenchClient {
    async fn send_steadily(
        self: Arc<Self>,
        first: Instant,
        interval: Duration,
        mut prng: SplitMix64,
    ) {
        let mut in_flight = JoinSet::new();
        let permits = Arc::new(Semaphore::new(IN_FLIGHT));
        let mut due = first;
        loop {
            sleep_until(due).await;
            let permit = Arc::clone(&permits).acquire_owned().await.expect("it is never closed");
            let client = Arc::clone(&self);
            let key = prng.random_range(0..KEYS);
            let was_due = due;
            in_flight.spawn(async move {
                client.send(key, was_due).await;
                drop(permit);
            });
            while in_flight.try_join_next().is_some() {}
            due += interval;
        }
    }

    /// Asks until a task answers, as the library does, and records the outcome.
    async fn send(&self, key: u64, due: Instant) {
        let key = format!("key-{key}");
        let late = due.elapsed();
        let outcome = self.attempt_until_served(&key).await;
        let took = due.elapsed();

        let mut tally = self.tally.lock().unwrap_or_else(PoisonError::into_inner);
        tally.requests += 1;
        tally.late.record(late);
        match outcome {
            Err(error) => {
                tally.failed += 1;
                *tally.errors.entry(error).or_default() += 1;
            }
            Ok(attempt_count) => {
                let first_attempt = attempt_count == 1;
                let in_time = took <= LATENCY_GOAL;
                tally.first_attempt += u64::from(first_attempt);
                tally.in_time += u64::from(in_time);
                tally.good += u64::from(first_attempt || in_time);
                tally.latency.record(took);
                if !first_attempt {
                    tally.retry_latency.record(took);
                }
            }
        }
    }

    /// Returns the number of attempts until a task served the key, or the reason for giving up.
    async fn attempt_until_served(&self, key: &str) -> Result<u32, String> {
        let mut attempt_count = 0;
        let mut attempts =
            Attempts::new(&self.clerk, SliceKey::of(key.as_bytes()), REQUEST_TIMEOUT);
        loop {
            let target = match attempts.next().await {
                Ok(target) => target,
                Err(gave_up) => {
                    return Err(gave_up.to_string().replace(key, "KEY"));
                }
            };
            attempt_count += 1;
            let address: Result<SocketAddr, _> = target.address().as_str().parse();
            drop(target);
            let Ok(address) = address else {
                return Err("a task's address is not IP:PORT".to_owned());
            };
            match self.send_attempt(address, key).await {
                Err(_) => attempts.unreached(),
                Ok(response) if response.is_served() => return Ok(attempt_count),
                Ok(response) => match response.refusal() {
                    Some(refusal) => attempts.refused(refusal),
                    None => {
                        return Err(format!("status {}", response.status));
                    }
                },
            }
        }
    }

    async fn send_attempt(&self, address: SocketAddr, key: &str) -> anyhow::Result<RawResponse> {
        let idle = self.lock().get_mut(&address).and_then(Vec::pop);
        let mut caller = idle.unwrap_or_else(|| RawClient::new(address));
        let response = timeout(REQUEST_TIMEOUT, caller.send("GET", key, &[])).await;
        let response = response.map_err(|_| anyhow!("no answer within {REQUEST_TIMEOUT:?}"))??;
        self.lock().entry(address).or_default().push(caller);
        Ok(response)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Vec<RawClient>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Number of keys: many in each slice.
const KEYS: u64 = 1_000_000;
/// The paper's limit for a satisfied request.
const LATENCY_GOAL: Duration = Duration::from_millis(50);
/// Requests of one client at the same time. Above this limit it waits, and sends late.
const IN_FLIGHT: usize = 1_000;
/// Timeout of a request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
