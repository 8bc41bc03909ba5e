//! Open sockets: connections that have switched to another protocol, such as WebSocket.
//!
//! A socket outlives the moves of its key. If it stays with a task that has lost the key, the
//! members of a room end up on two servers. So proxies and gates close such sockets, and they
//! report how many are open. The leader then knows what a move costs, and how fast a drain may go.

use std::collections::BTreeMap;

use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, Task};

/// The most counts in one report, 150 KB on the wire. The largest counts are reported.
pub const SOCKET_COUNTS_MAX: usize = 4_096;

/// Returns true if a socket to `task` is in the wrong place: other servers have its key, or the key
/// is being released.
///
/// Servers are compared by address, because a server outlives the session of its agent. A key
/// without any task has not moved yet, and may come back.
pub fn has_moved(assignment: &Assignment, key: SliceKey, task: &Task) -> bool {
    let (_, assigned) = assignment.get(key);
    let has_no_task = assigned.replicas.as_slice().is_empty();
    assigned.is_releasing() || !(has_no_task || session_at(assignment, key, task).is_some())
}

/// Returns the session that serves a key at the address of `task`, if one does.
pub fn session_at(assignment: &Assignment, key: SliceKey, task: &Task) -> Option<SessionId> {
    let replicas = assignment.get(key).1.replicas.as_slice();
    replicas.iter().map(|replica| replica.session).find(|session| {
        assignment.tasks.get(session).is_some_and(|it| it.info.address.is_same(&task.info.address))
    })
}

/// A number of sockets for the keys of one slice, at one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketCount {
    /// The slice.
    pub slice: Slice,
    /// The task at their other end. It may have lost the slice.
    pub task: SessionId,
    /// Whether they are closed when their keys move.
    pub closes_on_move: bool,
    /// The number of sockets.
    pub count: u32,
}

/// The open sockets of one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskSockets {
    /// Sockets that are closed when their keys move. A drain waits for them.
    pub closing: u64,
    /// Sockets that stay open through a move.
    pub kept: u64,
}

/// Adds up the sockets that a move of each slice would close, in the assignment's order. Returns
/// nothing if there are none.
pub fn closed_by_moves<'a>(
    assignment: &Assignment,
    counts: impl Iterator<Item = &'a SocketCount>,
) -> Vec<u64> {
    let mut sums = Vec::new();
    for known in counts.filter(|known| known.closes_on_move) {
        sums.resize(assignment.slices.count(), 0);
        for (part, assigned) in assignment.slices.touching(known.slice) {
            if assigned.replicas.of(known.task).is_some() {
                // After a split, any piece may have the sockets, so the share is rounded up.
                let width = part.overlap(known.slice).map_or(0, Slice::width);
                let share = (u128::from(known.count) * width).div_ceil(known.slice.width());
                sums[assignment.slices.index_of(part.first())] += share as u64;
            }
        }
    }
    sums
}

/// Adds up the sockets of each task that has any.
pub fn sockets_by_task<'a>(
    counts: impl Iterator<Item = &'a SocketCount>,
) -> BTreeMap<SessionId, TaskSockets> {
    let mut tasks: BTreeMap<SessionId, TaskSockets> = BTreeMap::new();
    for known in counts {
        let task = tasks.entry(known.task).or_default();
        let sum = if known.closes_on_move { &mut task.closing } else { &mut task.kept };
        *sum += u64::from(known.count);
    }
    tasks
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::assignment::{Replica, SliceAssignment};
    use crate::model::generation::Generation;
    use crate::model::report::tests::slice;
    use crate::model::task::TaskInfo;

    /// Sessions 1 and 11 have the same address.
    fn task(session: u64) -> Task {
        let name = format!("t{session}");
        let address = format!("h:{}", session % 10);
        let info = TaskInfo::new(name.parse().unwrap(), session, address.parse().unwrap());
        Task::new(SessionId(session), info)
    }

    fn assignment(runs: &[(u64, &[u64])]) -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        for (first, sessions) in runs {
            assignment
                .tasks
                .extend(sessions.iter().map(|it| (SessionId(*it), Arc::new(task(*it)))));
            let replica = |it: &u64| Replica { session: SessionId(*it), since: Generation::ZERO };
            let replicas = sessions.iter().map(replica).collect();
            let assigned = SliceAssignment { replicas, ..SliceAssignment::default() };
            assignment.slices.set(slice(*first, u64::MAX), assigned);
        }
        assignment
    }

    #[test]
    fn a_socket_has_moved_only_if_other_servers_have_its_key() {
        let cases: [(&str, &[u64], bool); 5] = [
            ("the same task", &[1], false),
            ("a further replica", &[2, 1], false),
            ("the next agent of the same server", &[11], false),
            ("no task", &[], false),
            ("another task", &[2], true),
        ];
        for (case, sessions, expected) in cases {
            let assignment = assignment(&[(0, sessions)]);
            assert_eq!(has_moved(&assignment, SliceKey(7), &task(1)), expected, "{case}");
        }
    }

    #[test]
    fn a_move_costs_the_sockets_that_it_closes() {
        let count = |first, last, task, closes_on_move, count| SocketCount {
            slice: slice(first, last),
            task: SessionId(task),
            closes_on_move,
            count,
        };
        let counts = [
            count(0, 99, 1, true, 9),
            count(0, 49, 1, false, 100),
            // These are being closed, since task 2 has their keys.
            count(100, u64::MAX, 1, true, 30),
        ];
        let assignment = assignment(&[(0, &[1]), (50, &[1]), (100, &[2])]);
        assert_eq!(closed_by_moves(&assignment, counts.iter()), [5, 5, 0]);
        assert_eq!(closed_by_moves(&assignment, counts[1..2].iter()), []);
        let expected = TaskSockets { closing: 39, kept: 100 };
        assert_eq!(sockets_by_task(counts.iter()), [(SessionId(1), expected)].into());
    }
}
