//! Decides whether tasks are lost if many go missing at once.
//!
//! Losing one task of three is normal: its slices go to other tasks within seconds. Losing more
//! than a set share of all tasks within one lease is not. Mostly the leader itself is cut off, or
//! the tasks will be back soon. Giving all their slices to the few remaining tasks would bring
//! those down too.
//!
//! So the brake *holds*: the leader reassigns nothing until it knows more. The tasks may come back,
//! their callers may report success or failure, or an operator may declare them lost.
//!
//! A job of any size also keeps its last tasks, since nobody else could take their keys. If all of
//! them stop sending heartbeats, the cause may be their agent or their link to the assigners. Tasks
//! of an affinity job keep serving meanwhile. Exclusive owners stop when their leases expire, and
//! get their keys back when they return.
//!
//! A hold has no time limit. Waiting is safe in any job, because the assignment stays as it is. But
//! keys of tasks that really are gone stay unserved, so the shell must report a hold loudly.
//!
//! An assigner stays ready during a hold (`/readyz`), because the assigner itself is healthy. So
//! operators need the alarm `tasks_missing`, or the metric `mandoline_assigner_brake_holding`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::model::spec::{Consistency, JobSpec, Ratio};
use crate::model::task::SessionId;
use crate::model::time::Time;

/// The smallest job in which a partial loss causes a hold. In a smaller job most tasks may well be
/// gone: two of three are easily stopped by hand or by bad luck.
const TASKS_MIN: usize = 4;

/// When to hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrakeLimits {
    /// The share of all tasks that may be lost within one lease. At 100% the brake never holds.
    pub share: Ratio,
    /// The time within which losses are counted together.
    pub lease: Duration,
    /// The job's consistency.
    pub consistency: Consistency,
}

impl From<&JobSpec> for BrakeLimits {
    fn from(spec: &JobSpec) -> Self {
        Self { share: spec.brake, lease: spec.lease, consistency: spec.consistency }
    }
}

/// What callers report about a task that the leader cannot reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerVerdict {
    /// Callers are served, so the leader is the one that is cut off.
    Served,
    /// Nearly all of their requests to the task fail.
    Failing,
}

/// The sessions of a job, by state.
#[derive(Clone, Copy, Debug)]
pub struct HeadCount<'a> {
    /// Sessions that were silent long enough to be lost.
    pub missing: &'a BTreeSet<SessionId>,
    /// The number of sessions whose heartbeats are overdue. It includes the missing ones, and those
    /// that are about to go missing.
    pub quiet: usize,
    /// The number of all sessions.
    pub tasks: usize,
    /// Sessions that are lost as soon as they are missing, for instance because an operator has
    /// declared them lost.
    pub declared_lost: &'a BTreeSet<SessionId>,
}

/// A hold in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When the hold began.
    pub since: Time,
    /// The missing sessions, each with the verdict of its callers and the start of that verdict, if
    /// they report any.
    pub missing: BTreeMap<SessionId, Option<(CallerVerdict, Time)>>,
    /// The number of tasks when the hold began, including those lost just before.
    pub tasks: usize,
    /// Whether all tasks are silent.
    pub is_total: bool,
    /// When a missing session last came back, or a task ended the silence of all.
    last_return: Option<Time>,
}

/// Confirms single losses, and holds when there are too many.
#[derive(Clone, Debug)]
pub struct Brake {
    /// The limits of the job's spec.
    pub(crate) limits: BrakeLimits,
    /// When sessions were lost, within the last lease.
    lost: VecDeque<Time>,
    /// The current hold.
    pub(crate) hold: Option<Hold>,
}

impl Brake {
    /// Creates a brake without losses.
    pub const fn new(limits: BrakeLimits) -> Self {
        Self { limits, lost: VecDeque::new(), hold: None }
    }

