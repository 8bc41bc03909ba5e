//! The assignment after the edits so far: the one place that all phases read and write.
//!
//! A round without problems costs one pass over the slices. Anything else a phase needs (holders by
//! pressure, the parts of a holder) is computed on first use.

mod holders;
mod slices;
mod replicas;
mod fixed;
mod part_load;
mod scan;
mod meter;
mod budget;
mod placement;
mod planned_moves;

use crate::balance::plan::{Edit, Plan, Reason, SLICES_MAX};
use crate::balance::planner::band::PressureLimits;
use crate::balance::planner::draft::budget::ChurnBudget;
use crate::balance::planner::draft::fixed::FixedParts;
use crate::balance::planner::draft::holders::{Holder, Holders};
use crate::balance::planner::draft::meter::{LoadMeter, Meters};
use crate::balance::planner::draft::part_load::LoadTotals;
use crate::balance::planner::draft::planned_moves::{EditLog, PlannedMoves};
use crate::balance::planner::draft::replicas::PartReplicas;
use crate::balance::planner::draft::scan::SliceScan;
use crate::balance::planner::draft::slices::PartSlices;
use crate::balance::planner::ids::{HolderId, LOAD, MeterId, PartId};
use crate::balance::planner::proportion::{part_share, scale, space_of};
use crate::balance::planner::round::Round;
use crate::balance::planner::tuning::Tuning;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::slice::Slice;
use crate::model::spec::Ratio;

/// The assignment as it would be after the edits so far. Its slices are called *parts*, and its
/// tasks *holders*.
///
/// Phases read the fields. Only the methods `cut`, `shift`, `assign` and `merge` change the
/// assignment.
pub(super) struct Draft<'a> {
    pub(super) round: &'a Round,
    pub(super) tuning: &'a Tuning,
    /// The tasks.
    pub(super) holders: Holders<'a>,
    /// The keys of each part.
    pub(super) slices: PartSlices<'a>,
    /// The holders of each part.
    pub(super) replicas: PartReplicas,
    /// Parts that must stay where they are.
    pub(super) fixed: FixedParts,
    /// Parts that need more holders, or another one: they have too few, or one that is leaving.
    pub(super) vacant: Vec<PartId>,
    /// Parts with several holders, or heavy enough for more.
    pub(super) heavy: Vec<PartId>,
    /// The load of parts and holders, and its limits. The job's load comes first, then other
    /// metrics.
    pub(super) meters: Meters,
    /// The load of the whole job.
    totals: LoadTotals,
    /// The load that may still move to even it out.
    pub(super) budget: ChurnBudget,
    pub(super) spike_wait: SpikeWait,
    /// All edits, each move with its reason.
    log: EditLog,
}

/// The wait before excess load is moved, in case it is only a spike.
#[derive(Clone, Copy, Default)]
pub(super) struct SpikeWait {
    /// Whether load is not evened out, because the excess is new.
    pub(super) waits: bool,
    /// For how many later rounds excess load would be tolerated.
    pub(super) rounds_left: u32,
}

/// The beginning and the end of a round.
impl<'a> Draft<'a> {
    pub(super) fn new(round: &'a Round, tuning: &'a Tuning) -> Self {
        debug_assert_consistent(round);

        let slices = PartSlices::new(&round.assignment.slices);
        let totals = LoadTotals::new(round, tuning);
        let mut holders = Holders::new(round);
        let capacity = holders.capacities(round);
        let mean = scale(totals.weight(), 1_000, capacity.iter().sum());
        let budget = ChurnBudget::new(round, totals.load, mean, capacity.len());

        // In a job that allows only one replica, no slice is heavy enough for a second.
        let heavy_above = match round.policy.spec.replicas.max {
            1 => u64::MAX,
            _ => tuning.split_above.of(mean),
        };
        let scan = SliceScan::new(round, &holders, &totals, heavy_above);
        holders.begin(&scan.held, &capacity);

        let limits =
            PressureLimits::of_load(round, tuning, holders.serving_count(), budget.is_free, mean);
        let held = scan.held.iter().map(|tally| tally.weight).collect();
        let main = LoadMeter::new(limits, scan.weights, held, capacity.clone());
        let metric = |metric| LoadMeter::of_metric(metric, tuning, &scan.replicas, &capacity);
        let meters = Meters::new(main, round.metrics.iter().map(metric));

        let mut draft = Self {
            round,
            tuning,
            holders,
            slices,
            replicas: scan.replicas,
            fixed: FixedParts::new(round.moving_parts()),
            vacant: scan.vacant,
            heavy: scan.heavy,
            meters,
            totals,
            budget,
            spike_wait: SpikeWait::default(),
            log: EditLog::default(),
        };
        draft.vacant.retain(|part| !draft.fixed.is_moving(*part));
        draft.count_recent_moves();
        draft.count_hand_offs();
        draft
    }

