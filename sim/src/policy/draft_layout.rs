//! The working state of the Slicer and Dicer algorithms: slices in a chain for cuts and joins, and
//! tasks sorted by fullness.
//!
//! Both algorithms ask often for the hottest task, its slices and the coldest tasks. An answer
//! takes the logarithm of the number of tasks, or the slices of one task, so even a thousand tasks
//! are cheap. Loads are floating-point numbers, as in the originals. The order of every sum is
//! fixed, so a round always gives the same result.
//!
//! Slices and tasks are named by their indexes. The *holders* of a slice are the tasks with a
//! replica of it. The *fullness* of a task is its load over its capacity. The *hottest* task has
//! the highest fullness, and the *coldest* task the lowest.

use std::collections::BTreeSet;

use mandoline_core::model::key_hash::SliceKey;

use crate::fleet::{self, FleetMember};
use crate::layout::{Holders, Layout, share_of};

/// A run of slice keys in the chain, both ends included.
#[derive(Clone, Debug)]
pub(super) struct DraftSlice {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) load: f64,
    /// The indexes of its tasks, in the order in which they got the slice.
    pub(super) holders: Vec<u32>,
    pub(super) previous: Option<u32>,
    next: Option<u32>,
    /// True if it was joined to its left neighbour, and exists no more.
    pub(super) is_joined: bool,
}

impl DraftSlice {
    /// Returns its share of the key space.
    pub(super) fn width(&self) -> f64 {
        share_of(self.first, self.last)
    }

    /// Returns the load for each holder.
    pub(super) fn load_per_replica(&self) -> f64 {
        if self.holders.is_empty() { 0.0 } else { self.load / self.holders.len() as f64 }
    }

    pub(super) fn holds(&self, task: u32) -> bool {
        self.holders.contains(&task)
    }
}

/// A task.
#[derive(Clone, Debug)]
pub(super) struct DraftTask {
    pub(super) id: u32,
    /// Its capacity in relation to the mean.
    pub(super) capacity: f64,
    pub(super) load: f64,
    pub(super) slices: Vec<u32>,
}

impl DraftTask {
    /// Returns its load over its capacity.
    pub(super) fn fullness(&self) -> f64 {
        self.load / self.capacity
    }
}

/// Slices and tasks, always consistent with each other.
#[derive(Debug)]
pub(super) struct DraftLayout {
    slices: Vec<DraftSlice>,
    tasks: Vec<DraftTask>,
    // Invariant: one entry for each task.
    order: BTreeSet<TaskRank>,
    pub(super) slice_count: usize,
    pub(super) replica_count: usize,
}

/// The sort key of a task. Equally full tasks are sorted by their number of slices, so they fill
/// evenly before loads are known.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaskRank {
    fullness_bits: u64,
    slice_count: usize,
    task: u32,
}

/// A change to a slice of the hottest task.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SliceChange {
    Reassign(u32),
    Replicate(u32),
    Remove,
}

impl DraftLayout {
    /// Makes the state from the tasks, a layout, and the load of each slice. Only members keep
    /// their slices.
    pub(super) fn new(members: &[FleetMember], layout: &Layout, loads: &[f64]) -> Self {
        let capacity: f64 = members.iter().map(|member| f64::from(member.capacity)).sum();
        let mean = capacity / members.len() as f64;
        let task = |member: &FleetMember| DraftTask {
            id: member.id,
            capacity: f64::from(member.capacity) / mean,
            load: 0.0,
            slices: Vec::new(),
        };
        let mut tasks: Vec<DraftTask> = members.iter().map(task).collect();
        let mut slices = Vec::with_capacity(layout.count() * 2);
        let mut replica_count = 0;
        for (at, (range, holders)) in layout.iter().enumerate() {
            let living = holders.iter().filter_map(|id| fleet::index_of(members, *id));
            let slice = DraftSlice {
                first: range.first().0,
                last: range.last().0,
                load: loads[at],
                holders: living.map(|index| index as u32).collect(),
                previous: at.checked_sub(1).map(|at| at as u32),
                next: (at + 1 < layout.count()).then_some(at as u32 + 1),
                is_joined: false,
            };
            replica_count += slice.holders.len();
            for holder in &slice.holders {
                let task = &mut tasks[*holder as usize];
                task.load += slice.load_per_replica();
                task.slices.push(at as u32);
            }
            slices.push(slice);
        }
        let slice_count = slices.len();
        let mut draft = Self { slices, tasks, order: BTreeSet::new(), slice_count, replica_count };
        draft.order = (0..draft.tasks.len() as u32).map(|task| draft.rank(task)).collect();
        draft
    }

    /// Returns the layout and the load of each slice.
    pub(super) fn layout(&self) -> (Layout, Vec<f64>) {
        let runs = self.chain().map(|slice| {
            let slice = self.slice(slice);
            let ids: Holders = slice.holders.iter().map(|task| self.task(*task).id).collect();
            (SliceKey(slice.first), ids)
        });
        let layout = Layout::from_runs(runs.collect());
        let layout = layout.expect("the chain is in order and begins at the first key");
        (layout, self.chain().map(|slice| self.slice(slice).load).collect())
    }

