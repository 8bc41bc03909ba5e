//! Lookups translate keys through a table before routing, for example a shop's domain to its shard.
//!
//! A table may be slow or block, so a separate thread queries it. Concurrent requests for a key
//! share one query. Answers are cached for a while, including negative ones.
//!
//! A request that comes after a flush gets an answer from after the flush, even if a query was
//! under way. A reload keeps the cache if the table and its limits are unchanged.

pub(crate) mod cache;

use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_config_values::units::{AsBytes, AsDuration};
use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::log_throttle::LogThrottle;
use serde::Deserialize;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::LocalSet;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::lookup::cache::{Cache, CacheResult, SharedCache};

/// The translation of a key, or `None` if the table has no entry.
pub type Translation = Option<Arc<[u8]>>;

/// The most keys that may wait for the table. It matches the limit of held requests, which may all
/// ask at once when they are released. A longer queue means that the table is overloaded.
const QUEUE_CAPACITY: usize = 10_000;

/// The limits of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct LookupLimits {
    /// How long a request waits for the table, 1ms to 24h.
    #[serde(rename = "timeout", with = "AsDuration")]
    pub within: Duration,
    /// How long a result stays cached, up to 24h.
    #[serde(with = "AsDuration")]
    pub ttl: Duration,
    /// How long the absence of a key stays cached, up to 24h.
    #[serde(with = "AsDuration")]
    pub negative_ttl: Duration,
    /// How long an expired result still serves while the table is unavailable, up to 24h.
    #[serde(with = "AsDuration")]
    pub stale: Duration,
    /// The memory of the cache, at least 64KiB. The oldest entries leave first.
    #[serde(with = "AsBytes")]
    pub cache_bytes: usize,
}

impl Default for LookupLimits {
    fn default() -> Self {
        Self {
            within: Duration::from_secs(1),
            ttl: Duration::from_secs(60),
            negative_ttl: Duration::from_secs(5),
            stale: Duration::from_secs(600),
            cache_bytes: 16 << 20,
        }
    }
}

/// The reasons why a key has no translation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The table has no entry for the key.
    #[error("the table has no entry for this key")]
    NotFound,
    /// The table has more than one answer.
    #[error("the table has more than one answer for this key: make its keys unique")]
    TwoAnswers,
    /// The answer is too short or too long for a key.
    #[error("the table's answer has {0} bytes: a key has 1 to {KEY_MAX_BYTES}")]
    BadLength(usize),
    /// The table is unavailable.
    #[error("the table is unavailable: {0}")]
    Unavailable(String),
    /// The table did not answer in time.
    #[error("the table did not answer in time")]
    TimedOut,
    /// The translation is not cached, and this caller must not query the table.
    #[error(
        "this key's translation is not cached, and explaining a request does not query the table"
    )]
    NotCached,
    /// Too many keys wait for the table.
    #[error("too many queries are waiting for the table")]
    QueueFull,
}

impl LookupError {
    /// Returns true if the table does not answer at the moment.
    const fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::TimedOut | Self::QueueFull)
    }
}

/// The answer of a table for a key.
pub type TableAnswer = Result<Option<Vec<u8>>, LookupError>;

/// The statistics of a lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LookupStats {
    /// Requests with a cached answer.
    pub hits: u64,
    /// Requests with a cached negative answer.
    pub negative_hits: u64,
    /// Requests that had to wait for the table.
    pub misses: u64,
    /// Queries to the table.
    pub queries: u64,
    /// Requests that got an expired answer because the table was unavailable.
    pub stale: u64,
    /// Requests for which the table did not answer in time.
    pub late: u64,
    /// Requests rejected because too many keys were waiting.
    pub busy: u64,
    /// Requests for which the table was unavailable.
    pub down: u64,
    /// Requests for a key with more than one answer.
    pub two: u64,
    /// Requests for a key whose answer has an invalid length.
    pub length: u64,
    /// Single keys removed because they had changed.
    pub forgotten: u64,
    /// Removals of all keys.
    pub flushes: u64,
    /// Keys in the cache at present.
    pub keys: usize,
    /// Memory of the cache at present, in bytes.
    pub bytes: usize,
}

