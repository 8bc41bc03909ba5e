//! The trial of a reload's new server: a few keys pass first, and their responses decide.
//!
//! A release can pass its health check and still fail real requests. But failures alone prove
//! nothing, because a shared database may be down, or one tenant may always fail. So each response
//! of the new server is compared with how likely the old server would have failed it. The new
//! server is *worse* if it has clearly more failures than that predicts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::key_hash::SliceKey;
use crate::time::Time;

/// The responses that a log keeps: enough for the baseline of some dozens of keys.
const RESPONSES_MAX: usize = 1_024;
/// A server with fewer responses within this time is idle. A trial would most likely see none.
const ACTIVE_RESPONSES: usize = 3;
const ACTIVE_WITHIN: Duration = Duration::from_secs(30);
/// A trial is passed after this many responses that should have been good, or after this time.
const TRIAL_RESPONSES: f64 = 20.0;
const TRIAL_TIME: Duration = Duration::from_secs(15);
/// The keys that pass first. Their number doubles after each period in which they got fewer
/// responses than that. Each adds two slices to the job, so after the most keys, all others pass.
const FIRST_KEYS: usize = 4;
const KEYS_MAX: usize = 64;
const WIDEN_EVERY: Duration = Duration::from_secs(1);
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
pub struct ResponseLog(VecDeque<Response>);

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
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    responses: u32,
    failures: u32,
}

impl ResponseLog {
    /// Records a response.
    pub fn note(&mut self, now: Time, key: SliceKey, has_failed: bool) {
        if self.0.len() == RESPONSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Response { at: now, key, has_failed });
    }
}

impl Canary {
    /// Begins a trial, unless the old server is idle.
    pub fn begin(now: Time, old: &ResponseLog) -> Option<Self> {
        let recent = || old.0.iter().filter(|it| now.since(it.at) < ACTIVE_WITHIN);
        if recent().count() < ACTIVE_RESPONSES {
            return None;
        }

        let mut active: Vec<_> = tally_by_key(recent()).into_iter().collect();
        active.sort_by_key(|(_, tally)| Reverse(tally.responses - tally.failures));
        Some(Self {
            began: now,
            baseline: tally_by_key(old.0.iter()),
            candidates: active.into_iter().take(KEYS_MAX).map(|(key, _)| key).collect(),
            has_only_new_keys: false,
            width: FIRST_KEYS,
            last_period: (now, 0),
        })
    }

    /// Makes this the trial of a server with [sticky keys](crate::sticky). The active keys stay
    /// where they are, so all other keys may pass, and the new ones among them decide.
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
        let is_worse = excess >= EXCESS_FAILURES + EXCESS_DEVIATIONS * f64::sqrt(variance);
        let has_enough = f64::from(responses) - expected >= TRIAL_RESPONSES;
        if is_worse || has_enough || now.since(self.began) >= TRIAL_TIME {
            let expected_failures = expected.round() as u32;
            return Some(Verdict { is_worse, responses, failures, expected_failures });
        }

