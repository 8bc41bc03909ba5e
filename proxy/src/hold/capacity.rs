//! Limits on the number and the size of held requests, shared by all workers.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::own_responses::refusals::PauseRefusalReason;

/// The limits for held requests, and their current use.
#[derive(Debug)]
pub(crate) struct HoldCapacity {
    requests: AtomicUsize,
    requests_max: AtomicUsize,
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
}

impl HoldCapacity {
    pub(crate) fn new(requests_max: usize, bytes_max: usize) -> Self {
        Self {
            requests: AtomicUsize::new(0),
            requests_max: AtomicUsize::new(requests_max),
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(bytes_max),
        }
    }

    /// Changes the limits. Held requests stay.
    pub(crate) fn set_limits(&self, requests_max: usize, bytes_max: usize) {
        self.requests_max.store(requests_max, Relaxed);
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// Reserves capacity for a request of this size.
    pub(crate) fn enter(&self, bytes: usize) -> Result<(), PauseRefusalReason> {
        let requests_max = self.requests_max.load(Relaxed);
        let bytes_max = self.bytes_max.load(Relaxed);
        if !add(&self.requests, 1, requests_max) {
            return Err(PauseRefusalReason::TooManyRequests(requests_max));
        }
        if !add(&self.bytes, bytes, bytes_max) {
            self.requests.fetch_sub(1, Relaxed);
            return Err(PauseRefusalReason::TooManyBytes(bytes_max));
        }
        Ok(())
    }

    /// Reserves more bytes for a held request. Half of the capacity stays free for new requests.
    pub(crate) fn grow(&self, more: usize) -> bool {
        add(&self.bytes, more, self.bytes_max.load(Relaxed) / 2)
    }

    /// Releases the bytes that a request had grown by.
    pub(crate) fn shrink(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    /// Releases the whole capacity of a request.
    pub(crate) fn leave(&self, bytes: usize) {
        self.requests.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

/// Adds to a counter unless the sum exceeds `limit`.
fn add(cell: &AtomicUsize, more: usize, limit: usize) -> bool {
    let sum = |current: usize| current.checked_add(more).filter(|sum| *sum <= limit);
    cell.fetch_update(Relaxed, Relaxed, sum).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_room_takes_what_it_may_and_no_more() {
        let capacity = HoldCapacity::new(2, 100);
        assert_eq!(capacity.enter(60), Ok(()));
        assert_eq!(capacity.enter(60), Err(PauseRefusalReason::TooManyBytes(100)));
        assert_eq!((capacity.requests(), capacity.bytes()), (1, 60));
        assert_eq!(capacity.enter(40), Ok(()));
        assert_eq!(capacity.enter(0), Err(PauseRefusalReason::TooManyRequests(2)));
        capacity.leave(60);
        assert_eq!(capacity.enter(60), Ok(()));
    }

    #[test]
    fn what_is_read_on_leaves_room_for_those_who_come() {
        let capacity = HoldCapacity::new(9, 100);
        assert_eq!(capacity.enter(10), Ok(()));
        assert!(capacity.grow(40) && !capacity.grow(1));
        assert_eq!(capacity.enter(50), Ok(()));
        capacity.shrink(40);
        capacity.leave(10);
        assert_eq!((capacity.requests(), capacity.bytes()), (1, 50));
    }
}
