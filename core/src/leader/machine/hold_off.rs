//! The hold-off after a restore from a backup: exclusive slices get no owner until all leases from
//! before are over.

use crate::leader::machine::RETRY_AFTER;
use crate::log::command::Command;
use crate::log::state::ClusterState;
use crate::model::spec::LEASE_MAX;
use crate::model::time::Time;
use crate::owner::lease::Margin;

/// The leader's side of the hold-off. The cluster state says whether it is on.
#[derive(Clone, Debug)]
pub(super) struct HoldOff {
    /// When to propose its end.
    pub(super) ends: Option<Time>,
    /// Whether it was on at the last `sync`.
    was_on: bool,
}

impl HoldOff {
    /// Starts to lead. Nobody knows when the last lease was granted, so the hold-off begins anew.
    pub(super) fn new(now: Time, state: &ClusterState, margin: Margin) -> Self {
        let ends = state.hold_off.then(|| now + margin.leader_lease(LEASE_MAX));
        Self { ends, was_on: state.hold_off }
    }

    /// Returns the command that ends the hold-off, if its time is over.
    pub(super) fn due_command(&mut self, now: Time, state: &ClusterState) -> Option<Command> {
        if self.ends.is_none_or(|ends| now < ends) {
            return None;
        }
        self.ends = state.hold_off.then(|| now + RETRY_AFTER);
        state.hold_off.then_some(Command::EndHoldOff { incarnation: state.incarnation })
    }

    /// Follows the cluster state. Returns true if the hold-off has ended since the last call.
    pub(super) const fn sync(&mut self, state: &ClusterState) -> bool {
        std::mem::replace(&mut self.was_on, state.hold_off) && !state.hold_off
    }
}
