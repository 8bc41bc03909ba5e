//! Places slices that are unserved, have too few replicas, or are on a leaving task. Nothing else
//! is as urgent.

use std::cmp::Reverse;
use std::ops::Range;

use crate::balance::plan::Reason;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, PartId};
use crate::balance::planner::key_space;
use crate::balance::planner::merge::cold_runs;
use crate::model::task::{Task, TaskPhase};

/// Fills vacancies, the heaviest first, each with the least loaded task. Cold slices go to the task
/// with the least key space.
///
/// In a rollout, tasks of the newest revision come first while they have room. Otherwise slices
/// moved now would move again when the old task restarts.
pub(super) fn place(draft: &mut Draft<'_>) {
    let wanted = (draft.round.policy.spec.replicas.min as usize).min(draft.holders.serving_count());

    // The list was made before any part was cut, so the new pieces are checked here.
    let mut vacant = std::mem::take(&mut draft.vacant);
    let cuts = draft.slices.added();
    vacant.extend(cuts.filter(|part| is_vacant(draft, *part, wanted)));
    vacant.retain(|part| !draft.fixed.is_quarantined(*part));

    if !draft.budget.is_free {
        let cold = vacant.iter().copied().filter(|part| draft.is_cold(*part)).collect();
        vacant.extend(key_space::cut_wide(draft, cold));
    }

    // Heavy parts go first, while there is still room for them. The light ones then even out what
    // remains.
    vacant.sort_by_key(|part| Reverse(draft.share(LOAD, *part)));

    let runs = if vacant.is_empty() { Vec::new() } else { leaving_runs(draft) };
    for part in vacant {
        let holders = draft.replicas.of(part).iter().copied();
        let leaving = holders.filter(|holder| !draft.holders[*holder].serving);
        for from in leaving.collect::<Vec<HolderId>>() {
            evict(draft, part, from);
            if let Some(run) = run_around(&runs, part) {
                take_along(draft, run.clone(), part, from);
            }
        }

        // A pinned part is served by that one task, however many replicas the spec asks for.
        let wanted =
            if draft.fixed.has(part) { 1 } else { wanted.max(replicas_for_unserved(draft, part)) };
        add_replicas(draft, part, wanted);
    }
}

/// Adds replicas until a part has `wanted` of them, or no other task can take it.
fn add_replicas(draft: &mut Draft<'_>, part: PartId, wanted: usize) {
    while draft.replicas.of(part).len() < wanted {
        let reason = match draft.replicas.of(part) {
            [] if draft.slices.was_held(part) => Reason::Lost,
            [] => Reason::First,
            _ => Reason::Replicate,
        };
        let Some(to) = choose_taker(draft, part, None) else { break };
        draft.shift(part, None, Some(to), reason);
    }
}

/// Returns the cold neighbours that should leave their task together. An owner divides slices at
/// its busy keys, and the pieces can merge only after one plan has moved them to one task.
fn leaving_runs(draft: &Draft<'_>) -> Vec<Range<usize>> {
    let assignment = &draft.round.assignment;
    let divides = |task: &Task| {
        task.phase == TaskPhase::Draining && task.info.abilities.finish_within.is_some()
    };
    if !assignment.is_exclusive() || !assignment.tasks.values().any(|task| divides(task)) {
        return Vec::new();
    }
    cold_runs(draft, |_, part| !draft.fixed.has(part) && is_vacant(draft, part, 0))
}

/// Returns the run that contains a part. The runs are sorted and do not overlap.
fn run_around(runs: &[Range<usize>], part: PartId) -> Option<&Range<usize>> {
    let index = runs.partition_point(|run| run.end <= part.index());
    runs.get(index).filter(|run| run.contains(&part.index()))
}

/// Moves the other parts of a run to the task that has taken `taken`.
fn take_along(draft: &mut Draft<'_>, run: Range<usize>, taken: PartId, from: HolderId) {
    let [to] = *draft.replicas.of(taken) else { return };
    for part in run.map(PartId::at) {
        if draft.replicas.has(part, from) && draft.may_take(part, to, Some(from)) {
            draft.shift(part, Some(from), Some(to), eviction_reason(draft, from));
        }
    }
}

