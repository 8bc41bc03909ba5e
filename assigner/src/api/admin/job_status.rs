//! The status of a job, as operators see it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::leader::brake::CallerVerdict;
use mandoline_core::leader::hints::Hint;
use mandoline_core::log::state::{Job, JobStore};
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{SessionId, Task, TaskPhase};
use mandoline_core::model::time::Time;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;

use crate::alarms::AlarmKind;
use crate::api::admin::context::AdminContext;
use crate::api::admin::deploys::DeployFacts;
use crate::job_state::StateSources;
use crate::leader_loop::{ActiveBrake, TaskMeasurement};
use crate::task_loss::loss_summary;
use crate::wall_clock::wall_time;

/// Returns the status of a job, with the leader's measurements if they are known, else with the
/// stored loads. Without `shows_keys`, keys are named by their hashes.
pub(super) fn job_status(
    context: &AdminContext,
    sources: &StateSources,
    job: &Job,
    measurements: &BTreeMap<SessionId, TaskMeasurement>,
    hints: Vec<Hint>,
    shows_keys: bool,
) -> pb::JobStatus {
    let AdminContext { consensus, leader, .. } = context;
    let name = &job.spec.name;
    let pending = leader.work.pending(name);
    let loaded_keys = leader.work.loaded_keys(name);
    let key_usage = leader.work.key_usage(name);
    let stores = leader.work.stores(name);
    let last_requests = leader.work.last_requests(name);
    let losses = leader.work.losses(name, consensus.incidents(), wall_time());
    let offered = sources.callers.get(name).cloned().unwrap_or_default();
    let stale = consensus.role().borrow().leader_term().is_none();

    let mut task_totals: BTreeMap<SessionId, (u64, Load)> = BTreeMap::new();
    let mut unserved = 0;
    for (_, assigned) in job.assignment.slices.iter() {
        let replicas = assigned.replicas.as_slice();
        unserved += u64::from(replicas.is_empty());
        for replica in replicas {
            let (slices, load) = task_totals.entry(replica.session).or_default();
            *slices += 1;
            *load += assigned.load.share(1, replicas.len() as u128);
        }
    }

    let task = |((session, task), key_share): ((&SessionId, &Arc<Task>), f64)| {
        let (slices, stored_load) = task_totals.get(session).copied().unwrap_or_default();
        let measure = measurements.get(session);
        let metrics =
            measure.iter().flat_map(|measure| measure.metrics).take(job.spec.metrics.len());
        let is_draining = task.phase == TaskPhase::Draining;
        let unstored = loaded_keys.get(session).filter(|keys| is_draining && **keys > 0);
        let waits_for = pending.get(session).and_then(|it| it.describe(shows_keys));
        let waits_for =
            waits_for.or_else(|| Some(format!("its hook to evict {} of its keys", unstored?)));
        let performance = measure.map(|measure| measure.performance).unwrap_or_default();
        let moved = key_usage.get(session).map(|usage| usage.carry.moved).unwrap_or_default();
        pb::TaskStatus {
            task: Some(task.as_ref().into()),
            slices,
            load: measure.map_or(stored_load, |measure| measure.load).milli(),
            connected: measure.is_some_and(|measure| measure.connected),
            suspect: measure.is_some_and(|measure| measure.suspect),
            avoided_by: measure.map_or(0, |measure| measure.avoided_by as u64),
            too_few_requests: measure.is_some_and(|measure| measure.too_few_requests),
            key_share: Some(key_share),
            closing_sockets: measure.map_or(0, |measure| measure.sockets.closing),
            kept_sockets: measure.map_or(0, |measure| measure.sockets.kept),
            metrics: metrics.map(Load::milli).collect(),
            waits_for: waits_for.unwrap_or_default(),
            last_requests: last_requests.get(session).copied().unwrap_or_default(),
            latency_seconds: performance.latency.map(|latency| latency.as_secs_f64()),
            failure_share: performance.failures.map(|it| f64::from(it.millionths()) / 1e6),
            limited: performance.limit.map(|limit| limit.to_string()).unwrap_or_default(),
            moved_keys: moved.with_state,
            moved_empty_keys: moved.empty,
            store: stores.get(session).map(Into::into),
            mandoline_version: leader.sessions.version(name, *session).unwrap_or_default(),
        }
    };

    let tasks: Vec<_> =
        job.assignment.tasks.iter().zip(job.assignment.key_shares()).map(task).collect();
    let faults = &sources.faults(job, measurements);
    let reloads = leader.work.reloads(name);
    let facts = DeployFacts { job, tasks: &tasks, faults, pending: &pending, reloads };
    let deploys = if stale { Vec::new() } else { facts.deploys() };

    let hint = |Hint { kind, what, advice }| pb::Hint { name: kind.to_string(), what, advice };
    let late_alarms = leader.work.key_alarms(name).into_iter().filter_map(|(session, report)| {
        let (what, advice) = report.describe(&job.assignment.tasks.get(&session)?.info.name)?;
        Some(pb::Hint { name: AlarmKind::KeyAlarmsLate.to_string(), what, advice: advice.into() })
    });
    pb::JobStatus {
        hints: hints.into_iter().map(hint).chain(late_alarms).collect(),
        stale,
        state: Some(sources.state_of(job, measurements).into()),
        deploys,
        incidents: incidents(context, name),
        losses: losses.iter().map(Into::into).collect(),
        deleting: job.deleting,
        store_id: job.store.id().unwrap_or_default().to_owned(),
        never_had_store: job.store == JobStore::New,
        database: job.database.as_ref().map(Into::into),
        spec: Some((&job.spec).into()),
        version: job.version,
        generation: Some(job.assignment.generation.into()),
        slices: job.assignment.slices.count() as u64,
        churn: Some((&job.churn).into()),
        tasks,
        unserved,
        frozen: job.frozen,
        pins: job.pins.iter().map(pb::Pin::from).collect(),
        callers: offered.callers as u64,
        offered: offered.load.milli(),
        offered_failed: offered.failed.milli(),
        brake: sources.brakes.get(name).map(|brake_state| brake_status(job, brake_state)),
        confined: job.quarantines.iter().map(pb::Confined::from).collect(),
    }
}

/// Describes the recent incidents of a job, and its lost work.
fn incidents(context: &AdminContext, job: &JobName) -> Vec<pb::Incidents> {
    let log = context.consensus.incidents();
    let mut incidents = log.summaries(job, wall_time());
    incidents.extend(loss_summary(&context.leader.work.losses(job, log, wall_time())));
    incidents
}

/// Returns the missing tasks of a job, with the reports of their callers.
fn brake_status(job: &Job, brake_state: &ActiveBrake) -> pb::Brake {
    let missing = |(session, report): (&SessionId, &Option<(CallerVerdict, Time)>)| {
        let verdict = match report {
            None => pb::Word::Unspecified,
            Some((CallerVerdict::Served, _)) => pb::Word::Served,
            Some((CallerVerdict::Failing, _)) => pb::Word::Failing,
        };
        let task = job.assignment.tasks.get(session);
        pb::Missing {
            task: task.map_or_else(String::new, |task| task.info.name.to_string()),
            session: session.0,
            word: verdict.into(),
            word_ms: report.map_or(0, |(_, since)| millis(brake_state.elapsed_since(since))),
        }
    };
    pb::Brake {
        held_ms: millis(brake_state.held_for()),
        tasks: brake_state.hold.tasks as u64,
        missing: brake_state.hold.missing.iter().map(missing).collect(),
    }
}
