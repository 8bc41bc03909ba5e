//! The status as JSON, for programs.
//!
//! Slice keys are 16 hex digits, generations "incarnation.number", durations "5s", shares "10%",
//! and loads are units per second. Commands and files accept the same forms.

use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::job_text;
use crate::status_output::values::{
    Registration, caller_verdict, generation, has_too_few_requests, idlest, imbalance, job_name,
    job_state, loses_by_drain, metrics, millionths, pause_ids, registration, seconds, slice, store,
    total_load, units,
};

/// Returns the status of the cluster.
pub fn status_json(status: &pb::StatusReply) -> Value {
    json!({
        "cluster": status.cluster,
        "node": status.node,
        "leader": (status.leader != 0).then_some(status.leader),
        "term": status.term,
        "stale": status.stale,
        "last_log": status.last_log,
        "applied": status.applied,
        "nodes": status.nodes.iter().map(node_json).collect::<Vec<_>>(),
        "jobs": status.jobs.iter().map(job_json).collect::<Vec<_>>(),
        "pauses": pause_ids(&status.pauses),
    })
}

fn node_json(node: &pb::NodeStatus) -> Value {
    json!({
        "node": node.node,
        "client_address": node.client_address,
        "peer_address": node.peer_address,
        "voter": node.voter,
        "leader": node.leader,
        "reachable": node.reachable,
        "matched": node.matched,
        "change": (!node.change.is_empty()).then_some(&node.change),
    })
}

/// Returns the status of a job.
pub fn job_json(job: &pb::JobStatus) -> Value {
    let churn = job.churn.unwrap_or_default();
    json!({
        "name": job_name(job),
        "state": state_json(job),
        "deploys": job.deploys.iter().map(deploy_json).collect::<Vec<_>>(),
        "version": job.version,
        "generation": generation(job.generation),
        "slices": job.slices,
        "unserved": job.unserved,
        "load": units(total_load(job)),
        "callers": job.callers,
        "offered": units(job.offered),
        "offered_failed": units(job.offered_failed),
        "imbalance": imbalance(job),
        "idlest": idlest(job).map(|(task, of_mean)| json!({ "task": task, "of_mean": of_mean })),
        "hints": job.hints.iter().map(hint_json).collect::<Vec<_>>(),
        "incidents": job.incidents.iter().map(incidents_json).collect::<Vec<_>>(),
        "stale": job.stale,
        "too_few_requests": has_too_few_requests(job),
        "frozen": job.frozen,
        "pins": job.pins.len(),
        "brake": job.brake.as_ref().map(brake_json),
        "confined": job.confined.iter().map(quarantine_json).collect::<Vec<_>>(),
        "spec": job_text::json(job.spec.as_ref()),
        "churn": {
            "moves": churn.moves,
            "keys": millionths(churn.keys),
            "load": millionths(churn.load),
        },
        "tasks": job.tasks.iter().map(|task| task_json(job, task)).collect::<Vec<_>>(),
    })
}

/// Returns the status of a task.
pub fn task_json(job: &pb::JobStatus, task: &pb::TaskStatus) -> Value {
    let Registration { session, info, phase } = registration(task);
    json!({
        "name": info.name,
        "session": session,
        "address": info.address,
        "watch": (!info.watch.is_empty()).then_some(info.watch),
        "labels": info.labels,
        "capacity": f64::from(info.capacity) / 1_000.0,
        "revision": info.revision,
        "mandoline_version": (!task.mandoline_version.is_empty()).then_some(&task.mandoline_version),
        "phase": phase,
        "slices": task.slices,
        "key_share": task.key_share,
        "load": units(task.load),
        "metrics": metrics(job, task).collect::<Value>(),
        "stale": job.stale,
        "connected": task.connected,
        "suspect": task.suspect,
        "avoided_by": task.avoided_by,
        "latency_seconds": task.latency_seconds,
        "failure_share": task.failure_share,
        "limited": (!task.limited.is_empty()).then_some(&task.limited),
        "sockets": task.closing_sockets + task.kept_sockets,
        "waits_for": (!task.waits_for.is_empty()).then_some(&task.waits_for),
        "loses_by_drain": loses_by_drain(task),
        "store": store(task).map(|store| json!({
            "latency_seconds": store.latency().map(|time| time.as_secs_f64()),
            "unsaved_keys": store.unsaved_keys,
            "problem": store.problem,
        })),
    })
}

/// Returns the state of a job.
pub fn state_json(job: &pb::JobStatus) -> Value {
    let pb::JobState { name, why, advice } = job_state(job);
    let unless_empty = |text: String| (!text.is_empty()).then_some(text);
    json!({ "name": name, "why": unless_empty(why), "advice": unless_empty(advice) })
}

/// Returns a drain or a reload.
pub fn deploy_json(deploy: &pb::Deploy) -> Value {
    json!({
        "task": deploy.task,
        "stage": deploy.stage,
        "what": deploy.what,
        "advice": deploy.advice,
        "needs_attention": deploy.needs_attention,
        "seconds_ago": deploy.before_ms.map(|before| before / 1_000),
    })
}

/// Returns a hint.
pub fn hint_json(hint: &pb::Hint) -> Value {
    json!({ "hint": hint.name, "what": hint.what, "advice": hint.advice })
}

/// Returns the recent incidents of one kind.
pub fn incidents_json(incidents: &pb::Incidents) -> Value {
    json!({
        "incident": incidents.name,
        "what": incidents.what,
        "advice": incidents.advice,
        "count": incidents.count,
        "seconds_ago": incidents.before_ms / 1_000,
    })
}

fn brake_json(brake: &pb::Brake) -> Value {
    let missing = |missing: &pb::Missing| {
        let verdict = caller_verdict(missing);
        json!({ "task": missing.task, "session": missing.session, "callers": verdict })
    };
    json!({
        "held": seconds(brake.held_ms),
        "tasks": brake.tasks,
        "missing": brake.missing.iter().map(missing).collect::<Vec<_>>(),
    })
}

/// Returns a quarantine with its crashes.
pub fn quarantine_json(confined: &pb::Confined) -> Value {
    let crash = |crash: &pb::Crash| {
        json!({
            "task": crash.task,
            "session": crash.session,
            "before": seconds(crash.before_ms),
            "held": seconds(crash.held_ms),
        })
    };
    json!({
        "slice": slice(confined.slice),
        "task": confined.task,
        "crashes": confined.crashes.iter().map(crash).collect::<Vec<_>>(),
    })
}
