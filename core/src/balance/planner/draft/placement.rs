//! Where a part may go.

use crate::balance::planner::band::PressureLimits;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::draft::meter::LoadMeter;
use crate::balance::planner::ids::{HolderId, LOAD, MeterId, PartId};

impl Draft<'_> {
    /// Returns true if the spec lets a holder have a part: the part's home and the spread of its
    /// replicas allow it.
    pub(crate) fn may_hold(
        &self,
        part: PartId,
        holder: HolderId,
        instead_of: Option<HolderId>,
    ) -> bool {
        if self.home_of(part).is_some_and(|region| !self.holders.is_in(holder, region)) {
            return false;
        }
        let others = self.replicas.of(part).iter().copied();
        self.holders.stay_spread(holder, others.filter(|other| Some(*other) != instead_of))
    }

    /// Returns true if a holder lacks a part and may have it.
    pub(crate) fn may_take(
        &self,
        part: PartId,
        holder: HolderId,
        instead_of: Option<HolderId>,
    ) -> bool {
        !self.replicas.has(part, holder) && self.may_hold(part, holder, instead_of)
    }

    /// Returns true if a holder stays within the band of each metric besides the load when it takes
    /// a part.
    pub(crate) fn other_metrics_allow(&self, part: PartId, holder: HolderId) -> bool {
        self.meters.metrics().all(|meter| {
            let limit = self.meters[meter].limits.ceiling;
            self.share(meter, part) <= self.meters[meter].headroom(holder, limit)
        })
    }

    /// Returns the home region of a part.
    fn home_of(&self, part: PartId) -> Option<&str> {
        let homes = &self.round.policy.spec.homes;
        if homes.is_empty() {
            return None;
        }
        let first = self.slices.of(part).first();
        let home = homes.get(homes.partition_point(|home| home.slice.last() < first))?;
        home.slice.contains(first).then_some(&home.region)
    }

    /// Finds the least loaded holder that may have a part, lacks it, and has room for it below a
    /// pressure.
    pub(crate) fn find_taker(
        &mut self,
        meter: MeterId,
        part: PartId,
        from: Option<HolderId>,
        below: impl Fn(&PressureLimits) -> u64,
    ) -> Option<HolderId> {
        let replicas = (self.replicas.of(part).len() + usize::from(from.is_none())).max(1) as u64;
        // The weight of the part on a meter, and the pressure below which the taker must stay.
        let need = |meter: &LoadMeter| (meter.weight(part) / replicas, below(&meter.limits));
        self.meters[meter].sort();
        let main = &self.meters[meter];
        let (weight, limit) = need(main);
        let moved = self.meters[self.budget.meter].weight(part) / replicas;
        let others = || self.meters.iter().skip(self.round.lacks_load().into());
        let has_headroom = |holder: HolderId| {
            let fits = |meter: &LoadMeter| {
                let (weight, limit) = need(meter);
                weight <= meter.headroom(holder, limit)
            };
            weight <= main.headroom(holder, limit)
                && (self.meters.metrics().next().is_none() || others().all(fits))
                && self.budget.may_give(holder, moved)
        };
        let mut refusals = 0;
        for (pressure, holder) in main.ordered() {
            // Holders come in order of pressure, so none after this has room. A few may be refused
            // only because they are small.
            if pressure >= limit || refusals > REFUSALS_MAX {
                return None;
            }
            if !has_headroom(holder) {
                refusals += 1;
            } else if self.may_take(part, holder, from) {
                return Some(holder);
            }
        }
        None
    }

    /// Returns the holder that had a part before it crashed, if it is back.
    pub(crate) fn returned(&self, part: PartId) -> Option<HolderId> {
        let returns = &self.round.ongoing.returns;
        let first = self.slices.of(part).first();
        let at = returns.partition_point(|(slice, _)| slice.last() < first);
        let (_, session) = returns.get(at).filter(|(slice, _)| slice.contains(first))?;
        self.holders.find(*session).filter(|holder| self.meters[LOAD].takes(*holder))
    }
}

/// How many holders may lack room before the search ends. With tasks of equal size, one refusal is
/// enough.
const REFUSALS_MAX: u32 = 16;
