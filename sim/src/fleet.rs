//! The fleet of a simulated service: the tasks in each interval, and the events that change them.
//!
//! A fleet has no state: the tasks of interval `t` follow from `t` alone. So every policy sees the
//! same fleet, in any order of runs.

use std::ops::Range;

use mandoline_core::model::task::{Capacity, CapacityError};
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

/// The maximum number of tasks of a job (`docs`: limits).
pub const TASKS_MAX: u32 = 10_000;

/// A task in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FleetMember {
    /// Its id. Ids are small, so they can index tables. The successor of a replaced task gets a new
    /// one. A task that comes back after a failure keeps its id, but holds nothing.
    pub id: u32,
    /// Its capacity, in thousandths of an ordinary task. Never zero.
    pub capacity: u32,
    /// The version of its program: higher is newer.
    pub revision: u32,
}

/// Returns the index of a task among members that are sorted by id.
pub(crate) fn index_of(members: &[FleetMember], id: u32) -> Option<usize> {
    members.binary_search_by_key(&id, |member| member.id).ok()
}

/// The events of a fleet.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FleetEvents {
    /// This share of the tasks, at least one, is gone from interval 20 to 40.
    pub fail: Option<f64>,
    /// Every task is replaced once by one with a new id and a newer revision, evenly from interval
    /// 20 over 30 intervals.
    pub rolling: bool,
    /// The number of tasks is multiplied by this from interval 20 to 45. The added tasks leave at
    /// the end.
    pub scale: Option<u32>,
    /// Tasks have these capacities in turn, as multiples of an ordinary task. If empty, all are
    /// ordinary.
    pub hetero: Vec<f64>,
    /// The report of each task is late or missing with this chance, in each interval.
    pub late: Option<f64>,
}

const FAIL: Range<usize> = 20..40;
const ROLLING_FROM: usize = 20;
const ROLLING_OVER: usize = 30;
const SCALE: Range<usize> = 20..45;

/// A fleet is not valid.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum FleetError {
    /// There is no task.
    #[error("the fleet has no tasks: give 1 to {TASKS_MAX}")]
    NoTasks,
    /// There are more than `TASKS_MAX` tasks at a time.
    #[error("{0} tasks at a time are too many: give 1 to {TASKS_MAX}")]
    TooMany(u64),
    /// A capacity is out of range.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    /// A share is not between 0 and 1, or leaves no task.
    #[error("the share {0} is out of range: give more than 0 and less than 1, such as 0.05")]
    Share(f64),
}

/// The tasks of a scenario over time.
#[derive(Clone, Debug, PartialEq)]
pub struct Fleet {
    // Invariant: 1 to TASKS_MAX, with `scale` too.
    tasks: u32,
    seed: u64,
    // Invariant: not empty, none zero. The slots get them in turn.
    capacities: Vec<u32>,
    events: FleetEvents,
}

impl Fleet {
    /// Makes a fleet of ordinary tasks without events.
    pub fn steady(tasks: u32) -> Result<Self, FleetError> {
        Self::new(tasks, FleetEvents::default())
    }

    /// Makes a fleet with this many tasks at the start.
    pub fn new(tasks: u32, events: FleetEvents) -> Result<Self, FleetError> {
        let peak_tasks = u64::from(tasks) * u64::from(events.scale.unwrap_or(1));
        if peak_tasks == 0 {
            return Err(FleetError::NoTasks);
        }
        if peak_tasks > u64::from(TASKS_MAX) {
            return Err(FleetError::TooMany(peak_tasks));
        }
        let thousandths = |times: &f64| Capacity::new(*times).map(Capacity::thousandths);
        let mut capacities: Vec<u32> =
            events.hetero.iter().map(thousandths).collect::<Result<_, _>>()?;
        if capacities.is_empty() {
            capacities.push(Capacity::ONE.thousandths());
        }
        if let Some(share) = events.fail.filter(|share| !(*share > 0.0 && *share < 1.0)) {
            return Err(FleetError::Share(share));
        }
        if let Some(share) = events.late.filter(|share| !(0.0..1.0).contains(share)) {
            return Err(FleetError::Share(share));
        }
        Ok(Self { tasks, seed: 0, capacities, events })
    }

