//! Moves load to tasks that have next to none. Without this phase a newcomer to a large fleet would
//! stay empty, because every other task is within the band.

use std::cmp::Reverse;

use crate::balance::plan::Reason;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, PartId};

/// Moves parts from the most loaded tasks to tasks below the floor, within the churn budget.
pub(super) fn fill(draft: &mut Draft<'_>) {
    let limits = draft.meters[LOAD].limits;
    let is_needed = !draft.round.distrusts_load() && draft.meters[LOAD].trough() < limits.floor;
    if draft.budget.left() == 0 || !is_needed {
        return;
    }
    draft.replicas.list_parts(|_| true);
    draft.meters[LOAD].sort();
    let order = draft.meters[LOAD].ordered();
    let cold: Vec<HolderId> =
        order.take_while(|(pressure, _)| *pressure < limits.floor).map(|(_, cold)| cold).collect();
    for taker in cold {
        for _ in 0..draft.slices.count() {
            let Some((part, from)) = next_move(draft, taker) else { break };
            draft.even_out(part, from, taker, Reason::Fill);
        }
    }
}

/// Finds the best part for the most loaded task to give to this one, such that both stay on their
/// side of the mean.
fn next_move(draft: &mut Draft<'_>, taker: HolderId) -> Option<(PartId, HolderId)> {
    let limits = draft.meters[LOAD].limits;
    let (_, from) = draft.meters[LOAD].ordered().next_back().filter(|(_, from)| *from != taker)?;
    let headroom = draft.meters[LOAD].headroom(taker, limits.fill_to);
    let wanted = headroom.min(draft.budget.fill_left(taker));
    let spare = draft.meters[LOAD].above(from, limits.fill_to);
    let bound = wanted.min(spare).min(draft.budget.left());
    let fits = |draft: &Draft<'_>, part: PartId| {
        (1..=bound).contains(&draft.share(LOAD, part))
            && !draft.fixed.has(part)
            && draft.may_take(part, taker, Some(from))
            && draft.other_metrics_allow(part, taker)
    };
    let mut parts = draft.replicas.parts_of(from);
    parts.retain(|part| fits(draft, *part));
    let scores = draft.scores(LOAD, &parts, bound);
    let (best, _) = scores.max_by_key(|(part, score)| (*score, Reverse(*part)))?;
    Some((best, from))
}
