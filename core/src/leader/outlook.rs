//! What the balancer thinks of one slice now: where the next round would move it, or why it stays.
//!
//! The answer comes from the real planner, run on the leader's current data.

use crate::balance::plan::Move;
use crate::balance::planner::{self, MetricPreview, Round, RoundPreview};
use crate::leader::machine::{BalanceHold, NextRound};
use crate::log::state::Job;
use crate::model::assignment::SliceAssignment;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::name::TaskName;
use crate::model::spec::Ratio;
use crate::model::task::SessionId;

/// The balancer's view of a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// The slice is in a hand-off.
    Moving,
    /// The next round moves the slice.
    Moves(Move),
    /// Its keys crash tasks, so it stays with this one.
    Quarantined(TaskName),
    /// An operator has pinned it to this task.
    Pinned(TaskName),
    /// Load is not evened out now.
    Held(BalanceHold),
    /// Its task has too much of this metric, but the next round does not move the slice.
    AboveMetric(String, TaskPressure),
    /// The load of all tasks may be chance.
    TooFewRequests,
    /// Its task has no more load than it may.
    WithinBand(TaskPressure),
    /// Its task has too much load, but only for a short time so far.
    NewExcess(TaskPressure),
    /// Its task has too much load, but the round may not move more.
    BudgetSpent(TaskPressure),
    /// Its task has too much load, but no other task has room for this slice.
    NoRoom(TaskPressure),
}

/// The load of a slice's busiest task, relative to its capacity. Both are ratios of the mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPressure {
    /// The task.
    pub session: SessionId,
    /// Its load after the next round.
    pub of_mean: Ratio,
    /// The load above which it gives slices away.
    pub ceiling: Ratio,
}

impl Outlook {
    /// Returns the outlook of the slice with this key.
    pub fn of(job: &Job, key: SliceKey, next: &NextRound) -> Self {
        let (_, assigned) = job.assignment.get(key);
        if assigned.transit.is_some() {
            return Self::Moving;
        }
        let Some(round) = &next.round else {
            return Self::Held(next.hold.unwrap_or(BalanceHold::NoTasks));
        };
        let preview = planner::preview(round);
        if let Some(step) = preview.plan.moves().find(|step| step.slice.contains(key)) {
            return Self::Moves(*step);
        }
        if let Some(keeper) = job.quarantines.iter().find(|range| range.slice.contains(key)) {
            return Self::Quarantined(keeper.task.clone());
        }
        if let Some(pin) = job.pins.iter().find(|pin| pin.slice.contains(key)) {
            return Self::Pinned(pin.task.clone());
        }
        if let Some(hold) = next.hold {
            return Self::Held(hold);
        }
        Self::by_metric(assigned, round, &preview).unwrap_or_else(|| {
            if round.distrusts_load() {
                Self::TooFewRequests
            } else {
                Self::by_load(assigned, &preview)
            }
        })
    }

    fn by_metric(
        assigned: &SliceAssignment,
        round: &Round,
        preview: &RoundPreview,
    ) -> Option<Self> {
        round.metrics.iter().zip(&preview.metrics).find_map(
            |(metric, MetricPreview { ceiling, tasks })| {
                let replicas = assigned.replicas.as_slice().iter();
                let values = replicas.filter_map(|replica| tasks.get_key_value(&replica.session));
                let (&session, &of_mean) = values.max_by_key(|(_, of_mean)| **of_mean)?;
                let pressure = TaskPressure { session, of_mean, ceiling: *ceiling };
                (of_mean > *ceiling).then(|| Self::AboveMetric(metric.name.clone(), pressure))
            },
        )
    }

