//! The work of tasks, as operators see it: what their moves wait for, and what they have lost.
//!
//! Tasks repeat their reports with each heartbeat, so a new leader knows them at once. The losses
//! of a task that is gone stay with the node that led at that time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mandoline_core::caller_reports::{AVOIDED_MAX, CALLERS_MAX};
use mandoline_core::consent::{carries, is_gate};
use mandoline_core::key_capacity::KeyUsage;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::origin::WallTime;
use mandoline_core::task::{SessionId, TASKS_MAX, Task, TaskPhase};
use mandoline_core::work_report::{PendingWork, ServerFaults, WorkReport, describe_slice_losses};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use tokio::time::Instant;

use crate::incidents::{IncidentKind, IncidentLog, SHOWN_FOR, task_list};

/// What to do about the lost work of a gate.
const GATE_LOSS_ADVICE: &str = "read the log of each task, and look for a crash. If a drain or a stop ran out of time, raise its --finish-within or --grace; if its hook failed, check the store";
/// What to do about the lost work of a task that links the library. It has no flags and no hook.
const LINKED_LOSS_ADVICE: &str = "read the log of each task, and look for a crash or a panic. Stop a task by SIGTERM, and only while another one runs. If a drain or a stop ran out of time, raise `finish_within` or `grace` in your program";
/// What to do about lost slices. Only tasks that link the library report them.
const SLICE_LOSS_ADVICE: &str = "read the log of each task, and look for a crash. In your program, `finish_within` keeps a slice whose transfer fails or whose requests are slow, and `keep_memory` keeps it through an outage of the assigners: see docs/state-transfer.md";
/// A report is current for as long as the longest heartbeats may be apart.
const CURRENT_FOR: Duration = Duration::from_secs(20);
/// A few for each task of the largest job. Beyond that, new processes wait for old ones to expire.
const PROCESSES_MAX: usize = 4 * TASKS_MAX;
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
}

#[derive(Debug)]
struct ProcessWork {
    task: TaskName,
    session: SessionId,
    /// Whether other tasks give it their memory, which may have come after its last report.
    takes_memory: bool,
    is_gate: bool,
    report: WorkReport,
    received: Instant,
    /// When the task last named the pending work of `report`.
    pending_at: Instant,
}

/// The losses that tasks have reported to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossCounts {
    /// Keys whose state was not stored.
    pub keys: u64,
    /// Responses that were cut short.
    pub answers: u64,
}

/// The work that one process has lost.
#[derive(Clone, Debug)]
pub(crate) struct TaskLoss {
    pub(crate) task: TaskName,
    counts: LossCounts,
    /// The slices whose state was lost, with an unknown number of keys.
    slices: u64,
    /// The time since the latest loss.
    pub(crate) age: Duration,
    harmed: Vec<SliceKey>,
    /// Whether the task fell silent with keys in its memory, and so could not report its loss.
    is_presumed: bool,
    /// The next step for the operator.
    pub(crate) advice: &'static str,
}

