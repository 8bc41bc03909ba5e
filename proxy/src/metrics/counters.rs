//! The counters of each worker, with the name and help of each. Only the worker itself writes them,
//! so counting needs one load and one store and never blocks another core.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::task::{Address, SessionId};
use mandoline_plumbing::lock::lock;

use crate::request_record::{RequestOutcome, RequestRecord};

/// Defines the counters of the whole proxy: for each its [`CounterId`], its field in
/// [`EventCounts`], and the name of its metric. The comment on a counter is also its help on the
/// page `/metrics`.
macro_rules! counters {
    ($($(#[doc = $help:literal])+ $id:ident $field:ident = $name:literal;)*) => {
        /// The counters of the whole proxy.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum CounterId {
            $($(#[doc = $help])+ $id,)*
        }

        /// The name and help of each counter, by its ID.
        pub(super) const COUNTS: &[(CounterId, &str, &str)] =
            &[$((CounterId::$id, $name, concat!($($help),+).trim_ascii_start())),*];

        /// The sums of all counters over the workers. They only grow.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct EventCounts {
            $($(#[doc = $help])+ pub $field: u64,)*
        }

        impl EventCounts {
            pub(super) fn read(sum: impl Fn(CounterId) -> u64) -> Self {
                let mut sums = [0; COUNTS.len()];
                // Counters of ends are declared after those of the beginnings. Ends are read first,
                // so that no difference is negative.
                for (id, ..) in COUNTS.iter().rev() {
                    sums[*id as usize] = sum(*id);
                }
                Self { $($field: sums[CounterId::$id as usize],)* }
            }
        }
    };
}

counters! {
    /// Requests whose head arrived
    Requests requests = "mandoline_proxy_requests";
    /// Requests that a task answered completely, with a status below 500
    Answered answered = "mandoline_proxy_requests_answered";
    /// Requests that nobody could serve, such as those without a key
    Refused refused = "mandoline_proxy_requests_refused";
    /// Requests that ended with a 5xx or an incomplete response
    Failed failed = "mandoline_proxy_requests_failed";
    /// Requests whose client disconnected before the end
    Abandoned abandoned = "mandoline_proxy_requests_abandoned";
    /// Requests that the first task accepted
    FirstTryRight first_try_right = "mandoline_proxy_requests_first_try_right";
    /// Requests that were retried
    Retried retried = "mandoline_proxy_requests_retried";
    /// Requests for keys that no task serves
    Unserved unserved = "mandoline_proxy_requests_unserved";
    /// Requests sent to a task that does not own their key, because its owners were overloaded or
    /// unreachable
    Spilled spilled = "mandoline_proxy_requests_spilled";
    /// Client connections accepted
    ConnectionsOpened connections_opened = "mandoline_proxy_connections_opened";
    /// Client connections that have ended
    ConnectionsClosed connections_closed = "mandoline_proxy_connections_closed";
    /// Client connections rejected because of the limit
    ConnectionsTurnedAway connections_turned_away = "mandoline_proxy_connections_turned_away";
    /// Client connections that used HTTP/2
    Http2Connections http2_connections = "mandoline_proxy_connections_http2";
    /// Connections from trusted senders without a valid PROXY header in time
    ProxyHeaders proxy_headers_refused = "mandoline_proxy_proxy_headers_refused";
    /// TLS handshakes that failed, timed out or exceeded the limit
    TlsFailures tls_failures = "mandoline_proxy_tls_failures";
    /// HTTP/2 connections closed because the client caused work without making requests
    Floods floods = "mandoline_proxy_floods";
    /// Connections to tasks that were opened
    Connects connects = "mandoline_proxy_connects";
    /// Connections to tasks that could not be opened
    ConnectFailures connect_failures = "mandoline_proxy_connect_failures";
    /// Idle connections to tasks that were already closed at their next use
    Stale stale_connections = "mandoline_proxy_stale_connections";
    /// Request heads that were invalid, too large or too slow
    Malformed malformed = "mandoline_proxy_malformed_heads";
    /// Waits of requests, for a pause or a moving slice
    Holds holds = "mandoline_proxy_holds";
    /// Waits that ended because the slice had an owner again or the pause was over
    HoldsReleased holds_released = "mandoline_proxy_holds_released";
    /// Waits that reached the time limit
    HoldsLate holds_late = "mandoline_proxy_holds_late";
    /// Waits that ended because the client disconnected
    HoldsLeft holds_left = "mandoline_proxy_holds_left";
    /// Requests rejected because the queue of held requests was full
    HoldsRefused holds_refused = "mandoline_proxy_holds_refused";
    /// Waits that ended with 503 because the pause was set to fail
    HoldsFailed holds_failed = "mandoline_proxy_holds_failed";
    /// Request bodies rejected or cut off because they were too long
    LongBodies long_bodies = "mandoline_proxy_long_bodies";
    /// Requests rejected because their body stalled or arrived too slowly
    SlowBodies slow_bodies = "mandoline_proxy_slow_bodies";
    /// Request bodies that the proxy could not decompress to look for a key
    EncodedBodies encoded_bodies = "mandoline_proxy_encoded_bodies";
    /// Requests rejected because there was no memory left for bodies with keys
    KeyBodiesRefused key_bodies_refused = "mandoline_proxy_key_bodies_refused";
    /// Requests from trusted proxies with invalid forwarding headers
    BadChains bad_chains = "mandoline_proxy_bad_chains";
    /// Connections that switched to another protocol, such as WebSocket
    TunnelsOpened tunnels_opened = "mandoline_proxy_tunnels_opened";
    /// Tunnels that have ended
    TunnelsClosed tunnels_closed = "mandoline_proxy_tunnels_closed";
    /// Upgrades rejected because of the limit on tunnels
    TunnelsRefused tunnels_refused = "mandoline_proxy_tunnels_refused";
    /// Tunnels closed because they were idle for too long
    TunnelsSilent tunnels_silent = "mandoline_proxy_tunnels_silent";
    /// Tunnels closed because the proxy stopped
    TunnelsCut tunnels_cut = "mandoline_proxy_tunnels_cut";
    /// Tunnels closed because their key moved
    TunnelsMoved tunnels_moved = "mandoline_proxy_tunnels_moved";
    /// Bytes through tunnels from clients to tasks
    TunnelBytesUp tunnel_bytes_up = "mandoline_proxy_tunnel_bytes_up";
    /// Bytes through tunnels from tasks to clients
    TunnelBytesDown tunnel_bytes_down = "mandoline_proxy_tunnel_bytes_down";
    /// Requests that got a 500 because the script of their route failed
    ScriptFaults script_faults = "mandoline_proxy_script_faults";
    /// Requests rejected because they did not prove who sends them
    Unauthenticated unauthenticated = "mandoline_proxy_unauthenticated";
    /// Requests that got a 503 because nobody could check who sends them
    AuthUnavailable auth_unavailable = "mandoline_proxy_auth_unavailable";
    /// Requests with headers that only the proxy may set, which it removed
    ForgedHeaders forged_headers = "mandoline_proxy_forged_headers";
    /// Requests that the cache answered
    CacheHits cache_hits = "mandoline_proxy_cache_hits";
    /// Requests on routes with a cache that a task had to answer or confirm
    CacheMisses cache_misses = "mandoline_proxy_cache_misses";
    /// Requests that got a stale response because the task failed
    CacheStale cache_stale = "mandoline_proxy_cache_stale";
    /// Headers removed because they could change a response for all clients
    UnkeyedHeaders unkeyed_headers = "mandoline_proxy_cache_unkeyed_headers";
    /// Control headers of responses that were invalid, or that their route does not obey
    IgnoredControls control_headers_ignored = "mandoline_proxy_control_headers_ignored";
    /// Tokens of prompts, as model servers counted them
    LlmPromptTokens llm_prompt_tokens = "mandoline_proxy_llm_prompt_tokens";
    /// Tokens of prompts that model servers had in their caches
    LlmCachedTokens llm_cached_tokens = "mandoline_proxy_llm_cached_tokens";
    /// Tokens of the answers of model servers
    LlmOutputTokens llm_output_tokens = "mandoline_proxy_llm_output_tokens";
    /// Requests to model servers whose tokens were estimated, because no answer named them
    LlmWithoutUsage llm_requests_without_usage = "mandoline_proxy_llm_requests_without_usage";
    /// Metrics pages and load headers of model servers that were missing or absurd
    BadLoadReports llm_bad_load_reports = "mandoline_proxy_llm_bad_load_reports";
}

/// The counters of each task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskCounterId {
    Tried,
    Answered,
    Misdirected,
    Releasing,
    Failed,
}

impl TaskCounterId {
    pub(super) const COUNT: usize = Self::Failed as usize + 1;
}

/// The counters of one worker. Only that worker writes.
// The alignment keeps two workers' counters out of the same cache line, and out of the pair of
// lines that the prefetcher loads.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Counters {
    pub(super) cells: EventCells,
    pub(super) durations: Durations,
    pub(super) holds: Durations,
    pub(super) upstream: Durations,
    pub(super) tasks: Mutex<BTreeMap<SessionId, (Address, Arc<TaskCounters>)>>,
    pub(super) routes: Mutex<BTreeMap<Arc<str>, Arc<RouteCounters>>>,
    /// The requests that scripts have tagged, by tag.
    pub(super) tags: Mutex<BTreeMap<Box<str>, u64>>,
    /// The decisions of the shield, by rule or limit and by what it decided.
    pub(super) shield: Mutex<BTreeMap<(Arc<str>, &'static str), u64>>,
}

/// The events so far, by [`CounterId`].
#[derive(Debug)]
pub(super) struct EventCells(pub(super) [AtomicU64; COUNTS.len()]);

// Arrays of this length do not implement it.
impl Default for EventCells {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; COUNTS.len()])
    }
}

