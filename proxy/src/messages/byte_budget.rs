//! The memory that all requests of a worker may use for request bodies, for one purpose.

use std::cell::Cell;

/// A number of free bytes, shared by the requests of one worker.
// The number is negative if a piece was longer than expected, or if a reload has lowered the limit.
// Then no more bytes fit until others are returned.
pub(crate) struct ByteBudget(Cell<i64>);

impl ByteBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Cell::new(signed(bytes)))
    }

    /// Returns true if this many more bytes fit.
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        self.0.get() >= signed(bytes)
    }

    /// Returns true if more bytes are in use than the limit allows.
    pub(crate) const fn is_exceeded(&self) -> bool {
        self.0.get() < 0
    }

    /// Takes bytes from the budget, even if they do not fit.
    pub(crate) fn take(&self, bytes: usize) {
        self.0.set(self.0.get().saturating_sub(signed(bytes)));
    }

    /// Returns bytes to the budget.
    pub(crate) fn give_back(&self, bytes: usize) {
        self.0.set(self.0.get().saturating_add(signed(bytes)));
    }

    /// Changes the total from `old_bytes` to `new_bytes`.
    pub(crate) fn resize(&self, old_bytes: usize, new_bytes: usize) {
        self.take(old_bytes);
        self.give_back(new_bytes);
    }
}

fn signed(bytes: usize) -> i64 {
    // A quarter of the range is practically unlimited, and three times that does not overflow.
    i64::try_from(bytes).unwrap_or(i64::MAX).min(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_taken_beyond_the_room_does_not_make_it_larger_when_it_comes_back() {
        let budget = ByteBudget::new(100);
        assert!(budget.fits(100) && !budget.fits(101));
        budget.take(150);
        assert!(!budget.fits(1));
        budget.give_back(150);
        assert!(budget.fits(100) && !budget.fits(101));
    }

    #[test]
    fn a_limit_that_is_lowered_below_what_is_kept_is_met_once_that_is_gone() {
        let budget = ByteBudget::new(100);
        budget.take(80);
        budget.resize(100, 50);
        assert!(!budget.fits(1));
        budget.give_back(80);
        assert!(budget.fits(50) && !budget.fits(51));
    }

    #[test]
    fn a_limit_without_end_is_one() {
        let budget = ByteBudget::new(usize::MAX);
        budget.take(1 << 40);
        budget.resize(usize::MAX, usize::MAX);
        assert!(budget.fits(1 << 50));
    }
}
