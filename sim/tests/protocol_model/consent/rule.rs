//! The rules of the owner's consent. The model can leave out each one, and must fail then.

/// A rule of `docs/internals/protocol.md`, section 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// `Finishing` follows `Preparing`, so the leader releases nothing unasked.
    AskFirst,
    /// The application seals a key only when its work has ended and its state is stored.
    SealWhenStored,
    /// A sealed key opens only when the assignment shows that its hand-off is over.
    SealHolds,
    /// A sealed key does open then, even if the hand-off of another piece goes on.
    EndOpensKeys,
    /// The end of a lease opens all keys, since the next session knows nothing of their seals.
    LapseOpensKeys,
    /// The session forgets a seal when its hand-off is over.
    SealEndsWithHandOff,
    /// The application's report of a seal counts only for the hand-off that asked for it.
    SealNamesHandOff,
    /// The owner clears a slice only if all of it is sealed.
    ClearWhole,
    /// An answer does not count for a later hand-off of the same keys.
    AnswerNamesHandOff,
    /// An answer does not count for another piece of the same slice.
    AnswerNamesPiece,
    /// An acknowledgement does not count for another piece of the same slice.
    AckNamesPiece,
    /// The slice of an id only shrinks: no plan merges pieces in a hand-off.
    SliceOnlyShrinks,
    /// The deadline of `Finishing` leads to `Abort`, never to `Release`.
    DeadlineAborts,
    /// Time in `Finishing` does not count towards the lease that a release must wait for.
    ReleaseWaitsAnew,
    /// A new session of the owner ends its hand-offs.
    ResumeAborts,
    /// The next owner's token is the generation in which the hand-off began.
    TokenIsBegan,
    /// If the old owner's token is not below that generation, the next owner gets a new one.
    TokenAboveOwners,
}

/// The rules that a run leaves out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) without: &'static [Rule],
}

impl Rules {
    pub(super) fn hold(self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }
}