/// The counters of one worker for one route.
#[derive(Debug)]
pub(crate) struct RouteCounters {
    pub(crate) name: Arc<str>,
    pub(super) begun: AtomicU64,
    // By outcome, then by the first digit of the status. 0 means no status.
    pub(super) ended: [[AtomicU64; CLASSES.len()]; RequestOutcome::ALL.len()],
    pub(super) durations: Durations,
    pub(super) upstream: Durations,
}

/// The status classes by first digit. The first one is for requests without a response.
pub(super) const CLASSES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// A histogram of durations, and their sum.
#[derive(Debug, Default)]
pub(super) struct Durations {
    pub(super) buckets: [AtomicU64; BUCKETS + 1],
    pub(super) nanos: AtomicU64,
}

/// The counters of one worker for one task.
#[derive(Debug, Default)]
pub(crate) struct TaskCounters {
    pub(super) cells: [AtomicU64; TaskCounterId::COUNT],
}

/// The buckets double from 128 us, the proxy's own time, to 67 s, above the longest wait for a
/// response.
pub(super) const BUCKETS: usize = 20;
pub(super) const FIRST_BUCKET_NANOS: u64 = 128_000;

/// Returns the first bucket whose bound is not below the duration.
const fn bucket(nanos: u64) -> usize {
    let units = nanos.div_ceil(FIRST_BUCKET_NANOS);
    let doublings = (u64::BITS - units.saturating_sub(1).leading_zeros()) as usize;
    if doublings < BUCKETS { doublings } else { BUCKETS }
}

