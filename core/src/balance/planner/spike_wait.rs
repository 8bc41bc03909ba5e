//! Tolerates new excess load for a few rounds, so that a short spike moves nothing.
//!
//! A move costs cache misses, and it comes too late for a spike that is over. The job has one count
//! for all tasks. With a count for each, a hot group would wait again on every task that it
//! reaches.

use std::time::Duration;

use crate::balance::planner::draft::{Draft, SpikeWait};
use crate::balance::planner::ids::LOAD;

/// Excess load is tolerated for this many rounds, or fewer if they take longer than `WAIT_MAX`.
const ROUNDS: u32 = 3;
/// The longest wait. If rounds are as long as this, their measurements hide spikes anyway.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Decides whether this round waits, and how many later ones may.
pub(super) fn decide(draft: &Draft<'_>) -> SpikeWait {
    let round = draft.round;
    let meter = &draft.meters[LOAD];
    // The job is new, or its tasks change. An excess that follows is no spike.
    if round.fresh || round.policy.frozen || draft.holders.has_newcomer() {
        SpikeWait::default()
    } else if meter.peak() <= meter.limits.ceiling {
        SpikeWait { waits: false, rounds_left: rounds_to_wait(round.policy.spec.balance_every) }
    } else {
        SpikeWait { waits: round.patience > 0, rounds_left: round.patience.saturating_sub(1) }
    }
}

fn rounds_to_wait(every: Duration) -> u32 {
    if every >= WAIT_MAX { 0 } else { ROUNDS.min(WAIT_MAX.div_duration_f64(every) as u32) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_three_rounds_and_at_most_half_a_minute() {
        let rounds =
            [1, 10, 15, 29, 30, 120].map(|every| rounds_to_wait(Duration::from_secs(every)));
        assert_eq!(rounds, [3, 3, 2, 1, 0, 0]);
    }
}
