//! An assignment prepared for lookups. A table indexed by the top bits of the slice key gives the
//! task, or the slices to search.
//!
//! Most buckets of that table lie within one slice. If that slice has one replica, the bucket holds
//! the task: a read of two bytes, instead of 20 ns for a binary search in 10,000 slices. A snapshot
//! never changes, so any number of threads may read it.

use std::ops::Deref;
use std::sync::Arc;

use mandoline_core::caller::spill::{SentMark, second_choice};
use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{Address, SessionId, Task};

use crate::buckets::Buckets;
use crate::error_text::debug_as_text;
use crate::replica_choice::{Call, TaskHealth, TaskHealthTable};

debug_as_text!(NoTask);

/// The reason why no task is known for a key.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoTask {
    /// No assignment of the job is known yet.
    #[error(
        "no assignment is known yet: wait until the clerk is ready, and see its state for the problem"
    )]
    Unknown,
    /// The key's slice has no task.
    #[error("slice {slice} has no task as of generation {generation}")]
    Nobody {
        /// The key's slice.
        slice: Slice,
        /// The generation of the assignment.
        generation: Generation,
    },
}

/// An assignment prepared for lookups.
#[derive(Debug)]
pub struct Snapshot {
    assignment: Arc<Assignment>,
    /// The load cap above which keys spill, relative to the mean, if the job allows spill.
    pub(crate) spill: Option<Ratio>,
    /// True if any slice is being released. If false, a lookup need not read the key's slice.
    is_any_releasing: bool,
    /// The first key and the replicas of each slice, in order. One extra entry at the end gives
    /// each slice a next one.
    entries: Box<[SliceEntry]>,
    /// The task for all keys of a bucket, as an index into `tasks`, or [`SEARCH_SLICES`].
    table: Box<[u16]>,
    buckets: Buckets,
    /// Sorted by session.
    pub(crate) tasks: Box<[Arc<Task>]>,
    /// The tasks' sessions, close together: connections are looked up by them.
    sessions: Box<[SessionId]>,
    /// A clerk's counts for each task; empty elsewhere.
    task_health: Box<[Arc<TaskHealth>]>,
    /// The replicas of slices with several, as indexes into `tasks`.
    replica_lists: Box<[u32]>,
}

/// Marks a bucket with several slices, several replicas or none. No found task has this index.
const SEARCH_SLICES: u16 = u16::MAX;

/// Sixteen bytes, so that a cache line holds four.
#[derive(Clone, Copy, Debug)]
struct SliceEntry {
    first: u64,
    /// For one replica, its index in `tasks`; for several, their start in `replica_lists`.
    at: u32,
    replicas: u32,
}

impl Snapshot {
    /// Prepares an assignment.
    pub fn of(assignment: Arc<Assignment>) -> Self {
        let tasks: Box<[Arc<Task>]> = assignment.tasks.values().map(Arc::clone).collect();
        let position = assignment.task_positions();
        let task_index =
            |session| position(session).expect("replicas name tasks of the assignment");
        let mut replica_lists = Vec::new();
        let mut is_any_releasing = false;
        let mut entry = |(slice, assigned): (Slice, &SliceAssignment)| {
            is_any_releasing |= assigned.is_releasing();
            let replicas = assigned.replicas.as_slice();
            let at = match replicas {
                [] => 0,
                [one] => task_index(one.session),
                several => {
                    let at = replica_lists.len() as u32;
                    replica_lists.extend(several.iter().map(|replica| task_index(replica.session)));
                    at
                }
            };
            SliceEntry { first: slice.first().0, at, replicas: replicas.len() as u32 }
        };
        let mut entries = Vec::with_capacity(assignment.slices.count() + 1);
        entries.extend(assignment.slices.iter().map(&mut entry));
        let buckets = Buckets::new(entries.iter().map(|entry| entry.first));
        entries.push(SliceEntry { first: u64::MAX, at: 0, replicas: 0 });
        Self {
            spill: assignment.spill,
            is_any_releasing,
            table: table(&buckets, &entries),
            entries: entries.into(),
            buckets,
            sessions: tasks.iter().map(|task| task.session).collect(),
            tasks,
            task_health: Box::default(),
            replica_lists: replica_lists.into(),
            assignment,
        }
    }

    /// Prepares an assignment for a clerk, with its counts for each task.
    pub(crate) fn counted(assignment: Arc<Assignment>, task_health: &Arc<TaskHealthTable>) -> Self {
        let snapshot = Self::of(assignment);
        Self { task_health: task_health.of(&snapshot.tasks), ..snapshot }
    }

