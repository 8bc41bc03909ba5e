//! The choice among replicas on the request path: `core::replica_choice` with the counts of a
//! clerk.
//!
//! A clerk keeps one `TaskHealth` for each session of a task, over all assignments. The snapshot
//! refers to it, so a look-up of a task finds its counts at once. Counting touches only these
//! counts and takes no lock. After a failure the clerk compares all tasks, behind a lock, and
//! ejects outliers. A slice with one replica needs no choice, and its look-up does none of this.
//!
//! The clerk takes the less loaded of two replicas among the nearest. It asks a farther one only if
//! the near one has more than twice as many requests under way, and at least four more.
//!
//! The clerk ejects a task after five failures in a row. It also ejects a task whose success rate
//! over ten seconds is below 95 % and 1.9 standard deviations below the mean, if five tasks had a
//! hundred requests each. An ejection lasts 30 s, and 30 s longer each time, up to five minutes. At
//! most a third of the tasks are ejected at once, or one of two.
//!
//! With `report_offered`, the clerk tells the leader which tasks it avoids or cannot connect to.
//! The leader only shows that, because the task is alive, the callers may be wrong, and the other
//! replicas serve.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mandoline_core::caller::replica_choice::{
    AttemptCounts, CONSECUTIVE_FAILURES, Candidate, Ejection, Locality, Nearness, OTHERS_VALID_FOR,
    OthersInFlight, OutlierDetector, choose_replica,
};
use mandoline_core::model::task::{Capacity, SessionId, Task};
use mandoline_core::model::time::Time;
use mandoline_distributor::clock::TokioClock;
use mandoline_plumbing::lock::lock;
use tracing::warn;

/// The counts of a clerk for all tasks of its job, and the clerk's own zone and region.
pub(crate) struct TaskHealthTable {
    locality: Locality,
    clock: TokioClock,
    /// The tasks of the newest assignment, by session.
    known: Mutex<JudgedTasks>,
    /// The next comparison of all tasks. It comes sooner if a task reaches too many failures in a
    /// row.
    judge_at: AtomicU64,
}

#[derive(Default)]
struct JudgedTasks {
    task_health: BTreeMap<SessionId, Arc<TaskHealth>>,
    outliers: OutlierDetector,
}

/// The counts of a clerk for one task.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct TaskHealth {
    nearness: Nearness,
    capacity: Capacity,
    clock: TokioClock,
    /// True if the caller knows its own region.
    pub(crate) is_by_region: bool,
    table: Weak<TaskHealthTable>,
    in_flight: AtomicU32,
    consecutive_failures: AtomicU32,
    sent: AtomicU64,
    served: AtomicU64,
    failed: AtomicU64,
    /// The end of the ejection, in nanoseconds; zero if the task was never ejected.
    ejected_until: AtomicU64,
    /// Until when the clerk reports that it gets no connection, in nanoseconds.
    unreached_until: AtomicU64,
    others: OtherCallers,
}

/// The estimated requests of other callers at a task.
#[derive(Debug, Default)]
struct OtherCallers {
    /// The requests in flight, in thousandths.
    in_flight: AtomicU32,
    /// The end of that estimate, in nanoseconds.
    until: AtomicU64,
    estimate: Mutex<OthersInFlight>,
}

/// The least time between two comparisons of all tasks. Without it, a total outage would cause one
/// after each request.
const MIN_JUDGE_INTERVAL_NANOS: u64 = 50_000_000;
/// How long the clerk reports failed connections at least: as long as a first ejection.
const UNREACHED_FOR: Duration = Duration::from_secs(30);

impl TaskHealthTable {
    pub(crate) fn new(locality: Locality) -> Arc<Self> {
        let known = Mutex::default();
        let judge_at = AtomicU64::new(0);
        Arc::new(Self { locality, clock: TokioClock::start(), known, judge_at })
    }

    /// Returns the counts of these tasks, new ones for new tasks. Other tasks are forgotten.
    pub(crate) fn of(self: &Arc<Self>, tasks: &[Arc<Task>]) -> Box<[Arc<TaskHealth>]> {
        let mut known = lock(&self.known);
        let mut before = std::mem::take(&mut known.task_health);
        for task in tasks {
            let health = before.remove(&task.session);
            let health = health.unwrap_or_else(|| Arc::new(self.new_health(task)));
            known.task_health.insert(task.session, health);
        }
        known.task_health.values().map(Arc::clone).collect()
    }

