//! What the leader finds about a job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mandoline_core::leader::brake::CallerVerdict;
use mandoline_core::leader::caller_reports::CallerTotals;
use mandoline_core::log::state::{ClusterState, Job};
use mandoline_core::model::hand_off::HandOffPhase;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::region::REGION;
use mandoline_core::model::store_report::{HeavyKeys, RankedKey, StoreReport};
use mandoline_core::model::task::{SessionId, TaskPhase};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::model::work_report::{AlarmReport, PendingWork, ServerFaults};
use mandoline_core::owner::key_capacity::KeyUsage;
use mandoline_core::owner::store::STATE_MAX_BYTES;
use mandoline_distributor::hub::watcher_list::LaggingWatcher;

use crate::alarms::{AlarmKind, AlarmSubject, Finding};
use crate::incidents::{IncidentKind, IncidentLog, task_list};
use crate::leader_loop::ActiveBrake;
use crate::raft::{MemberStatus, RaftStatus};
use crate::task_loss::TaskLoss;

/// The most moves that are watched. An alarm names one and the number of the others.
const MOVES_MAX: usize = 1_000;
/// A task is unstable after this many incidents. A rolling restart by SIGKILL causes only one for
/// each task, and scripts wait for `check` between its steps.
const UNSTABLE_FROM: usize = 3;
/// The time in which those incidents count, and so the longest that the alarm outlasts its cause.
const UNSTABLE_WITHIN: Duration = Duration::from_secs(120);
/// How long a loss is an alarm. Monitoring sees it several times, and it stays on as an incident.
const LOSS_ALARM_FOR: Duration = Duration::from_secs(120);

/// Returns the findings about a job.
pub(super) fn job_findings(
    job: &Job,
    brake: Option<&ActiveBrake>,
    callers: Option<&CallerTotals>,
    unhealthy: &[SessionId],
) -> Vec<Finding> {
    let name = &job.spec.name;
    let assignment = &job.assignment;
    let task = |session: &SessionId| {
        let task = assignment.tasks.get(session);
        task.map_or_else(|| session.to_string(), |task| task.info.name.to_string())
    };
    let mut findings = Vec::new();
    let mut add = |kind, detail: String, what: String, advice: String| {
        let about = AlarmSubject::Job(name.clone());
        findings.push(Finding { kind, about, detail, what, advice });
    };

    let slices = || assignment.slices.iter();
    let unserved = slices().filter(|(_, it)| it.replicas.as_slice().is_empty()).count();
    // A new job without tasks is no problem yet.
    if unserved > 0 && (!assignment.tasks.is_empty() || job.churn.moves > 0) {
        let all = assignment.slices.count();
        let what =
            format!("{unserved} of {all} slices have no task, so requests for their keys fail");
        add(AlarmKind::SlicesUnserved, String::new(), what, unserved_advice(job));
    }

    if let Some(brake) = brake {
        let missing = brake.hold.missing.len();
        // Tasks that join during a hold can go missing too.
        let all = brake.hold.tasks.max(assignment.tasks.len());
        let first = brake_advice(brake);
        let what =
            format!("{missing} of {all} tasks are missing at once, so nothing is reassigned");
        let advice =
            format!("{first}. If you know that they are gone: mandoline task believe-lost {name}");
        add(AlarmKind::TasksMissing, String::new(), what, advice);
    }

    for task in unhealthy.iter().map(task) {
        let what =
            format!("{task} fails its health checks, and no healthy task has taken its keys");
        let advice = "check what the servers share, such as a database. The log of each agent names the failure";
        add(AlarmKind::TasksUnhealthy, task, what, advice.to_owned());
    }

    for (caller, session) in callers.iter().flat_map(|callers| &callers.misrouting) {
        let task = task(session);
        let what = format!("the caller at {caller} keeps sending {task} the keys of other tasks");
        let advice = format!(
            "let it take the key from the same place as the --key of {task}'s gate, and route by the assignment"
        );
        add(AlarmKind::CallersMisroute, caller.to_string(), what, advice);
    }

    for quarantine in &job.quarantines {
        let slice = quarantine.slice;
        let keeper = &quarantine.task;
        let release = format!("then run: mandoline assignment release {name} {slice}");
        let key = slice.first();
        let (what, advice) = match slice.width() == 1 && job.store.id().is_some() {
            true => (
                format!("the key @{key} crashes tasks, and is quarantined on {keeper}"),
                format!(
                    "its saved state may be the cause, so keep a copy by `mandoline store show {name} @{key} --raw`. Fix the server, or give the state up by `mandoline store delete {name} @{key}`, and {release}"
                ),
            ),
            false => (
                format!("keys in {slice} crash tasks, and are quarantined on {keeper}"),
                format!("find the request that crashes it, {release}"),
            ),
        };
        add(AlarmKind::KeysQuarantined, slice.to_string(), what, advice);
    }

    for task in assignment.losing_by_drain() {
        let task = task.info.name.to_string();
        let what = format!("other tasks cannot fetch the state of {task}, so a drain loses it");
        let advice = "start tasks with --tls-cert, --tls-key, --tls-ca and --token-file, or with --watch-listen";
        add(AlarmKind::StateLostByDrain, task, what, advice.to_owned());
    }

    let moving = slices().filter_map(|(slice, it)| Some((slice, it.transit.as_deref()?)));
    // An owner may take minutes to finish its work.
    let moving = moving.filter(|(_, transit)| transit.step != HandOffPhase::Finishing);
    for (slice, transit) in moving.take(MOVES_MAX) {
        let to = task(&transit.to);
        let phase = transit.step;
        let what = format!("{slice} is on its way to {to}, still {phase}");
        let advice = format!(
            "read the log of {to}, and check its network to the other tasks. `prepare_within` in the job's spec limits the wait without progress"
        );
        add(AlarmKind::MoveStuck, transit.id.to_string(), what, advice);
    }

    findings.extend(drains_without_carrier(job));
    findings.extend(homes_without_task(job));
    findings.extend(tasks_without_secret(job));
    findings
}