    pub(super) fn tasks(&self) -> &[DraftTask] {
        &self.tasks
    }

    pub(super) fn task(&self, task: u32) -> &DraftTask {
        &self.tasks[task as usize]
    }

    pub(super) fn slice(&self, slice: u32) -> &DraftSlice {
        &self.slices[slice as usize]
    }

    /// Returns the next slice, if any.
    pub(super) fn next(&self, slice: u32) -> Option<u32> {
        self.slice(slice).next
    }

    /// Returns all slices in order of their keys.
    pub(super) fn chain(&self) -> impl Iterator<Item = u32> {
        std::iter::successors((!self.slices.is_empty()).then_some(0), |slice| self.next(*slice))
    }

    /// Returns the tasks, hottest first.
    pub(super) fn hottest(&self) -> impl Iterator<Item = u32> {
        self.order.iter().rev().map(|rank| rank.task)
    }

    /// Returns the tasks, coldest first.
    pub(super) fn coldest(&self) -> impl Iterator<Item = u32> {
        self.order.iter().map(|rank| rank.task)
    }

    /// Returns the coldest task that does not hold the slice.
    pub(super) fn coldest_without(&self, slice: u32) -> Option<u32> {
        self.coldest().find(|task| !self.slice(slice).holds(*task))
    }

    /// Brings the number of a slice's replicas within bounds.
    pub(super) fn clamp_replicas(&mut self, slice: u32, min: usize, max: usize) {
        while self.slice(slice).holders.len() < min {
            let coldest = self.coldest_without(slice).expect("there are more tasks than holders");
            self.attach(slice, coldest);
        }
        while self.slice(slice).holders.len() > max {
            let hottest = self.hottest().find(|task| self.slice(slice).holds(*task));
            self.detach(slice, hottest.expect("it has holders"));
        }
    }

    /// Changes a slice of the task `from`.
    pub(super) fn apply(&mut self, slice: u32, from: u32, change: SliceChange) {
        match change {
            SliceChange::Reassign(to) => self.move_replica(slice, from, to),
            SliceChange::Replicate(to) => self.attach(slice, to),
            SliceChange::Remove => self.detach(slice, from),
        }
    }

    /// Adds a replica on a task.
    pub(super) fn attach(&mut self, slice: u32, task: u32) {
        debug_assert!(!self.slice(slice).holds(task), "a task holds a slice once");
        let holders = self.slice(slice).holders.iter().copied().chain([task]).collect();
        self.assign(slice, holders);
    }

    /// Removes the replica of a task.
    pub(super) fn detach(&mut self, slice: u32, task: u32) {
        let holders = &self.slice(slice).holders;
        let holders = holders.iter().copied().filter(|holder| *holder != task).collect();
        self.assign(slice, holders);
    }

    /// Moves a replica from one task to another, at the same position among the holders.
    pub(super) fn move_replica(&mut self, slice: u32, from: u32, to: u32) {
        let holders = &self.slice(slice).holders;
        let swap = |holder: &u32| if *holder == from { to } else { *holder };
        let holders = holders.iter().map(swap).collect();
        self.assign(slice, holders);
    }

    /// Sets the holders of a slice.
    pub(super) fn assign(&mut self, slice: u32, holders: Vec<u32>) {
        let each = self.slice(slice).load_per_replica();
        let before = std::mem::replace(&mut self.slices[slice as usize].holders, holders.clone());
        let gain = self.slice(slice).load_per_replica() - each;
        self.replica_count = self.replica_count + holders.len() - before.len();
        for task in &before {
            if holders.contains(task) {
                self.update_task(*task, |task| task.load = (task.load + gain).max(0.0));
            } else {
                self.update_task(*task, |task| {
                    task.slices.retain(|held| *held != slice);
                    // A task without slices has no load; this removes rounding errors.
                    task.load =
                        if task.slices.is_empty() { 0.0 } else { (task.load - each).max(0.0) };
                });
            }
        }
        for task in holders.iter().filter(|task| !before.contains(task)) {
            self.update_task(*task, |task| {
                task.slices.push(slice);
                task.load += each + gain;
            });
        }
    }

    /// Cuts a slice before `at`. It keeps the left part with `left` of its load. The rest becomes a
    /// new slice with the same holders.
    pub(super) fn cut(&mut self, slice: u32, at: u64, left: f64) -> u32 {
        let new = self.slices.len() as u32;
        let old = &mut self.slices[slice as usize];
        debug_assert!(old.first < at && at <= old.last, "a cut leaves a key on both sides");
        let mut right = old.clone();
        right.first = at;
        right.load = (old.load - left).max(0.0);
        right.previous = Some(slice);
        old.last = at - 1;
        old.load = left;
        old.next = Some(new);
        if let Some(next) = right.next {
            self.slices[next as usize].previous = Some(new);
        }
        self.slice_count += 1;
        self.replica_count += right.holders.len();
        for task in right.holders.clone() {
            self.update_task(task, |task| task.slices.push(new));
        }
        self.slices.push(right);
        new
    }

