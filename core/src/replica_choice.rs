//! Chooses one of several replicas for a request, and avoids failing tasks for a while.
//!
//! **Choosing.** The nearest replicas come first: those in the caller's zone, then in its region,
//! then any. Of two picked at random, the caller takes the less loaded one. This is nearly as even
//! as the least loaded of all, for the cost of two look-ups (M. Mitzenmacher, "The Power of Two
//! Choices in Randomized Load Balancing", 1996). It also keeps callers with the same knowledge from
//! all running to the same replica.
//!
//! The load of a replica is the number of requests in flight there: this caller's own, and those of
//! others as estimated from responses. A farther replica is taken only if the near one is
//! overloaded.
//!
//! **Avoiding.** A task may be alive, send heartbeats, and still fail every request. Only its
//! callers see that. Each caller judges alone, by two measures of Envoy's outlier detection:
//! consecutive failures, and a success rate far below that of the other tasks.
//!
//! Such a task is ejected for a while, longer each time. Only a part of all tasks can be ejected:
//! if most of them fail, the fault lies elsewhere. If all replicas of a slice are ejected, they get
//! requests all the same.
//!
//! There are no probes. The first request after an ejection decides: if it fails, the task is
//! ejected again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::region::REGION;
use crate::task::{Capacity, SessionId, Task};
use crate::time::Time;

/// The task label with the zone.
const ZONE: &str = "zone";

/// A near replica is overloaded if its load is more than this many times that of a farther one,
const OVERLOAD_FACTOR: u64 = 2;
/// and exceeds it by this many requests, in thousandths. A handful of requests is no load, and a
/// request across zones costs about a millisecond.
const OVERLOAD_MARGIN: u64 = 4_000;

/// A task is ejected after this many consecutive failures (Envoy: `consecutive_5xx`).
pub const CONSECUTIVE_FAILURES: u32 = 5;
/// The shortest window for success rates (Envoy: `interval`).
const WINDOW: Duration = Duration::from_secs(10);
/// Success rates count only if this many tasks had this many requests each (Envoy:
/// `success_rate_minimum_hosts`, `success_rate_request_volume`).
const RATED_TASKS: usize = 5;
const RATED_REQUESTS: u64 = 100;
/// A task is ejected if its success rate is this many standard deviations below the mean (Envoy:
/// `success_rate_stdev_factor`).
const DEVIATIONS: f64 = 1.9;
/// A task with a higher success rate is never ejected for it. Of five tasks, the only one with an
/// error is always two deviations off, however rare its errors are.
const GOOD_RATE: f64 = 0.95;
/// An ejection lasts this long times the number of ejections (Envoy: `base_ejection_time`), up to a
/// maximum (`max_ejection_time`).
const EJECTION: Duration = Duration::from_secs(30);
const EJECTION_MAX: Duration = Duration::from_secs(300);
/// One task in this many may be ejected, and at least one. Envoy's tenth would be one of three, and
/// still one of twenty. With more than a third ejected, the others would have half as much again to
/// do.
const EJECTED_ONE_OF: usize = 3;

/// How often to update the estimate of other callers' requests.
const OTHERS_EVERY: Duration = Duration::from_millis(100);
/// How long the estimate is valid. A task without requests sends no new one.
pub const OTHERS_VALID_FOR: Duration = Duration::from_secs(5);

/// The location of a caller, as far as it is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locality {
    /// The zone, as in the tasks' label `zone`.
    pub zone: Option<String>,
    /// The region, as in the tasks' label `region`.
    pub region: Option<String>,
}

/// The distance between a caller and a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nearness {
    /// In another region, or unknown.
    Far,
    /// In the caller's region.
    Region,
    /// In the caller's zone.
    Zone,
}

