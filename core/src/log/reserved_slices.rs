//! Reserves the slices of a task that stopped without a drain, until it is back under its name or
//! its grace period is over. With local disks there is no such period: only an operator ends the
//! wait.
//!
//! The planner gives reserved slices to no other task. If a plan changes them anyway, they are not
//! reserved any longer. The leader has the clock, so it decides when the grace period is over.

use crate::model::slice::Slice;
use crate::model::task::SessionId;

/// The slices reserved for a task that stopped without a drain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservedSlices {
    /// The session that ended.
    pub session: SessionId,
    /// The slices of the session, in order. Never empty.
    pub slices: Vec<Slice>,
}

impl ReservedSlices {
    /// Reserves the slices of a session, if it had any.
    pub fn new(session: SessionId, slices: Vec<Slice>) -> Option<Self> {
        debug_assert!(slices.is_sorted(), "they come in the order of the assignment");
        (!slices.is_empty()).then_some(Self { session, slices })
    }

    /// Releases every slice that overlaps a `touched` one. Returns true if any remain.
    pub fn release(&mut self, touched: &[Slice]) -> bool {
        let is_touched = |slice: &Slice| touched.iter().any(|t| t.overlap(*slice).is_some());
        self.slices.retain(|slice| !is_touched(slice));
        !self.slices.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::key_hash::SliceKey;

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    #[test]
    fn what_is_touched_waits_no_longer() {
        assert_eq!(ReservedSlices::new(SessionId(1), vec![]), None);
        let mut kept = ReservedSlices::new(SessionId(1), vec![slice(0, 9), slice(20, 29)]).unwrap();
        assert!(kept.release(&[slice(10, 19), slice(5, 5)]));
        assert_eq!(kept.slices, [slice(20, 29)]);
        assert!(!kept.release(&[slice(0, 20)]));
    }
}
