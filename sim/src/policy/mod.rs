//! The competing policies and their interface: each sees the load of the last interval and is
//! judged on the next.
//!
//! Most policies are planners: they only make layouts, and `PlannerPolicy` does the rest. A policy
//! that decides request by request, such as a ring with bounded loads, implements `CompetingPolicy`
//! itself.

pub mod static_split;
mod draft_layout;
pub mod slicer;
pub mod dicer;
pub mod ring;
pub mod bounded_ring;
pub mod spill;
pub mod mandoline;

use crate::fleet::FleetMember;
use crate::interval::Interval;
use crate::layout::{self, Layout, LayoutChurn};

/// The input of a plan.
#[derive(Clone, Copy, Debug)]
pub struct PolicyRound<'a> {
    /// The tasks of the coming interval, sorted by id. Never empty.
    pub members: &'a [FleetMember],
    /// The load of the last interval; `None` in the first.
    pub previous: Option<&'a Interval>,
    /// Tasks with a missing or late report of that interval, sorted. `layout::update_loads` leaves
    /// them out.
    pub silent: &'a [u32],
    /// The load of the coming interval. Only the clairvoyant policy may read it.
    pub next: &'a Interval,
    /// The number of the interval, from 0.
    pub interval: usize,
}

/// A planner makes layouts. Each interval calls `observe`, `plan` and `layout`, in this order.
pub trait Planner: Send {
    /// Returns the name of the policy in the output.
    fn name(&self) -> String;

    /// Reads the reports of the last interval: slice loads and hot keys. This does not count as
    /// planning time, because tasks would do it.
    fn observe(&mut self, round: &PolicyRound<'_>) {
        let _ = round;
    }

    /// Makes the plan. This time is measured.
    fn plan(&mut self, round: &PolicyRound<'_>);

    /// Returns the new layout. Load on slices without a living task goes unserved.
    fn layout(&self) -> Layout;
}

/// The result of one interval.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct IntervalResult {
    /// The load of each task, in the order of the members.
    pub loads: Vec<f64>,
    /// The load and keys that moved since the interval before; nothing in the first.
    pub churn: LayoutChurn,
    /// The share of the load without a task.
    pub unserved: f64,
}

/// A policy in a contest. Each interval calls `observe`, `plan` and `serve`, in this order.
pub trait CompetingPolicy: Send {
    /// Returns the name of the policy in the output.
    fn name(&self) -> String;

    /// Reads the reports of the last interval. This time is not measured.
    fn observe(&mut self, round: &PolicyRound<'_>) {
        let _ = round;
    }

    /// Makes the decisions before the interval. This time is measured.
    fn plan(&mut self, round: &PolicyRound<'_>);

    /// Serves the interval.
    fn serve(&mut self, members: &[FleetMember], interval: &Interval) -> IntervalResult;

    /// Returns the number of slices, or of the nearest equivalent, such as virtual nodes.
    fn slices(&self) -> usize;
}

/// A planner as a competing policy.
#[derive(Debug)]
pub struct PlannerPolicy<P> {
    planner: P,
    /// The layout of the last interval.
    layout: Option<Layout>,
}

/// Makes a competing policy of a planner.
pub fn planned(planner: impl Planner + 'static) -> Box<dyn CompetingPolicy> {
    Box::new(PlannerPolicy::new(planner))
}

impl<P> PlannerPolicy<P> {
    pub(crate) const fn new(planner: P) -> Self {
        Self { planner, layout: None }
    }

    pub(crate) const fn planner(&self) -> &P {
        &self.planner
    }

    /// Returns the layout of the interval that was served last.
    pub(crate) const fn served_layout(&self) -> Option<&Layout> {
        self.layout.as_ref()
    }
}

impl<P: Planner> CompetingPolicy for PlannerPolicy<P> {
    fn name(&self) -> String {
        self.planner.name()
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        self.planner.observe(round);
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        self.planner.plan(round);
    }

    fn serve(&mut self, members: &[FleetMember], interval: &Interval) -> IntervalResult {
        let current = self.planner.layout();
        let (loads, unserved) = layout::task_loads(&current, interval, members);
        let before = self.layout.as_ref();
        let churn =
            before.map(|before| layout::churn(before, &current, interval)).unwrap_or_default();
        self.layout = Some(current);
        IntervalResult { loads, churn, unserved: unserved / interval.total().max(1) as f64 }
    }

    fn slices(&self) -> usize {
        self.layout.as_ref().map_or(0, Layout::count)
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;
    use crate::layout::Holders;

    /// Gives all keys to the task whose id is the number of the interval.
    struct Turns(u32);

    impl Planner for Turns {
        fn name(&self) -> String {
            "turns".to_owned()
        }

        fn plan(&mut self, round: &PolicyRound<'_>) {
            self.0 = round.interval as u32;
        }

        fn layout(&self) -> Layout {
            layout::even(1, |_| Holders::from(self.0))
        }
    }

    #[test]
    fn a_plan_is_judged_on_the_interval_it_was_made_for_and_against_the_plan_before() {
        let member = |id| FleetMember { id, capacity: 1_000, revision: 0 };
        let members = [member(0), member(1)];
        let interval = Interval::new(vec![(SliceKey(5), 8)]);
        let mut policy = planned(Turns(9));
        let mut serve = |number| {
            let previous = None;
            let silent = &[][..];
            policy.plan(&PolicyRound {
                members: &members,
                previous,
                silent,
                next: &interval,
                interval: number,
            });
            policy.serve(&members, &interval)
        };
        assert_eq!(serve(0), IntervalResult { loads: vec![8.0, 0.0], ..IntervalResult::default() });
        let churn = LayoutChurn { load: 1.0, keys: 1.0, moves: 1 };
        assert_eq!(serve(1), IntervalResult { loads: vec![0.0, 8.0], churn, unserved: 0.0 });
        assert_eq!(serve(2), IntervalResult { loads: vec![0.0, 0.0], churn, unserved: 1.0 });
    }
}
