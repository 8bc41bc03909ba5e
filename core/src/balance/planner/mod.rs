//! Keeps every task within a band around the mean, and moves as little as possible.
//!
//! `plan` is one pure function: the same round gives the same plan in the assigner, in the
//! simulator and in a replay. It reads as its list of phases. Each phase looks at the draft and
//! edits it.
//!
//! Emergencies (an unserved slice, a leaving task) are always handled. Moves that only even out
//! load spend a churn budget.
//!
//! The phases share these terms:
//!
//! - The *draft* is the assignment after the edits so far. Its slices are *parts*, and its tasks
//!   are *holders*. A part moves from a *giver* to a *taker*.
//! - A *meter* tracks one quantity to even out: the load, or a metric such as memory.
//! - The *weight* of a part is its amount on a meter. For the load it includes the *reserve*, a
//!   small assumed load on all keys.
//! - The *pressure* of a holder is its weight, scaled to an *ordinary* task, which has capacity 1.
//! - The *headroom* of a holder is the weight that it can take before it reaches a given pressure.

mod ids;
mod round;
mod tuning;
mod proportion;
mod band;
mod draft;
mod split;
mod key_space;
mod pin;
mod merge;
mod place;
mod replicate;
mod spike_wait;
mod shed;
mod fill;
mod preview;

use crate::balance::plan::Plan;

pub use preview::{MetricPreview, RoundPreview, TaskPreview};
pub use round::{BalancePolicy, FormerSlice, MetricLoads, OngoingChanges, RecentMove, Round};
pub use tuning::Tuning;

/// Plans a round.
pub fn plan(round: &Round) -> Plan {
    plan_with(round, &Tuning::STANDARD)
}

/// Plans a round with other constants, to study their effect.
pub fn plan_with(round: &Round, tuning: &Tuning) -> Plan {
    draft(round, tuning).into_plan()
}

/// Plans a round, and shows the loads and limits behind the plan.
pub fn preview(round: &Round) -> RoundPreview {
    RoundPreview::of(draft(round, &Tuning::STANDARD))
}

fn draft<'a>(round: &'a Round, tuning: &'a Tuning) -> draft::Draft<'a> {
    let mut draft = draft::Draft::new(round, tuning);

    // Cuts move nothing. They come first, so that the later phases have parts that fit.
    split::isolate(&mut draft); // cuts hot keys and groups out
    split::split_groups(&mut draft); // splits heavy groups by their members
    split::split(&mut draft); // makes slices small enough to move

    // Next come the moves that are required. A part that is pinned or quarantined is fixed before
    // any other phase can choose a task for it.
    pin::pin(&mut draft); // applies pins and home regions
    pin::quarantine(&mut draft); // isolates keys that crash tasks
    pin::give_back(&mut draft); // returns slices to tasks that are back
    place::place(&mut draft); // finds tasks for unserved slices
    replicate::replicate(&mut draft); // sets the replicas of hot slices

    // Only then do we even out load, because the moves above have changed who is overloaded.
    draft.spike_wait = spike_wait::decide(&draft); // lets a spike pass
    if !draft.spike_wait.waits {
        key_space::level(&mut draft); // evens out key space
        shed::shed(&mut draft); // moves load off hot tasks
        fill::fill(&mut draft); // moves load to cold tasks
    }

    // Merging comes last, because only parts that end up on the same tasks can merge.
    merge::merge(&mut draft); // merges cold neighbours
    draft
}

#[cfg(test)]
mod tests;
