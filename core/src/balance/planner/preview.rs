//! A plan with the reasons behind it: the load of each task before and after, and the limits.

use std::collections::BTreeMap;

use crate::balance::plan::Plan;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, LOAD, MeterId};
use crate::balance::planner::proportion::scale;
use crate::model::load::Load;
use crate::model::spec::Ratio;
use crate::model::task::SessionId;

/// A plan, with the loads and limits that it was made from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoundPreview {
    /// The plan.
    pub plan: Plan,
    /// The tasks, by session.
    pub tasks: Vec<TaskPreview>,
    /// The load above which a task gives slices away, relative to the mean.
    pub ceiling: Ratio,
    /// The load that the plan could still move to even it out.
    pub budget_left: Load,
    /// Whether load is not evened out, because an excess is new.
    pub waits: bool,
    /// The metrics of the round, in order.
    pub metrics: Vec<MetricPreview>,
}

/// A metric in a preview. All values are ratios of the mean.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricPreview {
    /// The value above which a task gives slices away.
    pub ceiling: Ratio,
    /// Each task's value after the plan, relative to its capacity.
    pub tasks: BTreeMap<SessionId, Ratio>,
}

/// A task in a preview.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPreview {
    /// The task.
    pub session: SessionId,
    /// Its load before the plan.
    pub before: Load,
    /// Its load after the plan, with all hand-offs done.
    pub after: Load,
    /// Its load after the plan relative to its capacity, as a ratio of the mean.
    pub of_mean: Ratio,
}

impl RoundPreview {
    /// Reads a draft after its last phase.
    pub(super) fn of(draft: Draft<'_>) -> Self {
        let of_mean = |meter: MeterId, pressure: u64| {
            let ratio = scale(pressure, 1_000_000, draft.meters[meter].limits.mean.max(1));
            Ratio::from_millionths(u32::try_from(ratio).unwrap_or(u32::MAX))
        };
        let ceiling = |meter| of_mean(meter, draft.meters[meter].limits.ceiling);
        let pressure = |meter, holder| of_mean(meter, draft.meters[meter].pressure(holder));
        let metric = |meter| {
            let task = |holder| (draft.holders[holder].session, pressure(meter, holder));
            MetricPreview {
                ceiling: ceiling(meter),
                tasks: draft.holders.all().map(task).collect(),
            }
        };
        let task = |holder: HolderId| TaskPreview {
            session: draft.holders[holder].session,
            before: Load::from_milli(draft.holders[holder].start),
            after: Load::from_milli(draft.holders[holder].load),
            of_mean: pressure(LOAD, holder),
        };
        Self {
            tasks: draft.holders.all().map(task).collect(),
            ceiling: ceiling(LOAD),
            metrics: draft.meters.metrics().map(metric).collect(),
            budget_left: Load::from_milli(draft.budget.left()),
            waits: draft.spike_wait.waits,
            plan: draft.into_plan(),
        }
    }

    /// Finds a task.
    pub fn task(&self, session: SessionId) -> Option<&TaskPreview> {
        let index = self.tasks.binary_search_by_key(&session, |task| task.session).ok()?;
        Some(&self.tasks[index])
    }
}
