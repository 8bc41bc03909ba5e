//! The cases with tasks: a leader at rest, a huge load report, and tasks that register at once.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use mandoline_tests::cluster::START_WITHIN;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::fleet::server::{JobSize, Server, default_spec};
use crate::fleet::sessions::{Fleet, Session, report};
use crate::fleet::streams::connect;

/// The cost of a job whose load is even.
#[derive(Debug, Serialize)]
pub(super) struct LeaderCost {
    tasks: u64,
    slices: u64,
    core_percent: f64,
    /// All CPU time, divided by the heartbeats.
    us_per_heartbeat: f64,
    peak_mib: u64,
    /// The median. `None`: no round has ended, or the program lacks the metric.
    round_ms: Option<f64>,
    largest_report_slices: Option<f64>,
    heartbeats: u64,
    unanswered_heartbeats: u64,
    reports: u64,
    /// Messages with assignments. Without any, nothing has moved.
    updates: u64,
}

/// Measures a leader whose tasks send heartbeats and reports. With `huge_report`, one task reports
/// 100,000 slices.
pub(super) async fn at_rest(
    program: &Path,
    size: JobSize,
    window: Duration,
    huge_report: bool,
) -> anyhow::Result<LeaderCost> {
    let server = Server::start(program, size).await?;
    let mut fleet = attach(&server, size).await?;
    if huge_report {
        let load = SLICE_LOAD * size.slices() as f64 / HUGE_SLICES as f64;
        fleet.sessions[0].report = report(server.generation, 0..HUGE_SLICES, HUGE_SLICES, load);
    }
    // By then each task has sent a heartbeat, so the shorter interval loses none.
    fleet.during(pause(default_spec().heartbeat * 2)).await?;
    fleet.during(server.use_defaults()).await?;
    // The first round stores the loads, and later ones do that once a minute.
    fleet.during(pause(window.min(default_spec().balance_every * 3 / 2))).await?;

    eprintln!("  measuring for {window:?}");
    let before = fleet.traffic;
    let cpu_before = server.cpu_time()?;
    let started_at = Instant::now();
    let mut rounds = Vec::new();
    let mut largest_report_slices = None;
    while let Some(left) = window.checked_sub(started_at.elapsed()) {
        fleet.during(pause(left.min(default_spec().balance_every))).await?;
        let metrics = fleet.during(server.metrics()).await?;
        rounds.extend(
            metrics.value("mandoline_assigner_job_round_seconds").filter(|seconds| *seconds > 0.0),
        );
        largest_report_slices = metrics.value("mandoline_assigner_job_largest_report_slices");
    }

    let cpu_time = server.cpu_time()? - cpu_before;
    let after = fleet.traffic;
    let heartbeats = after.heartbeats - before.heartbeats;
    rounds.sort_by(f64::total_cmp);
    Ok(LeaderCost {
        tasks: size.tasks,
        slices: size.slices(),
        core_percent: cpu_time.div_duration_f64(started_at.elapsed()) * 100.0,
        us_per_heartbeat: cpu_time.as_secs_f64() * 1e6 / heartbeats.max(1) as f64,
        peak_mib: server.memory_kib("VmHWM:")? >> 10,
        round_ms: rounds.get(rounds.len() / 2).map(|seconds| seconds * 1e3),
        largest_report_slices,
        heartbeats,
        unanswered_heartbeats: after.unanswered - before.unanswered,
        reports: after.reports - before.reports,
        updates: after.updates - before.updates,
    })
}

/// Attaches the tasks of the snapshot, a few at a time.
pub(super) async fn attach(server: &Server, size: JobSize) -> anyhow::Result<Fleet> {
    let tasks = size.tasks;
    let mut fleet = Fleet::new(tasks as usize);
    let end = Instant::now() + START_WITHIN;
    for task in 1..=tasks {
        let mut session = Session::attach(connect(server.address).await?, task, server.generation);
        let own_slices = (0..size.slices_each).map(|nth| nth * tasks + task - 1);
        session.report = report(server.generation, own_slices, size.slices(), SLICE_LOAD);
        fleet.sessions.push(session);
        while (task.is_multiple_of(AT_ONCE) || task == tasks) && fleet.traffic.attached < task {
            ensure!(Instant::now() < end, "only {task} tasks attached within {START_WITHIN:?}");
            fleet.visit(|session| session.id.is_none())?;
            fleet.during(pause(VISIT_EVERY)).await?;
        }
    }
    eprintln!("  {tasks} tasks are attached");
    Ok(fleet)
}

