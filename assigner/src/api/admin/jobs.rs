//! Jobs: their specs and their status, and the assignment of their slices.

use mandoline_access::caller::Caller;
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply, Job};
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::assignment::job_name;
use mandoline_proto::error::need;
use mandoline_proto::{pb, update};
use tonic::{Request, Status};

use crate::api::admin::context::{AdminContext, CATCH_UP_TIMEOUT};
use crate::api::admin::job_status::job_status;
use crate::api::admin::leader_router::{
    LEADER_STATUS_TIMEOUT, apply_at_leader, ask_leader, at_leader,
};
use crate::api::admin::operator::operator_of;
use crate::api::admin::rights::{sees, sees_private_keys};
use crate::api::admin::statuses::refused;
use crate::job_state::StateSources;
use crate::raft::ProposeError;

/// An id is a UUID. The limit keeps anything else out of the log.
const STORE_ID_MAX_BYTES: usize = 64;

/// Creates a job, or changes its spec.
pub(super) async fn apply(
    context: &AdminContext,
    request: Request<pb::ApplyJobRequest>,
) -> Result<pb::ApplyJobReply, Status> {
    let mut spec = need(request.get_ref().spec.clone(), "spec")?;
    let removes_disks = spec.local_disks.take_if(|tasks| *tasks == 0).is_some();
    let spec = JobSpec::try_from(spec)?;
    let name = spec.name.clone();
    let if_version = request.get_ref().if_version;
    let by = operator_of(&request);
    let reply: pb::ApplyJobReply = at_leader!(context, request, apply_job, async {
        if version_if_unchanged(context, &spec, if_version).is_some() {
            // Another leader may have changed the job meanwhile.
            context.consensus.confirm_leadership().await?;
            if let Some(version) = version_if_unchanged(context, &spec, if_version) {
                return Ok(pb::ApplyJobReply { version });
            }
        }
        loop {
            let state = context.consensus.state();
            let known = state.jobs.get(&name);
            if !removes_disks {
                known.map_or(Ok(()), |job| check_keeps_disks(job, &spec))?;
            }

            // That check holds only for the version that it has seen.
            let checked = if_version.unwrap_or_else(|| known.map_or(0, |job| job.version));
            let command = Command::ApplyJob { spec: spec.clone(), if_version: Some(checked) };
            match context.change(&by, command).await {
                Ok(CommandReply::Version(version)) => return Ok(pb::ApplyJobReply { version }),
                Ok(other) => unreachable!("a spec is answered by its version, not {other:?}"),
                Err(ProposeError::Refused(CommandError::Version { .. }))
                    if if_version.is_none() => {}
                Err(error) => return Err(error.into()),
            }
        }
    })
    .await?;
    let has_applied = |state: &ClusterState| {
        state.jobs.get(&name).is_some_and(|job| job.version >= reply.version)
    };
    context.wait_until(CATCH_UP_TIMEOUT, has_applied).await;
    Ok(reply)
}

/// Refuses a spec that leaves out the job's `local_disks`. The log cannot refuse it, because a
/// stored log may have such a change, and must replay to the same state.
pub(super) fn check_keeps_disks(job: &Job, spec: &JobSpec) -> Result<(), Status> {
    let (Some(tasks), None) = (job.spec.local_disks, spec.local_disks) else { return Ok(()) };
    let name = &spec.name;
    Err(Status::failed_precondition(format!(
        "job {name} has local_disks and the new spec does not, so its keys would move away from their data: add `local_disks: {tasks}` to the spec. To let the keys move, first run `mandoline job remove-local-disks {name}`"
    )))
}

/// Returns the version of the job if it has this spec already.
fn version_if_unchanged(
    context: &AdminContext,
    spec: &JobSpec,
    if_version: Option<u64>,
) -> Option<u64> {
    let state = context.consensus.state();
    let job = state.jobs.get(&spec.name)?;
    let is_same = job.spec == *spec && if_version.is_none_or(|version| version == job.version);
    is_same.then_some(job.version)
}

