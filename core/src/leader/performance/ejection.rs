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
use std::time::Duration;

use crate::caller::replica_choice::ejections_max;
use crate::leader::performance::evidence::{Evidence, LENGTH_MAX};
use crate::leader::performance::reading::{Reading, median};
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::task::SessionId;

/// Why a task was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureEvidence {
    /// How long it has failed before that.
    pub span: Duration,
    /// Its failing keys in the last sample.
    pub failing_keys: usize,
    /// All of its keys in that sample.
    pub keys: usize,
}

/// The ejections of a job's tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Ejection {
    /// That a task fails, for each task that has done so in its last reading.
    suspected: BTreeMap<SessionId, Evidence>,
    /// That the median task fails.
    shared_fault: Evidence,
    ejected: BTreeMap<SessionId, EjectedTask>,
    /// The keys that failed before an ejection and have not worked since, each with that task.
    blamed_keys: BTreeMap<SliceKey, SessionId>,
    /// How often ejections were undone since all tasks last worked.
    setbacks: u32,
}

#[derive(Clone, Copy, Debug)]
struct EjectedTask {
    weight: f64,
    evidence: FailureEvidence,
    /// A key that has failed in its last reading with any keys. Such a task has so few requests
    /// that two keys rarely come in one reading.
    last_failed: Option<SliceKey>,
}

impl Ejection {
    /// Forgets the tasks that no longer serve.
    pub(super) fn sync(&mut self, assignment: &Assignment) {
        self.ejected.retain(|task, _| assignment.serving_tasks().any(|it| it.session == *task));
    }

    /// Takes the readings of a period of this `length`. Returns true if it ejects a task.
    pub(super) fn judge(&mut self, readings: &[Reading], length: Duration) -> bool {
        // A task that is readmitted below has had too few keys in this period to be a peer.
        let is_peer = |it: &&Reading| it.votes > 0 && !self.ejected.contains_key(&it.task);
        let peers = Peers::of(readings.iter().filter(is_peer));
        self.readmit(readings, length);

        if median(&peers.failure_rates).is_some_and(|rate| rate >= SHARED_ABOVE) {
            self.shared_fault.add(length, SHARED_WAIT);
        } else {
            self.shared_fault = Evidence::default();
        }
        if self.shared_fault.is_conclusive() && !self.ejected.is_empty() {
            self.ejected.clear();
            self.setbacks = SETBACKS_MAX.min(self.setbacks + 1);
        } else if readings.iter().all(|it| it.failure_rate() < SHARED_ABOVE) {
            self.setbacks = 0;
        }

        for key in readings.iter().flat_map(|it| &it.good_keys) {
            self.blamed_keys.remove(key);
        }
        let ejected_before = self.ejected.len();
        let pending = readings.iter().filter(|it| it.is_pending);
        let kept: Vec<_> = pending.filter_map(|it| self.suspected.remove_entry(&it.task)).collect();
        self.eject_broken(&peers, length, ejections_max(readings.len()));
        self.suspected.extend(kept);
        self.ejected.len() > ejected_before
    }

    /// Returns the part of a task's capacity that counts, if it is ejected.
    pub(super) fn weight_of(&self, session: SessionId) -> Option<(f64, FailureEvidence)> {
        self.ejected.get(&session).map(|it| (it.weight, it.evidence))
    }

    /// Returns the ejected tasks whose weight has hardly grown. Good responses would raise it more.
    pub(super) fn broken_tasks(&self) -> impl Iterator<Item = SessionId> {
        self.ejected.iter().filter(|(_, it)| it.weight < PROBE_WEIGHT * GROWTH).map(|it| *it.0)
    }

    /// Lets the weights of ejected tasks recover, and ends the ejections that are over.
    fn readmit(&mut self, readings: &[Reading], length: Duration) {
        self.ejected.retain(|task, ejected| {
            let Some(own) = readings.iter().find(|it| it.task == *task) else { return false };
            ejected.update(own, length);
            ejected.weight < 1.0
        });
        // Healthy tasks may have left.
        while self.ejected.len() > ejections_max(readings.len()) {
            self.ejected.pop_last();
        }
    }

    fn eject_broken(&mut self, peers: &Peers<'_>, length: Duration, ejected_max: usize) {
        let mut suspects = Vec::new();
        for &own in &peers.readings {
            let Some((keys, rate)) = self.fair_failure_rate(own) else { continue };
            if peers.is_broken(own, rate) {
                let wait = peers.wait_for(own, keys, rate, length).max(self.backoff()) + own.lead;
                let mut evidence = self.suspected.get(&own.task).copied().unwrap_or_default();
                evidence.add(length, wait.div_f64(rate));
                suspects.push((own, evidence));
            }
        }

        // If there is no room for all of them, the worst go first.
        suspects.sort_by(|(_, one), (_, other)| other.sum().total_cmp(&one.sum()));
        self.suspected.clear();
        for (own, evidence) in suspects {
            if evidence.is_conclusive() && self.ejected.len() < ejected_max {
                self.eject(own, evidence.span());
            } else {
                self.suspected.insert(own.task, evidence);
            }
        }
    }