    /// Counts recently moved slices at their former holders too. Callers may still ask for them
    /// there, and the plan cannot move that load away.
    fn count_recent_moves(&mut self) {
        if self.budget.is_free {
            return;
        }
        for recent in &self.round.ongoing.recent_moves {
            let Some(from) = self.holders.find(recent.from) else { continue };
            let part = PartId::at(self.round.assignment.slices.index_of(recent.slice.first()));
            if self.slices.of(part) == recent.slice && !self.replicas.has(part, from) {
                let share = self.share(LOAD, part);
                self.meters[LOAD].add(from, share);
            }
        }
    }

    /// Counts slices in a hand-off as given to their next holder, whichever round began the
    /// hand-off.
    fn count_hand_offs(&mut self) {
        for part in self.round.moving_parts() {
            let share = self.share(LOAD, part);
            self.replicas.of(part).iter().for_each(|to| self.budget.give(*to, share));
        }
    }

    /// Turns the difference between the assignment and the draft into a plan.
    pub(super) fn into_plan(mut self) -> Plan {
        let log = std::mem::take(&mut self.log);
        let mut edits = log.splits;
        edits.reserve(log.moves.len() + log.merges.len());
        PlannedMoves::append(&self, log.moves, &mut edits);
        edits.extend(log.merges);
        Plan {
            base: self.round.assignment.generation,
            edits,
            imbalance: (
                self.imbalance(|holder| holder.start),
                self.imbalance(|holder| holder.load),
            ),
            total: Load::from_milli(self.totals.load),
            patience: self.spike_wait.rounds_left,
        }
    }

    /// Returns the highest load relative to capacity among the serving tasks, as a ratio of the
    /// mean.
    fn imbalance(&self, load: impl Fn(&Holder) -> u64) -> Ratio {
        let meter = &self.meters[LOAD];
        let serving = || self.holders.all().filter(|holder| self.holders[*holder].serving);
        let load = |holder: HolderId| load(&self.holders[holder]);
        let ordinary = |holder| scale(load(holder), 1_000, meter.weight_at(holder, 1_000));
        let max = serving().map(ordinary).max().unwrap_or(0);
        let mean = scale(serving().map(load).sum(), 1_000, meter.capacity());
        if mean == 0 {
            return Ratio::from_millionths(1_000_000);
        }
        Ratio::from_millionths(u32::try_from(scale(max, 1_000_000, mean)).unwrap_or(u32::MAX))
    }
}

