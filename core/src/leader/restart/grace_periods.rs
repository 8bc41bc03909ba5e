//! Times how long the slices of a crashed task stay reserved for it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::log::state::Job;
use crate::model::name::TaskName;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// When to propose the end of a grace period again, if the proposal has failed.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The grace period of each task with reserved slices.
#[derive(Clone, Debug, Default)]
pub(super) struct GracePeriods(BTreeMap<TaskName, GracePeriod>);

#[derive(Clone, Debug)]
struct GracePeriod {
    /// The session that had the slices.
    session: SessionId,
    ends_at: Time,
}

impl GracePeriods {
    /// Follows a change of the job. A period begins when this leader first sees the reservation.
    /// With local disks, reservations have no time limit.
    pub(super) fn sync(&mut self, now: Time, job: &Job) {
        if job.spec.local_disks.is_some() {
            return self.0.clear();
        }
        let reserved_for = |task: &TaskName| job.reserved.get(task).map(|it| it.session);
        self.0.retain(|task, period| reserved_for(task) == Some(period.session));
        for (task, reserved) in &job.reserved {
            let period = GracePeriod { session: reserved.session, ends_at: now + job.spec.grace };
            self.0.entry(task.clone()).or_insert(period);
        }
    }

    /// Returns the expired periods, and schedules a retry for each.
    pub(super) fn poll_expired(&mut self, now: Time) -> Vec<(TaskName, SessionId)> {
        let mut expired = Vec::new();
        for (task, period) in &mut self.0 {
            if period.ends_at <= now {
                period.ends_at = now + RETRY_AFTER;
                expired.push((task.clone(), period.session));
            }
        }
        expired
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.0.values().map(|period| period.ends_at).min()
    }
}
