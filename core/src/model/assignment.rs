//! The tasks that serve each slice of a job, as of one generation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffPhase, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::name::JobName;
use crate::model::session_index::{PerSession, SessionIndex};
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;
use crate::model::spec::Ratio;
use crate::model::task::{SessionId, Task, TaskPhase};

/// One of the tasks that a slice is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The task's session.
    pub session: SessionId,
    /// The generation since which the task has held the slice without a break. Splits and merges
    /// that move nothing keep it. After a hand-off it is the generation in which the hand-off
    /// began, so the task can tell whether it serves the state it prepared.
    pub since: Generation,
}

/// The replicas of a slice, from none to many. The common case, a single replica, needs no
/// allocation.
#[derive(Clone, Debug, Default)]
pub enum Replicas {
    /// No task serves the slice, because the job has no task.
    #[default]
    None,
    /// One task serves the slice.
    One(Replica),
    /// Several tasks serve the slice, in the order in which they were added.
    Many(Arc<[Replica]>),
    /// The slice belongs to an exclusive job: it has one owner or none. The type cannot express a
    /// second owner.
    Owner(Option<Replica>),
}

impl Replicas {
    /// Returns the replicas as a list.
    pub fn as_slice(&self) -> &[Replica] {
        match self {
            Self::None => &[],
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(many) => many,
            Self::Owner(owner) => owner.as_slice(),
        }
    }

    /// Returns true if this is the slice of an exclusive job.
    pub const fn is_exclusive(&self) -> bool {
        matches!(self, Self::Owner(_))
    }

    /// Returns the replicas after `from` has left, `to` has joined, or both. Returns `None` if
    /// `from` is no replica, if `to` already is one, or if an exclusive slice would get a second
    /// owner.
    #[must_use]
    pub fn moved(&self, from: Option<SessionId>, to: Option<Replica>) -> Option<Self> {
        if from.is_some_and(|from| self.of(from).is_none())
            || to.is_some_and(|to| self.of(to.session).is_some())
        {
            return None;
        }
        let remaining =
            self.as_slice().iter().copied().filter(|replica| Some(replica.session) != from);
        match self {
            Self::Owner(owner) if owner.is_some() && from.is_none() && to.is_some() => None,
            Self::Owner(_) => Some(Self::Owner(remaining.chain(to).next())),
            _ => Some(remaining.chain(to).collect()),
        }
    }

    /// Returns an empty set of replicas of the same kind.
    #[must_use]
    pub const fn nobody(&self) -> Self {
        if self.is_exclusive() { Self::Owner(None) } else { Self::None }
    }

    /// Returns the replicas after applying `change` to each.
    #[must_use]
    pub fn map(&self, change: impl FnMut(Replica) -> Replica) -> Self {
        match self {
            Self::Owner(owner) => Self::Owner(owner.map(change)),
            _ => self.as_slice().iter().copied().map(change).collect(),
        }
    }

    /// Finds the replica of a session.
    pub fn of(&self, session: SessionId) -> Option<Replica> {
        self.as_slice().iter().copied().find(|replica| replica.session == session)
    }
}

impl FromIterator<Replica> for Replicas {
    fn from_iter<I: IntoIterator<Item = Replica>>(replicas: I) -> Self {
        let mut replicas = replicas.into_iter();
        match (replicas.next(), replicas.next()) {
            (None, _) => Self::None,
            (Some(one), None) => Self::One(one),
            (Some(first), Some(second)) => {
                Self::Many([first, second].into_iter().chain(replicas).collect())
            }
        }
    }
}

impl PartialEq for Replicas {
    fn eq(&self, other: &Self) -> bool {
        self.is_exclusive() == other.is_exclusive() && self.as_slice() == other.as_slice()
    }
}

impl Eq for Replicas {}

/// The replicas, load and fencing token of one slice, and its hand-off if it has one.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SliceAssignment {
    /// The tasks that serve the slice.
    pub replicas: Replicas,
    /// The load as last stored. A new leader starts from it; it is never fresher than the reporting
    /// period before it was stored.
    pub load: Load,
    /// The fencing token. It grows each time the slice changes hands, so that storage can reject a
    /// late writer.
    pub token: Generation,
    /// The hand-off in progress, if there is one.
    pub transit: Option<Arc<Transit>>,
}

impl SliceAssignment {
    /// Creates a slice of an exclusive job without an owner.
    pub fn unowned() -> Self {
        Self { replicas: Replicas::Owner(None), ..Self::default() }
    }

    /// Returns true if the owner is releasing the slice. No task accepts new work on it then.
    pub fn is_releasing(&self) -> bool {
        self.transit.as_deref().is_some_and(|transit| transit.step == HandOffPhase::Releasing)
    }

    /// Returns the replicas as they will be after the current hand-off, or `None` if there is no
    /// hand-off.
    pub fn settled(&self) -> Option<Replicas> {
        let transit = self.transit.as_ref()?;
        let to = Replica { session: transit.to, since: transit.id.began };
        self.replicas.moved(transit.from, Some(to))
    }
}

