//! The memory of the tasks that keys have spilled to.

use std::time::Duration;

use crate::caller::spill::mix;
use crate::model::key_hash::SliceKey;
use crate::model::time::Time;

/// The tasks that keys have spilled to. The size is fixed: if two keys share a slot, the newer one
/// replaces the older.
#[derive(Clone, Debug)]
pub(super) struct SpillMemory {
    slots: Vec<MemorySlot>,
}

#[derive(Clone, Copy, Debug)]
struct MemorySlot {
    key: SliceKey,
    task_index: u32,
    // When the key first and last went to this task.
    since: Time,
    last: Time,
}

impl SpillMemory {
    /// Creates a memory for this many keys.
    pub(super) fn new(slots: usize) -> Self {
        let empty = MemorySlot {
            key: SliceKey::MIN,
            task_index: NO_TASK,
            since: Time::ZERO,
            last: Time::ZERO,
        };
        Self { slots: vec![empty; slots] }
    }

    fn slot(&mut self, key: SliceKey) -> &mut MemorySlot {
        // Keys of one task lie together, so mix their bits first.
        let index = mix(key.0) as usize % self.slots.len();
        &mut self.slots[index]
    }

    /// Returns the last task of a key and since when it is used, unless that is more than two
    /// rounds ago.
    pub(super) fn recall(
        &mut self,
        key: SliceKey,
        now: Time,
        round: Duration,
    ) -> Option<(u32, Time)> {
        let slot = self.slot(key);
        let is_warm =
            slot.task_index != NO_TASK && slot.key == key && now.since(slot.last) <= 2 * round;
        is_warm.then_some((slot.task_index, slot.since))
    }

    /// Records that a key went to its last task again.
    pub(super) fn touch(&mut self, key: SliceKey, now: Time) {
        self.slot(key).last = now;
    }

    /// Records that a key went to another task.
    pub(super) fn note(&mut self, key: SliceKey, task_index: u32, now: Time) {
        *self.slot(key) = MemorySlot { key, task_index, since: now, last: now };
    }

    /// Replaces old task indexes by new ones.
    pub(super) fn follow(&mut self, moved: &[u32]) {
        for slot in &mut self.slots {
            slot.task_index = moved.get(slot.task_index as usize).copied().unwrap_or(NO_TASK);
        }
    }
}

/// The index of no task.
pub(super) const NO_TASK: u32 = u32::MAX;
