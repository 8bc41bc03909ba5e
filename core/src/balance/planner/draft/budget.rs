//! How much load a round may move to even it out.

use crate::balance::planner::ids::{HolderId, LOAD, MeterId};
use crate::balance::planner::round::Round;
use crate::model::spec::Ratio;

/// The load that evening out may still move. Emergencies need no budget.
pub(crate) struct ChurnBudget {
    /// The meter whose weights are spent.
    pub(crate) meter: MeterId,
    left: u64,
    /// Whether nothing was measured yet: moves cost nothing, and tasks are evened out by number of
    /// keys.
    pub(crate) is_free: bool,
    /// The load that evening out has given to each holder.
    given: Vec<u64>,
    /// The most load to give to one holder, by the spec's fill rate.
    given_max: u64,
    /// Whether `given_max` is a bound for tasks that are not empty. A fill rate of 100 % or more is
    /// no bound, because a task with that much is no colder than the others.
    is_bounded: bool,
}

impl ChurnBudget {
    /// Computes the budget for a round with this much measured load.
    pub(super) fn new(round: &Round, measured: u64, mean: u64, holders: usize) -> Self {
        let policy = &round.policy;
        let is_free = round.fresh && !policy.frozen && policy.spec.churn_budget.millionths() > 0;
        let left = if policy.frozen {
            0
        } else if is_free {
            u64::MAX
        } else {
            policy.spec.churn_budget.of(measured)
        };
        Self {
            meter: LOAD,
            left,
            is_free,
            given: vec![0; holders],
            given_max: policy.spec.fill_rate.of(mean),
            is_bounded: !is_free && policy.spec.fill_rate < Ratio::percent(100),
        }
    }

    /// Computes the budget in the units of a metric, with its total and its mean.
    pub(super) fn of_metric(
        round: &Round,
        meter: MeterId,
        [total, mean]: [u64; 2],
        holders: usize,
    ) -> Self {
        Self { meter, ..Self::new(round, total, mean, holders) }
    }

    /// Returns the load that may still move.
    pub(crate) const fn left(&self) -> u64 {
        self.left
    }

    /// Spends budget for moved load.
    pub(crate) const fn spend(&mut self, load: u64) {
        self.left = self.left.saturating_sub(load);
    }

    /// Counts load as given to a holder.
    pub(crate) fn give(&mut self, holder: HolderId, load: u64) {
        self.given[holder.index()] += load;
    }

    /// Returns true if a holder may be given this load too.
    pub(crate) fn may_give(&self, holder: HolderId, load: u64) -> bool {
        !self.is_bounded || self.given[holder.index()] + load <= self.given_max
    }

    /// Returns the load that an empty holder may still be given.
    pub(crate) fn fill_left(&self, holder: HolderId) -> u64 {
        if self.is_free {
            u64::MAX
        } else {
            self.given_max.saturating_sub(self.given[holder.index()])
        }
    }
}
