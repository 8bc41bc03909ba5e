//! Dicer's open algorithm (Databricks, v1.0.0), re-implemented from a description of its source,
//! with its own constants.
//!
//! A round has these steps:
//!
//! 1. Drop the replicas of lost tasks, and keep replicas within bounds.
//! 2. Cut slices hotter than the tolerance where the halves are most equal. So a hot key gets a
//!    slice of its own.
//! 3. Join the coldest neighbours above 64 replicas a task, and cut the hottest below 32.
//! 4. From the fullest task on, take the change that lowers the objective most, until none does.
//! 5. Join again.
//!
//! The objective is a sum of penalties:
//!
//! * 4 (1 + (min - L)/min)² (min - L) for a task below its lower bound,
//! * 16 (L/max)² (L - max) for one above its upper bound,
//! * 100 max for one without a slice,
//! * the load of every replica beyond the first,
//! * a quarter of all load that is not where it was.
//!
//! The lower bound of a new task is the mean, so rollouts balance as they go.
//!
//! According to its source, Databricks runs another algorithm in production.
//! `dicer/tests/recorded.rs` compares the results with the original: over a thousand rounds of its
//! chaos test, spread, churn, slices and replicas are alike.
//!
//! Differences from the original, and open points:
//!
//! * The targets of a move are the 24 emptiest tasks, not all: at 1,000 tasks the original takes
//!   eleven seconds.
//! * Its limit of 30 seconds for placing is a number of steps here, and no run has come near it.
//! * `max_load_hint` has no meaning for a load without a capacity. By default it follows the load:
//!   the mean at 70 % utilisation, as in Dicer's own Zipf tests. So the tolerance of 10 % is 14 %
//!   of the mean.
//! * Dicer's tasks are equals. Here bounds follow capacity, or Dicer would lose every run with
//!   unlike tasks.
//! * Hot keys are counted exactly, while its lossy counter under-estimates them.
//! * A load is that of the last interval. Dicer's fades with a half-life of 120 s, so it reacts
//!   later.
//! * The home of a joined slice is that of its hotter part. Dicer keeps the homes of both parts.
//! * An excluded task is not tried again in the same round. The original may do so.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use crate::fleet::FleetMember;
use crate::layout::{self, KEYS, Layout, share_of};
use crate::policy::draft_layout::{DraftLayout, DraftTask, SliceChange};
use crate::policy::{Planner, PolicyRound};

/// The settings of a Dicer target, and its constants.
#[derive(Clone, Debug, PartialEq)]
pub struct DicerConfig {
    /// The allowed distance from the mean load, as a share of the hint: 0.025, 0.10 or 0.40 in
    /// Dicer.
    pub tolerance: f64,
    /// The greatest load for a task of capacity 1. If unset, it follows the load at `utilisation`.
    pub max_load_hint: Option<f64>,
    /// The mean load as a share of the hint, if none is set.
    pub utilisation: f64,
    /// Even load added before balancing, as a share of all hints together: 0.01, 0.10, 0.20 or 0.40
    /// in Dicer.
    pub reservation: f64,
    /// The cost of moved load in the objective, in relation to load on a task above its bound.
    pub churn_penalty: f64,
    /// The fewest slice replicas for each task. The most are twice as many.
    pub replicas_a_task: u32,
    /// The fewest tasks for a slice, if there are as many.
    pub replicas_min: u32,
    /// The most tasks for a slice; all of them if unset.
    pub replicas_max: Option<u32>,
    /// The number of emptiest tasks to try as targets.
    pub targets: usize,
}

impl Default for DicerConfig {
    fn default() -> Self {
        Self {
            tolerance: 0.10,
            max_load_hint: None,
            utilisation: 0.7,
            reservation: 0.01,
            churn_penalty: 0.25,
            replicas_a_task: 32,
            replicas_min: 1,
            replicas_max: None,
            targets: 24,
        }
    }
}

