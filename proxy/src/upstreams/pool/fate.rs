//! Whether a task may have processed a request that failed.

/// What is known of a request that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The task has not processed the request.
    Untouched,
    /// The response cannot be used.
    Garbled,
    /// The task may have processed the request.
    Unknown,
}
