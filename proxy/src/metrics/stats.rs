//! The statistics of a proxy: totals so far, and current values, added up over all workers.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline::Clerk;
use mandoline::gateways::GatewayStats;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::proxies::pause_flags::{PauseId, PauseScope};
use mandoline_plumbing::lock::lock;

use crate::lookup::LookupStats;
use crate::metrics::counters::{CounterId, Counters, EventCounts, RouteCounters, TaskCounterId};
use crate::output_counts::OutputStats;
use crate::request_record::RequestOutcome;
use crate::response_cache::ResponseCache;

/// The statistics of a proxy, added up over its workers: the counters, which are fields here, too,
/// and present values.
#[derive(Clone, Debug, Default)]
pub struct ProxyStats {
    /// The events so far.
    pub events: EventCounts,
    /// Requests in flight.
    pub in_flight: u64,
    /// Requests on hold.
    pub held: u64,
    /// The bytes of these requests: their heads, and the parts of their bodies read so far.
    pub held_bytes: u64,
    /// Client connections.
    pub connections: u64,
    /// Tunnels: connections that have switched to another protocol.
    pub tunnels: u64,
    /// The certificates of each listener with TLS.
    pub tls: Vec<TlsStats>,
    /// Failed attempts to fetch the keys of each auth method.
    pub key_fetch_failures: BTreeMap<Arc<str>, u64>,
    /// The tasks with requests in the last minutes.
    pub tasks: BTreeMap<SessionId, TaskStats>,
    /// The requests of each route.
    pub routes: BTreeMap<Arc<str>, RouteStats>,
    /// The recent pauses.
    pub pauses: Vec<PauseStats>,
    /// The statistics of each lookup.
    pub lookups: BTreeMap<Box<str>, LookupStats>,
    /// The requests sent to other regions through gateways.
    pub gateways: GatewayStats,
    pub(crate) jobs: Vec<JobStats>,
    pub(crate) pools: Vec<(JobName, Arc<PoolServers>)>,
    pub(crate) reloads: ReloadStats,
    /// The version of each document in force.
    pub(crate) documents: BTreeMap<Box<str>, u64>,
    pub(crate) rejected_documents: usize,
    pub(crate) cache: Option<ResponseCache>,
    pub(crate) log: Option<OutputStats>,
    pub(crate) traces: Option<OutputStats>,
}

impl Deref for ProxyStats {
    type Target = EventCounts;

    fn deref(&self) -> &EventCounts {
        &self.events
    }
}

/// The statistics of a pause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseStats {
    /// The ID of the pause.
    pub id: PauseId,
    /// The scope of the pause.
    pub scope: PauseScope,
    /// True if every worker applies the pause, so no request in its scope begins any more.
    pub in_force: bool,
    /// True if the pause has ended. Its requests may still be waiting for their release.
    pub ended: bool,
    /// The longest remaining time until the last held request is released.
    pub lasts_yet: Duration,
    /// Earlier requests in its scope, still in flight.
    pub in_flight: u64,
    /// Requests held at present.
    pub held: u64,
    /// The bytes of these requests at present: their heads, and the parts of their bodies read so
    /// far.
    pub held_bytes: u64,
    /// Requests held so far.
    pub holds: u64,
    /// Released requests.
    pub released: u64,
    /// Requests rejected at the end of the pause, because it was set to fail.
    pub failed: u64,
    /// Requests held up to the time limit.
    pub late: u64,
    /// Requests whose client disconnected.
    pub left: u64,
    /// Requests rejected because too many others were waiting.
    pub refused: u64,
}

/// The statistics of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteStats {
    /// Requests in flight at present.
    pub in_flight: u64,
    /// Finished requests by outcome and first digit of the status. 0 means that the client got no
    /// response.
    pub ended: BTreeMap<(RequestOutcome, u8), u64>,
    /// The total duration of the requests.
    pub duration: Duration,
    /// The total time spent waiting for tasks.
    pub upstream: Duration,
}

impl RouteStats {
    /// Returns the number of requests with this outcome.
    pub fn ended(&self, outcome: RequestOutcome) -> u64 {
        let these = self.ended.iter().filter(|((ended, _), _)| *ended == outcome);
        these.map(|(_, count)| count).sum()
    }
}

/// The statistics of one task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskStats {
    /// The task's address.
    pub address: Address,
    /// Requests sent to the task, including retries.
    pub tried: u64,
    /// Responses with a status other than 421 and 5xx.
    pub answered: u64,
    /// Requests that the task rejected because it does not own their key (421).
    pub misdirected: u64,
    /// Requests during the time when the task released their slice.
    pub releasing: u64,
    /// Requests that could not reach the task, lost their connection or got a 5xx.
    pub failed: u64,
}

/// The certificates of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsStats {
    /// The listener's address.
    pub address: String,
    /// The file of each certificate with its expiry time, in seconds since 1970.
    pub valid_until: Vec<(PathBuf, i64)>,
    /// The reloads of its files.
    pub reloads: ReloadStats,
}

/// The reloads of a configuration or of certificates so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReloadStats {
    /// The successful ones.
    pub taken: u64,
    /// The failed ones.
    pub refused: u64,
    /// True if the latest one failed, so that the old settings are in force.
    pub last_refused: bool,
}

impl ReloadStats {
    /// Counts a reload.
    pub(crate) fn count(&mut self, is_accepted: bool) {
        let count = if is_accepted { &mut self.taken } else { &mut self.refused };
        *count += 1;
        self.last_refused = !is_accepted;
    }
}

/// The servers of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolServers {
    /// The servers.
    pub servers: Vec<PoolServer>,
    /// True if requests go to all servers because hardly any is healthy.
    pub is_panic: bool,
}

