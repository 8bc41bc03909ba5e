//! Tasks: drains and restarts, and tasks that are missing.

use mandoline_core::log::command::Command;
use mandoline_core::log::state::Job;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::reload::siblings;
use mandoline_core::model::task::SessionId;
use mandoline_core::owner::key_capacity::{RoomShortage, SlowStop, check_stop};
use mandoline_proto::assignment::{job_name, task_name};
use mandoline_proto::pb;
use tonic::{Request, Status};
use tracing::info;

use crate::api::admin::context::AdminContext;
use crate::api::admin::leader_router::at_leader;
use crate::api::admin::operator::operator_of;
use crate::api::admin::statuses::LeaderCallError;

/// Drains a task, or cancels its drain.
pub(super) async fn drain(
    context: &AdminContext,
    request: Request<pb::DrainTaskRequest>,
) -> Result<pb::DrainTaskReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let task = task_name(&request.get_ref().task)?;
    let pb::DrainTaskRequest { undrain, without_data, .. } = *request.get_ref();
    let by = operator_of(&request);
    at_leader!(context, request, drain_task, async {
        let state = context.consensus.state();
        let job_state = state.job(&job)?;
        let command = drain_command(job_state, &task, undrain)?;
        // Deploy scripts drain each task that they stop.
        if job_state.spec.local_disks.is_some() && !undrain && !without_data {
            return Err(LeaderCallError::Final(Status::failed_precondition(format!(
                "job {job} has local_disks, so the keys of {task} would leave their data behind: stop it without a drain, or give --without-data"
            ))));
        }
        context.change(&by, command).await?;
        Ok(pb::DrainTaskReply {})
    })
    .await
}

/// Returns the command for a drain. An absent task with a local disk still has slices to give up.
fn drain_command(
    job_state: &Job,
    task: &TaskName,
    undrain: bool,
) -> Result<Command, LeaderCallError> {
    let job = job_state.spec.name.clone();
    let present = job_state.assignment.tasks.values().find(|it| it.info.name == *task);
    let absent =
        if job_state.spec.local_disks.is_some() { job_state.reserved.get(task) } else { None };
    match (present.map(|it| it.session), absent) {
        (Some(session), _) if siblings(&job_state.assignment, session).next().is_some() => {
            Err(LeaderCallError::Final(Status::failed_precondition(format!(
                "task {task} is reloading: wait until its old server has ended, or stop its gate"
            ))))
        }
        (Some(session), _) if undrain => Ok(Command::Undrain { job, session }),
        (Some(session), _) => Ok(Command::Drain { job, session }),
        (None, Some(reservation)) if !undrain => {
            Ok(Command::ReleaseReserved { job, task: task.clone(), session: reservation.session })
        }
        (None, _) => {
            let text =
                format!("job {job} has no task {task}: `mandoline task list` shows its tasks");
            Err(LeaderCallError::Final(Status::not_found(text)))
        }
    }
}

/// Decides whether a task may restart. A granted restart counts the task as leaving.
pub(super) async fn may_restart(
    context: &AdminContext,
    request: Request<pb::MayRestartRequest>,
) -> Result<pb::MayRestartReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let task = task_name(&request.get_ref().task)?;
    at_leader!(context, request, may_restart, async {
        let refuse = |reason: String| {
            info!(%job, %task, why = reason, "Restart refused for now");
            Ok(pb::MayRestartReply { yes: false, reason, warning: String::new() })
        };
        // This comes first, because the leader's yes takes the place of one unavailable task.
        let slow_stop = match check_keys(context, context.consensus.state().job(&job)?, &task) {
            Ok(slow_stop) => slow_stop,
            Err(shortage) => return refuse(shortage.to_string()),
        };

        let decision = context.leader.may_restart(job.clone(), task.clone()).await;
        // The answer counts only if this node was still the leader. Otherwise two leaders could
        // grant two restarts.
        context.consensus.confirm_leadership().await?;
        let decision = decision.ok_or_else(LeaderCallError::lost_leadership)?;
        match decision? {
            Ok(()) => {
                info!(%job, %task, "Restart granted");
                let warning = slow_stop.map(|it| it.to_string()).unwrap_or_default();
                Ok(pb::MayRestartReply { yes: true, reason: String::new(), warning })
            }
            Err(why) => refuse(why.to_string()),
        }
    })
    .await
}

fn check_keys(
    context: &AdminContext,
    job: &Job,
    task: &TaskName,
) -> Result<Option<SlowStop>, RoomShortage> {
    let usage = context.leader.work.key_usage(&job.spec.name);
    let tasks = job.assignment.tasks.values();
    check_stop(task, tasks.map(|it| (it.as_ref(), usage.get(&it.session).copied())))
}

/// Declares the missing tasks of a job lost, so that their slices move although the brake holds.
pub(super) async fn declare_lost(
    context: &AdminContext,
    request: Request<pb::BelieveLostRequest>,
) -> Result<pb::BelieveLostReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let by = operator_of(&request);
    at_leader!(context, request, believe_lost, async {
        let state = context.consensus.state();
        let job_state = state.job(&job)?;
        let Some(brake) = context.leader.brakes().remove(&job) else {
            let text = format!("job {job} has no missing tasks to declare lost: its brake is off");
            return Err(LeaderCallError::Final(Status::failed_precondition(text)));
        };
        let sessions: Vec<SessionId> = brake.hold.missing.keys().copied().collect();
        let name = |session| {
            job_state.assignment.tasks.get(session).map(|task| task.info.name.to_string())
        };
        let mut tasks: Vec<String> = sessions.iter().filter_map(name).collect();
        tasks.sort_unstable();
        let command = Command::DeclareLost { job: job.clone(), sessions };
        context.change(&by, command).await?;
        Ok(pb::BelieveLostReply { tasks })
    })
    .await
}
