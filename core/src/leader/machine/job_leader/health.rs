//! Reacts to the health checks that tasks report, and to the status of their store. An unhealthy
//! task keeps its session, but the planner gives its slices to healthy tasks if there are enough of
//! them. The same goes for a task that is cut off from its store.

use std::time::Duration;

use crate::leader::health::{Health, HealthReport, HealthVerdict};
use crate::leader::machine::event::LeaderAction;
use crate::leader::machine::job_leader::{Actions, JobLeader};
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::store_report::{StoreReach, StoreStatus};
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
            Health::Passing => self.return_slices(now, session),
            Health::Doubtful => {}
            Health::Unhealthy => self.judge_soon(now),
        }
    }

    /// Handles a task's report of its store.
    pub(crate) fn on_store_status(
        &mut self,
        now: Time,
        job: &Job,
        session: SessionId,
        status: StoreStatus,
        out: &mut Actions,
    ) {
        let StoreStatus { reach, database, unanswered_loads } = status;
        // The task repeats this until it learns of the record, so a failed proposal needs no retry.
        if let Some(database) = database.and_then(|seen| job.database_after(seen)) {
            let job = job.spec.name.clone();
            out.push(LeaderAction::Propose(Command::RecordDatabase { job, database }));
        }
        self.crashes.note_unanswered_loads(session, unanswered_loads);

        let has_recovered = self.store_outages.note(now, session, reach);
        if has_recovered && self.health.of(session) != Some(Health::Unhealthy) {
            self.return_slices(now, session);
        }
        if reach == StoreReach::CutOff {
            self.judge_soon(now);
        }
    }

    /// Asks for a plan if healthy tasks can take the slices of unhealthy ones.
    pub(super) fn evict_unhealthy(&mut self, now: Time, job: &Job, out: &mut Actions) {
        let is_fit = |task: &Task| {
            self.failures.liveness.is_connected(task.session)
                && self.health.of(task.session) != Some(Health::Unhealthy)
                && !is_keeper(job, task)
        };
        self.store_outages.judge(now, &job.assignment, is_fit);

        let has_trouble =
            self.health.unhealthy().next().is_some() || self.store_outages.has_cut_off_tasks();
        self.next_eviction = has_trouble.then(|| now + JUDGE_HEALTH_EVERY);
        if !self.judge_health(job).evicted.is_empty() {
            self.plan(now, job, false, out);
        }
    }

    pub(super) fn judge_health(&self, job: &Job) -> HealthVerdict {
        let is_connected = |session| self.failures.liveness.is_connected(session);
        let mut verdict = self.health.judge(&job.assignment, is_connected, |it| is_keeper(job, it));
        verdict.evicted.extend(self.store_outages.evicted());
        verdict.avoided.extend(self.store_outages.avoided());

        // Keys on a local disk cannot move. The slices of a giver go to its own receiver, and not
        // to other tasks.
        if job.spec.local_disks.is_some() {
            verdict.evicted.clear();
        }
        verdict.evicted.retain(|session| !self.reloads.is_giver(*session));
        verdict
    }

    fn judge_soon(&mut self, now: Time) {
        let soon = now + JUDGE_HEALTH_AFTER;
        self.next_eviction = Some(self.next_eviction.map_or(soon, |at| at.min(soon)));
    }

    /// Lets a task get its slices back if it was evicted, unless it is still cut off.
    fn return_slices(&mut self, now: Time, session: SessionId) {
        if !self.store_outages.evicted().contains(&session)
            && self.former_slices.note_recovery(now, session)
        {
            self.rounds.bring_forward(now);
        }
    }
}

fn is_keeper(job: &Job, task: &Task) -> bool {
    job.quarantines.iter().any(|it| it.task == task.info.name)
}