fn brake_advice(brake: &ActiveBrake) -> &'static str {
    let mut verdicts = brake.hold.missing.values().flatten();
    if brake.hold.is_total {
        "all tasks have stopped sending heartbeats, but each keeps its keys. If the servers run, check their agent and their network to the assigners; else start them"
    } else if verdicts.any(|(verdict, _)| *verdict == CallerVerdict::Served) {
        "callers still reach missing tasks, so check the network from those to the assigners"
    } else {
        "if they run, check their network to the assigners; else start them"
    }
}

fn unserved_advice(job: &Job) -> String {
    let name = &job.spec.name;
    match job.missing_disks() {
        missing @ 1.. => format!("start {missing} more of the tasks that `local_disks` waits for"),
        _ if job.is_on_disks() && !job.reserved.is_empty() => format!(
            "start {} again. If a disk is lost for good: mandoline task drain NAME --job {name} --without-data",
            task_list(job.reserved.keys().map(TaskName::as_str))
        ),
        _ if job.assignment.tasks.is_empty() => "start tasks of the job".to_owned(),
        _ => format!("ask for the reason: mandoline explain {name} ANY_KEY"),
    }
}

/// Returns a finding for each task with repeated incidents.
pub(super) fn unstable_tasks(job: &JobName, log: &IncidentLog, now: WallTime) -> Vec<Finding> {
    let mut tasks: BTreeMap<TaskName, Vec<IncidentKind>> = BTreeMap::new();
    for incident in log.within(job, UNSTABLE_WITHIN, now) {
        tasks.entry(incident.task).or_default().push(incident.kind);
    }
    let finding = |(task, kinds): (TaskName, Vec<IncidentKind>)| {
        let times = kinds.len();
        let minutes = UNSTABLE_WITHIN.as_secs() / 60;
        let latest = kinds[0].predicate();
        let what = format!(
            "{task} lost its session {times} times within {minutes} minutes; the last time it {latest}"
        );
        let about = AlarmSubject::Job(job.clone());
        let advice = kinds[0].advice().to_owned();
        Finding { kind: AlarmKind::TasksUnstable, about, detail: task.to_string(), what, advice }
    };
    tasks.into_iter().filter(|(_, kinds)| kinds.len() >= UNSTABLE_FROM).map(finding).collect()
}