/// Returns the number of replicas for an unserved part. All of its load has to move anyway, so it
/// gets as many replicas at once as a hot slice.
fn replicas_for_unserved(draft: &Draft<'_>, part: PartId) -> usize {
    let Draft { round, tuning, .. } = draft;
    let weight = draft.meters[LOAD].weight(part);
    let mean = draft.meters[LOAD].limits.mean;
    let is_light = weight <= tuning.grow_above.of(mean);
    if is_light || round.policy.frozen || !draft.replicas.of(part).is_empty() {
        return 0;
    }

    let max_replicas = (round.policy.spec.replicas.max as usize).min(draft.holders.serving_count());
    usize::try_from(weight.div_ceil(tuning.grow_to.of(mean).max(1)))
        .map_or(max_replicas, |n| n.min(max_replicas))
}

fn is_vacant(draft: &Draft<'_>, part: PartId, wanted: usize) -> bool {
    let holders = draft.replicas.of(part);
    holders.len() < wanted || holders.iter().any(|holder| !draft.holders[*holder].serving)
}

fn eviction_reason(draft: &Draft<'_>, from: HolderId) -> Reason {
    if draft.holders[from].keeper { Reason::Confine } else { Reason::Drain }
}

fn evict(draft: &mut Draft<'_>, part: PartId, from: HolderId) {
    let reason = eviction_reason(draft, from);
    match choose_taker(draft, part, Some(from)) {
        Some(to) => draft.shift(part, Some(from), Some(to), reason),
        // All other tasks have the part already, so it has enough replicas without this one.
        None if draft.replicas.of(part).len() > 1 => {
            draft.shift(part, Some(from), None, reason);
        }
        // There is no other task, so this one keeps the part as long as it lives.
        None => {}
    }
}

/// Finds the best task for a part. The newest revision and the home region come first where there
/// is a choice.
fn choose_taker(draft: &mut Draft<'_>, part: PartId, from: Option<HolderId>) -> Option<HolderId> {
    // A task that has come back from a crash gets its own slices again.
    if let Some(back) = draft.returned(part).filter(|back| draft.may_take(part, *back, from)) {
        return Some(back);
    }

    // A cold part adds next to no load, so the least loaded task would collect all of them, and be
    // overloaded when they warm up. We spread them by key space instead.
    if !draft.budget.is_free && draft.is_cold(part) {
        if !draft.holders.is_sorted_by_space() {
            draft.holders.sort_by_space();
        }
        if let Some(to) = emptiest(draft, part, from) {
            return Some(to);
        }
    }

    least_loaded(draft, part, from)
}

/// Finds the task with the least key space that may have a part.
fn emptiest(draft: &Draft<'_>, part: PartId, from: Option<HolderId>) -> Option<HolderId> {
    let ordered = || draft.holders.by_space().take(CHOICE_MAX).map(|(_, holder)| holder);
    let newest = newest(draft, part, from, ordered());
    newest.or_else(|| ordered().find(|holder| draft.may_take(part, *holder, from)))
}

/// Finds the least loaded task that may have a part.
fn least_loaded(draft: &mut Draft<'_>, part: PartId, from: Option<HolderId>) -> Option<HolderId> {
    draft.meters[LOAD].sort();
    let draft = &*draft;
    let coldest = || draft.meters[LOAD].ordered().map(|(_, holder)| holder);

    if let Some(holder) = newest(draft, part, from, coldest().take(CHOICE_MAX)) {
        return Some(holder);
    }

    // With a reservation, load is assumed on all keys, so the holder with the fewest keys has the
    // most room.
    let is_reserved = draft.round.policy.spec.reservation.millionths() > 0;
    let choices = if is_reserved { RESERVED_CHOICES } else { 1 };
    let allowed = coldest().take(CHOICE_MAX).filter(|holder| draft.may_take(part, *holder, from));
    if let Some(holder) = allowed.take(choices).min_by_key(|holder| draft.holders[*holder].space) {
        return Some(holder);
    }

    // Serving the part matters more than the rules of placement, so any task will do.
    coldest().find(|holder| !draft.replicas.has(part, *holder))
}

/// In a rollout, finds the first task of the newest revision that has room for a part.
fn newest(
    draft: &Draft<'_>,
    part: PartId,
    from: Option<HolderId>,
    mut candidates: impl Iterator<Item = HolderId>,
) -> Option<HolderId> {
    let limit = draft.meters[LOAD].limits.ceiling;
    candidates.find(|&holder| {
        draft.holders[holder].newest
            && draft.meters[LOAD].pressure(holder) < limit
            && draft.may_take(part, holder, from)
    })
}

/// How many of the least loaded tasks to try before accepting any.
const CHOICE_MAX: usize = 64;

/// How many holders to compare when load is reserved. Only the coldest few, so that measured load
/// stays even.
const RESERVED_CHOICES: usize = 2;
