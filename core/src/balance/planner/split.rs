//! Splits slices. This moves nothing, and gives later phases parts small enough to move. Hot keys
//! and groups become slices of their own. Only then can they be replicated, or moved without their
//! neighbours.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use crate::balance::plan::SLICES_MAX;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, MeterId, PartId};
use crate::model::load::Load;
use crate::model::report::load_within;
use crate::model::slice::Slice;

/// Cuts hot keys and groups out of their slices.
pub(super) fn isolate(draft: &mut Draft<'_>) {
    if draft.round.policy.frozen {
        return;
    }

    let max_parts = draft.parts_max();
    let threshold = draft.tuning.isolate_above.of(draft.meters[LOAD].limits.mean);
    let round = draft.round;
    let mut hot: Vec<_> =
        round.hot.iter().filter(|hot| hot.load.milli() > threshold && threshold > 0).collect();

    // If the job cannot have enough slices for all hot keys, the hottest come first. Each needs up
    // to two cuts.
    hot.sort_by_key(|hot| (Reverse(hot.load), hot.key));
    for hot in hot {
        if draft.slices.count() + 2 > max_parts {
            return;
        }
        cut_out(draft, hot.slice());
    }
}

/// Cuts at both ends of a range, unless parts end there. Hot keys count where they lie, and the
/// rest evenly.
pub(super) fn cut_out(draft: &mut Draft<'_>, range: Slice) {
    for border in [Some(range.first()), range.last().next()].into_iter().flatten() {
        let part = draft.slices.find(border);
        let slice = draft.slices.of(part);
        let load = Load::from_milli(draft.load(part));
        if let Some((lower, _)) = slice.split_at(border) {
            draft.cut(part, border, load_within(lower, slice, load, &draft.round.hot).milli());
        }
    }
}

/// Splits a group by its members if it is too heavy for balancing. Its pieces are narrow, so they
/// are cheaper to move than other keys. Lighter groups stay whole, so that their members stay
/// together.
pub(super) fn split_groups(draft: &mut Draft<'_>) {
    if draft.round.policy.frozen || draft.round.distrusts_load() {
        return;
    }

    let mean = draft.meters[LOAD].limits.mean;
    let heavy = draft.tuning.grow_above.of(mean);
    let light = draft.tuning.merge_below.of(mean);
    let is_heavy_group = |part: &PartId| {
        let slice = || draft.slices.of(*part);
        draft.meters[LOAD].weight(*part) > heavy
            && Slice::group_around(slice().first()).contains(slice().last())
    };

    let mut parts: Vec<PartId> = draft.slices.all().filter(is_heavy_group).collect();
    while let Some(part) = parts.pop() {
        if draft.meters[LOAD].weight(part) > light.max(1)
            && draft.slices.count() < draft.parts_max()
            && let Some(upper) = draft.halve(part)
        {
            parts.extend([part, upper]);
        }
    }
}

/// Splits the parts that are too heavy for balancing by a metric, on the holders that are
/// `overloaded` in that metric. Returns the holders of these parts.
///
/// A metric is known only for whole slices. So this is a search, which each report takes one step
/// further.
pub(super) fn split_by_metric(
    draft: &mut Draft<'_>,
    meter: MeterId,
    overloaded: &[bool],
) -> BTreeSet<HolderId> {
    let heavy = draft.tuning.grow_above.of(draft.meters[meter].limits.mean);
    let is_heavy = |part: &PartId| {
        draft.share(meter, *part) > heavy
            && !draft.fixed.has(*part)
            && draft.replicas.of(*part).iter().any(|holder| overloaded[holder.index()])
    };

    let mut holders = BTreeSet::new();
    for part in draft.slices.all().filter(is_heavy).collect::<Vec<_>>() {
        let mut pieces = vec![part];
        while pieces.len() < SEARCH_PIECES
            && draft.slices.count() + pieces.len() <= draft.parts_max()
        {
            let uppers: Vec<PartId> =
                pieces.iter().filter_map(|piece| draft.halve(*piece)).collect();
            if uppers.is_empty() {
                break;
            }
            pieces.extend(uppers);
            holders.extend(draft.replicas.of(part));
        }
    }
    holders
}

/// Splits the heaviest parts until there are enough for the serving tasks.
pub(super) fn split(draft: &mut Draft<'_>) {
    let wanted = (draft.tuning.slices_min as usize * draft.holders.serving_count()).min(SLICES_MAX);
    if draft.slices.count() >= wanted {
        return;
    }

    // The heap returns the greatest entry. The slice is reversed so that the lowest keys come first
    // among parts of equal weight.
    let entry = |draft: &Draft<'_>, part: PartId| {
        (draft.meters[LOAD].weight(part), Reverse(draft.slices.of(part)), part)
    };
    let mut heap: BinaryHeap<_> = draft.slices.all().map(|part| entry(draft, part)).collect();

    while draft.slices.count() < wanted
        && let Some((_, _, part)) = heap.pop()
    {
        if let Some(upper) = draft.halve(part) {
            heap.push(entry(draft, part));
            heap.push(entry(draft, upper));
        }
    }
}

/// The pieces of one step of a search. A group is found in seven steps, and a single key in
/// fifteen.
const SEARCH_PIECES: usize = 16;
