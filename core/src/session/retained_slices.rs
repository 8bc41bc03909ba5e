//! The state that an application keeps in memory after the end of its lease.
//!
//! The state of a slice is still right if no other task has owned the slice since. The next
//! session's assignment shows that by the same `since` (`docs/internals/protocol.md`, rule 9).

use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::slice::{Slice, union};
use crate::model::slice_map::SliceMap;
use crate::model::task::SessionId;
use crate::owner::lease::HeldSlice;

/// What the application does with its slices after a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterSession {
    /// The application releases them.
    Release,
    /// The application retains them until an assignment names the owners.
    Retain,
}

/// The slices that the application retains, each with the generation since which it was held.
#[derive(Clone, Debug)]
pub struct RetainedSlices(SliceMap<Option<Generation>>);

impl Default for RetainedSlices {
    fn default() -> Self {
        Self(SliceMap::uniform(None))
    }
}

impl RetainedSlices {
    /// Adds a slice of an ended session.
    pub fn insert(&mut self, slice: Slice, since: Generation) {
        self.0.set(slice, Some(since));
    }

    /// Keeps the slices that a new session holds without a break. Returns the others, which went to
    /// other tasks or may have. An assignment from before the session decides nothing.
    pub fn reclaim(
        &mut self,
        session: SessionId,
        assignment: &Assignment,
        held: &[HeldSlice],
    ) -> Vec<Slice> {
        if self.slices().next().is_none() || !assignment.tasks.contains_key(&session) {
            return Vec::new();
        }
        let kept = Self(still_held(&self.0, held));
        kept.slices().for_each(|slice| self.0.set(slice, None));
        std::mem::replace(self, kept).release()
    }

    /// Removes a slice, because the application serves it again. Returns true if all of it was
    /// retained.
    pub fn take(&mut self, slice: Slice) -> bool {
        let retained = |(_, since): (Slice, &Option<Generation>)| since.is_some();
        let is_whole = self.0.touching(slice).all(retained);
        if self.0.touching(slice).any(retained) {
            self.0.set(slice, None);
        }
        is_whole
    }

    /// Removes all slices, and returns them.
    pub fn release(&mut self) -> Vec<Slice> {
        union(std::mem::take(self).slices())
    }

    fn slices(&self) -> impl Iterator<Item = Slice> {
        self.0.iter().filter(|(_, since)| since.is_some()).map(|(slice, _)| slice)
    }
}

/// Returns the ranges of `before` that are still held without a break.
pub fn still_held(
    before: &SliceMap<Option<Generation>>,
    held: &[HeldSlice],
) -> SliceMap<Option<Generation>> {
    let mut still = SliceMap::uniform(None);
    for HeldSlice { slice, since, .. } in held {
        for (part, known) in before.touching(*slice) {
            if known == &Some(*since)
                && let Some(part) = part.overlap(*slice)
            {
                still.set(part, *known);
            }
        }
    }
    still
}
