//! The data of the web page: the state of the cluster, and of one job. The leader builds it; other
//! nodes pass it on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mandoline_access::caller::Caller;
use mandoline_core::balance::heat_map::{HEAT_RANGES, by_range};
use mandoline_core::log::state::{ClusterState, Job};
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::proxies::pause_flags::{Pause, PausePhase};
use mandoline_proto::assignment::job_name;
use mandoline_proto::pb;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tonic::{Request, Status};

use crate::api::admin::cluster_status::own_alarms;
use crate::api::admin::context::AdminContext;
use crate::api::admin::job_page::{CHANGES_SHOWN, describe, hot_keys, ratio_as_f64, unserved};
use crate::api::admin::job_status::job_status;
use crate::api::admin::leader_router::{AUTHORIZATION, ask_leader};
use crate::api::admin::page_cache::RenderedPage;
use crate::api::admin::rights::{reads, sees, sees_caller, sees_private_keys};
use crate::api::admin::statuses::refused;
use crate::api::admin::task_rows::{round, task_rows};
use crate::heat_recorder::{busiest, slice_loads};
use crate::incidents::{IncidentKind, SessionEnd};
use crate::job_state::StateSources;
use crate::leader_loop::TaskMeasurements;
use crate::raft::{MemberStatus, RaftRole};
use crate::task_load_history::{LoadSample, SampledLoads};
use crate::wall_clock::wall_time;

/// The tasks that went away: enough for a rollout of a small job.
const GONE_SHOWN: usize = 20;
/// The timeout for the leader. A job with 300,000 slices takes it a tenth of a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for another node to return its alarms.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// The rows of the table of hot keys.
const HOT_SHOWN: usize = 10;

/// Returns the data of a page.
pub(super) async fn page_data(
    context: &Arc<AdminContext>,
    request: Request<pb::PageDataRequest>,
) -> Result<pb::PageDataReply, Status> {
    let caller = Caller::of(request.extensions());
    let mut request = request;
    // All callers share the cached pages. So this node asks for everything, and leaves out what
    // this caller may not read.
    if caller.name().is_some() {
        request.extensions_mut().remove::<Caller>();
        request.metadata_mut().remove(AUTHORIZATION);
    }
    let job = request.get_ref().job.clone();
    let key = (job.clone(), request.get_ref().heat_after);

    // The page is rendered even if this caller gives up: the next one can use it.
    let context = Arc::clone(context);
    let page = tokio::spawn(async move {
        let render = async {
            match ask_leader!(context, LEADER_TIMEOUT, request, page_data).await? {
                Some(pb::PageDataReply { json, by_leader }) => {
                    Ok(RenderedPage { json, by_leader, cost: Duration::ZERO })
                }
                None => own_data(&context, &key.0, key.1).await,
            }
        };
        context.pages.get_or(key.clone(), render).await
    });
    let page = page.await.map_err(|_| Status::internal("the page's data could not be made"))?;
    let RenderedPage { json, by_leader, .. } = page?;
    let json = if caller.name().is_some() { readable_by(&caller, &job, &json) } else { json };
    Ok(pb::PageDataReply { json, by_leader })
}

/// Returns a page without the rows about the jobs and documents of others, and without the texts of
/// keys that the caller may not read.
fn readable_by(caller: &Caller, job: &str, json: &[u8]) -> Bytes {
    let mut page: Value = serde_json::from_slice(json).unwrap_or_default();
    for (list, job) in [("jobs", "name"), ("alarms", "job"), ("pauses", "job")] {
        if let Some(rows) = page[list].as_array_mut() {
            rows.retain(|row| {
                let text = |field: &str| row[field].as_str().unwrap_or_default();
                sees(caller, text(job))
                    && reads(caller, text("document"))
                    && sees_caller(caller, text("caller"))
            });
        }
    }
    if !sees_private_keys(caller, job)
        && let Some(Value::Array(rows)) = page.pointer_mut("/job/hot")
    {
        for row in rows.iter_mut().filter(|row| row["redacted"].is_string()) {
            row["key"] = row["redacted"].clone();
        }
    }
    page.to_string().into()
}