    /// Returns the missing sessions that are lost. To be called repeatedly while any session is
    /// missing.
    pub fn judge(&mut self, now: Time, count: HeadCount<'_>) -> BTreeSet<SessionId> {
        debug_assert!(count.missing.len() <= count.quiet, "missing sessions are quiet");
        debug_assert!(count.quiet <= count.tasks, "quiet sessions are among all");

        let lease = self.limits.lease;
        self.lost.retain(|at| now.since(*at) < lease);
        let confirmed = self.known_lost(now, count);
        if let Some(hold) = &mut self.hold {
            hold.note(now, count);
        }

        let unconfirmed = count.missing.len() - confirmed.len();
        let tasks = self.hold.as_ref().map_or(count.tasks + self.lost.len(), |hold| hold.tasks);

        // Confirmed losses are left out, because they are no sign that the leader is cut off.
        let too_many = self.too_many(count.quiet - confirmed.len(), count.tasks - confirmed.len());
        let are_all_quiet = count.quiet == count.tasks;
        let is_mass_loss = too_many && (tasks >= TASKS_MIN || are_all_quiet);

        let should_hold = match &self.hold {
            None => is_mass_loss,
            Some(hold) => {
                // Tasks come back one by one. If the hold ended as soon as few enough were missing,
                // we would lose the last of them just before they return. So each return gives the
                // others another lease of time.
                let are_returning = hold.last_return.is_some_and(|at| now.since(at) < lease);
                unconfirmed > 0 && (is_mass_loss || are_returning)
            }
        };

        if !should_hold {
            self.hold = None;
            self.lost.extend(std::iter::repeat_n(now, unconfirmed));
            return count.missing.clone();
        }

        if unconfirmed > 0 {
            let hold = self.hold.get_or_insert_with(|| Hold {
                since: now,
                missing: BTreeMap::new(),
                tasks,
                is_total: false,
                last_return: None,
            });
            hold.note(now, count);
        }
        confirmed
    }

    /// Takes back the newest loss, because the session did not end.
    pub fn undo_loss(&mut self) {
        self.lost.pop_back();
    }

    /// Takes the callers' verdicts on missing sessions. A session without one counts as not
    /// reported.
    pub fn hear_callers(&mut self, now: Time, verdicts: &BTreeMap<SessionId, CallerVerdict>) {
        let Some(hold) = &mut self.hold else { return };

        // When all owners are cut off from the leader, their leases expire and they refuse every
        // request, although they are alive and have their state. Failures then prove nothing.
        let trusts_callers = !hold.is_total || self.limits.consistency == Consistency::Affinity;

        for (session, entry) in &mut hold.missing {
            let before = entry.take();
            if !trusts_callers {
                continue;
            }
            *entry = verdicts.get(session).map(|verdict| match before {
                Some((same, since)) if same == *verdict => (same, since),
                _ => (*verdict, now),
            });
        }
    }

    /// Returns the missing sessions that an operator has declared lost, or whose callers have
    /// reported failure for a whole lease.
    fn known_lost(&self, now: Time, count: HeadCount<'_>) -> BTreeSet<SessionId> {
        let missing = count.missing.iter().copied();
        missing
            .filter(|it| count.declared_lost.contains(it) || self.has_failed_for_a_lease(now, *it))
            .collect()
    }

    fn has_failed_for_a_lease(&self, now: Time, session: SessionId) -> bool {
        let Some(hold) = &self.hold else { return false };
        match hold.missing.get(&session).copied().flatten() {
            Some((CallerVerdict::Failing, since)) => now.since(since) >= self.limits.lease,
            Some((CallerVerdict::Served, _)) | None => false,
        }
    }

    /// Returns true if more than the allowed share of the tasks is away. Losses within the last
    /// lease count too, or a job could lose all of its tasks one after another without a hold.
    fn too_many(&self, away: usize, tasks: usize) -> bool {
        let away = (away + self.lost.len()) as u128;
        let all = (tasks + self.lost.len()) as u128;
        away * 1_000_000 > all * u128::from(self.limits.share.millionths())
    }
}