    /// Returns the assignment. Its generation is zero before any assignment is known.
    pub fn assignment(&self) -> &Arc<Assignment> {
        &self.assignment
    }

    /// Returns the index of a key's slice.
    #[inline]
    pub fn index_of(&self, key: SliceKey) -> usize {
        self.buckets.find(key, &self.entries, |entry| entry.first)
    }

    /// Returns the index of the task for a key. `turn` selects among several replicas.
    #[inline]
    pub(crate) fn find(&self, key: SliceKey, turn: impl FnOnce() -> u32) -> Result<u32, NoTask> {
        match self.table[self.buckets.of(key)] {
            SEARCH_SLICES => self.find_in_slices(key, turn),
            task => Ok(u32::from(task)),
        }
    }

    /// Out of line, so that only the usual case is inlined into the caller.
    #[inline(never)]
    fn find_in_slices(&self, key: SliceKey, turn: impl FnOnce() -> u32) -> Result<u32, NoTask> {
        let slice = self.index_of(key);
        let entry = self.entries[slice];
        match entry.replicas {
            1 => Ok(entry.at),
            0 => Err(self.nobody(slice)),
            several => {
                let replicas = &self.replica_lists[entry.at as usize..][..several as usize];
                Ok(self.choose(replicas, turn()))
            }
        }
    }

    /// Chooses one of several replicas, given as indexes of tasks.
    fn choose(&self, replicas: &[u32], turn: u32) -> u32 {
        if self.task_health.is_empty() {
            // Multiply-shift: an even choice without a division.
            return replicas[((u64::from(turn) * replicas.len() as u64) >> 32) as usize];
        }
        TaskHealth::choose(&self.task_health, replicas, turn)
    }

    /// Returns true while callers avoid a task, given by its index.
    pub(crate) fn is_avoided(&self, task: u32) -> bool {
        self.task_health.get(task as usize).is_some_and(|health| health.is_avoided())
    }

    /// Returns the clerk's requests under way at a task, given by its index.
    pub(crate) fn in_flight(&self, task: u32) -> u32 {
        self.task_health.get(task as usize).map_or(0, |health| health.in_flight())
    }

    /// Returns the tasks avoided because of failures.
    pub(crate) fn avoided(&self) -> impl Iterator<Item = &Arc<Task>> {
        let avoided =
            self.tasks.iter().zip(&self.task_health).filter(|(_, health)| health.is_avoided());
        avoided.map(|(task, _)| task)
    }

    /// Returns all replicas of a key, as indexes of tasks. Never empty.
    pub(crate) fn holders(&self, key: SliceKey) -> Result<&[u32], NoTask> {
        let slice = self.index_of(key);
        let holders = self.holders_of(slice);
        if holders.is_empty() { Err(self.nobody(slice)) } else { Ok(holders) }
    }

    fn holders_of(&self, slice: usize) -> &[u32] {
        let entry = &self.entries[slice];
        match entry.replicas {
            0 => &[],
            1 => std::slice::from_ref(&entry.at),
            several => &self.replica_lists[entry.at as usize..][..several as usize],
        }
    }

    #[cold]
    fn nobody(&self, slice: usize) -> NoTask {
        let generation = self.assignment.generation;
        if generation == Generation::ZERO {
            return NoTask::Unknown;
        }
        NoTask::Nobody { slice: self.assignment.slices.slice_at(slice), generation }
    }
}

/// Returns the task of each bucket that lies within a slice with one replica.
fn table(buckets: &Buckets, entries: &[SliceEntry]) -> Box<[u16]> {
    let task = |(slice, last): (usize, u64)| {
        let SliceEntry { at, replicas, .. } = entries[slice];
        // The extra entry begins at the last key, so the last bucket takes the search.
        let is_whole = (replicas == 1) & (entries[slice + 1].first > last);
        if is_whole { u16::try_from(at).unwrap_or(SEARCH_SLICES) } else { SEARCH_SLICES }
    };
    buckets.iter().map(task).collect()
}

/// The task for a key. It keeps its snapshot alive.
///
/// `H` holds the snapshot: a borrow from a `Router`, or a guard of its own.
#[derive(Clone, Copy)]
pub struct Target<H> {
    snapshot: H,
    key: SliceKey,
    task: u32,
    // Keep this small: a target is copied.
    ticket: Option<SentMark>,
    lane: u16,
    is_spilled: bool,
}

/// A receipt for a sent request. Return it with the response: see
/// [`crate::Clerk::record_utilisation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendReceipt {
    pub(crate) session: SessionId,
    pub(crate) ticket: SentMark,
    /// The caller of the request, if the clerk has several.
    pub(crate) lane: u16,
}

