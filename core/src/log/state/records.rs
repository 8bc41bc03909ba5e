//! The newest records of the cluster, for people: changes by operators, versions of specs, and
//! moves.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::balance::plan::{Edit, Move, Plan};
use crate::model::generation::Generation;
use crate::model::hand_off::Transit;
use crate::model::key_hash::SliceKey;
use crate::model::name::TaskName;
use crate::model::origin::{EntryOrigin, Operator};
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;
use crate::model::spec::JobSpec;
use crate::model::task::SessionId;
use crate::model::wall_time::WallTime;

/// The number of changes to keep. The leader's log file has them all.
pub const CHANGES_MAX: usize = 1_000;
/// The number of specs to keep for a job. A spec with the most homes takes half a megabyte.
pub const SPECS_MAX: usize = 16;

/// A change by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorChange {
    /// When the change was proposed.
    pub at: WallTime,
    /// Who asked for it.
    pub by: Operator,
    /// The change, for people.
    pub what: Arc<str>,
}

/// A version of a job's spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpecVersion {
    /// The version.
    pub version: u64,
    /// The spec.
    pub spec: JobSpec,
    /// Who applied it, and when. `None` if it was applied before `Feature::Origins` was on.
    pub origin: Option<EntryOrigin>,
}

/// The newest changes by operators.
pub type ChangeLog = NewestRecords<OperatorChange, CHANGES_MAX>;
/// The newest specs of a job; the last one is in force. Empty until the first change after
/// `Feature::Origins` is on.
pub type SpecHistory = NewestRecords<SpecVersion, SPECS_MAX>;

/// The newest records, oldest first. Copies share them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewestRecords<T, const MAX: usize>(VecDeque<Arc<T>>);

impl<T, const MAX: usize> NewestRecords<T, MAX> {
    /// Iterates over the records, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.0.iter().map(Arc::as_ref)
    }

    /// Adds the newest record, and forgets the oldest beyond the limit.
    pub(super) fn push(&mut self, record: impl Into<Arc<T>>) {
        self.0.push_back(record.into());
        self.0.drain(..self.0.len().saturating_sub(MAX));
    }
}

impl<T, const MAX: usize> Default for NewestRecords<T, MAX> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T, const MAX: usize> FromIterator<T> for NewestRecords<T, MAX> {
    fn from_iter<I: IntoIterator<Item = T>>(records: I) -> Self {
        Self(records.into_iter().map(Arc::new).collect())
    }
}

/// The number of newest moves to keep. It is enough for an hour with a move every four seconds.
pub const HISTORY_MAX: usize = 1_000;

/// A move that has taken place, or whose hand-off is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastMove {
    /// The generation that the move created.
    pub generation: Generation,
    /// The move.
    pub step: Move,
    /// Who asked for it, and when. `None` in a stored move from before `Feature::Origins`.
    pub origin: Option<EntryOrigin>,
    /// The name of the task that stopped serving the slice. For a slice whose task was lost, it is
    /// that task.
    pub from: Option<TaskName>,
    /// The name of the task that began to serve the slice.
    pub to: Option<TaskName>,
}

/// The moves of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveHistory {
    newest: NewestRecords<PastMove, HISTORY_MAX>,
    /// The last move of each slice. Invariant: each range is made of whole slices of the
    /// assignment.
    last: SliceMap<Option<Arc<PastMove>>>,
}

impl Default for MoveHistory {
    fn default() -> Self {
        Self { newest: NewestRecords::default(), last: SliceMap::uniform(None) }
    }
}

impl MoveHistory {
    /// Restores a history from its parts, the newest moves in order.
    pub fn from_parts(
        newest: impl IntoIterator<Item = PastMove>,
        last: SliceMap<Option<Arc<PastMove>>>,
    ) -> Self {
        Self { newest: newest.into_iter().collect(), last }
    }

