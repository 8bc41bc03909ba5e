//! Where a key is, how it came there, and what the balancer thinks of it.

use mandoline_access::caller::Caller;
use mandoline_core::balance::planner::Round;
use mandoline_core::leader::machine::NextRound;
use mandoline_core::leader::outlook::Outlook;
use mandoline_core::log::state::{CommandError, Job};
use mandoline_core::model::assignment::Replica;
use mandoline_core::model::hand_off::HandOffPhase;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Metric;
use mandoline_core::model::store_report::StoreReport;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::wall_time::WallTime;
use mandoline_proto::assignment::job_name;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::job_history::move_record;
use crate::api::admin::job_page::move_json;
use crate::api::admin::leader_router::{LEADER_STATUS_TIMEOUT, ask_leader};
use crate::api::admin::rights::sees_private_keys;
use crate::api::admin::statuses::refused;
use crate::api::admin::task_rows::round;
use crate::wall_clock::wall_time;

/// The most findings in an explanation. The JSON of `status` has all slow or failing tasks.
const FINDINGS_MAX: usize = 3;

/// Explains a key. The leader answers; without it, this node tells what it knows.
pub(super) async fn explain(
    context: &AdminContext,
    request: Request<pb::ExplainKeyRequest>,
) -> Result<pb::ExplainKeyReply, Status> {
    let name = job_name(&request.get_ref().job)?;
    let pb::ExplainKeyRequest { key, slice_key, .. } = request.get_ref();
    let key = slice_key.map_or_else(|| SliceKey::of(key), SliceKey);
    let shows_keys = sees_private_keys(&Caller::of(request.extensions()), name.as_str());
    let leader_reply = ask_leader!(context, LEADER_STATUS_TIMEOUT, request, explain_key);
    if let Some(reply) = leader_reply.await? {
        return Ok(reply);
    }

    let next = context.leader.next_round(name.clone()).await;
    let state = context.consensus.state();
    let losses = context.leader.work.losses(&name, context.consensus.incidents(), wall_time());
    let pending = context.leader.work.pending(&name);
    let stores = context.leader.work.stores(&name);
    // The planner may take some milliseconds, and heartbeats run beside this.
    let explanation = spawn_blocking(move || {
        let job = state.job(&name)?;
        let mut reply = reply(job, key, next.as_deref());
        let was_at = |task: &str| {
            reply.owners.iter().any(|owner| owner.task == task)
                || reply.moves.iter().any(|past| past.from_task == task)
        };
        let loss = losses.iter().find_map(|it| it.describe_for(key, was_at(it.task.as_str())));
        let transit = job.assignment.get(key).1.transit.as_deref();
        let owner = transit.filter(|it| it.step == HandOffPhase::Finishing).and_then(|it| it.from);
        let waits_for = owner.and_then(|owner| pending.get(&owner)?.describe(shows_keys));
        let store = reply.owners.iter().find_map(|owner| stores.get(&SessionId(owner.session)));
        reply.store = store.map(StoreReport::describe).unwrap_or_default();
        reply.loss = loss.unwrap_or_default();
        reply.waits_for = waits_for.unwrap_or_default();
        Ok::<_, CommandError>(reply)
    });
    let explanation = explanation.await.map_err(|_| Status::internal("the planner panicked"))?;
    explanation.map_err(|error| refused(&error))
}