    /// Returns the shortest wait before an ejection, which doubles with each setback.
    fn backoff(&self) -> Duration {
        if self.setbacks == 0 { Duration::ZERO } else { DOUBTFUL_WAIT * (1 << self.setbacks) }
    }

    fn eject(&mut self, own: &Reading, span: Duration) {
        let evidence =
            FailureEvidence { span, failing_keys: own.failing_keys.len(), keys: own.votes };
        let last_failed = own.failing_keys.keys().next().copied();
        let ejected = EjectedTask { weight: PROBE_WEIGHT, evidence, last_failed };
        self.ejected.insert(own.task, ejected);
        // Keys that never get another request would stay for ever.
        while self.blamed_keys.len() > BLAMED_KEYS_MAX {
            self.blamed_keys.pop_first();
        }
        for key in own.failing_keys.keys() {
            self.blamed_keys.entry(*key).or_insert(own.task);
        }
    }

    /// Returns a task's failing keys and its share of failures, without the failing keys that have
    /// ejected another task. `None` if too few failing keys are left.
    fn fair_failure_rate(&self, own: &Reading) -> Option<(usize, f64)> {
        let is_used =
            |key: &SliceKey| self.blamed_keys.get(key).is_some_and(|task| *task != own.task);
        let counted = own.failing_keys.iter().filter(|(key, _)| !is_used(key));
        let shares: Vec<f64> = counted.map(|(_, share)| *share).collect();
        let votes = own.votes - (own.failing_keys.len() - shares.len());
        (shares.len() >= KEYS_MIN)
            .then(|| (shares.len(), shares.iter().sum::<f64>() / votes as f64))
    }
}

impl EjectedTask {
    /// Sets the weight after a reading of this `length`.
    fn update(&mut self, own: &Reading, length: Duration) {
        let grow = |growth: f64| self.weight * growth.powf(length.div_duration_f64(GROWTH_EVERY));
        let failed = own.failure_rate();
        let other_key =
            own.failing_keys.keys().any(|key| self.last_failed.is_some_and(|it| it != *key));
        self.weight = match own.votes {
            0 if self.last_failed.is_some() => grow(GROWTH_WHILE_IDLE),
            _ if failed <= SHARED_ABOVE => grow(GROWTH),
            _ if own.failing_keys.len() < KEYS_MIN && !other_key => grow(GROWTH_IN_DOUBT),
            _ => PROBE_WEIGHT.max(self.weight * (1.0 - failed)),
        };
        if own.votes > 0 {
            self.last_failed =
                own.failing_keys.keys().next().copied().filter(|_| failed > SHARED_ABOVE);
        }
    }
}

/// The tasks that have had requests, and are not ejected.
struct Peers<'a> {
    readings: Vec<&'a Reading>,
    votes: usize,
    busy_seconds: f64,
    /// These three have a value for each task, and are sorted.
    failure_rates: Vec<f64>,
    requests: Vec<f64>,
    throughputs: Vec<f64>,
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
            throughputs: sorted(Reading::throughput),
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

    /// Returns how long a task would have to fail all requests. This many of its keys fail at this
    /// `rate`, in a reading of this `length`.
    fn wait_for(
        &self,
        own: &Reading,
        failing_keys: usize,
        rate: f64,
        length: Duration,
    ) -> Duration {
        // After a stall, a task refuses all requests until its queue has room again.
        if own.is_mostly_unavailable() {
            return DOUBTFUL_WAIT;
        }
        // Clients repeat quick errors at once, so a short burst can make up most of a sample. The
        // good responses that are missing tell how much of the time it has taken.
        let usual = median_without(&self.throughputs, own.throughput());
        let missing = 1.0 - own.throughput() / usual;
        // A few keys may all be bad.
        let certainty = (failing_keys as f64 / KEYS_CERTAIN).min(1.0) * (missing / rate).min(1.0);

        let shortest = WAIT_MIN.max(length.min(LENGTH_MAX).mul_f64(READING_SHARE_MIN));
        shortest.div_f64(certainty.max(shortest.div_duration_f64(DOUBTFUL_WAIT)))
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

/// A task has to fail all requests for this long, which is most of one report. Shorter failures end
/// before moves would pay off.
const WAIT_MIN: Duration = Duration::from_secs(4);
/// The failures also have to fill this share of a reading, which is longer in a quiet job.
const READING_SHARE_MIN: f64 = 0.8;
/// With fewer failing keys, the wait is longer.
const KEYS_CERTAIN: f64 = 6.0;
/// The wait if the failures may have another cause. A full queue drains within this time.
const DOUBTFUL_WAIT: Duration = Duration::from_secs(16);
/// The median task has to fail for this long. The moves of an ejection may fill its queue briefly.
const SHARED_WAIT: Duration = Duration::from_secs(9);
/// The weight of an ejected task grows by one of the factors below in this time.
const GROWTH_EVERY: Duration = Duration::from_secs(10);
/// An ejected task keeps this weight, so that it gets enough requests to show its recovery.
const PROBE_WEIGHT: f64 = 0.01;
/// The growth while the task works. Its weight is full again after 80 s.
const GROWTH: f64 = 1.8;
/// The growth without requests since a failure. The task needs keys to prove itself.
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
const BLAMED_KEYS_MAX: usize = 4_096;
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