impl Locality {
    /// Returns how near a task is. Zones of different regions may share a name.
    pub fn nearness(&self, task: &Task) -> Nearness {
        let label = |name| task.info.labels.get(name);
        let zone = label(ZONE);
        let region = label(REGION);
        let is_known = self.region.is_some() && region.is_some();
        let is_region = is_known && self.region.as_ref() == region;
        if self.zone.is_some() && self.zone.as_ref() == zone && (is_region || !is_known) {
            Nearness::Zone
        } else if is_region {
            Nearness::Region
        } else {
            Nearness::Far
        }
    }
}

/// A replica to choose from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its distance from the caller.
    pub nearness: Nearness,
    /// The number of this caller's requests in flight there.
    pub in_flight: u32,
    /// The number of other callers' requests in flight, in thousandths: see [`OthersInFlight`].
    pub others: u32,
    /// The capacity of the task.
    pub capacity: Capacity,
    /// Whether the task is ejected.
    pub is_ejected: bool,
}

impl Candidate {
    /// Returns the requests in flight, in thousandths, scaled to an ordinary task.
    fn load(&self) -> u64 {
        let all = u64::from(self.in_flight) * 1_000 + u64::from(self.others);
        all * 1_000 / u64::from(self.capacity.thousandths())
    }
}

/// Chooses one of `count` replicas by its index. `candidate_at` describes a replica, and `draws`
/// are two random numbers. There must be at least one replica.
pub fn choose_replica(
    count: usize,
    candidate_at: impl Fn(usize) -> Candidate,
    draws: [u32; 2],
) -> usize {
    debug_assert!(count > 0, "there is at least one replica");
    let are_all_ejected = (0..count).all(|n| candidate_at(n).is_ejected);
    let choose_within = |nearness| {
        let is_eligible = |n: &usize| {
            let candidate = candidate_at(*n);
            candidate.nearness == nearness && (are_all_ejected || !candidate.is_ejected)
        };
        let eligible = (0..count).filter(is_eligible);
        let (first, second) = draw_two(eligible.clone().count(), draws)?;
        let first = eligible.clone().nth(first)?;
        let second = eligible.clone().nth(second)?;
        Some(if candidate_at(second).load() < candidate_at(first).load() { second } else { first })
    };
    let tiers =
        [Nearness::Zone, Nearness::Region, Nearness::Far].into_iter().filter_map(choose_within);
    let nearer = |near: usize, far: usize| {
        let here = candidate_at(near).load();
        let there = candidate_at(far).load();
        let is_overloaded =
            here > there.saturating_mul(OVERLOAD_FACTOR) && here > there + OVERLOAD_MARGIN;
        if is_overloaded { far } else { near }
    };
    tiers.reduce(nearer).unwrap_or(0)
}

/// Draws two different indexes below `count`, or the same one twice if there is only one.
pub fn draw_two(count: usize, [one, other]: [u32; 2]) -> Option<(usize, usize)> {
    // Multiply-shift gives each index an equal share without a division.
    let below = |draw: u32, bound: usize| ((u64::from(draw) * bound as u64) >> 32) as usize;
    match count {
        0 => None,
        1 => Some((0, 0)),
        _ => {
            let first = below(one, count);
            Some((first, (first + 1 + below(other, count - 1)) % count))
        }
    }
}

/// Estimates how many requests other callers have in flight at a task.
///
/// The task reports how many requests it has served in all. The estimate is the rate of those from
/// other callers times the response time (J. Little, "A Proof for the Queuing Formula L =
/// λW", 1961).
#[derive(Clone, Copy, Debug, Default)]
pub struct OthersInFlight {
    last_sample: Option<RequestTotals>,
    /// The smoothed rate of other callers' requests.
    per_second: f64,
    /// The smoothed response time.
    seconds: f64,
}

/// The requests that a task had served by some time, and those that this caller had sent to it.
#[derive(Clone, Copy, Debug)]
struct RequestTotals {
    at: Time,
    served: u64,
    sent: u64,
}