    /// Sets the seed that decides on failed tasks and late reports.
    #[must_use]
    pub fn seeded(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Returns the tasks of an interval, sorted by id. Never empty.
    pub fn members(&self, interval: usize) -> Vec<FleetMember> {
        let failed = self.failed(interval);
        let scale = if SCALE.contains(&interval) { self.events.scale } else { None };
        let slots = self.tasks * scale.unwrap_or(1);
        let alive = (0..slots).filter(|slot| failed.binary_search(slot).is_err());
        let mut members: Vec<FleetMember> = alive.map(|slot| self.member(slot, interval)).collect();
        members.sort_unstable_by_key(|member| member.id);
        members
    }

    /// Returns the tasks without a report of the interval before, sorted: it is missing, or too
    /// late for this plan.
    pub fn silent(&self, interval: usize) -> Vec<u32> {
        if interval == 0 {
            return Vec::new();
        }
        let Some(late) = self.events.late else { return Vec::new() };
        let mut prng = SplitMix64::seed_from_u64(mix(self.seed ^ LATE_STREAM, interval as u64));
        let mut members = self.members(interval);
        members.retain(|_| prng.random::<f64>() < late);
        members.iter().map(|member| member.id).collect()
    }

    /// Returns the share of the load that even plans must move in this interval. This is the load
    /// of the tasks that left, or the share of the new ones if that is more.
    pub fn forced(&self, interval: usize) -> f64 {
        let Some(before) = interval.checked_sub(1) else { return 0.0 };
        let before = self.members(before);
        let after = self.members(interval);
        moved_out(&before, &after).max(moved_out(&after, &before))
    }

    fn member(&self, slot: u32, interval: usize) -> FleetMember {
        let capacity = self.capacities[slot as usize % self.capacities.len()];
        // Tasks added by scaling out stay as they are.
        let is_replaced = self.events.rolling
            && slot < self.tasks
            && interval >= ROLLING_FROM + slot as usize * ROLLING_OVER / self.tasks as usize;
        let id =
            if is_replaced { slot + self.tasks * self.events.scale.unwrap_or(1) } else { slot };
        FleetMember { id, capacity, revision: u32::from(is_replaced) }
    }

    /// Returns the slots that have failed in an interval, sorted.
    fn failed(&self, interval: usize) -> Vec<u32> {
        if !FAIL.contains(&interval) {
            return Vec::new();
        }
        let Some(share) = self.events.fail else { return Vec::new() };

        let count = ((f64::from(self.tasks) * share).round() as u32).max(1);
        // In a fleet of one the task never fails: no other task could take over.
        let count = count.min(self.tasks - 1) as usize;
        let mut slots: Vec<u32> = (0..self.tasks).collect();
        let mut prng = SplitMix64::seed_from_u64(mix(self.seed, FAIL_STREAM));
        for index in 0..count {
            let other = index + prng.random_range(0..(slots.len() - index) as u64) as usize;
            slots.swap(index, other);
        }
        slots.truncate(count);
        slots.sort_unstable();
        slots
    }
}

/// Returns the share of the capacity of `members` whose tasks are not in `others`. Both are sorted
/// by id.
fn moved_out(members: &[FleetMember], others: &[FleetMember]) -> f64 {
    let capacity = |member: &FleetMember| u64::from(member.capacity);
    let alone = |member: &&FleetMember| index_of(others, member.id).is_none();
    let all: u64 = members.iter().map(capacity).sum();
    members.iter().filter(alone).map(capacity).sum::<u64>() as f64 / all as f64
}

/// Combines two numbers into a seed.
fn mix(a: u64, b: u64) -> u64 {
    SplitMix64::seed_from_u64(SplitMix64::seed_from_u64(a).next_u64() ^ b).next_u64()
}

/// Separate the random streams of one seed: any two numbers would do.
const FAIL_STREAM: u64 = 1;
const LATE_STREAM: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(tasks: u32, events: FleetEvents) -> Fleet {
        Fleet::new(tasks, events).unwrap()
    }

    fn ids(fleet: &Fleet, interval: usize) -> Vec<u32> {
        fleet.members(interval).iter().map(|member| member.id).collect()
    }

