//! Counts of events. A run without violations proves little if nothing went wrong in it.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::hand_off::{HandOffId, Transit};
use mandoline_core::model::slice::Slice;
use mandoline_core::named_enum;

use crate::cluster::fault_scenario::FaultKind;

named_enum! {
    /// A counted event that is no fault.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum CountedEvent {
        /// Events of the queue.
        Events = "events",
        /// Datagrams that the network lost.
        DatagramsLost = "letters_lost",
        /// Datagrams that arrived twice.
        DatagramsDuplicated = "letters_twice",
        /// Times that a node began to lead.
        LeaderChanges = "leader_changes",
        /// Processes that started again.
        Restarts = "restarts",
        /// Sessions that began.
        Sessions = "sessions",
        /// Committed changes of the assignment.
        Changes = "changes",
        /// Assignments that a watcher installed.
        Installs = "installs",
        /// Requests of clerks that reached a task.
        Requests = "requests",
        /// Hand-offs that began.
        HandOffsBegun = "handoffs_begun",
        /// Hand-offs that ended with the new owner.
        HandOffsDone = "handoffs_done",
        /// Hand-offs that were aborted, or ended because a task was lost.
        HandOffsAborted = "handoffs_aborted",
        /// Releases that the owner had consented to.
        Consents = "consents",
        /// Busy keys whose move the owner declined.
        KeysDeclined = "keys_declined",
        /// Leases that ended by the task's own clock.
        Expiries = "expiries",
        /// Sessions that ended, for any reason.
        Ends = "ends",
        /// Guards given to requests.
        Guards = "guards",
        /// Guards lost before the request was finished.
        GuardsLost = "guards_lost",
        /// Slices that arrived with their state.
        Imports = "imports",
        /// Slices that began without state.
        EmptyStarts = "empty_starts",
        /// Writes that storage accepted.
        Writes = "writes",
        /// Writes that storage refused because of an old token.
        RefusedWrites = "refused_writes",
        /// New owners that lost the slice again before they reached storage.
        RefusedAdvances = "refused_advances",
        /// Times that two tasks owned a key at once, because clocks drifted too far.
        DoubleOwners = "double_owners",
        /// Slices that came back to their owner after its lease had ended, with their state intact.
        Resumed = "slices_resumed",
        /// Sessions that a node began to relay.
        Relays = "relays",
        /// Seconds in which a clerk had to be served, although links were broken.
        SecondsOwed = "seconds_served_over_broken_links",
    }
}

/// Counts of events and faults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCounts {
    /// Faults by kind, in the order of `FaultKind::ALL`.
    pub faults: [u64; FaultKind::ALL.len()],
    counts: [u64; CountedEvent::ALL.len()],
}

impl EventCounts {
    /// Counts a fault.
    pub const fn fault(&mut self, kind: FaultKind) {
        self.faults[kind as usize] += 1;
    }

    /// Counts an event.
    pub const fn count(&mut self, count: CountedEvent) {
        self.counts[count as usize] += 1;
    }

    /// Returns the count of an event.
    pub const fn of(&self, count: CountedEvent) -> u64 {
        self.counts[count as usize]
    }

    /// Returns all counts except faults, by name.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CountedEvent::ALL.iter().map(|count| (count.as_str(), self.of(*count)))
    }
}

impl AddAssign<&Self> for EventCounts {
    fn add_assign(&mut self, other: &Self) {
        let faults = self.faults.iter_mut().zip(other.faults);
        let counts = self.counts.iter_mut().zip(other.counts);
        faults.chain(counts).for_each(|(sum, more)| *sum += more);
    }
}

/// Follows the assignment through its generations: the newest that any process has held. Each
/// counts once.
#[derive(Debug, Default)]
pub struct AssignmentTracker(Option<Arc<Assignment>>);

impl AssignmentTracker {
    /// Counts the changes, if this assignment is newer than all before.
    pub fn observe(&mut self, current: &Arc<Assignment>, tally: &mut EventCounts) {
        let Some(before) = &self.0 else {
            self.0 = Some(Arc::clone(current));
            return;
        };
        if current.generation <= before.generation {
            return;
        }
        tally.count(CountedEvent::Changes);
        let old = transits(before);
        let new = transits(current);
        for _ in new.keys().filter(|id| !old.contains_key(id)) {
            tally.count(CountedEvent::HandOffsBegun);
        }
        for (id, (slice, transit)) in old.iter().filter(|(id, _)| !new.contains_key(id)) {
            let new_replica = current.get(slice.first()).1.replicas.of(transit.to);
            let is_done = new_replica.is_some_and(|replica| replica.since == id.began);
            tally.count(if is_done {
                CountedEvent::HandOffsDone
            } else {
                CountedEvent::HandOffsAborted
            });
        }
        for _ in before.tasks.keys().filter(|session| !current.tasks.contains_key(session)) {
            tally.count(CountedEvent::Ends);
        }
        self.0 = Some(Arc::clone(current));
    }
}

fn transits(assignment: &Assignment) -> BTreeMap<HandOffId, (Slice, Transit)> {
    let transit = |(slice, assigned): (Slice, &SliceAssignment)| {
        let transit = *assigned.transit.as_deref()?;
        Some((transit.id, (slice, transit)))
    };
    assignment.slices.iter().filter_map(transit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_stand_in_their_order() {
        assert!(CountedEvent::ALL.iter().enumerate().all(|(at, count)| *count as usize == at));
    }
}
