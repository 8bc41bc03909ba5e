//! The trial of a reload's new server: a few keys pass first, and their responses decide.
//!
//! A release can pass its health check and still fail real requests. But failures alone prove
//! nothing, because a shared database may be down, or one tenant may always fail. So each response
//! of the new server is compared with how likely the old server would have failed it. The new
//! server is *worse* if it has clearly more failures than that predicts. A body that breaks off and
//! a dropped socket are failures too. Requests without any response are compared in the same way,
//! but apart from the failures (`waits`).

mod waits;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::model::key_hash::SliceKey;
use crate::model::time::Time;
use crate::owner::canary::waits::{HANGS_AFTER, UsualWaits};

pub use crate::owner::canary::waits::{Endpoint, RequestId, WaitLog};

/// The responses that a log keeps: enough for the baseline of some dozens of keys.
const RESPONSES_MAX: usize = 1_024;
/// A server with fewer responses within this time is idle. A trial would most likely see none.
const ACTIVE_RESPONSES: usize = 3;
const ACTIVE_WITHIN: Duration = Duration::from_secs(30);
/// A trial has seen enough after this many responses that should have been good, or after this
/// time. It then waits only for the requests that are still in flight.
const TRIAL_RESPONSES: f64 = 20.0;
const TRIAL_TIME: Duration = Duration::from_secs(15);
/// The keys that pass first. Their number doubles after each period in which they got fewer
/// responses than that. Each adds two slices to the job, so after the most keys, all others pass.
const FIRST_KEYS: usize = 4;
const KEYS_MAX: usize = 64;
const WIDEN_EVERY: Duration = Duration::from_secs(1);
/// No further key passes while a request has waited this long, because it may be going to hang.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);
/// The new server is worse if it has this many failures above the expected number, plus this many
/// standard deviations. So chance hardly ever rejects a good release.
const EXCESS_FAILURES: f64 = 3.0;
const EXCESS_DEVIATIONS: f64 = 3.0;
/// A key that has failed this often without a success is broken by itself.
const BROKEN_FROM: u32 = 3;
/// The latest responses of the old server, which show an outage that has just begun.
const LATEST_RESPONSES: usize = 10;

/// The latest responses of a server.
#[derive(Clone, Debug, Default)]
pub struct ResponseLog {
    responses: VecDeque<Response>,
    /// How long its requests wait.
    pub waits: WaitLog,
}

#[derive(Clone, Copy, Debug)]
struct Response {
    at: Time,
    key: SliceKey,
    has_failed: bool,
}

/// A trial in progress.
#[derive(Clone, Debug)]
pub struct Canary {
    began: Time,
    /// The old server's responses before the trial.
    baseline: BTreeMap<SliceKey, Tally>,
    /// The keys in the order in which they pass: those with the most successes first.
    candidates: Vec<SliceKey>,
    /// Whether the new server gets only keys that a proxy has just made, because the others stick.
    has_only_new_keys: bool,
    width: usize,
    /// When the last period ended, and the number of responses until then.
    last_period: (Time, usize),
    usual_waits: UsualWaits,
    /// When the trial had seen enough requests.
    sampled_until: Option<Time>,
}

/// The result of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the new server is clearly worse than the old one.
    pub is_worse: bool,
    /// The new server's responses that were compared.
    pub responses: u32,
    /// The failures among them.
    pub failures: u32,
    /// The failures that the old server would have had, by an estimate.
    pub expected_failures: u32,
    /// The requests that hang, if they are the reason why the new server is worse.
    pub hanging: u32,
    /// Whether any request has reached the new server.
    pub has_had_requests: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    responses: u32,
    failures: u32,
}

impl ResponseLog {
    /// Records a response.
    pub fn note(&mut self, now: Time, key: SliceKey, has_failed: bool) {
        if self.responses.len() == RESPONSES_MAX {
            self.responses.pop_front();
        }
        self.responses.push_back(Response { at: now, key, has_failed });
    }
}

impl Canary {
    /// Begins a trial, unless the old server is idle.
    pub fn begin(now: Time, old: &ResponseLog) -> Option<Self> {
        let recent = || old.responses.iter().filter(|it| now.since(it.at) < ACTIVE_WITHIN);
        if recent().count() < ACTIVE_RESPONSES {
            return None;
        }

        let mut active: Vec<_> = tally_by_key(recent()).into_iter().collect();
        active.sort_by_key(|(_, tally)| Reverse(tally.responses - tally.failures));
        Some(Self {
            began: now,
            baseline: tally_by_key(old.responses.iter()),
            candidates: active.into_iter().take(KEYS_MAX).map(|(key, _)| key).collect(),
            has_only_new_keys: false,
            width: FIRST_KEYS,
            last_period: (now, 0),
            usual_waits: old.waits.usual_before(now, now),
            sampled_until: None,
        })
    }

    /// Makes this the trial of a server with [sticky keys](crate::model::sticky). The active keys
    /// stay where they are, so all other keys may pass, and the new ones among them decide.
    #[must_use]
    pub fn with_only_new_keys(self) -> Self {
        Self { has_only_new_keys: true, ..self }
    }

    /// Returns the keys that may pass, or `None` if all may.
    pub fn keys(&self) -> Option<&[SliceKey]> {
        let count = self.candidates.len();
        let is_exhausted = self.width > FIRST_KEYS && self.width / 2 >= count;
        (!is_exhausted && !self.has_only_new_keys)
            .then(|| &self.candidates[..self.width.min(count)])
    }

