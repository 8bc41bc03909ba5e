//! The load of the job and of its parts, and what it costs to move a part.

use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{LOAD, MeterId, PartId};
use crate::balance::planner::proportion::{even_share, part_share, scale};
use crate::balance::planner::round::Round;
use crate::balance::planner::tuning::Tuning;
use crate::model::load::Load;
use crate::model::slice::Slice;

/// Sums over all slices of a round.
pub(super) struct LoadTotals {
    /// The forecast load.
    pub(super) load: u64,
    /// The load that is assumed to lie evenly over all keys.
    reserve: u64,
    /// The long-run load that is assumed to lie evenly over all keys.
    usual_reserve: u64,
    /// The cost of moving the whole key space, in load.
    space_cost: u64,
    /// The cost of moving all slices, or zero if the application reports none.
    pub(super) move_costs: u64,
    /// The sockets that moves of all slices would close.
    sockets: u64,
}

impl LoadTotals {
    /// Adds up the slices.
    pub(super) fn new(round: &Round, tuning: &Tuning) -> Self {
        let sum = |loads: &[Load]| loads.iter().map(|load| load.milli()).sum();
        let load = sum(&round.loads);
        let reserve = match load {
            0 => 1 << 40, // any even load will do while nothing was measured
            _ => tuning.reserve.of(load).max(1),
        };
        Self {
            load,
            reserve,
            usual_reserve: tuning.reserve.of(sum(&round.usual)),
            space_cost: tuning.space_costs.of(load + reserve),
            move_costs: round.costs.iter().sum(),
            sockets: round.sockets.iter().sum(),
        }
    }

    /// Returns the load with the reserve.
    pub(super) const fn weight(&self) -> u64 {
        self.load + self.reserve
    }

    /// Returns the reserve on a slice.
    pub(super) fn reserve_on(&self, slice: Slice) -> u64 {
        even_share(self.reserve, slice)
    }

    /// Returns the reserve on a slice in the long run.
    pub(super) fn usual_reserve_on(&self, slice: Slice) -> u64 {
        even_share(self.usual_reserve, slice)
    }
}

impl Draft<'_> {
    /// Returns the weight that a part adds to each of its holders.
    #[inline]
    pub(crate) fn share(&self, meter: MeterId, part: PartId) -> u64 {
        self.replicas.share(part, self.meters[meter].weight(part))
    }

    /// Returns the load of a part, without the reserve.
    pub(crate) fn load(&self, part: PartId) -> u64 {
        let reserve = self.totals.reserve_on(self.slices.of(part));
        self.meters[LOAD].weight(part).saturating_sub(reserve)
    }

    /// Returns the weight of a part in the long run.
    pub(crate) fn usual(&self, part: PartId) -> u64 {
        let weight = self.meters[LOAD].weight(part);
        let origin = self.slices.origin(part).index();
        let Some(usual) = self.round.usual.get(origin) else { return weight };
        if self.slices.is_whole(part) {
            return usual.milli();
        }
        scale(weight, usual.milli(), self.round.loads[origin].milli())
    }

    /// Returns true if a part has no load, and in the long run less than the reserve assumes
    /// everywhere.
    pub(crate) fn is_cold(&self, part: PartId) -> bool {
        // The forecast settles this for most parts, and is cheaper to read than their slices.
        let is_loaded = self.round.loads.get(part.index()).is_some_and(|load| load.milli() > 0);
        if (is_loaded && self.slices.is_whole(part)) || self.load(part) > 0 {
            return false;
        }
        let origin = self.slices.origin(part).index();
        let Some(usual) = self.round.usual.get(origin) else { return true };
        let whole = self.round.assignment.slices.slice_at(origin);
        usual.milli() <= self.totals.usual_reserve_on(whole)
    }

    /// Returns the cost of moving a replica of a part, in load. It is the moved load plus the
    /// average load of as much key space. So narrow hot slices and wide cold slices are not moved
    /// around needlessly. A move that closes sockets costs their share of the job's load on top.
    ///
    /// If the application reports move costs, the cost is the part's share of them instead. The
    /// cost of a cut slice is divided by key space, as later rounds do until a new report arrives.
    #[inline]
    fn cost(&self, part: PartId, slice: Slice) -> u64 {
        if self.totals.move_costs > 0
            && let origin = self.slices.origin(part).index()
            && let Some(cost) = self.round.costs.get(origin)
        {
            // Scaling comes first, so that the pieces of a small cost are not rounded to zero.
            let cost = scale(self.totals.weight(), *cost, self.totals.move_costs);
            return part_share(cost, slice, self.round.assignment.slices.slice_at(origin));
        }
        let space = even_share(self.totals.space_cost, slice);
        let sockets = match self.totals.sockets {
            0 => 0,
            all => scale(self.totals.weight(), self.sockets(part), all),
        };
        self.share(LOAD, part) + self.replicas.share(part, space + sockets)
    }

    /// Returns the sockets that a move of a part would close. The sockets of a cut slice are
    /// divided in proportion to its load.
    pub(crate) fn sockets(&self, part: PartId) -> u64 {
        let origin = self.slices.origin(part).index();
        let Some(sockets) = self.round.sockets.get(origin) else { return 0 };
        if self.slices.is_whole(part) {
            *sockets
        } else {
            scale(*sockets, self.load(part), self.round.loads[origin].milli().max(1))
        }
    }

    /// Returns each part with its score: the relief of its move relative to the cost. Among equals
    /// the larger move wins: each halving of relief costs a tenth (a power of 0.15).
    pub(crate) fn scores(
        &self,
        meter: MeterId,
        parts: &[PartId],
        excess: u64,
    ) -> impl Iterator<Item = (PartId, u64)> {
        // The slices lie all over memory. In a loop that does nothing else, the processor fetches
        // many at once.
        let slices: Vec<Slice> = parts.iter().map(|part| self.slices.of(*part)).collect();
        parts.iter().zip(slices).map(move |(&part, slice)| {
            let relief = self.share(meter, part).min(excess);
            let relief_per_cost = scale(relief, 1_000_000, self.cost(part, slice).max(1));
            let halvings = (excess / relief.max(1)).checked_ilog2().unwrap_or(0);
            let size_factor = 1_000_u64.saturating_sub(104 * u64::from(halvings)).max(100);
            (part, scale(relief_per_cost, size_factor, 1_000))
        })
    }
}
