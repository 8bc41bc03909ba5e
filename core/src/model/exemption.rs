//! Tells callers which keys must not spill: those that are pinned or in quarantine.
//!
//! Callers know only the assignment, so the assigners mark the task of such keys.

use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, union};

/// The keys of a task that must not spill.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Exemption {
    /// All its keys may spill.
    #[default]
    None,
    /// The keys in these ranges, which cover the task's pins.
    Pins(Vec<Slice>),
    /// All its keys, because it keeps a quarantine. It takes no spilled keys either.
    Quarantine,
    /// All its keys may spill, because the task's description is too full to say otherwise. Only
    /// stored data and 0.1.1 have such tasks, and their logs must replay to the same state.
    NoRoom,
}

impl Exemption {
    /// Exempts these pins. If they are too many, it joins the closest ones, so the task's keys in
    /// between do not spill either.
    pub(crate) fn of_pins(pins: Vec<Slice>) -> Self {
        let pins = union(pins);
        let mut starts: Vec<usize> = (1..pins.len()).collect();
        starts.sort_by_key(|at| pins[*at].first().0 - pins[at - 1].last().0);
        starts.truncate(pins.len().saturating_sub(RANGES_MAX));
        let gaps =
            starts.iter().filter_map(|at| Slice::new(pins[at - 1].last(), pins[*at].first()));
        Self::Pins(union(gaps.chain(pins.iter().copied())))
    }

    /// Returns true if a key must stay with the task.
    pub fn covers(&self, key: SliceKey) -> bool {
        match self {
            Self::None | Self::NoRoom => false,
            Self::Pins(ranges) => ranges.iter().any(|range| range.contains(key)),
            Self::Quarantine => true,
        }
    }
}

/// The wire and the disk have room for this many ranges.
const RANGES_MAX: usize = 3;
