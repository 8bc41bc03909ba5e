//! One attempt to carry the keys of some closed ranges, and which of them may leave afterwards.

use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, difference, union};
use crate::model::work_report::StayReason;
use crate::owner::named_key::NamedKey;

/// What the application has for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Export<S> {
    /// The key's serialised state.
    State(S),
    /// The key has no state.
    Empty,
    /// The key cannot be serialised at the moment.
    Busy,
}

impl<S> Export<S> {
    /// Converts the state, if there is any.
    pub fn map<T>(self, convert: impl FnOnce(S) -> T) -> Export<T> {
        match self {
            Self::State(state) => Export::State(convert(state)),
            Self::Empty => Export::Empty,
            Self::Busy => Export::Busy,
        }
    }
}

/// The next owner has refused a key that it was not offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a receipt is invalid")]
pub struct InvalidReceipt;

/// The keys of one attempt. Each key of `KeyTable::begin_batch` is added in order, until the batch
/// is ended.
pub struct Batch<S> {
    pub(super) closed: Vec<Slice>,
    /// Whether the application is asked for its keys. One that was given up is not.
    pub(super) asks_application: bool,
    /// The table's count of snapshots when the batch began.
    pub(super) snapshot_count: u64,
    pub(super) exported: Vec<(NamedKey, Option<S>)>,
    staying: Vec<(NamedKey, StayReason)>,
    rest: Option<SliceKey>,
}

impl<S> Batch<S> {
    pub(super) const fn new(
        closed: Vec<Slice>,
        asks_application: bool,
        snapshot_count: u64,
    ) -> Self {
        Self {
            closed,
            asks_application,
            snapshot_count,
            exported: Vec::new(),
            staying: Vec::new(),
            rest: None,
        }
    }

    /// Adds what the application has for a key.
    pub fn add(&mut self, key: NamedKey, export: Export<S>) {
        match export {
            Export::State(state) => self.exported.push((key, Some(state))),
            Export::Empty => self.exported.push((key, None)),
            Export::Busy => self.staying.push((key, StayReason::Busy)),
        }
    }

    /// Adds a key whose state cannot be carried, so the key stays.
    pub fn add_failure(&mut self, key: NamedKey) {
        self.staying.push((key, StayReason::Unstored));
    }

    /// Leaves this key and all further ones to later batches.
    pub const fn end_before(&mut self, key: SliceKey) {
        self.rest = Some(key);
    }

    /// Returns the ranges for which the batch has all state.
    pub fn ranges(&self) -> Vec<Slice> {
        let rest = self.rest.and_then(|rest| Slice::new(rest, SliceKey::MAX));
        difference(&self.closed, rest.as_slice())
    }

    /// Returns the states to offer, in order.
    pub fn states(&self) -> impl Iterator<Item = (&NamedKey, &S)> {
        self.exported.iter().filter_map(|(key, state)| Some((key, state.as_ref()?)))
    }

    /// Records how many of the states the next owner has tried, and the indexes of those that it
    /// has refused.
    pub fn note_receipt(&mut self, tried: usize, refused: &[usize]) -> Result<(), InvalidReceipt> {
        let offered: Vec<NamedKey> = self.states().map(|(key, _)| key.clone()).collect();
        if let Some(untried) = offered.get(tried) {
            self.end_before(untried.hash);
        }
        for index in refused {
            let key = offered.get(*index).ok_or(InvalidReceipt)?;
            self.add_failure(key.clone());
        }
        Ok(())
    }

    /// Counts the exported keys that are not left to later batches.
    pub fn key_count(&self) -> usize {
        self.exported.partition_point(|(key, _)| self.rest.is_none_or(|rest| key.hash < rest))
    }

    /// Returns the keys that have to stay.
    pub fn staying(&self) -> &[(NamedKey, StayReason)] {
        &self.staying
    }

    /// Returns the first key that is left to later batches.
    pub const fn rest(&self) -> Option<SliceKey> {
        self.rest
    }

    /// Returns the ranges whose state the next owner has.
    pub(super) fn leaving(&self) -> Vec<Slice> {
        let staying = self.staying.iter().filter_map(|(key, _)| Slice::new(key.hash, key.hash));
        difference(&self.ranges(), &union(staying))
    }
}
