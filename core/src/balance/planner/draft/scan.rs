//! The one pass over all slices that each round begins with.

use crate::balance::planner::draft::holders::{Holders, PartTally};
use crate::balance::planner::draft::part_load::LoadTotals;
use crate::balance::planner::draft::replicas::PartReplicas;
use crate::balance::planner::ids::{HolderId, PartId};
use crate::balance::planner::proportion::space_of;
use crate::balance::planner::round::Round;

/// What the pass finds.
pub(super) struct SliceScan {
    pub(super) replicas: PartReplicas,
    /// The weight of each part: its load with the reserve.
    pub(super) weights: Vec<u64>,
    /// What each holder has.
    pub(super) held: Vec<PartTally>,
    /// Parts with fewer holders than the spec asks for, or with a holder that is leaving.
    pub(super) vacant: Vec<PartId>,
    /// Parts with several holders, or heavy enough for more.
    pub(super) heavy: Vec<PartId>,
}

impl SliceScan {
    /// Goes over all slices, to find their holders, their weights, and the parts that need a closer
    /// look. A part is heavy above a weight of `heavy_above`.
    pub(super) fn new(
        round: &Round,
        holders: &Holders<'_>,
        totals: &LoadTotals,
        heavy_above: u64,
    ) -> Self {
        let count = round.loads.len();
        let wanted = (round.policy.spec.replicas.min as usize).min(holders.serving_count()).max(1);
        let leaving: Vec<bool> = holders.iter().map(|holder| !holder.serving).collect();
        let some_leave = leaving.contains(&true);
        let leaves = |holder: HolderId| some_leave && leaving[holder.index()];
        let mut scan = Self {
            replicas: PartReplicas::new(count, leaving.len()),
            weights: Vec::with_capacity(count),
            held: vec![PartTally::default(); leaving.len()],
            vacant: Vec::new(),
            heavy: Vec::new(),
        };
        let slices = round.assignment.slices.iter().zip(&round.loads);
        for (part, ((slice, assigned), load)) in slices.enumerate() {
            let load = load.milli();
            let weight = load + totals.reserve_on(slice);
            let tally = PartTally { parts: 1, weight, load, space: space_of(slice) };
            scan.weights.push(weight);
            let replicas = assigned.replicas.as_slice();
            let (is_vacant, is_shared) = if let [one] = replicas
                && let Some(holder) = holders.find(one.session)
            {
                scan.held[holder.index()].add(tally);
                scan.replicas.push_one(holder);
                (wanted > 1 || leaves(holder), false)
            } else {
                let found = replicas.iter().filter_map(|replica| holders.find(replica.session));
                let group: Vec<HolderId> = found.collect();
                let flags = (
                    group.len() < wanted || group.iter().any(|holder| leaves(*holder)),
                    !group.is_empty(),
                );
                scan.add_shared(group, tally);
                flags
            };
            if is_vacant {
                scan.vacant.push(PartId::at(part));
            }
            if is_shared || weight > heavy_above {
                scan.heavy.push(PartId::at(part));
            }
        }
        scan
    }

    /// Adds a part that several holders share, or none.
    fn add_shared(&mut self, holders: Vec<HolderId>, tally: PartTally) {
        let PartTally { parts, weight, load, space } = tally;
        let each = holders.len().max(1) as u64;
        let share =
            PartTally { parts, weight: weight / each, load: load / each, space: space / each };
        holders.iter().for_each(|holder| self.held[holder.index()].add(share));
        self.replicas.push(holders);
    }
}
