//! The admin calls that start, end and list pauses. During a pause, proxies hold the requests in
//! its scope instead of forwarding them.
//!
//! The pauses themselves are in the replicated state, so any node can list them. Their progress
//! comes from the proxies' reports, which only the leader has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline_access::caller::Caller;
use mandoline_core::leader::pause_tracker::PauseProgress;
use mandoline_core::log::command::Command;
use mandoline_core::log::state::{CommandError, CommandReply};
use mandoline_core::proxies::pause_flags::{PauseId, PauseOrder, check_release};
use mandoline_proto::error::{WireError, need};
use mandoline_proto::flags::{millis, pause_id};
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::leader_router::{LEADER_STATUS_TIMEOUT, ask_leader, at_leader};
use crate::api::admin::operator::operator_of;
use crate::api::admin::rights::{of_pause, require_for, sees_pause};
use crate::api::admin::statuses::refused;

/// Starts a pause.
pub(super) async fn add(
    context: &AdminContext,
    request: Request<pb::AddPauseRequest>,
) -> Result<pb::AddPauseReply, Status> {
    let order = need(request.get_ref().order.clone(), "order")?;
    let order = PauseOrder::try_from(order)?;
    let by = operator_of(&request);
    at_leader!(context, request, add_pause, async {
        let command = Command::AddPause { order: order.clone() };
        match context.change(&by, command).await? {
            CommandReply::Pause(pause) => Ok(pb::AddPauseReply { id: pause.0 }),
            other => unreachable!("a pause is answered by its id, not {other:?}"),
        }
    })
    .await
}

/// Ends a pause. Its requests are released over the given time, or over the time in its order.
pub(super) async fn end(
    context: &AdminContext,
    request: Request<pb::EndPauseRequest>,
) -> Result<pb::EndPauseReply, Status> {
    let pb::EndPauseRequest { id, over_ms } = *request.get_ref();
    let id = pause_id(id, "id")?;
    let over = over_ms.map(Duration::from_millis);
    if let Some(over) = over {
        check_release(over).map_err(|error| WireError::new("over_ms", error))?;
    }

    let by = operator_of(&request);
    let caller = Caller::of(request.extensions());
    at_leader!(context, request, end_pause, async {
        let state = context.consensus.state();
        let order = state.flags.pauses.get(&id).map(|pause| &pause.order);

        // The permission depends on the scope of the pause, which the request does not contain. If
        // we do not know the pause, only an administrator may go on.
        let scope = order.map(|order| pb::Scope::from(&order.scope));
        require_for(&caller, of_pause(scope.as_ref()), "pause")?;

        // An unknown pause is no error yet, because a new leader may not have applied it. The
        // proposal finds out whether it exists.
        let over = over.or_else(|| order.map(|order| order.release_over)).unwrap_or_default();

        // While we hold the state, applying the command would have to copy it.
        drop(state);
        context.change(&by, Command::EndPause { id, over }).await?;
        Ok(pb::EndPauseReply {})
    })
    .await
}

/// Lists one pause or all, with their progress if the leader answers.
pub(super) async fn list(
    context: &AdminContext,
    request: Request<pb::ListPausesRequest>,
) -> Result<pb::ListPausesReply, Status> {
    // No pause has the id 0, which stands for all of them.
    let wanted = match request.get_ref().id {
        0 => None,
        id => Some(PauseId(id)),
    };
    let caller = Caller::of(request.extensions());

    let leader_reply = ask_leader!(context, LEADER_STATUS_TIMEOUT, request, list_pauses);
    if let Some(reply) = leader_reply.await? {
        return Ok(reply);
    }

    // Either this node is the leader, or no leader has responded and we list what we know.
    let progress = progress_here(context).await;
    let flags = Arc::clone(&context.consensus.state().flags);
    if let Some(id) = wanted
        && !flags.pauses.contains_key(&id)
    {
        return Err(refused(&CommandError::NoSuchPause(id)));
    }

    let mut pauses = Vec::new();
    for pause in flags.pauses.values() {
        if wanted.is_none_or(|id| id == pause.id) && sees_pause(&caller, pause) {
            let progress = progress.get(&pause.id).map(pause_progress);
            pauses.push(pb::PauseStatus { pause: Some(pause.into()), progress });
        }
    }
    Ok(pb::ListPausesReply { version: Some(flags.version.into()), pauses })
}

/// Returns the progress of all pauses if this node leads, because proxies report to the leader.
async fn progress_here(context: &AdminContext) -> BTreeMap<PauseId, PauseProgress> {
    if context.consensus.role().borrow().leader_term().is_none() {
        return BTreeMap::new();
    }

    let pauses = context.consensus.state().flags.pauses.keys().copied().collect();
    let progress = context.leader.progress(pauses).await;

    // A deposed leader has received no reports for a while, and would show all pauses as quiet.
    match context.consensus.confirm_leadership().await {
        Ok(()) => progress,
        Err(_) => BTreeMap::new(),
    }
}

/// Converts the progress of a pause.
fn pause_progress(progress: &PauseProgress) -> pb::PauseProgress {
    pb::PauseProgress {
        left_ms: millis(progress.left),
        proxies: progress.proxies as u64,
        heard: progress.heard as u64,
        in_flight: progress.count.in_flight,
        held: progress.count.held,
        quiet: progress.is_quiet(),
    }
}