    /// Returns the verdict once there is one. Until then it lets more keys pass if they get too few
    /// requests.
    pub fn judge(&mut self, now: Time, old: &ResponseLog, new: &ResponseLog) -> Option<Verdict> {
        let mut tally = Tally::default();
        let mut expected = 0.0;
        let mut variance = 0.0;
        for (response, chance) in self.with_chances_of_failure(old, new) {
            tally.add(response);
            expected += chance;
            variance += chance * (1.0 - chance);
        }

        let Tally { responses, failures } = tally;
        let excess = f64::from(failures) - expected;
        let has_enough = f64::from(responses) - expected >= TRIAL_RESPONSES;
        if has_enough || now.since(self.began) >= TRIAL_TIME {
            self.sampled_until.get_or_insert(now);
        }
        self.usual_waits.extend(old.waits.usual_before(now, self.began));
        let is_undecided = |until| new.waits.has_undecided(now, until, &self.usual_waits);
        let is_over = self.sampled_until.is_some_and(|until| !is_undecided(until));

        let hanging = self.count_excess_hangs(now, old, new, is_over);
        let is_worse = is_clear(excess, variance) || hanging > 0;
        if is_worse || is_over {
            return Some(Verdict {
                is_worse,
                responses,
                failures,
                expected_failures: expected.round() as u32,
                hanging,
                has_had_requests: new.waits.count() > 0 || !new.responses.is_empty(),
            });
        }
        self.widen(now, new, excess);
        None
    }

    /// Returns the new server's requests that hang, or 0 if the old server explains them.
    fn count_excess_hangs(
        &self,
        now: Time,
        old: &ResponseLog,
        new: &ResponseLog,
        is_over: bool,
    ) -> u32 {
        let hanging = new.waits.count_overdue(now, HANGS_AFTER, &self.usual_waits);
        let answered = new.responses.len() as f64;

        // The keys that have not passed show whether something that both servers share hangs. If
        // that has only just begun, their requests have not waited as long.
        let waiting = old.waits.count_overdue(now, HANGS_AFTER / 2, &self.usual_waits);
        let prompt = old.waits.count_prompt(now, HANGS_AFTER);
        let chance = f64::from(waiting) / f64::from((waiting + prompt).max(1));
        let expected = chance * (f64::from(hanging) + answered);

        // Clients that hang send no further request, so a quiet service may never have three.
        let has_answered_none = is_over && new.responses.is_empty() && waiting == 0;
        let is_worse = is_clear(f64::from(hanging) - expected, expected * (1.0 - chance));
        if is_worse || has_answered_none { hanging } else { 0 }
    }

    /// Lets more keys pass after a period in which they got too few requests.
    fn widen(&mut self, now: Time, new: &ResponseLog, excess: f64) {
        let (ended, before) = self.last_period;
        if now.since(ended) < WIDEN_EVERY || self.sampled_until.is_some() {
            return;
        }
        // A few more responses will decide about a server that has begun to fail.
        let wanted = if excess >= 1.0 { 1 } else { FIRST_KEYS };
        let is_suspect = new.waits.count_overdue(now, SUSPECT_AFTER, &self.usual_waits) > 0;
        if new.responses.len() < before + wanted && !is_suspect {
            self.width = self.width.saturating_mul(2);
        }
        self.last_period = (now, new.responses.len());
    }

    /// Returns the new server's responses that count, each with the chance that the old server
    /// would have failed it.
    fn with_chances_of_failure<'a>(
        &'a self,
        old: &ResponseLog,
        new: &'a ResponseLog,
    ) -> impl Iterator<Item = (&'a Response, f64)> {
        let overall = failure_rate(old.responses.iter());
        let shared = self.shared_failure_rate(old);
        let mut unknown_keys = BTreeSet::new();
        new.responses.iter().filter_map(move |response| {
            let own = match self.baseline.get(&response.key) {
                Some(tally) => tally.failure_rate(),
                None if self.has_only_new_keys => overall,
                // This key may always fail, so it counts only once.
                None => unknown_keys.insert(response.key).then_some(overall)?,
            };
            Some((response, own.max(shared)))
        })
    }

    /// Estimates how often any request fails at present, whatever the version. The keys that have
    /// not passed are the control group. If the estimates differ, the new server gets the benefit.
    fn shared_failure_rate(&self, old: &ResponseLog) -> f64 {
        let is_broken = |it: &Tally| it.failures == it.responses && it.failures >= BROKEN_FROM;
        let usual =
            || old.responses.iter().filter(|it| !self.baseline.get(&it.key).is_some_and(is_broken));
        let during = failure_rate(usual().filter(|it| it.at >= self.began));
        failure_rate(usual()).max(during).max(failure_rate(usual().rev().take(LATEST_RESPONSES)))
    }
}

impl Tally {
    fn add(&mut self, response: &Response) {
        self.responses += 1;
        self.failures += u32::from(response.has_failed);
    }

    fn failure_rate(self) -> f64 {
        f64::from(self.failures) / f64::from(self.responses.max(1))
    }
}

/// Returns true if chance hardly explains so many failures above the expected number.
fn is_clear(excess: f64, variance: f64) -> bool {
    excess >= EXCESS_FAILURES + EXCESS_DEVIATIONS * variance.sqrt()
}

fn tally_by_key<'a>(responses: impl Iterator<Item = &'a Response>) -> BTreeMap<SliceKey, Tally> {
    let mut tallies = BTreeMap::<_, Tally>::new();
    responses.for_each(|response| tallies.entry(response.key).or_default().add(response));
    tallies
}

fn failure_rate<'a>(responses: impl Iterator<Item = &'a Response>) -> f64 {
    let mut tally = Tally::default();
    responses.for_each(|response| tally.add(response));
    tally.failure_rate()
}

#[cfg(test)]
mod tests;
