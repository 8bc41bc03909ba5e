//! The text above and below the tables of a status: states, alarms, deploys, incidents and hints.

use std::time::Duration;

use mandoline_config_values::units::age;
use mandoline_proto::pb;

use crate::status_output::values::{
    caller_verdict, job_name, job_state, loses_by_drain, pause_ids, registration, seconds, slice,
};

/// Returns the warning above a status that is not the leader's. Empty for a current one.
pub fn stale_warning(status: &pb::StatusReply) -> String {
    if !status.stale {
        return String::new();
    }
    let node = status.node;
    let last_contact = match status.leader_heard_ms {
        Some(before) => format!("last heard from one {} ago", age(Duration::from_millis(before))),
        None => "has not heard from one since it started".to_owned(),
    };
    let mut text = format!(
        "STALE  n{node} gets no response from a leader, and {last_contact}: it does not know which nodes and tasks work\n"
    );
    let mut specs = status.jobs.iter().filter_map(|job| job.spec.as_ref());
    if specs.any(|spec| spec.consistency() == pb::Consistency::Exclusive) {
        text += "  if no node leads, exclusive jobs serve no key once their leases have ended\n";
    }
    text + "\n"
}

/// Returns a line with the pauses in force. Empty if there are none.
pub(super) fn paused(pauses: &[u64]) -> String {
    match &pause_ids(pauses)[..] {
        [] => String::new(),
        ids => format!("requests are paused: {} (`mandoline pause list`)\n\n", ids.join(", ")),
    }
}

/// Says of each job that is not served why that is so, and what to do.
pub fn job_states(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    // The warning above a stale status speaks for all its jobs.
    for job in jobs.iter().filter(|job| !job.stale) {
        let pb::JobState { name, why, advice } = job_state(job);
        if name != "served" && !why.is_empty() {
            let state = name.replace('_', " ");
            text += &format!("job {}: {state}: {why}\n  {advice}\n\n", job_name(job));
        }
    }
    text
}

/// Returns the drains and the recent reloads of all jobs, with advice. Empty if there are none.
pub fn deploys(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    for job in jobs {
        for pb::Deploy { task, stage, what, advice, before_ms, .. } in &job.deploys {
            let before = before_ms.map(|it| format!(", {} ago", age(Duration::from_millis(it))));
            let before = before.unwrap_or_default();
            text += &format!("\ndeploy {stage}: job {}: {task}: {what}{before}\n", job_name(job));
            if !advice.is_empty() {
                text += &format!("  {advice}\n");
            }
        }
    }
    text
}

/// Returns the problems for an operator to solve: engaged brakes, quarantines, and exclusive tasks
/// whose state a drain would lose. Empty if there are none.
pub(super) fn alarms(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    for job in jobs {
        let name = job_name(job);
        if let Some(brake) = &job.brake {
            let missing = brake.missing.iter().map(|missing| match caller_verdict(missing) {
                None => missing.task.clone(),
                Some(verdict) => format!("{} (callers: {verdict})", missing.task),
            });
            let missing: Vec<String> = missing.collect();
            text += &format!(
                "ALARM  job {name}: {} of {} tasks are missing at once, for {}; nothing is reassigned\n  \
                 missing: {}\n  \
                 reassignment resumes when they return, or when their callers' requests fail for a while\n  \
                 if you know that they are gone, run: mandoline task believe-lost {name}\n\n",
                brake.missing.len(),
                // Tasks that join during a hold can go missing too.
                brake.tasks.max(job.tasks.len() as u64),
                seconds(brake.held_ms),
                missing.join(", "),
            );
        }
        for confined in &job.confined {
            let slice = slice(confined.slice);
            let task = &confined.task;
            text += &format!(
                "ALARM  job {name}: {slice} crashes tasks and is quarantined on {task}, which serves nothing else\n  \
                 crashed tasks: {}\n  \
                 the quarantine ends an hour after the last crash; to end it now, run: mandoline assignment release {name} {slice}\n\n",
                describe_crashes(confined),
            );
        }
        let losing = job.tasks.iter().filter(|task| loses_by_drain(task));
        let losing: Vec<String> = losing.map(|task| registration(task).info.name).collect();
        if let [first, rest @ ..] = &losing[..] {
            let more =
                if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            text += &format!(
                "WARNING  job {name}: other tasks cannot fetch the state of {first}{more}, so a drain loses it\n  \
                 start tasks with --tls-cert, --tls-key, --tls-ca and --token-file, or with --watch-listen\n\n",
            );
        }
    }
    text
}

/// Returns a quarantine with its crashes as one line.
pub fn quarantine_line(confined: &pb::Confined) -> String {
    let slice = slice(confined.slice);
    let task = &confined.task;
    format!("quarantined on {task}: {slice}, crashed tasks: {}\n", describe_crashes(confined))
}

/// Returns the crashes behind a quarantine, oldest first.
fn describe_crashes(confined: &pb::Confined) -> String {
    let crash = |crash: &pb::Crash| {
        let before = seconds(crash.before_ms);
        let held = seconds(crash.held_ms);
        format!(
            "{} (s{}) {before} before the quarantine, after {held} with the keys",
            crash.task, crash.session
        )
    };
    confined.crashes.iter().map(crash).collect::<Vec<_>>().join("; ")
}

/// Returns the recent incidents of all jobs, with advice. Empty if there are none.
pub fn incidents(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    for job in jobs {
        for pb::Incidents { name, what, advice, before_ms, .. } in &job.incidents {
            let job = job_name(job);
            let before = age(Duration::from_millis(*before_ms));
            text +=
                &format!("\nincident {name}: job {job}: {what}, last {before} ago\n  {advice}\n");
        }
    }
    text
}

/// Returns the hints of all jobs, each with its advice. Empty if there are none.
pub fn hints(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    for job in jobs {
        for pb::Hint { name, what, advice } in &job.hints {
            text += &format!("\nhint {name}: job {}: {what}\n  {advice}\n", job_name(job));
        }
    }
    text
}