/// Returns a finding for each task that has just lost work, and for each that cannot save keys.
pub(super) fn work_findings(
    job: &Job,
    losses: &[TaskLoss],
    pending: &BTreeMap<SessionId, PendingWork>,
) -> Vec<Finding> {
    let finding = |kind, task: &TaskName, what, advice: &str| {
        let about = AlarmSubject::Job(job.spec.name.clone());
        Finding { kind, about, detail: task.to_string(), what, advice: advice.to_owned() }
    };
    let recent = losses.iter().filter(|loss| loss.age < LOSS_ALARM_FOR);
    let lost = recent.map(|it| finding(AlarmKind::WorkLost, &it.task, it.describe(), it.advice));
    let failing = |(session, work): (&SessionId, &PendingWork)| {
        const READ_LOGS: &str = "read the logs of the task and of the next owners";
        let info = &job.assignment.tasks.get(session)?.info;
        let (problem, check) = match (work.unstored_keys, work.unsent_slices) {
            (0, 0) => return None,
            (0, _) => ("transfer slices", READ_LOGS),
            _ if info.abilities.is_keyed() => ("transfer values", READ_LOGS),
            _ => (
                "save keys",
                "read the task's log, which has the error of your server's hook or of the store",
            ),
        };
        let task = &info.name;
        let why = work.problem.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let what = format!("{task} cannot {problem} that should move, so they stay with it{why}");
        let advice = format!("{check}. Do not stop the task, because it may have the only copy");
        Some(finding(AlarmKind::StoreFailing, task, what, &advice))
    };
    lost.chain(pending.iter().filter_map(failing)).collect()
}

/// Returns a finding for each task that has a problem with its store.
pub(super) fn store_findings(job: &Job, stores: &BTreeMap<SessionId, StoreReport>) -> Vec<Finding> {
    let finding = |(session, store): (&SessionId, &StoreReport)| {
        let task = &job.assignment.tasks.get(session)?.info.name;
        Some(Finding {
            kind: AlarmKind::StoreFailing,
            about: AlarmSubject::Job(job.spec.name.clone()),
            detail: format!("{task} store"),
            what: format!("at {task}, {}", store.problem.as_ref()?),
            advice: "fix that cause, and the task recovers without a restart. Its log has more"
                .to_owned(),
        })
    };
    stores.iter().filter_map(finding).collect()
}

/// Returns a finding for each state that has half of the greatest size.
pub(super) fn large_states(job: &Job, keys: &BTreeMap<SessionId, HeavyKeys>) -> Vec<Finding> {
    let name = &job.spec.name;
    let finding = |RankedKey { key, figure, .. }: &RankedKey| Finding {
        kind: AlarmKind::StateNearLimit,
        about: AlarmSubject::Job(name.clone()),
        detail: key.to_string(),
        what: format!(
            "the state of the key @{key} has {:.1} MiB, and its writes fail beyond {} MiB",
            *figure as f64 / f64::from(1 << 20),
            STATE_MAX_BYTES >> 20
        ),
        advice: format!(
            "make that state smaller, or split it among several keys. `mandoline hot {name} --by size` lists the largest states"
        ),
    };
    let current = keys.iter().filter(|(session, _)| job.assignment.tasks.contains_key(session));
    let largest = current.flat_map(|(_, keys)| &keys.largest);
    largest.filter(|it| it.figure >= STATE_MAX_BYTES as u64 / 2).map(finding).collect()
}

/// Returns a finding for each task whose keys have failing or overdue alarms.
pub(super) fn late_key_alarms(
    job: &Job,
    reports: &BTreeMap<SessionId, AlarmReport>,
) -> Vec<Finding> {
    let finding = |(session, report): (&SessionId, &AlarmReport)| {
        let task = &job.assignment.tasks.get(session)?.info.name;
        let (what, advice) = report.describe(task)?;
        Some(Finding {
            kind: AlarmKind::KeyAlarmsLate,
            about: AlarmSubject::Job(job.spec.name.clone()),
            detail: task.to_string(),
            what,
            advice: advice.to_owned(),
        })
    };
    reports.iter().filter_map(finding).collect()
}

