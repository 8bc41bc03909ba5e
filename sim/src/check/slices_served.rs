//! Slices are served: after the last fault each slice is served again within a bound, and never
//! stays without a task for longer.

use std::time::Duration;

use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::time::Time;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "served";
/// The longest time for a key without a task after the last fault. It covers ten heartbeats while
/// the leader doubts a mass loss, three more, a lease with its margin, an election, and the longest
/// pauses before a new connection.
pub(crate) const BOUND: Duration = Duration::from_secs(45);

/// The check that slices are served.
#[derive(Debug, Default)]
pub(crate) struct SlicesServed {
    /// When each key was last served, counted from the last fault or the end of a hold-off.
    last_served: Option<SliceMap<Time>>,
}

impl SlicesServed {
    /// Checks the served slices.
    pub(crate) fn observe(&mut self, at: Time, observation: &Observation<'_>) -> CheckResult {
        match (observation, &mut self.last_served) {
            (Observation::Calm(held_off), _) => {
                self.last_served = Some(SliceMap::uniform(at + *held_off));
            }
            (Observation::Inspected(inspection), Some(last)) => {
                for slice in &inspection.served {
                    let from = *last.get(slice.first()).1;
                    if from < at {
                        last.set(*slice, at.max(from));
                    }
                }
                let dark = |(_, since): &(Slice, &Time)| at.since(**since) > BOUND;
                if let Some((slice, since)) = last.iter().find(dark) {
                    let message = format!("no task has served {slice} since {since}");
                    return Err((message, Some(slice)));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