    /// Returns the tasks to which connections have failed lately, in a run of failures.
    pub(crate) fn unreached(&self) -> Vec<SessionId> {
        let now = self.clock.now().as_nanos();
        let known = lock(&self.known);
        let tasks =
            known.task_health.iter().filter(|(_, it)| now < it.unreached_until.load(Relaxed));
        tasks.map(|(session, _)| *session).collect()
    }

    fn new_health(self: &Arc<Self>, task: &Task) -> TaskHealth {
        TaskHealth {
            nearness: self.locality.nearness(task),
            capacity: task.info.capacity,
            clock: self.clock,
            is_by_region: self.locality.region.is_some(),
            table: Arc::downgrade(self),
            in_flight: AtomicU32::new(0),
            consecutive_failures: AtomicU32::new(0),
            sent: AtomicU64::new(0),
            served: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            ejected_until: AtomicU64::new(0),
            unreached_until: AtomicU64::new(0),
            others: OtherCallers::default(),
        }
    }

    /// Lets the next call of `judge` run, however recent the last one was.
    fn make_judgement_due(&self) {
        self.judge_at.store(0, Relaxed);
    }

    /// Compares all tasks after a failure, and ejects outliers.
    fn judge(&self) {
        let now = self.clock.now();
        let nanos = now.as_nanos();
        let judge_at = self.judge_at.load(Relaxed);
        let next = nanos.saturating_add(MIN_JUDGE_INTERVAL_NANOS);
        // One thread at a time; the others leave it to that thread.
        if nanos < judge_at
            || self.judge_at.compare_exchange(judge_at, next, Relaxed, Relaxed).is_err()
        {
            return;
        }
        let mut known = lock(&self.known);
        let JudgedTasks { task_health, outliers } = &mut *known;
        let tallies =
            task_health.iter().map(|(session, health)| (*session, health.tally())).collect();
        for Ejection { session, until, reason: why } in outliers.judge(now, &tallies) {
            let Some(health) = task_health.get(&session) else { continue };
            health.ejected_until.store(until.as_nanos(), Relaxed);
            let pause = until.since(now);
            warn!(%session, ?why, ?pause, "A task is failing; avoiding it if there are other replicas");
        }
    }
}

impl TaskHealth {
    fn tally(&self) -> AttemptCounts {
        AttemptCounts {
            consecutive_failures: self.consecutive_failures.load(Relaxed),
            served: self.served.load(Relaxed),
            failed: self.failed.load(Relaxed),
        }
    }

    fn candidate(&self, now: Time) -> Candidate {
        Candidate {
            nearness: self.nearness,
            in_flight: self.in_flight.load(Relaxed),
            others: self.others.in_flight(now),
            capacity: self.capacity,
            is_ejected: self.is_ejected(now),
        }
    }

    fn is_ejected(&self, now: Time) -> bool {
        let until = self.ejected_until.load(Relaxed);
        until > 0 && now.as_nanos() < until
    }

    /// Returns the clerk's requests under way.
    pub(crate) fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }

    /// Returns true while callers avoid the task.
    pub(crate) fn is_avoided(&self) -> bool {
        self.ejected_until.load(Relaxed) > 0 && self.is_ejected(self.clock.now())
    }

    /// Chooses among replicas, given by their indexes in `task_health`. `turn` is a random number.
    pub(crate) fn choose(task_health: &[Arc<Self>], replicas: &[u32], turn: u32) -> u32 {
        let at = |nth: usize| &task_health[replicas[nth] as usize];
        let now = at(0).clock.now();
        // The first draw visits all replicas evenly. The second must not depend on it.
        let draws = [turn, mix(turn)];
        replicas[choose_replica(replicas.len(), |nth| at(nth).candidate(now), draws)]
    }

    fn record(&self, verdict: Verdict) {
        match verdict {
            Verdict::Served => {
                self.served.fetch_add(1, Relaxed);
                // Nearly always this is zero already, and no write is needed.
                if self.consecutive_failures.load(Relaxed) > 0 {
                    self.consecutive_failures.store(0, Relaxed);
                }
            }
            Verdict::Failed => {
                self.failed.fetch_add(1, Relaxed);
                let consecutive_failures =
                    self.consecutive_failures.fetch_add(1, Relaxed).saturating_add(1);
                let Some(table) = self.table.upgrade() else { return };
                if consecutive_failures == CONSECUTIVE_FAILURES {
                    table.make_judgement_due();
                }
                table.judge();
            }
        }
    }
}

