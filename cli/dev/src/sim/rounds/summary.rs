//! The result of a whole run in a few sentences. Its figures are P50, MAX and LOAD% of the table
//! that compares all policies.

use mandoline_core::balance::plan::Reason;
use mandoline_sim::percentile::Percentiles;
use mandoline_sim::rebalancing::{Balance, RoundRecord};

use crate::sim::rounds::words::percent;

#[derive(Debug)]
pub(super) struct Summary {
    /// The number of first rounds that do not count.
    warmup: usize,
    mandoline: PolicyTally,
    ring: PolicyTally,
    has_replicated: bool,
}

#[derive(Debug, Default)]
struct PolicyTally {
    rounds: usize,
    busiest: Vec<f64>,
    moved: f64,
}

impl Summary {
    pub(super) fn new(warmup: usize) -> Self {
        let mandoline = PolicyTally::default();
        Self { warmup, mandoline, ring: PolicyTally::default(), has_replicated: false }
    }

    pub(super) fn add(&mut self, round: &RoundRecord) {
        self.has_replicated |= round.moves.iter().any(|group| group.reason == Reason::Replicate);
        if round.number >= self.warmup {
            self.mandoline.add(&round.mandoline);
            self.ring.add(&round.ring);
        }
    }

    pub(super) fn sentences(self) -> Vec<String> {
        let (Some(ours), Some(ring)) = (self.mandoline.describe(), self.ring.describe()) else {
            return vec![format!(
                "No round after the first {} had requests, so there is nothing to compare. Try a shorter --interval.",
                self.warmup
            )];
        };
        let mut sentences = vec![
            format!(
                "From round {} on, comparing the busiest task with the mean load:",
                self.warmup + 1
            ),
            format!("With Mandoline it had {ours}"),
            format!("On the ring it had {ring}"),
        ];
        if self.has_replicated {
            sentences.push(
                "Several tasks have shared a hot key. If each key needs a single task, add --replicas-max 1."
                    .to_owned(),
            );
        }
        sentences
    }
}

impl PolicyTally {
    fn add(&mut self, balance: &Balance) {
        self.rounds += 1;
        self.busiest.extend(balance.busiest);
        self.moved += balance.moved;
    }

    fn describe(self) -> Option<String> {
        let Percentiles { p50, max, .. } = Percentiles::of(self.busiest)?;
        let moved = percent(self.moved / self.rounds as f64);
        Some(format!(
            "{p50:.2} in a typical round and {max:.2} at worst. A round moved {moved} of the load on average."
        ))
    }
}