    /// Iterates over the newest moves, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &PastMove> + ExactSizeIterator {
        self.newest.iter()
    }

    /// Returns the last move of each slice. Slices that have not moved since `Feature::Origins` is
    /// on have none.
    pub const fn last(&self) -> &SliceMap<Option<Arc<PastMove>>> {
        &self.last
    }

    /// Returns the moves of a key, newest first. The last one is there however old it is.
    pub fn of(&self, key: SliceKey) -> Vec<&PastMove> {
        let recent = self.iter().rev().filter(|past| past.step.slice.contains(key));
        let mut moves: Vec<&PastMove> = recent.collect();
        let (_, last) = self.last.get(key);
        if moves.is_empty()
            && let Some(last) = last.as_deref()
        {
            moves.push(last);
        }
        moves
    }

    /// Records the moves of a plan that created `generation`. `task` names a session, and
    /// `is_served` says whether a slice had a task before the plan.
    pub(super) fn record(
        &mut self,
        plan: &Plan,
        generation: Generation,
        origin: Option<&EntryOrigin>,
        task: impl Fn(SessionId) -> Option<TaskName>,
        is_served: impl Fn(Slice) -> bool,
    ) {
        let mut last: BTreeMap<Slice, Option<Arc<PastMove>>> = BTreeMap::new();
        for step in plan.moves() {
            let mut past = PastMove { generation, step: *step, origin: None, from: None, to: None };
            if let Some(origin) = origin {
                past.origin = Some(origin.clone());
                past.to = step.to.and_then(&task);
                past.from = match step.from {
                    Some(from) => task(from),
                    None if is_served(step.slice) => None,
                    None => self
                        .last
                        .get(step.slice.first())
                        .1
                        .as_ref()
                        .and_then(|last| last.to.clone()),
                };
            }
            let past = Arc::new(past);
            if origin.is_some() {
                last.insert(step.slice, Some(Arc::clone(&past)));
            }
            self.newest.push(past);
        }
        self.last.set_all(&last.into_iter().collect::<Vec<_>>());
        self.merge(plan);
    }

    /// Removes the moves that began these hand-offs. The move before becomes the last one of its
    /// slice again, if it is still among the newest.
    pub(super) fn forget(&mut self, cancelled: &BTreeMap<Slice, Transit>) {
        let began = |past: &PastMove, transit: &Transit| {
            transit.id.began == past.generation && past.step.to == Some(transit.to)
        };
        self.newest
            .0
            .retain(|past| !cancelled.get(&past.step.slice).is_some_and(|it| began(past, it)));
        // The move of a divided slice stays among the newest, but not for a piece that has stayed.
        let last = |(slice, transit): (&Slice, &Transit)| {
            let mut moves = self.newest.0.iter().filter(|past| !began(past, transit));
            let last = moves.rfind(|past| past.step.slice.overlap(*slice).is_some());
            (*slice, last.filter(|past| past.origin.is_some()).cloned())
        };
        let patches: Vec<_> = cancelled.iter().map(last).collect();
        self.last.set_all(&patches);
        // A snapshot has no ranges for a history without last moves, and must restore this state.
        if self.last.values().all(Option::is_none) {
            self.last = SliceMap::uniform(None);
        }
    }

    /// Gives each merged slice the newest move of its parts.
    fn merge(&mut self, plan: &Plan) {
        let merged = plan.edits.iter().filter_map(|edit| match edit {
            Edit::Merge(whole) => Some(*whole),
            Edit::Split { .. } | Edit::Move(_) => None,
        });
        let mut merged: Vec<Slice> = merged.collect();
        merged.retain(|whole| self.last.get(whole.first()).0.last() < whole.last());
        let newest = |last: &SliceMap<Option<Arc<PastMove>>>, whole: Slice| {
            let parts = last.touching(whole).filter_map(|(_, last)| last.as_ref());
            parts.max_by_key(|last| last.generation).cloned()
        };
        for merged in merged.chunk_by(|one, next| one.last() < next.first()) {
            let patches = merged.iter().map(|whole| (*whole, newest(&self.last, *whole)));
            let patches: Vec<_> = patches.collect();
            self.last.set_all(&patches);
        }
    }
}