/// The keys to look up in a table.
pub(crate) struct LookupQueue {
    /// Closes when the last `Lookup` is dropped.
    pub(crate) keys: mpsc::Receiver<Box<[u8]>>,
    /// Takes the answers.
    pub(crate) cache: SharedCache,
    /// The time that a request waits. No query needs to take longer.
    pub(crate) within: Duration,
}

/// A source of answers, such as a database.
pub(crate) trait TableSource: Send + 'static {
    /// Answers keys from the queue until it closes. It runs on a separate thread, so it may block.
    fn serve(self, queue: LookupQueue) -> impl Future<Output = ()>;
}

/// A table with a cache. All clones share both.
#[derive(Clone, Debug)]
pub struct Lookup {
    name: Arc<str>,
    limits: LookupLimits,
    cache: SharedCache,
    key_sender: Sender<Box<[u8]>>,
    log_throttle: Arc<LogThrottle>,
}

impl Lookup {
    /// Starts the thread for queries. It ends with the last clone.
    pub(crate) fn start(
        name: &str,
        limits: LookupLimits,
        source: impl TableSource,
    ) -> io::Result<Self> {
        let (lookup, queue) = Self::with_queue(name, limits);
        let (runtime_sender, runtime_receiver) = std::sync::mpsc::sync_channel::<Runtime>(1);
        std::thread::Builder::new().name(format!("lookup {name}")).spawn(move || {
            // Without a runtime there is nothing to do, and the caller has the error.
            if let Ok(runtime) = runtime_receiver.recv() {
                LocalSet::new().block_on(&runtime, source.serve(queue));
            }
        })?;
        // The runtime is built after the thread has started, because an asynchronous caller must
        // not drop a runtime.
        drop(
            runtime_sender
                .send(tokio::runtime::Builder::new_current_thread().enable_all().build()?),
        );
        Ok(lookup)
    }

    /// Creates a lookup without a table, for checking a configuration.
    pub fn idle(name: &str, limits: LookupLimits) -> Self {
        Self::with_queue(name, limits).0
    }

    fn with_queue(name: &str, limits: LookupLimits) -> (Self, LookupQueue) {
        let (key_sender, keys) = mpsc::channel(QUEUE_CAPACITY);
        let cache = Arc::new(Mutex::new(Cache::new(limits)));
        let queue = LookupQueue { keys, cache: Arc::clone(&cache), within: limits.within };
        (Self { name: name.into(), limits, cache, key_sender, log_throttle: Arc::default() }, queue)
    }

    /// Returns the name of the lookup.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Translates a key.
    pub async fn find(&self, key: &[u8]) -> Result<Arc<[u8]>, LookupError> {
        self.find_since(key, None).await
    }

    /// Translates a key. With `since`, older answers do not count, even if the table is
    /// unavailable.
    pub async fn find_since(
        &self,
        key: &[u8],
        since: Option<Instant>,
    ) -> Result<Arc<[u8]>, LookupError> {
        match self.answer(key, since).await {
            Ok(answer) => answer.ok_or(LookupError::NotFound),
            Err(fault) => {
                let now = Instant::now();
                self.log_fault(&fault, now);
                lock(&self.cache).stale_or_fault(key, now, since, fault)
            }
        }
    }

