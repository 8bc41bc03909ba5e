//! Ways to break the protocol on purpose: a check that never fails proves nothing.
//!
//! A flaw changes messages, commands, state or margins in the simulator, never the code of `core`.
//! `mandoline sim cluster --self-test` runs each flaw until one of its checks catches it.

use mandoline_core::named_enum;

use crate::check::{
    consent, coverage, fencing, generations, imported_state, kept_tasks, retained_state, service,
    single_owner, slices_served,
};
use crate::cluster::fault_scenario::FaultScenario;

named_enum! {
    /// A way to break the protocol.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Flaw {
        /// Leases have no margin for clock drift.
        NoMargin = "no margin for clock drift",
        /// The leader grants renewals without asking a majority.
        ConfirmsAlone = "a renewal without confirmed leadership",
        /// A new leader counts leases from long ago.
        LeaderDoesNotWait = "a new leader that does not wait",
        /// A task acknowledges a release while requests hold guards.
        AcknowledgesEarly = "an acknowledgement while requests hold guards",
        /// Some generations are given to two assignments.
        GenerationTwice = "one generation for two assignments",
        /// A hub leaves a change out, and makes the next delta fit.
        DeltaOverGap = "a delta applied over a gap",
        /// The leader accepts any acknowledgement for the hand-off in progress.
        StaleAcknowledgement = "an acknowledgement of an older hand-off",
        /// An acknowledgement counts although its hand-off was aborted.
        AcknowledgedAfterAbort = "an acknowledgement after an abort",
        /// A slice is split while its owner releases it.
        SplitWhileReleasing = "a split during a release",
        /// A task keeps imported state, and uses it when the slice comes by another hand-off.
        ImportKept = "an import kept after an abort",
        /// A task keeps its state after its lease has ended, and uses it whenever the slice comes
        /// back.
        MemoryKept = "old state used after another task had the slice",
        /// A process with the name of a task takes over its session.
        OwnershipByName = "ownership by name instead of session",
        /// A grant lets a task serve a slice that it has released.
        GrantGivesBack = "a grant that gives a slice back",
        /// A restored cluster assigns slices at once.
        NoHoldOff = "a restore without the hold-off",
        /// A new owner reads from storage before it advances the fence.
        NoAdvance = "a new owner that reads before it advances the fence",
        /// A follower only redirects a task that cannot reach the leader.
        NoRelay = "a follower that relays no session",
        /// A node that hears no leader keeps its watchers.
        KeepsWatchers = "a node without a leader that keeps its watchers",
        /// The leader ends the sessions of an affinity job although all its tasks are silent.
        EndsLastTasks = "an affinity job that loses its last tasks",
        /// A key takes requests again after the task has consented to its move.
        SealOpens = "a sealed key that takes requests",
        /// A task consents to the move of a whole slice although some of its keys are busy.
        ClearsBusyKeys = "consent for a slice with busy keys",
    }
}

impl Flaw {
    /// Returns the scenario in which a check catches it soonest.
    pub const fn scenario(self) -> FaultScenario {
        match self {
            Self::NoHoldOff => FaultScenario::Restore,
            Self::NoRelay | Self::KeepsWatchers | Self::EndsLastTasks => FaultScenario::Links,
            Self::NoMargin => FaultScenario::Pauses,
            Self::LeaderDoesNotWait | Self::StaleAcknowledgement => FaultScenario::Mixed,
            Self::AcknowledgesEarly
            | Self::NoAdvance
            | Self::DeltaOverGap
            | Self::SealOpens
            | Self::ClearsBusyKeys
            | Self::SplitWhileReleasing => FaultScenario::Calm,
            Self::GenerationTwice | Self::GrantGivesBack => FaultScenario::Crashes,
            _ => FaultScenario::Partitions,
        }
    }

    /// Returns the checks that may catch it.
    pub const fn caught_by(self) -> &'static [&'static str] {
        match self {
            Self::GenerationTwice | Self::DeltaOverGap => &[generations::NAME],
            // One half is never released. Every assignment shows that, or nobody serves the half
            // again.
            Self::SplitWhileReleasing => &[coverage::NAME, slices_served::NAME],
            Self::SealOpens | Self::ClearsBusyKeys => &[consent::NAME],
            Self::ImportKept => &[imported_state::NAME],
            Self::MemoryKept => &[retained_state::NAME],
            Self::NoAdvance => &[fencing::NAME],
            Self::NoRelay | Self::KeepsWatchers => &[service::NAME],
            Self::EndsLastTasks => &[kept_tasks::NAME],
            // There are two owners, or the old owner changed the state after the new one had begun
            // with it.
            Self::AcknowledgesEarly | Self::GrantGivesBack => {
                &[single_owner::NAME, imported_state::NAME]
            }
            _ => &[single_owner::NAME],
        }
    }
}
