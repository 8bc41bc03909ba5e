//! Finds the alarms of an application that hides its changes, in a task without a store.
//!
//! Nothing else exports such a key after its output. So output causes an early ring, which asks the
//! application for the real time.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::owner::key_table::NamedKey;

use crate::key_engine::loaded_keys::{KeyUse, LoadedKeys};

/// All output within this time shares one ring. A nearer alarm is late by up to as much.
const RING_AFTER: Duration = Duration::from_millis(250);

/// Looks for a new alarm of a key after each output, and when this is dropped.
pub struct AlarmWatch {
    keys: Arc<LoadedKeys>,
    key: NamedKey,
}

impl KeyUse {
    /// Returns `None` if the application has no alarms, or if a store has it export each change.
    pub fn alarm_watch(&self) -> Option<AlarmWatch> {
        let watch = || AlarmWatch { keys: Arc::clone(&self.keys), key: self.key().clone() };
        (self.keys.alarms.initialized() && !self.keys.has_store()).then(watch)
    }
}

impl AlarmWatch {
    /// Records output that may follow from a change.
    pub fn note_output(&self) {
        if let Some(alarms) = self.keys.alarms.get() {
            alarms.schedule().hint(&self.key, alarms.clock.now() + RING_AFTER);
        }
    }
}

impl Drop for AlarmWatch {
    fn drop(&mut self) {
        self.note_output();
    }
}