    /// Joins a slice with the next one. Both have the same holders.
    pub(super) fn join(&mut self, slice: u32) {
        let next = self.next(slice).expect("there is a slice to join");
        let right = self.slices[next as usize].clone();
        debug_assert!(
            right.holders.iter().all(|task| self.slice(slice).holds(*task))
                && right.holders.len() == self.slice(slice).holders.len(),
            "slices with the same holders join"
        );
        for task in &right.holders {
            self.update_task(*task, |task| task.slices.retain(|held| *held != next));
        }
        self.slices[next as usize].is_joined = true;
        let left = &mut self.slices[slice as usize];
        left.last = right.last;
        left.next = right.next;
        left.load += right.load;
        if let Some(after) = right.next {
            self.slices[after as usize].previous = Some(slice);
        }
        self.slice_count -= 1;
        self.replica_count -= right.holders.len();
    }

    fn update_task(&mut self, task: u32, change: impl FnOnce(&mut DraftTask)) {
        let rank = self.rank(task);
        self.order.remove(&rank);
        change(&mut self.tasks[task as usize]);
        let rank = self.rank(task);
        self.order.insert(rank);
    }

    fn rank(&self, task: u32) -> TaskRank {
        let held = self.task(task);
        // The bits of non-negative floating-point numbers sort like the numbers.
        TaskRank { fullness_bits: held.fullness().to_bits(), slice_count: held.slices.len(), task }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A 256th of the key space.
    pub(in crate::policy) const PART: u64 = 1 << 56;

    pub(in crate::policy) fn members(count: u32) -> Vec<FleetMember> {
        let member = |id| FleetMember { id, capacity: 1_000, revision: 0 };
        (0..count).map(member).collect()
    }

    /// Makes a state from the start (in 256ths of the key space), the load and the holders of each
    /// slice.
    pub(in crate::policy) fn draft(count: u32, slices: &[(u64, f64, &[u32])]) -> DraftLayout {
        let loads: Vec<f64> = slices.iter().map(|slice| slice.1).collect();
        DraftLayout::new(&members(count), &layout(slices), &loads)
    }

    pub(in crate::policy) fn layout(slices: &[(u64, f64, &[u32])]) -> Layout {
        let runs = slices
            .iter()
            .map(|(start, _, ids)| (SliceKey(start * PART), ids.iter().copied().collect()));
        Layout::from_runs(runs.collect()).unwrap()
    }

    /// Returns the slices in the form that `draft` takes.
    pub(in crate::policy) fn slices(draft: &DraftLayout) -> Vec<(f64, f64, Vec<u32>)> {
        let describe = |slice| {
            let held = draft.slice(slice);
            (held.first as f64 / PART as f64, held.load, held.holders.clone())
        };
        draft.chain().map(describe).collect()
    }

    fn loads(draft: &DraftLayout) -> Vec<f64> {
        draft.tasks().iter().map(|task| task.load).collect()
    }

    #[test]
    fn loads_follow_who_holds_what() {
        let mut draft = draft(3, &[(0, 6.0, &[0]), (64, 4.0, &[1]), (128, 0.0, &[9])]);
        assert_eq!((loads(&draft), draft.replica_count), (vec![6.0, 4.0, 0.0], 2), "9 is gone");
        assert_eq!(draft.hottest().collect::<Vec<_>>(), [0, 1, 2]);
        draft.attach(0, 2);
        assert_eq!(loads(&draft), [3.0, 4.0, 3.0]);
        draft.move_replica(0, 0, 1);
        assert_eq!(loads(&draft), [0.0, 7.0, 3.0]);
        assert_eq!(draft.coldest_without(0), Some(0));
        draft.detach(0, 1);
        assert_eq!((loads(&draft), draft.replica_count), (vec![0.0, 4.0, 6.0], 2));
    }

    #[test]
    fn what_was_cut_can_be_joined_again() {
        let mut draft = draft(2, &[(0, 6.0, &[0]), (64, 4.0, &[1])]);
        let right = draft.cut(0, 32 * PART, 5.0);
        let cut = [(0.0, 5.0, vec![0]), (32.0, 1.0, vec![0]), (64.0, 4.0, vec![1])];
        assert_eq!(slices(&draft), cut);
        assert_eq!((draft.slice_count, draft.task(0).slices.len()), (3, 2));
        draft.join(0);
        assert!(draft.slice(right).is_joined);
        assert_eq!(slices(&draft), [(0.0, 6.0, vec![0]), (64.0, 4.0, vec![1])]);
        let (written, loads) = draft.layout();
        assert_eq!(written, layout(&[(0, 6.0, &[0]), (64, 4.0, &[1])]));
        assert_eq!(loads, [6.0, 4.0]);
    }
}
