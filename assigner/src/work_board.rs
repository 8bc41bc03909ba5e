//! The work of tasks, as operators see it: what their moves wait for, and what they have lost.
//!
//! Tasks repeat their reports with each heartbeat, so a new leader knows them at once. A task that
//! is gone cannot, so the leader writes its last report to the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::leader::caller_reports::{AVOIDED_MAX, CALLERS_MAX};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::store_report::{HeavyKeys, StoreReport};
use mandoline_core::model::task::{SessionId, TASKS_MAX, Task, TaskPhase};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::model::work_report::{
    AlarmReport, LastReport, PendingWork, ReloadStage, ReloadStatus, ServerFaults, StateAtRisk,
    WorkReport,
};
use mandoline_core::owner::key_capacity::KeyUsage;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use tokio::time::Instant;

use crate::incidents::{IncidentKind, IncidentLog, SHOWN_FOR};
use crate::task_loss::TaskLoss;

/// A report is current for as long as the longest heartbeats may be apart.
const CURRENT_FOR: Duration = Duration::from_secs(20);
/// A few for each task of the largest job. Beyond that, new processes wait for old ones to expire.
const PROCESSES_MAX: usize = 4 * TASKS_MAX;
/// A reason that lasts for longer wakes the tasks again.
const WAKE_FOR: Duration = Duration::from_secs(30);
/// A caller is forgotten after this many of its windows without a report.
const REPORT_LIFETIME_WINDOWS: u32 = 3;

/// The reports of all jobs. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkBoard(Arc<Mutex<BTreeMap<JobName, JobWork>>>);

#[derive(Debug, Default)]
struct JobWork {
    /// By the id of the process, whose losses add up over its sessions.
    processes: BTreeMap<u64, ProcessWork>,
    /// The requests that each caller has at drained tasks, and when that report expires.
    last_requests: BTreeMap<u64, (Vec<pb::RequestCount>, Instant)>,
    counts: LossCounts,
    /// When the tasks without keys last had a reason to poll their store.
    woken_at: Option<Instant>,
}

#[derive(Debug)]
struct ProcessWork {
    task: TaskName,
    session: SessionId,
    /// Whether it carries state without a store. Such state may have come after its last report.
    has_only_copy: bool,
    is_gate: bool,
    report: WorkReport,
    /// Whether the task has left with this report, and so has counted all of its losses.
    is_final: bool,
    received: Instant,
    /// When the task last named the pending work of `report`.
    pending_at: Instant,
}

/// The losses that tasks have reported to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossCounts {
    /// Keys whose state was not saved.
    pub keys: u64,
    /// Responses that were cut short.
    pub answers: u64,
}

impl WorkBoard {
    /// Takes the report of a task in place of its last one.
    pub(crate) fn record(&self, job: &JobName, task: &Task, report: WorkReport) {
        self.insert(job, task, report, false);
    }

    /// Takes the report with which a task leaves.
    pub(crate) fn record_final(&self, job: &JobName, task: &Task, report: WorkReport) {
        self.insert(job, task, WorkReport { losses: report.losses, ..WorkReport::default() }, true);
    }

    fn insert(&self, job: &JobName, task: &Task, mut report: WorkReport, is_final: bool) {
        let mut jobs = self.lock();
        let JobWork { processes, counts, .. } = jobs.entry(job.clone()).or_default();
        let before = processes.remove(&task.info.incarnation);
        let received = Instant::now();
        let mut pending_at = received;
        // At its limit a drain declines its moves, and the leader soon asks again. The keys stay
        // for the same reasons in between.
        if task.phase == TaskPhase::Draining
            && report.loaded_keys > 0
            && report.pending == PendingWork::default()
            && let Some(before) = before.as_ref().filter(|it| it.pending_at.elapsed() < CURRENT_FOR)
            && before.report.pending.unstored_keys + before.report.pending.busy_keys > 0
        {
            report.pending = before.report.pending.clone();
            pending_at = before.pending_at;
        }

        let before = before.map(|it| it.report.losses);
        // An earlier leader has counted old losses.
        if before.is_some() || report.losses.age < CURRENT_FOR {
            let before = before.unwrap_or_default();
            let add = |sum: u64, new: u64, old| sum.saturating_add(new.saturating_sub(old));
            counts.keys = add(counts.keys, report.losses.keys, before.keys);
            counts.answers = add(counts.answers, report.losses.answers, before.answers);
        }

        if processes.len() < PROCESSES_MAX {
            let work = ProcessWork {
                task: task.info.name.clone(),
                session: task.session,
                has_only_copy: task.info.abilities.state.is_carried_without_store(),
                is_gate: task.info.abilities.is_gate,
                report,
                is_final,
                received,
                pending_at,
            };
            processes.insert(task.info.incarnation, work);
        }
    }

