//! The responses of one task in one period, key by key. A group of keys counts as one key.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::answers::{Answer, AnswerKind, TaskAnswers};
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::spec::Ratio;
use crate::model::task::{SessionId, Task};

/// The responses of one task in one period.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) task: SessionId,
    /// The task's declared capacity.
    pub(super) capacity: f64,
    sample: TaskAnswers,
    /// How much later than those of the median task its responses may be. A fault that hits all
    /// tasks can look like this task's own for as long.
    pub(super) lead: Duration,
    /// Whether it is empty only because the task's report comes a little later.
    pub(super) is_pending: bool,
    /// The median time of each key that counts towards the task's speed, sorted.
    pub(super) times: Vec<Duration>,
    /// The number of keys.
    pub(super) votes: usize,
    /// The keys with a failure, each with its share of failures.
    pub(super) failing_keys: BTreeMap<SliceKey, f64>,
    /// The other keys.
    pub(super) good_keys: Vec<SliceKey>,
}

impl Reading {
    pub(super) fn new(
        task: &Task,
        sample: TaskAnswers,
        votes: impl Fn(&Answer) -> bool,
        measures_speed: impl Fn(&Answer) -> bool,
    ) -> Self {
        let mut answers: Vec<Answer> = sample.answers().iter().copied().filter(votes).collect();
        let mut reading = Self {
            task: task.session,
            capacity: f64::from(task.info.capacity.thousandths()) / 1_000.0,
            sample,
            lead: Duration::ZERO,
            is_pending: false,
            times: Vec::new(),
            votes: 0,
            failing_keys: BTreeMap::new(),
            good_keys: Vec::new(),
        };
        let group = |answer: &Answer| Slice::group_around(answer.key).first();
        answers.sort_unstable_by_key(|answer| (group(answer), answer.took));
        for of_key in answers.chunk_by(|one, next| group(one) == group(next)) {
            let timed =
                of_key.iter().filter(|it| it.kind != AnswerKind::Untimed && measures_speed(it));
            reading.times.extend(median(&timed.filter_map(work_time).collect::<Vec<_>>()));
            let failed = of_key.iter().filter(|answer| answer.kind.is_failure()).count();
            reading.votes += 1;
            if failed > 0 {
                reading.failing_keys.insert(group(&of_key[0]), failed as f64 / of_key.len() as f64);
            } else {
                reading.good_keys.push(group(&of_key[0]));
            }
        }
        reading.times.sort_unstable();
        let poll = long_poll_threshold(&reading.times);
        reading.times.retain(|time| *time <= poll);
        reading
    }

    /// Returns the median time of the good responses.
    pub(super) fn latency(&self) -> Option<Duration> {
        let good = self.sample.answers().iter().filter(|answer| !answer.kind.is_failure());
        let mut times: Vec<Duration> = good.map(|answer| answer.took).collect();
        times.sort_unstable();
        median(&times)
    }

    /// Returns the share of the responses that failed.
    pub(super) fn failures(&self) -> Option<Ratio> {
        let share = (self.failure_count() * 1_000_000).checked_div(self.sample.answers().len());
        share.map(|it| Ratio::from_millionths(it as u32))
    }

    pub(super) fn failure_count(&self) -> usize {
        self.sample.answers().iter().filter(|answer| answer.kind.is_failure()).count()
    }

    /// Returns the mean share of failures among the task's keys.
    pub(super) fn failure_rate(&self) -> f64 {
        self.failing_keys.values().sum::<f64>() / self.votes.max(1) as f64
    }

    /// Returns true if most failures have taken as long as a timeout.
    pub(super) fn has_mostly_late_failures(&self) -> bool {
        let failures = self.sample.answers().iter().filter(|it| it.kind.is_failure());
        2 * failures.clone().filter_map(work_time).count() > failures.count()
    }

    /// Returns true if most failures say that the task is unavailable.
    pub(super) fn is_mostly_unavailable(&self) -> bool {
        let failures = self.sample.answers().iter().filter(|it| it.kind.is_failure());
        2 * failures.clone().filter(|it| it.kind == AnswerKind::Unavailable).count()
            > failures.count()
    }

    /// Returns the number of responses, scaled to an ordinary task.
    pub(super) fn requests(&self) -> f64 {
        self.sample.total() as f64 / self.capacity
    }

    /// Returns the number of good responses, scaled to an ordinary task.
    pub(super) fn throughput(&self) -> f64 {
        let failed = self.failures().map_or(0.0, |it| f64::from(it.millionths()) / 1e6);
        self.requests() * (1.0 - failed)
    }

    /// Returns the seconds that the task has spent on responses, scaled to an ordinary task.
    pub(super) fn busy_seconds(&self) -> f64 {
        let answers = self.sample.answers();
        let mut times: Vec<Duration> = answers.iter().filter_map(work_time).collect();
        times.sort_unstable();
        let poll = long_poll_threshold(&times);
        let work = answers.iter().filter(|it| it.took <= poll || it.kind.is_failure());
        let seconds: f64 = work.filter_map(work_time).map(|time| time.as_secs_f64()).sum();
        seconds * self.sample.total() as f64 / answers.len().max(1) as f64 / self.capacity
    }
}

/// Returns the time of a response, unless it is a quick failure. That would make a broken task look
/// fast.
fn work_time(answer: &Answer) -> Option<Duration> {
    Some(answer.took).filter(|took| !answer.kind.is_failure() || *took >= TIMEOUT_MIN)
}

/// Returns the time above which a response is a long poll.
fn long_poll_threshold(sorted: &[Duration]) -> Duration {
    POLL_ABOVE.max(lower_quartile(sorted).unwrap_or_default().saturating_mul(POLL_FACTOR))
}

/// Returns the lower quartile of sorted times.
pub(super) fn lower_quartile(sorted: &[Duration]) -> Option<Duration> {
    sorted.get(sorted.len().saturating_sub(1) / 4).copied()
}

/// Returns the lower median of sorted values.
pub(super) fn median<T: Copy>(sorted: &[T]) -> Option<T> {
    sorted.get(sorted.len().saturating_sub(1) / 2).copied()
}

/// A long poll takes longer than this.
const POLL_ABOVE: Duration = Duration::from_secs(5);
/// A long poll also takes this many times as long as its task's lower quartile, whereas a queue
/// delays all responses alike.
const POLL_FACTOR: u32 = 8;
/// A failure after this long is taken for a timeout. Few are shorter than a second.
const TIMEOUT_MIN: Duration = Duration::from_millis(900);