/// The most tags of a worker. Each is a time series in the store of the metrics.
const TAGS_MAX: usize = 100;

fn bump(cell: &AtomicU64, by: u64) {
    // There is only one writer, so no atomic read-modify-write is needed.
    cell.store(cell.load(Relaxed) + by, Relaxed);
}

impl Durations {
    fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        bump(&self.buckets[bucket(nanos)], 1);
        bump(&self.nanos, nanos);
    }
}

impl Counters {
    pub(crate) fn count(&self, counter: CounterId) {
        self.add(counter, 1);
    }

    pub(crate) fn add(&self, counter: CounterId, by: u64) {
        bump(&self.cells.0[counter as usize], by);
    }

    /// Returns the counters of a task, and creates them if needed. This takes a lock, so callers
    /// keep the result.
    pub(crate) fn task(&self, session: SessionId, address: &Address) -> Arc<TaskCounters> {
        let mut tasks = lock(&self.tasks);
        let fresh = || (address.clone(), Arc::default());
        Arc::clone(&tasks.entry(session).or_insert_with(fresh).1)
    }

    /// Removes the counters of a lost task. Otherwise the list would grow forever.
    pub(crate) fn forget(&self, session: SessionId) {
        lock(&self.tasks).remove(&session);
    }

    /// Returns the counters of a route, and creates them if needed. This takes a lock, so callers
    /// keep the result.
    pub(crate) fn route(&self, name: &str) -> Arc<RouteCounters> {
        let mut routes = lock(&self.routes);
        if let Some(known) = routes.get(name) {
            return Arc::clone(known);
        }
        let fresh = Arc::new(RouteCounters::new(name));
        routes.insert(Arc::clone(&fresh.name), Arc::clone(&fresh));
        fresh
    }