/// The tasks that serve each slice of a job, as of one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The job.
    pub job: JobName,
    /// The generation of this assignment.
    pub generation: Generation,
    /// The tasks that replicas may name.
    pub tasks: BTreeMap<SessionId, Arc<Task>>,
    /// The slices. Invariant: replicas name tasks in `tasks`, and no slice names a task twice.
    pub slices: SliceMap<SliceAssignment>,
    /// The spill cap, if the job allows spill: callers may pass over a task when its load exceeds
    /// the mean by this ratio.
    pub spill: Option<Ratio>,
}

impl Assignment {
    /// Creates the assignment of a new job, without tasks.
    pub fn new(job: JobName, generation: Generation) -> Self {
        Self {
            job,
            generation,
            tasks: BTreeMap::new(),
            slices: SliceMap::uniform(SliceAssignment::default()),
            spill: None,
        }
    }

    /// Creates the assignment of a new exclusive job, without tasks or owners.
    pub fn exclusive(job: JobName, generation: Generation) -> Self {
        Self { slices: SliceMap::uniform(SliceAssignment::unowned()), ..Self::new(job, generation) }
    }

    /// Looks up the slice of `key`.
    pub fn get(&self, key: SliceKey) -> (Slice, &SliceAssignment) {
        self.slices.get(key)
    }

    /// Iterates over the slices that `session` serves.
    pub fn of(&self, session: SessionId) -> impl Iterator<Item = (Slice, Replica)> {
        self.slices
            .iter()
            .filter_map(move |(slice, assigned)| Some((slice, assigned.replicas.of(session)?)))
    }

    /// Returns true if `session` serves nothing and no hand-off leads to it.
    pub fn has_nothing_for(&self, session: SessionId) -> bool {
        self.slices.iter().all(|(_, assigned)| {
            let is_incoming =
                assigned.transit.as_deref().is_some_and(|transit| transit.to == session);
            !is_incoming && assigned.replicas.of(session).is_none()
        })
    }

    /// Counts the tasks. One that reloads has several sessions, and counts once.
    pub fn task_count(&self) -> usize {
        self.tasks.values().map(|task| &task.info.name).collect::<BTreeSet<_>>().len()
    }

    /// Iterates over the tasks that may be given slices.
    pub fn serving_tasks(&self) -> impl Iterator<Item = &Task> {
        let tasks = self.tasks.values().map(Arc::as_ref);
        tasks.filter(|task| task.phase == TaskPhase::Serving)
    }

    /// Iterates over the tasks that would lose state in a drain. They belong to an exclusive job
    /// and prepare slices, so they have state to move, but no port from which other tasks could
    /// fetch it.
    pub fn losing_by_drain(&self) -> impl Iterator<Item = &Task> {
        let tasks = self.tasks.values().map(Arc::as_ref);
        tasks.filter(|task| self.is_exclusive() && task.info.prepares && task.info.watch.is_none())
    }

    /// Returns true if the job is exclusive: each slice has at most one owner.
    pub fn is_exclusive(&self) -> bool {
        self.slices.value_at(0).replicas.is_exclusive()
    }

    /// Returns an empty value for each task, to be filled in a pass over the slices.
    pub(crate) fn per_task<T: Default>(&self) -> PerSession<T> {
        self.tasks.keys().map(|session| (*session, T::default())).collect()
    }

    /// Returns a function that finds the position of a session in `tasks`. It pays off in a pass
    /// over all slices.
    pub fn task_positions(&self) -> impl Fn(SessionId) -> Option<u32> + use<> {
        let index = SessionIndex::new(self.tasks.keys().copied().collect());
        move |session| index.find(session)
    }

    /// Returns the share of all keys that each task serves, in the order of `tasks`. Each replica
    /// counts in full.
    pub fn key_shares(&self) -> Vec<f64> {
        let position = self.task_positions();
        let mut shares = vec![0.0; self.tasks.len()];
        for (slice, assigned) in self.slices.iter() {
            for task in assigned.replicas.as_slice().iter().filter_map(|it| position(it.session)) {
                shares[task as usize] += slice.width() as f64 / Slice::FULL.width() as f64;
            }
        }
        shares
    }

    /// Finds a slice that breaks an invariant: it names an unknown task or one task twice, its
    /// hand-off does not match its replicas, or its kind differs from that of the other slices.
    pub fn broken_slice(&self) -> Option<Slice> {
        let position = self.task_positions();
        self.broken_among(self.slices.iter(), |session| position(session).is_some())
    }

    /// Finds a broken slice among `changed` and the slice after each, which may be the rest of one
    /// that was cut.
    pub(crate) fn broken_near(&self, changed: impl Iterator<Item = Slice>) -> Option<Slice> {
        let keys = changed.flat_map(|slice| [Some(slice.first()), slice.last().next()]).flatten();
        self.broken_among(keys.map(|key| self.get(key)), |session| {
            self.tasks.contains_key(&session)
        })
    }

