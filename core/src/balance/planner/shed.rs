//! Moves the excess load off tasks above the limit, and no more. Moves with the most relief for
//! their cost come first.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::balance::plan::Reason;
use crate::balance::planner::band::PressureLimits;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, MeterId, PartId};
use crate::balance::planner::proportion::scale;
use crate::balance::planner::split::split_by_metric;
use crate::model::key_hash::SliceKey;

/// Moves the excess of tasks above the limit to the least loaded ones, within the churn budget, one
/// meter after the other.
pub(super) fn shed(draft: &mut Draft<'_>) {
    for meter in draft.meters.all() {
        if meter == LOAD && draft.round.distrusts_load() {
            continue;
        }
        if draft.round.lacks_load() {
            draft.budget_by(meter);
        }
        relieve(draft, meter);
    }
}

fn relieve(draft: &mut Draft<'_>, meter: MeterId) {
    let limit = draft.meters[meter].limits.ceiling;
    if draft.budget.left() == 0 || draft.meters[meter].peak() <= limit {
        return;
    }

    let was_overloaded: Vec<bool> =
        draft.holders.all().map(|holder| draft.meters[meter].pressure(holder) > limit).collect();

    // Holders in `stuck` are left alone for the rest of this round. A metric is known only for
    // whole slices, so a holder whose slices we split must wait for the next report to tell which
    // pieces are heavy.
    let mut stuck = match meter {
        LOAD => BTreeSet::new(),
        _ => split_by_metric(draft, meter, &was_overloaded),
    };
    draft.replicas.list_parts(|holder| was_overloaded[holder.index()]);
    draft.meters[meter].sort();

    let mut unsplittable = None;
    // A displaced part can overload its taker, so the same holder may come up several times. The
    // bound keeps holders from passing load around forever.
    for _ in 0..4 * draft.holders.count() + 16 {
        let overloaded =
            draft.meters[meter].ordered().rev().take_while(|(pressure, _)| *pressure > limit);
        let Some(hot) = overloaded.map(|(_, holder)| holder).find(|holder| !stuck.contains(holder))
        else {
            return;
        };

        give(draft, meter, hot);
        if draft.meters[meter].pressure(hot) <= limit {
            continue;
        }

        // The taker of a displaced part must make room by giving other parts away. We try that only
        // for the load, because the load's limits often forbid such moves for another metric.
        let has_displaced = meter == LOAD && displace(draft, hot, &mut unsplittable);
        if !has_displaced {
            stuck.insert(hot);
        }
    }
}

/// Moves the excess of a holder. Tries takers that stay well below the limit, then takers that stay
/// below it, then a piece cut to fit.
fn give(draft: &mut Draft<'_>, meter: MeterId, hot: HolderId) {
    give_parts(draft, meter, hot, |limits| limits.take_to);
    if draft.meters[meter].pressure(hot) > draft.meters[meter].limits.ceiling {
        give_parts(draft, meter, hot, |limits| limits.ceiling);
    }
    if draft.meters[meter].pressure(hot) > draft.meters[meter].limits.ceiling {
        give_piece(draft, meter, hot);
    }
}

/// Moves whole parts off a holder, to takers whose pressure stays under the limit that `below`
/// selects.
fn give_parts(
    draft: &mut Draft<'_>,
    meter: MeterId,
    hot: HolderId,
    below: impl Fn(&PressureLimits) -> u64 + Copy,
) {
    let give_to = draft.meters[meter].limits.give_to;
    let excess = |draft: &Draft<'_>| draft.meters[meter].above(hot, give_to);

    // A part much larger than the excess would move more load than necessary. The bound shrinks
    // with each move, which also ends the moves once the excess is gone.
    let mut largest = draft.tuning.overshoot.of(excess(draft));
    let mut parts = draft.replicas.parts_of(hot);
    parts.retain(|part| (1..=largest).contains(&draft.share(meter, *part)));
    parts.retain(|part| !draft.fixed.has(*part));
    let parts = best_first(draft.scores(meter, &parts, excess(draft)));

    draft.meters[meter].detach(hot);
    for part in parts {
        if draft.share(meter, part) <= largest
            && draft.price(part) <= draft.budget.left()
            && let Some(to) = draft.find_taker(meter, part, Some(hot), below)
        {
            draft.even_out(part, hot, to, Reason::Load);
            largest = draft.tuning.overshoot.of(excess(draft));
        }
    }
    draft.meters[meter].attach();
}

/// Sorts parts by falling score, and equal ones by their number.
fn best_first(scores: impl Iterator<Item = (PartId, u64)>) -> Vec<PartId> {
    let mut scores: Vec<(PartId, u64)> = scores.collect();
    scores.sort_unstable_by_key(|&(part, score)| (Reverse(score), part));
    scores.into_iter().map(|(part, _)| part).collect()
}

