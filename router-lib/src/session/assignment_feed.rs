//! The newest assignment that a session knows, and where the next one comes from.

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use mandoline_core::assignment::Assignment;
use mandoline_core::delta::Delta;
use mandoline_proto::update::{Assembler, Update};

use crate::session::config::SessionConfig;
use crate::session::fallback_watch::FallbackWatch;

/// An assignment from the leader, with the delta that led to it, if any.
type NextAssignment = (Arc<Assignment>, Option<Delta>);

/// The newest assignment. It comes from the leader or, in an affinity job without a leader, from
/// other sources.
pub(super) struct AssignmentFeed {
    /// The assignment from before any update. It has no tasks.
    start: Arc<Assignment>,
    /// The newest assignment. The slicelet may still be installing an older one.
    pub(super) known: Arc<Assignment>,
    assembler: Assembler,
    /// The watch of other sources, while the leader sends no updates.
    pub(super) fallback: Option<FallbackWatch>,
}

impl AssignmentFeed {
    pub(super) fn new(start: Arc<Assignment>) -> Self {
        let known = Arc::clone(&start);
        let assembler = Assembler::default();
        Self { start, known, assembler, fallback: None }
    }

    /// Forgets all assignments, and returns the newest. The next one may have a lower generation.
    pub(super) fn reset(&mut self) -> Arc<Assignment> {
        std::mem::replace(&mut self.known, Arc::clone(&self.start))
    }

    /// Takes a newer assignment. Returns false if it is of another job, or older: the leader will
    /// soon catch up.
    pub(super) fn advance(&mut self, next: &Arc<Assignment>) -> bool {
        let is_newer = next.job == self.start.job && next.generation >= self.known.generation;
        if is_newer {
            self.known = Arc::clone(next);
        }
        is_newer
    }

    /// Starts with the updates of a new connection to the leader.
    pub(super) fn attach(&mut self) {
        self.assembler = Assembler::default();
        self.fallback = None;
    }

    /// Reads a message of the leader. Returns the next assignment if it is complete. After an error
    /// only a full assignment helps.
    pub(super) fn read(
        &mut self,
        message: &Bytes,
    ) -> Result<Option<NextAssignment>, Box<dyn Error>> {
        let update = self.assembler.take_bytes(message);
        match update.inspect_err(|_| self.assembler = Assembler::default())? {
            None => Ok(None),
            Some(Update::Unknown(job)) => {
                tracing::debug!(%job, "The leader has no assignment of the job yet");
                Ok(None)
            }
            Some(Update::Full(full)) => Ok(Some((Arc::new(full), None))),
            Some(Update::Delta(delta)) => {
                Ok(Some((Arc::new(delta.apply_to(&self.known)?), Some(delta))))
            }
        }
    }

    /// Starts to watch other sources, unless it does so already.
    pub(super) fn watch_others(&mut self, config: &SessionConfig) {
        if self.fallback.is_none() {
            self.fallback = FallbackWatch::begin(config, &self.known);
        }
    }

    /// Waits for the next assignment from another source. Returns `None` if none is watched. Cancel
    /// safe.
    pub(super) async fn next_from_others(&mut self) -> Option<Arc<Assignment>> {
        self.fallback.as_mut()?.next().await
    }
}
