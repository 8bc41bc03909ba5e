//! Sticky keys: keys whose state cannot move, such as the browser sessions of an unchanged server.
//!
//! A sticky key stays with its task for as long as it is in use. Three parties make that work
//! without freezing the job:
//!
//! * The owner gives away the parts of a moving slice that have no sticky key, and withholds its
//!   consent for the rest (`finishing`). So the hand-off stays open until those keys are idle.
//! * A proxy that makes a new key chooses one outside of such hand-offs ([`choose_new_key`]).
//!   Otherwise new keys would keep arriving there, and the slice would never become idle.
//! * The leader does not wait for the consent of an ejected owner, because its keys fail anyway.
//!
//! The planner counts a slice in a hand-off at its next task. That is right here too, because the
//! load follows as old keys go idle and new ones arrive.

use crate::assignment::Assignment;
use crate::key_hash::SliceKey;
use crate::task::{SessionId, TaskInfo, TaskPhase};

/// The label of a task that keeps browser sessions while they are in use.
pub const STICKY: (&str, &str) = ("mandoline-sticky", "yes");
/// The same label for other keys, which do not delay a drain.
pub const STICKY_UNTIL_DRAIN: (&str, &str) = (STICKY.0, "until-drain");
/// The most candidates for a new key. They find a task with 2 % of all keys in 99 of 100 cases, and
/// cost some microseconds.
const CANDIDATES_MAX: usize = 256;

/// Returns true if a task has the label [`STICKY`].
pub fn is_sticky(task: &TaskInfo) -> bool {
    task.labels.contains_key(STICKY.0)
}

/// Chooses a new key that is not about to move, and returns its number. `candidate` returns the
/// hash of the random key with a number.
///
/// If the first candidate is on its way to a task, the new key should begin at that task. So the
/// task gets its full share of new keys at once, although it still lacks some of its slices.
pub fn choose_new_key(assignment: &Assignment, candidate: impl Fn(usize) -> SliceKey) -> usize {
    let next_task = assignment.get(candidate(0)).1.transit.as_ref().map(|transit| transit.to);
    let mut second_choice = None;
    for number in 0..CANDIDATES_MAX {
        let Some(task) = lasting_task(assignment, candidate(number)) else { continue };
        if next_task.is_none_or(|next| next == task) {
            return number;
        }
        second_choice.get_or_insert(number);
    }
    second_choice.unwrap_or(0)
}

/// Returns the task of a key, unless the key is unserved or has to leave that task.
fn lasting_task(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    let (_, assigned) = assignment.get(key);
    let session = assigned.replicas.as_slice().first()?.session;
    let is_serving = assignment.tasks.get(&session)?.phase == TaskPhase::Serving;
    (is_serving && assigned.transit.is_none()).then_some(session)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::assignment::{Replica, Replicas, SliceAssignment};
    use crate::generation::Generation;
    use crate::hand_off::{HandOffId, HandOffPhase, Transit};
    use crate::slice::Slice;
    use crate::task::Task;

    const DRAINING: u64 = 4;

    /// Key n is a slice with the n-th owner and next task. 0 stands for none.
    fn assignment(slices: &[(u64, u64)]) -> Assignment {
        let mut assignment = Assignment::exclusive("kv".parse().unwrap(), Generation::ZERO);
        for number in 1..=DRAINING {
            let info = TaskInfo::new("t".parse().unwrap(), number, "h:1".parse().unwrap());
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

    #[test]
    fn a_new_key_begins_where_it_can_stay() {
        let check = |case: &str, slices: &[(u64, u64)], expected: usize| {
            let chosen = choose_new_key(&assignment(slices), |number| SliceKey(number as u64));
            assert_eq!(chosen, expected, "{case}");
        };
        check("nothing moves", &[(1, 0), (2, 0)], 0);
        check("the slice moves to task 3", &[(1, 3), (2, 0), (3, 2), (3, 0)], 3);
        check("task 3 has no slice yet", &[(1, 3), (1, 3), (2, 0), (1, 0)], 2);
        check("the task drains", &[(DRAINING, 0), (2, 0)], 1);
        check("the slice is unserved", &[(0, 0), (2, 0)], 1);
        check("everything moves", &[(1, 2), (1, 2)], 0);
    }
}
