//! Finds the tasks that fail while most others do not, and lets them earn their keys back.
//!
//! A failure may be the fault of a task, of its keys, or of something that all tasks share. Moving
//! keys helps only in the first case, and in the other two it overloads healthy tasks. So:
//!
//! * A task is compared with the median of the others. A mean would hide a broken host, because
//!   its tasks would excuse each other.
//! * At most a third of the tasks are ejected, so that the rest can carry their load.
//! * Keys that have ejected one task never count against another, until they have worked again.
//!   Otherwise bad keys would empty one task after the other.
//! * All ejections end when the median task fails too. They have not helped then, and may be the
//!   cause. So the next attempt waits twice as long, or keys would swing back and forth.

use std::collections::BTreeMap;

use crate::caller::replica_choice::ejections_max;
use crate::leader::performance::reading::{Reading, median};
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::task::SessionId;

/// The ejections of a job's tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Ejection {
    /// For how many periods in a row each task has failed. A period counts by its share of
    /// failures.
    suspected: BTreeMap<SessionId, f64>,
    /// The weight of each ejected task.
    ejected: BTreeMap<SessionId, f64>,
    /// The keys that failed before an ejection and have not worked since, each with that task.
    evidence: BTreeMap<SliceKey, SessionId>,
    /// How often ejections were undone since all tasks last worked.
    setbacks: u32,
}

impl Ejection {
    /// Forgets the tasks that no longer serve.
    pub(super) fn sync(&mut self, assignment: &Assignment) {
        self.ejected.retain(|task, _| assignment.serving_tasks().any(|it| it.session == *task));
    }

    /// Takes the readings of a period that was `elapsed_periods` times as long as usual.
    pub(super) fn judge(&mut self, readings: &[Reading], elapsed_periods: f64) {
        // A task that is readmitted below has had too few keys in this period to be a peer.
        let is_peer = |it: &&Reading| it.votes > 0 && !self.ejected.contains_key(&it.task);
        let peers = Peers::of(readings.iter().filter(is_peer));
        self.readmit(readings, elapsed_periods);
        let is_shared = median(&peers.failure_rates).is_some_and(|rate| rate >= SHARED_ABOVE);
        if is_shared && !self.ejected.is_empty() {
            self.ejected.clear();
            self.setbacks = SETBACKS_MAX.min(self.setbacks + 1);
        } else if readings.iter().all(|it| it.failure_rate() < SHARED_ABOVE) {
            self.setbacks = 0;
        }
        for key in readings.iter().flat_map(|it| &it.good_keys) {
            self.evidence.remove(key);
        }
        self.eject_broken(&peers, ejections_max(readings.len()));
    }

    /// Returns the part of a task's capacity that counts, if it is ejected.
    pub(super) fn weight_of(&self, session: SessionId) -> Option<f64> {
        self.ejected.get(&session).copied()
    }

    /// Returns the ejected tasks whose weight has hardly grown. A good period would raise it more.
    pub(super) fn broken_tasks(&self) -> impl Iterator<Item = SessionId> {
        self.ejected.iter().filter(|(_, weight)| **weight < PROBE_WEIGHT * GROWTH).map(|it| *it.0)
    }

    /// Lets the weights of ejected tasks recover, and ends the ejections that are over.
    fn readmit(&mut self, readings: &[Reading], elapsed_periods: f64) {
        self.ejected.retain(|task, weight| {
            let own = readings.iter().find(|reading| reading.task == *task);
            *weight = own.map_or(1.0, |own| next_weight(*weight, own, elapsed_periods));
            *weight < 1.0
        });
        // Healthy tasks may have left.
        while self.ejected.len() > ejections_max(readings.len()) {
            self.ejected.pop_last();
        }
    }

    fn eject_broken(&mut self, peers: &Peers<'_>, ejected_max: usize) {
        let mut suspects = Vec::new();
        for &own in &peers.readings {
            if let Some(rate) = self.fair_failure_rate(own)
                && peers.is_broken(own, rate)
            {
                suspects.push((own, self.suspected.get(&own.task).unwrap_or(&0.0) + rate));
            }
        }
        // If there is no room for all of them, the worst go first.
        suspects.sort_by(|(_, one), (_, other)| other.total_cmp(one));
        self.suspected.clear();
        let periods_min = EJECT_AFTER_PERIODS * f64::from(1_u32 << self.setbacks);
        for (own, periods) in suspects {
            if periods >= periods_min && self.ejected.len() < ejected_max {
                self.eject(own);
            } else {
                self.suspected.insert(own.task, periods);
            }
        }
    }

    fn eject(&mut self, own: &Reading) {
        self.ejected.insert(own.task, PROBE_WEIGHT);
        // Keys that never get another request would stay for ever.
        while self.evidence.len() > EVIDENCE_MAX {
            self.evidence.pop_first();
        }
        for key in own.failing_keys.keys() {
            self.evidence.entry(*key).or_insert(own.task);
        }
    }

