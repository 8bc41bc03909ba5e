//! Problems that a task survives. They often last, so each is logged once.

use std::sync::Mutex;

use crate::sync::lock;

/// The latest problem of one kind.
#[derive(Default)]
pub(super) struct ProblemLog(Mutex<Option<String>>);

impl ProblemLog {
    /// Remembers a problem, and returns true unless it is the same as the last one.
    pub(super) fn is_new(&self, problem: &str) -> bool {
        lock(&self.0).replace(problem.to_owned()).as_deref() != Some(problem)
    }

    pub(super) fn last(&self) -> Option<String> {
        lock(&self.0).clone()
    }

    pub(super) fn clear(&self) {
        *lock(&self.0) = None;
    }
}
