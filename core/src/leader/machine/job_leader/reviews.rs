//! Looks at new reports between rounds, and brings the next round forward if they show trouble.

use std::time::Duration;

use crate::leader::machine::job_leader::JobLeader;
use crate::leader::performance::{WeightChange, period_min};
use crate::log::state::Job;
use crate::model::spec::{JobSpec, Ratio};
use crate::model::time::Time;

/// A review waits this long after its report, for the reporters that have started at the same time.
const GATHER_FOR: Duration = Duration::from_millis(200);
/// An operator who has made rounds longer than this, their default, wants fewer moves.
const USUAL_ROUND: Duration = Duration::from_secs(10);
/// By then the wait for a spike is over anyway.
const SURGE_WATCHED_FOR: Duration = Duration::from_secs(30);

/// When to look at new reports. A review follows a report, so that it has the newest responses.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReviewSchedule {
    due: Option<Time>,
    /// Earlier reports wait for a later one, so that a review has about one of each reporter.
    earliest: Time,
    /// Whether the last surge has done no harm so far.
    watches_surge: bool,
}

impl ReviewSchedule {
    pub(super) const fn new(now: Time) -> Self {
        Self { due: None, earliest: now, watches_surge: false }
    }

    /// Records a report with load or responses.
    pub(super) fn note_report(&mut self, now: Time) {
        if now + GATHER_FOR >= self.earliest {
            self.due.get_or_insert(now + GATHER_FOR);
        }
    }
}

impl JobLeader {
    /// Returns when the reports that have come are looked at.
    pub(crate) const fn next_review(&self) -> Option<Time> {
        self.reviews.due
    }

    /// Looks at the reports since the last review, if that is due.
    pub(super) fn review(&mut self, now: Time, job: &Job) {
        let Some(due) = self.reviews.due.filter(|due| *due <= now) else { return };
        self.reviews.due = None;
        self.reviews.earliest = due + period_min(&job.spec);
        let needs_relief = self.judge_responses(now, job);
        if !has_early_rounds(job) {
            return;
        }
        // Until the tasks have reported on the last moves, a round would count those slices twice.
        if self.served.recent_moves(job).is_empty()
            && self.loads.find_surge(now, &job.assignment, job.spec.report_every)
        {
            // That is enough for replicas, which never wait for a spike to pass.
            self.rounds.bring_forward(now);
            self.reviews.watches_surge = true;
        }
        if needs_relief || self.take_harmful_surge(now) {
            self.rounds.hurried = Some(now);
        }
        self.hasten_joins(now, job);
    }

    /// Returns true once for a surge whose task struggles. While the task copes, the cache misses
    /// of moves would cost more than the wait for a spike to pass.
    fn take_harmful_surge(&mut self, now: Time) -> bool {
        let surge = self.loads.recent_surge(now).filter(|(age, _)| *age < SURGE_WATCHED_FOR);
        surge.is_some_and(|(_, surge)| self.performance.struggles(surge.task))
            && std::mem::take(&mut self.reviews.watches_surge)
    }

    /// Lets the weights recover in a job whose reports have stopped, and with them its reviews.
    pub(super) fn review_silent_job(&mut self, now: Time, job: &Job) {
        if now >= self.reviews.earliest + period_min(&job.spec) {
            self.judge_responses(now, job);
        }
    }

    /// Sets the tasks' weights. Returns true if some task has to lose keys.
    fn judge_responses(&mut self, now: Time, job: &Job) -> bool {
        let tasks_name_costs = self.loads.caller_reports.totals.tasks_name_costs;
        let change = self.performance.judge(now, job, tasks_name_costs);
        if change != WeightChange::None {
            // A weight changes only on conclusive evidence, so the excess is no spike.
            self.rounds.end_spike_wait();
        }
        change == WeightChange::Relief
    }

    /// Fills new tasks early while requests queue at the others.
    pub(super) fn hasten_joins(&mut self, now: Time, job: &Job) {
        if self.performance.is_strained()
            && has_early_rounds(job)
            && let Some(at) = self.standby.shorten_waits(now, job)
        {
            self.rounds.bring_forward(at);
        }
    }
}

/// Returns false if the spec slows balancing down. Its limits apply to each round, so more rounds
/// would get around them.
fn has_early_rounds(job: &Job) -> bool {
    let JobSpec { balance_every, churn_budget, fill_rate, .. } = job.spec;
    let whole = Ratio::percent(100);
    !job.frozen && balance_every <= USUAL_ROUND && churn_budget >= whole && fill_rate >= whole
}