/// Builds the data from what this node knows. Only the leader knows loads.
async fn own_data(
    context: &AdminContext,
    job: &str,
    heat_after: u64,
) -> Result<RenderedPage, Status> {
    let state = context.consensus.state();
    let mut page = cluster(context, &state).await;
    // The wait for other nodes uses no CPU time, so it is not part of the cost.
    let began = Instant::now();
    let mut measurements = context.leader.all_measurements().await;
    let sources = StateSources::read(&context.consensus, &context.leader);
    let by_leader = context.consensus.role().borrow().leader_term().is_some();
    let line = |(name, job): (&JobName, &Job)| {
        let unmeasured = TaskMeasurements::new();
        job_line(job, measurements.get(name).unwrap_or(&unmeasured), &sources, by_leader)
    };
    page["jobs"] = state.jobs.iter().map(line).collect();
    if !job.is_empty() {
        let name = job_name(job)?;
        let measurements = measurements.remove(&name).unwrap_or_default();
        page["job"] = job_data(context, state, name, measurements, &sources, heat_after).await?;
    }
    let cost = began.elapsed();
    Ok(RenderedPage { json: page.to_string().into(), by_leader, cost })
}

/// Returns the data of one job. It rests on the status that the commands show too.
async fn job_data(
    context: &AdminContext,
    state: Arc<ClusterState>,
    name: JobName,
    measurements: TaskMeasurements,
    sources: &StateSources,
    heat_after: u64,
) -> Result<Value, Status> {
    let job = state.job(&name).map_err(|error| refused(&error))?;
    let next = context.leader.next_round(name.clone()).await;
    let hints = context.leader.hints().await.remove(&name).unwrap_or_default();
    let hottest = context.leader.hottest(name.clone(), HOT_SHOWN).await.unwrap_or_default();
    // All callers share this data, so it names keys that wait by their hashes.
    let status = job_status(context, sources, job, &measurements, hints, false);
    let faults = sources.faults(job, &measurements);
    let gone = context.consensus.incidents().ends(&name, GONE_SHOWN, wall_time());
    let heat = heat_columns(context, &name, heat_after);
    let mut task_loads = context.heat.task_loads_after(&name, heat_after);

    // Planning and sorting may take milliseconds, and heartbeats run beside this.
    let page = spawn_blocking(move || {
        let job = &state.jobs[&name];
        let tasks = task_rows(job, &status, &measurements, &faults);
        let mut page = describe(job, next.as_deref(), &tasks);
        // Without a leader, the stored loads would pass for present ones.
        let is_known = !status.stale;
        let slices = if is_known { slice_loads(job, next.as_deref()) } else { Vec::new() };
        let now = by_range(&slices, HEAT_RANGES).into_iter().filter(|_| is_known);
        let load: Load = measurements.values().map(|task| task.load).sum();
        task_loads.push(LoadSample::new(job, &measurements, wall_time().as_millis()));

        page["load"] = is_known.then(|| round(load.units())).into();
        page["callers"] = is_known.then_some(status.callers).into();
        page["now"] = now.map(|load| round(load.units())).collect();
        page["busiest_now"] = busiest(job, &measurements).map(ratio_as_f64).into();
        page["task_loads"] = task_loads.iter().map(load_sample).collect();
        page["heat"] = heat;
        page["hot"] = hot_keys(job, &hottest);
        page["hints"] = status.hints.iter().map(hint).collect();
        page["incidents"] = status.incidents.iter().map(incident).collect();
        page["deploys"] = status.deploys.iter().take(CHANGES_SHOWN).map(deploy).collect();
        page["deploys_omitted"] = status.deploys.len().saturating_sub(CHANGES_SHOWN).into();
        page["gone"] = gone.iter().map(gone_task).collect();
        page
    });
    page.await.map_err(|_| Status::internal("the planner panicked"))
}

/// Returns the columns of a job's heat map after the minute `heat_after`.
fn heat_columns(context: &AdminContext, name: &JobName, heat_after: u64) -> Value {
    let columns = context.heat.columns_after(name, heat_after);
    let cells = |loads: &mut dyn Iterator<Item = Load>| -> Value {
        loads.map(|load| round(load.units())).collect()
    };
    columns
        .iter()
        .map(|column| {
            json!([column.minute, cells(&mut column.loads()), column.busiest.map(ratio_as_f64)])
        })
        .collect()
}

/// Returns the time of a sample, and the load of each line of the chart by its name.
fn load_sample(sample: &LoadSample) -> Value {
    let units = |load: &Load| round(load.units());
    let loads: Value = match &sample.loads {
        SampledLoads::Each(tasks) => {
            tasks.iter().map(|(name, load)| (name.as_str(), units(load))).collect()
        }
        SampledLoads::Spread { busiest, median, idlest } => json!({
            "the busiest task": units(busiest),
            "the median task": units(median),
            "the idlest task": units(idlest),
        }),
    };
    json!([sample.at_ms, loads])
}

