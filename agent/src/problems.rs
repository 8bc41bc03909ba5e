//! Problems that the agent survives. They often last, so each is logged once.

/// Remembers a problem, and returns true unless it is the last one that was logged.
pub(crate) fn is_new(last: &mut Option<String>, problem: &str) -> bool {
    last.replace(problem.to_owned()).as_deref() != Some(problem)
}