impl WorkBoard {
    /// Takes the report of a task in place of its last one.
    pub(crate) fn record(&self, job: &JobName, task: &Task, mut report: WorkReport) {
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
                takes_memory: carries(&task.info),
                is_gate: is_gate(&task.info),
                report,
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

    fn current<T>(&self, job: &JobName, part: impl Fn(&WorkReport) -> T) -> BTreeMap<SessionId, T> {
        let jobs = self.lock();
        let processes = jobs.get(job).into_iter().flat_map(|job| job.processes.values());
        let current = processes.filter(|process| process.received.elapsed() < CURRENT_FOR);
        current.map(|process| (process.session, part(&process.report))).collect()
    }

    /// Returns the number of keys that each task has not stored.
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

    /// Returns the recent losses of a job, newest first.
    pub(crate) fn losses(&self, job: &JobName, log: &IncidentLog, now: WallTime) -> Vec<TaskLoss> {
        let incidents = log.within(job, SHOWN_FOR, now).into_iter();
        let crashes = incidents.filter(|it| it.kind == IncidentKind::TaskLost);
        let crashes: BTreeMap<_, _> = crashes.map(|it| (it.session, it.age)).collect();
        let jobs = self.lock();
        let mut losses = Vec::new();
        for process in jobs.get(job).into_iter().flat_map(|job| job.processes.values()) {
            let ProcessWork { task, session, report, received, .. } = process;
            let loss = |slices, keys, answers, age, is_presumed| {
                let counts = LossCounts { keys, answers };
                let harmed = report.losses.harmed.clone();
                let advice = match (slices, process.is_gate) {
                    (1.., _) => SLICE_LOSS_ADVICE,
                    (0, true) => GATE_LOSS_ADVICE,
                    (0, false) => LINKED_LOSS_ADVICE,
                };
                TaskLoss { task: task.clone(), counts, slices, age, harmed, is_presumed, advice }
            };
            let age = report.losses.age.saturating_add(received.elapsed());
            if !report.losses.is_empty() && age < SHOWN_FOR {
                let lost = &report.losses;
                losses.push(loss(lost.slices, lost.keys, lost.answers, age, false));
            }
            let loaded_keys = report.loaded_keys.max(process.takes_memory.into());
            if let Some(age) = crashes.get(session)
                && (loaded_keys > 0 || report.loaded_slices > 0)
            {
                losses.push(loss(report.loaded_slices, loaded_keys, 0, *age, true));
            }
        }
        losses.sort_by_key(|loss| loss.age);
        losses
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<JobName, JobWork>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

impl TaskLoss {
    /// Describes the loss as a sentence.
    pub(crate) fn describe(&self) -> String {
        let Self { task, slices, counts: LossCounts { keys, answers }, .. } = self;
        let lost = describe_slice_losses(*slices, *keys, *answers);
        if self.is_presumed {
            format!("{task} went away, and may have {lost}")
        } else {
            format!("{task} {lost}")
        }
    }

    /// Describes the loss for a key, unless it is known to have spared it. `was_there` tells
    /// whether the task has had the key.
    pub(crate) fn describe_for(&self, key: SliceKey, was_there: bool) -> Option<String> {
        let all = self.counts.keys.saturating_add(self.counts.answers);
        let is_complete = !self.is_presumed && self.slices == 0 && all <= self.harmed.len() as u64;
        let verdict = if !self.is_presumed && self.harmed.contains(&key) {
            "this key is among them"
        } else if was_there && !is_complete {
            "this key may be among them"
        } else {
            return None;
        };
        Some(format!("{} {} s ago, and {verdict}", self.describe(), self.age.as_secs()))
    }
}

impl From<&TaskLoss> for pb::TaskLosses {
    fn from(TaskLoss { task, counts, slices, age, .. }: &TaskLoss) -> Self {
        let LossCounts { keys, answers } = *counts;
        Self { task: task.to_string(), slices: *slices, keys, answers, before_ms: millis(*age) }
    }
}

/// Describes losses as one incident.
pub(crate) fn loss_summary(losses: &[TaskLoss]) -> Option<pb::Incidents> {
    let (newest, others) = losses.split_first()?;
    let mut what = newest.describe();
    if !others.is_empty() {
        what +=
            &format!("; {} lost work before", task_list(others.iter().map(|it| it.task.as_str())));
    }
    Some(pb::Incidents {
        name: "work_lost".to_owned(),
        what,
        advice: newest.advice.to_owned(),
        count: losses.len() as u64,
        before_ms: millis(newest.age),
    })
}

#[cfg(test)]
mod tests {
    use mandoline_core::command::{Command, EndReason};
    use mandoline_core::consent::GATE;
    use mandoline_core::spec::Consistency;
    use mandoline_core::work_report::Losses;

    use super::*;
    use crate::incidents::tests::{applied, at, kv};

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
    fn only_the_advice_for_a_gate_names_its_flags() {
        let (log, state) = applied(Consistency::Exclusive, 100, Vec::new());
        let linked = Task::clone(&state.jobs[&kv()].assignment.tasks[&SessionId(1)]);
        let mut gate = linked.clone();
        gate.info.labels.insert(GATE.0.to_owned(), GATE.1.to_owned());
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