/// Returns a finding for each task that is nearly full.
pub(super) fn full_tasks(job: &Job, usage: &BTreeMap<SessionId, KeyUsage>) -> Vec<Finding> {
    let finding = |(session, KeyUsage { keys, carry }): (&SessionId, &KeyUsage)| {
        let task = &job.assignment.tasks.get(session)?.info.name;
        Some(Finding {
            kind: AlarmKind::KeysNearLimit,
            about: AlarmSubject::Job(job.spec.name.clone()),
            detail: task.to_string(),
            what: format!(
                "{task} has {keys} of at most {} keys, so it may lack room when another task stops",
                carry.max_keys
            ),
            advice: "raise `max_keys`, add a task, or let keys expire sooner".to_owned(),
        })
    };
    usage.iter().filter(|(_, usage)| usage.is_nearly_full()).filter_map(finding).collect()
}

/// Returns a finding for each fault of a server behind a gate.
pub(super) fn server_findings(
    job: &Job,
    faults: &BTreeMap<SessionId, ServerFaults>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (session, ServerFaults { workers, is_exposed }) in faults {
        let Some(task) = job.assignment.tasks.get(session).map(|it| &it.info.name) else {
            continue;
        };
        let mut add = |kind, what, advice: &str| {
            let about = AlarmSubject::Job(job.spec.name.clone());
            let detail = task.to_string();
            findings.push(Finding { kind, about, detail, what, advice: advice.to_owned() });
        };
        if *workers > 1 {
            let what = format!(
                "the server of {task} has {workers} workers, so each can have its own copy of a key's state"
            );
            let advice =
                "start the server with one worker, and run one gate for each worker that you need";
            add(AlarmKind::SeveralWorkers, what, advice);
        }
        if *is_exposed {
            let what = format!(
                "the server of {task} listens on all addresses, so callers can go around its gate"
            );
            let advice = "let it listen only on 127.0.0.1, as in app.listen(process.env.PORT, process.env.HOST)";
            add(AlarmKind::ServerExposed, what, advice);
        }
    }
    findings
}

/// Returns a finding for each gate with `--carry` that drains, while other tasks would not take its
/// memory.
fn drains_without_carrier(job: &Job) -> Vec<Finding> {
    let assignment = &job.assignment;
    let others = assignment.serving_tasks().filter(|task| !task.info.abilities.state.is_carried());
    let others: Vec<&str> = others.map(|task| task.info.name.as_str()).collect();
    let draining = assignment.tasks.values().filter(|task| {
        task.phase == TaskPhase::Draining
            && task.info.abilities.state.is_carried()
            && !others.is_empty()
            && !assignment.has_nothing_for(task.session)
    });
    let finding = |task: &TaskName| {
        let others = task_list(others.iter().copied());
        Finding {
            kind: AlarmKind::StoreFailing,
            about: AlarmSubject::Job(job.spec.name.clone()),
            detail: format!("{task} carry"),
            what: format!("keys of {task} cannot move to {others} without --carry, so they stay"),
            advice: format!(
                "restart {others} with --carry, or drain. Do not stop {task} until then"
            ),
        }
    };
    draining.map(|task| finding(&task.info.name)).collect()
}

/// Returns a finding for each region that is the home of keys and has no task, while other regions
/// have some.
fn homes_without_task(job: &Job) -> Vec<Finding> {
    let regions = job.assignment.serving_tasks().map(|task| task.info.labels.get(REGION));
    let regions: BTreeSet<Option<&String>> = regions.collect();
    let homes: BTreeSet<&String> = job.spec.homes.iter().map(|home| &home.region).collect();
    let empty =
        homes.into_iter().filter(|home| !regions.is_empty() && !regions.contains(&Some(home)));
    let finding = |region: &String| Finding {
        kind: AlarmKind::HomeWithoutTask,
        about: AlarmSubject::Job(job.spec.name.clone()),
        detail: region.clone(),
        what: format!("region {region} has no task, so other regions serve its keys"),
        advice: format!(
            "start tasks with the label {REGION}={region}, or change `homes` in the job's spec"
        ),
    };
    empty.map(finding).collect()
}

