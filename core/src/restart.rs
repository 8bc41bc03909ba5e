//! Tracks tasks that stop and come back. Answers three questions: is a rollout in progress, which
//! tasks have restarted in it, and may another task restart now?
//!
//! **Rollouts.** A rollout begins when a task drains, or when a task with another revision
//! registers. Until it is over, load is not evened out, because slices moved now would move again
//! when their task restarts.
//!
//! A restarted task stays empty and is the first to get slices from the next leaving one. So each
//! slice moves once; only those of the first task move twice. The last task is filled after the
//! rollout. In a rollout of 20 tasks, 1.10 of all load moves, and the least possible is 1.05. But
//! until a job has its first load report, moves count as free, so the leader evens the keys out
//! after each step.
//!
//! The end of a rollout is guessed from the time without any change. That is three rounds if no
//! task is away, and `STALLED_AFTER` if one is away or revisions differ. An endless rollout, such
//! as one of a crashing revision, holds load back for `HOLDS_AT_MOST`. If many tasks are lost
//! meanwhile, as with a zone, it holds nothing back from then on. These tasks return empty, and a
//! slow rollout would not fill them.
//!
//! **Permission to restart.** A task may restart unless more tasks than the spec allows would then
//! be unavailable. A task is unavailable if it is draining, not back yet or not connected, or if it
//! has permission but is still there.
//!
//! All times are soft state. A new leader starts as if a rollout had just begun and missing tasks
//! had just left. It refuses restarts until all permissions of its predecessor have been used or
//! have expired.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::name::TaskName;
use crate::slice::Slice;
use crate::spec::{Consistency, JobSpec};
use crate::state::Job;
use crate::task::{SessionId, TaskPhase};
use crate::time::Time;

/// How many rounds a restarted task stays empty in case another one leaves. Rolling restarts wait
/// for each task to be ready. That is usually probed every ten seconds, as often as load is
/// balanced.
const REST_ROUNDS: u32 = 3;
/// The maximum of that time, for jobs with long rounds.
const REST_MAX: Duration = Duration::from_secs(60);
/// How long a rollout may stand still before load is evened out again. Images must be fetched and
/// tasks may start slowly. But a canary that stays beside the old revision for days must not hold
/// load back.
const STALLED_AFTER: Duration = Duration::from_secs(300);
/// How long a rollout can hold load back in total.
const HOLDS_AT_MOST: Duration = Duration::from_secs(3_600);
/// A rollout stops holding load back once one task in this many is lost. The others then have a
/// ninth more load.
const MANY_LOST_ONE_IN: usize = 10;
/// Fewer lost tasks can be chance, or a step of a rollout without drains.
const MANY_LOST_MIN: usize = 4;
/// How long to wait for a task to come back. After that it counts as removed.
const AWAY_FOR: Duration = Duration::from_secs(120);
/// How long a permission to restart is valid. The task is expected to stop soon, because the same
/// script that stops it asks for the permission.
const PERMITTED_FOR: Duration = Duration::from_secs(10);
/// When to propose the end of a grace period again, if the proposal has failed.
const FORGET_AGAIN: Duration = Duration::from_millis(100);
/// How many tasks to name in a refusal.
const NAMED_MAX: usize = 5;

/// The leader's record of a job's restarts.
#[derive(Clone, Debug, Default)]
pub struct Restarts {
    /// The tasks at the last update.
    known_tasks: BTreeMap<TaskName, KnownTask>,
    /// Tasks that left and are not back.
    away: BTreeMap<TaskName, Absence>,
    /// Tasks that have just joined in nobody's place, each with its time. Each replaces the next
    /// task that drains.
    spares: BTreeMap<TaskName, Time>,
    /// Tasks that may restart but are still there, each with the end of its permission.
    permitted: BTreeMap<TaskName, (SessionId, Time)>,
    /// Reserved slices by task, each with the end of the grace period.
    graces: BTreeMap<TaskName, (SessionId, Time)>,
    rollout: Option<Rollout>,
    /// Whether there are signs of a rollout: a leaving task, two revisions, or reserved slices.
    in_progress: bool,
    /// How long to wait after the last restart.
    rest: Duration,
    /// Until when permissions of the previous leader may still be in use.
    unknown_until: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownTask {
    session: SessionId,
    leaves: bool,
    revision: String,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Time,
    cause: AbsenceCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AbsenceCause {
    /// The task drained, so it is probably part of a rollout.
    Drain,
    /// The task drained after another one had joined, or was overtaken. It is probably not coming
    /// back.
    Replaced,
    /// This leader saw the task end without a drain, and without a grace period.
    Loss,
    /// The cause is unknown, or does not matter.
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Rollout {
    began: Time,
    /// The newest session when the rollout began.
    before: SessionId,
    stepped: Time,
    has_lost_many: bool,
}

/// Why a task may not restart now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartDenied {
    /// The limit of unavailable tasks is reached.
    #[error("{limit} may be unavailable at once, and {} (`max_unavailable` in the job's spec)", listed(.others))]
    Others {
        /// The number of tasks that may be unavailable.
        limit: usize,
        /// The other unavailable tasks.
        others: Vec<(TaskName, Unavailability)>,
    },
    /// No other task could take the slices of an exclusive or replicated job.
    #[error("no other task could take its slices: add one first, or wait until one is back")]
    Alone,
    /// All other replicas of one of its slices are unavailable.
    #[error("no other available task serves {0}: wait until its other replicas are back")]
    LastReplica(Slice),
    /// The leader is new and does not know the permissions of its predecessor.
    #[error(
        "the leader is new and does not know yet which tasks are about to restart: ask again in {0:?}"
    )]
    Unknown(Duration),
}

