//! The numbers by which the planner names parts, holders and meters. They are types, so that a
//! swapped argument does not compile.

/// A slice of the draft. The slices of the assignment come first, then the pieces that were cut
/// off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartId(u32);

impl PartId {
    pub(crate) const fn at(index: usize) -> Self {
        Self(index as u32)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

/// A task of the draft, in the order of their sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HolderId(u32);

impl HolderId {
    /// Comes after all holders.
    pub(crate) const MAX: Self = Self(u32::MAX);

    pub(crate) const fn at(index: usize) -> Self {
        Self(index as u32)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

/// What a meter measures: the job's load, or one of its other metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MeterId(usize);

impl MeterId {
    pub(crate) const fn at(index: usize) -> Self {
        Self(index)
    }

    pub(crate) const fn index(self) -> usize {
        self.0
    }
}

/// The main meter, the job's load.
pub(crate) const LOAD: MeterId = MeterId(0);
