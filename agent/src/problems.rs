//! Messages about problems that the agent survives.

use mandoline_core::user_error::UserError;

/// Returns the message for a list that cannot be applied.
pub(crate) fn unchanged(failure: UserError) -> String {
    format!("{failure}\n  the tasks stay as they were")
}

/// Prints a problem, unless it is the last one that was printed.
pub(crate) fn print_once(last: &mut Option<String>, problem: String) {
    if last.as_ref() != Some(&problem) {
        eprintln!("{problem}");
        *last = Some(problem);
    }
}