        let (ended, before) = self.last_period;
        if now.since(ended) >= WIDEN_EVERY {
            // A few more responses will decide about a server that has begun to fail.
            let wanted = if excess >= 1.0 { 1 } else { FIRST_KEYS };
            if new.0.len() < before + wanted {
                self.width = self.width.saturating_mul(2);
            }
            self.last_period = (now, new.0.len());
        }
        None
    }

    /// Returns the new server's responses that count, each with the chance that the old server
    /// would have failed it.
    fn with_chances_of_failure<'a>(
        &'a self,
        old: &ResponseLog,
        new: &'a ResponseLog,
    ) -> impl Iterator<Item = (&'a Response, f64)> {
        let overall = failure_rate(old.0.iter());
        let shared = self.shared_failure_rate(old);
        let mut unknown_keys = BTreeSet::new();
        new.0.iter().filter_map(move |response| {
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
        let usual = || old.0.iter().filter(|it| !self.baseline.get(&it.key).is_some_and(is_broken));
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
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_xoshiro::Xoshiro256PlusPlus;

    use super::*;

    /// The chance that a request fails, by its key, the seconds since the trial began, and whether
    /// the new server gets it.
    type Failures = fn(u64, f64, bool) -> f64;

    /// Runs 200 trials with this many requests a second for 60 keys. Returns how many rejected the
    /// new server, and the most failures that it had in one.
    fn run(rate: u64, fails: Failures) -> (usize, u32) {
        let verdicts: Vec<_> = (0..200).filter_map(|seed| run_one(seed, rate, fails)).collect();
        assert_eq!(verdicts.len(), 200);
        let most = verdicts.iter().map(|it| it.failures).max().unwrap();
        (verdicts.iter().filter(|it| it.is_worse).count(), most)
    }

    fn run_one(seed: u64, rate: u64, fails: Failures) -> Option<Verdict> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut logs = [ResponseLog::default(), ResponseLog::default()];
        let mut canary = None::<Canary>;
        for step in 0..60 * rate {
            let now = Time::from_millis(step * 1_000 / rate);
            if step == 30 * rate {
                canary = Canary::begin(now, &logs[0]);
            }
            let key = SliceKey(rng.random_range(0..60));
            let has_passed = |it: &Canary| it.keys().is_none_or(|keys| keys.contains(&key));
            let is_new = canary.as_ref().is_some_and(has_passed);
            let seconds = step as f64 / rate as f64 - 30.0;
            logs[usize::from(is_new)].note(
                now,
                key,
                rng.random_bool(fails(key.0, seconds, is_new)),
            );
            if let Some(verdict) = canary.as_mut().and_then(|it| it.judge(now, &logs[0], &logs[1]))
            {
                return Some(verdict);
            }
        }
        None
    }

    #[test]
    fn a_release_that_fails_is_rejected_after_a_few_responses() {
        for rate in [1, 10, 100] {
            assert_eq!(run(rate, |_, _, is_new| f64::from(is_new)), (200, 3), "{rate} a second");
        }
        let (rejected, _) = run(30, |key, _, is_new| f64::from(is_new || key < 6));
        assert_eq!(rejected, 200, "some tenants failed before");
    }

    #[test]
    fn a_good_release_passes_whatever_else_fails() {
        let cases: [(&str, Failures); 6] = [
            ("nothing fails", |_, _, _| 0.0),
            ("one tenant fails", |key, _, _| f64::from(key == 7)),
            ("the database is down", |_, _, _| 1.0),
            ("it goes down with the reload", |_, seconds, _| f64::from(seconds >= 0.0)),
            ("it is flaky", |_, _, _| 0.5),
            ("a few requests fail", |_, _, _| 0.03),
        ];
        for (case, fails) in cases {
            for rate in [2, 30] {
                assert_eq!(run(rate, fails).0, 0, "{case}, at {rate} a second");
            }
        }
    }

    #[test]
    fn one_new_session_can_reject_a_release_but_one_unknown_tenant_cannot() {
        let [mut old, mut new] = [ResponseLog::default(), ResponseLog::default()];
        (0..10).for_each(|key| old.note(Time::ZERO, SliceKey(key), false));
        (0..3).for_each(|_| new.note(Time::ZERO, SliceKey(77), true));
        let mut canary = Canary::begin(Time::ZERO, &old).unwrap();
        assert_eq!(canary.judge(Time::ZERO, &old, &new), None);

        let mut canary = canary.with_only_new_keys();
        assert_eq!(canary.keys(), None);
        assert!(canary.judge(Time::ZERO, &old, &new).unwrap().is_worse);
    }

    #[test]
    fn an_idle_server_gets_no_trial_and_quiet_keys_are_joined_by_others() {
        let at = |seconds: u64| Time::from_millis(seconds * 1_000);
        let mut old = ResponseLog::default();
        (0..10).for_each(|key| old.note(at(0), SliceKey(key), false));
        assert!(Canary::begin(at(30), &old).is_none());

        let mut canary = Canary::begin(at(1), &old).unwrap();
        let widths = [1, 2, 3, 4].map(|seconds| {
            assert_eq!(canary.judge(at(seconds), &old, &ResponseLog::default()), None);
            canary.keys().map(<[_]>::len)
        });
        assert_eq!(widths, [Some(4), Some(8), Some(10), None]);
        assert!(!canary.judge(at(16), &old, &ResponseLog::default()).unwrap().is_worse);
    }
}
