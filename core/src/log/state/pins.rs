//! Applies pins and quarantines, which both tie ranges of keys to a named task.

use crate::balance::quarantine::{CRASHES_MAX, Crash, QUARANTINES_MAX, Quarantine};
use crate::log::state::job::Job;
use crate::log::state::{Applied, ApplyResult, CommandError, CommandReply};
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::spec::{PINS_MAX, Pin};

impl Job {
    /// Pins keys to an existing task. If the same range is already pinned, changes its task.
    pub(super) fn pin(&mut self, slice: Slice, task: TaskName) -> Applied {
        if self.find(|known| known.info.name == task).is_none() {
            return Err(CommandError::NoSuchTask(self.spec.name.clone(), task));
        }
        // Pins are sorted and do not overlap, so only the pin at this position can overlap the new
        // one.
        let index = self.pins.partition_point(|pin| pin.slice.last() < slice.first());
        let is_full = self.pins.len() >= PINS_MAX;
        match self.pins.get_mut(index) {
            Some(pin) if pin.slice == slice => pin.task = task,
            Some(pin) if pin.slice.overlap(slice).is_some() => {
                let pinned = pin.slice;
                let task = pin.task.clone();
                return Err(CommandError::Pinned { slice, pinned, task });
            }
            _ if is_full => {
                return Err(CommandError::Limit { what: "pins of a job", max: PINS_MAX });
            }
            _ => self.pins.insert(index, Pin { slice, task }),
        }
        let are_apart = |one: &Pin, next: &Pin| one.slice.last() < next.slice.first();
        debug_assert!(self.pins.is_sorted_by(are_apart), "pins are in order, without overlap");
        Ok(CommandReply::Done.into())
    }

    pub(super) fn unpin(&mut self, slice: Slice) -> Applied {
        let index = self.pins.iter().position(|pin| pin.slice == slice);
        let job = &self.spec.name;
        let index = index.ok_or_else(|| CommandError::NoSuchPin(job.clone(), slice))?;
        self.pins.remove(index);
        Ok(CommandReply::Done.into())
    }

    /// Quarantines ranges on one task. The new generation invalidates a plan in progress, which
    /// does not know of the quarantine.
    pub(super) fn quarantine(
        &mut self,
        slices: &[Slice],
        task: &TaskName,
        crashes: &[Crash],
    ) -> Applied {
        let mut after = self.quarantines.clone();
        for slice in slices {
            let evidence = crashes.iter().take(CRASHES_MAX).cloned();
            let index = after.partition_point(|known| known.slice.last() < slice.first());
            match after.get_mut(index) {
                Some(known) if known.slice == *slice => {
                    known.task = task.clone();
                    if !crashes.is_empty() {
                        known.crashes = evidence.collect();
                    }
                }
                Some(known) if known.slice.overlap(*slice).is_some() => {
                    return Err(CommandError::QuarantineOverlap(*slice));
                }
                _ => after.insert(
                    index,
                    Quarantine { slice: *slice, task: task.clone(), crashes: evidence.collect() },
                ),
            }
        }
        if after.len() > QUARANTINES_MAX {
            return Err(CommandError::Limit {
                what: "quarantined ranges of a job",
                max: QUARANTINES_MAX,
            });
        }
        let are_apart = |one: &Quarantine, next: &Quarantine| one.slice.last() < next.slice.first();
        debug_assert!(after.is_sorted_by(are_apart), "ranges are in order, without overlap");
        self.quarantines = after;
        Ok(ApplyResult {
            delta: Some(self.advance_generation(vec![], vec![])),
            reply: CommandReply::Done,
        })
    }

    pub(super) fn end_quarantine(&mut self, slice: Slice) -> Applied {
        let index = self.quarantines.iter().position(|known| known.slice == slice);
        let job = &self.spec.name;
        let index = index.ok_or_else(|| CommandError::NotQuarantined(job.clone(), slice))?;
        self.quarantines.remove(index);
        Ok(CommandReply::Done.into())
    }
}