/// The planner `dicer`.
#[derive(Clone, Debug)]
pub struct Dicer {
    config: DicerConfig,
    layout: Option<Layout>,
    // The last reported load of each slice of the layout.
    loads: Vec<f64>,
    // The keys reported by themselves, sorted.
    tops: Vec<(u64, f64)>,
    // The tasks with a slice after the last plan, sorted. All others are new.
    known: Vec<u32>,
}

impl Dicer {
    /// Makes the planner with its settings.
    pub fn new(config: DicerConfig) -> Self {
        let loads = Vec::new();
        let tops = Vec::new();
        let known = Vec::new();
        Self { config, layout: None, loads, tops, known }
    }
}

impl Planner for Dicer {
    fn name(&self) -> String {
        "dicer".to_owned()
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        let (Some(layout), Some(seen)) = (&self.layout, round.seen) else { return };
        layout::update_loads(layout, &mut self.loads, seen, round.silent);
        self.tops = top_keys(layout, round);
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        let layout = self.layout.take().unwrap_or_else(|| first(&self.config, round.members));
        self.loads.resize(layout.count(), 0.0);
        let mut draft =
            DicerDraft::new(&self.config, round.members, &layout, &self.loads, &self.tops);
        for (seat, member) in draft.new.iter_mut().zip(round.members) {
            *seat = self.known.binary_search(&member.id).is_err();
        }
        let least = draft.replicas_min();
        let most = draft.replicas_max();
        let pieces: Vec<u32> = draft.board.chain().collect();
        pieces.into_iter().for_each(|piece| draft.board.keep_replicas(piece, least, most));
        if round.seen.is_some() {
            // No replica of a slice may have more load than the tolerance, and there must be 32
            // replicas a task.
            let tolerance = draft.tolerance;
            let replicas = draft.replicas_least();
            draft.cut_hottest(|_, each| each > tolerance);
            draft.merge();
            draft.cut_hottest(|board, _| board.replicas < replicas);
            draft.place();
            draft.merge();
        }
        let (layout, _) = draft.board.layout();
        self.loads = draft.board.chain().map(|piece| draft.measured(piece)).collect();
        self.known = round.members.iter().map(|member| member.id).collect();
        self.layout = Some(layout);
    }

    fn layout(&self) -> Layout {
        self.layout.clone().expect("a layout is asked for after a plan")
    }
}

/// Returns the first layout: a power of two of equal slices, dealt in turn.
fn first(config: &DicerConfig, members: &[FleetMember]) -> Layout {
    let replicas = (config.replicas_min.max(1) as usize).min(members.len());
    let slices = (config.replicas_a_task as usize * members.len()).div_ceil(replicas);
    layout::even(slices.next_power_of_two(), |at| {
        (0..replicas).map(|nth| members[(at * replicas + nth) % members.len()].id).collect()
    })
}

/// Returns the keys that tasks report by themselves.
fn top_keys(layout: &Layout, round: &PolicyRound<'_>) -> Vec<(u64, f64)> {
    let Some(seen) = round.seen else { return Vec::new() };
    let measured = seen.by_slice(layout);
    let mut tasks: HashMap<u32, f64> = HashMap::new();
    for (load, (_, held)) in measured.iter().zip(layout.iter()) {
        for id in held.iter() {
            *tasks.entry(*id).or_default() += *load as f64 / held.len() as f64;
        }
    }
    let mut tops = Vec::new();
    for (key, load) in seen.loads() {
        let at = layout.index_of(*key);
        let held = layout.value_at(at);
        let load = *load as f64;
        // A replica sees its share of the key and of the slice, and all of its own load.
        let reports = |id: &u32| {
            round.silent.binary_search(id).is_err()
                && load / held.len() as f64 >= TOP_KEY_OF_TASK * tasks[id]
        };
        if load >= TOP_KEY_OF_SLICE * measured[at] as f64 && held.iter().any(reports) {
            tops.push((key.0, load));
        }
    }
    tops
}