    fn by_load(assigned: &SliceAssignment, preview: &RoundPreview) -> Self {
        let replicas = assigned.replicas.as_slice();
        let tasks = replicas.iter().filter_map(|replica| preview.task(replica.session));
        let Some(busiest) = tasks.max_by_key(|task| task.of_mean) else {
            return Self::Held(BalanceHold::NoTasks);
        };
        let pressure = TaskPressure {
            session: busiest.session,
            of_mean: busiest.of_mean,
            ceiling: preview.ceiling,
        };
        if pressure.of_mean <= pressure.ceiling {
            return Self::WithinBand(pressure);
        }
        if preview.waits {
            return Self::NewExcess(pressure);
        }
        let share = assigned.load.share(1, replicas.len() as u128).max(Load::from_milli(1));
        if preview.budget_left < share {
            Self::BudgetSpent(pressure)
        } else {
            Self::NoRoom(pressure)
        }
    }

    /// Returns a short name for programs.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Moving => "moving",
            Self::Moves(_) => "moves",
            Self::Quarantined(_) => "quarantined",
            Self::Pinned(_) => "pinned",
            Self::Held(hold) => hold.name(),
            Self::AboveMetric(..) => "above_metric",
            Self::TooFewRequests => "too_few_requests",
            Self::WithinBand(_) => "within_band",
            Self::NewExcess(_) => "new_excess",
            Self::BudgetSpent(_) => "budget_spent",
            Self::NoRoom(_) => "no_room",
        }
    }

    /// Describes the outlook to people. `task` names a session.
    pub fn describe(&self, task: impl Fn(SessionId) -> String) -> String {
        let above_in = |metric: &str, pressure: &TaskPressure| {
            let TaskPressure { session, of_mean, ceiling } = *pressure;
            format!(
                "{} has {} times the mean {metric}, and may have {}",
                task(session),
                times(of_mean),
                times(ceiling)
            )
        };
        let above = |pressure| above_in("load", pressure);
        match self {
            Self::Moving => "it is being handed over".to_owned(),
            Self::Moves(step) => {
                let to = step.to.map(&task);
                match (step.from.map(&task), to) {
                    (_, Some(to)) => format!("the next round gives it to {to} ({})", step.reason),
                    (from, None) => format!(
                        "the next round removes it from {} ({})",
                        from.unwrap_or_default(),
                        step.reason
                    ),
                }
            }
            Self::Quarantined(task) => format!("it stays with {task}: its keys crash tasks"),
            Self::Pinned(task) => format!("it stays with {task}: an operator has pinned it"),
            Self::Held(hold) => format!("load is not evened out now: {hold}"),
            Self::AboveMetric(metric, pressure) => {
                format!("it stays for this round, although {}", above_in(metric, pressure))
            }
            Self::TooFewRequests => "it stays: too few requests to judge the load".to_owned(),
            Self::WithinBand(pressure) => format!("it stays: {}", above(pressure)),
            Self::NewExcess(pressure) => format!(
                "it stays for this round: {}, but that may be a short spike",
                above(pressure)
            ),
            Self::BudgetSpent(pressure) => format!(
                "it stays for this round: {}, but other slices take up the churn budget",
                above(pressure)
            ),
            Self::NoRoom(pressure) => {
                format!("it stays: {}, but no other task has room for it", above(pressure))
            }
        }
    }
}

