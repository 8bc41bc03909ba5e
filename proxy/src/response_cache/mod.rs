//! The cache of responses. All workers share it, so a response is fetched once for the whole proxy.
//!
//! `mandoline_http_cache` has the rules of HTTP. This module has the memory: a limit for all
//! responses, and one request at a time for a response that is missing.

mod stored_response;
pub(crate) mod fetch;
mod purge;

use std::collections::HashMap;
use std::fmt;
use std::hash::RandomState;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use http::HeaderMap;
use mandoline_http_cache::stored_head::Arrival;
use mandoline_plumbing::lock::lock;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use tokio::time::Instant;

use crate::response_cache::fetch::PendingFetch;
use crate::response_cache::purge::SeenPurges;
pub(crate) use crate::response_cache::stored_response::StoredResponse;

/// The limits of the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimits {
    /// The memory for all responses.
    pub bytes: u64,
    /// The longest response. Longer ones are not stored.
    pub response_bytes: usize,
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self { bytes: 256 << 20, response_bytes: 8 << 20 }
    }
}

/// The responses in memory. Clones share them.
#[derive(Clone)]
pub struct ResponseCache(Arc<CacheState>);

struct CacheState {
    limits: CacheLimits,
    responses: Cache<CacheKey, Arc<CacheEntry>, EntryWeight, RandomState>,
    /// The most memory of an entry. The store cannot hold larger ones.
    entry_bytes: u64,
    invalidations: Mutex<Invalidations>,
    /// Held during a sweep for purged responses.
    sweep_lock: tokio::sync::Mutex<()>,
    /// The bytes of responses that are not complete yet.
    recorded_bytes: AtomicU64,
    /// The beginning of the steady clock.
    began: Instant,
}

/// The state that decides whether a response may still be stored. Its lock is held while a response
/// is stored or removed. So a change or a purge either comes before a response, which is then not
/// stored, or finds it in the cache.
#[derive(Default)]
struct Invalidations {
    /// The fetches under way. A change of the target ends them.
    fetches: HashMap<CacheKey, PendingFetch>,
    purges: SeenPurges,
}

/// The scheme, the host and the target of a request.
pub(crate) type CacheKey = Box<[u8]>;

/// The responses for one target.
struct CacheEntry {
    /// The latest first. They answer requests with different headers.
    variants: Vec<Arc<StoredResponse>>,
    /// Until then, nobody waits for the response to another request: the last one was for one
    /// client alone.
    pass_until: Duration,
    weight: u64,
}

/// Where the response to a request comes from.
#[derive(Clone, Copy)]
pub(crate) struct ResponseSource<'a> {
    /// The names of a route and a job, and an unusual spelling of the target. A task may not know
    /// that both spellings are one URL. Otherwise one client could have its 404 stored for all.
    pub(crate) names: [&'a str; 3],
    /// The route's key. A response belongs to that key unless it is public, so a request without a
    /// key shares only public responses.
    pub(crate) key: Option<KeyDigest>,
}

/// Stands for a route's key. The hash that routes a request would not do, because a user could
/// choose a name with the hash of another's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyDigest([u8; SHA256_OUTPUT_LEN]);

impl KeyDigest {
    pub(crate) fn of(group: &[u8], key: &[u8]) -> Self {
        let mut digest = Context::new(&SHA256);
        for part in [&group.len().to_ne_bytes(), group, key] {
            digest.update(part);
        }
        Self(digest.finish().as_ref().try_into().expect("this is the length of SHA-256"))
    }
}

/// The most responses for one target that differ by request headers.
const VARIANTS_MAX: usize = 32;
/// The memory of an entry and of a response beside key, headers and body, roughly.
const OVERHEAD_BYTES: u64 = 512;
/// The memory of an entry beside its longest response.
const ENTRY_SPARE_BYTES: u64 = 64 << 10;
/// The most shards of the store. Each has its own lock.
const SHARDS_MAX: u64 = 64;
/// How long requests for a target do not wait for each other after a response that cannot be
/// shared.
const PASS_FOR: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct EntryWeight;

impl Weighter<CacheKey, Arc<CacheEntry>> for EntryWeight {
    fn weight(&self, key: &CacheKey, entry: &Arc<CacheEntry>) -> u64 {
        OVERHEAD_BYTES + key.len() as u64 + entry.weight
    }
}