impl<H: Deref<Target = Snapshot>> Target<H> {
    #[inline]
    pub(crate) fn new(snapshot: H, key: SliceKey, task: u32) -> Self {
        Self { snapshot, key, task, ticket: None, lane: 0, is_spilled: false }
    }

    /// Adds the receipt of the request, and marks a spilled one.
    pub(crate) fn with_spill(self, sent: SendReceipt, is_spilled: bool) -> Self {
        Self { ticket: Some(sent.ticket), lane: sent.lane, is_spilled, ..self }
    }

    /// Finds the second choice of a key whose owner `unreached` cannot be reached.
    pub(crate) fn second_choice(snapshot: H, key: SliceKey, unreached: SessionId) -> Option<Self> {
        let session = second_choice(&snapshot.assignment, key, unreached)?;
        let task = snapshot.sessions.binary_search(&session).ok()? as u32;
        Some(Self { is_spilled: true, ..Self::new(snapshot, key, task) })
    }

    /// Returns the key's next replica in place of this task, if there is another one.
    pub(crate) fn or_other_replica(self) -> Self {
        let holders = self.snapshot.holders(self.key).unwrap_or_default();
        let mut later = holders.iter().skip_while(|task| **task != self.task);
        let next = later.nth(1).or_else(|| holders.first()).copied().unwrap_or(self.task);
        Self::new(self.snapshot, self.key, next)
    }

    /// Returns the receipt of the request, for jobs with spill. Pass it to
    /// [`crate::Clerk::record_utilisation`] with the load in the response.
    pub fn sent(&self) -> Option<SendReceipt> {
        let session = self.session();
        let lane = self.lane;
        self.ticket.map(|ticket| SendReceipt { session, ticket, lane })
    }

    /// Returns true if the request is spilled: the task does not own the key, and replaces owners
    /// that are above the load cap or unreachable. Tell the task so, by `mandoline-spill` or in
    /// your own protocol. It accepts the request by [`crate::Slicelet::claim_spilled`].
    pub fn is_spilled(&self) -> bool {
        self.is_spilled
    }

    /// Returns true if the clerk knows its region. Then a replica far away was chosen on purpose.
    pub(crate) fn is_by_region(&self) -> bool {
        self.snapshot.task_health.first().is_some_and(|health| health.is_by_region)
    }

    /// Counts a request to the task, until the result is dropped. With these counts a clerk chooses
    /// better among replicas: it prefers the less loaded of two, and avoids failing ones. In a job
    /// with spill it also relieves a slow task.
    pub fn begin(&self) -> Call {
        Call::begin(&self.snapshot.task_health[self.task as usize])
    }

    /// Returns the task.
    #[inline]
    pub fn task(&self) -> &Arc<Task> {
        &self.snapshot.tasks[self.task as usize]
    }

    /// Returns the task's session.
    #[inline]
    pub fn session(&self) -> SessionId {
        self.snapshot.sessions[self.task as usize]
    }

    /// Returns the task's name.
    pub fn name(&self) -> &TaskName {
        &self.task().info.name
    }

    /// Returns the task's address for requests.
    pub fn address(&self) -> &Address {
        &self.task().info.address
    }

    /// Returns the generation of the assignment.
    pub fn generation(&self) -> Generation {
        self.snapshot.assignment.generation
    }

    /// Returns the key's slice.
    pub fn slice(&self) -> Slice {
        self.snapshot.assignment.slices.slice_at(self.snapshot.index_of(self.key))
    }

    /// Returns the slice's entry in the assignment.
    pub fn assigned(&self) -> &SliceAssignment {
        self.snapshot.assignment.slices.value_at(self.snapshot.index_of(self.key))
    }

    /// Returns true if the job is exclusive. There, do not send a write again that the task may
    /// have got, not even a PUT: it could undo another client's later write.
    pub fn is_exclusive(&self) -> bool {
        self.snapshot.assignment.is_exclusive()
    }

    /// Returns true if the owner is releasing the slice. No task accepts new work on it then.
    pub fn is_releasing(&self) -> bool {
        self.snapshot.is_any_releasing && self.assigned().is_releasing()
    }

    /// Returns all replicas of the slice. They include this task, unless the request is spilled.
    pub fn replicas(&self) -> impl ExactSizeIterator<Item = &Arc<Task>> + Clone {
        let holders = self.snapshot.holders_of(self.snapshot.index_of(self.key));
        holders.iter().map(|task_index| &self.snapshot.tasks[*task_index as usize])
    }
}