/// One server of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolServer {
    /// The server's address.
    pub address: Address,
    /// The latest failure of its health checks; `None` if it is healthy or has no checks.
    pub fault: Option<String>,
}

impl PoolServers {
    /// Returns the number of healthy servers.
    pub fn healthy(&self) -> usize {
        self.servers.iter().filter(|server| server.fault.is_none()).count()
    }
}

/// The state of a job's clerk.
#[derive(Clone, Debug)]
pub(crate) struct JobStats {
    pub(crate) job: JobName,
    pub(crate) generation: Generation,
    /// The number of avoided tasks.
    pub(crate) avoided: usize,
    pub(crate) leaderless_seconds: u64,
}

impl JobStats {
    /// Reads the state of a clerk.
    pub(crate) fn of(clerk: &Clerk) -> Self {
        let generation = clerk.assignment().map_or(Generation::ZERO, |known| known.generation);
        Self {
            job: clerk.job().clone(),
            generation,
            avoided: clerk.avoided().len(),
            leaderless_seconds: clerk.leaderless_for().as_secs(),
        }
    }
}

/// The counters of all workers. Any thread can add them up at any time.
#[derive(Clone)]
pub struct CounterTotals {
    pub(super) workers: Arc<[Arc<Counters>]>,
    /// Reads the statistics that depend on the configuration in force.
    config_stats: Arc<dyn Fn() -> ProxyStats + Send + Sync>,
}

impl CounterTotals {
    pub(crate) fn new(
        workers: Arc<[Arc<Counters>]>,
        config_stats: impl Fn() -> ProxyStats + Send + Sync + 'static,
    ) -> Self {
        Self { workers, config_stats: Arc::new(config_stats) }
    }

    /// Adds up all statistics. Each value is correct, but two values may differ by a request in
    /// progress.
    pub fn stats(&self) -> ProxyStats {
        let events = EventCounts::read(|id| self.sum(id));
        let ended = events.answered + events.refused + events.failed + events.abandoned;
        let closed = events.connections_closed + events.connections_turned_away;
        let released =
            events.holds_released + events.holds_late + events.holds_left + events.holds_failed;
        ProxyStats {
            in_flight: events.requests.saturating_sub(ended),
            held: events.holds.saturating_sub(released),

            connections: events.connections_opened.saturating_sub(closed),
            tunnels: events.tunnels_opened.saturating_sub(events.tunnels_closed),

            tasks: self.tasks(),
            routes: self.routes(),
            events,
            ..(self.config_stats)()
        }
    }

    /// Returns true if every job in use has an assignment.
    pub(crate) fn has_all_assignments(&self) -> bool {
        (self.config_stats)().jobs.iter().all(|known| known.generation != Generation::ZERO)
    }

    pub(super) fn sum(&self, counter: CounterId) -> u64 {
        self.workers.iter().map(|worker| worker.cells.0[counter as usize].load(Relaxed)).sum()
    }

    fn tasks(&self) -> BTreeMap<SessionId, TaskStats> {
        let mut sums = BTreeMap::new();
        for worker in &*self.workers {
            for (session, (address, counters)) in &*lock(&worker.tasks) {
                let empty = || (address.clone(), [0; TaskCounterId::COUNT]);
                let (_, sum) = sums.entry(*session).or_insert_with(empty);
                sum.iter_mut().zip(&counters.cells).for_each(|(sum, n)| *sum += n.load(Relaxed));
            }
        }
        let stats = |(address, sum): (Address, [u64; TaskCounterId::COUNT])| {
            // In the order of `TaskCounterId`.
            let [tried, answered, misdirected, releasing, failed] = sum;
            TaskStats { address, tried, answered, misdirected, releasing, failed }
        };
        sums.into_iter().map(|(session, sum)| (session, stats(sum))).collect()
    }

    /// Returns the counters of each route, from all workers.
    pub(super) fn route_counters(&self) -> BTreeMap<Arc<str>, Vec<Arc<RouteCounters>>> {
        let mut all: BTreeMap<Arc<str>, Vec<Arc<RouteCounters>>> = BTreeMap::new();
        for worker in &*self.workers {
            for (name, counters) in &*lock(&worker.routes) {
                all.entry(Arc::clone(name)).or_default().push(Arc::clone(counters));
            }
        }
        all
    }

    /// Adds up counts that each worker has by name.
    pub(super) fn named<N: Clone + Ord>(
        &self,
        counts: impl Fn(&Counters) -> &Mutex<BTreeMap<N, u64>>,
    ) -> BTreeMap<N, u64> {
        let mut all = BTreeMap::new();
        for worker in &*self.workers {
            for (name, count) in &*lock(counts(worker)) {
                *all.entry(name.clone()).or_default() += count;
            }
        }
        all
    }

    fn routes(&self) -> BTreeMap<Arc<str>, RouteStats> {
        let sum = |workers: Vec<Arc<RouteCounters>>| {
            let mut stats = RouteStats::default();
            let mut begun = 0;
            let mut ended = 0;
            for counters in workers {
                // Read the ends before the beginnings, so the difference is never negative.
                for outcome in RequestOutcome::ALL {
                    for (class, cell) in counters.ended[outcome as usize].iter().enumerate() {
                        let count = cell.load(Relaxed);
                        if count > 0 {
                            *stats.ended.entry((outcome, class as u8)).or_default() += count;
                        }
                        ended += count;
                    }
                }
                begun += counters.begun.load(Relaxed);
                stats.duration += Duration::from_nanos(counters.durations.nanos.load(Relaxed));
                stats.upstream += Duration::from_nanos(counters.upstream.nanos.load(Relaxed));
            }
            RouteStats { in_flight: begun.saturating_sub(ended), ..stats }
        };
        self.route_counters().into_iter().map(|(name, workers)| (name, sum(workers))).collect()
    }
}
