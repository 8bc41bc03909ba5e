//! Imported state belongs to the current hand-off: a new owner begins with the state that came by
//! the hand-off of its slice. That state is the one that the old owner had at the release.

use std::collections::BTreeMap;

use mandoline_core::model::hand_off::HandOffId;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "imported";
/// The number of releases kept for comparison. No slice opens by an older one.
const HISTORY_MAX: usize = 512;

/// The check of imported state, with the checksum of each release.
#[derive(Debug, Default)]
pub(crate) struct ImportedState(BTreeMap<HandOffId, u64>);

impl ImportedState {
    /// Checks each slice that opens with imported state.
    pub(crate) fn observe(&mut self, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Released { id, checksum } => {
                self.0.insert(*id, *checksum);
                if self.0.len() > HISTORY_MAX {
                    self.0.pop_first();
                }
            }
            Observation::Resumed(id) => {
                self.0.remove(id);
            }
            Observation::Opened { process, slice, since, import: Some((id, checksum)) } => {
                let is_same_hand_off = id.began == *since && id.first == slice.first();
                let fault = match self.0.get(id) {
                    _ if !is_same_hand_off => "another hand-off",
                    None => "but no task released a slice by it",
                    Some(known) if known != checksum => "which changed after the release",
                    Some(_) => return Ok(()),
                };
                let message = format!("process {process} begins with the state of {id}, {fault}");
                return Err((message, Some(*slice)));
            }
            _ => {}
        }
        Ok(())
    }
}