    /// Returns a task's share of failures, without the failing keys that have ejected another task.
    /// `None` if too few failing keys are left.
    fn fair_failure_rate(&self, own: &Reading) -> Option<f64> {
        let is_used = |key: &SliceKey| self.evidence.get(key).is_some_and(|task| *task != own.task);
        let counted = own.failing_keys.iter().filter(|(key, _)| !is_used(key));
        let shares: Vec<f64> = counted.map(|(_, share)| *share).collect();
        let votes = own.votes - (own.failing_keys.len() - shares.len());
        (shares.len() >= KEYS_MIN).then(|| shares.iter().sum::<f64>() / votes as f64)
    }
}

/// The tasks that have had requests, and are not ejected.
struct Peers<'a> {
    readings: Vec<&'a Reading>,
    votes: usize,
    busy_seconds: f64,
    /// These two have a value for each task, and are sorted.
    failure_rates: Vec<f64>,
    requests: Vec<f64>,
}

impl<'a> Peers<'a> {
    fn of(readings: impl Iterator<Item = &'a Reading>) -> Self {
        let readings: Vec<&Reading> = readings.collect();
        let sorted = |value: fn(&Reading) -> f64| {
            let mut values: Vec<f64> = readings.iter().copied().map(value).collect();
            values.sort_by(f64::total_cmp);
            values
        };
        Self {
            votes: readings.iter().map(|it| it.votes).sum(),
            busy_seconds: readings.iter().map(|it| it.busy_seconds()).sum(),
            failure_rates: sorted(Reading::failure_rate),
            requests: sorted(Reading::requests),
            readings,
        }
    }

    /// Returns true if one of the peers fails at this rate, the others do not, and it is not merely
    /// full.
    fn is_broken(&self, own: &Reading, rate: f64) -> bool {
        if self.votes - own.votes < KEYS_MIN {
            return false;
        }
        let shared = median_without(&self.failure_rates, own.failure_rate());
        shared < SHARED_ABOVE && rate > 2.0 * shared + FAILING_ABOVE && !self.is_full(own)
    }

    /// Returns true if load explains a task's failures. It then counts as slow, and keeps as many
    /// keys as it can serve.
    fn is_full(&self, own: &Reading) -> bool {
        // A task that waits for a dead database looks as busy as one with a long queue, and both
        // answer with timeouts. Only the number of requests tells them apart.
        if own.failure_rate() >= ONLY_FAILURES_FROM && own.has_mostly_late_failures() {
            return own.requests() > FLOODED_ABOVE * median_without(&self.requests, own.requests());
        }
        let others = (self.readings.len() - 1) as f64;
        let busy = own.busy_seconds();
        busy > (self.busy_seconds - busy) / others
    }
}

/// Returns the lower median of two or more sorted values, without one of them.
fn median_without(sorted: &[f64], own: f64) -> f64 {
    let middle = (sorted.len() - 2) / 2;
    if sorted[middle] < own { sorted[middle] } else { sorted[middle + 1] }
}

/// Returns the weight of an ejected task after a period.
fn next_weight(weight: f64, own: &Reading, elapsed_periods: f64) -> f64 {
    let failed = own.failure_rate();
    match own.votes {
        0 => weight * GROWTH_WHILE_IDLE.powf(elapsed_periods),
        _ if failed <= SHARED_ABOVE => weight * GROWTH.powf(elapsed_periods),
        _ if own.failing_keys.len() < KEYS_MIN => weight * GROWTH_IN_DOUBT.powf(elapsed_periods),
        _ => PROBE_WEIGHT.max(weight * (1.0 - failed)),
    }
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
/// If the median task fails on this share of its keys, a move would gain little.
const SHARED_ABOVE: f64 = 0.15;
/// From this share of failures, a task counts as having no good responses. A few may be left from
/// before its trouble, or may not need what is broken.
const ONLY_FAILURES_FROM: f64 = 0.9;
/// A task has more than its share of requests if it has this many times those of the median task.
/// Smaller differences remain after balancing.
const FLOODED_ABOVE: f64 = 1.5;
/// The most keys that are remembered from earlier ejections. One ejection adds up to 64.
const EVIDENCE_MAX: usize = 4_096;
/// After this many setbacks, the wait before an ejection has grown to four minutes.
const SETBACKS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_the_others_is_that_of_a_list_without_the_own_value() {
        for sorted in [&[1.0, 2.0][..], &[1.0, 1.0, 2.0], &[1.0, 2.0, 2.0, 3.0, 4.0, 5.0]] {
            for (index, own) in sorted.iter().enumerate() {
                let others = [&sorted[..index], &sorted[index + 1..]].concat();
                assert_eq!(Some(median_without(sorted, *own)), median(&others), "{sorted:?}");
            }
        }
    }
}