/// A layout during planning.
struct DicerDraft<'a> {
    config: &'a DicerConfig,
    board: DraftLayout,
    tops: &'a [(u64, f64)],
    // For each slice: the measured load without top keys, over its width.
    density: Vec<f64>,
    // For each slice: its previous holders.
    home: Vec<Vec<u32>>,
    new: Vec<bool>,
    // The reserved load for the whole key space.
    reserved: f64,
    mean: f64,
    tolerance: f64,
}

impl<'a> DicerDraft<'a> {
    fn new(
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
    fn measured(&self, piece: u32) -> f64 {
        let held = self.board.piece(piece);
        (held.load - self.reserved * held.width()).max(0.0)
    }

    fn replicas_max(&self) -> usize {
        let most = self.config.replicas_max.map_or(usize::MAX, |most| most as usize);
        most.min(self.board.seats().len())
    }

    fn replicas_min(&self) -> usize {
        (self.config.replicas_min.max(1) as usize).min(self.replicas_max())
    }

    /// Cuts the hottest slices while that is needed, given the load on one replica of the next.
    fn cut_hottest(&mut self, needed: impl Fn(&DraftLayout, f64) -> bool) {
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

    fn replicas_least(&self) -> usize {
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
    fn merge(&mut self) {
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
    fn place(&mut self) {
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
    fn best(&self, hot: u32) -> Option<(f64, u32, SliceChange)> {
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
    fn change(&self, seat: u32, load: f64, slices: isize) -> f64 {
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

/// The bounds of a task's load.
#[derive(Clone, Copy, Debug)]
struct LoadBounds {
    least: f64,
    most: f64,
}

impl LoadBounds {
    /// Returns the penalty of a task in the objective.
    fn penalty(self, load: f64, slices: usize) -> f64 {
        let mut penalty = 0.0;
        if load < self.least {
            let under = self.least - load;
            penalty += UNDERSHOOT * (1.0 + under / self.least).powi(2) * under;
        }
        if load > self.most {
            penalty += OVERSHOOT * (load / self.most).powi(2) * (load - self.most);
        }
        if slices == 0 {
            penalty += EMPTY * self.most;
        }
        penalty
    }
}

/// Returns the top keys between two keys.
fn within(tops: &[(u64, f64)], first: u64, last: u64) -> &[(u64, f64)] {
    let from = tops.partition_point(|top| top.0 < first);
    let to = tops.partition_point(|top| top.0 <= last);
    &tops[from..to]
}

/// Finds the cut into halves of equal load. Returns the first key of the right half and the load of
/// the left, or `None` for a single key.
fn cut_of(first: u64, last: u64, density: f64, tops: &[(u64, f64)]) -> Option<(u64, f64)> {
    if first == last {
        return None;
    }
    let uniform = |at: u64| density * share_of(first, at - 1);
    let half = (density * share_of(first, last) + tops.iter().map(|top| top.1).sum::<f64>()) / 2.0;
    let mut best: Option<(u64, f64)> = None;
    let mut offer = |at: u64, known: f64| {
        if first < at && at <= last {
            let left = uniform(at) + known;
            if best.is_none_or(|best| (left - half).abs() < (best.1 - half).abs()) {
                best = Some((at, left));
            }
        }
    };
    // Between two top keys the load grows evenly, so the half lies at a computed place. At a top
    // key, both sides of it are tried.
    let mut known = 0.0;
    let mut from = first;
    for (key, load) in tops.iter().copied().chain([(last, 0.0)]) {
        let ahead = (half - known) / density * KEYS;
        if density > 0.0 && (0.0..KEYS).contains(&ahead) {
            offer(first.saturating_add(ahead as u64).clamp(from, key), known);
        }
        offer(key, known);
        known += load;
        let Some(after) = key.checked_add(1).filter(|after| *after <= last) else { break };
        offer(after, known);
        from = after;
    }
    best
}

/// A task reports a key by itself if that has at least this share of its slice's load,
const TOP_KEY_OF_SLICE: f64 = 0.05;
/// and at least this share of the task's load.
const TOP_KEY_OF_TASK: f64 = 0.01;
/// The penalties for a task with too little load, too much load or no slice, from Dicer's
/// `PlacementPhase.scala`.
const UNDERSHOOT: f64 = 4.0;
const OVERSHOOT: f64 = 16.0;
const EMPTY: f64 = 100.0;
/// A change must lower the objective by more than this.
const GAIN_MIN: f64 = 1e-10;
/// The lower bound of a task is above zero, because penalties are divided by it.
const TINY: f64 = 1e-12;
/// Stands for Dicer's 30 seconds. A doubled fleet takes about 40 steps.
const STEPS_A_TASK: usize = 400;

#[cfg(test)]
mod tests {
    mod recorded;

    use mandoline_core::key_hash::SliceKey;

    use super::*;
    use crate::interval::Interval;
    use crate::layout::Holders;
    use crate::policy::draft_layout::tests::{PART, board, layout, members};
    use crate::policy::planned;

    fn round<'a>(members: &'a [FleetMember], seen: &'a Interval) -> PolicyRound<'a> {
        PolicyRound { members, seen: Some(seen), silent: &[], next: seen, interval: 1 }
    }

    /// Plans one round from a layout. Returns the new layout and the load of each task.
    fn plan(
        config: &DicerConfig,
        members: &[FleetMember],
        before: Layout,
        seen: &Interval,
    ) -> (Layout, Vec<f64>) {
        let mut dicer = Dicer::new(config.clone());
        dicer.loads = vec![0.0; before.count()];
        dicer.layout = Some(before);
        dicer.known = members.iter().map(|member| member.id).collect();
        dicer.observe(&round(members, seen));
        dicer.plan(&round(members, seen));
        let after = dicer.layout();
        let (loads, _) = layout::task_loads(&after, seen, members);
        (after, loads)
    }

    fn imbalance(loads: &[f64]) -> f64 {
        let mean = loads.iter().sum::<f64>() / loads.len() as f64;
        loads.iter().fold(0.0, |most: f64, load| most.max(*load)) / mean
    }

    /// The same load on each 1,024th of the key space.
    fn even(load: u64) -> Vec<(SliceKey, u64)> {
        (0..1_024).map(|part| (SliceKey(part * (PART / 4) + 1), load)).collect()
    }

    #[test]
    fn a_task_outside_its_bounds_costs_what_the_objective_says() {
        let bounds = LoadBounds { least: 90.0, most: 110.0 };
        assert_eq!(bounds.penalty(90.0, 1), 0.0);
        assert_eq!(bounds.penalty(110.0, 1), 0.0);
        // 16 x 1.1² x 11, 4 x 1.5² x 45, and 4 x 2² x 90 + 100 x 110.
        assert!((bounds.penalty(121.0, 1) - 212.96).abs() < 1e-9);
        assert_eq!(bounds.penalty(45.0, 1), 405.0);
        assert_eq!(bounds.penalty(0.0, 0), 12_440.0);
    }

    #[test]
    fn a_change_costs_moved_load_and_replicas_too() {
        // 130 and 70 at a mean of 100 and a tolerance of 10: moving 20 saves 16 (1.3/1.1)² 20 and 4
        // (1 + 20/90)² 20.
        let mut slices: Vec<(u64, f64, &[u32])> = vec![(0, 20.0, &[0]), (1, 110.0, &[0])];
        slices.push((128, 70.0, &[1]));
        let config =
            DicerConfig { replicas_a_task: 1, replicas_max: Some(2), ..DicerConfig::default() };
        let draft = DicerDraft {
            config: &config,
            board: board(2, &slices),
            tops: &[],
            density: vec![0.0; 3],
            home: vec![vec![0], vec![0], vec![1]],
            new: vec![false; 2],
            reserved: 0.0,
            mean: 100.0,
            tolerance: 10.0,
        };
        let saved =
            16.0 * (1.3_f64 / 1.1).powi(2) * 20.0 + 4.0 * (1.0 + 20.0_f64 / 90.0).powi(2) * 20.0;
        let (delta, piece, change) = draft.best(0).unwrap();
        assert_eq!((piece, change), (0, SliceChange::Reassign(1)));
        assert!((delta - (0.25 * 20.0 - saved)).abs() < 1e-9, "{delta}");
        // Load that has left its home already moves again without cost.
        let moved = DicerDraft { home: vec![vec![], vec![0], vec![1]], ..draft };
        let (delta, ..) = moved.best(0).unwrap();
        assert!((delta + saved).abs() < 1e-9, "{delta}");
        // A replica of the slice with 110 costs that, and a quarter of the 55 that move. That is
        // too much for the gain.
        let fixed = moved.change(0, -55.0, 0) + moved.change(1, 55.0, 1) + 110.0 + 0.25 * 55.0;
        assert!(fixed > delta);
    }

    #[test]
    fn nothing_moves_inside_the_tolerance() {
        // Task 0 has 69 of 128 slices, 8 % more than the mean.
        let config = DicerConfig { utilisation: 1.0, ..DicerConfig::default() };
        let mut before: Vec<(u64, f64, &[u32])> = Vec::new();
        for part in 0..128 {
            before.push((2 * part, 0.0, if part < 69 { &[0] } else { &[1] }));
        }
        let before = layout(&before);
        let seen = Interval::new(even(10));
        let (after, loads) = plan(&config, &members(2), before.clone(), &seen);
        assert!((1.07..1.08).contains(&imbalance(&loads)), "{loads:?}");
        assert_eq!(layout::churn(&before, &after, &seen).load, 0.0);
        let tight = DicerConfig { tolerance: 0.025, ..config };
        assert!(imbalance(&plan(&tight, &members(2), before, &seen).1) <= 1.03);
    }

    #[test]
    fn two_hot_keys_on_one_task_dead_end() {
        // Two keys of 1,000 lie on task 0. Tasks 1 and 2 have 10 x 100 each. Moving either key
        // makes its new task as hot.
        let keys = [SliceKey(100), SliceKey(101)];
        let mut slices = vec![(0, 1), (100, 0), (101, 0), (102, 1)];
        slices.extend((1..96).map(|at: u64| (at * (u64::MAX / 96), 1 + (at % 2) as u32)));
        let held = slices.iter().map(|(start, id)| (SliceKey(*start), Holders::from(*id)));
        let held = Layout::from_runs(held.collect()).unwrap();
        let mut load = vec![(keys[0], 1_000), (keys[1], 1_000)];
        load.extend((1..96).map(|at| (SliceKey(at * (u64::MAX / 96) + 5), 21)));
        let config = DicerConfig { replicas_max: Some(1), ..DicerConfig::default() };
        let seen = Interval::new(load);
        let (_, loads) = plan(&config, &members(3), held, &seen);
        assert_eq!(loads[0], 2_000.0, "its source says so: nothing can be done");
        assert!(imbalance(&loads) > 1.5);
    }

    #[test]
    fn a_hot_key_has_its_own_slice_and_tasks_after_one_round() {
        let hot = SliceKey(77 * PART + 12_345);
        let mut load = even(10);
        load.push((hot, 10_240));
        let config = DicerConfig::default();
        let members = members(8);
        let seen = Interval::new(load);
        let (after, loads) = plan(&config, &members, first(&config, &members), &seen);
        let (slice, held) = after.get(hot);
        assert_eq!((slice.first(), slice.last()), (hot, hot));
        assert!(held.len() >= 4);
        assert!(imbalance(&loads) < 1.16, "{loads:?}");
    }

    #[test]
    fn halves_are_as_equal_as_they_can_be() {
        let whole = |tops: &[(u64, f64)], density| cut_of(0, u64::MAX, density, tops).unwrap();
        assert_eq!(whole(&[], 8.0), (1 << 63, 4.0));
        // The load is 6 before the key at 3/4, 5 at it and 2 after it: cut at the key.
        let key = 3 << 62;
        assert_eq!(whole(&[(key, 5.0)], 8.0), (key, 6.0));
        // The load is 2 before the key at 1/4, 5 at it and 6 after it: cut behind the key.
        let (at, left) = whole(&[(1 << 62, 5.0)], 8.0);
        assert_eq!((at, left.round()), ((1 << 62) + 1, 7.0));
        // All load is on two neighbours: cut between them.
        assert_eq!(whole(&[(7, 3.0), (8, 3.0)], 0.0), (8, 3.0));
        assert_eq!(cut_of(7, 8, 1.0, &[(8, 3.0)]).unwrap().0, 8);
        assert_eq!(cut_of(7, 7, 1.0, &[(7, 3.0)]), None);
        assert_eq!(cut_of(u64::MAX - 1, u64::MAX, 0.0, &[(u64::MAX, 1.0)]).unwrap().0, u64::MAX);
    }

    #[test]
    fn slices_stay_between_32_and_64_a_task() {
        let config = DicerConfig::default();
        assert_eq!(first(&config, &members(3)).count(), 128, "96, to the next power of two");
        let few = layout(&[(0, 0.0, &[0]), (128, 0.0, &[1])]);
        let seen = Interval::new(even(10));
        assert_eq!(plan(&config, &members(2), few, &seen).0.count(), 64);
        let many = layout::even(1_024, |at| Holders::from(at as u32 % 2));
        assert_eq!(plan(&config, &members(2), many, &seen).0.count(), 128);
    }

    #[test]
    fn a_rolling_restart_moves_every_key_about_once() {
        let seen = Interval::new(even(10));
        let mut policy = planned(Dicer::new(DicerConfig::default()));
        let mut tasks = members(9);
        let mut moved = 0.0;
        for step in 0..12_u32 {
            if let Some(slot) = step.checked_sub(2).filter(|slot| *slot < 9) {
                tasks.retain(|task| task.id != slot);
                tasks.push(FleetMember { id: 9 + slot, ..tasks[0] });
            }
            policy.observe(&round(&tasks, &seen));
            policy.plan(&round(&tasks, &seen));
            moved += policy.serve(&tasks, &seen).churn.load;
        }
        // The original has a bound of 1.05 here; a measured run with nine tasks gave .91.
        assert!((0.85..=1.05).contains(&moved), "{moved}");
    }

    #[test]
    fn the_silent_report_no_keys() {
        let key = SliceKey(5);
        let seen = Interval::new(vec![(key, 100), (SliceKey(PART), 1)]);
        let layout = layout(&[(0, 0.0, &[0]), (128, 0.0, &[1])]);
        let tops = |silent: &[u32]| {
            let round = PolicyRound { silent, ..round(&[], &seen) };
            top_keys(&layout, &round)
        };
        assert_eq!(tops(&[]), [(5, 100.0)], "1 in 101 is less than 5 % of its slice");
        assert_eq!(tops(&[0]), []);
    }

    #[test]
    fn odd_loads_and_fleets_are_planned_for() {
        let one = Interval::new(vec![(SliceKey(u64::MAX), 1_000_000)]);
        let ends = Interval::new(vec![(SliceKey(0), 1), (SliceKey(u64::MAX), u64::MAX / 2)]);
        let none = Interval::default();
        let mut policy = planned(Dicer::new(DicerConfig::default()));
        let mut seen = None;
        for (count, next) in [(1, &one), (5, &ends), (70, &none), (70, &one), (2, &one), (2, &none)]
        {
            let members = members(count);
            let silent: Vec<u32> = (0..count / 3).collect();
            let round = PolicyRound { members: &members, seen, silent: &silent, next, interval: 0 };
            policy.observe(&round);
            policy.plan(&round);
            assert_eq!(policy.serve(&members, next).unserved, 0.0, "{count} tasks");
            seen = Some(next);
        }
    }
}
