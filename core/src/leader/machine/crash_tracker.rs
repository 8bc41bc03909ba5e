//! Reacts to the crashes of a job's tasks. Keys that seem to cause them are quarantined.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::balance::fatal_rows::{CrashInLoad, FatalRows, RowVerdict};
use crate::balance::quarantine::{
    CrashHistory, KEEPER_ABSENCE_MAX, Quarantine, QuarantineProposal, REMEMBERED,
};
use crate::leader::machine::load_monitor::LoadMonitor;
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, Task};
use crate::model::time::Time;

/// The crashed tasks of a job, and the keepers of its quarantined keys.
#[derive(Clone, Debug)]
pub(super) struct CrashTracker {
    /// The slices of crashed tasks.
    history: CrashHistory,
    rows: FatalRows,
    /// The loads that each ended server has left unanswered, until its crash is noted.
    unanswered_loads: BTreeMap<SessionId, Vec<SliceKey>>,
    keepers: BTreeMap<TaskName, KeeperStatus>,
    /// The quarantined ranges, each with its keeper.
    ranges: Vec<(Slice, TaskName)>,
    /// Sessions in the evidence of a quarantine whose process did not crash.
    survivors: BTreeSet<SessionId>,
    /// Whether a range was quarantined since the last plan.
    pub(super) has_new_quarantine: bool,
}

#[derive(Clone, Copy, Debug)]
struct KeeperStatus {
    last_crash: Time,
    away_since: Option<Time>,
}

impl CrashTracker {
    /// Starts without crashes.
    pub(super) fn new(now: Time, assignment: &Assignment) -> Self {
        Self {
            history: CrashHistory::new(now, assignment),
            rows: FatalRows::default(),
            unanswered_loads: BTreeMap::new(),
            keepers: BTreeMap::new(),
            ranges: Vec::new(),
            survivors: BTreeSet::new(),
            has_new_quarantine: false,
        }
    }

    /// Updates tasks and quarantines after a change of the job.
    pub(super) fn sync(&mut self, now: Time, job: &Job) {
        self.history.sync(now, &job.assignment);
        self.unanswered_loads.retain(|session, _| job.assignment.tasks.contains_key(session));
        self.survivors.extend(self.history.forget_survivors(&job.assignment));
        let evidence = || job.quarantines.iter().flat_map(|quarantine| &quarantine.crashes);
        self.survivors.retain(|session| evidence().any(|crash| crash.session == *session));

        self.sync_keepers(now, job);
        self.sync_ranges(job);
    }

    fn sync_keepers(&mut self, now: Time, job: &Job) {
        let mut old = std::mem::take(&mut self.keepers);
        for quarantine in &job.quarantines {
            let name = &quarantine.task;
            let is_registered =
                || job.assignment.tasks.values().any(|task| task.info.name == *name);
            self.keepers.entry(name.clone()).or_insert_with(|| {
                let keeper =
                    old.remove(name).unwrap_or(KeeperStatus { last_crash: now, away_since: None });
                let away = if is_registered() { None } else { keeper.away_since.or(Some(now)) };
                KeeperStatus { away_since: away, ..keeper }
            });
        }
    }

    fn sync_ranges(&mut self, job: &Job) {
        let ranges = job.quarantines.iter();
        let ranges: Vec<_> = ranges.map(|range| (range.slice, range.task.clone())).collect();
        self.has_new_quarantine |= ranges.iter().any(|range| !self.ranges.contains(range));
        if ranges.len() < self.ranges.len() {
            // The quarantine was ended by an operator or after an hour, so its evidence is void.
            self.history.clear_evidence();
        }
        self.ranges = ranges;
    }

    /// Records the keys that a task's server was loading when it ended.
    pub(super) fn note_unanswered_loads(&mut self, session: SessionId, keys: Vec<SliceKey>) {
        if !keys.is_empty() {
            self.unanswered_loads.insert(session, keys);
        }
    }