    /// Removes the counters of deleted routes. Otherwise the list would grow with each reload.
    pub(crate) fn keep_routes<'a>(&self, names: impl Iterator<Item = &'a str> + Clone) {
        let mut routes = lock(&self.routes);
        routes.retain(|name, _| names.clone().any(|current| *current == **name));
    }

    /// Counts a request under a tag. Beyond `TAGS_MAX` all new tags count as `other`.
    pub(crate) fn tag(&self, tag: &str) {
        let mut tags = lock(&self.tags);
        if let Some(count) = tags.get_mut(tag) {
            *count += 1;
            return;
        }
        let tag = if tags.len() < TAGS_MAX { tag } else { "other" };
        *tags.entry(tag.into()).or_default() += 1;
    }

    /// Counts a decision of a rule or a limit.
    pub(crate) fn shield(&self, name: &Arc<str>, decision: &'static str) {
        let mut decisions = lock(&self.shield);
        *decisions.entry((Arc::clone(name), decision)).or_default() += 1;
    }

    pub(crate) fn record(&self, record: &RequestRecord, route: Option<&RouteCounters>) {
        self.count(match record.outcome {
            RequestOutcome::Answered => CounterId::Answered,
            RequestOutcome::Refused => CounterId::Refused,
            RequestOutcome::Failed => CounterId::Failed,
            RequestOutcome::Abandoned => CounterId::Abandoned,
        });
        if record.first_try_right {
            self.count(CounterId::FirstTryRight);
        }
        if record.retried() {
            self.count(CounterId::Retried);
        }
        self.durations.record(record.duration);
        if record.tries > 0 {
            self.upstream.record(record.upstream);
        }
        if let Some(route) = route {
            route.record(record);
        }
    }

    /// Counts the end of a hold, and its duration.
    pub(crate) fn hold_ended(&self, outcome: CounterId, after: Duration) {
        self.count(outcome);
        self.holds.record(after);
    }
}

impl RouteCounters {
    fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            begun: AtomicU64::new(0),
            ended: Default::default(),
            durations: Durations::default(),
            upstream: Durations::default(),
        }
    }

    /// Counts a new request.
    pub(crate) fn count_request(&self) {
        bump(&self.begun, 1);
    }

    fn record(&self, record: &RequestRecord) {
        let class = usize::from(record.status.unwrap_or_default() / 100).min(CLASSES.len() - 1);
        bump(&self.ended[record.outcome as usize][class], 1);
        self.durations.record(record.duration);
        if record.tries > 0 {
            self.upstream.record(record.upstream);
        }
    }
}

impl TaskCounters {
    pub(crate) fn count(&self, counter: TaskCounterId) {
        bump(&self.cells[counter as usize], 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_is_listed_where_it_is_counted() {
        for (index, (counter, ..)) in COUNTS.iter().enumerate() {
            assert_eq!(*counter as usize, index, "{counter:?}");
        }
    }

    #[test]
    fn tags_without_end_count_as_other() {
        let counters = Counters::default();
        for n in 0..TAGS_MAX + 5 {
            counters.tag(&format!("user {n}"));
        }
        counters.tag("user 1");
        let tags = counters.tags.lock().unwrap();
        assert_eq!((tags.len(), tags["other"], tags["user 1"]), (TAGS_MAX + 1, 5, 2));
    }

    #[test]
    fn durations_fall_into_the_first_bucket_that_holds_them() {
        assert_eq!((bucket(0), bucket(FIRST_BUCKET_NANOS)), (0, 0));
        for n in 1..BUCKETS {
            let bound = FIRST_BUCKET_NANOS << n;
            assert_eq!((bucket(bound), bucket(bound + 1)), (n, n + 1));
        }
        assert_eq!(bucket(u64::MAX), BUCKETS);
    }
}