/// Writes a ratio with two decimals.
fn times(ratio: Ratio) -> String {
    let hundredths = (ratio.millionths() + 5_000) / 10_000;
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::leader::machine::{Leader, LeaderEvent};
    use crate::log::command::Command;
    use crate::log::state::{ClusterState, CommandReply};
    use crate::model::name::JobName;
    use crate::model::spec::{JobSpec, Pin};
    use crate::model::task::TaskInfo;
    use crate::model::time::Time;

    fn kv() -> JobName {
        "kv".parse().unwrap()
    }

    /// A job with three tasks and even slices. Each slice of the first task has `hot` units of
    /// load, the others one.
    fn with_load(spec: JobSpec, hot: u64) -> (ClusterState, SessionId) {
        let mut state = ClusterState::default();
        state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
        let mut sessions = Vec::new();
        for id in 1..=3 {
            let name = format!("t{id}").parse().unwrap();
            let info = TaskInfo::new(name, id, format!("h:{id}").parse().unwrap());
            let register = Command::Register { job: kv(), info, stopped: None };
            let CommandReply::Session(session) = state.apply(register).unwrap().reply else {
                panic!()
            };
            sessions.push(session);
        }
        let next = next_round(&state, &sessions);
        let plan = planner::plan(&next.round.unwrap());
        state.apply(Command::ApplyPlan { job: kv(), plan }).unwrap();
        let assignment = Arc::clone(&state.jobs[&kv()].assignment);
        let load = |(_, assigned): (_, &SliceAssignment)| {
            let is_hot = assigned.replicas.of(sessions[0]).is_some();
            Load::from_milli(if is_hot { hot } else { 1 } * 1_000)
        };
        let loads = assignment.slices.iter().map(load).collect();
        let base = assignment.generation;
        state.apply(Command::StoreLoads { job: kv(), base, loads }).unwrap();
        (state, sessions[0])
    }

    fn next_round(state: &ClusterState, connected: &[SessionId]) -> NextRound {
        let now = Time::from_millis(1_000);
        let mut leader = Leader::new(now, state);
        for session in connected {
            let event = LeaderEvent::Connected { job: kv(), session: *session };
            leader.handle(now, state, event, &mut Vec::new());
        }
        leader.next_round(now, state, &kv()).unwrap()
    }

    /// Returns the outlook of the first slice of the first task.
    fn outlook(state: &ClusterState, first: SessionId) -> Outlook {
        let job = &state.jobs[&kv()];
        let connected: Vec<SessionId> = job.assignment.tasks.keys().copied().collect();
        let (slice, _) = job.assignment.of(first).next().unwrap();
        Outlook::of(job, slice.first(), &next_round(state, &connected))
    }

    #[test]
    fn a_slice_stays_while_its_task_is_within_the_band() {
        let (state, first) = with_load(JobSpec::new(kv()), 1);
        let outlook = outlook(&state, first);
        assert_eq!(outlook.name(), "within_band");
        let text = outlook.describe(|session| session.to_string());
        assert!(text.starts_with("it stays: s1 has 1.0") && text.contains("may have"), "{text}");
    }

    #[test]
    fn a_slice_of_a_hot_task_moves_or_waits_for_the_budget() {
        let (state, first) = with_load(JobSpec::new(kv()), 3);
        let job = &state.jobs[&kv()];
        let next = next_round(&state, &job.assignment.tasks.keys().copied().collect::<Vec<_>>());
        let names = |job: &Job, next: &NextRound| {
            let outlook = |(slice, _): (crate::model::slice::Slice, _)| {
                Outlook::of(job, slice.first(), next).name()
            };
            job.assignment.of(first).map(outlook).collect::<std::collections::BTreeSet<_>>()
        };
        assert!(names(job, &next).contains("moves"), "{:?}", names(job, &next));
        let mut waiting = next;
        waiting.round.iter_mut().for_each(|round| round.patience = 1);
        assert_eq!(names(job, &waiting), ["new_excess"].into());
        let spec = JobSpec { churn_budget: Ratio::percent(1), ..JobSpec::new(kv()) };
        let (state, _) = with_load(spec, 3);
        assert_eq!(outlook(&state, first).name(), "budget_spent");
    }

    #[test]
    fn an_instruction_of_an_operator_explains_a_slice() {
        let (mut state, first) = with_load(JobSpec::new(kv()), 3);
        state.apply(Command::Freeze { job: kv() }).unwrap();
        assert_eq!(outlook(&state, first), Outlook::Held(BalanceHold::Frozen));
        let slice = state.jobs[&kv()].assignment.of(first).next().unwrap().0;
        let pin = Pin { slice, task: "t1".parse().unwrap() };
        state.apply(Command::Pin { job: kv(), slice, task: pin.task.clone() }).unwrap();
        assert_eq!(outlook(&state, first), Outlook::Pinned(pin.task));
        let next = next_round(&state, &[]);
        assert_eq!(next.hold, Some(BalanceHold::Frozen), "the operator comes first");
        state.apply(Command::Unfreeze { job: kv() }).unwrap();
        assert_eq!(next_round(&state, &[first]).hold, Some(BalanceHold::TaskAway));
    }
}