    /// Takes the requests that a caller has at drained tasks.
    pub(crate) fn record_requests(&self, job: &JobName, offer: LastRequests) {
        let mut jobs = self.lock();
        let callers = &mut jobs.entry(job.clone()).or_default().last_requests;
        callers.remove(&offer.caller);
        if !offer.counts.is_empty() && callers.len() < CALLERS_MAX {
            // A report may be as late as a short window is long.
            let lifetime = (offer.window * REPORT_LIFETIME_WINDOWS).max(Duration::from_secs(3));
            callers.insert(offer.caller, (offer.counts, Instant::now() + lifetime));
        }
    }

    /// Forgets old reports, and those of deleted jobs.
    pub(crate) fn expire(&self, exists: impl Fn(&JobName) -> bool) {
        let mut jobs = self.lock();
        jobs.retain(|job, _| exists(job));
        for job in jobs.values_mut() {
            job.processes.retain(|_, process| process.received.elapsed() < SHOWN_FOR);
            job.last_requests.retain(|_, (_, expires)| Instant::now() < *expires);
        }
    }

    /// Returns the work that the moves of each task wait for.
    pub(crate) fn pending(&self, job: &JobName) -> BTreeMap<SessionId, PendingWork> {
        self.current(job, |report| report.pending.clone())
    }

    /// Returns what each gate has found wrong with its server.
    pub(crate) fn server_faults(&self, job: &JobName) -> BTreeMap<SessionId, ServerFaults> {
        self.current(job, |report| report.server.unwrap_or_default())
    }

    /// Returns the keys and the limit of each task whose state moves key by key.
    pub(crate) fn key_usage(&self, job: &JobName) -> BTreeMap<SessionId, KeyUsage> {
        let usage = |it: &WorkReport| Some(KeyUsage { keys: it.loaded_keys, carry: it.carry? });
        let all = self.current(job, usage).into_iter();
        all.filter_map(|(session, usage)| Some((session, usage?))).collect()
    }

    /// Returns the report of each task with a store.
    pub(crate) fn stores(&self, job: &JobName) -> BTreeMap<SessionId, StoreReport> {
        let all = self.current(job, |report| report.store.clone()).into_iter();
        all.filter_map(|(session, store)| Some((session, store?))).collect()
    }

    /// Returns the tasks whose database does not answer.
    pub(crate) fn without_database(&self, job: &JobName) -> BTreeSet<SessionId> {
        let fails =
            |it: &WorkReport| it.store_status.as_ref().is_some_and(|it| it.reach.is_failing());
        let all = self.current(job, fails).into_iter();
        all.filter_map(|(session, fails)| fails.then_some(session)).collect()
    }

    /// Returns the newest news of each task's reload, also from servers that have ended since.
    pub(crate) fn reloads(&self, job: &JobName) -> BTreeMap<TaskName, ReloadStatus> {
        let jobs = self.lock();
        let mut newest: BTreeMap<TaskName, ReloadStatus> = BTreeMap::new();
        for process in jobs.get(job).into_iter().flat_map(|job| job.processes.values()) {
            let Some(status) = &process.report.reload else { continue };
            // The reload of a gate that has died does not go on.
            let has_ended = matches!(status.stage, ReloadStage::Done | ReloadStage::Failed);
            if !has_ended && process.received.elapsed() >= CURRENT_FOR {
                continue;
            }
            let age = status.age.saturating_add(process.received.elapsed());
            if newest.get(&process.task).is_none_or(|known| age < known.age) {
                newest.insert(process.task.clone(), ReloadStatus { age, ..status.clone() });
            }
        }
        newest
    }

