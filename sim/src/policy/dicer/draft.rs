//! The steps of a round: cut hot slices, join cold ones, and move replicas off the fullest tasks.
//!
//! As in `draft_layout.rs`, slices and tasks are named by index.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use crate::fleet::FleetMember;
use crate::layout::{Layout, share_of};
use crate::policy::dicer::config::DicerConfig;
use crate::policy::dicer::objective::LoadBounds;
use crate::policy::dicer::top_keys::{find_even_cut, within};
use crate::policy::draft_layout::{DraftLayout, DraftTask, SliceChange};

/// A layout during planning.
pub(super) struct DicerDraft<'a> {
    pub(super) config: &'a DicerConfig,
    pub(super) draft_layout: DraftLayout,
    pub(super) tops: &'a [(u64, f64)],
    // For each slice: the measured load without top keys, over its width.
    pub(super) density: Vec<f64>,
    // For each slice: its previous holders.
    pub(super) home: Vec<Vec<u32>>,
    // For each task: whether it has joined since the last plan.
    pub(super) is_new: Vec<bool>,
    // The reserved load for the whole key space.
    pub(super) reserved: f64,
    pub(super) mean: f64,
    pub(super) tolerance: f64,
}

impl<'a> DicerDraft<'a> {
    pub(super) fn new(
        config: &'a DicerConfig,
        members: &[FleetMember],
        layout: &Layout,
        loads: &[f64],
        tops: &'a [(u64, f64)],
    ) -> Self {
        let tasks = members.len() as f64;
        let measured_load = loads.iter().sum::<f64>() / tasks;
        let default_hint =
            if measured_load > 0.0 { measured_load / config.utilisation } else { 1.0 };
        let hint = config.max_load_hint.unwrap_or(default_hint);
        let reserved = config.reservation * hint * tasks;
        let mut density = Vec::with_capacity(layout.count());
        let mut adjusted = Vec::with_capacity(layout.count());
        for ((slice, _), load) in layout.iter().zip(loads) {
            let width = share_of(slice.first().0, slice.last().0);
            let top_load: f64 =
                within(tops, slice.first().0, slice.last().0).iter().map(|top| top.1).sum();
            density.push((load - top_load).max(0.0) / width);
            adjusted.push(load.max(top_load) + reserved * width);
        }
        let draft_layout = DraftLayout::new(members, layout, &adjusted);
        let mean = adjusted.iter().sum::<f64>() / tasks;
        let tolerance = config.tolerance * hint.max(mean);
        let home =
            draft_layout.chain().map(|slice| draft_layout.slice(slice).holders.clone()).collect();
        let is_new = vec![false; members.len()];
        Self { config, draft_layout, tops, density, home, is_new, reserved, mean, tolerance }
    }

    /// Returns the load of a slice without the reserved part.
    pub(super) fn measured_load(&self, slice: u32) -> f64 {
        let held = self.draft_layout.slice(slice);
        (held.load - self.reserved * held.width()).max(0.0)
    }

    pub(super) fn replicas_max(&self) -> usize {
        let max = self.config.replicas_max.map_or(usize::MAX, |max| max as usize);
        max.min(self.draft_layout.tasks().len())
    }

    pub(super) fn replicas_min(&self) -> usize {
        (self.config.replicas_min.max(1) as usize).min(self.replicas_max())
    }

    /// Cuts the hottest slices while that is needed, given the load on one replica of the next.
    pub(super) fn cut_hottest(&mut self, needed: impl Fn(&DraftLayout, f64) -> bool) {
        let mut hottest: BinaryHeap<SplitCandidate> =
            self.draft_layout.chain().map(|slice| self.split_candidate(slice)).collect();
        while let Some(hot) = hottest.pop() {
            if !needed(&self.draft_layout, f64::from_bits(hot.each_bits)) {
                break;
            }
            if let Some(right) = self.cut(hot.slice) {
                hottest.extend([self.split_candidate(hot.slice), self.split_candidate(right)]);
            }
        }
    }

    pub(super) fn total_replicas_min(&self) -> usize {
        self.config.replicas_per_task as usize * self.draft_layout.tasks().len()
    }

