//! Additions to the log since its first release, and the rule for when they may be written.
//!
//! A node cannot go on after a command that it does not know. If it does not know a field, it loses
//! the field, and its state differs from then on. So a feature stays off until every member,
//! including learners, has announced it.
//!
//! Then the leader turns it on for good with
//! [`Command::EnableFeature`](crate::log::command::Command::EnableFeature). [`ClusterState::has`]
//! gives the same answer on every node at the same position in the log.
//!
//! The features in [`Feature::BASELINE`] need no such wait, because every member knows them. A
//! leader turns them on before any other command, so only [`ClusterState::apply`] checks them: a
//! stored log has entries from before each one.
//!
//! To add a feature:
//!
//! 1. Add a variant with the next number, and add it to [`Feature::ALL`]. Never reuse a number.
//! 2. Write the new command or field only if `state.has(feature)`. Otherwise the state must change
//!    as in the version before.
//! 3. Check `has` in new rules within [`ClusterState::apply`] too.
//!
//! [`ClusterState::has`]: crate::log::state::ClusterState::has
//! [`ClusterState::apply`]: crate::log::state::ClusterState::apply

/// An addition to the log, which a node must know before it can apply the later entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u32)]
pub enum Feature {
    /// Changes nothing. Tests turn it on; no node announces it by itself.
    Trial = 1,
    /// An owner that registers again after its lease has expired gets its slices back with their
    /// old `since`: see `ClusterState::register`.
    Resume = 2,
    /// The documents of `DocumentStore`.
    Documents = 3,
    /// The origin of each entry, the records that are made from it, and the deletion of jobs.
    Origins = 4,
    /// Commands that are applied together or not at all, for plans that an operator has seen.
    Together = 5,
    /// Every member has had the operators' token, so a node needs it to join. Changes nothing in
    /// the state. Only nodes with this token announce it.
    OperatorToken = 6,
    /// The field `return_slices` of a job's spec.
    ReturnSlices = 7,
    /// A move leaves the history of its job if its hand-off is cancelled.
    CancelledMoves = 8,
    /// In a job with spill, a label marks the tasks with pinned or quarantined keys.
    SpillExemptions = 9,
    /// Hand-offs that wait for the owner's consent: the steps `AskConsent` and `Divide`, and the
    /// token of their slices.
    Consent = 10,
    /// The field `local_disks` of a job's spec.
    LocalDisks = 11,
    /// The field `balance_by` of a job's spec.
    BalanceBy = 12,
    /// Several sessions of a task that reloads, and the reason of the moves between them.
    Reload = 13,
    /// The field `resume_within` of a job's spec.
    ResumeWithin = 14,
    /// The command that keeps the last report of an ended session.
    LastReports = 15,
    /// The store of a job with its database, and the commands that set them.
    JobStore = 16,
}

impl Feature {
    /// The features that every node of 0.1.1 announces. That is the oldest version that can be in a
    /// cluster with this one.
    pub const BASELINE: &'static [Self] = &[
        Self::Resume,
        Self::Documents,
        Self::Origins,
        Self::Together,
        Self::ReturnSlices,
        Self::CancelledMoves,
        Self::SpillExemptions,
        Self::Consent,
        Self::LocalDisks,
        Self::BalanceBy,
        Self::Reload,
        Self::ResumeWithin,
        Self::LastReports,
    ];

    /// The features that this version announces.
    pub const ALL: &'static [Self] = &[
        Self::Resume,
        Self::Documents,
        Self::Origins,
        Self::Together,
        Self::ReturnSlices,
        Self::CancelledMoves,
        Self::SpillExemptions,
        Self::Consent,
        Self::LocalDisks,
        Self::BalanceBy,
        Self::Reload,
        Self::ResumeWithin,
        Self::LastReports,
        Self::JobStore,
    ];

    /// The features that a node with an operators' token announces.
    pub const ALL_WITH_OPERATOR_TOKEN: &'static [Self] = &[
        Self::Resume,
        Self::Documents,
        Self::Origins,
        Self::Together,
        Self::ReturnSlices,
        Self::CancelledMoves,
        Self::SpillExemptions,
        Self::Consent,
        Self::LocalDisks,
        Self::BalanceBy,
        Self::Reload,
        Self::ResumeWithin,
        Self::LastReports,
        Self::JobStore,
        Self::OperatorToken,
    ];

    /// Returns the number under which the feature is stored and sent.
    pub const fn number(self) -> u32 {
        self as u32
    }

    /// Returns the feature with this number, if this version knows it.
    pub fn from_number(number: u32) -> Option<Self> {
        let mut known = [Self::Trial].iter().chain(Self::ALL_WITH_OPERATOR_TOKEN).copied();
        known.find(|feature| feature.number() == number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_feature_is_found_by_its_own_number() {
        let all = Feature::ALL_WITH_OPERATOR_TOKEN;
        assert!(all.starts_with(Feature::ALL));
        assert!(Feature::ALL.starts_with(Feature::BASELINE));
        for feature in [Feature::Trial].iter().chain(all) {
            assert_eq!(Feature::from_number(feature.number()), Some(*feature));
        }
        assert_eq!(Feature::from_number(0), None, "absent on the wire");
    }
}
