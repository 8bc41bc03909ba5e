//! A layout assigns keys to tasks. This module measures it under the load of an interval: the load
//! of each task, and the load that a change moves.
//!
//! Each measure is one pass beside the sorted keys of the interval. All policies are judged by the
//! same two functions, `task_loads` and `churn`, never by a number of their own.

use std::ops::Deref;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;

use crate::fleet::{self, FleetMember};
use crate::interval::Interval;

/// The ids of the tasks that hold a slice: sorted, none twice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holders(Vec<u32>);

impl FromIterator<u32> for Holders {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> Self {
        let mut ids: Vec<u32> = ids.into_iter().collect();
        ids.sort_unstable();
        ids.dedup();
        Self(ids)
    }
}

impl From<u32> for Holders {
    fn from(id: u32) -> Self {
        Self(vec![id])
    }
}

impl Deref for Holders {
    type Target = [u32];

    fn deref(&self) -> &[u32] {
        &self.0
    }
}

/// The holders of every key.
pub type Layout = SliceMap<Holders>;

/// The difference between two layouts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LayoutChurn {
    /// The share of the interval's load on tasks that did not hold its keys before.
    pub load: f64,
    /// The share of all possible keys on tasks that did not hold them before.
    pub keys: f64,
    /// Replicas that came, went, or moved from one member to another.
    pub moves: u64,
}

/// Cuts the key space into slices of equal width, at least one. `holders` names the holders of
/// each.
pub fn even(slices: usize, mut holders: impl FnMut(usize) -> Holders) -> Layout {
    let slices = slices.max(1);
    let start = |index: usize| SliceKey((((index as u128) << 64) / slices as u128) as u64);
    let runs = (0..slices).map(|index| (start(index), holders(index))).collect();
    Layout::from_runs(runs).expect("starts are strictly sorted")
}

/// Updates the load of each slice from the reports of an interval. Slices whose holders are all
/// `silent` (sorted) keep their load. One report is enough, because a slice's load is spread evenly
/// over its holders.
pub fn update_loads(layout: &Layout, loads: &mut [f64], interval: &Interval, silent: &[u32]) {
    let measured = interval.by_slice(layout);
    for ((load, measured), (_, holders)) in loads.iter_mut().zip(measured).zip(layout.iter()) {
        if holders.iter().any(|id| silent.binary_search(id).is_err()) {
            *load = measured as f64;
        }
    }
}

/// Returns the load of each task in the order of the members, and the load without a living holder.
/// A slice's load is spread evenly over its living holders.
pub fn task_loads(
    layout: &Layout,
    interval: &Interval,
    members: &[FleetMember],
) -> (Vec<f64>, f64) {
    let mut loads = vec![0.0; members.len()];
    let mut unserved = 0.0;
    for ((_, holders), load) in layout.iter().zip(interval.by_slice(layout)) {
        let load = load as f64;
        let living = || holders.iter().filter_map(|id| fleet::index_of(members, *id));
        let count = living().count();
        living().for_each(|index| loads[index] += load / count as f64);
        if count == 0 {
            unserved += load;
        }
    }
    (loads, unserved)
}

/// Measures a change of layout by the load of an interval. A slice with `r` holders, one of them
/// new, moves 1/r of its load.
pub fn churn(before: &Layout, after: &Layout, interval: &Interval) -> LayoutChurn {
    if before == after {
        return LayoutChurn::default();
    }
    // Each run of keys lies within one slice of each layout.
    let runs = before.iter().flat_map(|(old, old_holders)| {
        let parts = after.touching(old);
        parts.map(move |(new, new_holders)| {
            (new.first().max(old.first()), (old_holders, new_holders))
        })
    });
    let runs = SliceMap::from_runs(runs.collect()).expect("both layouts are in order");
    let mut load = 0.0;
    let mut keys = 0.0;
    let mut moves = 0;
    for ((slice, (old_holders, new_holders)), run_load) in runs.iter().zip(interval.by_slice(&runs))
    {
        let added = new_holders.iter().filter(|id| old_holders.binary_search(id).is_err()).count();
        let removed = old_holders.len() - (new_holders.len() - added);
        moves += added.max(removed) as u64;
        if added > 0 {
            let share = added as f64 / new_holders.len() as f64;
            load += run_load as f64 * share;
            keys += share_of(slice.first().0, slice.last().0) * share;
        }
    }
    LayoutChurn { load: load / interval.total().max(1) as f64, keys, moves }
}

/// Returns the share of the key space from one key to another, both included.
pub(crate) fn share_of(first: u64, last: u64) -> f64 {
    ((last - first) as f64 + 1.0) / KEYS
}

/// The number of possible keys: 2^64.
pub(crate) const KEYS: f64 = 18_446_744_073_709_551_616.0;

#[cfg(test)]
mod tests {
    use super::*;

    const A: u32 = 1;
    const B: u32 = 2;
    const C: u32 = 7;