impl fmt::Display for LeaderCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tasks, slices, core_percent, us_per_heartbeat, peak_mib, .. } = self;
        let round = self.round_ms.map_or_else(|| "unknown".to_owned(), |ms| format!("{ms:.1} ms"));
        write!(
            f,
            "{tasks} tasks, {slices} slices: {core_percent:.1} % of a core ({us_per_heartbeat:.0} us for each \
             heartbeat), {peak_mib} MiB at most, a round: {round}; {} of {} heartbeats unanswered after 0.9 s, \
             {} reports, {} updates",
            self.unanswered_heartbeats, self.heartbeats, self.reports, self.updates
        )?;
        let largest = self.largest_report_slices;
        largest.map_or(Ok(()), |slices| write!(f, "; the largest report has {slices} slices"))
    }
}

/// The cost of tasks that register at the same moment.
#[derive(Debug, Serialize)]
pub(super) struct RegistrationCost {
    tasks: u64,
    /// The time until the last update.
    seconds: f64,
    processor_seconds: f64,
    peak_mib: u64,
    updates: u64,
    update_mib: u64,
}

/// Measures a new job from the registrations until its assignment is at rest.
pub(super) async fn registrations(program: &Path, tasks: u64) -> anyhow::Result<RegistrationCost> {
    let server = Server::start(program, JobSize::of(0)).await?;
    server.use_defaults().await?;
    let mut fleet = Fleet::new(tasks as usize);
    let cpu_before = server.cpu_time()?;
    let started_at = Instant::now();
    let sockets = try_join_all((0..tasks).map(|_| connect(server.address))).await?;
    let register = |(socket, task)| Session::register(socket, task, 0, None);
    fleet.sessions.extend(sockets.into_iter().zip(1..).map(register));

    let mut updates = 0;
    let mut last_update = started_at;
    let mut cpu_time = cpu_before;
    while fleet.traffic.attached < tasks || last_update.elapsed() < QUIET {
        ensure!(
            started_at.elapsed() < START_WITHIN,
            "the job is not at rest after {START_WITHIN:?}"
        );
        fleet.visit(|_| true)?;
        if fleet.traffic.updates > updates {
            updates = fleet.traffic.updates;
            last_update = Instant::now();
            cpu_time = server.cpu_time()?;
        }
        fleet.during(pause(VISIT_EVERY)).await?;
    }

    Ok(RegistrationCost {
        tasks,
        seconds: (last_update - started_at).as_secs_f64(),
        processor_seconds: (cpu_time - cpu_before).as_secs_f64(),
        peak_mib: server.memory_kib("VmHWM:")? >> 10,
        updates,
        update_mib: fleet.traffic.update_bytes >> 20,
    })
}

impl fmt::Display for RegistrationCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tasks, seconds, processor_seconds, peak_mib, updates, update_mib } = self;
        write!(
            f,
            "{tasks} tasks at once: at rest after {seconds:.1} s and {processor_seconds:.2} s of CPU time, \
             {peak_mib} MiB at most; {updates} updates with {update_mib} MiB"
        )
    }
}

pub(super) async fn pause(time: Duration) -> anyhow::Result<()> {
    sleep(time).await;
    Ok(())
}

/// In units a second. Counting noise is small at this load, so the balancer trusts it.
const SLICE_LOAD: f64 = 100.0;
/// A report of this many slices has 3 MB, and a message may have 4.
const HUGE_SLICES: u64 = 100_000;
/// Fewer connections than any listen queue holds.
const AT_ONCE: u64 = 100;
const VISIT_EVERY: Duration = Duration::from_millis(5);
/// Longer than the first plan of a job takes.
const QUIET: Duration = Duration::from_secs(2);
