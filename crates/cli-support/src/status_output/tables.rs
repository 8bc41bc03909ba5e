//! The status as tables of nodes, jobs and tasks, for people.

use mandoline_proto::pb;

use crate::job_text;
use crate::status_output::notices::{
    alarms, deploys, hints, incidents, job_states, paused, stale_warning,
};
use crate::status_output::values::{
    Registration, generation, has_too_few_requests, idlest, imbalance, job_name, job_state,
    metrics, registration, store, task_count, total_load, units,
};
use crate::text_table::TextTable;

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
        stale_warning(status)
            + &paused(&status.pauses)
            + &job_states(&status.jobs)
            + &alarms(&status.jobs),
        node_table(status),
        job_table(&status.jobs),
        task_table(&status.jobs),
        deploys(&status.jobs) + &incidents(&status.jobs) + &hints(&status.jobs),
    )
}

/// Returns a job's spec as YAML, and its status as comments.
pub fn job_page(job: &pb::JobStatus) -> String {
    let overrides = match (job.frozen, job.pins.len()) {
        (false, 0) => String::new(),
        (true, 0) => "frozen by an operator\n\n".to_owned(),
        (false, pins) => format!("pins: {pins}\n\n"),
        (true, pins) => format!("frozen by an operator; pins: {pins}\n\n"),
    };
    let jobs = std::slice::from_ref(job);
    let status = format!(
        "{}{overrides}{}\n{}{}",
        job_states(jobs) + &alarms(jobs),
        job_table(jobs),
        task_table([job]),
        deploys(jobs) + &incidents(jobs) + &hints(jobs),
    );
    // The status is in comments, so the output can be saved, edited and applied.
    let status = status.lines().map(|line| format!("# {line}").trim_end().to_owned() + "\n");
    format!("{}\n{}", job_text::yaml(job.spec.as_ref()), status.collect::<String>())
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
            unless_stale(is_stale, yes_or_no(node.reachable)),
            unless_stale(is_stale, log),
        ]);
    }
    table
}

const JOB_COLUMNS: [&str; 12] = [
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
    "STATE",
];

/// Returns the table of jobs.
pub fn job_table(jobs: &[pb::JobStatus]) -> TextTable {
    let mut table = TextTable::new(&JOB_COLUMNS);
    for job in jobs {
        let idlest = if has_too_few_requests(job) { None } else { idlest(job) };
        table.row([
            job_name(job).to_owned(),
            job.version.to_string(),
            generation(job.generation),
            task_count(job).to_string(),
            job.slices.to_string(),
            unless_stale(job.stale, job.unserved.to_string()),
            format!("{:.1}", units(total_load(job))),
            match imbalance(job) {
                None => String::new(),
                Some(_) if has_too_few_requests(job) => "too few requests to judge".to_owned(),
                Some(ratio) => format!("{ratio:.2}"),
            },
            job.churn.unwrap_or_default().moves.to_string(),
            idlest.map_or_else(String::new, |(_, ratio)| format!("{ratio:.2}")),
            idlest.map_or_else(String::new, |(task, _)| task.to_owned()),
            job_state(job).name,
        ]);
    }
    table
}

/// Returns the table of tasks. It has columns for metrics, responses and the store if any task has
/// some, and one for versions if a task runs another Mandoline than this program.
pub fn task_table<'a>(jobs: impl IntoIterator<Item = &'a pb::JobStatus>) -> TextTable {
    let tasks: Vec<_> =
        jobs.into_iter().flat_map(|job| job.tasks.iter().map(move |task| (job, task))).collect();
    let has_metrics = tasks.iter().any(|(_, task)| !task.metrics.is_empty());
    let mut heading =
        vec!["TASK", "JOB", "SESSION", "ADDRESS", "PHASE", "CONNECTED", "SLICES", "LOAD", "KEYS%"];
    if has_metrics {
        heading.push("METRICS");
    }
    let has_responses = tasks.iter().any(|(_, task)| task.failure_share.is_some());
    if has_responses {
        heading.extend(["LATENCY", "FAILED%"]);
    }
    let has_stores = tasks.iter().any(|(_, task)| task.store.is_some());
    if has_stores {
        heading.push("STORE");
    }
    let has_other_versions = (tasks.iter())
        .any(|(_, task)| task.connected && task.mandoline_version != env!("CARGO_PKG_VERSION"));
    if has_other_versions {
        heading.push("MANDOLINE");
    }

    let mut table = TextTable::new(&heading);
    for (job, task) in tasks {
        let Registration { session, info, phase } = registration(task);
        let metrics: Vec<String> =
            metrics(job, task).map(|(name, value)| format!("{name}={value:.1}")).collect();
        let mut cells = vec![
            info.name,
            job_name(job).to_owned(),
            format!("s{session}"),
            info.address,
            unless_stale(job.stale, phase_and_problems(phase, task)),
            unless_stale(job.stale, yes_or_no(task.connected)),
            task.slices.to_string(),
            format!("{:.1}", units(task.load)),
            task.key_share.map_or_else(String::new, |share| format!("{:.1}", share * 100.0)),
        ];

        if has_metrics {
            cells.push(metrics.join(","));
        }
        if has_responses {
            cells.extend([
                task.latency_seconds
                    .map_or_else(String::new, |it| format!("{:.1}ms", it * 1_000.0)),
                task.failure_share
                    .map_or_else(String::new, |share| format!("{:.0}", share * 100.0)),
            ]);
        }
        if has_stores {
            cells.push(store(task).map_or_else(|| "none".to_owned(), |store| store.summary()));
        }
        if has_other_versions {
            let version = Some(task.mandoline_version.as_str()).filter(|it| !it.is_empty());
            cells.push(version.unwrap_or("unknown").to_owned());
        }
        table.row(cells);
    }
    table
}

/// Returns a task's phase and its problems.
fn phase_and_problems(phase: &str, task: &pb::TaskStatus) -> String {
    let mut text = phase.to_owned();
    if task.suspect {
        text += ", suspect";
    }
    if !task.waits_for.is_empty() {
        text += &format!(", waits for {}", task.waits_for);
    }
    match task.avoided_by {
        0 => {}
        1 => text += ", fails: avoided by 1 caller",
        callers => text += &format!(", fails: avoided by {callers} callers"),
    }
    text
}

/// Returns a cell that only the leader can fill.
fn unless_stale(is_stale: bool, cell: String) -> String {
    if is_stale { "unknown".to_owned() } else { cell }
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}
