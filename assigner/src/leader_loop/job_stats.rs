//! The leader's data about each job for status pages, as of the job's last round.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::leader::brake::Hold;
use mandoline_core::leader::caller_reports::CallerTotals;
use mandoline_core::leader::machine::Leader;
use mandoline_core::model::name::JobName;
use mandoline_core::model::time::Time;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// A brake that holds.
#[derive(Clone, Debug)]
pub struct ActiveBrake {
    /// The state of the brake.
    pub hold: Hold,
    /// The leader's time at that state.
    now: Time,
    seen_at: Instant,
}

impl ActiveBrake {
    /// Returns the time since the brake engaged.
    pub fn held_for(&self) -> Duration {
        self.elapsed_since(self.hold.since)
    }

    /// Returns the time since an event in the state of the brake.
    pub fn elapsed_since(&self, then: Time) -> Duration {
        self.now.since(then) + self.seen_at.elapsed()
    }
}

/// The cost of a job's last round.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundStats {
    /// The time for the forecast and the plan.
    pub took: Duration,
    /// The slices in the largest load report of a task.
    pub largest_report_slices: usize,
    /// The slices in the largest load report since the last round began.
    next_largest_report_slices: usize,
}

/// The data of all jobs. Empty if this node is not the leader.
#[derive(Debug, Default)]
pub(super) struct JobStats {
    /// The load that callers sent to each job.
    caller_totals: Mutex<BTreeMap<JobName, CallerTotals>>,
    /// The brakes that hold.
    brakes: Mutex<BTreeMap<JobName, ActiveBrake>>,
    rounds: Mutex<BTreeMap<JobName, RoundStats>>,
}

impl JobStats {
    pub(super) fn caller_totals(&self) -> BTreeMap<JobName, CallerTotals> {
        lock(&self.caller_totals).clone()
    }

    pub(super) fn brakes(&self) -> BTreeMap<JobName, ActiveBrake> {
        lock(&self.brakes).clone()
    }

    pub(super) fn rounds(&self) -> MutexGuard<'_, BTreeMap<JobName, RoundStats>> {
        lock(&self.rounds)
    }

    /// Notes the size of a task's load report. Reports before the first round of a job do not
    /// count.
    pub(super) fn note_report(&self, job: &JobName, slices: usize) {
        if let Some(round) = self.rounds().get_mut(job) {
            round.next_largest_report_slices = round.next_largest_report_slices.max(slices);
        }
    }

    pub(super) fn begin_round(&self, job: &JobName) {
        let mut rounds = self.rounds();
        let round = rounds.entry(job.clone()).or_default();
        round.largest_report_slices = std::mem::take(&mut round.next_largest_report_slices);
    }

    pub(super) fn end_round(&self, job: &JobName, took: Duration) {
        if let Some(round) = self.rounds().get_mut(job) {
            round.took = took;
        }
    }

    /// Forgets all jobs, because this node does not lead.
    pub(super) fn clear(&self) {
        self.rounds().clear();
        lock(&self.caller_totals).clear();
        lock(&self.brakes).clear();
    }

    /// Takes over the callers' totals, and logs new suspects and avoided tasks.
    pub(super) fn publish_caller_totals(&self, leader: &Leader) {
        let mut published = lock(&self.caller_totals);
        published.retain(|job, _| leader.caller_totals(job).is_some());
        for (job, totals) in leader.all_caller_totals() {
            let before = published.get(job);
            if before == Some(totals) {
                continue;
            }
            let was_suspect =
                |session| before.is_some_and(|before| before.suspects.contains(session));
            for session in totals.suspects.iter().filter(|session| !was_suspect(session)) {
                tracing::warn!(%job, %session, "A task reports far more load than its callers sent it; its report counts only as far as the callers confirm it");
            }
            let was_avoided = |session| before.is_some_and(|b| b.outliers.contains_key(session));
            for (session, callers) in totals.outliers.iter().filter(|(s, _)| !was_avoided(s)) {
                tracing::warn!(%job, %session, callers, "Callers avoid a task because their requests to it fail, though it sends heartbeats. `mandoline check` says what to do");
            }
            published.insert(job.clone(), totals.clone());
        }
    }

    /// Takes over the brakes that hold, and logs the start and the end of each.
    pub(super) fn publish_brakes(&self, leader: &Leader, now: Time) {
        let mut published = lock(&self.brakes);
        let seen_at = Instant::now();
        published.retain(|job, _| {
            let holds = leader.brake_hold(job).is_some();
            if !holds {
                tracing::info!(%job, "Brake released: reassignment resumes");
            }
            holds
        });
        for (job, hold) in leader.brake_holds() {
            if !published.contains_key(job) {
                let missing = hold.missing.len();
                let tasks = hold.tasks;
                tracing::warn!(%job, missing, tasks, "Too many tasks are missing at once, so nothing is reassigned. This ends when they return, when their callers' requests fail, or when `mandoline task believe-lost` declares them lost");
            }
            published.insert(job.clone(), ActiveBrake { hold: hold.clone(), now, seen_at });
        }
    }
}
