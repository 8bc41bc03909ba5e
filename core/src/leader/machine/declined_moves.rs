//! Remembers the slices whose owners have declined a move, so that the planner takes other keys.

use std::collections::VecDeque;
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// How long a slice stays after a declined move: twice as long as an owner may take by default. So
/// a key that is always busy spends most of its time outside of hand-offs.
const BACKOFF: Duration = Duration::from_secs(600);
/// How long a slice stays after a declined move if its task drains. An owner that declines at once
/// must not fill the log.
const BACKOFF_IN_DRAIN: Duration = Duration::from_secs(5);

/// The declined moves of a job, the oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct DeclinedMoves(VecDeque<DeclinedMove>);

#[derive(Clone, Debug)]
struct DeclinedMove {
    at: Time,
    slice: Slice,
    owner: SessionId,
}

impl DeclinedMoves {
    /// Records that an owner keeps a slice.
    pub(super) fn note(&mut self, now: Time, slice: Slice, owner: SessionId) {
        let expired = self.0.partition_point(|declined| declined.at + BACKOFF <= now);
        self.0.drain(..expired);
        self.0.push_back(DeclinedMove { at: now, slice, owner });
    }

    /// Lets the slices of an owner move again at once.
    pub(super) fn forget(&mut self, owner: SessionId) {
        self.0.retain(|declined| declined.owner != owner);
    }

    /// Returns the indexes of the slices that stay.
    pub(super) fn staying(&self, now: Time, assignment: &Assignment) -> Vec<u32> {
        let backoff = |owner| match assignment.tasks.get(owner).map(|task| task.phase) {
            Some(TaskPhase::Serving) => BACKOFF,
            _ => BACKOFF_IN_DRAIN,
        };
        let recent =
            self.0.iter().filter(|DeclinedMove { at, owner, .. }| now < *at + backoff(owner));
        let parts = recent.flat_map(|DeclinedMove { slice, owner, .. }| {
            assignment.slices.touching(*slice).filter(|(_, it)| it.replicas.of(*owner).is_some())
        });
        parts.map(|(part, _)| assignment.slices.index_of(part.first()) as u32).collect()
    }
}
