//! Reacts to the health checks that tasks report. An unhealthy task keeps its session, but the
//! planner gives its slices to healthy tasks if there are enough of them.

use std::time::Duration;

use crate::leader::health::{Health, HealthReport, HealthVerdict};
use crate::leader::machine::job_leader::{Actions, JobLeader};
use crate::log::state::Job;
use crate::model::task::{SessionId, Task};
use crate::model::time::Time;

/// The delay between the report of an unhealthy task and the decision to evict it. The decision
/// reads all tasks, so the reports of a large job are judged together.
const JUDGE_HEALTH_AFTER: Duration = Duration::from_millis(50);
/// The time until an unhealthy task is judged again: the default interval of the other tasks'
/// checks. Its own next report may be late, if its server hangs.
const JUDGE_HEALTH_EVERY: Duration = Duration::from_secs(1);

impl JobLeader {
    /// Handles a task's report of a health check.
    pub(crate) fn on_health_report(
        &mut self,
        now: Time,
        job: &Job,
        session: SessionId,
        report: HealthReport,
        out: &mut Actions,
    ) {
        self.health.note(now, session, report);
        if self.reloads.has(session) && !job.deleting {
            self.sync_reloads(now, job);
            self.advance_reloads(now, job, out);
            self.advance_hand_offs(now, &job.spec.name, out);
        }

        match report.health {
            Health::Passing => {
                if self.former_slices.note_recovery(now, session) {
                    self.rounds.bring_forward(now);
                }
            }
            Health::Doubtful => {}
            Health::Unhealthy => {
                let soon = now + JUDGE_HEALTH_AFTER;
                self.next_eviction = Some(self.next_eviction.map_or(soon, |at| at.min(soon)));
            }
        }
    }

    /// Asks for a plan if healthy tasks can take the slices of unhealthy ones.
    pub(super) fn evict_unhealthy(&mut self, now: Time, job: &Job, out: &mut Actions) {
        self.next_eviction =
            self.health.unhealthy().next().is_some().then(|| now + JUDGE_HEALTH_EVERY);
        if !self.judge_health(job).evicted.is_empty() {
            self.plan(now, job, false, out);
        }
    }

    pub(super) fn judge_health(&self, job: &Job) -> HealthVerdict {
        let is_connected = |session| self.failures.liveness.is_connected(session);
        let is_keeper = |task: &Task| job.quarantines.iter().any(|it| it.task == task.info.name);
        let mut verdict = self.health.judge(&job.assignment, is_connected, is_keeper);

        // Keys on a local disk cannot move. The slices of a giver go to its own receiver, and not
        // to other tasks.
        if job.spec.local_disks.is_some() {
            verdict.evicted.clear();
        }
        verdict.evicted.retain(|session| !self.reloads.is_giver(*session));
        verdict
    }
}