impl Hold {
    /// Updates the missing sessions.
    fn note(&mut self, now: Time, HeadCount { missing, quiet, tasks, .. }: HeadCount<'_>) {
        let before = self.missing.len();
        self.missing.retain(|session, _| missing.contains(session));
        let was_total = std::mem::replace(&mut self.is_total, quiet == tasks);
        if self.missing.len() < before || (was_total && !self.is_total) {
            self.last_return = Some(now);
        }

        for session in missing {
            self.missing.entry(*session).or_insert(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(5);

    fn at(seconds: u64) -> Time {
        Time::from_millis(seconds * 1_000)
    }

    fn set(sessions: &[u64]) -> BTreeSet<SessionId> {
        sessions.iter().copied().map(SessionId).collect()
    }

    /// A brake that holds when more than half of the tasks are missing, and the size of its job.
    struct Scene {
        brake: Brake,
        tasks: usize,
        declared: BTreeSet<SessionId>,
    }

    impl Scene {
        fn new(tasks: usize) -> Self {
            let limits = BrakeLimits {
                share: Ratio::percent(50),
                lease: LEASE,
                consistency: Consistency::Exclusive,
            };
            Self { brake: Brake::new(limits), tasks, declared: BTreeSet::new() }
        }

        /// Returns the lost sessions, and removes them from the job.
        fn judge(&mut self, second: u64, missing: &[u64]) -> BTreeSet<SessionId> {
            let missing = set(missing);
            let quiet = missing.len();
            let tasks = self.tasks;
            let declared = &self.declared;
            let lost = self.brake.judge(
                at(second),
                HeadCount { missing: &missing, quiet, tasks, declared_lost: declared },
            );
            self.tasks -= lost.len();
            lost
        }

        fn report(&mut self, second: u64, verdicts: &[(u64, CallerVerdict)]) {
            let verdicts =
                verdicts.iter().map(|(session, verdict)| (SessionId(*session), *verdict));
            self.brake.hear_callers(at(second), &verdicts.collect());
        }
    }

    #[test]
    fn an_ordinary_loss_is_believed_at_once() {
        for (tasks, missing) in [(2, 1), (3, 1), (3, 2), (4, 2), (100, 50)] {
            let missing: Vec<u64> = (1..=missing).collect();
            assert_eq!(Scene::new(tasks).judge(0, &missing), set(&missing), "of {tasks}");
        }
    }

    #[test]
    fn too_many_at_once_are_held_for_ever() {
        let mut scene = Scene::new(5);
        for second in 0..10_000 {
            assert_eq!(scene.judge(second, &[1, 2, 3]), set(&[]));
        }
        let hold = scene.brake.hold.as_ref().unwrap();
        assert_eq!((hold.since, hold.missing.len(), hold.tasks), (at(0), 3, 5));
    }

    #[test]
    fn losses_within_one_lease_add_up_and_later_ones_do_not() {
        let mut scene = Scene::new(5);
        assert_eq!(scene.judge(0, &[1]), set(&[1]));
        assert_eq!(scene.judge(3, &[2]), set(&[2]));
        assert_eq!(scene.judge(4, &[3]), set(&[]), "the third of five");
        assert_eq!(scene.judge(5, &[3]), set(&[3]), "the first is a lease ago");
        let mut scene = Scene::new(5);
        for session in 1..=4 {
            let lost = scene.judge(session * 5, &[session]);
            assert_eq!(lost, set(&[session]), "each a lease after the other");
        }
    }

    #[test]
    fn those_about_to_go_missing_count() {
        let mut scene = Scene::new(5);
        let missing = set(&[1]);
        let declared = set(&[]);
        let count = HeadCount { missing: &missing, quiet: 3, tasks: 5, declared_lost: &declared };
        assert_eq!(scene.brake.judge(at(0), count), set(&[]));
    }

    #[test]
    fn as_long_as_tasks_come_back_the_others_are_waited_for() {
        let mut scene = Scene::new(10);
        assert_eq!(scene.judge(0, &[1, 2, 3, 4, 5, 6]), set(&[]));
        assert_eq!(scene.judge(20, &[2, 3, 4, 5, 6]), set(&[]), "half of them, yet one is back");
        assert_eq!(scene.judge(24, &[3, 4, 5, 6]), set(&[]));
        assert_eq!(scene.judge(28, &[3, 4, 5, 6]), set(&[]));
        assert_eq!(scene.judge(29, &[3, 4, 5, 6]), set(&[3, 4, 5, 6]), "a lease after the last");
        assert!(scene.brake.hold.is_none());
    }

    #[test]
    fn all_back_is_the_end_of_it() {
        let mut scene = Scene::new(5);
        assert_eq!(scene.judge(0, &[1, 2, 3]), set(&[]));
        assert_eq!(scene.judge(2, &[]), set(&[]));
        assert!(scene.brake.hold.is_none());
        assert_eq!(scene.judge(3, &[1]), set(&[1]), "an ordinary loss again");
    }

    #[test]
    fn others_in_their_place_end_it() {
        let mut scene = Scene::new(5);
        assert_eq!(scene.judge(0, &[1, 2, 3]), set(&[]));
        scene.tasks = 8;
        assert_eq!(scene.judge(9, &[1, 2, 3]), set(&[1, 2, 3]));
    }

    #[test]
    fn an_operator_is_believed_and_only_as_far_as_his_word_goes() {
        let mut scene = Scene::new(10);
        let all = [1, 2, 3, 4, 5, 6, 7, 8];
        assert_eq!(scene.judge(0, &all), set(&[]));
        scene.declared = set(&[1, 2]);
        assert_eq!(scene.judge(1, &all), set(&[1, 2]));
        assert_eq!(scene.judge(9, &all[2..]), set(&[]), "six of eight are held still");
        scene.declared = set(&all);
        assert_eq!(scene.judge(10, &all[2..]), set(&all[2..]));
        assert!(scene.brake.hold.is_none());
    }

    #[test]
    fn callers_whose_requests_fail_for_a_lease_are_believed() {
        let mut scene = Scene::new(10);
        let all = [1, 2, 3, 4, 5, 6, 7, 8];
        let gone =
            [(1, CallerVerdict::Failing), (2, CallerVerdict::Failing), (3, CallerVerdict::Served)];
        assert_eq!(scene.judge(0, &all), set(&[]));
        scene.report(1, &gone);
        assert_eq!(scene.judge(5, &all), set(&[]));
        scene.report(5, &gone);
        assert_eq!(scene.judge(6, &all), set(&[1, 2]));
        scene.report(6, &gone);
        assert_eq!(scene.judge(100, &all[2..]), set(&[]), "one is served, of five nobody says");
        let hold = scene.brake.hold.as_ref().unwrap();
        assert_eq!(hold.missing[&SessionId(3)], Some((CallerVerdict::Served, at(1))));
        assert_eq!(hold.missing[&SessionId(4)], None);
    }

    #[test]
    fn callers_that_fall_silent_or_are_served_again_begin_anew() {
        for between in [vec![], vec![(1, CallerVerdict::Served)]] {
            let mut scene = Scene::new(4);
            assert_eq!(scene.judge(0, &[1, 2, 3]), set(&[]));
            scene.report(0, &[(1, CallerVerdict::Failing)]);
            scene.report(4, &between);
            scene.report(5, &[(1, CallerVerdict::Failing)]);
            assert_eq!(scene.judge(9, &[1, 2, 3]), set(&[]));
            assert_eq!(scene.judge(10, &[1, 2, 3]), set(&[1]));
        }
    }

    #[test]
    fn failing_requests_do_not_count_while_all_owners_are_silent() {
        let mut scene = Scene::new(2);
        for second in 0..60 {
            assert_eq!(scene.judge(second, &[1, 2]), set(&[]));
            scene.report(second, &[(1, CallerVerdict::Failing), (2, CallerVerdict::Failing)]);
        }
        assert_eq!(scene.judge(60, &[2]), set(&[]), "the other may be about to return");
        assert_eq!(scene.judge(65, &[2]), set(&[2]));
    }

    #[test]
    fn a_share_of_all_never_holds() {
        let mut scene = Scene::new(5);
        scene.brake.limits.share = Ratio::percent(100);
        assert_eq!(scene.judge(0, &[1, 2, 3, 4, 5]), set(&[1, 2, 3, 4, 5]));
    }
}
