//! The status of a cluster, as tables for people and as JSON for programs.
//!
//! In JSON, slice keys are 16 hex digits, generations "incarnation.number", durations "5s", shares
//! "10%", and loads are units per second. Commands and files accept the same forms.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mandoline_config_values::units::age;
use mandoline_core::closest::{closest, suggestion};
use mandoline_core::load::Load;
use mandoline_core::pause_flags::PauseId;
use mandoline_core::slice::Slice;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::job_text;
use crate::text_table::TextTable;
use mandoline_config_values::text::{printable, printable_json};

/// The output format of a command: `--json`, or the option `-o` that it had before. The last one
/// wins.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct OutputArgs {
    /// Print JSON instead of tables and text
    #[arg(long, overrides_with = "output")]
    json: bool,
    #[arg(short, long, value_enum, hide = true, overrides_with = "json")]
    output: Option<OutputFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    Table,
    Json,
}

impl OutputArgs {
    /// Returns true if the output is for programs.
    pub fn is_json(self) -> bool {
        self.json || self.output == Some(OutputFormat::Json)
    }

    /// Prints to stdout: one JSON value for programs, or a text for people.
    pub fn print(self, json: &Value, text: impl std::fmt::Display) {
        match self.is_json() {
            false => print_text(&printable(&text.to_string())),
            true => print_text(&printable_json(&format!("{json:#}\n"))),
        }
    }
}

/// Prints to stdout.
pub fn print_text(text: &str) {
    // If the reader has closed the pipe, as `head` does, this is not an error.
    use std::io::Write as _;
    drop(std::io::stdout().write_all(text.as_bytes()));
}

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
        "version": job.version,
        "generation": generation(job.generation),
        "slices": job.slices,
        "unserved": job.unserved,
        "load": units(total(job)),
        "callers": job.callers,
        "offered": units(job.offered),
        "offered_failed": units(job.offered_failed),
        "imbalance": imbalance(job),
        "idlest": idlest(job).map(|(task, of_mean)| json!({ "task": parts(task).1.name, "of_mean": of_mean })),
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