    /// Returns the keys that cost the store of each task most.
    pub(crate) fn heavy_keys(&self, job: &JobName) -> BTreeMap<SessionId, HeavyKeys> {
        self.current(job, |report| report.heavy_keys.clone().unwrap_or_default())
    }

    /// Returns the late alarms of each task's keys.
    pub(crate) fn key_alarms(&self, job: &JobName) -> BTreeMap<SessionId, AlarmReport> {
        self.current(job, |report| report.alarms.clone().unwrap_or_default())
    }

    /// Makes the job's tasks poll their store for a while, from their next heartbeat on.
    pub(crate) fn wake_tasks(&self, job: &JobName) {
        self.lock().entry(job.clone()).or_default().woken_at = Some(Instant::now());
    }

    /// Returns true if the job's tasks may stop polling their store while they have no keys.
    pub(crate) fn may_sleep(&self, job: &JobName) -> bool {
        self.lock().get(job).and_then(|it| it.woken_at).is_none_or(|at| at.elapsed() >= WAKE_FOR)
    }

    fn current<T>(&self, job: &JobName, part: impl Fn(&WorkReport) -> T) -> BTreeMap<SessionId, T> {
        let jobs = self.lock();
        let processes = jobs.get(job).into_iter().flat_map(|job| job.processes.values());
        let current = processes.filter(|process| process.received.elapsed() < CURRENT_FOR);
        current.map(|process| (process.session, part(&process.report))).collect()
    }

    /// Returns the number of keys that each task has not saved.
    pub(crate) fn loaded_keys(&self, job: &JobName) -> BTreeMap<SessionId, u64> {
        let jobs = self.lock();
        let processes = jobs.get(job).into_iter().flat_map(|job| job.processes.values());
        processes.map(|process| (process.session, process.report.loaded_keys)).collect()
    }

    /// Returns the requests that callers have at each drained task.
    pub(crate) fn last_requests(&self, job: &JobName) -> BTreeMap<SessionId, u64> {
        let jobs = self.lock();
        let reports = jobs.get(job).into_iter().flat_map(|job| job.last_requests.values());
        let mut sums = BTreeMap::new();
        for pb::RequestCount { task, count } in reports.flat_map(|(counts, _)| counts) {
            let sum: &mut u64 = sums.entry(SessionId(*task)).or_default();
            *sum = sum.saturating_add(*count);
        }
        sums
    }

    pub(crate) fn counts(&self, job: &JobName) -> LossCounts {
        self.lock().get(job).map(|job| job.counts).unwrap_or_default()
    }

    /// Returns the command that tells all nodes what a session has lost, if `end` ends one. There
    /// is none if the session has lost nothing, and nobody would presume so.
    pub(crate) fn last_report_for(&self, end: &Command) -> Option<Command> {
        let (job, session, is_lost) = match end {
            Command::EndSession { job, session, reason } => {
                (job, *session, *reason == EndReason::Lost)
            }
            Command::Register { job, stopped, .. } => (job, (*stopped)?, true),
            _ => return None,
        };
        let jobs = self.lock();
        let mut processes = jobs.get(job)?.processes.iter();
        let (id, process) = processes.find(|(_, process)| process.session == session)?;
        if matches!(end, Command::Register { info, .. } if info.incarnation == *id) {
            // The process resumes its session, and goes on reporting.
            return None;
        }

        let mut report = process.last_report(*id);
        report.losses.age = report.losses.age.saturating_add(process.received.elapsed());
        let has_losses = !report.losses.is_empty() && report.losses.age < SHOWN_FOR;
        let had_state = process.has_only_copy || report.at_risk.is_some();
        (has_losses || (had_state && is_lost))
            .then(|| Command::NoteLastReport { job: job.clone(), report: Arc::new(report) })
    }

