//! Sticky keys: keys whose state cannot move, such as the browser sessions of an unchanged server.
//!
//! A sticky key stays with its task for as long as it is in use. Three parties make that work
//! without freezing the job:
//!
//! * The owner gives away the parts of a moving slice that have no sticky key, and withholds its
//!   consent for the rest (`finishing`). So the hand-off stays open until those keys are idle.
//! * A proxy that makes a new key chooses one outside of such hand-offs ([`choose_new_key`]).
//!   Otherwise new keys would keep arriving there, and the slice would never become idle.
//! * The leader stops waiting for the consent of an ejected owner (`EjectedOwners`).
//!
//! The planner counts a slice in a hand-off at its next task, so it says what share each task
//! should have. The load follows only as old keys go idle, so proxies give new keys to the task
//! that is furthest below its share.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::abilities::{Stickiness, TaskState};
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::reload::siblings;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// The most candidates for a new key. They find a task with 2 % of all keys in 99 of 100 cases, and
/// cost some microseconds.
const CANDIDATES_MAX: usize = 256;
/// So many of them estimate each task's share of the keys, to about a fifth among three tasks.
const SHARE_SAMPLES: usize = 64;
/// How long an unhealthy or ejected server keeps its sessions while it still responds. A failed
/// dependency or a burst of load is often over by then, and a move would log every visitor out.
pub(crate) const UNHEALTHY_HOLD: Duration = Duration::from_secs(5 * 60);
/// An ejection takes up to this long. A server that has not responded within it may be frozen.
const RESPONDS_WITHIN: Duration = Duration::from_secs(30);

/// Chooses a new key that is not about to move, and returns its number. `candidate` returns the
/// hash of the random key with a number, and `load` a task's present load in any unit.
///
/// The key belongs to the task with the least load for its share of the keys. Load alone would
/// favour a task that the leader has relieved because it is slow or fails.
pub fn choose_new_key(
    assignment: &Assignment,
    candidate: impl Fn(usize) -> SliceKey,
    load: impl Fn(SessionId) -> f64,
) -> usize {
    // Tasks are in the order of their first sample, so chance decides among equal ones.
    let mut shares: Vec<(SessionId, f64)> = Vec::new();
    for task in (0..SHARE_SAMPLES).filter_map(|it| planned_task(assignment, candidate(it))) {
        match shares.iter_mut().find(|(known, _)| *known == task) {
            Some((_, samples)) => *samples += 1.0,
            None => shares.push((task, 1.0)),
        }
    }
    // The new server of a reload shares its host with the old one, which keeps the live sessions.
    let load_of_gate =
        |task| load(task) + siblings(assignment, task).map(|it| load(it.session)).sum::<f64>();
    let mut ranking: Vec<_> =
        shares.iter().map(|&(it, share)| (it, load_of_gate(it) / share)).collect();
    ranking.sort_by(|(_, one), (_, other)| one.total_cmp(other));

    // The best task may have no slice yet.
    let mut best = (usize::MAX, 0);
    for number in 0..CANDIDATES_MAX {
        let Some(task) = lasting_task(assignment, candidate(number)) else { continue };
        let rank = ranking.iter().position(|(it, _)| *it == task).unwrap_or(ranking.len());
        best = best.min((rank, number));
        if rank == 0 {
            break;
        }
    }
    best.1
}

/// Returns the task that has a key once the present hand-offs have ended.
fn planned_task(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    let (_, assigned) = assignment.get(key);
    let next = assigned.transit.as_ref().map(|transit| transit.to);
    next.or_else(|| Some(assigned.replicas.as_slice().first()?.session))
}

/// Returns the task of a key, unless the key is unserved or has to leave that task.
fn lasting_task(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    let (_, assigned) = assignment.get(key);
    let session = assigned.replicas.as_slice().first()?.session;
    let is_serving = assignment.tasks.get(&session)?.phase == TaskPhase::Serving;
    (is_serving && assigned.transit.is_none()).then_some(session)
}

/// Decides how long the leader waits for the consent of ejected tasks with sticky keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct EjectedOwners {
    /// When each task with sessions last reported a response of its server.
    responded_at: BTreeMap<SessionId, Option<Time>>,
    /// When the wait for each ejected task ends.
    held_until: BTreeMap<SessionId, Time>,
}

impl EjectedOwners {
    /// Records that a task's server has responded, even if with an error.
    pub(crate) fn note_response(&mut self, now: Time, task: SessionId) {
        self.responded_at.entry(task).and_modify(|at| *at = Some(now));
    }

    /// Learns which tasks keep sessions. Other sticky keys move at once.
    pub(crate) fn follow(&mut self, assignment: &Assignment) {
        let tasks = assignment.tasks.values();
        let tasks =
            tasks.filter(|it| it.info.abilities.state == TaskState::Sticky(Stickiness::Sessions));
        let known = |task| (task, self.responded_at.get(&task).copied().flatten());
        self.responded_at = tasks.map(|task| known(task.session)).collect();
    }