/// Returns the finding about the tasks of a job without a secret.
fn tasks_without_secret(job: &Job) -> Option<Finding> {
    let tasks = job.assignment.tasks.values();
    let names: Vec<&str> = tasks
        .filter(|task| task.info.secret_digest.is_none())
        .map(|task| task.info.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }
    let named = task_list(names);
    Some(Finding {
        kind: AlarmKind::TasksWithoutSecret,
        about: AlarmSubject::Job(job.spec.name.clone()),
        detail: String::new(),
        what: format!("every caller with the cluster's token can end the sessions of {named}"),
        advice: "update Mandoline in these tasks, or make your own client send a secret".to_owned(),
    })
}

/// Returns a finding for each task whose session another node relays to this one.
pub(super) fn relay_findings(
    relayed: Vec<(JobName, SessionId, NodeId)>,
    state: &ClusterState,
    status: &RaftStatus,
) -> Vec<Finding> {
    let me = status.members.iter().find(|member| Some(member.node) == status.node);
    let Some(MemberStatus { node: leader, member, .. }) = me else { return Vec::new() };
    let finding = |(job, session, relay)| {
        let task = &state.job(&job).ok()?.assignment.tasks.get(&session)?.info;
        let name = &task.name;
        let address = &task.address;
        Some(Finding {
            kind: AlarmKind::TasksRelayed,
            about: AlarmSubject::Job(job),
            detail: name.to_string(),
            what: format!("{name} cannot reach the leader {leader}, so {relay} relays its session"),
            advice: format!(
                "check the network from {address} to {}. The task serves as usual meanwhile",
                member.client
            ),
        })
    };
    relayed.into_iter().filter_map(finding).collect()
}

/// Returns a finding for each caller without the newest assignment.
pub(super) fn caller_findings(lagging: Vec<LaggingWatcher>) -> Vec<Finding> {
    let finding = |LaggingWatcher { job, number, name, has, newest, rejection }: LaggingWatcher| {
        if let Some(why) = rejection {
            return Finding {
                kind: AlarmKind::CallersLag,
                about: AlarmSubject::Job(job),
                detail: number.to_string(),
                what: format!("{name} rejects the assignment: {why}"),
                advice: "check that its gRPC version fits this protocol (docs/client-protocols.md). It still uses the old assignment"
                    .to_owned(),
            };
        }
        let known = has.map_or_else(|| "nothing".to_owned(), |has| has.to_string());
        Finding {
            kind: AlarmKind::CallersLag,
            about: AlarmSubject::Job(job),
            // A new generation restarts the finding's time, because a caller that makes progress is
            // slow but not stuck.
            detail: format!("{number} {known}"),
            what: format!("{name} does not read changes: it has {known} of {newest}"),
            advice:
                "check its machine and its network, or restart it. It still uses the old assignment"
                    .to_owned(),
        }
    };
    lagging.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::spec::Consistency;

    use super::*;
    use crate::incidents::tests::{applied, at, kv, register};

    #[test]
    fn a_crash_loop_is_an_alarm_for_a_while_but_one_crash_of_each_task_is_none() {
        let crashes = (1..=3).map(|nth| register("a", nth + 1, Some(nth)));
        let (log, _) = applied(Consistency::Affinity, 100, crashes.collect());
        let found = unstable_tasks(&kv(), &log, at(219));
        assert!(found[0].what.starts_with("a lost its session 3 times"), "{found:?}");
        assert_eq!(unstable_tasks(&kv(), &log, at(220)), []);

        let mut rollout = vec![register("b", 1, None), register("c", 1, None)];
        rollout.extend((1..).zip(["a", "b", "c"]).map(|(old, name)| register(name, 2, Some(old))));
        let (log, _) = applied(Consistency::Affinity, 100, rollout);
        assert_eq!(log.counts(&kv()).tasks_lost, 3);
        assert_eq!(unstable_tasks(&kv(), &log, at(100)), []);
    }
}
