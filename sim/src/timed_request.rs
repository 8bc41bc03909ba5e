//! A request of a recorded or synthetic load, with its time.

use std::time::Duration;

/// The highest weight of a request: slicelets count no more than this for one.
pub const WEIGHT_MAX: u64 = 1_000_000;

/// A request for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedRequest {
    /// The time since the first request.
    pub at: Duration,
    /// The key as text.
    pub key: Box<str>,
    /// The cost for its task: 1 is an ordinary request.
    pub weight: u64,
    /// The size of the value, if the source has it.
    pub bytes: Option<u64>,
    /// How long the server took, if the source has it.
    pub took: Option<Duration>,
}