    #[test]
    fn those_who_fail_come_back() {
        let fleet = fleet(40, FleetEvents { fail: Some(0.05), ..FleetEvents::default() }).seeded(3);
        assert_eq!(ids(&fleet, 19).len(), 40);
        assert_eq!(ids(&fleet, 20).len(), 38);
        assert_eq!(ids(&fleet, 20), ids(&fleet, 39));
        assert_eq!(ids(&fleet, 40), ids(&fleet, 0));
        assert_ne!(ids(&fleet, 20), ids(&fleet.clone().seeded(4), 20));
    }

    #[test]
    fn a_rolling_restart_replaces_each_task_once() {
        let fleet = fleet(10, FleetEvents { rolling: true, ..FleetEvents::default() });
        assert_eq!(ids(&fleet, 19), (0..10).collect::<Vec<_>>());
        assert_eq!(ids(&fleet, 23), (2..12).collect::<Vec<_>>());
        assert_eq!(ids(&fleet, 49), (10..20).collect::<Vec<_>>());
        assert!(fleet.members(49).iter().all(|member| member.revision == 1));
    }

    #[test]
    fn scaling_in_the_newest_leave() {
        let fleet = fleet(3, FleetEvents { scale: Some(2), ..FleetEvents::default() });
        assert_eq!([19, 20, 44, 45].map(|t| ids(&fleet, t).len()), [3, 6, 6, 3]);
        assert_eq!(ids(&fleet, 45), [0, 1, 2]);
    }

    #[test]
    fn what_must_move_is_the_load_of_those_gone_or_the_due_of_newcomers() {
        let scaled = fleet(20, FleetEvents { scale: Some(2), ..FleetEvents::default() });
        assert_eq!([0, 19, 20, 21, 45].map(|t| scaled.forced(t)), [0.0, 0.0, 0.5, 0.0, 0.5]);
        let failing = fleet(20, FleetEvents { fail: Some(0.05), ..FleetEvents::default() });
        assert_eq!([20, 40].map(|t| failing.forced(t)), [0.05, 0.05]);
        let rolling = fleet(60, FleetEvents { rolling: true, ..FleetEvents::default() });
        assert_eq!([19, 20, 49, 50].map(|t| rolling.forced(t)), [0.0, 2.0 / 60.0, 2.0 / 60.0, 0.0]);
    }

    #[test]
    fn capacities_are_handed_out_in_turn() {
        let hetero = vec![1.0, 2.0, 0.5];
        let fleet = fleet(4, FleetEvents { hetero, ..FleetEvents::default() });
        let capacities: Vec<u32> = fleet.members(0).iter().map(|member| member.capacity).collect();
        assert_eq!(capacities, [1_000, 2_000, 500, 1_000]);
    }

    #[test]
    fn some_are_late_and_others_the_next_time() {
        let fleet = fleet(1_000, FleetEvents { late: Some(0.1), ..FleetEvents::default() });
        assert!(fleet.silent(0).is_empty());
        assert!((60..150).contains(&fleet.silent(5).len()));
        assert_ne!(fleet.silent(5), fleet.silent(6));
        assert_eq!(fleet.silent(5), fleet.silent(5));
    }

    #[test]
    fn impossible_fleets_are_refused() {
        let refused = |tasks, events| Fleet::new(tasks, events).unwrap_err();
        let steady = FleetEvents::default;
        assert_eq!(refused(0, steady()), FleetError::NoTasks);
        assert_eq!(refused(10_001, steady()), FleetError::TooMany(10_001));
        let scale = FleetEvents { scale: Some(2), ..steady() };
        assert_eq!(refused(6_000, scale), FleetError::TooMany(12_000));
        for capacity in [0.0, f64::NAN] {
            let hetero = FleetEvents { hetero: vec![1.0, capacity], ..steady() };
            assert!(matches!(refused(1, hetero), FleetError::Capacity(_)));
        }
        for share in [0.0, 1.0, 1.5] {
            let fail = FleetEvents { fail: Some(share), ..steady() };
            assert_eq!(refused(6, fail), FleetError::Share(share));
        }
        assert_eq!(refused(6, FleetEvents { late: Some(1.0), ..steady() }), FleetError::Share(1.0));
    }
}
