//! Counts the items of an output queue: lines of the access log, or spans of traces.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The counters of a queue.
#[derive(Debug, Default)]
pub(crate) struct OutputCounts {
    pub(crate) written: AtomicU64,
    pub(crate) dropped: AtomicU64,
    pub(crate) failed: AtomicU64,
}

/// The outcomes of the lines or spans so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutputStats {
    /// Those that were written or exported.
    pub written: u64,
    /// Those dropped because the queue was full.
    pub dropped: u64,
    /// Those that could not be written or exported.
    pub failed: u64,
}

impl OutputCounts {
    pub(crate) fn stats(&self) -> OutputStats {
        let [written, dropped, failed] =
            [&self.written, &self.dropped, &self.failed].map(|count| count.load(Relaxed));
        OutputStats { written, dropped, failed }
    }
}