impl OthersInFlight {
    /// Records a response: its duration, the number of requests served by the task in all, and the
    /// number sent by this caller. Returns a new estimate in thousandths of a request, if one is
    /// due.
    pub fn update(&mut self, now: Time, served: u64, sent: u64, took: Duration) -> Option<u32> {
        // Moves by an eighth of the difference, like TCP's round-trip time (RFC 6298).
        let took = took.as_secs_f64();
        self.seconds += if self.seconds == 0.0 { took } else { (took - self.seconds) / 8.0 };
        let sample = RequestTotals { at: now, served, sent };
        let Some(last) = self.last_sample else {
            self.last_sample = Some(sample);
            return None;
        };
        let passed = now.since(last.at);
        if passed < OTHERS_EVERY {
            return None;
        }
        self.last_sample = Some(sample);
        let all = served.saturating_sub(last.served);
        let own = sent.saturating_sub(last.sent);
        let rate = all.saturating_sub(own) as f64 / passed.as_secs_f64();
        self.per_second = (self.per_second + rate) / 2.0;
        Some((self.per_second * self.seconds * 1_000.0) as u32)
    }
}

/// The results of a caller's requests to one task. Requests that the task refused, for instance as
/// not the owner of the key, are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptCounts {
    /// Failures since the last success.
    pub consecutive_failures: u32,
    /// Requests that were served.
    pub served: u64,
    /// Requests that failed.
    pub failed: u64,
}

/// Why a task is ejected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OutlierReason {
    /// This many consecutive requests failed.
    ConsecutiveFailures(u32),
    /// Its success rate, and the mean success rate.
    SuccessRate(f64, f64),
}

/// A task that has just been ejected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ejection {
    /// The session of the task.
    pub session: SessionId,
    /// The end of the ejection.
    pub until: Time,
    /// The reason.
    pub reason: OutlierReason,
}

/// Detects failing tasks and ejects them.
#[derive(Clone, Debug, Default)]
pub struct OutlierDetector {
    tasks: BTreeMap<SessionId, EjectionHistory>,
    window: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct EjectionHistory {
    // The counts when the window began.
    before: AttemptCounts,
    // The end of the last ejection, and the number of ejections less those forgiven.
    until: Time,
    times: u32,
}

impl OutlierDetector {
    /// Judges all tasks by their results, after a failure. Returns the newly ejected tasks. Tasks
    /// without results are forgotten.
    pub fn judge(
        &mut self,
        now: Time,
        tallies: &BTreeMap<SessionId, AttemptCounts>,
    ) -> Vec<Ejection> {
        self.tasks.retain(|session, _| tallies.contains_key(session));
        let mut found: Vec<(SessionId, OutlierReason)> = tallies
            .iter()
            .filter(|(_, tally)| tally.consecutive_failures >= CONSECUTIVE_FAILURES)
            .map(|(session, tally)| {
                (*session, OutlierReason::ConsecutiveFailures(tally.consecutive_failures))
            })
            .collect();
        if now.since(self.window) >= WINDOW {
            found.extend(self.success_rate_outliers(tallies));
            self.window = now;
            for (session, tally) in tallies {
                self.tasks.entry(*session).or_default().before = *tally;
            }
        }
        let mut ejected: BTreeSet<SessionId> =
            self.tasks.iter().filter(|(_, task)| now < task.until).map(|(s, _)| *s).collect();
        let max_ejected = ejections_max(tallies.len());
        let mut new = Vec::new();
        debug_assert!(max_ejected < tallies.len().max(1), "one task is always left");
        for (session, why) in found {
            if ejected.len() < max_ejected && ejected.insert(session) {
                let until = self.tasks.entry(session).or_default().eject(now);
                new.push(Ejection { session, until, reason: why });
            }
        }
        new
    }