impl OtherCallers {
    /// Returns the estimate while it is valid, else zero.
    fn in_flight(&self, now: Time) -> u32 {
        let others = self.in_flight.load(Relaxed);
        let holds = others > 0 && now.as_nanos() < self.until.load(Relaxed);
        if holds { others } else { 0 }
    }

    fn set(&self, in_flight: u32, now: Time) {
        self.in_flight.store(in_flight, Relaxed);
        self.until.store((now + OTHERS_VALID_FOR).as_nanos(), Relaxed);
    }
}

/// Mixes the bits of a number (the finalizer of MurmurHash3).
const fn mix(mut z: u32) -> u32 {
    z = (z ^ (z >> 16)).wrapping_mul(0x85EB_CA6B);
    z = (z ^ (z >> 13)).wrapping_mul(0xC2B2_AE35);
    z ^ (z >> 16)
}

/// The result of a request to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The task served the request, even if the caller dislikes the response.
    Served,
    /// The task was unreachable, broke off, was too late, or answered with a failure of its own
    /// (500).
    Failed,
}

/// A request in progress. The task counts as busier until this is dropped. See
/// [`crate::Target::begin`].
#[derive(Debug)]
pub struct Call {
    health: Arc<TaskHealth>,
    began: Time,
    // From this time on, a caller that gives up does so because the task is late.
    late_at: Option<Time>,
    is_finished: bool,
}

impl Call {
    pub(crate) fn begin(health: &Arc<TaskHealth>) -> Self {
        health.in_flight.fetch_add(1, Relaxed);
        health.sent.fetch_add(1, Relaxed);
        let began = health.clock.now();
        Self { health: Arc::clone(health), began, late_at: None, is_finished: false }
    }

    /// Sets the caller's timeout. A call that is dropped close to its timeout counts as failed.
    pub fn set_timeout(&mut self, limit: Duration) {
        // The caller may have started its timer a little earlier.
        self.late_at = Some(self.began + limit.mul_f64(0.9));
    }

    /// Records how many requests the task has served in all, from its response (`mandoline-load`).
    /// The difference to this caller's own requests is the load by others.
    pub fn record_served(&self, served: u64) {
        // If another thread is busy with this, skip the response: more will come.
        let Ok(mut estimate) = self.health.others.estimate.try_lock() else { return };
        let now = self.health.clock.now();
        let sent = self.health.sent.load(Relaxed);
        if let Some(others) = estimate.update(now, served, sent, now.since(self.began)) {
            self.health.others.set(others, now);
        }
    }

    /// Ends the call and records its result. Only drop the call if the result says nothing about
    /// the task: if the caller left, or if the task refused the request because of the key's owner.
    pub fn finish(mut self, verdict: Verdict) {
        self.is_finished = true;
        self.health.record(verdict);
    }