    /// Returns the recent losses of a job, newest first.
    pub(crate) fn losses(&self, job: &JobName, log: &IncidentLog, now: WallTime) -> Vec<TaskLoss> {
        let incidents = log.within(job, SHOWN_FOR, now).into_iter();
        let crashes = incidents.filter(|it| it.kind == IncidentKind::TaskLost);
        let crashes: BTreeMap<_, _> = crashes.map(|it| (it.session, it.age)).collect();

        // Each process counts with the report of its newest session. For one session, the log's
        // report is best, because this node may have stopped leading long before its end.
        let presumed = log.presumed_reports(job).into_iter().map(|it| (Duration::ZERO, it));
        let mut newest = BTreeMap::<u64, (Duration, Arc<LastReport>)>::new();
        for (age, report) in presumed.chain(self.own_reports(job)).chain(log.last_reports(job, now))
        {
            if newest.get(&report.process).is_none_or(|(_, known)| known.session <= report.session)
            {
                newest.insert(report.process, (age, report));
            }
        }

        let mut losses = Vec::new();
        for (age, report) in newest.values() {
            losses.extend(TaskLoss::reported(report, *age).filter(|loss| loss.age < SHOWN_FOR));
            losses.extend(
                crashes.get(&report.session).and_then(|age| TaskLoss::presumed(report, *age)),
            );
        }
        losses.sort_by_key(|loss| loss.age);
        losses
    }

