//! The records of a job and of the cluster: moves, earlier specs, and changes by operators.

use mandoline_core::log::state::{Job, PastMove, SpecVersion};
use mandoline_core::model::name::TaskName;
use mandoline_core::model::origin::{EntryOrigin, Operator};
use mandoline_core::model::task::SessionId;
use mandoline_proto::assignment::job_name;
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::statuses::refused;

/// Returns the newest moves of a job.
pub(super) async fn moves(
    context: &AdminContext,
    request: Request<pb::ListMovesRequest>,
) -> Result<pb::ListMovesReply, Status> {
    let request = request.get_ref();
    let name = job_name(&request.job)?;
    let state = context.consensus.state();
    let job = state.job(&name).map_err(|error| refused(&error))?;
    let moves = newest(job.history.iter(), request.newest).map(|past| move_record(job, past));
    Ok(pb::ListMovesReply { moves: moves.collect() })
}

/// Returns the newest specs of a job. The one in force is there even if no origin is known.
pub(super) async fn versions(
    context: &AdminContext,
    request: Request<pb::GetJobHistoryRequest>,
) -> Result<pb::GetJobHistoryReply, Status> {
    let name = job_name(&request.get_ref().job)?;
    let state = context.consensus.state();
    let job = state.job(&name).map_err(|error| refused(&error))?;
    let version = |version: &SpecVersion| pb::JobVersion {
        version: version.version,
        spec: Some((&version.spec).into()),
        at_ms: at_ms(version.origin.as_ref()),
        by: by(version.origin.as_ref()),
    };
    let mut versions: Vec<pb::JobVersion> = job.specs.iter().map(version).collect();
    if versions.is_empty() {
        let version = job.version;
        let spec = Some((&job.spec).into());
        versions.push(pb::JobVersion { version, spec, ..pb::JobVersion::default() });
    }
    Ok(pb::GetJobHistoryReply { versions })
}

/// Returns the newest changes by operators.
pub(super) async fn changes(
    context: &AdminContext,
    request: Request<pb::ListChangesRequest>,
) -> Result<pb::ListChangesReply, Status> {
    let state = context.consensus.state();
    let changes = newest(state.changes.iter(), request.get_ref().newest);
    Ok(pb::ListChangesReply { changes: changes.map(pb::OperatorChange::from).collect() })
}

/// Returns the last `count` items; zero means all.
fn newest<T>(all: impl ExactSizeIterator<Item = T>, count: u32) -> impl Iterator<Item = T> {
    let known = all.len();
    let count = if count == 0 { known } else { known.min(count as usize) };
    all.skip(known - count)
}

/// Returns the record of a move. For moves from before names were recorded, it names the tasks that
/// are still there.
pub(super) fn move_record(job: &Job, past: &PastMove) -> pb::MoveRecord {
    let PastMove { generation, step, origin, from, to } = past;
    let name = |recorded: &Option<TaskName>, session: Option<SessionId>| {
        let task = session.and_then(|session| job.assignment.tasks.get(&session));
        let name = recorded.as_ref().or_else(|| task.map(|task| &task.info.name));
        name.map_or_else(String::new, TaskName::to_string)
    };
    pb::MoveRecord {
        generation: Some((*generation).into()),
        slice: Some(step.slice.into()),
        from: step.from.map_or(0, |session| session.0),
        to: step.to.map_or(0, |session| session.0),
        from_task: name(from, step.from),
        to_task: name(to, step.to),
        reason: step.reason.to_string(),
        load: step.load.milli(),
        before: step.before.milli(),
        after: step.after.milli(),
        at_ms: at_ms(origin.as_ref()),
        by: by(origin.as_ref()),
    }
}

fn at_ms(origin: Option<&EntryOrigin>) -> u64 {
    origin.map_or(0, |origin| origin.at.as_millis())
}

fn by(origin: Option<&EntryOrigin>) -> String {
    origin.and_then(|origin| origin.by.as_ref()).map_or_else(String::new, Operator::to_string)
}
