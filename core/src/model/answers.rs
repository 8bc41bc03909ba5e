//! Samples of the answers of tasks: how long each took, and whether it failed.
//!
//! Reports carry a sample beside their counts, so loads keep their unit. Only the leader sees all
//! tasks, so only the leader judges what is slow.

use std::time::Duration;

use crate::model::key_hash::SliceKey;
use crate::model::task::SessionId;

/// The answer of a task to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The request's key.
    pub key: SliceKey,
    /// The task.
    pub task: SessionId,
    /// The time from the end of the request to the head of the answer.
    pub took: Duration,
    /// What the answer says about the task.
    pub kind: AnswerKind,
}

/// What an answer says about its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// The task works, and the time measures its speed.
    Timed,
    /// The task works, but the time does not measure its speed: the request was refused, or had an
    /// explicit cost.
    Untimed,
    /// The task answered with an error of its own, or not in time.
    Failed,
    /// The task answered that it is unavailable. That is a failure too, but a task also says it
    /// while its queue is full.
    Unavailable,
}

impl AnswerKind {
    /// Returns true if the task has not served the request, by its own fault.
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Unavailable)
    }
}

/// A uniform sample of at most `CAPACITY` answers (Vitter's reservoir).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnswerSample<const CAPACITY: usize> {
    answers: Vec<Answer>,
    /// The number of answers that the sample stands for.
    total: u64,
}

/// The answers of one task.
pub type TaskAnswers = AnswerSample<TASK_ANSWERS_MAX>;
/// The answers that one caller got.
pub type CallerAnswers = AnswerSample<CALLER_ANSWERS_MAX>;

/// This many answers give a quartile within about a tenth.
pub const TASK_ANSWERS_MAX: usize = 64;
/// Enough for eight tasks, in about 10 kB.
pub const CALLER_ANSWERS_MAX: usize = 512;

impl<const CAPACITY: usize> AnswerSample<CAPACITY> {
    /// An empty sample.
    pub const EMPTY: Self = Self { answers: Vec::new(), total: 0 };

    /// Takes a sample that stands for `total` answers. Those beyond its limit are dropped.
    pub fn new(answers: impl IntoIterator<Item = Answer>, total: u64) -> Self {
        let answers: Vec<Answer> = answers.into_iter().take(CAPACITY).collect();
        let sampled = answers.len() as u64;
        Self { answers, total: total.clamp(sampled, sampled * WEIGHT_MAX) }
    }

    /// Offers an answer that stands for `weight` answers, at least one.
    pub fn add(&mut self, answer: Answer, weight: u64) {
        self.total = self.total.saturating_add(weight);
        if self.answers.len() < CAPACITY {
            return self.answers.push(answer);
        }
        // The answer takes each slot with a probability of its weight over the total.
        let SliceKey(draw) = SliceKey::of(&self.total.to_le_bytes());
        let slots = (weight * CAPACITY as u64).saturating_add(draw % self.total) / self.total;
        for slot in (draw >> 48..).take(slots as usize) {
            self.answers[slot as usize % CAPACITY] = answer;
        }
    }

    /// Returns the sampled answers.
    pub fn answers(&self) -> &[Answer] {
        &self.answers
    }

    /// Returns the number of answers that the sample stands for.
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Returns each answer with its weight. The weights add up to the total.
    pub fn weighted(&self) -> impl Iterator<Item = (Answer, u64)> {
        let sampled = self.answers.len() as u64;
        self.answers.iter().zip(self.total..).map(move |(answer, total)| (*answer, total / sampled))
    }
}

/// The most answers that one answer of a report stands for. It keeps all sums in range.
const WEIGHT_MAX: u64 = 1 << 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(key: u64) -> Answer {
        Answer {
            key: SliceKey(key),
            task: SessionId(1),
            took: Duration::ZERO,
            kind: AnswerKind::Timed,
        }
    }

    #[test]
    fn early_and_late_answers_are_sampled_alike() {
        let mut sample = CallerAnswers::EMPTY;
        (0..100_000).for_each(|key| sample.add(answer(key), 1));
        let early = sample.answers().iter().filter(|it| it.key.0 < 50_000).count();
        assert!((220..292).contains(&early), "{early} of 512");
        assert_eq!(sample.weighted().map(|(_, weight)| weight).sum::<u64>(), 100_000);
    }

    #[test]
    fn the_answers_of_a_busy_caller_displace_those_of_a_quiet_one() {
        let mut sample = TaskAnswers::EMPTY;
        (0..128).for_each(|key| sample.add(answer(key), if key < 64 { 1 } else { 1_000 }));
        assert!(sample.answers().iter().filter(|it| it.key.0 < 64).count() < 3, "{sample:?}");
    }

    #[test]
    fn an_impossible_total_is_corrected() {
        let total = |answers, total| TaskAnswers::new((0..answers).map(answer), total).total();
        assert_eq!([total(0, 9), total(3, 0), total(900, 1)], [0, 3, 64]);
        assert_eq!(total(1, u64::MAX), WEIGHT_MAX);
    }
}
