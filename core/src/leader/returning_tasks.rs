//! Gives the slices of a crashed task back to it, if it returns under its name before other tasks
//! have taken over.
//!
//! The returning process has a new session, so the slices of the old session are unserved for a
//! moment. Placing them by load alone would mix them with those of other tasks. So the leader
//! remembers the old session's slices, and the next plan gives them to the new session. This is
//! soft state: a new leader places them by load.
//!
//! If a task crashes again soon after its return, the cause may be one of its keys. To find that
//! key, the slices go to other tasks (see `quarantine`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// How long the slices are meant for the returned task. The plan that places them follows at once.
const RETURN_WINDOW: Duration = Duration::from_secs(5);
/// If a task crashes again within this time, the cause is probably the same.
pub(crate) const REPEAT_CRASH_WINDOW: Duration = Duration::from_secs(30);

/// The slices of tasks that crashed recently and were replaced by a new process.
#[derive(Clone, Debug, Default)]
pub struct ReturningTasks(BTreeMap<TaskName, LastCrash>);

/// The last crash of a task, with its slices.
#[derive(Clone, Debug)]
struct LastCrash {
    session: SessionId,
    at: Time,
    slices: Vec<Slice>,
    /// Whether the task had also crashed shortly before.
    is_repeated: bool,
}

impl ReturningTasks {
    /// Records the slices of a session that is about to be replaced.
    pub fn note_crash(&mut self, now: Time, session: SessionId, assignment: &Assignment) {
        self.0.retain(|_, crash| now.since(crash.at) < REPEAT_CRASH_WINDOW);
        let Some(task) = assignment.tasks.get(&session) else { return };
        let before = self.0.get(&task.info.name);
        if before.is_some_and(|crash| crash.session == session) {
            // The new process has repeated its registration.
            return;
        }
        let is_repeated = before.is_some();
        let slices = assignment.of(session).map(|(slice, _)| slice).collect();
        let crash = LastCrash { session, at: now, slices, is_repeated };
        self.0.insert(task.info.name.clone(), crash);
    }

    /// Returns the slices of crashed tasks in order, each with the session that should get it.
    pub fn slices_to_return(&self, now: Time, assignment: &Assignment) -> Vec<(Slice, SessionId)> {
        let recent = self.0.iter().filter(|(_, crash)| now.since(crash.at) < RETURN_WINDOW);
        let due = recent.flat_map(|(name, crash)| {
            let slices = crash.slices.iter().copied();
            slices.zip(next_owners(name, crash, assignment).into_iter().cycle())
        });
        let mut due: Vec<_> = due.collect();
        due.sort_unstable();
        due
    }
}

/// Returns the task itself, once it is back. After a repeated crash returns all other tasks, if
/// there are any.
fn next_owners(name: &TaskName, crash: &LastCrash, assignment: &Assignment) -> Vec<SessionId> {
    let tasks = assignment.tasks.values().filter(|task| task.session != crash.session);
    let (own, others): (Vec<_>, Vec<_>) = tasks.partition(|task| task.info.name == *name);
    let owners = if crash.is_repeated && !others.is_empty() { others } else { own };
    owners.into_iter().map(|task| task.session).collect()
}
