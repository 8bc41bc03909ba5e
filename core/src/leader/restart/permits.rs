//! Remembers the tasks that may restart but have not begun to stop.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::name::TaskName;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// How long a permit is valid. The task is expected to stop soon, because the same script that
/// stops it asks for the permit.
const PERMIT_LIFETIME: Duration = Duration::from_secs(10);

/// The unused permits to restart.
#[derive(Clone, Debug, Default)]
pub(super) struct Permits {
    by_task: BTreeMap<TaskName, Permit>,
    /// Until when permits of the previous leader may still be in use.
    unknown_until: Option<Time>,
}

#[derive(Clone, Debug)]
struct Permit {
    session: SessionId,
    expires_at: Time,
}

impl Permits {
    /// Starts to lead. If the job has tasks, the previous leader may have given them permits.
    pub(super) fn new(now: Time, has_tasks: bool) -> Self {
        Self { by_task: BTreeMap::new(), unknown_until: has_tasks.then_some(now + PERMIT_LIFETIME) }
    }

    pub(super) fn grant(&mut self, now: Time, task: TaskName, session: SessionId) {
        self.by_task.insert(task, Permit { session, expires_at: now + PERMIT_LIFETIME });
    }

    /// Removes the permits of sessions that have ended or begun to drain.
    pub(super) fn remove_used(&mut self, is_serving: impl Fn(&TaskName, SessionId) -> bool) {
        self.by_task.retain(|task, permit| is_serving(task, permit.session));
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.by_task.retain(|_, permit| now < permit.expires_at);
        self.unknown_until = self.unknown_until.filter(|until| now < *until);
    }

    pub(super) const fn unknown_until(&self) -> Option<Time> {
        self.unknown_until
    }

    pub(super) fn contains(&self, task: &TaskName) -> bool {
        self.by_task.contains_key(task)
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = &TaskName> {
        self.by_task.keys()
    }
}