    fn split_candidate(&self, slice: u32) -> SplitCandidate {
        let held = self.draft_layout.slice(slice);
        SplitCandidate {
            each_bits: held.load_per_replica().to_bits(),
            first: Reverse(held.first),
            slice,
        }
    }

    /// Cuts a slice into halves of equal load, unless it has a single key.
    fn cut(&mut self, slice: u32) -> Option<u32> {
        let held = self.draft_layout.slice(slice);
        let density = self.density[slice as usize] + self.reserved;
        let (at, left) = find_even_cut(
            held.first,
            held.last,
            density,
            within(self.tops, held.first, held.last),
        )?;
        let right = self.draft_layout.cut(slice, at, left);
        self.density.push(self.density[slice as usize]);
        self.home.push(self.home[slice as usize].clone());
        Some(right)
    }

    /// Joins the coldest neighbours until there are at most 64 replicas a task.
    pub(super) fn merge(&mut self) {
        let max_replicas = 2 * self.total_replicas_min();
        let pair = |draft_layout: &DraftLayout, left: u32| {
            let a = draft_layout.slice(left);
            let b = draft_layout.slice(draft_layout.next(left)?);
            Some(Reverse(((a.load + b.load).to_bits(), a.first, b.last, left)))
        };
        if self.draft_layout.replica_count <= max_replicas {
            return;
        }
        let mut coldest: BinaryHeap<_> =
            self.draft_layout.chain().filter_map(|slice| pair(&self.draft_layout, slice)).collect();
        while self.draft_layout.replica_count > max_replicas {
            let Some(top) = coldest.pop() else { break };
            let Reverse((.., left)) = top;
            // Pairs that changed were added again.
            if self.draft_layout.slice(left).is_joined
                || pair(&self.draft_layout, left).as_ref() != Some(&top)
            {
                continue;
            }
            self.join(left);
            let before = self.draft_layout.slice(left).previous;
            coldest.extend(
                before.into_iter().chain([left]).filter_map(|p| pair(&self.draft_layout, p)),
            );
        }
    }

    /// Joins a slice with the next one. It gets the home of the hotter half.
    fn join(&mut self, left: u32) {
        let right = self.draft_layout.next(left).expect("a pair has a right half");

        let holders = self.holders_after_join(left, right);

        let a = self.draft_layout.slice(left);
        let b = self.draft_layout.slice(right);
        let at = left as usize;
        let other = right as usize;
        let uniform = self.density[at] * a.width() + self.density[other] * b.width();
        self.density[at] = uniform / (a.width() + b.width());
        if b.load > a.load {
            self.home[at] = std::mem::take(&mut self.home[other]);
        }

        for slice in [left, right] {
            if self.draft_layout.slice(slice).holders != holders {
                self.draft_layout.assign(slice, holders.clone());
            }
        }
        self.draft_layout.join(left);
    }

