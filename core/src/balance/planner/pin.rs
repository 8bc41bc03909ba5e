//! Placement that comes before load: keys pinned to a task by an operator, keys with a home region,
//! quarantined keys, and the former keys of a task that is back. Quarantined keys stay with one
//! task, their keeper, which serves nothing else: `Holder::keeper`.

use crate::balance::plan::{Reason, SLICES_MAX};
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, PartId};
use crate::balance::planner::split::cut_out;
use crate::model::slice::Slice;

/// Moves pinned keys to their task if it serves, and keys outside their home region back home.
pub(super) fn pin(draft: &mut Draft<'_>) {
    move_pinned_keys(draft);
    move_keys_home(draft);
}

fn move_pinned_keys(draft: &mut Draft<'_>) {
    let round = draft.round;
    for pin in &round.policy.pins {
        let task = round.assignment.tasks.values().find(|task| task.info.name == pin.task);
        let holder = task.and_then(|task| draft.holders.find(task.session));
        let Some(holder) = holder.filter(|holder| draft.holders[*holder].serving) else { continue };
        for part in parts_within(draft, pin.slice) {
            if draft.replicas.of(part) != [holder] {
                draft.assign(part, vec![holder], Reason::Pin);
            }
            draft.fixed.pin(part);
        }
    }
}

fn move_keys_home(draft: &mut Draft<'_>) {
    let round = draft.round;
    for home in &round.policy.spec.homes {
        for part in parts_within(draft, home.slice) {
            let holders: Vec<HolderId> = draft.replicas.of(part).to_vec();
            for holder in holders {
                if draft.fixed.has(part) || draft.may_hold(part, holder, Some(holder)) {
                    continue;
                }
                if let Some(to) = draft.find_taker(LOAD, part, Some(holder), |_| u64::MAX) {
                    draft.shift(part, Some(holder), Some(to), Reason::Home);
                }
            }
        }
    }
}

/// Moves quarantined keys to their keeper. While the keeper is away, unserved keys wait for it and
/// served keys stay where they are.
pub(super) fn quarantine(draft: &mut Draft<'_>) {
    let round = draft.round;
    for range in &round.policy.quarantines {
        let task = round.assignment.tasks.values().find(|task| task.info.name == range.task);
        let registered = task.and_then(|task| draft.holders.find(task.session));
        let keeper = registered.filter(|holder| draft.holders[*holder].stays);
        for part in parts_within(draft, range.slice) {
            if let Some(keeper) = keeper {
                if draft.replicas.of(part) != [keeper] {
                    draft.assign(part, vec![keeper], Reason::Confine);
                }
            } else if registered.is_some() {
                // The keeper is about to stop, so another task has to take them.
                continue;
            }
            draft.fixed.quarantine(part);
        }
    }
}

/// Gives tasks that are back their former keys.
pub(super) fn give_back(draft: &mut Draft<'_>) {
    for former in &draft.round.ongoing.former_slices {
        if draft.slices.count() + 2 > SLICES_MAX {
            return;
        }
        let to = draft.holders.find(former.to).filter(|to| draft.meters[LOAD].takes(*to));
        let Some(to) = to else { continue };
        let from = former.from.and_then(|from| draft.holders.find(from));
        for part in parts_within(draft, former.slice) {
            let is_unchanged = match from {
                Some(from) => draft.replicas.has(part, from),
                None => draft.replicas.of(part).is_empty(),
            };
            if is_unchanged && !draft.fixed.has(part) && draft.may_take(part, to, from) {
                draft.shift(part, from, Some(to), Reason::Fill);
            }
        }
    }
}

/// Cuts at both ends of a range, and returns the parts within it that are not in a hand-off.
fn parts_within(draft: &mut Draft<'_>, range: Slice) -> Vec<PartId> {
    cut_out(draft, range);
    let slices = &draft.round.assignment.slices;
    let whole = (slices.index_of(range.first())..=slices.index_of(range.last())).map(PartId::at);
    let within = |part: &PartId| {
        draft.slices.of(*part).overlap(range).is_some() && !draft.fixed.is_moving(*part)
    };
    whole.chain(draft.slices.added()).filter(within).collect()
}
