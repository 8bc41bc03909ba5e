//! Applies the results of a balancing round to a job: its plan, and the loads of its slices.

use std::sync::Arc;

use crate::balance::plan::{self, Move, Plan, SLICES_MAX};
use crate::log::state::job::{Churn, Job};
use crate::log::state::{Applied, ApplyResult, CommandError, CommandReply};
use crate::model::assignment::SliceAssignment;
use crate::model::generation::Generation;
use crate::model::load::Load;
use crate::model::origin::EntryOrigin;
use crate::model::slice::union;
use crate::model::spec::Consistency;

impl Job {
    pub(super) fn apply_plan(
        &mut self,
        plan: &Plan,
        hold_off: bool,
        origin: Option<&EntryOrigin>,
    ) -> Applied {
        self.check_generation(plan.base)?;
        let mut takes =
            plan.moves().filter_map(|slice_move| Some((slice_move.slice, slice_move.to?)));
        if let Some((slice, session)) = takes.find(|(_, session)| !self.may_take(*session)) {
            return Err(CommandError::BadTaker(slice, session));
        }
        if hold_off
            && self.spec.consistency == Consistency::Exclusive
            && plan.moves().any(|slice_move| slice_move.to.is_some())
        {
            return Err(CommandError::HoldOff(self.spec.name.clone()));
        }

        let generation = plan.base.next();
        let hands_over =
            |slice_move: &Move, assigned: &SliceAssignment| self.hands_over(slice_move, assigned);
        let (slices, touched) =
            plan::apply(&plan.edits, &self.assignment.slices, generation, &hands_over)?;
        if slices.count() > SLICES_MAX {
            return Err(CommandError::Limit { what: "slices of a job", max: SLICES_MAX });
        }

        self.churn.add(plan);
        let before = &self.assignment;
        Arc::make_mut(&mut self.history).record(
            plan,
            generation,
            origin,
            |session| Some(before.tasks.get(&session)?.info.name.clone()),
            |slice| !before.get(slice.first()).1.replicas.as_slice().is_empty(),
        );

        // Without overlap, so that each slice is in the delta only once.
        let touched = union(touched);
        self.reserved.retain(|_, reserved| reserved.release(&touched));
        let changed = touched.into_iter().flat_map(|range| slices.touching(range));
        let changed = changed.map(|(slice, assigned)| (slice, assigned.clone())).collect();
        let delta = self.advance_generation(vec![], changed);
        debug_assert_eq!(self.assignment.slices, slices, "a delta leads where the edits lead");
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
    }

    pub(super) fn store_loads(&mut self, base: Generation, loads: &[Load]) -> Applied {
        self.check_generation(base)?;
        let expected = self.assignment.slices.count();
        if loads.len() != expected {
            return Err(CommandError::LoadCount { expected, found: loads.len() });
        }
        let assignment = Arc::make_mut(&mut self.assignment);
        for (assigned, load) in assignment.slices.values_mut().zip(loads) {
            assigned.load = *load;
        }
        Ok(CommandReply::Done.into())
    }

    pub(super) fn check_generation(&self, base: Generation) -> Result<(), CommandError> {
        let newest = self.assignment.generation;
        if base == newest {
            Ok(())
        } else {
            Err(CommandError::Stale { job: self.spec.name.clone(), base, newest })
        }
    }

    /// Returns true if a move begins a hand-off, because the owner must let go first or the next
    /// task must prepare.
    pub(super) fn hands_over(&self, slice_move: &Move, assigned: &SliceAssignment) -> bool {
        let Some(to) = slice_move.to.and_then(|to| self.task(to).ok()) else { return false };
        match self.spec.consistency {
            Consistency::Exclusive => slice_move.from.is_some(),
            Consistency::Affinity => {
                let is_served = !assigned.replicas.as_slice().is_empty();
                to.info.prepares && is_served && !self.spec.prepare_within.is_zero()
            }
        }
    }
}

impl Churn {
    pub(super) fn add(&mut self, plan: &Plan) {
        self.moves += plan.moves().count() as u64;
        let keys: u128 = plan
            .moves()
            .filter(|slice_move| slice_move.to.is_some())
            .map(|slice_move| slice_move.slice.width())
            .sum();
        // In millionths of 2^64 keys.
        self.keys += (((keys >> 24) * 1_000_000) >> 40) as u64;
        let total = u128::from(plan.total.milli()).max(1);
        self.load += (u128::from(plan.moved().milli()) * 1_000_000 / total) as u64;
    }
}
