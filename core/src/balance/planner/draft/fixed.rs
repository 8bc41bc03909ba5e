//! The parts that must stay where they are.

use std::collections::BTreeMap;

use crate::balance::planner::ids::PartId;

/// Parts that no phase may move, each with the reason.
pub(crate) struct FixedParts(BTreeMap<PartId, FixedBy>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FixedBy {
    /// The slice is in a hand-off, so it may not be cut or merged either.
    HandOff,
    /// The part is with the keeper of quarantined keys, or waits for it.
    Quarantine,
    /// An operator has pinned the part to its task.
    Pin,
}

impl FixedParts {
    /// Starts with the slices in a hand-off.
    pub(super) fn new(moving: impl Iterator<Item = PartId>) -> Self {
        Self(moving.map(|part| (part, FixedBy::HandOff)).collect())
    }

    /// Returns true if a part must stay where it is.
    pub(crate) fn has(&self, part: PartId) -> bool {
        self.0.contains_key(&part)
    }

    /// Returns true if a part is in a hand-off: it may not be cut, merged or moved.
    pub(crate) fn is_moving(&self, part: PartId) -> bool {
        self.0.get(&part) == Some(&FixedBy::HandOff)
    }

    /// Returns true if a part is quarantined.
    pub(crate) fn is_quarantined(&self, part: PartId) -> bool {
        self.0.get(&part) == Some(&FixedBy::Quarantine)
    }

    /// Keeps a part where it is.
    pub(crate) fn pin(&mut self, part: PartId) {
        self.0.insert(part, FixedBy::Pin);
    }

    /// Keeps a quarantined part where it is, or without a holder.
    pub(crate) fn quarantine(&mut self, part: PartId) {
        self.0.insert(part, FixedBy::Quarantine);
    }

    /// Makes a new part inherit the restriction of the part that it was cut from.
    pub(super) fn copy(&mut self, part: PartId, new: PartId) {
        if let Some(by) = self.0.get(&part) {
            self.0.insert(new, *by);
        }
    }
}
