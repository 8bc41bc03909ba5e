//! Chooses one of several replicas for a request, and avoids failing tasks for a while.
//!
//! The nearest replicas come first: those in the caller's zone, then in its region,
//! then any. Of two picked at random, the caller takes the less loaded one. This is nearly as even
//! as the least loaded of all, for the cost of two look-ups (M. Mitzenmacher, "The Power of Two
//! Choices in Randomized Load Balancing", 1996). It also keeps callers with the same knowledge from
//! all running to the same replica.
//!
//! The load of a replica is the number of requests in flight there: this caller's own, and those of
//! others as estimated from responses. A farther replica is taken only if the near one is
//! overloaded.
//!
//! [`OutlierDetector`] decides which tasks to avoid.

mod outliers;

use std::time::Duration;

use crate::model::region::REGION;
use crate::model::task::{Capacity, Task};
use crate::model::time::Time;

pub(crate) use crate::caller::replica_choice::outliers::ejections_max;
pub use crate::caller::replica_choice::outliers::{
    AttemptCounts, CONSECUTIVE_FAILURES, Ejection, OutlierDetector, OutlierReason,
};

/// The task label with the zone.
const ZONE: &str = "zone";

/// A near replica is overloaded if its load is more than this many times that of a farther one.
const OVERLOAD_FACTOR: u64 = 2;
/// An overloaded replica also has this many more requests than the farther one, in thousandths. A
/// handful of requests is no load, and a request across zones costs about a millisecond.
const OVERLOAD_MARGIN: u64 = 4_000;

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

#[cfg(test)]
mod tests {
    use rand::{Rng, RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::model::task::{SessionId, TaskInfo};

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