    fn broken_among<'a>(
        &self,
        mut slices: impl Iterator<Item = (Slice, &'a SliceAssignment)>,
        is_known: impl Fn(SessionId) -> bool,
    ) -> Option<Slice> {
        let is_exclusive = self.is_exclusive();
        let is_broken = |slice: Slice, assigned: &SliceAssignment| {
            let replicas = assigned.replicas.as_slice();
            let is_invalid = |transit: &Transit| {
                !is_known(transit.to)
                    || assigned.settled().is_none()
                    || transit.id.first != slice.first()
                    || (transit.step != HandOffPhase::Preparing && !is_exclusive)
            };
            if assigned.transit.as_deref().is_some_and(is_invalid)
                || assigned.replicas.is_exclusive() != is_exclusive
            {
                return true;
            }
            replicas.iter().enumerate().any(|(index, replica)| {
                !is_known(replica.session)
                    || replicas[..index].iter().any(|other| other.session == replica.session)
            })
        };
        slices.find(|(slice, assigned)| is_broken(*slice, assigned)).map(|(slice, _)| slice)
    }
}

/// Prints one line per slice, for transcripts.
impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name =
            |task: &SessionId| self.tasks.get(task).map_or("?", |task| task.info.name.as_str());
        writeln!(f, "{} {}", self.job, self.generation)?;
        for (slice, assigned) in self.slices.iter() {
            write!(f, "  {slice}")?;
            for replica in assigned.replicas.as_slice() {
                write!(f, " {}@{}", name(&replica.session), replica.since)?;
            }
            if let Some(transit) = &assigned.transit {
                write!(f, " {} -> {}", transit.step, name(&transit.to))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::hand_off::HandOffId;
    use crate::model::task::TaskInfo;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);
    const SINCE: Generation = Generation { incarnation: 1, number: 1 };

    fn replica(session: SessionId) -> Replica {
        Replica { session, since: SINCE }
    }

    #[test]
    fn replicas_move_only_as_they_are_expected_to_be() {
        let of = |sessions: &[SessionId]| sessions.iter().copied().map(replica).collect();
        let moved = |replicas: &Replicas, from, to: Option<SessionId>| {
            let moved = replicas.moved(from, to.map(replica))?;
            Some(moved.as_slice().iter().map(|replica| replica.session).collect::<Vec<_>>())
        };
        let two: Replicas = of(&[A, B]);
        assert_eq!(moved(&two, Some(A), Some(C)), Some(vec![B, C]));
        assert_eq!(moved(&two, None, Some(C)), Some(vec![A, B, C]));
        assert_eq!(moved(&two, Some(B), None), Some(vec![A]));
        for (from, to) in [(Some(C), None), (None, Some(A)), (Some(A), Some(B)), (Some(A), Some(A))]
        {
            assert_eq!(moved(&two, from, to), None, "{from:?} to {to:?}");
        }
        let owned = Replicas::Owner(Some(replica(A)));
        assert_eq!(moved(&owned, Some(A), Some(B)), Some(vec![B]));
        assert_eq!(moved(&owned, None, Some(B)), None, "there is no second owner");
        assert_eq!(moved(&Replicas::Owner(None), None, Some(B)), Some(vec![B]));
        assert!(owned.moved(Some(A), None).unwrap().is_exclusive());
    }

    #[test]
    fn a_hand_off_that_does_not_fit_its_slice_is_found() {
        let id = |first| HandOffId { began: SINCE, first: SliceKey(first) };
        let preparing = HandOffPhase::Preparing;
        let releasing = HandOffPhase::Releasing;
        for (exclusive, transit, fits) in [
            (true, Transit { id: id(0), from: Some(A), to: B, step: preparing }, true),
            (true, Transit { id: id(0), from: Some(A), to: B, step: releasing }, true),
            (false, Transit { id: id(0), from: Some(A), to: B, step: preparing }, true),
            (false, Transit { id: id(0), from: None, to: B, step: preparing }, true),
            (false, Transit { id: id(0), from: Some(A), to: B, step: releasing }, false),
            (true, Transit { id: id(0), from: None, to: B, step: preparing }, false),
            (true, Transit { id: id(0), from: Some(B), to: A, step: preparing }, false),
            (true, Transit { id: id(0), from: Some(A), to: C, step: preparing }, false),
            (true, Transit { id: id(0), from: Some(A), to: A, step: preparing }, false),
            (true, Transit { id: id(9), from: Some(A), to: B, step: preparing }, false),
        ] {
            let mut assignment = match exclusive {
                true => Assignment::exclusive("kv".parse().unwrap(), SINCE),
                false => Assignment::new("kv".parse().unwrap(), SINCE),
            };
            for session in [A, B] {
                let name = format!("t{}", session.0);
                let address = format!("h:{}", session.0);
                let info = TaskInfo::new(name.parse().unwrap(), 1, address.parse().unwrap());
                assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
            }
            let owner = Some(replica(A));
            let replicas = match exclusive {
                true => Replicas::Owner(owner),
                false => owner.into_iter().collect(),
            };
            let moving = Some(Arc::new(transit));
            let assigned =
                SliceAssignment { replicas, transit: moving, ..SliceAssignment::default() };
            assignment.slices = SliceMap::uniform(assigned);
            assert_eq!(assignment.broken_slice().is_none(), fits, "{exclusive} {transit:?}");
        }
    }
}