named_enum! {
    /// Why a task is unavailable.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Unavailability {
        /// It is draining.
        Leaves = "is draining",
        /// It has permission to restart, and is still there.
        Permitted = "was told that it may restart",
        /// It has left and is not back.
        Away = "is not back yet",
        /// It is not connected. Its session may be about to end, or a brake holds.
        Silent = "is not connected",
    }
}

/// Names the first tasks that are unavailable, and counts the others.
fn listed(tasks: &[(TaskName, Unavailability)]) -> String {
    let named = tasks.iter().take(NAMED_MAX).map(|(name, how)| format!("{name} {how}"));
    let named = named.collect::<Vec<_>>().join(", ");
    match tasks.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl Restarts {
    /// Starts with the current tasks of a job.
    pub fn new(now: Time, job: &Job) -> Self {
        let has_tasks = !job.assignment.tasks.is_empty();
        let unknown_until = has_tasks.then_some(now + PERMITTED_FOR);
        let mut restarts = Self { unknown_until, ..Self::default() };
        restarts.sync(now, job);
        restarts.spares.clear();
        let just_gone = Absence { since: now, cause: AbsenceCause::Other };
        restarts.away = job.departed.iter().map(|name| (name.clone(), just_gone)).collect();
        restarts
    }

    /// Updates the tasks after a change of the job.
    pub fn sync(&mut self, now: Time, job: &Job) {
        self.rest = rest(&job.spec);
        self.expire(now);
        let tasks: BTreeMap<TaskName, KnownTask> = job
            .assignment
            .tasks
            .values()
            .map(|task| {
                let leaves = task.phase == TaskPhase::Draining;
                let revision = task.info.revision.clone();
                (task.info.name.clone(), KnownTask { session: task.session, leaves, revision })
            })
            .collect();
        self.sync_graces(now, job);
        if tasks == self.known_tasks {
            return;
        }
        let newest =
            |tasks: &BTreeMap<TaskName, KnownTask>| tasks.values().map(|seen| seen.session).max();
        let before = newest(&self.known_tasks).or_else(|| newest(&tasks)).unwrap_or(SessionId(0));
        let seen = std::mem::replace(&mut self.known_tasks, tasks);
        self.note_overtaken(now, &seen);
        self.note_arrivals(now, &seen);
        self.note_departures(now, seen, job);
        let tasks = &self.known_tasks;
        self.permitted.retain(|name, (session, _)| {
            tasks.get(name).is_some_and(|seen| seen.session == *session && !seen.leaves)
        });
        self.update_rollout(now, before, !job.reserved.is_empty());
    }

    /// Stops waiting for drained tasks, once a task that left after them is back. The rollout has
    /// gone on without them, so they were probably removed.
    fn note_overtaken(&mut self, now: Time, before: &BTreeMap<TaskName, KnownTask>) {
        let left = self.known_tasks.iter().filter_map(|(name, task)| match before.get(name) {
            Some(known) => (known.session != task.session).then_some(now),
            None => self.away.get(name).map(|away| away.since),
        });
        let Some(latest) = left.max() else { return };
        for (name, away) in &mut self.away {
            let is_overtaken = away.since < latest && !self.known_tasks.contains_key(name);
            if is_overtaken && away.cause == AbsenceCause::Drain {
                away.cause = AbsenceCause::Replaced;
            }
        }
    }

    /// Ends one absence for each task that has joined.
    fn note_arrivals(&mut self, now: Time, before: &BTreeMap<TaskName, KnownTask>) {
        let is_replaced = |away: &Absence| away.cause == AbsenceCause::Replaced;
        for name in self.known_tasks.keys().filter(|name| !before.contains_key(*name)) {
            // If task names are random, as in a Kubernetes Deployment, a new task counts as the
            // return of the one that has been away longest.
            let longest = self.away.iter().min_by_key(|(_, away)| (is_replaced(away), away.since));
            let same = self.away.get_key_value(name);
            let stands_for = same.or(longest).map(|(name, _)| name.clone());
            let ended = stands_for.and_then(|name| self.away.remove(&name));
            if ended.as_ref().is_none_or(is_replaced) {
                self.spares.insert(name.clone(), now);
            }
        }
    }

    /// Begins an absence for each task that has left.
    fn note_departures(&mut self, now: Time, before: BTreeMap<TaskName, KnownTask>, job: &Job) {
        self.spares.retain(|name, _| self.known_tasks.contains_key(name));
        for (name, seen) in before {
            if self.known_tasks.contains_key(&name) {
                continue;
            }
            let cause = match (seen.leaves, job.reserved.contains_key(&name)) {
                (true, _) if self.spares.pop_first().is_some() => AbsenceCause::Replaced,
                (true, _) => AbsenceCause::Drain,
                (false, true) => AbsenceCause::Other,
                (false, false) => AbsenceCause::Loss,
            };
            self.away.insert(name, Absence { since: now, cause });
        }
    }

    /// Records a change, which begins a rollout or continues it.
    fn update_rollout(&mut self, now: Time, before: SessionId, waits: bool) {
        let mut revisions = self.known_tasks.values().map(|seen| &seen.revision);
        let first = revisions.next();
        let several = revisions.any(|revision| Some(revision) != first);
        self.in_progress = several || waits || self.known_tasks.values().any(|seen| seen.leaves);
        if self.known_tasks.is_empty() {
            // No task is left that could restart next, so new tasks get their share at once.
            let drained = self.away.values_mut().filter(|away| away.cause == AbsenceCause::Drain);
            drained.for_each(|away| away.cause = AbsenceCause::Other);
            self.rollout = None;
        }
        let runs =
            self.in_progress || self.away.values().any(|away| away.cause == AbsenceCause::Drain);
        match &mut self.rollout {
            Some(rollout) => rollout.stepped = now,
            None if runs => {
                self.rollout =
                    Some(Rollout { began: now, before, stepped: now, has_lost_many: false });
            }
            None => {}
        }
        if let Some(rollout) = &mut self.rollout {
            let lost = self.away.values().filter(|away| away.cause == AbsenceCause::Loss).count();
            let all = self.known_tasks.len() + self.away.len();
            rollout.has_lost_many |= lost >= MANY_LOST_MIN.max(all / MANY_LOST_ONE_IN);
        }
    }

    /// Updates the grace periods. Each begins when the reserved slices are first seen.
    fn sync_graces(&mut self, now: Time, job: &Job) {
        if job.spec.local_disks.is_some() {
            return self.graces.clear();
        }
        let kept = |name: &TaskName| job.reserved.get(name).map(|kept| kept.session);
        self.graces.retain(|name, (session, _)| kept(name) == Some(*session));
        for (name, kept) in &job.reserved {
            let grace = (kept.session, now + job.spec.grace);
            self.graces.entry(name.clone()).or_insert(grace);
        }
    }

    /// Removes expired entries.
    fn expire(&mut self, now: Time) {
        self.away.retain(|_, away| now.since(away.since) < AWAY_FOR);
        // A drain can take long, and its replacement has joined at its beginning.
        let drains = || self.known_tasks.values().any(|task| task.leaves);
        let is_draining = !self.spares.is_empty() && drains();
        self.spares.retain(|_, joined| is_draining || now.since(*joined) < self.rest);
        self.permitted.retain(|_, (_, until)| now < *until);
        self.unknown_until = self.unknown_until.filter(|until| now < *until);
        let waits =
            self.in_progress || self.away.values().any(|away| away.cause == AbsenceCause::Drain);
        let quiet = if waits { STALLED_AFTER } else { self.rest };
        self.rollout = self.rollout.filter(|rollout| now < rollout.stepped + quiet);
    }

    /// Returns true if a rollout is in progress, so that load must not be evened out.
    pub fn holds_load(&mut self, now: Time) -> bool {
        self.expire(now);
        self.rollout
            .is_some_and(|rollout| !rollout.has_lost_many && now < rollout.began + HOLDS_AT_MOST)
    }

    /// Returns the newest session from before the current rollout. Tasks with later sessions have
    /// restarted.
    pub fn newest_before_rollout(&self) -> Option<SessionId> {
        self.rollout.map(|rollout| rollout.before)
    }

    /// Returns the expired grace periods. Each is returned again until its end was applied.
    pub fn expired_graces(&mut self, now: Time) -> Vec<(TaskName, SessionId)> {
        let mut over = Vec::new();
        for (name, (session, until)) in &mut self.graces {
            if *until <= now {
                *until = now + FORGET_AGAIN;
                over.push((name.clone(), *session));
            }
        }
        over
    }

    /// Returns when to call `expired_graces` next.
    pub fn deadline(&self) -> Option<Time> {
        self.graces.values().map(|(_, until)| *until).min()
    }

    /// Checks if a task may restart now. If so, it counts as unavailable from then on. `hears`
    /// tells which tasks are connected.
    pub fn may_restart(
        &mut self,
        now: Time,
        job: &Job,
        task: &TaskName,
        hears: impl Fn(SessionId) -> bool,
    ) -> Result<(), RestartDenied> {
        self.expire(now);
        if let Some(until) = self.unknown_until {
            return Err(RestartDenied::Unknown(until.since(now)));
        }
        let others = self.others(job, task, &hears);
        let tasks = job.assignment.tasks.len() + self.away.len();
        let limit = job.spec.max_unavailable.of(tasks);
        if others.len() >= limit {
            return Err(RestartDenied::Others { limit, others: others.into_iter().collect() });
        }
        let stays = |session: SessionId| {
            let other = &job.assignment.tasks[&session];
            other.phase == TaskPhase::Serving
                && other.info.name != *task
                && hears(session)
                && !self.permitted.contains_key(&other.info.name)
        };
        let replicated = job.spec.replicas.min > 1;
        let hands_off =
            job.spec.consistency == Consistency::Exclusive && job.spec.local_disks.is_none();
        if (replicated || hands_off) && !job.assignment.tasks.keys().any(|other| stays(*other)) {
            return Err(RestartDenied::Alone);
        }
        if replicated && let Some(slice) = last_replica(job, task, stays) {
            return Err(RestartDenied::LastReplica(slice));
        }
        if let Some(seen) = self.known_tasks.get(task) {
            self.permitted.insert(task.clone(), (seen.session, now + PERMITTED_FOR));
        }
        Ok(())
    }

    /// Returns the other unavailable tasks, each with the reason.
    fn others(
        &self,
        job: &Job,
        task: &TaskName,
        hears: impl Fn(SessionId) -> bool,
    ) -> BTreeMap<TaskName, Unavailability> {
        let waited = job.reserved.keys().filter(|name| !self.known_tasks.contains_key(*name));
        let away = self.away.keys().chain(waited).map(|name| (name, Unavailability::Away));
        let silent = self.known_tasks.iter().filter(|(_, seen)| !hears(seen.session));
        let silent = silent.map(|(name, _)| (name, Unavailability::Silent));
        let told = self.permitted.keys().map(|name| (name, Unavailability::Permitted));
        let leaving = self.known_tasks.iter().filter(|(_, seen)| seen.leaves);
        let leaving = leaving.map(|(name, _)| (name, Unavailability::Leaves));
        let all = away.chain(silent).chain(told).chain(leaving).filter(|(name, _)| *name != task);
        all.map(|(name, how)| (name.clone(), how)).collect()
    }
}

/// Finds a slice of a task without another replica that stays.
fn last_replica(job: &Job, task: &TaskName, stays: impl Fn(SessionId) -> bool) -> Option<Slice> {
    let tasks = &job.assignment.tasks;
    let own = tasks.values().find(|known| known.info.name == *task)?.session;
    let mut slices = job.assignment.slices.iter();
    let last = slices.find(|(_, assigned)| {
        let mut others = assigned.replicas.as_slice().iter();
        assigned.replicas.of(own).is_some() && !others.any(|replica| stays(replica.session))
    });
    last.map(|(slice, _)| slice)
}

fn rest(spec: &JobSpec) -> Duration {
    (spec.balance_every * REST_ROUNDS).min(REST_MAX)
}