    /// Returns tasks with a success rate far below the others', the worst first.
    fn success_rate_outliers(
        &self,
        tallies: &BTreeMap<SessionId, AttemptCounts>,
    ) -> Vec<(SessionId, OutlierReason)> {
        let mut rates: Vec<(SessionId, f64)> = Vec::new();
        for (session, tally) in tallies {
            let before =
                self.tasks.get(session).map_or_else(AttemptCounts::default, |task| task.before);
            let served = tally.served.saturating_sub(before.served);
            let all = served + tally.failed.saturating_sub(before.failed);
            if all >= RATED_REQUESTS {
                rates.push((*session, served as f64 / all as f64));
            }
        }
        if rates.len() < RATED_TASKS {
            return vec![];
        }
        let count = rates.len() as f64;
        let mean = rates.iter().map(|(_, rate)| rate).sum::<f64>() / count;
        let variance = rates.iter().map(|(_, rate)| (rate - mean).powi(2)).sum::<f64>() / count;
        let min_rate = GOOD_RATE.min(mean - DEVIATIONS * variance.sqrt());
        rates.sort_by(|(_, a), (_, b)| a.total_cmp(b));
        let far_below = rates.into_iter().filter(|(_, rate)| *rate < min_rate);
        far_below.map(|(session, rate)| (session, OutlierReason::SuccessRate(rate, mean))).collect()
    }
}

impl EjectionHistory {
    /// Counts an ejection and returns its end. Each window without a new one forgives one ejection.
    fn eject(&mut self, now: Time) -> Time {
        let windows = now.since(self.until).as_secs() / WINDOW.as_secs();
        self.times = self.times.saturating_sub(u32::try_from(windows).unwrap_or(u32::MAX)) + 1;
        self.until = now + EJECTION.saturating_mul(self.times).min(EJECTION_MAX);
        self.until
    }
}

/// Returns the number of tasks that may be ejected at a time: never all.
fn ejections_max(tasks: usize) -> usize {
    if tasks < 2 { 0 } else { (tasks / EJECTED_ONE_OF).max(1) }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::task::TaskInfo;

    const IDLE: Candidate = Candidate {
        nearness: Nearness::Far,
        in_flight: 0,
        others: 0,
        capacity: Capacity::ONE,
        is_ejected: false,
    };

    fn draws(prng: &mut SplitMix64) -> [u32; 2] {
        [prng.next_u64() as u32, prng.next_u64() as u32]
    }

    /// Returns how often each candidate is chosen, out of a thousand times.
    fn chosen(candidates: &[Candidate]) -> Vec<u32> {
        let mut prng = SplitMix64::seed_from_u64(5);
        let mut times = vec![0; candidates.len()];
        for _ in 0..1_000 {
            times[choose_replica(candidates.len(), |n| candidates[n], draws(&mut prng))] += 1;
        }
        times
    }

    fn at(second: u64) -> Time {
        Time::from_millis(second * 1_000)
    }

    fn tallies(of: &[(u32, u64, u64)]) -> BTreeMap<SessionId, AttemptCounts> {
        let tally = |(n, &(in_a_row, served, failed)): (u64, &(u32, u64, u64))| {
            (SessionId(n), AttemptCounts { consecutive_failures: in_a_row, served, failed })
        };
        (1..).zip(of).map(tally).collect()
    }

    fn sessions(out: &[Ejection]) -> Vec<u64> {
        out.iter().map(|out| out.session.0).collect()
    }

    #[test]
    fn the_nearest_is_chosen_until_it_is_overloaded() {
        let zone = Candidate { nearness: Nearness::Zone, ..IDLE };
        let region = Candidate { nearness: Nearness::Region, ..IDLE };
        assert_eq!(chosen(&[IDLE, region, zone]), [0, 0, 1_000]);
        assert_eq!(chosen(&[IDLE, region, IDLE]), [0, 1_000, 0]);
        let busy = |in_flight, near: Candidate| Candidate { in_flight, ..near };
        // A few requests are no load, even if they are twice those of the others.
        assert_eq!(chosen(&[IDLE, busy(4, zone)]), [0, 1_000]);
        assert_eq!(chosen(&[IDLE, busy(5, zone)]), [1_000, 0]);
        assert_eq!(chosen(&[busy(10, IDLE), busy(20, zone)]), [0, 1_000]);
        assert_eq!(chosen(&[busy(10, IDLE), busy(21, zone)]), [1_000, 0]);
        // The region comes before the rest of the world.
        assert_eq!(chosen(&[IDLE, region, busy(9, zone)]), [0, 1_000, 0]);
        assert_eq!(chosen(&[IDLE, busy(9, region), busy(30, zone)]), [1_000, 0, 0]);
        // The requests of other callers count too, and so does the capacity.
        assert_eq!(chosen(&[IDLE, Candidate { others: 9_000, ..zone }]), [1_000, 0]);
        let large = Candidate { capacity: Capacity::new(4.0).unwrap(), ..busy(9, zone) };
        assert_eq!(chosen(&[IDLE, large]), [0, 1_000]);
    }

    #[test]
    fn equals_share_evenly_and_who_has_less_to_do_is_taken() {
        let even = chosen(&[IDLE; 4]);
        assert!(even.iter().all(|times| (200..300).contains(times)), "{even:?}");
        assert_eq!(chosen(&[Candidate { in_flight: 1, ..IDLE }, IDLE]), [0, 1_000]);
    }

    #[test]
    fn who_is_out_is_asked_only_where_all_are() {
        let out = Candidate { is_ejected: true, ..IDLE };
        let near = Candidate { nearness: Nearness::Zone, ..out };
        assert_eq!(chosen(&[IDLE, near]), [1_000, 0]);
        assert_eq!(chosen(&[out, near]), [0, 1_000]);
        assert_eq!(chosen(&[near]), [1_000]);
        let both = chosen(&[out, out]);
        assert!(both.iter().all(|times| *times > 400), "{both:?}");
    }

    /// Returns the highest load of one of a hundred replicas over a long time, with a thousand
    /// requests in flight.
    fn highest(mut choose: impl FnMut(&[u32], &mut SplitMix64) -> usize) -> u32 {
        let mut prng = SplitMix64::seed_from_u64(1);
        let mut load = vec![0_u32; 100];
        let mut highest = 0;
        let mut under_way = Vec::new();
        for _ in 0..20_000 {
            let chosen = choose(&load, &mut prng);
            load[chosen] += 1;
            under_way.push(chosen);
            if under_way.len() > 1_000 {
                highest = highest.max(*load.iter().max().unwrap());
                let ends = under_way.swap_remove(prng.random_range(0..1_001_u64) as usize);
                load[ends] -= 1;
            }
        }
        highest
    }

    #[test]
    fn the_less_loaded_of_two_is_far_more_even_than_chance() {
        let by_lot = highest(|load, prng| prng.random_range(0..load.len() as u64) as usize);
        let of_two = highest(|load, prng| {
            let of = |n: usize| Candidate { in_flight: load[n], ..IDLE };
            choose_replica(load.len(), of, draws(prng))
        });
        // The mean is 10.
        println!("the highest of a hundred: {by_lot} by lot, {of_two} of two");
        assert!(of_two <= 14 && by_lot >= 20, "{by_lot} by lot, {of_two} of two");
    }

    #[test]
    fn a_zone_is_known_by_its_region_too() {
        let mut info = TaskInfo::new("t".parse().unwrap(), 1, "h:1".parse().unwrap());
        info.labels = [("zone", "a"), ("region", "eu")]
            .map(|(label, value)| (label.to_owned(), value.to_owned()))
            .into();
        let task = Task::new(SessionId(1), info);
        let near = |zone: &str, region: &str| {
            let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
            Locality { zone: some(zone), region: some(region) }.nearness(&task)
        };
        assert_eq!(near("a", "eu"), Nearness::Zone);
        assert_eq!(near("a", ""), Nearness::Zone);
        assert_eq!(near("b", "eu"), Nearness::Region);
        assert_eq!(near("a", "us"), Nearness::Far);
        assert_eq!(near("", ""), Nearness::Far);
    }

    #[test]
    fn five_failures_in_a_row_are_too_many_and_each_pause_is_longer() {
        let mut outliers = OutlierDetector::default();
        assert_eq!(outliers.judge(at(1), &tallies(&[(4, 0, 4), (0, 9, 0)])), []);
        let five = tallies(&[(5, 0, 5), (0, 9, 0)]);
        let mut now = at(1);
        for pause in [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300] {
            let out = outliers.judge(now, &five);
            assert_eq!(out[0].until, now + Duration::from_secs(pause));
            assert_eq!(
                (sessions(&out), out[0].reason),
                (vec![1], OutlierReason::ConsecutiveFailures(5))
            );
            // No task is ejected twice at once, and no ejection ends early.
            assert_eq!(outliers.judge(now + Duration::from_secs(pause - 1), &five), []);
            // The ejection ends, and the first request decides.
            now = out[0].until;
        }
        // A minute and a half without failures forgives nine ejections.
        let out = outliers.judge(now + Duration::from_secs(90), &five);
        assert_eq!(out[0].until, now + Duration::from_secs(90 + 3 * 30));
    }

    #[test]
    fn never_more_than_a_third_is_out_and_never_the_only_one() {
        for (tasks, max_ejected) in [(1, 0), (2, 1), (3, 1), (5, 1), (6, 2), (100, 33)] {
            let all = tallies(&vec![(9, 0, 9); tasks]);
            let mut outliers = OutlierDetector::default();
            assert_eq!(outliers.judge(at(1), &all).len(), max_ejected, "{tasks} tasks");
            assert_eq!(outliers.judge(at(2), &all).len(), 0, "{tasks} tasks");
        }
    }

    #[test]
    fn a_success_rate_far_below_the_others_is_found() {
        let mut outliers = OutlierDetector::default();
        let half = [(0, 500, 500), (0, 999, 1), (0, 998, 2), (0, 999, 1), (0, 997, 3)];
        assert_eq!(outliers.judge(at(5), &tallies(&half)), [], "the window is not over");
        let out = outliers.judge(at(10), &tallies(&half));
        assert_eq!(sessions(&out), [1]);
        assert!(
            matches!(out[0].reason, OutlierReason::SuccessRate(own, mean) if own < 0.6 && mean > 0.8),
            "{out:?}"
        );
        // The next window starts here, with too few requests for a rate.
        let few = [(0, 500, 550), (0, 1_000, 1), (0, 1_000, 2), (0, 1_000, 1), (0, 1_000, 3)];
        assert_eq!(outliers.judge(at(60), &tallies(&few)), []);
        // With four tasks a rate says little. If all are alike, none is far below the mean.
        assert_eq!(OutlierDetector::default().judge(at(10), &tallies(&half[..4])), []);
        let alike = tallies(&[(0, 500, 500); 8]);
        assert_eq!(OutlierDetector::default().judge(at(10), &alike), []);
    }

    #[test]
    fn a_few_errors_in_thousands_eject_nobody() {
        let ejected = |failed| {
            let mut counts = [(0, 1_000, 0); 5];
            counts[0].2 = failed;
            OutlierDetector::default().judge(at(10), &tallies(&counts)).len()
        };
        assert_eq!([1, 40, 60].map(ejected), [0, 0, 1]);
    }

    #[test]
    fn what_others_have_under_way_shows_by_what_the_task_has_served() {
        let mut others = OthersInFlight::default();
        let took = Duration::from_millis(10);
        assert_eq!(others.update(at(1), 500, 50, took), None);
        assert_eq!(others.update(at(1) + OTHERS_EVERY / 2, 900, 50, took), None, "too soon");
        // 1,000 requests a second from others, 10 ms each, are 10 in flight. The first estimate
        // counts half of that.
        assert_eq!(others.update(at(2), 1_600, 150, took), Some(5_000));
        assert_eq!(others.update(at(3), 2_700, 250, took), Some(7_500));
        // The task has restarted, so it has served fewer than before.
        assert_eq!(others.update(at(4), 0, 260, took), Some(3_750));
    }
}