impl ResponseCache {
    /// Creates an empty cache.
    pub fn new(limits: CacheLimits) -> Self {
        // Each shard has a part of the memory, enough for a few of the longest responses. A body
        // counts twice.
        let longest = 2 * limits.response_bytes as u64 + ENTRY_SPARE_BYTES;
        let shards = (limits.bytes / (4 * longest)).clamp(1, SHARDS_MAX);
        let shards = 1 << shards.ilog2();
        // The number of entries is a hint for the size of the table.
        let entries = usize::try_from(limits.bytes / (16 << 10)).unwrap_or(usize::MAX);
        let options = OptionsBuilder::new()
            .estimated_items_capacity(entries.clamp(64, 1 << 20))
            .weight_capacity(limits.bytes)
            .shards(usize::try_from(shards).unwrap_or(1))
            .build()
            .expect("the number of entries and the memory are set");
        let hasher = RandomState::new();
        let lifecycle = DefaultLifecycle::default();
        Self(Arc::new(CacheState {
            limits,
            responses: Cache::with_options(options, EntryWeight, hasher, lifecycle),
            entry_bytes: limits.bytes / shards / 2,
            invalidations: Mutex::default(),
            sweep_lock: tokio::sync::Mutex::default(),
            recorded_bytes: AtomicU64::new(0),
            began: Instant::now(),
        }))
    }

    /// Returns true if both are the same cache.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the memory in use.
    pub fn bytes(&self) -> u64 {
        self.0.responses.weight()
    }

    /// Returns the number of targets with stored responses.
    pub fn entries(&self) -> usize {
        self.0.responses.len()
    }

    /// Returns true if a response of this length can be stored.
    pub(crate) fn can_store(&self, length: u64) -> bool {
        length <= self.0.limits.response_bytes as u64 && length <= self.0.entry_bytes / 2
    }

    /// Returns the time on the steady clock.
    pub(crate) fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    pub(crate) fn arrival(&self, sent: Instant) -> Arrival {
        Arrival { wall: SystemTime::now(), steady: self.now(), delay: sent.elapsed() }
    }

    /// Returns the response for a request, fresh or not, and whether requests for this target wait
    /// for each other.
    pub(crate) fn find(
        &self,
        key: &[u8],
        source: ResponseSource<'_>,
        request: &HeaderMap,
    ) -> (Option<Arc<StoredResponse>>, bool) {
        let Some(entry) = self.0.responses.get(key) else { return (None, true) };
        let found = entry.variants.iter().find(|stored| stored.matches(source, request));
        (found.cloned(), entry.pass_until <= self.now())
    }

    /// Notes that the newest response to a request cannot be shared.
    pub(crate) fn pass(&self, key: &[u8], source: ResponseSource<'_>, request: &HeaderMap) {
        self.replace(&self.invalidations(), key, source, request, None);
    }

    /// Replaces the response to a request, if the new one fits.
    fn replace(
        &self,
        invalidations: &Invalidations,
        key: &[u8],
        source: ResponseSource<'_>,
        request: &HeaderMap,
        newest: Option<Arc<StoredResponse>>,
    ) {
        let pass_until = if newest.is_some() { Duration::ZERO } else { self.now() + PASS_FOR };
        let known = self.0.responses.get(key);
        let others = known.iter().flat_map(|entry| &entry.variants).filter(|stored| {
            !stored.matches(source, request) && !invalidations.purges.is_purging(key, &stored.head)
        });
        let mut weight = 0;
        let mut variants = Vec::new();
        for stored in newest.into_iter().chain(others.cloned()).take(VARIANTS_MAX) {
            if weight + stored.weight() > self.0.entry_bytes {
                break;
            }
            weight += stored.weight();
            variants.push(stored);
        }
        self.0.responses.insert(key.into(), Arc::new(CacheEntry { variants, pass_until, weight }));
    }

    /// Forgets all responses for a target.
    pub(crate) fn remove(&self, key: &[u8]) {
        let mut invalidations = self.invalidations();
        // A response that is on its way may be older than the change.
        invalidations.fetches.remove(key);
        self.0.responses.remove(key);
    }

    fn invalidations(&self) -> MutexGuard<'_, Invalidations> {
        lock(&self.0.invalidations)
    }
}

impl fmt::Debug for ResponseCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseCache").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}
