//! What operators learn about a task's store: its log lines, and the report to the leader.

use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::model::store_report::{StoreReach, StoreReport};
use mandoline_core::model::text::counted;
use mandoline_core::owner::store::{NEWEST_FORMAT, STORE_TIMEOUT};
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::time::Instant;

use crate::startup_warning::warn_or_print;

/// Failures that are less than this apart have one cause. It is longer than any call's timeout.
const FAILURE_GAP_MAX: Duration = Duration::from_secs(12);
/// Failures are reported once they have gone on for this long. Requests sit a shorter time out.
const FAILING_AFTER: Duration = Duration::from_secs(7);
/// A task polls each second, so after this long without an answer more than a row is at fault.
const UNREACHED_AFTER: Duration = Duration::from_secs(3);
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
    request_log: LogThrottle,
    refusal_log: LogThrottle,
    lost_saves_log: LogThrottle,
}

#[derive(Default)]
struct HealthRecord {
    latency: Option<Duration>,
    last_answer: Option<Instant>,
    /// Since when all statements have failed.
    unreached_since: Option<Instant>,
    failures: Option<FailureStreak>,
    /// The time of the last request that has failed, and the number of those with its cause.
    failed_requests: Option<(Instant, u64)>,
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

    /// Records whether a statement that `began` then has succeeded.
    pub(super) fn note_statement(&self, began: Instant, has_succeeded: bool) {
        let mut record = lock(&self.record);
        if has_succeeded {
            record.last_answer = Some(Instant::now());
            record.unreached_since = None;
        } else if record.unreached_since.is_none() {
            record.unreached_since = record.last_answer.max(Some(began));
        }
    }

    /// Returns true if the last statement has failed.
    pub(super) fn is_in_doubt(&self) -> bool {
        lock(&self.record).unreached_since.is_some()
    }

    pub(super) fn reach(&self) -> StoreReach {
        let HealthRecord { last_answer, unreached_since, .. } = *lock(&self.record);
        match unreached_since.map(|since| since.elapsed()) {
            Some(time) if time >= STORE_TIMEOUT => StoreReach::CutOff,
            Some(time) if time >= UNREACHED_AFTER => StoreReach::Failing,
            _ if last_answer.is_some_and(|at| at.elapsed() < UNREACHED_AFTER) => {
                StoreReach::Reached
            }
            _ => StoreReach::Unknown,
        }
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

    /// Records a request that has waited too long for the store, or was refused for its overload.
    pub(super) fn note_failed_request(&self) {
        let now = Instant::now();
        let mut record = lock(&self.record);
        let count = record.recent_failed_requests().unwrap_or(0);
        record.failed_requests = Some((now, count + 1));
        // A call that fails has a line of its own.
        let is_only_slow = record.recent_failures().is_none();
        drop(record);
        if is_only_slow && self.request_log.is_due(now) {
            warn_or_print(&format!("requests fail, because {TOO_SLOW}"));
        }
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
        let record = lock(&self.record);
        let HealthRecord { latency, refusal, lost_saves_at, .. } = &*record;
        let lost_saves_at = lost_saves_at.filter(|at| at.elapsed() < LOST_SAVES_SHOWN_FOR);
        let refusal = refusal.as_ref().filter(|(at, _)| at.elapsed() < REFUSAL_SHOWN_FOR);
        let problem = (record.failure())
            .or_else(|| lost_saves_at.map(|_| LOST_SAVES.to_owned()))
            .or_else(|| refusal.map(|(_, why)| why.clone()));
        StoreReport {
            latency_micros: latency.map_or(0, |time| time.as_micros() as u64),
            problem,
            newest_format: NEWEST_FORMAT,
            ..StoreReport::default()
        }
    }
}

impl HealthRecord {
    /// Describes the failures that have lasted for long, or have made requests fail.
    fn failure(&self) -> Option<String> {
        let streak = self.recent_failures();
        match self.recent_failed_requests() {
            Some(count) => {
                let why = streak.map_or(TOO_SLOW, |it| &it.why);
                Some(format!("{} failed, because {why}", counted(count, "request")))
            }
            None => {
                streak.filter(|it| it.last - it.first >= FAILING_AFTER).map(|it| it.why.clone())
            }
        }
    }

    fn recent_failures(&self) -> Option<&FailureStreak> {
        self.failures.as_ref().filter(|it| it.last.elapsed() < FAILURE_GAP_MAX)
    }

    fn recent_failed_requests(&self) -> Option<u64> {
        self.failed_requests.filter(|(last, _)| last.elapsed() < FAILURE_GAP_MAX).map(|it| it.1)
    }
}

const TOO_SLOW: &str = "keys are loaded or saved more slowly than requests come: check the load of the database and of this task";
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

    #[tokio::test(start_paused = true)]
    async fn a_task_is_cut_off_only_while_no_statement_succeeds() {
        let health = StoreHealth::default();
        let began = Instant::now();
        advance(STORE_TIMEOUT).await;
        assert_eq!(health.reach(), StoreReach::Unknown);

        // One row has kept its statement waiting.
        health.note_statement(Instant::now(), true);
        health.note_statement(began, false);
        assert_eq!(health.reach(), StoreReach::Reached);
        for reach in [StoreReach::Failing, StoreReach::CutOff] {
            advance(STORE_TIMEOUT / 2).await;
            health.note_statement(Instant::now(), false);
            assert_eq!(health.reach(), reach);
        }
        health.note_statement(Instant::now(), true);
        assert_eq!(health.reach(), StoreReach::Reached);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_requests_are_a_problem_at_once_and_name_their_cause() {
        let health = StoreHealth::default();
        health.note_failed_request();
        assert_eq!(health.report().problem, Some(format!("1 request failed, because {TOO_SLOW}")));

        health.note_failure("it is away");
        health.note_failed_request();
        let problem = health.report().problem.unwrap();
        assert_eq!(
            problem,
            "2 requests failed, because keys cannot be loaded or saved: it is away"
        );

        advance(FAILURE_GAP_MAX).await;
        assert_eq!(health.report().problem, None);
    }
}
