//! The state of each pause, shared by all workers: its end, the requests it holds and has held, and
//! earlier requests still in flight. The capacity for held requests is also here.
//!
//! The first worker that learns of a pause starts its clock for all of them. The pause ends by that
//! clock, even if no assigner can be reached to end it. Later updates of the same pause do not
//! restart it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::pause_flags::{AtEnd, Flags, Pause, PauseId, PauseOrder, PausePhase};
use mandoline_plumbing::lock::lock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::limits::ProxyLimits;
use crate::hold::capacity::HoldCapacity;
use crate::hold::service_holds::ServiceHolds;
use crate::metrics::stats::PauseStats;
use crate::own_responses::refusals::PauseRefusalReason;

/// The recent pauses, and the shared capacity for requests held by pauses or slice moves.
#[derive(Debug)]
pub(crate) struct PauseRegistry {
    workers: u64,
    limits: Mutex<ProxyLimits>,
    /// The capacity for all held requests.
    pub(crate) capacity: HoldCapacity,
    /// The holds that tasks have asked for.
    pub(crate) service_holds: ServiceHolds,
    pauses: Mutex<BTreeMap<PauseId, Arc<PauseState>>>,
    // The version of the flags that each worker has applied.
    versions: Mutex<Vec<Generation>>,
    changes: Arc<watch::Sender<()>>,
}

/// The state of one pause in this proxy.
#[derive(Debug)]
pub(crate) struct PauseState {
    pub(crate) id: PauseId,
    pub(crate) order: PauseOrder,
    pub(crate) until: Instant,
    release: Mutex<Option<PauseRelease>>,
    capacity: HoldCapacity,
    // The number of workers that apply the pause.
    in_force: AtomicU64,
    in_flight: AtomicU64,
    changes: Arc<watch::Sender<()>>,
    holds: AtomicU64,
    refused: AtomicU64,
    // Ended waits, by `WaitEnd`.
    ends: [AtomicU64; 4],
}

/// The release of the requests that a pause held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PauseRelease {
    pub(crate) began: Instant,
    pub(crate) over: Duration,
    pub(crate) at_end: AtEnd,
}

/// The end of a request's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    Released,
    Failed,
    TimedOut,
    ClientLeft,
}

impl PauseRegistry {
    pub(crate) fn new(workers: usize, limits: ProxyLimits) -> Self {
        Self {
            workers: workers as u64,
            limits: Mutex::new(limits),
            capacity: HoldCapacity::new(limits.held_requests, limits.held_bytes),
            service_holds: ServiceHolds::default(),
            pauses: Mutex::default(),
            versions: Mutex::default(),
            changes: Arc::default(),
        }
    }

    /// Registers a worker and returns its index.
    pub(crate) fn add_worker(&self) -> usize {
        let mut versions = lock(&self.versions);
        versions.push(Generation::ZERO);
        versions.len() - 1
    }

    /// Records the version of the flags that a worker has applied.
    pub(crate) fn set_worker_version(&self, worker: usize, version: Generation) {
        lock(&self.versions)[worker] = version;
        self.changes.send_replace(());
    }

    /// Returns the oldest version of the flags among all workers.
    pub(crate) fn version(&self) -> Generation {
        let versions = lock(&self.versions);
        if versions.len() as u64 != self.workers {
            return Generation::ZERO;
        }
        versions.iter().min().copied().unwrap_or(Generation::ZERO)
    }

    /// Returns a receiver for urgent changes: a new version, or a pause without earlier requests in
    /// flight.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Changes the limits. Existing pauses keep theirs.
    pub(crate) fn set_limits(&self, limits: ProxyLimits) {
        *lock(&self.limits) = limits;
        self.capacity.set_limits(limits.held_requests, limits.held_bytes);
    }

    /// Adds a pause, or updates its phase.
    pub(crate) fn upsert(&self, pause: &Pause) -> Arc<PauseState> {
        let limits = *lock(&self.limits);
        let mut pauses = lock(&self.pauses);
        let fresh = || Arc::new(PauseState::new(pause, limits, Arc::clone(&self.changes)));
        let state = pauses.entry(pause.id).or_insert_with(fresh);
        if let PausePhase::Releasing { over } = pause.phase {
            state.release(over);
        }
        Arc::clone(state)
    }

    /// Removes finished pauses that the flags do not list any more, except for the most recent
    /// ones.
    pub(crate) fn remove_old(&self, flags: &Flags) {
        let mut pauses = lock(&self.pauses);
        let is_over = |pause: &PauseState| {
            pause.in_force.load(Relaxed) == 0 && !flags.pauses.contains_key(&pause.id)
        };
        let over = pauses.values().filter(|pause| is_over(pause));
        let over: Vec<PauseId> = over.map(|pause| pause.id).collect();
        for id in &over[..over.len().saturating_sub(REMEMBERED)] {
            pauses.remove(id);
        }
    }

