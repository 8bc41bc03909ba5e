//! Slices: pins, quarantine and hot keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mandoline_access::caller::Caller;
use mandoline_core::log::command::Command;
use mandoline_core::model::key_hash::KeyText;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::store_report::{HeavyKeys, RankedKey};
use mandoline_core::model::task::SessionId;
use mandoline_proto::assignment::{job_name, task_name};
use mandoline_proto::error::{WireError, need};
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::leader_router::{apply_at_leader, at_leader};
use crate::api::admin::rights::sees_private_keys;
use crate::api::admin::statuses::LeaderCallError;

/// The number of hot keys in a list, unless the caller asks for another.
const HOT_SHOWN: usize = 20;
/// The most hot keys in a list: more are not hot.
const HOT_SHOWN_MAX: usize = 1_000;

/// Pins a slice to a task.
pub(super) async fn pin(
    context: &AdminContext,
    request: Request<pb::PinSliceRequest>,
) -> Result<pb::PinSliceReply, Status> {
    let pb::PinSliceRequest { job, slice, task } = request.get_ref();
    let job = job_name(job)?;
    let slice = parse_slice(*slice)?;
    let task = task_name(task)?;
    apply_at_leader!(context, request, pin_slice, Command::Pin { job, slice, task })
}

/// Removes a pin.
pub(super) async fn unpin(
    context: &AdminContext,
    request: Request<pb::UnpinSliceRequest>,
) -> Result<pb::UnpinSliceReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let slice = parse_slice(request.get_ref().slice)?;
    apply_at_leader!(context, request, unpin_slice, Command::Unpin { job, slice })
}

/// Ends the quarantine of a slice.
pub(super) async fn release(
    context: &AdminContext,
    request: Request<pb::ReleaseSliceRequest>,
) -> Result<pb::ReleaseSliceReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let slice = parse_slice(request.get_ref().slice)?;
    apply_at_leader!(context, request, release_slice, Command::EndQuarantine { job, slice })
}

/// Lists the hottest keys of a job.
pub(super) async fn list_hot(
    context: &AdminContext,
    request: Request<pb::ListHotRequest>,
) -> Result<pb::ListHotReply, Status> {
    let job = job_name(&request.get_ref().job)?;
    let limit = match request.get_ref().most {
        0 => HOT_SHOWN,
        limit => (limit as usize).min(HOT_SHOWN_MAX),
    };
    let sees_all = sees_private_keys(&Caller::of(request.extensions()), job.as_str());
    let order = request.get_ref().order();
    at_leader!(context, request, list_hot, async {
        let state = context.consensus.state();
        let tasks = &state.job(&job)?.assignment.tasks;
        let name = |session| Some(tasks.get(&session)?.info.name.to_string());
        let readable = |text: KeyText| {
            // Tasks with a store take their keys from URLs, and a link can be a secret.
            let is_private = text.is_private() || order != pb::HotOrder::Load;
            (sees_all || !is_private).then(|| Bytes::copy_from_slice(text.as_bytes()))
        };
        if order != pb::HotOrder::Load {
            let reports = context.leader.work.heavy_keys(&job);
            let hot = heaviest(reports, order).into_iter().filter_map(|(session, ranked)| {
                Some(pb::Hot {
                    slice: Slice::new(ranked.key, ranked.key).map(Into::into),
                    text: ranked.text.and_then(readable).unwrap_or_default(),
                    load: 0,
                    figure: ranked.figure,
                    tasks: vec![name(session)?],
                })
            });
            return Ok(pb::ListHotReply {
                hot: hot.take(limit).collect(),
                total: 0,
                order: order.into(),
            });
        }

        let found = context.leader.hottest(job.clone(), limit).await;
        let (hot, total) = found.ok_or_else(LeaderCallError::lost_leadership)?;
        let hot = hot.into_iter().map(|hot| pb::Hot {
            slice: Some(hot.slice.into()),
            text: hot.text.and_then(readable).unwrap_or_default(),
            load: hot.load.milli(),
            figure: 0,
            tasks: hot.tasks.into_iter().filter_map(name).collect(),
        });
        Ok(pb::ListHotReply { hot: hot.collect(), total: total.milli(), order: order.into() })
    })
    .await
}

/// Merges the lists of all tasks, with the highest figure first.
fn heaviest(
    reports: BTreeMap<SessionId, HeavyKeys>,
    order: pb::HotOrder,
) -> Vec<(SessionId, RankedKey)> {
    let mut all = Vec::new();
    for (session, HeavyKeys { largest, longest_held }) in reports {
        let list = if order == pb::HotOrder::Size { largest } else { longest_held };
        all.extend(list.into_iter().map(|ranked| (session, ranked)));
    }
    all.sort_by_key(|(_, ranked)| Reverse(ranked.figure));
    all
}

fn parse_slice(slice: Option<pb::Slice>) -> Result<Slice, WireError> {
    need(slice, "slice").and_then(Slice::try_from)
}
