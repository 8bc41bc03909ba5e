//! Consistent hashing with bounded loads: a request goes clockwise to the first task that is not
//! yet full.
//!
//! This is the method of Mirrokni, Thorup and Zadimoghaddam (SODA'18), applied to requests, which
//! come in random order. From the position of its key on, a request goes to the first task below
//! `c` times its share. The share is the task's part, by capacity, of all load so far in the
//! interval. So a hot key is served by as many tasks as its load fills.
//!
//! The simulation is idealised. Every caller knows the load of all tasks at once and forgets it at
//! the end of the interval, and requests take no time. Real implementations (HAProxy, Envoy,
//! Google) count the requests of one balancer in flight. Requests of one key come in chunks of at
//! most a five-hundredth of a task's share, so an interval of twenty million requests takes a
//! million steps. The bound holds up to one chunk.
//!
//! Churn is load on a task that did not serve that key in the interval before. A key without
//! requests then counts as served by its own task, as it does for the planners.

use mandoline_core::model::key_hash::SliceKey;
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;

use crate::callers::{RequestChunk, chunks};
use crate::fleet::{self, FleetMember};
use crate::interval::Interval;
use crate::layout::LayoutChurn;
use crate::policy::ring::HashRing;
use crate::policy::{CompetingPolicy, IntervalResult, PolicyRound};

/// The policy `bounded-ring`.
#[derive(Clone, Debug)]
pub struct BoundedRing {
    ring: HashRing,
    // The state of the last interval; `None` before the first.
    previous: Option<PreviousInterval>,
    /// A task is full at this multiple of its share: the `c` of the paper.
    bound: f64,
    prng: SplitMix64,
}

/// The tasks that served each key in the last interval.
#[derive(Clone, Debug)]
struct PreviousInterval {
    ring: HashRing,
    // Pairs of key and task id, strictly sorted.
    pairs: Vec<(SliceKey, u32)>,
}

/// A chunk of requests and the task that served it. Placements sort by key, then by task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Placement {
    /// The index of the key in the interval.
    key_index: u32,
    task_id: u32,
    cost: u64,
}

impl BoundedRing {
    /// Makes the policy. `virtual_nodes` are for a task of capacity 1. `bound` is at least 1, and
    /// 1.15 in most comparisons. `seed` decides on the order of requests.
    pub fn new(virtual_nodes: u32, bound: f64, seed: u64) -> Self {
        let ring = HashRing::new(virtual_nodes);
        let prng = SplitMix64::seed_from_u64(seed);
        Self { ring, previous: None, bound: bound.max(1.0), prng }
    }

    /// Sends each chunk of requests to a task. Returns the load of each member, and the placement
    /// of each chunk.
    fn route(
        &mut self,
        members: &[FleetMember],
        interval: &Interval,
    ) -> (Vec<f64>, Vec<Placement>) {
        let points = &self.ring.points;
        let capacity: f64 = members.iter().map(|member| f64::from(member.capacity)).sum();
        let max_shares: Vec<f64> = members
            .iter()
            .map(|member| self.bound * f64::from(member.capacity) / capacity)
            .collect();
        let task_index = |(_, task_id): &(u64, u32)| {
            fleet::index_of(members, *task_id).expect("only members stand on the ring")
        };
        let point_tasks: Vec<usize> = points.iter().map(task_index).collect();
        let starts: Vec<usize> =
            interval.loads().iter().map(|(key, _)| self.ring.next(*key)).collect();

        let mut loads = vec![0.0; members.len()];
        let mut placements = Vec::new();
        let mut load_so_far = 0.0;
        for RequestChunk { key_index, cost } in chunks(interval, members.len(), &mut self.prng) {
            load_so_far += cost as f64;
            let start = starts[key_index as usize];
            let clockwise = point_tasks[start..].iter().chain(&point_tasks[..start]);
            // All bounds together exceed the load, so some task is below its own. If rounding hides
            // it, the key's own task takes the chunk.
            let taker = clockwise
                .copied()
                .find(|task_index| loads[*task_index] < max_shares[*task_index] * load_so_far);
            let taker = taker.unwrap_or(point_tasks[start]);
            loads[taker] += cost as f64;
            placements.push(Placement { key_index, task_id: members[taker].id, cost });
        }
        (loads, placements)
    }

    /// Remembers which tasks served each key. Returns the load on tasks that did not serve its key
    /// in the previous interval.
    fn record_placements(&mut self, interval: &Interval, mut placements: Vec<Placement>) -> u64 {
        placements.sort_unstable();
        let mut pairs = Vec::with_capacity(placements.len());
        let mut moved_load = 0;
        for group in
            placements.chunk_by(|a, b| a.key_index == b.key_index && a.task_id == b.task_id)
        {
            let Placement { key_index, task_id, .. } = group[0];
            let (key, _) = interval.loads()[key_index as usize];
            if self.previous.as_ref().is_some_and(|previous| !previous.has_served(key, task_id)) {
                moved_load += group.iter().map(|placement| placement.cost).sum::<u64>();
            }
            pairs.push((key, task_id));
        }

        self.previous = Some(PreviousInterval { ring: self.ring.clone(), pairs });
        moved_load
    }
}

