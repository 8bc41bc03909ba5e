//! Dry runs: what a change of a job would move, and the change itself once an operator has seen
//! that.

use std::collections::BTreeMap;

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::balance::plan::{Move, Plan};
use mandoline_core::balance::planner::{RoundPreview, TaskPreview};
use mandoline_core::leader::saved_plan::{PlanExecution, SavedPlan, SavedPlanError};
use mandoline_core::leader::what_if::{
    ChangePreview, ProposedChange, preview_change, preview_creation,
};
use mandoline_core::log::state::{CommandError, CommandReply, Job, PastMove};
use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::{JobSpec, ReplicaBounds};
use mandoline_core::model::task::{SessionId, Task};
use mandoline_proto::assignment::job_name;
use mandoline_proto::error::{WireError, need};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::plan_change_request::Change;
use tokio::task::spawn_blocking;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::job_history::move_record;
use crate::api::admin::jobs::check_keeps_disks;
use crate::api::admin::leader_router::at_leader;
use crate::api::admin::operator::operator_of;
use crate::api::admin::rights::require_for;
use crate::api::admin::statuses::{LeaderCallError, refused};
use crate::raft::ProposeError;
use crate::wall_clock::wall_time;

/// The most moves in a reply. People read no more, and a message has a limit.
const MOVES_SHOWN: usize = 1_000;

/// The most attempts to carry out a plan. Each fails only if the job changes at the same moment,
/// and a second one has nearly always succeeded.
const ATTEMPTS_MAX: u32 = 5;
/// The most slices to name in a note.
const SLICES_NAMED: usize = 5;

/// Tries a change out, and stores it if it can be applied.
pub(super) async fn plan(
    context: &AdminContext,
    request: Request<pb::PlanChangeRequest>,
) -> Result<pb::PlanChangeReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let change = need(request.get_ref().change.clone(), "change")?;
    at_leader!(context, request, plan_change, async {
        let state = context.consensus.state();
        let made_at_ms = wall_time().as_millis();
        if let (None, Change::Spec(spec)) = (state.jobs.get(&job), &change) {
            let preview = preview_creation(&state, checked_spec(spec.clone(), &job)?)?;
            let plan = context.plans.add(SavedPlan::new(&state, &preview));
            return Ok(pb::PlanChangeReply { plan, made_at_ms, creates: true, ..reply(&preview) });
        }

        let change = parse_change(state.job(&job)?, change.clone())?;
        let needs_tasks = matches!(change, ProposedChange::MoreTasks(_));
        let copy = context.leader.copy_for(job.clone()).await;
        let (now, leader) = *copy.ok_or_else(LeaderCallError::lost_leadership)?;
        let before = state.clone();
        let job = job.clone();
        let preview =
            spawn_blocking(move || preview_change(now, leader, &state, &job, change)).await;
        let preview = preview.map_err(|_| Status::internal("the planner panicked"))?;
        let preview = preview.map_err(|error| Status::failed_precondition(error.to_string()))?;

        let mut reply = pb::PlanChangeReply { made_at_ms, ..reply(&preview) };
        reply.notes.extend(preview.hold.map(|hold| format!("load is not evened out now: {hold}")));
        if needs_tasks {
            reply.notes.push("these tasks are not there yet: start them to get this".to_owned());
        } else if !preview.commands.is_empty() {
            reply.plan = context.plans.add(SavedPlan::new(&before, &preview));
        }
        Ok(reply)
    })
    .await
}

