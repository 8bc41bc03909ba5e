//! Merges neighbouring slices with the same tasks. This moves nothing.

use std::ops::Range;

use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{MeterId, PartId};
use crate::model::assignment::SliceAssignment;

/// Merges cold neighbours with the same holders while there are more slices than needed. Parts cut
/// in this round can merge in the next one, and parts in a hand-off after it ends.
pub(super) fn merge(draft: &mut Draft<'_>) {
    // More tasks may follow the first newcomer, and slices merged for a small fleet would be split
    // again.
    if draft.round.policy.frozen || draft.holders.has_newcomer() {
        return;
    }

    let slices = &draft.round.assignment.slices;
    let runs = cold_runs(draft, |first, part| {
        may_join(slices.value_at(first.index()), slices.value_at(part.index()))
            && !draft.hands_over(first)
            && !draft.hands_over(part)
    });
    for run in runs {
        draft.merge(slices.slice_at(run.start).first(), slices.slice_at(run.end - 1).last());
    }
}

/// Returns the indexes of neighbours that have the same holders and are cold together, as far as
/// there are more slices than needed. `joins` tells if a part may join the run of an earlier one.
pub(super) fn cold_runs(
    draft: &Draft<'_>,
    joins: impl Fn(PartId, PartId) -> bool,
) -> Vec<Range<usize>> {
    let enough = draft.tuning.slices_merge as usize * draft.holders.serving_count().max(1);
    let mut spare = draft.slices.count().saturating_sub(enough);
    if spare == 0 {
        return Vec::new();
    }

    let cold = |meter: MeterId| draft.tuning.merge_below.of(draft.meters[meter].limits.mean);
    let cold: Vec<u64> = draft.meters.all().map(cold).collect();
    let count = draft.round.assignment.slices.count();

    let mut runs = Vec::new();
    // The first part of the run, and its weight on each meter.
    let mut first = PartId::at(0);
    let mut weights = vec![0; cold.len()];
    for part in (0..count).map(PartId::at) {
        let own = || draft.meters.iter().map(|meter| meter.weight(part));
        weights.iter_mut().zip(own()).for_each(|(weight, own)| *weight += own);

        // A run grows while it stays cold on every meter. Each part that joins it saves one slice,
        // and we stop when the job has no slices to spare.
        let is_in_run = part > first
            && spare > 0
            && weights.iter().zip(&cold).all(|(weight, cold)| weight < cold)
            && draft.replicas.of(first) == draft.replicas.of(part)
            && draft.slices.is_whole(first)
            && draft.slices.is_whole(part)
            && draft.fixed.has(first) == draft.fixed.has(part)
            && !draft.fixed.is_moving(first)
            && !draft.fixed.is_moving(part)
            && joins(first, part);

        if is_in_run {
            spare -= 1;
        } else {
            runs.push(first.index()..part.index());
            first = part;
            weights.iter_mut().zip(own()).for_each(|(weight, own)| *weight = own);
        }
    }

    runs.push(first.index()..count);
    runs.retain(|run| run.len() > 1);
    runs
}

/// Returns true if two slices may become one. Slices with an owner must agree in owner and token: a
/// token that grows without a change of hands would shut the owner out of its own writes.
fn may_join(one: &SliceAssignment, other: &SliceAssignment) -> bool {
    !one.replicas.is_exclusive() || (one.replicas == other.replicas && one.token == other.token)
}
