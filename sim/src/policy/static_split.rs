//! `static`: each task gets its share of the key space by capacity, whatever the load. This is an
//! even split by hand.
//!
//! When tasks come or go, only the necessary keys move. The ranges of lost tasks, and the excess of
//! the others over their new share, go to tasks below theirs.

use std::ops::Range;

use mandoline_core::model::key_hash::SliceKey;

use crate::fleet::{self, FleetMember};
use crate::layout::{Holders, Layout};
use crate::policy::{Planner, PolicyRound};

/// The number of possible keys.
const KEY_COUNT: u128 = 1 << 64;

/// The planner `static`.
#[derive(Clone, Debug, Default)]
pub struct StaticSplit {
    /// Sorted by key. Empty before the first plan.
    runs: Vec<Run>,
    /// The tasks of the last plan.
    members: Vec<FleetMember>,
}

/// The keys of one task, from `start` up to the start of the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    start: SliceKey,
    task_id: u32,
}

/// A range of keys during planning.
struct Piece {
    keys: Range<u128>,
    /// The id of the task that keeps the keys; `None` if they are free.
    owner: Option<u32>,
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
        let runs = self.runs.iter().map(|run| (run.start, Holders::from(run.task_id)));
        Layout::from_runs(runs.collect()).expect("runs tile the key space from its first key on")
    }
}

/// Splits the key space again, with as few moves as an even split allows.
fn split(runs: &[Run], members: &[FleetMember]) -> Vec<Run> {
    let mut quotas = quotas(members);
    let pieces = keep_within_quotas(runs, members, &mut quotas);
    let mut new_runs = assign_free_keys(pieces, members, quotas);
    // Neighbours with the same task become one run.
    new_runs.dedup_by_key(|run| run.task_id);
    new_runs
}

/// Lets each task keep its keys up to its quota, and frees all other keys. Subtracts the kept keys
/// from `quotas`.
fn keep_within_quotas(runs: &[Run], members: &[FleetMember], quotas: &mut [u128]) -> Vec<Piece> {
    if runs.is_empty() {
        return vec![Piece { keys: 0..KEY_COUNT, owner: None }];
    }

    let mut pieces = Vec::new();
    for (index, run) in runs.iter().enumerate() {
        let start = u128::from(run.start.0);
        let end = runs.get(index + 1).map_or(KEY_COUNT, |next| u128::from(next.start.0));

        let mut free_from = start;
        if let Some(task_index) = fleet::index_of(members, run.task_id) {
            let kept_width = (end - start).min(quotas[task_index]);
            quotas[task_index] -= kept_width;
            free_from += kept_width;
        }

        if start < free_from {
            pieces.push(Piece { keys: start..free_from, owner: Some(run.task_id) });
        }
        if free_from < end {
            pieces.push(Piece { keys: free_from..end, owner: None });
        }
    }
    pieces
}

/// Gives the free keys to the tasks that have some quota left, in order. Returns all runs.
fn assign_free_keys(pieces: Vec<Piece>, members: &[FleetMember], quotas: Vec<u128>) -> Vec<Run> {
    let mut takers = members.iter().zip(quotas).filter(|(_, quota)| *quota > 0).peekable();
    let mut runs = Vec::new();
    for Piece { mut keys, owner } in pieces {
        if let Some(task_id) = owner {
            runs.push(Run { start: SliceKey(keys.start as u64), task_id });
            continue;
        }
        while !keys.is_empty() {
            let (member, quota) = takers.peek_mut().expect("quotas add up to the key space");
            runs.push(Run { start: SliceKey(keys.start as u64), task_id: member.id });

            let width = (keys.end - keys.start).min(*quota);
            keys.start += width;
            *quota -= width;
            if *quota == 0 {
                takers.next();
            }
        }
    }
    runs
}

/// Returns the number of keys that each task should have. They add up to exactly `KEY_COUNT`.
fn quotas(members: &[FleetMember]) -> Vec<u128> {
    let total_capacity: u128 = members.iter().map(|member| u128::from(member.capacity)).sum();
    let mut quotas = Vec::with_capacity(members.len());
    let mut capacity_so_far = 0;
    let mut start = 0;
    for member in members {
        capacity_so_far += u128::from(member.capacity);
        let end = KEY_COUNT * capacity_so_far / total_capacity.max(1);
        quotas.push(end - start);
        start = end;
    }
    quotas
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::slice_map::SliceMap;

    use super::*;

    const Q: u64 = 1 << 62;

    fn members(ids: &[u32]) -> Vec<FleetMember> {
        let member = |id: &u32| FleetMember { id: *id, capacity: 1_000, revision: 0 };
        ids.iter().map(member).collect()
    }

    fn at(runs: &[(u64, u32)]) -> Vec<Run> {
        runs.iter().map(|(start, id)| Run { start: SliceKey(*start), task_id: *id }).collect()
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
            let pairs = runs.iter().map(|run| (run.start, run.task_id)).collect();
            assert!(SliceMap::from_runs(pairs).is_ok());
        }
    }
}
