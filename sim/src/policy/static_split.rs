//! `static`: each task gets its share of the key space by capacity, whatever the load. This is an
//! even split by hand.
//!
//! When tasks come or go, only the necessary keys move. The ranges of lost tasks, and the excess of
//! the others over their new share, go to tasks below theirs.

use mandoline_core::key_hash::SliceKey;

use crate::fleet::{self, FleetMember};
use crate::layout::{Holders, Layout};
use crate::policy::{Planner, PolicyRound};

/// The planner `static`.
#[derive(Clone, Debug, Default)]
pub struct StaticSplit {
    // The start and the holder of each run of keys. Empty before the first plan.
    runs: Vec<(SliceKey, u32)>,
    members: Vec<FleetMember>,
}

impl Planner for StaticSplit {
    fn name(&self) -> String {
        "static".to_owned()
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        if self.members != round.members {
            self.members = round.members.to_vec();
            self.runs = split(&self.runs, &self.members);
        }
    }

    fn layout(&self) -> Layout {
        let runs = self.runs.iter().map(|(start, id)| (*start, Holders::from(*id)));
        Layout::from_runs(runs.collect()).expect("runs tile the key space from its first key on")
    }
}

/// Splits the key space again, with as few moves as an even split allows.
fn split(runs: &[(SliceKey, u32)], members: &[FleetMember]) -> Vec<(SliceKey, u32)> {
    let mut quota = quotas(members);
    // Each task keeps its keys up to its share. The rest is free.
    let mut pieces: Vec<(SliceKey, u128, Option<u32>)> = Vec::new();
    let whole = [(SliceKey::MIN, u32::MAX)];
    let runs = if runs.is_empty() { &whole[..] } else { runs };
    for (index, (start, id)) in runs.iter().enumerate() {
        let end = runs.get(index + 1).map_or(1 << 64, |(next, _)| u128::from(next.0));
        let width = end - u128::from(start.0);
        let retained_width = fleet::index_of(members, *id).map_or(0, |task_index| {
            let retained_width = width.min(quota[task_index]);
            quota[task_index] -= retained_width;
            retained_width
        });
        if retained_width > 0 {
            pieces.push((*start, retained_width, Some(*id)));
        }
        if retained_width < width {
            pieces.push((
                SliceKey((u128::from(start.0) + retained_width) as u64),
                width - retained_width,
                None,
            ));
        }
    }
    // Free keys go to the tasks below their share, in order.
    let mut takers = members.iter().zip(quota).filter(|(_, quota)| *quota > 0).peekable();
    let mut split: Vec<(SliceKey, u32)> = Vec::new();
    let mut give = |start: SliceKey, id: u32| {
        if split.last().is_none_or(|(_, last)| *last != id) {
            split.push((start, id));
        }
    };
    for (start, width, owner) in pieces {
        let mut start = u128::from(start.0);
        let mut width = width;
        if let Some(id) = owner {
            give(SliceKey(start as u64), id);
            continue;
        }
        while width > 0 {
            let (member, quota) = takers.peek_mut().expect("quotas add up to the key space");
            let taken = width.min(*quota);
            give(SliceKey(start as u64), member.id);
            start += taken;
            width -= taken;
            *quota -= taken;
            if *quota == 0 {
                takers.next();
            }
        }
    }
    split
}

/// Returns the share of each task in the 2^64 keys. The shares add up exactly.
fn quotas(members: &[FleetMember]) -> Vec<u128> {
    let total: u128 = members.iter().map(|member| u128::from(member.capacity)).sum();
    let mut before = 0;
    let mut sum = 0;
    let quota = |member: &FleetMember| {
        sum += u128::from(member.capacity);
        let until = (sum << 64) / total.max(1);
        let quota = until - before;
        before = until;
        quota
    };
    members.iter().map(quota).collect()
}

#[cfg(test)]
mod tests {
    use mandoline_core::slice_map::SliceMap;

    use super::*;

    const Q: u64 = 1 << 62;

    fn members(ids: &[u32]) -> Vec<FleetMember> {
        let member = |id: &u32| FleetMember { id: *id, capacity: 1_000, revision: 0 };
        ids.iter().map(member).collect()
    }

    fn at(runs: &[(u64, u32)]) -> Vec<(SliceKey, u32)> {
        runs.iter().map(|(start, id)| (SliceKey(*start), *id)).collect()
    }

    #[test]
    fn everyone_has_the_same_width_at_first_or_by_capacity() {
        let even = split(&[], &members(&[3, 5, 7, 9]));
        assert_eq!(even, at(&[(0, 3), (Q, 5), (2 * Q, 7), (3 * Q, 9)]));
        let mut uneven = members(&[3, 5]);
        uneven[1].capacity = 3_000;
        assert_eq!(split(&[], &uneven), at(&[(0, 3), (Q, 5)]));
    }

    #[test]
    fn a_replacement_takes_over_what_its_predecessor_had() {
        let before = at(&[(0, 3), (Q, 5), (2 * Q, 7), (3 * Q, 9)]);
        let after = split(&before, &members(&[3, 7, 9, 11]));
        assert_eq!(after, at(&[(0, 3), (Q, 11), (2 * Q, 7), (3 * Q, 9)]));
    }

    #[test]
    fn newcomers_take_only_what_the_others_have_too_much() {
        let before = split(&[], &members(&[0, 1]));
        let after = split(&before, &members(&[0, 1, 2, 3]));
        assert_eq!(after, at(&[(0, 0), (Q, 2), (2 * Q, 1), (3 * Q, 3)]));
        // Back to two tasks: both happen to get their old ranges again.
        assert_eq!(split(&after, &members(&[0, 1])), at(&[(0, 0), (2 * Q, 1)]));
    }

    #[test]
    fn shares_that_do_not_divide_evenly_still_tile_the_key_space() {
        let mut runs = Vec::new();
        for count in [7, 3, 10, 1, 9] {
            let ids: Vec<u32> = (0..count).collect();
            runs = split(&runs, &members(&ids));
            assert!(SliceMap::from_runs(runs.clone()).is_ok());
        }
    }
}
