//! Evens out key space, relative to the capacity of the tasks.
//!
//! Load is measured for a short time, and most keys are not asked for meanwhile. If load alone
//! placed slices, each burst would skew the key space permanently, and a new task would get few
//! keys. So every round gives key space to tasks that have far too little of it, as long as that
//! does not make the load less even.

use std::collections::{BTreeMap, BTreeSet};

use crate::balance::plan::Reason;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, PartId};
use crate::balance::planner::proportion::{scale, space_of};
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::spec::Ratio;

/// Cuts parts that are too wide to be spread evenly, and returns the added pieces.
pub(super) fn cut_wide(draft: &mut Draft<'_>, mut parts: Vec<PartId>) -> Vec<PartId> {
    let widest = even_share(draft) / PIECES;
    let mut added = Vec::new();
    while let Some(part) = parts.pop() {
        if space_of(draft.slices.of(part)) > widest
            && draft.slices.count() < draft.parts_max()
            && let Some(upper) = draft.halve(part)
        {
            added.push(upper);
            parts.extend([part, upper]);
        }
    }
    added
}

/// Moves parts from the tasks with the most key space to those with far less, the emptiest first.
pub(super) fn level(draft: &mut Draft<'_>) {
    let policy = &draft.round.policy;
    if policy.frozen || policy.spec.churn_budget.millionths() == 0 || draft.budget.is_free {
        return;
    }
    // The keys that were hot will probably be hot again, so the layout that suited them stays.
    if draft.round.idle && !draft.holders.has_newcomer() {
        return;
    }

    let share = even_share(draft);
    let mut takers = takers(draft, share);
    if takers.is_empty() {
        return;
    }
    if draft.holders.has_newcomer() {
        cut_wide(draft, draft.slices.all().collect());
    }
    draft.holders.sort_by_space();
    draft.replicas.list_parts(|holder| draft.holders[holder].scaled_space() > share);

    let mut offers = BTreeMap::new();
    while let Some((_, to)) = takers.pop_first() {
        if let Some((part, from)) = next_move(draft, &mut offers, to, share) {
            draft.even_out(part, from, to, Reason::Fill);
            takers.insert((draft.holders[to].scaled_space(), to));
        }
    }
}

/// Returns the key space of an ordinary task if all tasks have their even share.
fn even_share(draft: &Draft<'_>) -> u64 {
    scale(space_of(Slice::FULL), 1_000, draft.meters[LOAD].capacity())
}

/// Returns the tasks with room for load and far less key space than another, ordered by their key
/// space.
fn takers(draft: &Draft<'_>, share: u64) -> BTreeSet<(u64, HolderId)> {
    let meter = &draft.meters[LOAD];
    let serving = || draft.holders.all().filter(|holder| meter.takes(*holder));
    let spaces = || serving().map(|holder| (draft.holders[holder].scaled_space(), holder));
    let max_space = spaces().map(|(space, _)| space).max().unwrap_or(0);
    let takes = |(space, holder): &(u64, HolderId)| {
        max_space - space > BEGIN_GAP.of(share) && meter.pressure(*holder) <= meter.limits.mean
    };
    spaces().filter(takes).collect()
}

/// A part that its holder can give away.
struct SparePart {
    part: PartId,
    weight: u64,
    space: u64,
}

/// Finds the next part for a taker, and its giver: the task with the most key space that has a part
/// that fits. `offers` has the remaining spare parts of each giver so far.
fn next_move(
    draft: &mut Draft<'_>,
    offers: &mut BTreeMap<HolderId, Vec<SparePart>>,
    to: HolderId,
    share: u64,
) -> Option<(PartId, HolderId)> {
    let above = share.max(draft.holders[to].scaled_space() + END_GAP.of(share));
    let mut last_giver = None;
    for _ in 0..GIVERS_MAX {
        let (space, from) =
            draft.holders.next_emptier(last_giver).filter(|(space, _)| *space > above)?;
        last_giver = Some((space, from));
        let parts = offers.entry(from).or_insert_with(|| spare_parts(draft, from, share));
        if let Some(index) = first_fit(draft, parts, from, to) {
            return Some((parts.remove(index).part, from));
        }
    }
    None
}

/// Lists the spare parts of a holder, those with the fewest sockets first, and then by a hash. A
/// choice by load would pick the parts that noise has raised or lowered.
fn spare_parts(draft: &mut Draft<'_>, holder: HolderId, share: u64) -> Vec<SparePart> {
    let mut parts = draft.replicas.parts_of(holder);
    parts.retain(|part| !draft.fixed.has(*part));
    let hash = |part: PartId| SliceKey::of(&draft.slices.of(part).first().0.to_le_bytes());
    parts.sort_by_cached_key(|part| (draft.sockets(*part), hash(*part)));
    let spare = |part: PartId| {
        let space = space_of(draft.slices.of(part)) / draft.replicas.of(part).len() as u64;
        SparePart { part, weight: draft.share(LOAD, part), space }
    };
    parts.into_iter().map(spare).filter(|spare| spare.space > share / NARROWEST).collect()
}

/// Finds the first part that brings the key space of two tasks closer, and leaves the taker with no
/// more load than the mean and the giver.
fn first_fit(
    draft: &Draft<'_>,
    parts: &[SparePart],
    from: HolderId,
    to: HolderId,
) -> Option<usize> {
    let meter = &draft.meters[LOAD];
    let on_smaller_task = |gap: u64| meter.weight_at(from, gap).min(meter.weight_at(to, gap));
    let space_gap =
        on_smaller_task(draft.holders[from].scaled_space() - draft.holders[to].scaled_space());
    let load_gap = on_smaller_task(meter.pressure(from).checked_sub(meter.pressure(to))?);
    let headroom = meter.headroom(to, meter.limits.mean).min(load_gap / 2);
    parts.iter().position(|&SparePart { part, weight, space }| {
        weight <= headroom
            && space < space_gap
            && draft.load(part).min(weight) <= draft.budget.left()
            && draft.budget.may_give(to, weight)
            && draft.may_take(part, to, Some(from))
            && draft.other_metrics_allow(part, to)
    })
}

/// No piece is wider than a task's even share divided by this.
const PIECES: u64 = 8;
/// A part is worth a move if it is wider than the even share divided by this. Hot keys and groups
/// are narrower.
const NARROWEST: u64 = 256;
/// A task takes key space if another has this much of an even share more. 15 % and 40 % do about
/// the same.
const BEGIN_GAP: Ratio = Ratio::percent(25);
/// A task takes key space until it is this close to the givers: one or two slices.
const END_GAP: Ratio = Ratio::percent(5);
/// How many givers to try for a part. It bounds the work in a large job in which nothing fits.
const GIVERS_MAX: usize = 64;
