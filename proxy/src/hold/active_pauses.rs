//! The pauses of one worker, and the loop to end them.
//!
//! A pause holds requests from the moment the worker learns of it. After its end it releases them,
//! and it is removed with the last one. The loop does not poll: it wakes for new flags, for the end
//! of a pause, and for the next step of a release.
//!
//! During a release, a new request joins the end of the queue and lets one more go from its front.
//! So the queue shrinks at the set rate under any load, and the tasks see their usual load plus
//! that rate. A new proxy counts the time of a pause from the start, unless it has the pause in its
//! cache.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::caller::ramp::Ramp;
use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::pause_flags::{AtEnd, Flags, Pause, PauseId, PausePhase};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use crate::hold::ended_pauses::EndedPauses;
use crate::hold::in_flight::{InFlightRequests, RequestFacts};
use crate::hold::pause_registry::{PauseRegistry, PauseRelease, PauseState};
use crate::hold::worker_queues::{BoundedQueue, ReleaseSignal, WorkerQueues};

/// The pauses of one worker.
pub(crate) struct ActivePauses {
    queues: Rc<WorkerQueues>,
    /// The requests past all pauses.
    pub(crate) in_flight: InFlightRequests,
    /// The finished pauses.
    pub(crate) ended: EndedPauses,
    flags: RefCell<watch::Receiver<Arc<Flags>>>,
    pauses: RefCell<Vec<Rc<ActivePause>>>,
    // True if there is any pause. Nearly every request reads only this cell.
    is_any: Cell<bool>,
    wakeup: Rc<Notify>,
    // The time at which the proxy stops and rejects all held requests.
    stops_at: Cell<Option<Instant>>,
}

/// A pause, until its last held request has gone.
pub(crate) struct ActivePause {
    pub(crate) state: Arc<PauseState>,
    /// The held requests.
    pub(crate) queue: BoundedQueue<()>,
    // The latest phase of the pause, and the version of the flags that reported it.
    phase: Cell<PausePhase>,
    flags_version: Cell<Generation>,
    // The release of the held requests, once the pause has ended.
    release: Cell<Option<PauseRelease>>,
}

impl ActivePauses {
    /// Returns the state that all workers share.
    pub(crate) fn registry(&self) -> &PauseRegistry {
        &self.queues.registry
    }

    pub(crate) fn new(queues: Rc<WorkerQueues>, flags: watch::Receiver<Arc<Flags>>) -> Self {
        Self {
            queues,
            in_flight: InFlightRequests::default(),
            ended: EndedPauses::default(),
            flags: RefCell::new(flags),
            pauses: RefCell::default(),
            is_any: Cell::new(false),
            wakeup: Rc::new(Notify::new()),
            stops_at: Cell::new(None),
        }
    }

    /// Switches to another source of flags.
    pub(crate) fn follow(&self, flags: watch::Receiver<Arc<Flags>>) {
        let is_same = self.flags.borrow().same_channel(&flags);
        if !is_same {
            *self.flags.borrow_mut() = flags;
            self.wakeup.notify_one();
        }
    }

    /// Rejects all requests that are still held at this time, because the proxy is stopping.
    pub(crate) fn stop_at(&self, then: Instant) {
        self.stops_at.set(Some(then));
        self.wakeup.notify_one();
    }

