//! What operators learn about a task's store: its log lines, and the report to the leader.

use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::model::work_report::StoreReport;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::time::Instant;

use crate::startup_warning::warn_or_print;

/// Failures that are less than this apart have one cause. It is longer than any call's timeout.
const FAILURE_GAP_MAX: Duration = Duration::from_secs(12);
/// Failures are reported once they have gone on for this long. Requests sit a shorter time out.
const FAILING_AFTER: Duration = Duration::from_secs(7);
/// How long a single event is reported, so that monitoring sees its alarm several times.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(60);
const LOST_SAVES_SHOWN_FOR: Duration = Duration::from_secs(120);
/// Each save makes up this part of the average latency.
const LATENCY_WEIGHT: u32 = 8;

/// The recent problems and the latency of a task's store.
#[derive(Default)]
pub(super) struct StoreHealth {
    record: Mutex<HealthRecord>,
    failure_log: LogThrottle,
    refusal_log: LogThrottle,
    lost_saves_log: LogThrottle,
}

#[derive(Default)]
struct HealthRecord {
    latency: Option<Duration>,
    failures: Option<FailureStreak>,
    refusal: Option<(Instant, String)>,
    lost_saves_at: Option<Instant>,
}

struct FailureStreak {
    first: Instant,
    last: Instant,
    why: String,
}

impl StoreHealth {
    pub(super) fn note_save(&self, took: Duration) {
        let latency = &mut lock(&self.record).latency;
        *latency = Some((latency.unwrap_or(took) * (LATENCY_WEIGHT - 1) + took) / LATENCY_WEIGHT);
    }

    /// Records a call of the database or the application that is going to be repeated.
    pub(super) fn note_failure(&self, why: &str) {
        let now = Instant::now();
        let why = format!("keys cannot be loaded or saved: {why}");
        if self.failure_log.is_due(now) {
            warn_or_print(&why);
        }
        let failures = &mut lock(&self.record).failures;
        let streak = failures.as_ref().filter(|it| now - it.last < FAILURE_GAP_MAX);
        *failures =
            Some(FailureStreak { first: streak.map_or(now, |it| it.first), last: now, why });
    }

    /// Records a state that cannot be loaded or saved, however often that is tried.
    pub(super) fn note_refusal(&self, why: String) {
        if self.refusal_log.is_due(Instant::now()) {
            warn_or_print(&why);
        }
        lock(&self.record).refusal = Some((Instant::now(), why));
    }

    pub(super) fn note_lost_saves(&self) {
        if self.lost_saves_log.is_due(Instant::now()) {
            warn_or_print(&LOST_SAVES);
        }
        lock(&self.record).lost_saves_at = Some(Instant::now());
    }

    /// Returns the latency, and the most urgent problem.
    pub(super) fn report(&self) -> StoreReport {
        let HealthRecord { latency, failures, refusal, lost_saves_at } = &*lock(&self.record);
        let failures = failures.as_ref().filter(|streak| {
            streak.last - streak.first >= FAILING_AFTER && streak.last.elapsed() < FAILURE_GAP_MAX
        });
        let lost_saves_at = lost_saves_at.filter(|at| at.elapsed() < LOST_SAVES_SHOWN_FOR);
        let refusal = refusal.as_ref().filter(|(at, _)| at.elapsed() < REFUSAL_SHOWN_FOR);
        let problem = (failures.map(|streak| streak.why.as_str()))
            .or_else(|| lost_saves_at.map(|_| LOST_SAVES))
            .or_else(|| refusal.map(|(_, why)| why.as_str()));
        StoreReport {
            latency_micros: latency.map_or(0, |time| time.as_micros() as u64),
            problem: problem.map(str::to_owned),
            ..StoreReport::default()
        }
    }
}

const LOST_SAVES: &str = "the store has lost saved state, as after a failover to an older copy. This task saves the keys in its memory again, but other keys may have lost changes: check the database's replication. Before a deliberate restore, stop the job";

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Lets a call fail at each of these seconds, and returns whether the last has a problem.
    async fn has_problem(failures: &[u64], last: u64) -> bool {
        let health = StoreHealth::default();
        for second in 0..last {
            if failures.contains(&second) {
                health.note_failure("the database is away");
            }
            advance(Duration::from_secs(1)).await;
        }
        health.report().problem.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn only_failures_that_go_on_are_a_problem() {
        assert!(!has_problem(&[0, 1, 2, 3, 4, 5], 6).await);
        assert!(has_problem(&[0, 5, 10], 11).await);
        assert!(!has_problem(&[0, 5, 10], 30).await);
        assert!(!has_problem(&[0, 20], 21).await);
    }
}
