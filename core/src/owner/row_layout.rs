//! How a row holds a state, and which saves it takes. `B` stands for bytes.
//!
//! A small state is in its row as it is. A large one is a compressed *base*, and perhaps a *patch*
//! that turns the base into the newest state. Each patch is against the base, and replaces the
//! patch before. So a small change writes little, and there is no chain to compact.
//!
//! A base is named by the stamp of the save that wrote it. A task only believes that it knows the
//! row's base: the save may be in doubt, or a failover may have undone it. So the row decides.
//!
//! SQLite and the seeded model run these rules. PostgreSQL has them in its statements.

use crate::owner::stamp::Stamp;

/// What a save writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowContent<B> {
    /// The state as it is.
    Plain(B),
    /// The state as a new base.
    Base(B),
    /// A patch against the base of this name.
    Patch(Stamp, B),
}

/// A row's answer to a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveVerdict {
    /// The row has the state.
    Saved,
    /// The row is missing, or has a higher stamp.
    Refused,
    /// The row lacks the patch's base, so the whole state has to be sent.
    LacksBase,
}

/// The columns of a row that hold its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowColumns<B> {
    /// The plain state, or the base.
    pub state: B,
    /// The name of the base, if `state` is one.
    pub base: Option<Stamp>,
    /// The patch.
    pub patch: Option<B>,
}

/// What a save writes into those columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnChange<B> {
    /// `None` leaves the column alone.
    pub state: Option<B>,
    /// `None` empties the column.
    pub base: Option<Stamp>,
    /// `None` empties the column.
    pub patch: Option<B>,
}

/// How to get the state from a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowLayout<B> {
    /// It is these bytes.
    Plain(B),
    /// Decompress this base.
    Base(B),
    /// Decompress this base, and apply this patch.
    Patched(B, B),
}

impl<B> RowContent<B> {
    /// Judges a save with `stamp`, for a row that has this stamp and this base.
    pub fn judge(&self, stamp: Stamp, row_stamp: Stamp, row_base: Option<Stamp>) -> SaveVerdict {
        match self {
            _ if stamp < row_stamp => SaveVerdict::Refused,
            Self::Patch(base, _) if row_base != Some(*base) => SaveVerdict::LacksBase,
            _ => SaveVerdict::Saved,
        }
    }

    /// Returns the new columns, for a save with this stamp.
    pub fn into_change(self, stamp: Stamp) -> ColumnChange<B> {
        let (state, base, patch) = match self {
            Self::Plain(state) => (Some(state), None, None),
            Self::Base(base) => (Some(base), Some(stamp), None),
            Self::Patch(base, patch) => (None, Some(base), Some(patch)),
        };
        ColumnChange { state, base, patch }
    }
}

impl<B> RowColumns<B> {
    /// Returns the layout of a row with this version, or `None` if the row is damaged. A base alone
    /// is the state only if no later save has succeeded.
    pub fn into_layout(self, version: Stamp) -> Option<RowLayout<B>> {
        match (self.base, self.patch) {
            (None, None) => Some(RowLayout::Plain(self.state)),
            (Some(base), None) if base == version => Some(RowLayout::Base(self.state)),
            (Some(_), Some(patch)) => Some(RowLayout::Patched(self.state, patch)),
            (Some(_), None) | (None, Some(_)) => None,
        }
    }
}