    fn layout(runs: &[(u64, &[u32])]) -> Layout {
        let run = |(start, ids): &(u64, &[u32])| (SliceKey(*start), ids.iter().copied().collect());
        Layout::from_runs(runs.iter().map(run).collect()).unwrap()
    }

    fn members() -> Vec<FleetMember> {
        let member = |id| FleetMember { id, capacity: 1_000, revision: 0 };
        [A, B, C].map(member).to_vec()
    }

    /// Four keys, one at the beginning of each quarter: 10, 20, 30 and 40.
    fn interval() -> Interval {
        Interval::new((0..4).map(|quarter| (SliceKey(quarter << 62), 10 * (quarter + 1))).collect())
    }

    const Q: u64 = 1 << 62;

    #[test]
    fn an_even_layout_has_slices_of_equal_width() {
        let even = even(4, |index| Holders::from(index as u32));
        let starts: Vec<SliceKey> = even.iter().map(|(slice, _)| slice.first()).collect();
        assert_eq!(starts, [0, Q, 2 * Q, 3 * Q].map(SliceKey));
        assert_eq!(*even.get(SliceKey(2 * Q)).1, Holders::from(2));
    }

    #[test]
    fn holders_are_sorted_and_none_comes_twice() {
        assert_eq!(*[3, 1, 3].into_iter().collect::<Holders>(), [1, 3]);
        assert_eq!([3, 3].into_iter().collect::<Holders>(), Holders::from(3));
    }

    #[test]
    fn a_slice_has_the_load_of_its_keys() {
        let layout = layout(&[(0, &[A]), (1, &[A]), (Q + 1, &[B]), (3 * Q, &[])]);
        assert_eq!(interval().by_slice(&layout), [10, 20, 30, 40]);
        assert_eq!(Interval::default().by_slice(&layout), [0, 0, 0, 0]);
        let mut loads = [7.0; 4];
        update_loads(&layout, &mut loads, &interval(), &[B]);
        assert_eq!(loads, [10.0, 20.0, 7.0, 7.0]);
    }

    #[test]
    fn a_slices_load_is_spread_over_the_holders_that_live() {
        // Task A has 10. A and B share 20. B has 30, since the other holder is gone. The last 40
        // have no living holder.
        let layout = layout(&[(0, &[A]), (Q, &[A, B]), (2 * Q, &[B, 9]), (3 * Q, &[9])]);
        let loads = task_loads(&layout, &interval(), &members());
        assert_eq!(loads, (vec![20.0, 40.0, 0.0], 40.0));
    }

    #[test]
    fn what_stays_where_it_was_is_no_churn() {
        let before = layout(&[(0, &[A]), (2 * Q, &[A, B])]);
        let split = layout(&[(0, &[A]), (Q, &[A]), (2 * Q, &[A, B]), (3 * Q, &[A, B])]);
        let still = LayoutChurn::default();
        assert_eq!(churn(&before, &before, &interval()), still);
        assert_eq!(churn(&before, &split, &interval()), still);
        assert_eq!(churn(&split, &before, &interval()), still);
    }

    #[test]
    fn what_lands_on_someone_new_is_churn() {
        let before = layout(&[(0, &[A])]);
        let after = layout(&[(0, &[A]), (3 * Q, &[B])]);
        let moved = churn(&before, &after, &interval());
        assert_eq!(moved, LayoutChurn { load: 0.4, keys: 0.25, moves: 1 });
    }

    #[test]
    fn a_new_replica_is_churn_for_its_share_and_one_that_goes_is_only_a_move() {
        let one = layout(&[(0, &[A]), (2 * Q, &[B])]);
        let two = layout(&[(0, &[A]), (2 * Q, &[B, C])]);
        let grown = churn(&one, &two, &interval());
        assert_eq!(grown, LayoutChurn { load: 0.35, keys: 0.25, moves: 1 });
        let shrunk = churn(&two, &one, &interval());
        assert_eq!(shrunk, LayoutChurn { load: 0.0, keys: 0.0, moves: 1 });
    }

    #[test]
    fn stretches_that_neither_layout_knows_alone_are_weighed_alone() {
        // Before, A has three quarters and C one. After, A has the first and B the rest. So B gets
        // 20 + 30 + 40.
        let before = layout(&[(0, &[A]), (3 * Q, &[C])]);
        let after = layout(&[(0, &[A]), (Q, &[B])]);
        let moved = churn(&before, &after, &interval());
        assert_eq!(moved, LayoutChurn { load: 0.9, keys: 0.75, moves: 2 });
    }

    #[test]
    fn churn_of_an_empty_interval_is_by_keys_alone() {
        let moved = churn(&layout(&[(0, &[A])]), &layout(&[(0, &[B])]), &Interval::default());
        assert_eq!(moved, LayoutChurn { load: 0.0, keys: 1.0, moves: 1 });
    }
}
