//! Reads, derives and formats the single values of a status that both tables and JSON show.

use std::collections::BTreeSet;

use mandoline_core::balance::imbalance::{SessionLoad, loads_over_mean};
use mandoline_core::model::closest::{closest, suggestion};
use mandoline_core::model::load::Load;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::store_report::StoreReport;
use mandoline_core::proxies::pause_flags::PauseId;
use mandoline_proto::pb;

/// Returns the name of a job.
pub fn job_name(job: &pb::JobStatus) -> &str {
    job.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Returns the end of a message about an unknown job: the name that was probably meant.
pub fn similar_job(job: &str, jobs: &[pb::JobStatus]) -> String {
    suggestion(closest(job, &jobs.iter().map(job_name).collect::<Vec<_>>()))
}

/// Finds a task of a job by its name.
pub fn task_named<'a>(job: &'a pb::JobStatus, name: &str) -> Option<&'a pb::TaskStatus> {
    job.tasks.iter().find(|status| {
        status.task.as_ref().and_then(|task| task.info.as_ref()).is_some_and(|it| it.name == name)
    })
}

/// A task's registration, with defaults for the fields that its status lacks.
pub(super) struct Registration {
    pub(super) session: u64,
    pub(super) info: pb::TaskInfo,
    pub(super) phase: &'static str,
}

pub(super) fn registration(task: &pb::TaskStatus) -> Registration {
    let task = task.task.clone().unwrap_or_default();
    let phase = match task.phase() {
        pb::Phase::Serving => "serving",
        pb::Phase::Draining => "draining",
        pb::Phase::Unspecified => "unknown",
    };
    Registration { session: task.session, info: task.info.unwrap_or_default(), phase }
}

/// Returns the metrics of a task, each after its name.
pub(super) fn metrics<'a>(
    job: &'a pb::JobStatus,
    task: &'a pb::TaskStatus,
) -> impl Iterator<Item = (&'a str, f64)> {
    let names = job.spec.iter().flat_map(|spec| &spec.metrics).map(|metric| metric.name.as_str());
    names.zip(task.metrics.iter().copied().map(units))
}

/// Returns true if an owner has state to move but no port for other tasks to fetch it.
pub(super) fn loses_by_drain(task: &pb::TaskStatus) -> bool {
    let owns = task.task.as_ref().is_some_and(|task| task.lease_ms > 0);
    let info = registration(task).info;
    owns && info.prepares && info.watch.is_empty()
}

/// Returns the verdict of callers about a missing task.
pub(super) fn caller_verdict(missing: &pb::Missing) -> Option<&'static str> {
    match missing.word() {
        pb::Word::Unspecified => None,
        pb::Word::Served => Some("served"),
        pb::Word::Failing => Some("failing"),
    }
}

/// Returns the state of a job, as its assigner has judged it.
pub fn job_state(job: &pb::JobStatus) -> pb::JobState {
    // An assigner of 0.1.1 sends none.
    let unknown = || pb::JobState { name: "unknown".to_owned(), ..pb::JobState::default() };
    job.state.clone().unwrap_or_else(unknown)
}

/// Counts the tasks of a job. One that reloads has several sessions, and counts once.
pub(super) fn task_count(job: &pb::JobStatus) -> usize {
    sessions(job).map(|session| session.task).collect::<BTreeSet<_>>().len()
}

/// Returns the highest load of a task divided by the mean, both relative to capacity. `None` while
/// there is no load.
pub fn imbalance(job: &pb::JobStatus) -> Option<f64> {
    loads_over_mean(sessions(job)).into_values().max_by(f64::total_cmp)
}

/// Returns the name of the serving task with the lowest load, and that load divided by the mean.
/// `None` while there is no load.
pub(super) fn idlest(job: &pb::JobStatus) -> Option<(&str, f64)> {
    let ratios = loads_over_mean(sessions(job));
    let serving = sessions(job).filter(|session| !session.is_draining);
    let serving = serving.filter_map(|session| Some((session.task, *ratios.get(session.task)?)));
    serving.min_by(|(_, one), (_, other)| one.total_cmp(other))
}

fn sessions(job: &pb::JobStatus) -> impl Iterator<Item = SessionLoad<'_>> {
    job.tasks.iter().map(|status| {
        let task = status.task.as_ref();
        let info = task.and_then(|task| task.info.as_ref());
        SessionLoad {
            task: info.map_or("", |info| &info.name),
            load: Load::from_milli(status.load),
            capacity: info.map(|info| info.capacity).filter(|it| *it > 0).unwrap_or(1_000),
            is_draining: task.is_some_and(|task| task.phase() == pb::Phase::Draining),
        }
    })
}

/// Returns true if no task has had enough requests for its load to be significant.
pub fn has_too_few_requests(job: &pb::JobStatus) -> bool {
    job.tasks.iter().all(|task| task.too_few_requests)
}

pub(super) fn total_load(job: &pb::JobStatus) -> u64 {
    job.tasks.iter().map(|task| task.load).sum()
}

/// Returns a load in units per second.
pub fn units(milli: u64) -> f64 {
    Load::from_milli(milli).units()
}

/// Converts millionths to a fraction.
pub fn millionths(share: u64) -> f64 {
    share as f64 / 1e6
}

/// Formats a slice.
pub fn slice(slice: Option<pb::Slice>) -> String {
    let slice = slice.and_then(|slice| Slice::try_from(slice).ok());
    slice.map_or_else(String::new, |slice| slice.to_string())
}

/// Formats a generation.
pub fn generation(generation: Option<pb::Generation>) -> String {
    let pb::Generation { incarnation, number } = generation.unwrap_or_default();
    format!("{incarnation}.{number}")
}

pub(super) fn seconds(millis: u64) -> String {
    format!("{:.1}s", millis as f64 / 1e3)
}

pub(super) fn pause_ids(pauses: &[u64]) -> Vec<String> {
    pauses.iter().map(|id| PauseId(*id).to_string()).collect()
}

/// Returns the health of a task's store, if it has one.
pub(super) fn store(task: &pb::TaskStatus) -> Option<StoreReport> {
    task.store.clone()?.try_into().ok()
}
