//! Tells callers which keys must not spill: those that are pinned or in quarantine.
//!
//! Callers know only the assignment, so the assigners put a label on the task of such keys. Unlike
//! a field, a label passes through distributors and caches of all versions.

use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, union};
use crate::model::task::Task;

/// The label. Its value is `quarantine`, or the task's pinned ranges with commas between them.
pub const NO_SPILL: &str = "mandoline-no-spill";
/// The value for a task that keeps a quarantine. It serves no other keys.
pub const QUARANTINE: &str = "quarantine";

/// Returns true if a key must stay with this owner.
pub fn is_exempt(owner: &Task, key: SliceKey) -> bool {
    let Some(value) = owner.info.labels.get(NO_SPILL) else { return false };
    let has_key = |range: &str| range.parse().is_ok_and(|range: Slice| range.contains(key));
    value == QUARANTINE || value.split(',').any(has_key)
}

/// Returns true if a task serves keys in quarantine.
pub fn keeps_quarantine(task: &Task) -> bool {
    task.info.labels.get(NO_SPILL).is_some_and(|value| value == QUARANTINE)
}

/// Returns the value for a task with these pins. If they do not fit, it joins the closest ones, so
/// the task's keys in between do not spill either.
pub(crate) fn pins_label(pins: Vec<Slice>) -> String {
    let pins = union(pins);
    let mut starts: Vec<usize> = (1..pins.len()).collect();
    starts.sort_by_key(|at| pins[*at].first().0 - pins[at - 1].last().0);
    starts.truncate(pins.len().saturating_sub(RANGES_MAX));
    let gaps = starts.iter().filter_map(|at| Slice::new(pins[at - 1].last(), pins[*at].first()));
    let ranges = union(gaps.chain(pins.iter().copied()));
    ranges.iter().map(Slice::to_string).collect::<Vec<_>>().join(",")
}

/// This many ranges fit into the value of a label.
const RANGES_MAX: usize = 3;
