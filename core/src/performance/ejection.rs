//! Finds the one task that fails while the others do not, and lets it earn its keys back.

use std::collections::BTreeSet;

use crate::assignment::Assignment;
use crate::key_hash::SliceKey;
use crate::performance::reading::Reading;
use crate::task::SessionId;

/// The ejection of at most one task of a job.
#[derive(Clone, Debug, Default)]
pub(super) struct Ejection {
    stage: Stage,
    /// The keys that failed before the last ejection, and their task. If they fail at their next
    /// task too, the keys are at fault.
    last_evidence: Option<(SessionId, BTreeSet<SliceKey>)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Stage {
    #[default]
    Clear,
    /// The task has failed for this many periods, each counted by its share of failures.
    Suspected { task: SessionId, periods: f64 },
    /// The task has this weight.
    Ejected { task: SessionId, weight: f64 },
}

impl Ejection {
    /// Forgets a task that no longer serves.
    pub(super) fn sync(&mut self, assignment: &Assignment) {
        if let Stage::Ejected { task, .. } = self.stage
            && assignment.serving_tasks().all(|serving| serving.session != task)
        {
            self.stage = Stage::Clear;
        }
    }

    /// Takes the readings of a period that was `elapsed_periods` times as long as usual.
    pub(super) fn judge(&mut self, readings: &[Reading], elapsed_periods: f64) {
        if let Stage::Ejected { task, weight } = self.stage {
            let own = readings.iter().find(|reading| reading.task == task);
            let weight = own.map_or(1.0, |own| next_weight(weight, own, elapsed_periods));
            self.stage = if weight < 1.0 { Stage::Ejected { task, weight } } else { Stage::Clear };
            return;
        }
        let candidates = readings.iter().filter(|it| self.new_failing_keys(it) >= KEYS_MIN);
        let worst =
            candidates.max_by(|one, other| failure_rate([*one]).total_cmp(&failure_rate([*other])));
        let before = std::mem::take(&mut self.stage);
        let Some(worst) = worst.filter(|worst| fails_alone(worst, readings)) else { return };
        let periods = match before {
            Stage::Suspected { task, periods } if task == worst.task => {
                periods + failure_rate([worst])
            }
            _ => failure_rate([worst]),
        };
        if periods < EJECT_AFTER_PERIODS {
            self.stage = Stage::Suspected { task: worst.task, periods };
        } else {
            self.last_evidence = Some((worst.task, worst.failing_keys.iter().copied().collect()));
            self.stage = Stage::Ejected { task: worst.task, weight: PROBE_WEIGHT };
        }
    }

    /// Returns the part of a task's capacity that counts, if it is ejected.
    pub(super) fn weight_of(&self, session: SessionId) -> Option<f64> {
        match self.stage {
            Stage::Ejected { task, weight } if task == session => Some(weight),
            _ => None,
        }
    }

    /// Counts the failing keys of a task that have not ejected another one.
    fn new_failing_keys(&self, reading: &Reading) -> usize {
        let used_evidence = self.last_evidence.as_ref().filter(|(task, _)| *task != reading.task);
        let is_new = |key: &&SliceKey| used_evidence.is_none_or(|(_, keys)| !keys.contains(key));
        reading.failing_keys.iter().filter(is_new).count()
    }
}

/// Returns true if a task fails, the others do not, and the task is not merely full.
fn fails_alone(own: &Reading, all: &[Reading]) -> bool {
    let others = || all.iter().filter(|other| other.task != own.task && other.votes > 0);
    let shared = failure_rate(others());
    let usual_busy = others().map(Reading::busy_seconds).sum::<f64>() / others().count() as f64;
    others().map(|other| other.votes).sum::<usize>() >= KEYS_MIN
        && shared < SHARED_ABOVE
        && failure_rate([own]) > 2.0 * shared + FAILING_ABOVE
        && own.busy_seconds() <= usual_busy
}

/// Returns the weight of an ejected task after a period.
fn next_weight(weight: f64, own: &Reading, elapsed_periods: f64) -> f64 {
    let failed = failure_rate([own]);
    match own.votes {
        0 => weight * GROWTH_WHILE_IDLE.powf(elapsed_periods),
        _ if failed <= SHARED_ABOVE => weight * GROWTH.powf(elapsed_periods),
        _ if own.failing_keys.len() < KEYS_MIN => weight * GROWTH_IN_DOUBT.powf(elapsed_periods),
        _ => PROBE_WEIGHT.max(weight * (1.0 - failed)),
    }
}

/// Returns the mean share of failures among the keys of some tasks.
fn failure_rate<'a>(readings: impl IntoIterator<Item = &'a Reading>) -> f64 {
    let sum = |(failed, all), it: &Reading| (failed + it.failed_votes, all + it.votes);
    let (failed, all) = readings.into_iter().fold((0.0, 0), sum);
    failed / all.max(1) as f64
}

/// A task must fail for this many periods. Shorter failures end before moves would pay off.
const EJECT_AFTER_PERIODS: f64 = 1.5;
/// An ejected task keeps this weight, so that it gets enough requests to show its recovery.
const PROBE_WEIGHT: f64 = 0.03;
/// The growth of the weight in a good period. It is full again after nine of them.
const GROWTH: f64 = 1.5;
/// The growth without requests. The task needs keys to prove itself.
const GROWTH_WHILE_IDLE: f64 = 1.25;
/// The growth while a single key fails. That key may be at fault, and must not keep the task empty.
const GROWTH_IN_DOUBT: f64 = 1.05;
/// It takes this many keys to tell a broken task from a broken tenant.
const KEYS_MIN: usize = 2;
/// A task fails if this share of its keys does, beyond twice the share of the others.
const FAILING_ABOVE: f64 = 0.4;
/// If the other tasks fail on this share of their keys, a move would gain little.
const SHARED_ABOVE: f64 = 0.15;
