//! Spares the export after a response that says which state it shows.
//!
//! An application that hides its changes may number the states of a working copy. A response with
//! such a *version* may go once a state with at least that version is saved, so most reads wait for
//! nothing. A response may also bring its state along, and a round then saves that *offer* in place
//! of an export.
//!
//! Responses overtake each other, and so do responses and exports. An offer must never replace a
//! newer state in the row, so a round takes only an offer with the highest version so far.

/// The number of a state. It rises with each change of one working copy, and means nothing for
/// another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(pub u64);

/// The versions of one working copy.
#[derive(Default)]
pub(super) struct Versions {
    /// The highest version of any response or export.
    highest: Option<StateVersion>,
    /// The version of the running round's state.
    exported: Option<StateVersion>,
    /// The row has this version, or a later one.
    saved: Option<StateVersion>,
    /// Whether the last export had no version. It may be newer than any offer.
    is_order_unknown: bool,
}

impl Versions {
    /// Records the version of a response. Returns true if the row has all that the response shows.
    pub(super) fn note_response(&mut self, version: StateVersion) -> bool {
        self.highest = self.highest.max(Some(version));
        self.saved >= Some(version)
    }

    /// Returns the only version that an offer may have.
    pub(super) fn for_offer(&self) -> Option<StateVersion> {
        self.highest.filter(|_| !self.is_order_unknown)
    }

    pub(super) fn note_export(&mut self, version: Option<StateVersion>) {
        self.exported = version;
        self.highest = self.highest.max(self.exported);
        self.is_order_unknown = version.is_none();
    }

    /// Records that the row has the round's state. Returns true if no response shows a later one.
    pub(super) fn end_round(&mut self) -> bool {
        self.saved = self.exported.take();
        self.saved >= self.highest
    }

    /// Records that the row has another state than the last round has left there.
    pub(super) const fn forget_saved(&mut self) {
        self.saved = None;
    }
}