    /// Chooses the tasks that have most of the load of two slices, then the coldest ones.
    fn holders_after_join(&self, left: u32, right: u32) -> Vec<u32> {
        let mut load_by_holder: Vec<(f64, u32)> = Vec::new();
        for held in [self.draft_layout.slice(left), self.draft_layout.slice(right)] {
            for task in &held.holders {
                match load_by_holder.iter_mut().find(|(_, holder)| *holder == *task) {
                    Some((load, _)) => *load += held.load_per_replica(),
                    None => load_by_holder.push((held.load_per_replica(), *task)),
                }
            }
        }
        load_by_holder.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));

        let mut holders: Vec<u32> = load_by_holder.into_iter().map(|(_, task)| task).collect();
        holders.truncate(self.replicas_min());
        let more = self.replicas_min() - holders.len();
        let coldest = self.draft_layout.coldest().filter(|task| !holders.contains(task));
        let coldest: Vec<u32> = coldest.take(more).collect();
        holders.extend(coldest);
        holders
    }

    /// Makes the best change to the fullest task, until no change lowers the objective.
    pub(super) fn move_replicas(&mut self) {
        let tasks = self.draft_layout.tasks().len();
        let mut excluded = BTreeSet::new();
        for _ in 0..STEPS_PER_TASK * tasks {
            let Some(hot) = self.draft_layout.hottest().find(|task| !excluded.contains(task))
            else {
                return;
            };
            match self.best_change(hot) {
                Some(ScoredChange { delta, slice, change }) if delta < -GAIN_MIN => {
                    self.draft_layout.apply(slice, hot, change);
                }
                _ => {
                    excluded.insert(hot);
                }
            }
        }
    }

    /// Returns the change to a task's slices that lowers the objective most; the first on a tie.
    pub(super) fn best_change(&self, from: u32) -> Option<ScoredChange> {
        let source = self.draft_layout.task(from);
        let min_replicas = self.replicas_min();
        let max_replicas = self.replicas_max();
        let is_last_slice = source.slices.len() <= 1;
        let targets: Vec<u32> = self.draft_layout.coldest().take(self.config.targets).collect();
        let mut best: Option<ScoredChange> = None;
        let mut offer = |delta: f64, slice: u32, change: SliceChange| {
            if best.is_none_or(|best| delta < best.delta) {
                best = Some(ScoredChange { delta, slice, change });
            }
        };
        for &slice in &source.slices {
            let held = self.draft_layout.slice(slice);
            let replicas = held.holders.len();
            let each = held.load_per_replica();
            let others = || targets.iter().copied().filter(|to| !held.holds(*to));
            if !is_last_slice {
                let moved = if self.home[slice as usize].contains(&from) { each } else { 0.0 };
                let fixed = self.penalty_delta(from, -each, -1) + self.config.churn_penalty * moved;
                for to in others() {
                    offer(
                        fixed + self.penalty_delta(to, each, 1),
                        slice,
                        SliceChange::Reassign(to),
                    );
                }
                if replicas > min_replicas
                    && self.draft_layout.replica_count > self.total_replicas_min()
                {
                    let after = held.load / (replicas - 1) as f64;
                    let rest = held.holders.iter().filter(|task| **task != from);
                    let rest: f64 =
                        rest.map(|task| self.penalty_delta(*task, after - each, 0)).sum();
                    offer(
                        self.penalty_delta(from, -each, -1) + rest - after,
                        slice,
                        SliceChange::Remove,
                    );
                }
            }
            if replicas < max_replicas {
                let after = held.load / (replicas + 1) as f64;
                let shares: f64 = held
                    .holders
                    .iter()
                    .map(|task| self.penalty_delta(*task, after - each, 0))
                    .sum();
                let fixed = shares + each + self.config.churn_penalty * after;
                for to in others() {
                    offer(
                        fixed + self.penalty_delta(to, after, 1),
                        slice,
                        SliceChange::Replicate(to),
                    );
                }
            }
        }
        best
    }

    /// Returns the change of the objective when the load and the slices of a task change.
    pub(super) fn penalty_delta(&self, task: u32, load: f64, slices: isize) -> f64 {
        let current: &DraftTask = self.draft_layout.task(task);
        let bounds = LoadBounds {
            min: if self.is_new[task as usize] {
                self.mean
            } else {
                (self.mean - self.tolerance).max(LOWER_BOUND_MIN)
            } * current.capacity,
            max: (self.mean + self.tolerance) * current.capacity,
        };
        let count = current.slices.len().saturating_add_signed(slices);
        bounds.penalty((current.load + load).max(0.0), count)
            - bounds.penalty(current.load, current.slices.len())
    }
}

/// A change to a slice, and the amount by which it changes the objective.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScoredChange {
    pub(super) delta: f64,
    pub(super) slice: u32,
    pub(super) change: SliceChange,
}

/// A slice, sorted by the load on one replica. On a tie, the first is cut first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SplitCandidate {
    each_bits: u64,
    first: Reverse<u64>,
    slice: u32,
}

/// A change must lower the objective by more than this.
const GAIN_MIN: f64 = 1e-10;
/// The lower bound of a task is above zero, because penalties are divided by it.
const LOWER_BOUND_MIN: f64 = 1e-12;
/// Stands for Dicer's 30 seconds. A doubled fleet takes about 40 steps.
const STEPS_PER_TASK: usize = 400;