    async fn answer(&self, key: &[u8], since: Option<Instant>) -> Result<Translation, LookupError> {
        let receiver = {
            let mut cache = lock(&self.cache);
            match cache.get(key, Instant::now(), since) {
                CacheResult::Hit(answer) => return Ok(answer),
                CacheResult::Failed(fault) => return Err(fault),
                CacheResult::Pending(receiver) => receiver,
                CacheResult::Miss(receiver) => match self.key_sender.try_send(key.into()) {
                    Ok(()) => receiver,
                    Err(error) => {
                        cache.cancel_query(key);
                        return Err(match error {
                            TrySendError::Full(_) => LookupError::QueueFull,
                            TrySendError::Closed(_) => thread_stopped(),
                        });
                    }
                },
            }
        };
        match timeout(self.limits.within, receiver).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(thread_stopped()),
            Err(_) => Err(LookupError::TimedOut),
        }
    }

    /// Logs a failure of the table. Clients get no details about it.
    fn log_fault(&self, fault: &LookupError, now: Instant) {
        if fault.is_outage() && self.log_throttle.is_due(now) {
            // The server's message may include bytes from a client.
            let error = fault.to_string();
            warn!(lookup = %self.name, error = %error.escape_debug(), "A lookup's table does not answer");
        }
    }

    /// Returns the cached translation without a query. With `since`, older answers do not count.
    pub fn cached(&self, key: &[u8], since: Option<Instant>) -> Result<Arc<[u8]>, LookupError> {
        match lock(&self.cache).fresh(key, Instant::now(), since) {
            Some(answer) => answer.ok_or(LookupError::NotFound),
            None => Err(LookupError::NotCached),
        }
    }

    /// Adds an answer as if the table had given it, for tests of a configuration. `None` is an
    /// unknown key.
    pub fn remember(&self, key: &[u8], answer: Option<&[u8]>) {
        lock(&self.cache).answer(key, Ok(answer.map(<[u8]>::to_vec)), Instant::now());
    }

    /// Removes one key, so the next request queries the table.
    pub fn forget(&self, key: &[u8]) {
        lock(&self.cache).forget(key);
    }

    /// Removes all keys, so the next requests query the table.
    pub fn flush(&self) {
        lock(&self.cache).flush();
    }

    /// Returns the statistics.
    pub fn stats(&self) -> LookupStats {
        lock(&self.cache).stats()
    }
}

