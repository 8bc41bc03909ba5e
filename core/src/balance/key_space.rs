//! Spreads slices without load by key space, relative to the capacity of the tasks.
//!
//! An idle slice weighs next to nothing, so load does not say where it belongs. But callers may ask for its keys at any
//! moment, and a task with many of them gets much to do then.
//!
//! Cold key space becomes uneven when tasks join one after another, because newcomers are given slices by load alone.
//! So it is evened out when a task joins without slices, and stays put otherwise. Else keys that are cold now and then
//! would wander around forever.

use std::cmp::Reverse;

use crate::balance::draft::{Draft, LOAD};
use crate::balance::proportion::{scale, space_of};
use crate::plan::Reason;
use crate::slice::Slice;
use crate::spec::Ratio;

/// Cuts cold parts that are too wide to be spread evenly, and returns the added pieces. `mean` is the even share of the
/// key space.
pub(super) fn cut_wide(draft: &mut Draft<'_>, parts: &[u32], mean: u64) -> Vec<u32> {
    let most = draft.parts_max();
    let widest = mean / PIECES;
    let mut wide = parts.to_vec();
    let mut added = Vec::new();
    while let Some(part) = wide.pop() {
        if space_of(draft.slices.of(part)) > widest
            && draft.slices.count() < most
            && draft.is_cold(part)
            && let Some(upper) = draft.halve(part)
        {
            added.push(upper);
            wide.extend([part, upper]);
        }
    }
    added
}

/// Returns the key space of an ordinary task if all tasks have their even share.
pub(super) fn mean(draft: &Draft<'_>) -> u64 {
    scale(space_of(Slice::FULL), 1_000, draft.meters[LOAD].capacity())
}

/// No piece is wider than a task's even share divided by this.
const PIECES: u64 = 8;

/// Moves cold parts from tasks with far more than their share of the key space to those with the least.
pub(super) fn level(draft: &mut Draft<'_>) {
    let policy = &draft.round.policy;
    if !draft.holders.has_newcomer()
        || policy.frozen
        || policy.spec.churn_budget.millionths() == 0
        || draft.budget.is_free
    {
        return;
    }
    let mean = mean(draft);
    let limit = CROWDED.of(mean);
    let crowded = |holder: &u32| draft.holders[*holder].crowding() > limit;
    let takes = |holder: &u32| draft.meters[LOAD].takes(*holder);
    let holders = draft.holders.all();
    let mut crowded: Vec<u32> = holders.filter(takes).filter(crowded).collect();
    if crowded.is_empty() {
        return;
    }
    crowded.sort_by_key(|holder| (Reverse(draft.holders[*holder].crowding()), *holder));
    draft.holders.sort_by_space();
    // A holder takes no parts while it is crowded, so its list holds until its turn.
    let mut spare = spare_parts(draft, &crowded);
    for from in crowded {
        let mut parts = spare[from as usize].take().expect("a crowded holder has a list");
        parts.extend(cut_wide(draft, &parts, mean));
        parts.sort_by_key(|part| (Reverse(draft.slices.of(*part).width()), *part));
        for part in parts {
            if draft.holders[from].crowding() <= mean {
                break;
            }
            if let Some(to) = taker(draft, part, from, mean) {
                draft.budget.spend(draft.load(part));
                draft.shift(part, Some(from), Some(to), Reason::Fill);
            }
        }
    }
}

/// Lists the parts that each of the givers can give away, by holder. Other holders have no list.
fn spare_parts(draft: &Draft<'_>, givers: &[u32]) -> Vec<Option<Vec<u32>>> {
    let mut spare = vec![None; draft.holders.count()];
    givers.iter().for_each(|giver| spare[*giver as usize] = Some(Vec::new()));
    for part in draft.slices.all() {
        if let [holder] = draft.replicas.of(part)
            && let Some(parts) = &mut spare[*holder as usize]
            && draft.is_cold(part)
            && !draft.fixed.has(part)
        {
            parts.push(part);
        }
    }
    spare
}

/// Finds the task with the least key space that may have a part. It must not end up more crowded than the giver.
fn taker(draft: &Draft<'_>, part: u32, from: u32, mean: u64) -> Option<u32> {
    let space = space_of(draft.slices.of(part));
    let mut emptiest = draft.holders.by_space().take(TAKERS_MAX);
    let fits = |(has, to): &(u64, u32)| {
        *has < mean
            && has + draft.meters[LOAD].for_ordinary(*to, space) < draft.holders[from].crowding()
            && draft.may_hold(part, *to, Some(from))
    };
    let found = emptiest.find(fits).map(|(_, to)| to);
    found.filter(|to| *to != from && space > 0 && draft.load(part) <= draft.budget.left())
}

/// A task gives key space away from this multiple of its even share on. Smaller differences come from placement by
/// load.
const CROWDED: Ratio = Ratio::percent(120);
/// How many tasks to try for a part.
const TAKERS_MAX: usize = 64;
