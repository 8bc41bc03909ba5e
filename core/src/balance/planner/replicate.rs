//! Adds replicas to slices that are too hot for one task, and removes them when the slices have
//! cooled for good.

use std::cmp::Reverse;

use crate::balance::plan::Reason;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, PartId};
use crate::model::spec::Ratio;

/// Sets the number of replicas of hot slices. Removes replicas that are not needed or not allowed,
/// and adds missing ones on the least loaded tasks.
pub(super) fn replicate(draft: &mut Draft<'_>) {
    if draft.round.policy.frozen || draft.holders.serving_count() == 0 {
        return;
    }

    let bounds = draft.round.policy.spec.replicas;
    let max_replicas = (bounds.max as usize).min(draft.holders.serving_count());
    let min = (bounds.min as usize).min(draft.holders.serving_count()).max(1);
    let mean = draft.meters[LOAD].limits.mean;
    let tuning = draft.tuning;
    let has_newcomer = draft.holders.has_newcomer();

    let cuts = draft.slices.added();
    let mut heavy: Vec<PartId> = draft.heavy.iter().copied().chain(cuts).collect();
    heavy.sort_by_key(|part| Reverse(draft.meters[LOAD].weight(*part)));
    for part in heavy {
        let weight = draft.meters[LOAD].weight(part);
        let usual = draft.usual(part);
        let replicas = draft.replicas.of(part).len();
        if replicas == 0 || draft.fixed.has(part) {
            continue;
        }

        // When a task joins without slices, another has probably left, and its replicas with it. We
        // then use the lower threshold, so that those replicas are replaced.
        let is_eager = has_newcomer && replicas > 1;

        // There are two thresholds, so that the number does not flap: replicas are added only when
        // each carries more than `above`, and then until none carries more than `to`.
        let replicas_for = |weight: u64, above: Ratio, to: Ratio| {
            let above = if is_eager { to } else { above };
            if weight / replicas as u64 > above.of(mean) {
                usize::try_from(weight.div_ceil(to.of(mean).max(1))).unwrap_or(usize::MAX)
            } else {
                replicas
            }
        };
        let needed_now = replicas_for(weight, tuning.grow_above, tuning.grow_to);
        let needed_usually = replicas_for(usual, tuning.split_above, tuning.split_to);
        let wanted = needed_now.max(needed_usually).min(max_replicas);

        // Replicas are removed only if the rest could easily carry both the current and the
        // long-run load, because hot slices tend to become hot again.
        let below = tuning.shrink_below.of(mean).max(1);
        let carried = weight.max(usual);
        if replicas > max_replicas || (replicas > min && carried / (replicas as u64 - 1) < below) {
            let target = usize::try_from(carried.div_ceil(below)).unwrap_or(max_replicas);
            shrink(draft, part, target.min(replicas - 1).clamp(min, max_replicas));
        } else if wanted > replicas && !draft.round.distrusts_load() {
            grow(draft, part, wanted);
        }
    }
}

fn shrink(draft: &mut Draft<'_>, part: PartId, target: usize) {
    let mut holders = draft.replicas.of(part).to_vec();
    // The holders at the end of this order lose their replicas: first those that are leaving, then
    // misplaced ones, then the most loaded.
    holders.sort_by_key(|holder| {
        let leaves = !draft.holders[*holder].serving;
        let is_misplaced = !draft.may_hold(part, *holder, Some(*holder));
        (leaves, is_misplaced, draft.meters[LOAD].pressure(*holder), *holder)
    });
    holders.truncate(target);
    draft.assign(part, holders, Reason::Dereplicate);
}

/// Adds replicas up to `wanted`, on the least loaded tasks. A task that is overloaded by it sheds
/// something else later.
pub(super) fn grow(draft: &mut Draft<'_>, part: PartId, wanted: usize) {
    let old = draft.replicas.of(part).to_vec();
    let weight = draft.meters[LOAD].weight(part);

    // The load that the new replicas take over is charged to the budget, so we add only as many as
    // it can pay for.
    let mut wanted = wanted;
    while wanted > old.len()
        && weight / wanted as u64 * (wanted - old.len()) as u64 > draft.budget.left()
    {
        wanted -= 1;
    }

    let added = takers(draft, part, wanted.saturating_sub(old.len()));
    if added.is_empty() {
        return;
    }

    let share = weight / (old.len() + added.len()) as u64;
    draft.budget.spend(share * added.len() as u64);
    draft.assign(part, old.into_iter().chain(added).collect(), Reason::Replicate);
}

/// Returns the least loaded holders that may have a part and lack it.
fn takers(draft: &mut Draft<'_>, part: PartId, count: usize) -> Vec<HolderId> {
    draft.meters[LOAD].sort();
    let coldest = draft.meters[LOAD].ordered().map(|(_, holder)| holder);
    let fits = |holder: &HolderId| draft.may_take(part, *holder, None);
    coldest.filter(fits).take(count).collect()
}