    /// Applies the flags, and ends pauses on time, for as long as the worker lives.
    pub(crate) async fn run(&self) {
        let mut flags = self.flags.borrow().clone();
        let mut is_source_open = true;
        let mut has_new_flags = true;
        loop {
            if std::mem::take(&mut has_new_flags) {
                let new_flags = Arc::clone(&flags.borrow_and_update());
                self.apply_flags(&new_flags);
            }
            let due = self.release_due(Instant::now());
            tokio::select! {
                // Without a source of flags, known pauses still end by the clock.
                changed = flags.changed(), if is_source_open => {
                    is_source_open = changed.is_ok();
                    has_new_flags = is_source_open;
                }
                () = self.wakeup.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
            let newest = self.flags.borrow();
            if !newest.same_channel(&flags) {
                flags = newest.clone();
                is_source_open = true;
                has_new_flags = true;
            }
        }
    }

    /// Begins new pauses, and updates the known ones.
    fn apply_flags(&self, flags: &Flags) {
        let mut pauses = self.pauses.borrow_mut();
        for pause in flags.pauses.values() {
            let state = self.queues.registry.upsert(pause);
            match pauses.iter().find(|active| active.state.id == pause.id) {
                Some(active) => active.update_phase(pause.phase, flags.version),
                None => match state.release_at(Instant::now()) {
                    // A pause that has ended here does not restart, even if the flags still list
                    // it.
                    Some(release) => {
                        self.ended.note(pause.id, &pause.order.scope, release.began);
                    }
                    None => pauses.push(Rc::new(self.begin_pause(state, pause, flags.version))),
                },
            }
        }
        // After a reload the flags come from another source, which may be empty or behind. So a
        // pause counts as removed only if the flags are newer than the ones that last listed it.
        let is_missing = |active: &&Rc<ActivePause>| {
            !flags.pauses.contains_key(&active.state.id)
                && flags.version > active.flags_version.get()
        };
        for active in pauses.iter().filter(is_missing) {
            match active.phase.get() {
                // The pause has reached its timeout by the leader's clock.
                PausePhase::Holding => {
                    active.state.expire();
                }
                // The release has finished by the leader's clock.
                PausePhase::Releasing { .. } => {
                    let now = self.queues.ramp_time(Instant::now());
                    active.queue.waiting.borrow_mut().set_ramp(Ramp::fastest(now));
                }
            }
        }
        self.is_any.set(!pauses.is_empty());
        let WorkerQueues { registry, worker, .. } = &*self.queues;
        registry.remove_old(flags);
        registry.set_worker_version(*worker, flags.version);
    }

    fn begin_pause(
        &self,
        state: Arc<PauseState>,
        pause: &Pause,
        flags_version: Generation,
    ) -> ActivePause {
        self.in_flight.count_for_pause(&pause.order.scope, &state);
        state.worker_applied();
        let lasts = state.until.saturating_duration_since(Instant::now());
        info!(pause = %pause.id, scope = %pause.order.scope, ?lasts, "Pause begins");
        let queues = Rc::clone(&self.queues);
        let wakeup = Rc::clone(&self.wakeup);
        ActivePause {
            queue: BoundedQueue::new(queues, Some(Arc::clone(&state)), wakeup),
            state,
            phase: Cell::new(pause.phase),
            flags_version: Cell::new(flags_version),
            release: Cell::default(),
        }
    }

    /// Ends due pauses, and releases the next requests. Returns the time of the next step, if there
    /// is one.
    fn release_due(&self, now: Instant) -> Option<Instant> {
        let mut pauses = self.pauses.borrow_mut();
        let stops_at = self.stops_at.get();
        let due = pauses.iter().filter_map(|active| match stops_at {
            Some(then) if then <= now => active.refuse_all(now, &self.queues),
            _ => active.release_due(now, self),
        });
        let due = due.chain(stops_at.filter(|then| now < *then)).min();
        pauses.retain(|active| {
            let is_over = active.is_releasing() && active.queue.waiting.borrow().is_empty();
            if is_over {
                active.state.worker_finished();
                info!(pause = %active.state.id, "Pause finished");
            }
            !is_over
        });
        self.is_any.set(!pauses.is_empty());
        due
    }

    /// Returns true while a pause is in force or still holds requests.
    pub(crate) const fn is_any(&self) -> bool {
        self.is_any.get()
    }

    /// Finds the oldest pause that covers a request, except for those where it has already waited.
    pub(crate) fn find_holding(
        &self,
        facts: &RequestFacts,
        waited_at: &[PauseId],
    ) -> Option<Rc<ActivePause>> {
        let pauses = self.pauses.borrow();
        let mut others = pauses
            .iter()
            .filter(|active| !waited_at.contains(&active.state.id) && !active.refuses_held());
        let holds = |active: &&Rc<ActivePause>| {
            facts.with_scope_view(|attributes| active.state.order.scope.covers(attributes))
        };
        others.find(holds).map(Rc::clone)
    }
}

impl ActivePause {
    /// Returns true once the pause has ended and releases its requests.
    pub(crate) const fn is_releasing(&self) -> bool {
        self.release.get().is_some()
    }

    /// Returns the time at which the pause ended, if it has.
    pub(crate) fn release_began(&self) -> Option<Instant> {
        self.release.get().map(|release| release.began)
    }

    /// Returns true if the pause has ended and rejects the requests that it held. It holds no new
    /// ones.
    pub(crate) fn refuses_held(&self) -> bool {
        self.release.get().is_some_and(|release| release.at_end == AtEnd::Fail)
    }

    fn update_phase(&self, phase: PausePhase, by: Generation) {
        self.phase.set(phase);
        self.flags_version.set(self.flags_version.get().max(by));
    }

    /// Rejects all held requests. Returns the time of the next step, if some remain.
    fn refuse_all(&self, now: Instant, queues: &WorkerQueues) -> Option<Instant> {
        self.queue.waiting.borrow_mut().set_ramp(Ramp::fastest(queues.ramp_time(now)));
        self.queue.release(now, ReleaseSignal::Fail, |_, ()| true)
    }

    /// Ends the pause if it is due, and releases the next requests. Returns the time of the next
    /// step, if there is one.
    fn release_due(&self, now: Instant, pauses: &ActivePauses) -> Option<Instant> {
        let Some(release) = self.state.release_at(now) else { return Some(self.state.until) };
        let (turn, over) = match release.at_end {
            AtEnd::GoOn => (ReleaseSignal::Go, release.over),
            AtEnd::Fail => (ReleaseSignal::Fail, Duration::ZERO),
        };
        if self.release.replace(Some(release)) != Some(release) {
            // The standard library's hasher is the one source of randomness that needs no
            // dependency.
            let waiting = self.queue.waiting.borrow().len();
            let seed = RandomState::new().hash_one(now);
            debug!(pause = %self.state.id, waiting, ?over, ?turn, seed, "Pause ends");
            self.queue.waiting.borrow_mut().set_ramp(Ramp::new(
                pauses.queues.ramp_time(now),
                waiting,
                over,
                seed,
            ));
            pauses.ended.note(self.state.id, &self.state.order.scope, release.began);
        }
        self.queue.release(now, turn, |_, ()| true)
    }
}