    /// Returns the statistics of each pause.
    pub(crate) fn stats(&self) -> Vec<PauseStats> {
        lock(&self.pauses).values().map(|pause| pause.stats(self.workers)).collect()
    }
}

impl PauseState {
    fn new(pause: &Pause, limits: ProxyLimits, changes: Arc<watch::Sender<()>>) -> Self {
        let now = Instant::now();
        Self {
            id: pause.id,
            order: pause.order.clone(),
            // An overflow would mean a pause without end, which does not exist.
            until: now.checked_add(pause.order.lasts).unwrap_or(now),
            release: Mutex::default(),
            capacity: HoldCapacity::new(limits.paused_requests, limits.paused_bytes),
            in_force: AtomicU64::default(),
            in_flight: AtomicU64::default(),
            changes,
            holds: AtomicU64::default(),
            refused: AtomicU64::default(),
            ends: Default::default(),
        }
    }

    /// Ends the pause, or changes the duration of a running release.
    fn release(&self, over: Duration) {
        let mut release = lock(&self.release);
        let stays = |known: PauseRelease| known.over == over || known.at_end == AtEnd::Fail;
        if !release.is_some_and(stays) {
            *release = Some(PauseRelease { began: Instant::now(), over, at_end: AtEnd::GoOn });
        }
    }

    /// Ends the pause as ordered for its timeout, unless it has ended already.
    pub(crate) fn expire(&self) -> PauseRelease {
        let PauseOrder { release_over: over, at_end, .. } = self.order;
        *lock(&self.release).get_or_insert_with(|| PauseRelease {
            began: Instant::now(),
            over,
            at_end,
        })
    }

    /// Returns the release once the pause has ended. Poll this, because the pause also ends by the
    /// clock.
    pub(crate) fn release_at(&self, now: Instant) -> Option<PauseRelease> {
        if now >= self.until { Some(self.expire()) } else { *lock(&self.release) }
    }

    /// Returns the longest remaining time until the last held request is released.
    pub(crate) fn time_left(&self) -> Duration {
        let end = match *lock(&self.release) {
            Some(release) => release.began.checked_add(release.over),
            None => self.until.checked_add(self.order.release_over),
        };
        end.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()))
    }

    /// Counts a worker that applies the pause.
    pub(crate) fn worker_applied(&self) {
        self.in_force.fetch_add(1, Relaxed);
    }

    /// Counts a worker that has finished with the pause.
    pub(crate) fn worker_finished(&self) {
        self.in_force.fetch_sub(1, Relaxed);
    }

    /// Counts a request that began before the pause and is in its scope.
    pub(crate) fn add_in_flight(&self) {
        self.in_flight.fetch_add(1, Relaxed);
    }

    /// Counts the end of such a request.
    pub(crate) fn remove_in_flight(&self) {
        if self.in_flight.fetch_sub(1, Relaxed) == 1 {
            self.changes.send_replace(());
        }
    }

    /// Reserves capacity for a request, if there is enough.
    pub(crate) fn enter(&self, bytes: usize) -> Result<(), PauseRefusalReason> {
        self.capacity.enter(bytes)?;
        self.holds.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Counts a request rejected because the capacity was exhausted.
    pub(crate) fn count_refused(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    /// Reserves more bytes for a held request, if there is enough capacity.
    pub(crate) fn grow(&self, more: usize) -> bool {
        self.capacity.grow(more)
    }

    /// Releases the capacity of a request, and counts the end of its wait.
    pub(crate) fn leave(&self, bytes: usize, end: WaitEnd) {
        self.capacity.leave(bytes);
        self.ends[end as usize].fetch_add(1, Relaxed);
    }

    fn stats(&self, workers: u64) -> PauseStats {
        let [released, failed, late, left] = self.ends.each_ref().map(|count| count.load(Relaxed));
        PauseStats {
            id: self.id,
            scope: self.order.scope.clone(),
            in_force: self.in_force.load(Relaxed) == workers,
            ended: self.release_at(Instant::now()).is_some(),
            lasts_yet: self.time_left(),
            in_flight: self.in_flight.load(Relaxed),
            held: self.capacity.requests() as u64,
            held_bytes: self.capacity.bytes() as u64,
            holds: self.holds.load(Relaxed),
            released,
            failed,
            late,
            left,
            refused: self.refused.load(Relaxed),
        }
    }
}

/// The number of finished pauses to report.
const REMEMBERED: usize = 32;
