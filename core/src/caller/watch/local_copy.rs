//! The watcher's copy of the assignment. It never goes back, and takes only valid updates.

use std::sync::Arc;

use crate::model::assignment::Assignment;
use crate::model::delta::Delta;
use crate::model::generation::Generation;
use crate::model::name::JobName;

/// The newest assignment that a watcher knows.
#[derive(Clone, Debug)]
pub(super) struct LocalCopy {
    pub(super) job: JobName,
    pub(super) assignment: Option<Arc<Assignment>>,
    /// Whether an update did not fit the assignment, so that a full one is needed.
    needs_resync: bool,
    /// Whether a resync was needed since the last valid delta. A source gets a second chance only
    /// once.
    has_resynced: bool,
}

/// The result of an update.
pub(super) enum UpdateResult {
    /// The update led to this assignment.
    Installed {
        assignment: Arc<Assignment>,
        /// Whether its generation is newer than the previous one.
        is_newer: bool,
    },
    /// The source has the same assignment.
    Confirmed,
    /// The update is older than the assignment.
    Outdated,
    /// The delta does not fit. The same source can send the full assignment.
    NeedsFull(String),
    /// The source sends invalid or outdated updates.
    Rejected(String),
}

impl LocalCopy {
    /// Starts with an assignment from before, if there is one.
    pub(super) const fn new(job: JobName, assignment: Option<Arc<Assignment>>) -> Self {
        Self { job, assignment, needs_resync: false, has_resynced: false }
    }

    /// Returns the generation of the assignment.
    pub(super) fn generation(&self) -> Option<Generation> {
        self.assignment.as_ref().map(|known| known.generation)
    }

    /// Returns true if the next update must be a full assignment.
    pub(super) const fn needs_full(&self) -> bool {
        self.needs_resync || self.assignment.is_none()
    }

    /// Takes a full assignment.
    pub(super) fn take_full(&mut self, full: Arc<Assignment>) -> UpdateResult {
        if full.job != self.job {
            let why = format!("the source sent job {} instead of {}", full.job, self.job);
            return UpdateResult::Rejected(why);
        }
        match self.generation() {
            Some(known) if full.generation < known => {
                let why =
                    format!("the source lags behind: it has {}, not {known}", full.generation);
                UpdateResult::Rejected(why)
            }
            Some(known) if full.generation == known && !self.needs_resync => {
                UpdateResult::Confirmed
            }
            _ => self.install(full),
        }
    }

    /// Applies a delta.
    pub(super) fn apply(&mut self, delta: &Delta) -> UpdateResult {
        let known = match &self.assignment {
            Some(known) if !self.needs_resync => known,
            _ => return UpdateResult::Rejected("a delta came before the full assignment".into()),
        };
        if delta.job == self.job && delta.to <= known.generation {
            return UpdateResult::Outdated;
        }
        match delta.apply_to(known) {
            Ok(next) => {
                self.has_resynced = false;
                self.install(Arc::new(next))
            }
            Err(error) => {
                self.needs_resync = true;
                if std::mem::replace(&mut self.has_resynced, true) {
                    UpdateResult::Rejected(error.to_string())
                } else {
                    UpdateResult::NeedsFull(error.to_string())
                }
            }
        }
    }

    fn install(&mut self, assignment: Arc<Assignment>) -> UpdateResult {
        debug_assert!(Some(assignment.generation) >= self.generation(), "the copy never goes back");
        let is_newer = Some(assignment.generation) > self.generation();
        self.assignment = Some(Arc::clone(&assignment));
        self.needs_resync = false;
        UpdateResult::Installed { assignment, is_newer }
    }
}