/// Edits.
impl Draft<'_> {
    /// Returns the number of parts up to which phases may cut.
    pub(super) fn parts_max(&self) -> usize {
        (self.tuning.slices_max as usize * self.holders.serving_count()).min(SLICES_MAX)
    }

    /// Cuts a part before `at`, with a load of `low` below. Other metrics are assumed to lie
    /// evenly. Returns the upper part, or `None` if one side would be empty.
    pub(super) fn cut(&mut self, part: PartId, at: SliceKey, low: u64) -> Option<PartId> {
        if self.fixed.is_moving(part) {
            return None;
        }

        let whole = self.slices.of(part);
        let (lower, upper) = whole.split_at(at)?;
        let load = self.load(part);
        let low = low.min(load);

        let holders = self.replicas.of(part).to_vec();
        let weights =
            [low + self.totals.reserve_on(lower), load - low + self.totals.reserve_on(upper)];
        self.meters[LOAD].cut(part, weights, &holders);
        for meter in self.meters.iter_mut().skip(1) {
            let weight = meter.weight(part);
            let below = part_share(weight, lower, whole);
            meter.cut(part, [below, weight - below], &holders);
        }

        self.replicas.push(holders);
        let new = self.slices.cut(part, [lower, upper]);
        self.fixed.copy(part, new);
        self.log.splits.push(Edit::Split { at, low: Load::from_milli(low) });

        // If the part has moved in this round, the new piece has moved with it, for the same
        // reason.
        if self.has_moved(part) {
            self.log.copy_moves(part, new);
        }
        Some(new)
    }

    /// Cuts a part in the middle, assuming that its load lies evenly. Returns `None` for a single
    /// key.
    pub(crate) fn halve(&mut self, part: PartId) -> Option<PartId> {
        let middle = self.slices.of(part).middle()?;
        let load = self.load(part);
        self.cut(part, middle, load / 2)
    }

    /// Moves a replica. Adds one if `from` is `None`, and removes one if `to` is `None`.
    pub(super) fn shift(
        &mut self,
        part: PartId,
        from: Option<HolderId>,
        to: Option<HolderId>,
        reason: Reason,
    ) {
        debug_assert!(!self.fixed.is_moving(part), "a part in a hand-off stays");
        debug_assert!(from.is_none_or(|from| self.replicas.has(part, from)), "the giver has it");
        debug_assert!(to.is_none_or(|to| !self.replicas.has(part, to)), "the taker lacks it");

        self.log.shift(part, to, reason);
        if let (Some(from), Some(to)) = (from, to) {
            self.replace(part, from, to);
        } else {
            let old = self.replicas.of(part).iter().copied();
            let new = old.filter(|holder| Some(*holder) != from).chain(to).collect();
            self.put(part, new);
        }

        // Only these two are reordered by key space. The share of the other replicas changes too
        // little to matter.
        from.into_iter().chain(to).for_each(|holder| self.holders.update_order(holder));
    }

    /// Moves a part to even out load, and charges the budget.
    pub(crate) fn even_out(&mut self, part: PartId, from: HolderId, to: HolderId, reason: Reason) {
        let moved = self.price(part);
        self.budget.spend(moved);
        self.budget.give(to, moved);
        self.shift(part, Some(from), Some(to), reason);
    }

    /// Returns how much of the budget a part's move spends.
    pub(super) fn price(&self, part: PartId) -> u64 {
        self.share(self.budget.meter, part)
    }

    /// Begins a budget in the units of a metric, for a round with too few requests to judge the
    /// load.
    pub(super) fn budget_by(&mut self, meter: MeterId) {
        let total = self.holders.all().map(|holder| self.meters[meter].held(holder)).sum();
        let amounts = [total, self.meters[meter].limits.mean];
        self.budget = ChurnBudget::of_metric(self.round, meter, amounts, self.holders.count());
    }

    /// Makes `to` the only holders of a part, all for the same reason.
    pub(super) fn assign(&mut self, part: PartId, to: Vec<HolderId>, reason: Reason) {
        let mut old = self.replicas.of(part).to_vec();
        old.sort_unstable();
        for holder in to.iter().filter(|holder| old.binary_search(holder).is_err()) {
            self.log.shift(part, Some(*holder), reason);
        }
        if to.len() < old.len() {
            self.log.shift(part, None, reason);
        }
        self.put(part, to);
    }

    fn replace(&mut self, part: PartId, from: HolderId, to: HolderId) {
        let replicas = self.replicas.of(part).len() as u64;
        for meter in self.meters.iter_mut() {
            let share = meter.weight(part) / replicas;
            meter.take(from, share);
            meter.add(to, share);
        }

        let load = self.load(part) / replicas;
        let space = space_of(self.slices.of(part)) / replicas;
        self.holders.take(from, load, space);
        self.holders.add(to, load, space);
        self.replicas.replace(part, from, to);
    }

    fn put(&mut self, part: PartId, new: Vec<HolderId>) {
        let old = self.replicas.of(part);
        self.meters.iter_mut().for_each(|meter| meter.reassign(part, old, &new));

        let load = self.load(part);
        let space = space_of(self.slices.of(part));
        for holder in old {
            self.holders.take(*holder, load / old.len() as u64, space / old.len() as u64);
        }
        for holder in &new {
            self.holders.add(*holder, load / new.len() as u64, space / new.len() as u64);
        }
        self.replicas.set(part, new);
    }

    /// Merges the parts from `first` to `last`. This must come last, because it leaves the draft's
    /// parts as they are.
    pub(super) fn merge(&mut self, first: SliceKey, last: SliceKey) {
        let whole = Slice::new(first, last).expect("parts are in key order");
        self.log.merges.push(Edit::Merge(whole));
    }
}

/// Checks that the lists of a round fit its assignment, and are sorted where phases rely on that.
fn debug_assert_consistent(round: &Round) {
    let is_complete = |values: usize| values == round.assignment.slices.count();
    debug_assert!(is_complete(round.loads.len()), "a round has one load a slice");
    debug_assert!(
        round.usual.is_empty() || is_complete(round.usual.len()),
        "usual loads are complete"
    );
    debug_assert!(round.costs.is_empty() || is_complete(round.costs.len()), "costs are complete");
    debug_assert!(
        round.metrics.iter().all(|it| is_complete(it.loads.len())),
        "metrics are complete"
    );
    debug_assert!(round.hot.is_sorted_by_key(|hot| hot.key), "hot keys are in order");
    debug_assert!(round.ongoing.returns.is_sorted(), "returned slices are in order");
}