/// Returns a hint.
pub fn hint_json(hint: &pb::Hint) -> Value {
    json!({ "hint": hint.name, "what": hint.what, "advice": hint.advice })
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

/// Returns the warning above a status that is not the leader's. Empty for a current one.
pub fn stale_warning(status: &pb::StatusReply) -> String {
    if !status.stale {
        return String::new();
    }
    let node = status.node;
    let heard = match status.leader_heard_ms {
        Some(before) => format!("last heard one {} ago", age(Duration::from_millis(before))),
        None => "has heard none since its start".to_owned(),
    };
    let mut text = format!(
        "STALE  n{node} gets no answer from a leader, and {heard}: it does not know which nodes and tasks work\n"
    );
    let mut specs = status.jobs.iter().filter_map(|job| job.spec.as_ref());
    if specs.any(|spec| spec.consistency() == pb::Consistency::Exclusive) {
        text += "  if no node leads, exclusive jobs serve no key once their leases have ended\n";
    }
    text + "\n"
}

/// Returns a cell that only the leader can fill.
fn unless_stale(is_stale: bool, cell: String) -> String {
    if is_stale { "unknown".to_owned() } else { cell }
}

fn brake_json(brake: &pb::Brake) -> Value {
    let missing = |missing: &pb::Missing| {
        let word = caller_verdict(missing);
        json!({ "task": missing.task, "session": missing.session, "callers": word })
    };
    json!({
        "held": seconds(brake.held_ms),
        "tasks": brake.tasks,
        "missing": brake.missing.iter().map(missing).collect::<Vec<_>>(),
    })
}

/// Returns the verdict of callers about a missing task.
fn caller_verdict(missing: &pb::Missing) -> Option<&'static str> {
    match missing.word() {
        pb::Word::Unspecified => None,
        pb::Word::Served => Some("served"),
        pb::Word::Failing => Some("failing"),
    }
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

/// Returns the crashes behind a quarantine, oldest first.
fn evidence(confined: &pb::Confined) -> String {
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

/// Returns a quarantine with its crashes as one line.
pub fn quarantine_line(confined: &pb::Confined) -> String {
    let slice = slice(confined.slice);
    let task = &confined.task;
    format!("quarantined on {task}: {slice}, crashed tasks: {}\n", evidence(confined))
}

fn seconds(millis: u64) -> String {
    format!("{:.1}s", millis as f64 / 1e3)
}

/// Returns the problems for an operator to solve: engaged brakes, quarantines, and exclusive tasks
/// whose state a drain would lose. Empty if there are none.
pub fn alarms(jobs: &[pb::JobStatus]) -> String {
    let mut text = String::new();
    for job in jobs {
        let name = job_name(job);
        if let Some(brake) = &job.brake {
            let missing = brake.missing.iter().map(|missing| match caller_verdict(missing) {
                None => missing.task.clone(),
                Some(word) => format!("{} (callers: {word})", missing.task),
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
                evidence(confined),
            );
        }
        let losing = job.tasks.iter().filter(|task| loses_by_drain(task));
        let losing: Vec<String> = losing.map(|task| parts(task).1.name).collect();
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

/// Returns true if an owner has state to move but no port for other tasks to fetch it.
fn loses_by_drain(task: &pb::TaskStatus) -> bool {
    let owns = task.task.as_ref().is_some_and(|task| task.lease_ms > 0);
    let (_, info, _) = parts(task);
    owns && info.prepares && info.watch.is_empty()
}

/// Returns the status of a task.
pub fn task_json(job: &pb::JobStatus, task: &pb::TaskStatus) -> Value {
    let (session, info, phase) = parts(task);
    json!({
        "name": info.name,
        "session": session,
        "address": info.address,
        "watch": (!info.watch.is_empty()).then_some(info.watch),
        "labels": info.labels,
        "capacity": f64::from(info.capacity) / 1_000.0,
        "revision": info.revision,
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
    })
}

/// Returns the metrics of a task, each after its name.
fn metrics<'a>(
    job: &'a pb::JobStatus,
    task: &'a pb::TaskStatus,
) -> impl Iterator<Item = (&'a str, f64)> {
    let names = job.spec.iter().flat_map(|spec| &spec.metrics).map(|metric| metric.name.as_str());
    names.zip(task.metrics.iter().copied().map(units))
}

/// Returns the status of the cluster as tables.
pub fn status_table(status: &pb::StatusReply) -> String {
    let leader = match status.leader {
        0 => "no leader".to_owned(),
        node => format!("leader n{node}"),
    };
    let cluster = if status.cluster.is_empty() { "not founded" } else { &status.cluster };
    format!(
        "cluster {cluster}  {leader}  term {}  applied {} of {}\n\n{}{}\n{}\n{}{}",
        status.term,
        status.applied,
        status.last_log,
        stale_warning(status) + &paused(&status.pauses) + &alarms(&status.jobs),
        node_table(status),
        job_table(&status.jobs),
        task_table(&status.jobs),
        incidents(&status.jobs) + &hints(&status.jobs),
    )
}

/// Returns a line with the pauses in force. Empty if there are none.
fn paused(pauses: &[u64]) -> String {
    match &pause_ids(pauses)[..] {
        [] => String::new(),
        ids => format!("requests are paused: {} (`mandoline pause list`)\n\n", ids.join(", ")),
    }
}

fn pause_ids(pauses: &[u64]) -> Vec<String> {
    pauses.iter().map(|id| PauseId(*id).to_string()).collect()
}

/// Returns the table of nodes.
pub fn node_table(status: &pb::StatusReply) -> TextTable {
    let nodes = &status.nodes;
    let newest = nodes.iter().map(|node| node.matched).max().unwrap_or_default();
    let mut table = TextTable::new(&["NODE", "CLIENTS", "PEERS", "ROLE", "REACHABLE", "LOG"]);
    for node in nodes {
        let role = match (node.leader, node.voter) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        let role = match node.change.as_str() {
            "" => role.to_owned(),
            change => format!("{role}, {change}"),
        };
        let log = match node.matched {
            matched if matched == newest => matched.to_string(),
            behind => format!("{behind} of {newest}"),
        };
        let is_stale = status.stale && node.node != status.node;
        table.row([
            format!("n{}", node.node),
            node.client_address.clone(),
            node.peer_address.clone(),
            unless_stale(is_stale, role),
            unless_stale(is_stale, yes(node.reachable)),
            unless_stale(is_stale, log),
        ]);
    }
    table
}

const JOB_COLUMNS: [&str; 11] = [
    "JOB",
    "VERSION",
    "GENERATION",
    "TASKS",
    "SLICES",
    "UNSERVED",
    "LOAD",
    "MAX/MEAN",
    "MOVES",
    "MIN/MEAN",
    "IDLEST",
];

/// Returns the table of jobs.
pub fn job_table(jobs: &[pb::JobStatus]) -> TextTable {
    let mut table = TextTable::new(&JOB_COLUMNS);
    for job in jobs {
        let idlest = idlest(job).filter(|_| !has_too_few_requests(job));
        table.row([
            job_name(job).to_owned(),
            job.version.to_string(),
            generation(job.generation),
            job.tasks.len().to_string(),
            job.slices.to_string(),
            unless_stale(job.stale, job.unserved.to_string()),
            format!("{:.1}", units(total(job))),
            match imbalance(job) {
                None => String::new(),
                Some(_) if has_too_few_requests(job) => "too few requests to judge".to_owned(),
                Some(ratio) => format!("{ratio:.2}"),
            },
            job.churn.unwrap_or_default().moves.to_string(),
            idlest.map_or_else(String::new, |(_, ratio)| format!("{ratio:.2}")),
            idlest.map_or_else(String::new, |(task, _)| parts(task).1.name),
        ]);
    }
    table
}

/// Returns the table of tasks. It has columns for metrics and answers if any task has some.
pub fn task_table<'a>(jobs: impl IntoIterator<Item = &'a pb::JobStatus>) -> TextTable {
    let tasks: Vec<_> =
        jobs.into_iter().flat_map(|job| job.tasks.iter().map(move |task| (job, task))).collect();
    let has_metrics = tasks.iter().any(|(_, task)| !task.metrics.is_empty());
    let mut heading =
        vec!["TASK", "JOB", "SESSION", "ADDRESS", "PHASE", "CONNECTED", "SLICES", "LOAD", "KEYS%"];
    heading.extend(has_metrics.then_some("METRICS"));
    let has_answers = tasks.iter().any(|(_, task)| task.failure_share.is_some());
    heading.extend(has_answers.then_some(["LATENCY", "FAILED%"]).into_iter().flatten());
    let mut table = TextTable::new(&heading);
    for (job, task) in tasks {
        let (session, info, phase) = parts(task);
        let metrics: Vec<String> =
            metrics(job, task).map(|(name, value)| format!("{name}={value:.1}")).collect();
        let cells = [
            info.name,
            job_name(job).to_owned(),
            format!("s{session}"),
            info.address,
            unless_stale(job.stale, phase_and_problems(phase, task)),
            unless_stale(job.stale, yes(task.connected)),
            task.slices.to_string(),
            format!("{:.1}", units(task.load)),
            task.key_share.map_or_else(String::new, |share| format!("{:.1}", share * 100.0)),
        ];
        let answers = [
            task.latency_seconds.map_or_else(String::new, |it| format!("{:.1}ms", it * 1_000.0)),
            task.failure_share.map_or_else(String::new, |share| format!("{:.0}", share * 100.0)),
        ];
        let cells = cells.into_iter().chain(has_metrics.then(|| metrics.join(",")));
        table.row(cells.chain(answers.into_iter().filter(|_| has_answers)));
    }
    table
}

/// Returns a task's phase and its problems.
fn phase_and_problems(phase: &str, task: &pb::TaskStatus) -> String {
    let mut standing = phase.to_owned();
    if task.suspect {
        standing += ", suspect";
    }
    if !task.waits_for.is_empty() {
        standing += &format!(", waits for {}", task.waits_for);
    }
    match task.avoided_by {
        0 => {}
        1 => standing += ", fails: avoided by 1 caller",
        callers => standing += &format!(", fails: avoided by {callers} callers"),
    }
    standing
}

/// Returns a job's spec as YAML, and its status as comments.
pub fn job_page(job: &pb::JobStatus) -> String {
    let by_hand = match (job.frozen, job.pins.len()) {
        (false, 0) => String::new(),
        (true, 0) => "frozen by an operator\n\n".to_owned(),
        (false, pins) => format!("pins: {pins}\n\n"),
        (true, pins) => format!("frozen by an operator; pins: {pins}\n\n"),
    };
    let status = format!(
        "{}{by_hand}{}\n{}{}",
        alarms(std::slice::from_ref(job)),
        job_table(std::slice::from_ref(job)),
        task_table([job]),
        incidents(std::slice::from_ref(job)) + &hints(std::slice::from_ref(job)),
    );
    // The status is in comments, so the output can be saved, edited and applied.
    let status = status.lines().map(|line| format!("# {line}").trim_end().to_owned() + "\n");
    format!("{}\n{}", job_text::yaml(job.spec.as_ref()), status.collect::<String>())
}

/// Returns the highest load of a task divided by the mean, both relative to capacity. `None` while
/// there is no load.
pub fn imbalance(job: &pb::JobStatus) -> Option<f64> {
    loads_of_mean(job).map(|(_, ratio)| ratio).max_by(f64::total_cmp)
}

/// Returns the serving task with the lowest load, and that load divided by the mean. `None` while
/// there is no load.
fn idlest(job: &pb::JobStatus) -> Option<(&pb::TaskStatus, f64)> {
    let serving = loads_of_mean(job).filter(|(task, _)| parts(task).2 == "serving");
    serving.min_by(|(_, one), (_, other)| one.total_cmp(other))
}

/// Returns each task with its load divided by the mean, both relative to capacity. Empty while
/// there is no load.
fn loads_of_mean(job: &pb::JobStatus) -> impl Iterator<Item = (&pb::TaskStatus, f64)> {
    let weight = |task: &pb::TaskStatus| {
        let (_, info, _) = parts(task);
        f64::from(if info.capacity == 0 { 1_000 } else { info.capacity })
    };
    let mean = total(job) as f64 / job.tasks.iter().map(weight).sum::<f64>();
    let tasks = job.tasks.iter().filter(move |_| mean > 0.0);
    tasks.map(move |task| (task, task.load as f64 / weight(task) / mean))
}

/// Returns true if the load of all tasks may be chance.
pub fn has_too_few_requests(job: &pb::JobStatus) -> bool {
    job.tasks.iter().all(|task| task.too_few_requests)
}

fn total(job: &pb::JobStatus) -> u64 {
    job.tasks.iter().map(|task| task.load).sum()
}

fn parts(task: &pb::TaskStatus) -> (u64, pb::TaskInfo, &'static str) {
    let task = task.task.clone().unwrap_or_default();
    let phase = match task.phase() {
        pb::Phase::Serving => "serving",
        pb::Phase::Draining => "draining",
        pb::Phase::Unspecified => "unknown",
    };
    (task.session, task.info.unwrap_or_default(), phase)
}

fn yes(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// Returns the name of a job.
pub fn job_name(job: &pb::JobStatus) -> &str {
    job.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Finds a task of a job by its name.
pub fn task_named<'a>(job: &'a pb::JobStatus, name: &str) -> Option<&'a pb::TaskStatus> {
    job.tasks.iter().find(|status| {
        status.task.as_ref().and_then(|task| task.info.as_ref()).is_some_and(|it| it.name == name)
    })
}

/// Returns the end of a message about an unknown job: the name that was probably meant.
pub fn similar_job(job: &str, jobs: &[pb::JobStatus]) -> String {
    suggestion(closest(job, &jobs.iter().map(job_name).collect::<Vec<_>>()))
}

/// Returns a load in units per second.
pub fn units(milli: u64) -> f64 {
    Load::from_milli(milli).units()
}

/// Returns a share of one.
pub fn millionths(share: u64) -> f64 {
    share as f64 / 1e6
}

/// Writes a slice.
pub fn slice(slice: Option<pb::Slice>) -> String {
    let slice = slice.and_then(|slice| Slice::try_from(slice).ok());
    slice.map_or_else(String::new, |slice| slice.to_string())
}

/// Writes a generation.
pub fn generation(generation: Option<pb::Generation>) -> String {
    let pb::Generation { incarnation, number } = generation.unwrap_or_default();
    format!("{incarnation}.{number}")
}

#[cfg(test)]
mod tests {
    use mandoline_core::spec::{JobSpec, Metric, Ratio};

    use super::*;

    fn task(name: &str, session: u64, load: u64) -> pb::TaskStatus {
        let info = pb::TaskInfo {
            name: name.to_owned(),
            address: format!("127.0.0.1:{}", 9_000 + session),
            capacity: 1_000,
            ..Default::default()
        };
        let phase = pb::Phase::Serving.into();
        let task = pb::Task { session, info: Some(info), phase, lease_ms: 0 };
        pb::TaskStatus {
            task: Some(task),
            slices: 2,
            load,
            connected: true,
            key_share: Some(0.5),
            ..Default::default()
        }
    }

    fn status() -> pb::StatusReply {
        let spec = JobSpec::new("kv".parse().unwrap());
        let job = pb::JobStatus {
            spec: Some((&spec).into()),
            version: 1,
            generation: Some(pb::Generation { incarnation: 1, number: 42 }),
            slices: 4,
            churn: Some(pb::Churn { moves: 7, keys: 250_000, load: 125_000 }),
            tasks: vec![task("a", 1, 3_000), task("b", 2, 1_000)],
            ..Default::default()
        };
        let node = pb::NodeStatus {
            node: 1,
            client_address: "127.0.0.1:7400".to_owned(),
            peer_address: "127.0.0.1:7401".to_owned(),
            voter: true,
            leader: true,
            reachable: true,
            matched: 12,
            change: String::new(),
        };
        pb::StatusReply {
            cluster: "0".repeat(32),
            node: 1,
            leader: 1,
            term: 3,
            last_log: 12,
            applied: 12,
            nodes: vec![node],
            jobs: vec![job],
            ..Default::default()
        }
    }

    #[test]
    fn a_task_whose_state_a_drain_would_lose_is_named() {
        let mut status = status();
        let owner = |status: &mut pb::StatusReply, watch: &str| {
            let task = status.jobs[0].tasks[0].task.as_mut().unwrap();
            task.lease_ms = 5_000;
            let info = task.info.as_mut().unwrap();
            info.prepares = true;
            info.watch = watch.to_owned();
        };
        assert!(!status_table(&status).contains("WARNING"));
        owner(&mut status, "");
        let table = status_table(&status);
        assert!(
            table.contains("WARNING  job kv: other tasks cannot fetch the state of a, so"),
            "{table}"
        );
        let json = status_json(&status);
        let loses = |task: usize| json["jobs"][0]["tasks"][task]["loses_by_drain"].clone();
        assert_eq!((loses(0), loses(1)), (true.into(), false.into()));
        owner(&mut status, "10.0.0.1:9100");
        assert!(!status_table(&status).contains("WARNING"));
    }

    #[test]
    fn json_has_the_forms_that_files_accept() {
        let json = status_json(&status());
        let job = &json["jobs"][0];
        assert_eq!(job["generation"], "1.42");
        assert_eq!(job["spec"]["report_every"], "5s");
        assert_eq!(job["spec"]["band"], "2%");
        assert_eq!(job["load"], 4.0);
        assert_eq!(job["imbalance"], 1.5);
        assert_eq!(job["churn"]["keys"], 0.25);
        assert_eq!(job["tasks"][1]["address"], "127.0.0.1:9002");
        assert_eq!(json["leader"], 1);
        assert_eq!(status_json(&pb::StatusReply::default())["leader"], Value::Null);
    }

    #[test]
    fn tables_are_for_people() {
        let text = status_table(&status());
        let expected = "\
cluster 00000000000000000000000000000000  leader n1  term 3  applied 12 of 12

NODE  CLIENTS         PEERS           ROLE    REACHABLE  LOG
n1    127.0.0.1:7400  127.0.0.1:7401  leader  yes         12

JOB  VERSION  GENERATION  TASKS  SLICES  UNSERVED  LOAD  MAX/MEAN  MOVES  MIN/MEAN  IDLEST
kv         1        1.42      2       4         0   4.0      1.50      7      0.50  b

TASK  JOB  SESSION  ADDRESS         PHASE    CONNECTED  SLICES  LOAD  KEYS%
a     kv   s1       127.0.0.1:9001  serving  yes             2   3.0   50.0
b     kv   s2       127.0.0.1:9002  serving  yes             2   1.0   50.0
";
        assert_eq!(text, expected);
    }

    #[test]
    fn metrics_and_hints_are_shown_if_there_are_any() {
        let mut status = status();
        let job = &mut status.jobs[0];
        let memory = Metric { name: "memory".to_owned(), band: Ratio::percent(20) };
        job.spec = Some(
            (&JobSpec { metrics: vec![memory], ..JobSpec::new("kv".parse().unwrap()) }).into(),
        );
        job.tasks[0].metrics = vec![2_500];
        let [name, what, advice] = ["key_too_hot", "it is hot", "add replicas"].map(str::to_owned);
        job.hints = vec![pb::Hint { name, what, advice }];
        let text = status_table(&status);
        assert!(text.contains("KEYS%  METRICS\n") && text.contains("50.0  memory=2.5\n"), "{text}");
        assert!(
            text.ends_with("\nhint key_too_hot: job kv: it is hot\n  add replicas\n"),
            "{text}"
        );
        let job = &status_json(&status)["jobs"][0];
        assert_eq!(job["tasks"][0]["metrics"], json!({ "memory": 2.5 }));
        assert_eq!(job["idlest"], json!({ "task": "b", "of_mean": 0.5 }));
        assert_eq!(job["hints"][0]["hint"], "key_too_hot");
    }

    #[test]
    fn that_requests_are_paused_is_said_on_top() {
        assert_eq!(paused(&[7, 9]), "requests are paused: p7, p9 (`mandoline pause list`)\n\n");
        assert_eq!(paused(&[]), "");
    }

    #[test]
    fn few_requests_have_no_ratio_in_the_table_but_in_json() {
        let job = |few: [bool; 2]| {
            let task = |too_few_requests| pb::TaskStatus {
                load: 100,
                too_few_requests,
                ..pb::TaskStatus::default()
            };
            pb::JobStatus { tasks: few.map(task).to_vec(), ..pb::JobStatus::default() }
        };
        let table = |few| job_table(&[job(few)]).to_string();
        assert!(table([true, true]).contains("too few requests to judge"));
        assert!(table([true, false]).contains(" 1.00 "));
        assert_eq!(job_json(&job([true, true]))["imbalance"], 1.0);
    }

    #[test]
    fn a_job_without_load_has_no_imbalance() {
        assert_eq!(imbalance(&pb::JobStatus::default()), None);
        let page = job_page(&status().jobs[0]);
        assert!(page.starts_with("name: kv\nband: 2%\nchurn_budget: 100%\n"), "{page}");
    }

    #[test]
    fn tasks_that_join_during_a_hold_count_among_all() {
        let mut jobs = status().jobs;
        let missing = vec![pb::Missing::default(); 2];
        jobs[0].brake = Some(pb::Brake { held_ms: 0, tasks: 1, missing });
        assert!(alarms(&jobs).contains("2 of 2 tasks are missing"));
    }
}