    /// Records the slices of a task that crashed at `at`. Returns the command to quarantine ranges
    /// that seem to cause crashes. It must be proposed before the end of the session, and so before
    /// other tasks get the slices.
    pub(super) fn note_crash(
        &mut self,
        now: Time,
        at: Time,
        session: SessionId,
        job: &Job,
    ) -> Option<Command> {
        let task = job.assignment.tasks.get(&session)?.info.name.clone();
        if let Some(keeper) = self.keepers.get_mut(&task) {
            // Its slices are already in quarantine.
            keeper.last_crash = now;
            return None;
        }
        self.history.note_crash(at, session, &job.assignment, job.spec.heartbeat);
        let keys = self.unanswered_loads.remove(&session).unwrap_or_default();
        let crash = CrashInLoad { at, session, task: task.clone(), keys };
        let min_crashes = job.spec.confine_after;
        let QuarantineProposal { slices, crashes } = match self.rows.note_crash(crash, min_crashes)
        {
            RowVerdict::Fatal(proposal) => proposal,
            // Another crash costs less than a quarantine of whole ranges.
            RowVerdict::Suspect => return None,
            RowVerdict::NoSuspect => self.history.propose(now, min_crashes)?,
        };
        self.history.clear_evidence();
        let task = keeper_to_share(job).unwrap_or(task);
        Some(Command::Quarantine { job: job.spec.name.clone(), slices, task, crashes })
    }

    /// Forgets a crash, because the session is alive.
    pub(super) fn forget_crash(&mut self, session: SessionId) {
        self.history.forget_crash(session);
    }

    /// Returns commands for quarantines that need a change. A quarantine ends after an hour without
    /// a crash, or if a task in its evidence did not crash. Its keys move to another keeper if
    /// theirs does not come back.
    pub(super) fn due_commands(&self, now: Time, job: &Job, loads: &LoadMonitor) -> Vec<Command> {
        let mut commands = Vec::new();
        for (keeper, KeeperStatus { last_crash, away_since }) in &self.keepers {
            let quarantines =
                job.quarantines.iter().filter(|quarantine| quarantine.task == *keeper);
            let is_obsolete = |quarantine: &&Quarantine| {
                now.since(*last_crash) >= REMEMBERED
                    || quarantine.crashes.iter().any(|it| self.survivors.contains(&it.session))
            };
            let (obsolete, quarantines): (Vec<_>, Vec<_>) = quarantines.partition(is_obsolete);
            let name = || job.spec.name.clone();
            let end = |it: &&Quarantine| Command::EndQuarantine { job: name(), slice: it.slice };
            commands.extend(obsolete.iter().map(end));
            if !quarantines.is_empty()
                && away_since.is_some_and(|away| now.since(away) >= KEEPER_ABSENCE_MAX)
                && let Some(task) = next_keeper(job, loads)
            {
                let slices = quarantines.iter().map(|it| it.slice).collect();
                let crashes = Vec::new();
                commands.push(Command::Quarantine { job: name(), slices, task, crashes });
            }
        }
        commands
    }
}

/// Returns the keeper with the fewest ranges, if the job has as many keepers as it can spare: a
/// tenth of its tasks, but at least one. Without this limit, a few wrong quarantines would leave a
/// small job without a task for all other keys.
fn keeper_to_share(job: &Job) -> Option<TaskName> {
    let mut ranges: BTreeMap<&TaskName, usize> = BTreeMap::new();
    for quarantine in &job.quarantines {
        *ranges.entry(&quarantine.task).or_default() += 1;
    }
    if ranges.len() < (job.assignment.tasks.len() / 10).max(1) {
        return None;
    }
    ranges.into_iter().min_by_key(|(_, ranges)| *ranges).map(|(task, _)| task.clone())
}

/// Returns the least loaded serving task that is no keeper yet.
fn next_keeper(job: &Job, loads: &LoadMonitor) -> Option<TaskName> {
    let is_keeper =
        |task: &Task| job.quarantines.iter().any(|quarantine| quarantine.task == task.info.name);
    let candidates = job.assignment.serving_tasks().filter(|task| !is_keeper(task));
    let least_loaded =
        candidates.min_by_key(|task| (loads.load_of(task.session), Reverse(task.session)))?;
    Some(least_loaded.info.name.clone())
}