/// Cuts a part so that one piece has just the excess, and moves that piece.
fn give_piece(draft: &mut Draft<'_>, meter: MeterId, hot: HolderId) {
    let limits = draft.meters[meter].limits;
    let excess = draft.meters[meter].above(hot, limits.give_to);
    let max_parts = draft.parts_max();
    if draft.slices.count() >= max_parts || meter != LOAD {
        return;
    }

    let parts = draft.replicas.parts_of(hot);
    let can_be_cut = |part: &PartId| {
        draft.replicas.of(*part).len() == 1
            && draft.slices.of(*part).width() > 1
            && !draft.fixed.has(*part)
    };
    let heaviest = parts
        .into_iter()
        .filter(can_be_cut)
        .max_by_key(|part| (draft.share(meter, *part), Reverse(*part)));
    let Some(part) = heaviest else { return };

    let weight = draft.share(meter, part);
    let Some((_, to)) = draft.meters[meter].ordered().next() else { return };
    let headroom = draft.meters[meter].headroom(to, limits.ceiling);
    let piece = excess.min(headroom).min(draft.budget.left());
    if piece == 0 || piece >= weight {
        return;
    }

    // We assume that the load lies evenly within the part, so the piece gets its share of the
    // width.
    let slice = draft.slices.of(part);
    let below = u128::from(piece) * (slice.width() >> 1) / u128::from(weight) * 2;
    let Some(at) = u64::try_from(below).ok().and_then(|below| slice.first().0.checked_add(below))
    else {
        return;
    };
    let load = scale(draft.load(part), piece, weight);
    if draft.cut(part, SliceKey(at), load).is_some()
        && let Some(to) = draft.find_taker(meter, part, Some(hot), |limits| limits.ceiling)
    {
        draft.even_out(part, hot, to, Reason::Load);
    }
}

/// Relieves a hot task whose load is in large parts that cannot be split and fit nowhere. Returns
/// false if no move helps.
///
/// One of these parts goes to the holder with the least unsplittable load of its own, even if that
/// overloads the holder. The holder can then make room by shedding load that can be split.
///
/// `cache` is the unsplittable load of each holder. It is computed on first use and kept up to
/// date.
fn displace(draft: &mut Draft<'_>, hot: HolderId, cache: &mut Option<Vec<u64>>) -> bool {
    let limits = draft.meters[LOAD].limits;
    let excess = draft.meters[LOAD].above(hot, limits.give_to);
    let mut candidates: Vec<(u64, PartId)> = draft
        .replicas
        .parts_of(hot)
        .into_iter()
        .filter(|part| is_unsplittable(draft, *part) && !draft.fixed.has(*part))
        .map(|part| (draft.share(LOAD, part), part))
        .filter(|(share, _)| (1..=draft.budget.left()).contains(share))
        .collect();
    if candidates.is_empty() {
        return false;
    }

    let unsplittable = cache.get_or_insert_with(|| unsplittable_loads(draft));
    candidates.sort_unstable();

    // We try the smallest part that removes nine tenths of the excess, then the larger ones, and
    // then the smaller ones from the largest down.
    let enough = candidates.partition_point(|(share, _)| *share < excess - excess / 10);
    candidates[..enough].reverse();
    candidates.rotate_left(enough);

    for (share, part) in candidates {
        let pressure = draft.meters[LOAD].pressure(hot);
        // The part must be better off there than here, and the taker must be able to make room for
        // it.
        let fits = |holder: HolderId| {
            let after = unsplittable[holder.index()] + share;
            let headroom = draft.meters[LOAD].weight_at(holder, limits.give_to);
            holder != hot
                && draft.holders[holder].serving
                && (after <= headroom || after < draft.meters[LOAD].weight_at(holder, pressure))
                && draft.may_take(part, holder, Some(hot))
        };
        let to = draft
            .holders
            .all()
            .filter(|holder| fits(*holder))
            .min_by_key(|to| (unsplittable[to.index()], draft.meters[LOAD].pressure(*to), *to));
        if let Some(to) = to {
            unsplittable[hot.index()] = unsplittable[hot.index()].saturating_sub(share);
            unsplittable[to.index()] += share;
            draft.even_out(part, hot, to, Reason::Displace);
            return true;
        }
    }
    false
}

fn is_unsplittable(draft: &Draft<'_>, part: PartId) -> bool {
    draft.replicas.of(part).len() > 1 || draft.slices.of(part).width() == 1
}

/// Sums the load of each holder that cannot be split: single keys, and replicas of slices with
/// several holders.
fn unsplittable_loads(draft: &Draft<'_>) -> Vec<u64> {
    let mut unsplittable = vec![0; draft.holders.count()];
    for part in draft.slices.all() {
        if draft.meters[LOAD].weight(part) > 0 && is_unsplittable(draft, part) {
            let share = draft.share(LOAD, part);
            for holder in draft.replicas.of(part) {
                unsplittable[holder.index()] += share;
            }
        }
    }
    unsplittable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_ranked_by_scores_of_any_size() {
        // A metric in bytes, over a load in requests, gives scores near the largest unit.
        for unit in [1, 1 << 41, 1 << 42, 1 << 61] {
            let scores = [(7, 2 * unit), (1, unit), (9, 3 * unit), (4, 2 * unit), (0, 0)];
            let scores = scores.map(|(part, score)| (PartId::at(part), score));
            assert_eq!(
                best_first(scores.into_iter()),
                [9, 4, 7, 1, 0].map(PartId::at),
                "unit {unit}"
            );
        }
    }
}
