//! Problems that a process survives. They often last, so each is logged once.

use std::sync::Mutex;

use crate::lock::lock;

/// The latest problem of one kind.
#[derive(Debug, Default)]
pub struct ProblemLog(Mutex<Option<String>>);

impl ProblemLog {
    /// Remembers a problem, and returns true unless it is the same as the last one.
    pub fn is_new(&self, problem: &str) -> bool {
        lock(&self.0).replace(problem.to_owned()).as_deref() != Some(problem)
    }

    /// Returns the latest problem, unless it has been cleared.
    pub fn last(&self) -> Option<String> {
        lock(&self.0).clone()
    }

    /// Forgets the problem, so that it is logged again if it comes back.
    pub fn clear(&self) {
        *lock(&self.0) = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_new_until_it_repeats_and_again_after_it_has_ended() {
        let log = ProblemLog::default();
        assert_eq!(["a", "a", "b", "b"].map(|it| log.is_new(it)), [true, false, true, false]);
        assert_eq!(log.last().as_deref(), Some("b"));
        log.clear();
        assert_eq!(log.last(), None);
        assert!(log.is_new("b"));
    }
}