/// Returns the status of one job. Only the leader knows its loads and connections. If it does not
/// answer, the reply has what this node knows.
pub(super) async fn get(
    context: &AdminContext,
    request: Request<pb::GetJobRequest>,
) -> Result<pb::JobStatus, Status> {
    let name = job_name(&request.get_ref().name)?;
    let caller = Caller::of(request.extensions());
    if let Ok(Some(status)) = ask_leader!(context, LEADER_STATUS_TIMEOUT, request, get_job).await {
        return Ok(status);
    }
    let state = context.consensus.state();
    let job = state.job(&name).map_err(|error| refused(&error))?;
    let shows_keys = sees_private_keys(&caller, name.as_str());
    let hints = context.leader.hints().await.remove(&name).unwrap_or_default();
    let measurements = context.leader.measurements(name).await;
    let sources = StateSources::read(&context.consensus, &context.leader);
    Ok(job_status(context, &sources, job, &measurements, hints, shows_keys))
}

/// Lists all jobs.
pub(super) async fn list(
    context: &AdminContext,
    request: Request<pb::ListJobsRequest>,
) -> Result<pb::ListJobsReply, Status> {
    let caller = Caller::of(request.extensions());
    Ok(pb::ListJobsReply { jobs: statuses(context, &caller).await })
}

/// Returns the status of all jobs that a caller may read.
pub(super) async fn statuses(context: &AdminContext, caller: &Caller) -> Vec<pb::JobStatus> {
    let state = context.consensus.state();
    let mut jobs = Vec::with_capacity(state.jobs.len());
    let mut measurements = context.leader.all_measurements().await;
    let mut hints = context.leader.hints().await;
    let sources = StateSources::read(&context.consensus, &context.leader);
    for (name, job) in state.jobs.iter().filter(|(name, _)| sees(caller, name.as_str())) {
        let shows_keys = sees_private_keys(caller, name.as_str());
        let measurements = measurements.remove(name).unwrap_or_default();
        let hints = hints.remove(name).unwrap_or_default();
        jobs.push(job_status(context, &sources, job, &measurements, hints, shows_keys));
    }
    jobs
}

/// Freezes the assignment of a job, or ends that.
pub(super) async fn freeze(
    context: &AdminContext,
    request: Request<pb::FreezeJobRequest>,
) -> Result<pb::FreezeJobReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let command = if request.get_ref().unfreeze {
        Command::Unfreeze { job }
    } else {
        Command::Freeze { job }
    };
    apply_at_leader!(context, request, freeze_job, command)
}

/// Sets or removes the store of a job.
pub(super) async fn set_store(
    context: &AdminContext,
    request: Request<pb::SetJobStoreRequest>,
) -> Result<pb::SetJobStoreReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let id = Some(request.get_ref().store_id.clone()).filter(|id| !id.is_empty());
    if id.as_ref().is_some_and(|id| id.len() > STORE_ID_MAX_BYTES) {
        return Err(Status::invalid_argument("store_id is too long for the id of a store"));
    }
    context.wait_for(Feature::JobStore, &CommandError::JobStoreUnsupported).await?;
    let database = request.get_ref().database.map(TryInto::try_into).transpose()?;
    apply_at_leader!(context, request, set_job_store, Command::SetStore { job, id, database })
}

/// Makes all tasks of a job poll their store for a while.
pub(super) async fn wake_tasks(
    context: &AdminContext,
    request: Request<pb::WakeTasksRequest>,
) -> Result<pb::WakeTasksReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    at_leader!(context, request, wake_tasks, async {
        context.consensus.state().job(&job)?;
        context.leader.work.wake_tasks(&job);
        Ok(pb::WakeTasksReply {})
    })
    .await
}

/// Returns the assignment of a job, in parts.
pub(super) fn assignment(
    context: &AdminContext,
    request: &pb::GetAssignmentRequest,
) -> Result<Vec<pb::Part>, Status> {
    let name = job_name(&request.job)?;
    let state = context.consensus.state();
    let job = state.job(&name).map_err(|error| refused(&error))?;
    Ok(update::parts(&job.assignment))
}

/// Deletes a job. If tasks own its slices, the job stays for a moment.
pub(super) async fn delete(
    context: &AdminContext,
    request: Request<pb::DeleteJobRequest>,
) -> Result<pb::DeleteJobReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let by = operator_of(&request);
    let force = request.get_ref().force;
    at_leader!(context, request, delete_job, async {
        context.change(&by, Command::DeleteJob { job: job.clone(), force }).await?;
        Ok(pb::DeleteJobReply { gone: context.consensus.state().job(&job).is_err() })
    })
    .await
}
