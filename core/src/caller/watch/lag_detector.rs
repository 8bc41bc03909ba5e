//! Notices that a source lags behind a generation seen elsewhere.

use crate::caller::watch::{BEHIND_EVERY, BEHIND_REST, BEHIND_TIMEOUT};
use crate::model::generation::Generation;
use crate::model::time::Time;

/// A generation that was seen elsewhere, and the search for a source that has it.
#[derive(Clone, Debug)]
pub(super) struct LagDetector {
    /// A generation seen elsewhere and not known yet, and the number of sources still to ask for
    /// it.
    wanted: Option<(Generation, usize)>,
    /// The earliest time for the next change of source because of lag.
    next_change: Time,
}

impl LagDetector {
    /// Starts without a generation to look for.
    pub(super) const fn new(now: Time) -> Self {
        Self { wanted: None, next_change: now }
    }

    /// Records a generation seen elsewhere. Returns true if it is newer than all others, so each of
    /// the sources should be asked for it.
    pub(super) fn note_seen(
        &mut self,
        generation: Generation,
        known: Option<Generation>,
        sources: usize,
    ) -> bool {
        let wanted = self.wanted.map(|(wanted, _)| wanted);
        let is_newer = Some(generation) > known.max(wanted);
        if is_newer {
            self.wanted = Some((generation, sources));
        }
        is_newer
    }

    /// Returns until when the current source may lag behind, if a generation is wanted.
    pub(super) fn next_deadline(&mut self, now: Time) -> Option<Time> {
        self.wanted?;
        let deadline = (now + BEHIND_TIMEOUT).max(self.next_change);
        self.next_change = deadline + BEHIND_EVERY;
        Some(deadline)
    }

    /// Counts a source that lacks the wanted generation. After the last one, rests for a while.
    pub(super) fn note_missed(&mut self, now: Time) {
        if let Some((_, left)) = &mut self.wanted {
            *left -= 1;
            if *left == 0 {
                self.wanted = None;
                self.next_change = now + BEHIND_REST;
            }
        }
    }

    /// Records the known generation. Returns true if no newer one is wanted.
    pub(super) fn note_known(&mut self, known: Option<Generation>) -> bool {
        self.wanted.take_if(|(wanted, _)| Some(*wanted) <= known);
        self.wanted.is_none()
    }
}