    /// Returns the reports that this node has received, each with its age.
    fn own_reports(&self, job: &JobName) -> Vec<(Duration, Arc<LastReport>)> {
        let jobs = self.lock();
        let processes = jobs.get(job).into_iter().flat_map(|job| &job.processes);
        processes.map(|(id, it)| (it.received.elapsed(), Arc::new(it.last_report(*id)))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<JobName, JobWork>> {
        lock(&self.0)
    }
}

impl ProcessWork {
    fn last_report(&self, process: u64) -> LastReport {
        let WorkReport { loaded_keys: keys, loaded_slices: slices, .. } = self.report;
        let has_state = !self.is_final && (keys > 0 || slices > 0 || self.has_only_copy);
        LastReport {
            task: self.task.clone(),
            session: self.session,
            process,
            is_gate: self.is_gate,
            losses: self.report.losses.clone(),
            at_risk: has_state.then_some(StateAtRisk { keys, slices }),
        }
    }
}

/// The part of a caller's load report that is about drained tasks.
#[derive(Debug)]
pub(crate) struct LastRequests {
    caller: u64,
    counts: Vec<pb::RequestCount>,
    window: Duration,
}

impl From<&pb::Offer> for LastRequests {
    fn from(offer: &pb::Offer) -> Self {
        let counts = offer.last_requests.iter().take(AVOIDED_MAX).copied().collect();
        Self { caller: offer.caller, counts, window: Duration::from_millis(offer.window_ms) }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::abilities::{PeerTransport, TaskState};
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::spec::Consistency;
    use mandoline_core::model::work_report::{LossCause, Losses};

    use super::*;
    use crate::incidents::tests::{applied, at, kv, register};
    use crate::task_loss::loss_summary;

    fn report(loaded_keys: u64, lost: &[SliceKey], seconds: u64) -> WorkReport {
        let mut losses = Losses { age: Duration::from_secs(seconds), ..Losses::default() };
        losses.add_keys(lost);
        WorkReport { loaded_keys, losses, ..WorkReport::default() }
    }

    #[test]
    fn each_loss_counts_once_however_often_it_is_reported() {
        let (log, state) = applied(Consistency::Exclusive, 100, Vec::new());
        let task = &state.jobs[&kv()].assignment.tasks[&SessionId(1)];
        let board = WorkBoard::default();
        let keys = [1, 2, 3].map(SliceKey);
        for (lost, seconds) in [(1, 60), (3, 0), (3, 1)] {
            board.record(&kv(), task, report(9, &keys[..lost], seconds));
        }
        assert_eq!(board.counts(&kv()), LossCounts { keys: 2, answers: 0 });
        let losses = board.losses(&kv(), &log, at(100));
        assert_eq!(loss_summary(&losses).unwrap().what, "a lost the state of 3 keys");
        assert!(losses[0].describe_for(SliceKey(2), false).unwrap().ends_with("is among them"));
        assert_eq!(losses[0].describe_for(SliceKey(4), true), None);
    }

    #[test]
    fn a_node_that_has_never_led_knows_the_losses_of_an_ended_session() {
        let Command::Register { job, mut info, .. } = register("b", 2, None) else { panic!() };
        info.abilities.state = TaskState::Carried(PeerTransport::Plain);
        let start = vec![Command::Register { job, info, stopped: None }];
        let (_, state) = applied(Consistency::Exclusive, 100, start.clone());
        let task = &state.jobs[&kv()].assignment.tasks[&SessionId(2)];
        let end = Command::EndSession { job: kv(), session: SessionId(2), reason: EndReason::Lost };
        let summary = |leader: &WorkBoard| {
            let last = leader.last_report_for(&end).into_iter().chain([end.clone()]);
            let (log, _) =
                applied(Consistency::Exclusive, 100, start.iter().cloned().chain(last).collect());
            loss_summary(&WorkBoard::default().losses(&kv(), &log, at(100))).map(|it| it.what)
        };

        let leader = WorkBoard::default();
        assert_eq!(
            summary(&leader).unwrap(),
            "b went away, and may have lost the state of its keys"
        );
        leader.record(&kv(), task, report(9, &[], 0));
        assert_eq!(summary(&leader).unwrap(), "b went away, and may have lost the state of 9 keys");
        let restart = |process| leader.last_report_for(&register("b", process, Some(2)));
        assert!(restart(3).is_some() && restart(2).is_none(), "only a new process ends the state");
        leader.record_final(&kv(), task, report(9, &[], 0));
        assert_eq!(summary(&leader), None);

        let mut last = report(2, &[SliceKey(1), SliceKey(2)], 0);
        last.losses.causes.insert(LossCause::ServerEnded, 2);
        leader.record_final(&kv(), task, last);
        assert_eq!(
            summary(&leader).unwrap(),
            "b lost the state of 2 keys, because its server ended"
        );
    }

    #[test]
    fn only_the_advice_for_a_gate_names_its_flags() {
        let (log, state) = applied(Consistency::Exclusive, 100, Vec::new());
        let linked = Task::clone(&state.jobs[&kv()].assignment.tasks[&SessionId(1)]);
        let mut gate = linked.clone();
        gate.info.abilities.is_gate = true;
        for (task, setting) in [(gate, "--grace"), (linked, "`grace` in your program")] {
            let board = WorkBoard::default();
            board.record(&kv(), &task, report(0, &[SliceKey(1)], 0));
            let advice = board.losses(&kv(), &log, at(100))[0].advice;
            assert!(advice.contains(setting), "{advice}");
        }
    }

    #[test]
    fn a_drain_waits_for_its_unstored_keys_between_two_attempts_and_not_after_the_last() {
        let drain = Command::Drain { job: kv(), session: SessionId(1) };
        let (_, state) = applied(Consistency::Exclusive, 100, vec![drain]);
        let task = &state.jobs[&kv()].assignment.tasks[&SessionId(1)];
        let board = WorkBoard::default();
        for (loaded_keys, unstored_keys, shown) in [(3, 2, 2), (3, 0, 2), (0, 0, 0)] {
            let pending = PendingWork { unstored_keys, ..PendingWork::default() };
            board.record(&kv(), task, WorkReport { pending, ..report(loaded_keys, &[], 0) });
            assert_eq!(board.pending(&kv())[&SessionId(1)].unstored_keys, shown);
        }
    }

    #[test]
    fn a_task_that_falls_silent_with_loaded_keys_may_have_lost_them() {
        let (_, state) = applied(Consistency::Exclusive, 100, Vec::new());
        let task = &state.jobs[&kv()].assignment.tasks[&SessionId(1)];
        let end = Command::EndSession { job: kv(), session: SessionId(1), reason: EndReason::Lost };
        let (log, _) = applied(Consistency::Exclusive, 100, vec![end]);
        let board = WorkBoard::default();
        board.record(&kv(), task, report(0, &[], 0));
        assert!(board.losses(&kv(), &log, at(100)).is_empty());
        board.record(&kv(), task, report(9, &[], 0));
        let description = board.losses(&kv(), &log, at(100))[0].describe();
        assert_eq!(description, "a went away, and may have lost the state of 9 keys");
        board.record(&kv(), task, WorkReport { loaded_slices: 2, ..WorkReport::default() });
        let description = board.losses(&kv(), &log, at(100))[0].describe();
        assert_eq!(description, "a went away, and may have lost the state of 2 slices");
    }
}