impl<H: Deref<Target = Snapshot>> std::fmt::Debug for Target<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.name();
        let address = self.address();
        let slice = self.slice();
        write!(f, "{name} at {address} for {slice} as of {}", self.generation())
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use mandoline_core::model::assignment::{Replica, Replicas};
    use mandoline_core::model::slice_map::SliceMap;
    use mandoline_core::model::task::TaskInfo;

    fn assignment(firsts: impl IntoIterator<Item = u64>) -> Arc<Assignment> {
        let mut firsts: Vec<u64> = firsts.into_iter().chain([0]).collect();
        firsts.sort_unstable();
        firsts.dedup();
        let generation = Generation { incarnation: 1, number: 7 };
        let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
        for id in 1..=5 {
            let name = format!("t{id}").parse().unwrap();
            let info = TaskInfo::new(name, id, format!("127.0.0.1:{id}").parse().unwrap());
            let task = Task::new(SessionId(id), info);
            assignment.tasks.insert(SessionId(id), Arc::new(task));
        }
        let replica = |id: u64| Replica { session: SessionId(id), since: generation };
        let run = |(index, first): (usize, u64)| {
            // None, one and several in turn.
            let replicas: Replicas =
                (0..index as u64 % 4).map(|n| replica(1 + (index as u64 + n) % 5)).collect();
            (SliceKey(first), SliceAssignment { replicas, ..SliceAssignment::default() })
        };
        assignment.slices =
            SliceMap::from_runs(firsts.into_iter().enumerate().map(run).collect()).unwrap();
        Arc::new(assignment)
    }

    #[test]
    fn the_table_finds_what_the_assignment_says() {
        let mut prng = SplitMix64::seed_from_u64(11);
        let crowd: Vec<u64> = (0..3_000).map(|_| prng.random_range(0..1 << 40)).collect();
        let even: Vec<u64> = (0..3_000).map(|_| prng.next_u64()).collect();
        let many: Vec<u64> = (0..20_000).map(|_| prng.next_u64()).collect();
        let edges = vec![1, 2, 3, u64::MAX - 1, u64::MAX];
        for firsts in [
            vec![],
            vec![1 << 63],
            edges,
            even.clone(),
            crowd.clone(),
            [even, crowd].concat(),
            many,
        ] {
            let assignment = assignment(firsts.iter().copied());
            let snapshot = Snapshot::of(Arc::clone(&assignment));
            let near = firsts
                .iter()
                .flat_map(|first| [first.wrapping_sub(1), *first, first.wrapping_add(1)]);
            let far: Vec<u64> = (0..1_000).map(|_| prng.next_u64()).chain([0, u64::MAX]).collect();
            for key in near.chain(far).map(SliceKey) {
                assert_eq!(
                    snapshot.index_of(key),
                    assignment.slices.index_of(key),
                    "{key} among {}",
                    firsts.len()
                );
                let (slice, assigned) = assignment.get(key);
                match snapshot.find(key, || prng.next_u64() as u32) {
                    Ok(found) => {
                        let target = Target::new(&snapshot, key, found);
                        assert!(assigned.replicas.of(target.session()).is_some(), "{target:?}");
                        assert_eq!((target.slice(), target.assigned()), (slice, assigned));
                        let replicas: Vec<_> = target.replicas().map(|task| task.session).collect();
                        let expected: Vec<_> =
                            assigned.replicas.as_slice().iter().map(|r| r.session).collect();
                        assert_eq!(replicas, expected);
                    }
                    Err(error) => {
                        assert_eq!(
                            error,
                            NoTask::Nobody { slice, generation: assignment.generation }
                        );
                        assert!(assigned.replicas.as_slice().is_empty());
                    }
                }
            }
        }
    }

    #[test]
    fn replicas_share_evenly() {
        let assignment = assignment([1 << 61, 2 << 61, 3 << 61]);
        let snapshot = Snapshot::of(assignment);
        let mut prng = SplitMix64::seed_from_u64(3);
        let mut taken = std::collections::BTreeMap::<u32, u32>::new();
        for _ in 0..3_000 {
            let task = snapshot.find(SliceKey::MAX, || prng.next_u64() as u32).unwrap();
            *taken.entry(task).or_default() += 1;
        }
        assert_eq!(taken.len(), 3);
        assert!(taken.values().all(|taken| (850..1_150).contains(taken)), "{taken:?}");
    }

    #[test]
    fn before_anything_is_known_every_key_is_unknown() {
        let nothing = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let snapshot = Snapshot::of(Arc::new(nothing));
        assert_eq!(snapshot.find(SliceKey(9), || 0), Err(NoTask::Unknown));
    }
}