fn thread_stopped() -> LookupError {
    LookupError::Unavailable("the lookup thread has stopped".to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Returns the test's answers, each when the test allows it.
    struct Slow {
        query_count: Arc<AtomicUsize>,
        answers: mpsc::UnboundedReceiver<TableAnswer>,
    }

    impl TableSource for Slow {
        async fn serve(mut self, mut queue: LookupQueue) {
            while let Some(key) = queue.keys.recv().await {
                lock(&queue.cache).begin_query(&key, Instant::now());
                loop {
                    self.query_count.fetch_add(1, Ordering::SeqCst);
                    let Some(found) = self.answers.recv().await else { return };
                    let is_complete = lock(&queue.cache).answer(&key, found, Instant::now());
                    if is_complete {
                        break;
                    }
                }
            }
        }
    }

    type Answers = mpsc::UnboundedSender<TableAnswer>;

    /// Returns limits under which no query times out and no answer expires.
    fn long_limits() -> LookupLimits {
        let long = Duration::from_secs(600);
        LookupLimits { within: long, ttl: long, negative_ttl: long, ..LookupLimits::default() }
    }

    fn slow(limits: LookupLimits) -> (Lookup, Answers, Arc<AtomicUsize>) {
        let (send, answers) = mpsc::unbounded_channel();
        let query_count = Arc::new(AtomicUsize::new(0));
        let table = Slow { query_count: Arc::clone(&query_count), answers };
        (Lookup::start("shops", limits, table).unwrap(), send, query_count)
    }

    #[tokio::test]
    async fn a_thousand_requests_for_one_name_ask_once() {
        let (lookup, answers, query_count) = slow(long_limits());
        let all = futures_util::future::join_all((0..1000).map(|_| lookup.find(b"a.org")));
        let (all, ()) = tokio::join!(all, async { answers.send(Ok(Some(b"7".to_vec()))).unwrap() });
        assert!(all.iter().all(|answer| answer.as_deref() == Ok(&b"7"[..])));
        assert_eq!(lookup.find(b"a.org").await.as_deref(), Ok(&b"7"[..]));
        assert_eq!(query_count.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn what_is_not_there_is_remembered_too_until_a_flush() {
        let (lookup, answers, query_count) = slow(long_limits());
        answers.send(Ok(None)).unwrap();
        assert_eq!(lookup.find(b"a").await, Err(LookupError::NotFound));
        assert_eq!(lookup.find(b"a").await, Err(LookupError::NotFound));
        assert_eq!(query_count.load(Ordering::SeqCst), 1);
        assert_eq!(lookup.cached(b"a", None), Err(LookupError::NotFound));
        lookup.flush();
        assert_eq!(lookup.cached(b"a", None), Err(LookupError::NotCached));
        answers.send(Ok(Some(b"1".to_vec()))).unwrap();
        assert_eq!(lookup.find(b"a").await.as_deref(), Ok(&b"1"[..]));
    }

    #[tokio::test]
    async fn a_table_that_hangs_holds_nobody_for_longer_than_is_set() {
        let (lookup, answers, query_count) =
            slow(LookupLimits { within: Duration::from_millis(20), ..LookupLimits::default() });
        assert_eq!(lookup.find(b"a").await, Err(LookupError::TimedOut));
        // The query still hangs, so later requests fail without waiting for it.
        assert_eq!(lookup.find(b"a").await, Err(LookupError::TimedOut));
        assert!(query_count.load(Ordering::SeqCst) <= 1);
        drop(answers);
    }

    #[tokio::test]
    async fn a_table_that_does_not_keep_up_is_not_asked_for_more() {
        let (lookup, answers, query_count) = slow(long_limits());
        // The table has one key, and the queue is full.
        let mut waiting = tokio::task::JoinSet::new();
        let mut enqueue = |n: usize| {
            let lookup = lookup.clone();
            waiting.spawn(async move { lookup.find(&n.to_be_bytes()).await });
        };
        enqueue(0);
        while query_count.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        (1..=QUEUE_CAPACITY).for_each(enqueue);
        while lookup.stats().misses <= QUEUE_CAPACITY as u64 {
            tokio::task::yield_now().await;
        }
        assert_eq!(lookup.find(b"one more").await, Err(LookupError::QueueFull));
        assert_eq!(lookup.stats().busy, 1);
        for _ in 0..=QUEUE_CAPACITY {
            answers.send(Ok(Some(b"1".to_vec()))).unwrap();
        }
        assert!(waiting.join_all().await.iter().all(Result::is_ok));
        answers.send(Ok(Some(b"2".to_vec()))).unwrap();
        assert!(lookup.find(b"one more").await.is_ok());
    }

    #[tokio::test]
    async fn an_answer_that_is_no_key_is_refused_and_not_kept() {
        let (lookup, answers, _) = slow(long_limits());
        for (answer, fault) in [
            (Ok(Some(Vec::new())), LookupError::BadLength(0)),
            (Ok(Some(vec![0; KEY_MAX_BYTES + 1])), LookupError::BadLength(KEY_MAX_BYTES + 1)),
            (Err(LookupError::TwoAnswers), LookupError::TwoAnswers),
        ] {
            let asked_at = Instant::now();
            answers.send(answer).unwrap();
            assert_eq!(lookup.find(b"a").await, Err(fault.clone()));
            // It is not queried again at once.
            let again = lock(&lookup.cache).get(b"a", asked_at, None);
            assert!(matches!(again, CacheResult::Failed(cached) if cached == fault));
            lookup.forget(b"a");
        }
        answers.send(Ok(Some(b"1".to_vec()))).unwrap();
        assert!(lookup.find(b"a").await.is_ok());
    }

    #[tokio::test]
    async fn an_old_answer_serves_while_the_table_is_down() {
        let (lookup, answers, _) = slow(LookupLimits { ttl: Duration::ZERO, ..long_limits() });
        let down = || Err(LookupError::Unavailable("gone".to_owned()));
        answers.send(Ok(Some(b"1".to_vec()))).unwrap();
        assert!(lookup.find(b"a").await.is_ok());
        answers.send(down()).unwrap();
        assert_eq!(lookup.find(b"a").await.as_deref(), Ok(&b"1"[..]));
        answers.send(down()).unwrap();
        assert!(matches!(lookup.find(b"b").await, Err(LookupError::Unavailable(_))));
        // The entry may have changed since it was cached.
        answers.send(down()).unwrap();
        assert!(matches!(
            lookup.find_since(b"a", Some(Instant::now())).await,
            Err(LookupError::Unavailable(_))
        ));
    }
}