    /// Takes all tasks that are ejected at present, and returns those whose wait is over.
    pub(crate) fn overdue(
        &mut self,
        now: Time,
        ejected: impl Iterator<Item = SessionId>,
    ) -> impl Iterator<Item = SessionId> {
        let end_of_wait = |task| {
            let responded_at = self.responded_at.get(&task).copied().flatten();
            let responds = responded_at.is_some_and(|at| now.since(at) < RESPONDS_WITHIN);
            let new_end = if responds { now + UNHEALTHY_HOLD } else { now };
            (task, self.held_until.get(&task).copied().unwrap_or(new_end))
        };
        self.held_until = ejected.map(end_of_wait).collect();
        self.held_until.iter().filter(move |(_, until)| **until <= now).map(|(task, _)| *task)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::assignment::{Replica, Replicas, SliceAssignment};
    use crate::model::generation::Generation;
    use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
    use crate::model::slice::Slice;
    use crate::model::task::Task;
    use crate::model::task::TaskInfo;

    const DRAINING: u64 = 4;

    /// Key n is a slice with the n-th owner and next task. 0 stands for none.
    fn assignment(slices: &[(u64, u64)]) -> Assignment {
        let mut assignment = Assignment::exclusive("kv".parse().unwrap(), Generation::ZERO);
        for number in 1..=DRAINING {
            let info = TaskInfo::new(
                format!("t{number}").parse().unwrap(),
                number,
                "h:1".parse().unwrap(),
            );
            let phase = if number == DRAINING { TaskPhase::Draining } else { TaskPhase::Serving };
            let task = Task { phase, ..Task::new(SessionId(number), info) };
            assignment.tasks.insert(task.session, Arc::new(task));
        }
        for (key, &(owner, next)) in (0..).map(SliceKey).zip(slices) {
            let from = (owner > 0).then_some(SessionId(owner));
            let id = HandOffId { began: Generation::ZERO, first: key };
            let transit = Transit { id, from, to: SessionId(next), step: HandOffPhase::Finishing };
            let owner = from.map(|session| Replica { session, since: Generation::ZERO });
            let assigned = SliceAssignment {
                replicas: Replicas::Owner(owner),
                transit: (next > 0).then(|| Arc::new(transit)),
                ..SliceAssignment::default()
            };
            assignment.slices.set(Slice::new(key, key).unwrap(), assigned);
        }
        assignment
    }

    /// Each candidate is the key of the next slice. `loads` are those of the tasks 1 to 3.
    fn choose(slices: &[(u64, u64)], loads: [f64; 3]) -> usize {
        let candidate = |number: usize| SliceKey((number % slices.len()) as u64);
        let load = |SessionId(task)| loads.get(task as usize - 1).copied().unwrap_or(0.0);
        choose_new_key(&assignment(slices), candidate, load)
    }

    #[test]
    fn a_new_key_begins_where_it_can_stay() {
        let check = |case: &str, slices: &[(u64, u64)], expected: usize| {
            assert_eq!(choose(slices, [0.0; 3]), expected, "{case}");
        };
        check("nothing moves", &[(1, 0), (2, 0)], 0);
        check("the slice moves to task 3", &[(1, 3), (2, 0), (3, 2), (3, 0)], 3);
        check("task 3 has no slice yet", &[(1, 3), (1, 3), (2, 0), (1, 0)], 2);
        check("the task drains", &[(DRAINING, 0), (2, 0)], 1);
        check("the slice is unserved", &[(0, 0), (2, 0)], 1);
        check("everything moves", &[(1, 2), (1, 2)], 0);
    }

    #[test]
    fn a_new_key_goes_to_the_task_with_the_least_load_for_its_share() {
        assert_eq!(choose(&[(1, 0), (2, 0), (3, 0)], [100.0, 90.0, 10.0]), 2);
        assert_eq!(choose(&[(1, 0), (2, 0), (3, 0)], [100.0, 90.0, 99.0]), 1);

        let mut relieved = [(1, 0); 16];
        relieved[15] = (3, 0);
        assert_eq!(choose(&relieved, [100.0, 0.0, 10.0]), 0, "task 3 is above its share");
    }

    #[test]
    fn the_new_server_of_a_reload_has_the_load_of_the_old_one() {
        let mut assignment = assignment(&[(1, 3), (3, 0), (2, 0), (2, 0)]);
        let name = assignment.tasks[&SessionId(1)].info.name.clone();
        Arc::make_mut(assignment.tasks.get_mut(&SessionId(3)).unwrap()).info.name = name;
        let candidate = |number: usize| SliceKey(number as u64 % 4);
        let load = |SessionId(task)| [0.0, 100.0, 90.0, 0.0][task as usize];
        assert_eq!(choose_new_key(&assignment, candidate, load), 2);
    }

    #[test]
    fn an_ejected_owner_keeps_its_sessions_for_five_minutes_if_it_responds() {
        let at = |seconds: u64| Time::from_millis(seconds * 1_000);
        let [failing, frozen] = [SessionId(1), SessionId(2)];
        let responded_at = [(failing, None), (frozen, None)].into();
        let mut owners = EjectedOwners { responded_at, ..EjectedOwners::default() };
        owners.note_response(at(0), frozen);
        owners.note_response(at(55), failing);
        let mut overdue = |seconds, ejected: &[SessionId]| {
            owners.overdue(at(seconds), ejected.iter().copied()).collect::<Vec<_>>()
        };
        assert_eq!(overdue(60, &[failing, frozen]), [frozen]);
        assert_eq!(overdue(359, &[failing]), []);
        assert_eq!(overdue(360, &[failing]), [failing]);
    }
}
