//! Limits retries to a fifth of the requests, so that they do not multiply an overload.
//!
//! This is a token bucket, in thousandths: each request adds a fifth of a token, and each retry
//! takes one. The bucket starts with ten, so that a client with few requests may retry too. It
//! holds at most a hundred, so that a busy client cannot save up for a storm. gRPC's retry
//! throttling (gRFC A6) works alike. A request that a task *refused*, or that reached no task,
//! costs nothing: it caused no work.

use std::sync::atomic::{AtomicU32, Ordering};

const RETRY: u32 = 1_000;
const REQUEST: u32 = RETRY / 5;
const START: u32 = 10 * RETRY;
const MAX: u32 = 100 * RETRY;

/// The tokens left for retries.
#[derive(Debug)]
pub(crate) struct RetryBudget(AtomicU32);

impl RetryBudget {
    /// Makes a budget with a few tokens.
    pub(crate) const fn new() -> Self {
        Self(AtomicU32::new(START))
    }

    /// Counts a new request.
    pub(crate) fn deposit(&self) {
        // Usually the bucket is full, and no thread writes to the shared word.
        if self.0.load(Ordering::Relaxed) < MAX {
            let more = |left: u32| Some((left + REQUEST).min(MAX));
            let _full = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        }
    }

    /// Takes one token for a retry. Returns false if there is none.
    pub(crate) fn withdraw(&self) -> bool {
        let less = |left: u32| left.checked_sub(RETRY);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fifth_of_the_requests_may_be_retried() {
        let budget = RetryBudget::new();
        assert_eq!((0..100).filter(|_| budget.withdraw()).count(), 10, "to begin with");
        (0..100).for_each(|_| budget.deposit());
        assert_eq!((0..100).filter(|_| budget.withdraw()).count(), 20);
        (0..10_000).for_each(|_| budget.deposit());
        assert_eq!((0..1_000).filter(|_| budget.withdraw()).count(), 100, "no more is saved up");
    }
}