    /// Ends a call that got no connection to its task. It counts as [`Verdict::Failed`]. After
    /// several in a row, `mandoline check` names the link.
    pub fn finish_unreached(mut self) {
        self.is_finished = true;
        let health = &self.health;
        health.record(Verdict::Failed);
        if health.consecutive_failures.load(Relaxed) >= CONSECUTIVE_FAILURES {
            // The leader has to know the cause for as long as the ejection is reported.
            let until = (health.clock.now() + UNREACHED_FOR).as_nanos();
            health.unreached_until.store(until.max(health.ejected_until.load(Relaxed)), Relaxed);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.health.in_flight.fetch_sub(1, Relaxed);
        if !self.is_finished
            && self.late_at.is_some_and(|late_at| self.health.clock.now() >= late_at)
        {
            self.health.record(Verdict::Failed);
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::slice_map::SliceMap;
    use mandoline_core::model::task::TaskInfo;

    use super::*;
    use crate::clerk::Clerk;

    /// Returns a clerk for this number of tasks, all of them replicas of every slice.
    fn clerk(tasks: u64) -> Clerk {
        let generation = Generation { incarnation: 1, number: 1 };
        let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
        for id in 1..=tasks {
            let address = format!("127.0.0.1:{id}").parse().unwrap();
            let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, address);
            assignment.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
        }
        let replica = |id| Replica { session: SessionId(id), since: generation };
        let replicas: Replicas = (1..=tasks).map(replica).collect();
        assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        Clerk::frozen(Arc::new(assignment))
    }

    fn begin(clerk: &Clerk) -> (u64, Call) {
        let target = clerk.route_at(SliceKey(7)).unwrap();
        (target.session().0, target.begin())
    }

    /// Counts the calls that go to each task.
    fn sessions(clerk: &Clerk, calls: usize) -> BTreeMap<u64, usize> {
        let mut by_session = BTreeMap::new();
        for _ in 0..calls {
            *by_session.entry(begin(clerk).0).or_default() += 1;
        }
        by_session
    }

    #[test]
    fn what_is_under_way_counts_until_it_is_dropped() {
        let clerk = clerk(2);
        let calls: Vec<_> = (0..100).map(|_| begin(&clerk)).collect();
        assert_eq!(calls.iter().filter(|(session, _)| *session == 1).count(), 50);
        let (mut ones, twos): (Vec<_>, Vec<_>) = calls.into_iter().partition(|(s, _)| *s == 1);
        drop(twos);
        assert_eq!(sessions(&clerk, 50), [(2, 50)].into());
        ones.drain(..).for_each(|(_, call)| call.finish(Verdict::Served));
        assert_eq!(sessions(&clerk, 100).len(), 2);
    }

    /// Fails all calls to one task, until it has failed this often in a row.
    fn fail(clerk: &Clerk, which: u64, times: u32) {
        let mut failed = 0;
        while failed < times {
            let (session, call) = begin(clerk);
            if session == which {
                call.finish(Verdict::Failed);
                failed += 1;
            }
        }
    }

    #[test]
    fn a_task_that_fails_is_avoided_and_one_that_fails_now_and_then_is_not() {
        let clerk = clerk(3);
        fail(&clerk, 2, CONSECUTIVE_FAILURES - 1);
        loop {
            let (session, call) = begin(&clerk);
            call.finish(Verdict::Served);
            if session == 2 {
                break;
            }
        }
        fail(&clerk, 2, CONSECUTIVE_FAILURES - 1);
        assert!(clerk.avoided().is_empty());
        fail(&clerk, 2, 1);
        let avoided: Vec<_> = clerk.avoided().iter().map(|task| task.session.0).collect();
        assert_eq!(avoided, [2]);
        let by_session = sessions(&clerk, 300);
        assert_eq!(by_session.keys().copied().collect::<Vec<_>>(), [1, 3]);
        // At most one of three tasks is ejected, whatever their failures.
        fail(&clerk, 1, 9);
        fail(&clerk, 3, 9);
        assert_eq!(clerk.avoided().len(), 1);
    }

    #[test]
    fn the_only_task_is_asked_however_it_fails() {
        let clerk = clerk(1);
        fail(&clerk, 1, 20);
        assert!(clerk.avoided().is_empty());
        assert_eq!(sessions(&clerk, 9), [(1, 9)].into());
    }

    #[test]
    fn a_call_that_is_given_up_when_its_time_is_over_has_failed() {
        let clerk = clerk(2);
        let hangs = || {
            let (session, mut call) = begin(&clerk);
            call.set_timeout(if session == 1 { Duration::ZERO } else { Duration::from_secs(60) });
        };
        (0..100).for_each(|_| hangs());
        let avoided: Vec<_> = clerk.avoided().iter().map(|task| task.session.0).collect();
        assert_eq!(avoided, [1], "the other's callers left for reasons of their own");
    }

    #[test]
    fn choosing_and_counting_allocate_nothing() {
        let clerk = clerk(3);
        let mut router = clerk.router();
        let mut ask = |verdict| {
            let call = router.route_at(SliceKey(7)).unwrap().begin();
            call.record_served(1_000);
            call.finish(verdict);
        };
        // A thread allocates at its first call.
        ask(Verdict::Served);
        let counted = allocation_counter::measure(|| (0..1_000).for_each(|_| ask(Verdict::Served)));
        assert_eq!(counted.count_total, 0);
    }
}
