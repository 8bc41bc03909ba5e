//! Bounds the memory of the states that are on their way to or from the store.
//!
//! Small and large states have a budget each, so a few large ones cannot stop all other keys.

use std::sync::Arc;

use mandoline_core::owner::store::SMALL_STATE_MAX_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each budget. It has room for four of the largest states, and for many batches of small ones.
const BUDGET_BYTES: usize = 64 << 20;

/// The two budgets of a task.
#[derive(Clone)]
pub(super) struct StateBudget {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// The memory for one state, until this is dropped.
pub(super) struct Reservation {
    budget: StateBudget,
    bytes: Option<OwnedSemaphorePermit>,
}

/// Other states have the memory that this one needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoRoom {
    bytes: u32,
}

impl StateBudget {
    pub(super) fn new() -> Self {
        let new = || Arc::new(Semaphore::new(BUDGET_BYTES));
        Self { small: new(), large: new() }
    }

    pub(super) fn empty_reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), bytes: None }
    }

    fn for_state_of(&self, bytes: u32) -> Arc<Semaphore> {
        Arc::clone(if bytes as usize <= SMALL_STATE_MAX_BYTES { &self.small } else { &self.large })
    }
}

impl Reservation {
    /// Makes sure that this has room for a state. After an error it has none, so drop the state. If
    /// states kept their memory while they waited for more, all of them could wait for ever.
    pub(super) fn try_cover(&mut self, state_bytes: usize) -> Result<(), NoRoom> {
        // The rounding lets a state grow while it waits. Only SQL can make one beyond the budget.
        let bytes = state_bytes.next_power_of_two().min(BUDGET_BYTES);
        if self.bytes.as_ref().is_some_and(|held| held.num_permits() >= bytes) {
            return Ok(());
        }
        let bytes = bytes as u32;
        self.bytes = None;
        self.bytes = self.budget.for_state_of(bytes).try_acquire_many_owned(bytes).ok();
        if self.bytes.is_some() { Ok(()) } else { Err(NoRoom { bytes }) }
    }

    /// Waits for the memory that was missing. States get it in the order of their calls.
    pub(super) async fn until_covered(&mut self, NoRoom { bytes }: NoRoom) {
        self.bytes = self.budget.for_state_of(bytes).acquire_many_owned(bytes).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn large_states_wait_for_each_other_and_small_ones_go_on() {
        let budget = StateBudget::new();
        let mut large: Vec<_> = (0..5).map(|_| budget.empty_reservation()).collect();
        let mut last = large.pop().unwrap();
        assert!(large.iter_mut().all(|it| it.try_cover(10 << 20).is_ok()));
        let no_room = last.try_cover(10 << 20).unwrap_err();
        assert_eq!(last.until_covered(no_room).now_or_never(), None);
        assert_eq!(budget.empty_reservation().try_cover(SMALL_STATE_MAX_BYTES), Ok(()));

        large.pop();
        assert_eq!(last.until_covered(no_room).now_or_never(), Some(()));
        assert_eq!(last.try_cover(11 << 20), Ok(()));
    }
}