/// Describes the cluster: nodes, pauses, and the alarms of all nodes.
async fn cluster(context: &AdminContext, state: &Arc<ClusterState>) -> Value {
    let status = context.consensus.status();
    let me = status.node;
    let is_leader = matches!(status.role, RaftRole::Leader { .. });
    let leader =
        status.members.iter().find(|it| it.leader && context.consensus.has_leader_contact());
    let leader = leader.map(|member| member.node.0);
    let node = |member: &MemberStatus| {
        json!({
            "node": member.node.0,
            "address": member.member.client,
            "role": if leader == Some(member.node.0) { "leader" } else if member.voter { "follower" } else { "learner" },
            "answers": Some(member.node) == me || (is_leader && member.reachable),
        })
    };

    // The leader skips the members that it knows to be unreachable.
    let may_answer = |member: &&MemberStatus| member.reachable || !is_leader;
    let others = status.members.iter().filter(|member| Some(member.node) != me).filter(may_answer);
    let check_call = others.map(async |member| {
        let check_call = context.router.ask_node(&member.member.client);
        timeout(NODE_TIMEOUT, check_call).await.ok()?.ok()
    });
    let mut alarms = BTreeMap::new();
    for reply in join_all(check_call).await.into_iter().flatten().chain([own_alarms(context)]) {
        for alarm in reply.alarms {
            let about = (alarm.job.clone(), alarm.node, alarm.document.clone());
            alarms.insert((alarm.name.clone(), about, alarm.caller.clone()), alarm);
        }
    }

    let alarm = |alarm: pb::Alarm| {
        json!({
            "name": alarm.name,
            "job": alarm.job,
            "node": alarm.node,
            "document": alarm.document,
            "caller": alarm.caller,
            "what": alarm.what,
            "advice": alarm.advice,
            "seconds": alarm.lasts_ms / 1_000,
        })
    };
    json!({
        "cluster": status.cluster.map(|cluster| cluster.to_string()),
        "leader": leader,
        "at": wall_time().as_millis(),
        "nodes": status.members.iter().map(node).collect::<Value>(),
        "pauses": state.flags.pauses.values().map(pause).collect::<Value>(),
        "alarms": alarms.into_values().map(alarm).collect::<Value>(),
    })
}

fn job_line(
    job: &Job,
    measurements: &TaskMeasurements,
    sources: &StateSources,
    is_leader: bool,
) -> Value {
    let pb::JobState { name, why, advice } = sources.state_of(job, measurements).into();
    let load: Load = measurements.values().map(|task| task.load).sum();
    json!({
        "name": job.spec.name.as_str(),
        "exclusive": job.assignment.is_exclusive(),
        "state": { "name": name, "why": why, "advice": advice },
        "tasks": job.assignment.task_count(),
        "slices": job.assignment.slices.count(),
        "load": is_leader.then(|| round(load.units())),
        // The page of 0.1.1 reads these.
        "unserved": unserved(job),
        "moves": job.churn.moves,
        "frozen": job.frozen,
    })
}

fn pause(pause: &Pause) -> Value {
    json!({
        "id": pause.id.to_string(),
        "job": pause.order.scope.job.as_ref().map(JobName::as_str),
        "scope": pause.order.scope.to_string(),
        "why": &*pause.order.why,
        "seconds": pause.order.lasts.as_secs(),
        "releasing": matches!(pause.phase, PausePhase::Releasing { .. }),
    })
}

fn hint(hint: &pb::Hint) -> Value {
    json!({ "name": hint.name, "what": hint.what, "advice": hint.advice })
}

fn deploy(deploy: &pb::Deploy) -> Value {
    json!({
        "name": format!("{}: {}", deploy.task, deploy.stage.replace('_', " ")),
        "what": deploy.what,
        "advice": deploy.advice,
        "seconds": deploy.before_ms.map(|before| before / 1_000),
        "is_bad": deploy.needs_attention,
    })
}

fn gone_task(end: &SessionEnd) -> Value {
    let why = end.incident.map_or("stopped, or was drained", IncidentKind::predicate);
    json!({ "name": end.task.as_str(), "why": why, "at": end.at.as_millis() })
}

fn incident(incidents: &pb::Incidents) -> Value {
    let pb::Incidents { name, what, advice, before_ms, .. } = incidents;
    json!({ "name": name, "what": what, "advice": advice, "seconds": before_ms / 1_000 })
}