/// Carries out a plan.
pub(super) async fn apply(
    context: &AdminContext,
    request: Request<pb::ApplyPlanRequest>,
) -> Result<pb::ApplyPlanReply, Status> {
    let id = request.get_ref().plan.clone();
    let by = operator_of(&request);
    let caller = Caller::of(request.extensions());
    at_leader!(context, request, apply_plan, async {
        let (plan, age) = context.plans.get(&id).ok_or_else(|| unknown_plan(&id))?;
        require_for(&caller, Need::Operate(plan.job().as_str()), "plan")?;
        for attempt in 1.. {
            let state = context.consensus.state();
            let PlanExecution { command, moves, made, left_out } =
                plan.execution(&state).map_err(|error| outdated(&error))?;
            let version = match context.change(&by, command).await {
                Ok(CommandReply::Version(version)) => version,
                Ok(other) => unreachable!("a plan is answered by the job's version, not {other:?}"),
                // A round of the balancer came first.
                Err(ProposeError::Refused(CommandError::PlanOutdated(_)))
                    if attempt < ATTEMPTS_MAX =>
                {
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            return Ok(pb::ApplyPlanReply {
                job: plan.job().to_string(),
                version,
                moves: moves as u64,
                age_ms: millis(age),
                made: made.len() as u64,
                left_out: left_out.len() as u64,
                notes: state
                    .jobs
                    .get(plan.job())
                    .and_then(|job| moved_slices_note(job, &left_out))
                    .into_iter()
                    .collect(),
            });
        }
        unreachable!("the last attempt returns")
    })
    .await
}

/// Returns a note that names slices which the balancer has moved to other tasks.
fn moved_slices_note(job: &Job, left_out: &[Move]) -> Option<String> {
    let location = |step: &Move| {
        let (_, assigned) = job.assignment.get(step.slice.first());
        let tasks = assigned.replicas.as_slice().iter().filter_map(|replica| {
            Some(job.assignment.tasks.get(&replica.session)?.info.name.as_str())
        });
        format!("{} on {}", step.slice, tasks.collect::<Vec<_>>().join(" and "))
    };
    let locations: Vec<String> = left_out.iter().take(SLICES_NAMED).map(location).collect();
    let more = match left_out.len().saturating_sub(SLICES_NAMED) {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    (!locations.is_empty()).then(|| {
        format!(
            "the balancer has moved these slices since, so they stay: {}{more}",
            locations.join(", ")
        )
    })
}

fn outdated(error: &SavedPlanError) -> Status {
    match error {
        SavedPlanError::Refused(refusal) => refused(refusal),
        SavedPlanError::Outdated { .. } => Status::failed_precondition(error.to_string()),
    }
}

fn unknown_plan(id: &str) -> Status {
    Status::not_found(format!(
        "there is no plan {id}: it is over an hour old, or another node leads since. Make the plan again"
    ))
}

/// Reads a change. `job` is the job that it is for.
fn parse_change(job: &Job, change: Change) -> Result<ProposedChange, Status> {
    let name = &job.spec.name;
    match change {
        Change::Spec(spec) => {
            let spec = checked_spec(spec, name)?;
            check_keeps_disks(job, &spec)?;
            Ok(ProposedChange::Spec(Box::new(spec)))
        }
        Change::Replicas(count) => {
            let replicas = ReplicaBounds { min: count, max: count };
            let spec = JobSpec { replicas, ..job.spec.clone() };
            Ok(ProposedChange::Spec(Box::new(checked_spec((&spec).into(), name)?)))
        }
        Change::MoreTasks(0) => Err(WireError::new("more_tasks", "is zero").into()),
        Change::MoreTasks(count) => Ok(ProposedChange::MoreTasks(count as usize)),
        Change::Drain(pb::DrainTasks { tasks }) => {
            let mut names = Vec::new();
            for text in &tasks {
                let found = tasks_by(job, text);
                if found.is_empty() {
                    return Err(no_such_tasks(&job.spec.name, text));
                }
                names.extend(
                    found.into_iter().filter(|name| !names.contains(name)).collect::<Vec<_>>(),
                );
            }
            if names.is_empty() {
                return Err(WireError::new("drain", "names no task").into());
            }
            Ok(ProposedChange::Drain(names))
        }
    }
}

/// Reads the spec of a job.
fn checked_spec(spec: pb::JobSpec, job: &JobName) -> Result<JobSpec, Status> {
    let spec = JobSpec::try_from(spec)?;
    if spec.name != *job {
        return Err(WireError::new("spec", "is for another job").into());
    }
    spec.check().map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(spec)
}

/// Finds tasks by their name, or by a label such as `zone=a`.
fn tasks_by(job: &Job, text: &str) -> Vec<TaskName> {
    let fits = |task: &&std::sync::Arc<Task>| match text.split_once('=') {
        Some((label, value)) => task.info.labels.get(label).is_some_and(|known| known == value),
        None => task.info.name.as_str() == text,
    };
    job.assignment.tasks.values().filter(fits).map(|task| task.info.name.clone()).collect()
}

fn no_such_tasks(job: &JobName, text: &str) -> Status {
    let what = if text.contains('=') { "task with the label" } else { "task" };
    Status::not_found(format!(
        "job {job} has no {what} {text}: `mandoline task list {job}` shows its tasks"
    ))
}

fn reply(preview: &ChangePreview) -> pb::PlanChangeReply {
    let ChangePreview { base: (base, version), job, round, .. } = preview;
    let mut reply = pb::PlanChangeReply {
        base: Some((*base).into()),
        version: *version,
        ..pb::PlanChangeReply::default()
    };
    let Some(RoundPreview { plan, tasks, .. }) = round else { return reply };
    let before = slice_counts(&job.assignment.slices);
    let after = slice_counts(&slices_after(&job.assignment, plan));
    let count = |counts: &BTreeMap<SessionId, u64>, session| counts.get(&session).copied();
    let name = |session: SessionId| {
        let task = job.assignment.tasks.get(&session);
        task.map(|task| task.info.name.clone())
    };
    let task = |task: &TaskPreview| pb::PlannedTask {
        name: name(task.session).map_or_else(String::new, |name| name.to_string()),
        before: task.before.milli(),
        after: task.after.milli(),
        slices_before: count(&before, task.session).unwrap_or_default(),
        slices_after: count(&after, task.session).unwrap_or_default(),
    };
    let record = |step: &Move| {
        let from = step.from.and_then(name);
        let to = step.to.and_then(name);
        let generation = plan.base.next();
        move_record(job, &PastMove { generation, step: *step, origin: None, from, to })
    };

    reply.moves = plan.moves().take(MOVES_SHOWN).map(record).collect();
    reply.moves_total = plan.moves().count() as u64;
    let keys: u128 =
        plan.moves().filter(|step| step.to.is_some()).map(|step| step.slice.width()).sum();
    // Both shares are in millionths. The two shifts divide by the number of all keys, 2^64.
    reply.moved_keys = (((keys >> 24) * 1_000_000) >> 40) as u64;
    let total = u128::from(plan.total.milli().max(1));
    reply.moved_load = (u128::from(plan.moved().milli()) * 1_000_000 / total) as u64;
    reply.tasks = tasks.iter().map(task).collect();
    reply.imbalance_before = plan.imbalance.0.millionths();
    reply.imbalance_after = plan.imbalance.1.millionths();
    reply.notes.extend(overload_note(job, tasks));
    reply
}

/// Returns the slices after a plan, with all hand-offs done.
fn slices_after(assignment: &Assignment, plan: &Plan) -> SliceMap<SliceAssignment> {
    let applied = mandoline_core::balance::plan::apply(
        &plan.edits,
        &assignment.slices,
        plan.base.next(),
        &mandoline_core::balance::plan::never_hands_over,
    );
    applied.map_or_else(|_| assignment.slices.clone(), |(slices, _)| slices)
}

/// Counts the slices of each task.
fn slice_counts(slices: &SliceMap<SliceAssignment>) -> BTreeMap<SessionId, u64> {
    let mut counts = BTreeMap::new();
    for (_, assigned) in slices.iter() {
        for replica in assigned.replicas.as_slice() {
            *counts.entry(replica.session).or_default() += 1;
        }
    }
    counts
}

/// Returns a note if tasks would have more load than they can take, according to the spec.
fn overload_note(job: &Job, tasks: &[TaskPreview]) -> Option<String> {
    let hint = job.spec.max_load_hint?;
    let limit = |task: &Task| {
        Load::from_milli(hint.milli() * u64::from(task.info.capacity.thousandths()) / 1_000)
    };
    let overloaded_tasks = tasks.iter().filter(|task| {
        let known = job.assignment.tasks.get(&task.session);
        known.is_some_and(|known| task.after > limit(known))
    });
    let count = overloaded_tasks.count();
    (count > 0).then(|| {
        format!(
            "{count} tasks would have more load than they can take (`max_load_hint`, {:.0} a second): add tasks",
            hint.units()
        )
    })
}