impl CompetingPolicy for BoundedRing {
    fn name(&self) -> String {
        "bounded-ring".to_owned()
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        self.ring.set_members(round.members);
    }

    fn serve(&mut self, members: &[FleetMember], interval: &Interval) -> IntervalResult {
        self.ring.set_members(members);
        let (loads, placements) = self.route(members, interval);
        let moved_load = self.record_placements(interval, placements);

        // There is no plan, so there are no moves and no churn by key range.
        let load = moved_load as f64 / interval.total().max(1) as f64;
        let churn = LayoutChurn { load, ..LayoutChurn::default() };
        IntervalResult { loads, churn, unserved: 0.0 }
    }

    fn slices(&self) -> usize {
        self.ring.points.len()
    }
}

impl PreviousInterval {
    /// Returns true if the task served the key, or would have served it without any request.
    fn has_served(&self, key: SliceKey, id: u32) -> bool {
        let first = self.pairs.partition_point(|pair| pair.0 < key);
        match self.pairs.get(first) {
            Some(pair) if pair.0 == key => self.pairs[first..].binary_search(&(key, id)).is_ok(),
            _ => self.ring.points[self.ring.next(key)].1 == id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::CHUNKS_PER_TASK;
    use crate::policy::draft_layout::tests::members;

    fn ring() -> BoundedRing {
        BoundedRing::new(100, 1.15, 7)
    }

    /// A hot key and a thousand others.
    fn skewed(hot: u64) -> Interval {
        let mut loads = vec![(SliceKey::of(b"hot"), hot)];
        loads.extend((0..1_000_u64).map(|key| (SliceKey::of(&key.to_le_bytes()), 10)));
        Interval::new(loads)
    }

    #[test]
    fn no_task_is_above_its_bound_by_more_than_a_chunk() {
        let mut tasks = members(10);
        for uneven in [false, true] {
            tasks[3].capacity = if uneven { 3_000 } else { 1_000 };
            let capacity: f64 = tasks.iter().map(|task| f64::from(task.capacity)).sum();
            for hot in [0, 1_000, 20_000] {
                let interval = skewed(hot);
                let served = ring().serve(&tasks, &interval);
                let total: f64 = served.loads.iter().sum();
                assert_eq!(total, interval.total() as f64);
                for (load, task) in served.loads.iter().zip(&tasks) {
                    let share_due = total * f64::from(task.capacity) / capacity;
                    let chunk = (total / 10.0 / CHUNKS_PER_TASK as f64).max(10.0);
                    assert!(*load <= 1.15 * share_due + chunk, "{hot}: {load} of {share_due}");
                }
            }
        }
    }

    #[test]
    fn a_key_stays_with_its_task_while_that_has_room() {
        // With a bound out of reach this is consistent hashing.
        let tasks = members(10);
        let mut ring = BoundedRing::new(100, 1e9, 7);
        let served = ring.serve(&tasks, &skewed(500));
        let mut own = vec![0.0; 10];
        for (key, load) in skewed(500).loads() {
            own[ring.ring.points[ring.ring.next(*key)].1 as usize] += *load as f64;
        }
        assert_eq!(served.loads, own);
        assert_eq!(ring.serve(&tasks, &skewed(500)).churn.load, 0.0);
    }

    #[test]
    fn a_key_too_hot_for_one_task_walks_on() {
        // Half of the load is one key. That is the share of five tasks, and each takes up to 1.15
        // of its own.
        let mut ring = ring();
        ring.serve(&members(10), &skewed(10_000));
        let pairs = &ring.previous.as_ref().unwrap().pairs;
        let servers = pairs.iter().filter(|pair| pair.0 == SliceKey::of(b"hot")).count();
        assert!(servers >= 5, "{servers}");
    }

    #[test]
    fn churn_is_load_on_a_task_that_did_not_serve_the_key_before() {
        let tasks = members(2);
        let a = Interval::new(vec![(SliceKey(1), 6)]);
        let b = Interval::new(vec![(SliceKey(2), 6)]);
        let mut ring = BoundedRing::new(1, 1e9, 7);
        assert_eq!(ring.serve(&tasks, &a).churn.load, 0.0, "nothing was before");
        assert_eq!(ring.serve(&tasks, &b).churn.load, 0.0, "its own task would have served it");
        let (owner, other) = {
            let owner = ring.ring.points[ring.ring.next(SliceKey(2))].1;
            (owner as usize, 1 - owner as usize)
        };
        let moved = ring.serve(&tasks[other..=other], &b);
        assert_eq!((moved.churn.load, moved.loads), (1.0, vec![6.0]), "task {owner} is gone");
        assert_eq!(ring.serve(&tasks[other..=other], &b).churn.load, 0.0);
    }

    #[test]
    fn an_interval_without_load_is_served() {
        let served = ring().serve(&members(3), &Interval::default());
        assert_eq!(served, IntervalResult { loads: vec![0.0; 3], ..IntervalResult::default() });
    }
}
