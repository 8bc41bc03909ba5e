//! Request coalescing: if a response is missing, one request fetches it and the others wait.
//!
//! The fetching request holds the *lead*. A *recording* copies the response into the cache while it
//! streams to that request's client.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::response_cache::{CacheKey, Invalidations, ResponseCache, StoredResponse};

/// The longest wait for the responses to other requests. Then a request goes to the task itself.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(5);

/// The right to fetch a response for all others. If it is dropped before `end` is called, another
/// request gets it.
pub(crate) struct FetchLead {
    pub(super) cache: ResponseCache,
    pub(crate) key: CacheKey,
    has_ended: watch::Sender<bool>,
    /// The number of purges before the fetch.
    purges: u64,
}

/// A fetch that others wait for.
pub(super) struct PendingFetch {
    /// True once the fetch has ended. If the sender is dropped earlier, the fetch was aborted.
    has_ended: watch::Receiver<bool>,
    began: Instant,
}

impl ResponseCache {
    /// Lets a request fetch a response. If another one does, returns a receiver that signals the
    /// end of that fetch.
    pub(crate) fn begin_fetch(&self, key: &[u8]) -> Result<FetchLead, watch::Receiver<bool>> {
        let Invalidations { fetches, purges } = &mut *self.invalidations();
        // The client of an older fetch may read slowly, and the others must not wait for that.
        if let Some(fetch) = fetches.get(key).filter(|fetch| fetch.began.elapsed() < WAIT_MAX) {
            return Err(fetch.has_ended.clone());
        }
        let (sender, has_ended) = watch::channel(false);
        fetches.insert(key.into(), PendingFetch { has_ended, began: Instant::now() });
        let cache = self.clone();
        let key = key.into();
        let purges = purges.count();
        Ok(FetchLead { cache, key, has_ended: sender, purges })
    }
}

impl FetchLead {
    /// Stores the response. Returns false if another fetch has replaced this one, or the target was
    /// changed or purged since it began.
    pub(crate) fn store(&self, request: &HeaderMap, response: &Arc<StoredResponse>) -> bool {
        let invalidations = self.cache.invalidations();
        let is_current = self.is_registered(&invalidations)
            && !invalidations.purges.has_purged_since(self.purges, &self.key, &response.head);
        if is_current {
            let source = response.source();
            let newest = Some(Arc::clone(response));
            self.cache.replace(&invalidations, &self.key, source, request, newest);
        }
        is_current
    }

    /// Returns false if another fetch has replaced this one, or the target was changed.
    fn is_registered(&self, invalidations: &Invalidations) -> bool {
        let fetch = invalidations.fetches.get(&self.key);
        fetch.is_some_and(|fetch| fetch.has_ended.same_channel(&self.has_ended.subscribe()))
    }

    /// Wakes the waiting requests. Without a response in the cache, they ask the task themselves.
    pub(crate) fn end(&self) {
        self.has_ended.send_replace(true);
    }
}

impl Drop for FetchLead {
    fn drop(&mut self) {
        let mut invalidations = self.cache.invalidations();
        if self.is_registered(&invalidations) {
            invalidations.fetches.remove(&self.key);
        }
    }
}

/// Waits for a fetch. Returns true if it was aborted, so that another request can take the lead.
pub(crate) async fn was_aborted(mut fetch: watch::Receiver<bool>, deadline: Instant) -> bool {
    let ended = fetch.wait_for(|has_ended| *has_ended);
    matches!(timeout_at(deadline, ended).await, Ok(Err(_)))
}

/// Collects the body of a response. If it is dropped before the end, nothing is stored.
pub(crate) struct Recording {
    lead: FetchLead,
    /// The headers of the client's request.
    request: HeaderMap,
    /// The response without its body.
    response: StoredResponse,
    body: Vec<u8>,
    recorded: RecordedBytes,
}

/// Bytes that count against the memory for all recordings.
struct RecordedBytes {
    cache: ResponseCache,
    count: u64,
}

impl Drop for RecordedBytes {
    fn drop(&mut self) {
        self.cache.0.recorded_bytes.fetch_sub(self.count, Relaxed);
    }
}

impl Recording {
    /// Begins with the head of a response.
    pub(crate) fn new(lead: FetchLead, request: HeaderMap, response: StoredResponse) -> Self {
        let recorded = RecordedBytes { cache: lead.cache.clone(), count: 0 };
        Self { lead, request, response, body: Vec::new(), recorded }
    }

    /// Adds a piece of the body. Returns false if the response cannot be stored.
    pub(crate) fn add(&mut self, piece: &[u8]) -> bool {
        let Self { lead, request, response, body, recorded } = self;
        let cache = &lead.cache;
        let bytes = piece.len() as u64;
        if body.len() + piece.len() > cache.0.limits.response_bytes {
            cache.pass(&lead.key, response.source(), request);
            lead.end();
            return false;
        }
        // The piece may be a part of a large buffer, so it is copied.
        body.extend_from_slice(piece);
        recorded.count += bytes;
        // All recordings together take no more than the cache.
        let is_within_budget =
            cache.0.recorded_bytes.fetch_add(bytes, Relaxed) + bytes <= cache.0.limits.bytes;
        if !is_within_budget {
            lead.end();
        }
        is_within_budget
    }

    /// Stores the response, which is complete.
    pub(crate) fn finish(self) {
        let Self { lead, request, response, mut body, .. } = self;
        body.shrink_to_fit();
        // If the response is not stored, a waiting request takes the lead.
        if lead.store(&request, &Arc::new(response.with_body(body.into()))) {
            lead.end();
        }
    }
}