fn reply(job: &Job, key: SliceKey, next: Option<&NextRound>) -> pb::ExplainKeyReply {
    let (slice, assigned) = job.assignment.get(key);
    let task = |session: SessionId| job.assignment.tasks.get(&session);
    let name = |session| task(session).map_or_else(String::new, |task| task.info.name.to_string());
    let owner = |replica: &Replica| pb::KeyOwner {
        task: name(replica.session),
        address: task(replica.session).map_or_else(String::new, |it| it.info.address.to_string()),
        session: replica.session.0,
        since: Some(replica.since.into()),
        since_ms: since(job, key, *replica).map_or(0, WallTime::as_millis),
    };
    let transit = assigned.transit.as_deref();

    // The leader's loads are newer than the stored ones.
    let round = next.and_then(|next| next.round.as_ref());
    let leader_loads = round.map(|round| {
        let total: Load = round.loads.iter().copied().sum();
        (round.loads[round.assignment.slices.index_of(key)], total)
    });
    let (load, total) = leader_loads.unwrap_or_else(|| {
        let total = job.assignment.slices.iter().map(|(_, assigned)| assigned.load).sum();
        (assigned.load, total)
    });

    let outlook = next.map(|next| {
        let outlook = Outlook::of(job, key, next);
        let findings = next.findings(name).into_iter().take(FINDINGS_MAX);
        let sentences: Vec<_> = std::iter::once(outlook.describe(name)).chain(findings).collect();
        pb::SliceOutlook {
            name: outlook.name().to_owned(),
            text: sentences.join("; "),
            next_round_ms: millis(next.due),
        }
    });
    pb::ExplainKeyReply {
        slice_key: key.0,
        slice: Some(slice.into()),
        generation: Some(job.assignment.generation.into()),
        owners: assigned.replicas.as_slice().iter().map(owner).collect(),
        next_task: transit.map_or_else(String::new, |transit| name(transit.to)),
        hand_off: transit.map_or_else(String::new, |transit| transit.step.to_string()),
        load: load.milli(),
        total: total.milli(),
        moves: job.history.of(key).into_iter().map(|past| move_record(job, past)).collect(),
        outlook,
        metrics: round.map(|round| slice_metrics(round, key)).unwrap_or_default(),
        ..pb::ExplainKeyReply::default()
    }
}

/// Returns each metric of the spec for the slice of a key.
fn slice_metrics(round: &Round, key: SliceKey) -> Vec<pb::SliceMetric> {
    let slice = round.assignment.slices.index_of(key);
    let metric = |Metric { name, .. }: &Metric| {
        let reported = round.metrics.iter().find(|reported| reported.name == *name);
        pb::SliceMetric {
            name: name.clone(),
            value: reported.map_or(0, |it| it.loads[slice].milli()),
            total: reported.map_or(0, |it| it.loads.iter().copied().sum::<Load>().milli()),
        }
    };
    round.policy.spec.metrics.iter().map(metric).collect()
}

/// Returns an explanation for the web page.
pub(crate) fn explanation_json(reply: &pb::ExplainKeyReply) -> Value {
    let owner = |owner: &pb::KeyOwner| json!({ "task": owner.task, "address": owner.address, "since": owner.since_ms });
    let slice = reply.slice.and_then(|slice| Slice::try_from(slice).ok());
    json!({
        "hash": SliceKey(reply.slice_key).to_string(),
        "slice": slice.map_or_else(String::new, |slice| slice.to_string()),
        "load": round(Load::from_milli(reply.load).units()),
        "share": reply.load as f64 / reply.total.max(1) as f64,
        "owners": reply.owners.iter().map(owner).collect::<Value>(),
        "next_task": reply.next_task,
        "hand_off": reply.hand_off,
        "loss": reply.loss,
        "waits_for": reply.waits_for,
        "store": reply.store,
        "balancer": reply.outlook.as_ref().map(|outlook| &outlook.text),
        "moves": reply.moves.iter().map(move_json).collect::<Value>(),
    })
}

/// Returns the time since which a task serves the slice of a key.
fn since(job: &Job, key: SliceKey, replica: Replica) -> Option<WallTime> {
    let moves = job.history.of(key);
    if let Some(past) = moves.iter().find(|past| past.generation == replica.since) {
        return Some(past.origin.as_ref()?.at);
    }
    // A task that came back gets its slices without a move. With several replicas, the move may
    // only be forgotten.
    let is_alone = job.assignment.get(key).1.replicas.as_slice().len() == 1;
    if is_alone { job.began.get(&replica.session).copied() } else { None }
}
