//! The input of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::balance::planner::ids::PartId;
use crate::balance::quarantine::Quarantine;
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::report::HotKey;
use crate::model::slice::Slice;
use crate::model::spec::{JobSpec, Pin, Ratio};
use crate::model::task::SessionId;
use crate::model::time::Time;

/// A job's spec, with the operator's pins, freezes and quarantines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalancePolicy {
    /// The spec.
    pub spec: JobSpec,
    /// Keys pinned to a task by an operator, in order.
    pub pins: Vec<Pin>,
    /// Keys that crash tasks. Each range stays with one task, its keeper, which serves nothing
    /// else.
    pub quarantines: Vec<Quarantine>,
    /// Whether only emergencies may move slices.
    pub frozen: bool,
}

impl From<&JobSpec> for BalancePolicy {
    fn from(spec: &JobSpec) -> Self {
        Self { spec: spec.clone(), pins: Vec::new(), quarantines: Vec::new(), frozen: false }
    }
}

/// The load by a metric other than the main one, such as memory. Each task is kept within a band of
/// it too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricLoads {
    /// The metric's name in the spec.
    pub name: String,
    /// How far above the mean a task may lie.
    pub band: Ratio,
    /// The load of each slice, in the assignment's order.
    pub loads: Vec<Load>,
}

/// A recently moved slice. Callers may still ask its former task for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentMove {
    /// The slice.
    pub slice: Slice,
    /// The former task.
    pub from: SessionId,
}

/// Keys that a task had before it left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerSlice {
    /// The keys, within one slice.
    pub slice: Slice,
    /// The task that stands in, unless the keys are unserved.
    pub from: Option<SessionId>,
    /// The task that is back.
    pub to: SessionId,
}

/// Changes of tasks and slices that are under way when a round is planned.
#[derive(Clone, Debug, Default)]
pub struct OngoingChanges {
    /// Slices that moved recently.
    pub recent_moves: Vec<RecentMove>,
    /// The indexes of slices that may not be touched, because they are in a hand-off, are reserved,
    /// or wait for their turn in a drain. A slice in a hand-off is listed with its next task.
    pub moving: Vec<u32>,
    /// Tasks that the leader cannot reach right now, or whose health is in doubt. Urgent slices go
    /// to other tasks if there are any.
    pub away: BTreeSet<SessionId>,
    /// Slices of crashed tasks, in order, each with the session that gets it if it is still
    /// unserved.
    pub returns: Vec<(Slice, SessionId)>,
    /// Keys that go back to tasks that have returned. If two tasks want the same replica, the first
    /// gets it.
    pub former_slices: Vec<FormerSlice>,
}

/// The input of a plan.
#[derive(Clone, Debug)]
pub struct Round {
    /// When the round is planned. Only for logs; no decision depends on it.
    pub now: Time,
    /// The current assignment.
    pub assignment: Arc<Assignment>,
    /// The forecast load of each slice, in the assignment's order.
    pub loads: Vec<Load>,
    /// The long-run load of each slice. Empty if unknown; `loads` is used instead.
    pub usual: Vec<Load>,
    /// Keys and groups with much load, in order. Their load is included in that of their slices.
    pub hot: Vec<HotKey>,
    /// The load by other metrics.
    pub metrics: Vec<MetricLoads>,
    /// The cost of moving each slice, in a unit of the application's choice. Empty if the
    /// application reports none; the load is used instead.
    pub costs: Vec<u64>,
    /// The sockets that a move of each slice would close. Empty if there are none.
    pub sockets: Vec<u64>,
    /// The part of its capacity that counts, for each task that is slow or fails.
    pub weights: BTreeMap<SessionId, Ratio>,
    /// Changes of tasks and slices that are under way.
    pub ongoing: OngoingChanges,
    /// The recent forecast error of task loads, relative to the mean. It widens an adaptive band.
    pub forecast_error: Ratio,
    /// How far the worst task's load recently exceeded its forecast, beyond chance. No plan could
    /// have avoided that, so it widens an adaptive band.
    pub surprise: Ratio,
    /// Whether neither load nor a metric was ever measured. Then moves cost nothing, and tasks are
    /// evened out by number of keys. A job that is idle for a while is not fresh.
    pub fresh: bool,
    /// Whether no task has had enough requests to tell its load from chance.
    pub too_few_requests: bool,
    /// Whether no request came since the last round. The loads are then only decaying averages.
    pub idle: bool,
    /// For how many rounds to tolerate excess load as a possible spike, including this one. The
    /// value comes from the last plan.
    pub patience: u32,
    /// The balancing policy.
    pub policy: BalancePolicy,
}

impl Round {
    /// Returns the parts that may not be touched.
    pub(super) fn moving_parts(&self) -> impl Iterator<Item = PartId> {
        self.ongoing.moving.iter().map(|index| PartId::at(*index as usize))
    }

    /// Creates a round from an assignment, its loads and a policy.
    pub fn new(assignment: Arc<Assignment>, loads: Vec<Load>, policy: BalancePolicy) -> Self {
        Self {
            now: Time::ZERO,
            assignment,
            loads,
            usual: Vec::new(),
            hot: Vec::new(),
            metrics: Vec::new(),
            costs: Vec::new(),
            sockets: Vec::new(),
            weights: BTreeMap::new(),
            ongoing: OngoingChanges::default(),
            forecast_error: Ratio::from_millionths(0),
            surprise: Ratio::from_millionths(0),
            fresh: false,
            too_few_requests: false,
            idle: false,
            patience: 0,
            policy,
        }
    }

    /// Returns true if load is no reason to move or replicate a slice, because it may be chance or
    /// is over.
    pub const fn distrusts_load(&self) -> bool {
        (self.too_few_requests || self.idle) && !self.fresh
    }

    /// Returns true if there are so few requests that moves for other metrics may ignore the load.
    /// One idle round is not enough for that.
    pub const fn lacks_load(&self) -> bool {
        self.too_few_requests && !self.fresh
    }

    /// Restricts the round to emergencies: nothing moves to even out load.
    #[must_use]
    pub fn emergencies_only(mut self) -> Self {
        self.policy.frozen = true;
        self
    }
}
