//! The steps of a round: cut hot slices, join cold ones, and move replicas off the fullest tasks.
//!
//! As in `draft_layout.rs`, a piece is a slice of the draft. Pieces and tasks are named by index.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use crate::fleet::FleetMember;
use crate::layout::{Layout, share_of};
use crate::policy::dicer::config::DicerConfig;
use crate::policy::dicer::objective::LoadBounds;
use crate::policy::dicer::top_keys::{cut_of, within};
use crate::policy::draft_layout::{DraftLayout, DraftTask, SliceChange};

/// A layout during planning.
pub(super) struct DicerDraft<'a> {
    pub(super) config: &'a DicerConfig,
    pub(super) board: DraftLayout,
    pub(super) tops: &'a [(u64, f64)],
    // For each slice: the measured load without top keys, over its width.
    pub(super) density: Vec<f64>,
    // For each slice: its previous holders.
    pub(super) home: Vec<Vec<u32>>,
    pub(super) new: Vec<bool>,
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
        let measured = loads.iter().sum::<f64>() / tasks;
        let follows = if measured > 0.0 { measured / config.utilisation } else { 1.0 };
        let hint = config.max_load_hint.unwrap_or(follows);
        let reserved = config.reservation * hint * tasks;
        let mut density = Vec::with_capacity(layout.count());
        let mut adjusted = Vec::with_capacity(layout.count());
        for ((slice, _), load) in layout.iter().zip(loads) {
            let width = share_of(slice.first().0, slice.last().0);
            let known: f64 =
                within(tops, slice.first().0, slice.last().0).iter().map(|top| top.1).sum();
            density.push((load - known).max(0.0) / width);
            adjusted.push(load.max(known) + reserved * width);
        }
        let board = DraftLayout::new(members, layout, &adjusted);
        let mean = adjusted.iter().sum::<f64>() / tasks;
        let tolerance = config.tolerance * hint.max(mean);
        let home = board.chain().map(|piece| board.piece(piece).holders.clone()).collect();
        let new = vec![false; members.len()];
        Self { config, board, tops, density, home, new, reserved, mean, tolerance }
    }

    /// Returns the load of a slice without the reserved part.
    pub(super) fn measured(&self, piece: u32) -> f64 {
        let held = self.board.piece(piece);
        (held.load - self.reserved * held.width()).max(0.0)
    }

    pub(super) fn replicas_max(&self) -> usize {
        let most = self.config.replicas_max.map_or(usize::MAX, |most| most as usize);
        most.min(self.board.seats().len())
    }

    pub(super) fn replicas_min(&self) -> usize {
        (self.config.replicas_min.max(1) as usize).min(self.replicas_max())
    }

    /// Cuts the hottest slices while that is needed, given the load on one replica of the next.
    pub(super) fn cut_hottest(&mut self, needed: impl Fn(&DraftLayout, f64) -> bool) {
        let mut hottest: BinaryHeap<SplitCandidate> =
            self.board.chain().map(|piece| self.hot(piece)).collect();
        while let Some(hot) = hottest.pop() {
            if !needed(&self.board, f64::from_bits(hot.each_bits)) {
                break;
            }
            if let Some(right) = self.cut(hot.piece) {
                hottest.extend([self.hot(hot.piece), self.hot(right)]);
            }
        }
    }

    pub(super) fn replicas_least(&self) -> usize {
        self.config.replicas_a_task as usize * self.board.seats().len()
    }

    fn hot(&self, piece: u32) -> SplitCandidate {
        let held = self.board.piece(piece);
        SplitCandidate { each_bits: held.each().to_bits(), first: Reverse(held.first), piece }
    }

    /// Cuts a slice into halves of equal load, unless it has a single key.
    fn cut(&mut self, piece: u32) -> Option<u32> {
        let held = self.board.piece(piece);
        let density = self.density[piece as usize] + self.reserved;
        let (at, left) =
            cut_of(held.first, held.last, density, within(self.tops, held.first, held.last))?;
        let right = self.board.cut(piece, at, left);
        self.density.push(self.density[piece as usize]);
        self.home.push(self.home[piece as usize].clone());
        Some(right)
    }

    /// Joins the coldest neighbours until there are at most 64 replicas a task.
    pub(super) fn merge(&mut self) {
        let most = 2 * self.replicas_least();
        let pair = |board: &DraftLayout, left: u32| {
            let a = board.piece(left);
            let b = board.piece(board.next(left)?);
            Some(Reverse(((a.load + b.load).to_bits(), a.first, b.last, left)))
        };
        if self.board.replicas <= most {
            return;
        }
        let mut coldest: BinaryHeap<_> =
            self.board.chain().filter_map(|piece| pair(&self.board, piece)).collect();
        while self.board.replicas > most {
            let Some(top) = coldest.pop() else { break };
            let left = top.0.3;
            // Pairs that changed were added again.
            if self.board.piece(left).joined || pair(&self.board, left).as_ref() != Some(&top) {
                continue;
            }
            self.join(left);
            let before = self.board.piece(left).previous;
            coldest.extend(before.into_iter().chain([left]).filter_map(|p| pair(&self.board, p)));
        }
    }

    /// Joins a slice with the next one. It goes to the tasks that keep most of its load, then to
    /// the coldest.
    fn join(&mut self, left: u32) {
        let right = self.board.next(left).expect("a pair has a right half");
        let a = self.board.piece(left);
        let b = self.board.piece(right);
        let mut keep: Vec<(f64, u32)> = Vec::new();
        for held in [a, b] {
            for seat in &held.holders {
                match keep.iter_mut().find(|kept| kept.1 == *seat) {
                    Some(kept) => kept.0 += held.each(),
                    None => keep.push((held.each(), *seat)),
                }
            }
        }
        keep.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
        let mut holders: Vec<u32> = keep.into_iter().map(|(_, seat)| seat).collect();
        holders.truncate(self.replicas_min());
        let more = self.replicas_min() - holders.len();
        let coldest = self.board.coldest().filter(|seat| !holders.contains(seat));
        let coldest: Vec<u32> = coldest.take(more).collect();
        holders.extend(coldest);

        let widths = (a.width(), b.width());
        let load = (a.load, b.load);
        let at = left as usize;
        let other = right as usize;
        let uniform = self.density[at] * widths.0 + self.density[other] * widths.1;
        self.density[at] = uniform / (widths.0 + widths.1);
        if load.1 > load.0 {
            self.home[at] = std::mem::take(&mut self.home[other]);
        }
        for piece in [left, right] {
            if self.board.piece(piece).holders != holders {
                self.board.assign(piece, holders.clone());
            }
        }
        self.board.join(left);
    }

    /// Makes the best change to the fullest task, until no change lowers the objective.
    pub(super) fn place(&mut self) {
        let tasks = self.board.seats().len();
        let mut excluded = BTreeSet::new();
        for _ in 0..STEPS_A_TASK * tasks {
            let Some(hot) = self.board.hottest().find(|seat| !excluded.contains(seat)) else {
                return;
            };
            match self.best(hot) {
                Some((delta, piece, change)) if delta < -GAIN_MIN => {
                    self.board.apply(piece, hot, change);
                }
                _ => {
                    excluded.insert(hot);
                }
            }
        }
    }

    /// Returns the change to a task's slices that lowers the objective most; the first on a tie.
    pub(super) fn best(&self, hot: u32) -> Option<(f64, u32, SliceChange)> {
        let source = self.board.seat(hot);
        let least = self.replicas_min();
        let most = self.replicas_max();
        let alone = source.pieces.len() <= 1;
        let targets: Vec<u32> = self.board.coldest().take(self.config.targets).collect();
        let mut best: Option<(f64, u32, SliceChange)> = None;
        let mut offer = |delta: f64, piece: u32, change: SliceChange| {
            if best.is_none_or(|best| delta < best.0) {
                best = Some((delta, piece, change));
            }
        };
        for &piece in &source.pieces {
            let held = self.board.piece(piece);
            let replicas = held.holders.len();
            let each = held.each();
            let others = || targets.iter().copied().filter(|to| !held.holds(*to));
            if !alone {
                let moved = if self.home[piece as usize].contains(&hot) { each } else { 0.0 };
                let fixed = self.change(hot, -each, -1) + self.config.churn_penalty * moved;
                for to in others() {
                    offer(fixed + self.change(to, each, 1), piece, SliceChange::Reassign(to));
                }
                if replicas > least && self.board.replicas > self.replicas_least() {
                    let after = held.load / (replicas - 1) as f64;
                    let rest = held.holders.iter().filter(|seat| **seat != hot);
                    let rest: f64 = rest.map(|seat| self.change(*seat, after - each, 0)).sum();
                    offer(self.change(hot, -each, -1) + rest - after, piece, SliceChange::Remove);
                }
            }
            if replicas < most {
                let after = held.load / (replicas + 1) as f64;
                let shares: f64 =
                    held.holders.iter().map(|seat| self.change(*seat, after - each, 0)).sum();
                let fixed = shares + each + self.config.churn_penalty * after;
                for to in others() {
                    offer(fixed + self.change(to, after, 1), piece, SliceChange::Replicate(to));
                }
            }
        }
        best
    }

    /// Returns the change of the objective when the load and the slices of a task change.
    pub(super) fn change(&self, seat: u32, load: f64, slices: isize) -> f64 {
        let held: &DraftTask = self.board.seat(seat);
        let bounds = LoadBounds {
            least: if self.new[seat as usize] {
                self.mean
            } else {
                (self.mean - self.tolerance).max(TINY)
            } * held.capacity,
            most: (self.mean + self.tolerance) * held.capacity,
        };
        let count = held.pieces.len().saturating_add_signed(slices);
        bounds.penalty((held.load + load).max(0.0), count)
            - bounds.penalty(held.load, held.pieces.len())
    }
}

/// A slice, sorted by the load on one replica. On a tie, the first is cut first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SplitCandidate {
    each_bits: u64,
    first: Reverse<u64>,
    piece: u32,
}

/// A change must lower the objective by more than this.
const GAIN_MIN: f64 = 1e-10;
/// The lower bound of a task is above zero, because penalties are divided by it.
const TINY: f64 = 1e-12;
/// Stands for Dicer's 30 seconds. A doubled fleet takes about 40 steps.
const STEPS_A_TASK: usize = 400;
