//! Finds the lost sessions of a job, and remembers which of them still have to be ended.
//!
//! - A session is *missing* if its heartbeats have timed out (see `liveness`).
//! - It is *lost* once the leader decides to end it. Usually a missing session is lost at once.
//! - The brake *holds* if too many sessions are missing together (see `brake`).
//! - A missing owner is *awaited* for the job's `resume_within`, or by default if it has the only
//!   copy of its state.
//!
//! While the brake holds, a missing session is lost only with a second piece of evidence. The
//! second and the third kind also end the wait for an owner:
//!
//! 1. Callers report that their requests to the task fail.
//! 2. An operator declares the task lost.
//! 3. There is a *name conflict*: another process wants to register under the task's name.
//! 4. There is an *address conflict*: a new task of another job has the task's address.
//! 5. The task is draining, and belongs to an affinity job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::leader::brake::BrakeLimits;
use crate::leader::caller_reports::CallerReports;
use crate::leader::liveness::Liveness;
use crate::leader::machine::RETRY_AFTER;
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::task::{Address, SessionId, Task, TaskPhase};
use crate::model::time::Time;
use crate::owner::lease::Margin;

/// How long a missing task may take to reconnect after an address conflict. One process may serve
/// both jobs, and each of its sessions reconnects separately.
const ADDRESS_CONFLICT_TIMEOUT: Duration = Duration::from_secs(3);

/// The evidence for and against the loss of each session.
#[derive(Clone, Debug)]
pub(super) struct FailureDetector {
    /// Which sessions are connected, away or missing.
    pub(super) liveness: Liveness,
    /// Sessions under whose name another process wants to register.
    name_conflicts: BTreeSet<SessionId>,
    /// Missing sessions with an address conflict, each with the time when the conflict began.
    address_conflicts: BTreeMap<SessionId, Time>,
    /// When to next check the callers' reports for missing tasks.
    next_caller_check: Time,
    /// Owners whose session could not be ended, each with the time to propose that again.
    end_retries: BTreeMap<SessionId, Time>,
}

impl FailureDetector {
    /// Starts to watch a job. The timeout of every session starts now.
    pub(super) fn new(now: Time, job: &Job, margin: Margin) -> Self {
        let mut liveness = Liveness::new(job.spec.heartbeat, BrakeLimits::from(&job.spec));
        liveness.set_resume_within(job.spec.resume_within);
        liveness.set_only_copies(only_copies(&job.assignment));
        liveness.sync(now, leases(&job.assignment, margin));
        Self {
            liveness,
            name_conflicts: BTreeSet::new(),
            address_conflicts: BTreeMap::new(),
            next_caller_check: now,
            end_retries: BTreeMap::new(),
        }
    }

    /// Updates the sessions after a change of the assignment.
    pub(super) fn sync(&mut self, now: Time, assignment: &Assignment, margin: Margin) {
        self.liveness.sync(now, leases(assignment, margin));
        self.liveness.set_only_copies(only_copies(assignment));
        self.name_conflicts.retain(|session| assignment.tasks.contains_key(session));
        self.address_conflicts.retain(|session, _| assignment.tasks.contains_key(session));
        self.end_retries.retain(|session, _| assignment.tasks.contains_key(session));
    }

    /// Records that another process wants to register under a session's name.
    pub(super) fn note_name_conflict(&mut self, session: SessionId) {
        self.name_conflicts.insert(session);
    }

    /// Records that a new task of another job has this address. A missing task at the address is
    /// lost unless it reconnects soon, because requests for its keys would reach the wrong job.
    pub(super) fn note_address_conflict(
        &mut self,
        now: Time,
        assignment: &Assignment,
        address: &Address,
    ) {
        let Some(hold) = self.liveness.hold() else { return };
        let missing = hold.missing.keys().filter_map(|session| assignment.tasks.get(session));
        for task in missing.filter(|task| task.info.address.is_same(address)) {
            self.address_conflicts.entry(task.session).or_insert(now);
        }
    }

    /// Returns newly lost sessions, once each.
    pub(super) fn take_lost_sessions(
        &mut self,
        now: Time,
        job: &Job,
        callers: &CallerReports,
    ) -> Vec<SessionId> {
        if let Some(hold) = self.liveness.hold()
            && self.next_caller_check <= now
        {
            // Callers do not report more often than this.
            self.next_caller_check = now + job.spec.report_every;
            let missing: BTreeSet<SessionId> = hold.missing.keys().copied().collect();
            self.liveness.hear_callers(now, &callers.verdicts(now, &job.assignment, &missing));
        }
        // A connected session wins its conflicts. A process that still wants the name asks again.
        self.name_conflicts.retain(|session| !self.liveness.is_connected(*session));
        self.address_conflicts.retain(|session, _| !self.liveness.is_connected(*session));
        let presumed_lost = self.presumed_lost(now, job);
        self.liveness.tick(now, &presumed_lost)
    }

    /// Returns the sessions that are lost as soon as they are missing, even if the brake holds.
    fn presumed_lost(&self, now: Time, job: &Job) -> BTreeSet<SessionId> {
        let displaced = self
            .address_conflicts
            .iter()
            .filter(|(_, since)| now.since(**since) >= ADDRESS_CONFLICT_TIMEOUT)
            .map(|(session, _)| *session);
        let tasks = job.assignment.tasks.values();
        let draining = tasks
            .filter(|task| task.phase == TaskPhase::Draining && task.lease.is_none())
            .map(|task| task.session);
        job.declared_lost
            .union(&self.name_conflicts)
            .copied()
            .chain(displaced)
            .chain(draining)
            .collect()
    }

    /// Keeps a lost session to propose its end again later.
    pub(super) fn retry_end(&mut self, now: Time, session: SessionId) {
        self.end_retries.insert(session, now + RETRY_AFTER);
    }

    /// Returns the sessions whose end is due to be proposed again.
    pub(super) fn take_ends_to_retry(&mut self, now: Time) -> Vec<SessionId> {
        let due = self.end_retries.extract_if(.., |_, at| *at <= now);
        due.map(|(session, _)| session).collect()
    }

    /// Returns the command that withdraws an operator's declaration of loss, once all tasks that it
    /// names are back.
    pub(super) fn withdraw_declaration(&self, job: &Job) -> Option<Command> {
        let is_back = |session: &SessionId| self.liveness.is_connected(*session);
        let is_void = !job.declared_lost.is_empty() && job.declared_lost.iter().all(is_back);
        is_void.then(|| Command::DeclareLost { job: job.spec.name.clone(), sessions: Vec::new() })
    }

    /// Returns when to look for lost sessions next.
    pub(super) fn deadline(&self) -> Option<Time> {
        let retry = self.end_retries.values().copied().min();
        self.liveness.deadline().into_iter().chain(retry).min()
    }
}

/// Returns the sessions whose memory has the only copy of their keys' state.
fn only_copies(assignment: &Assignment) -> BTreeSet<SessionId> {
    let tasks = assignment.tasks.values();
    let tasks = tasks.filter(|task| task.info.abilities.state.is_only_copy());
    tasks.map(|task| task.session).collect()
}

/// Returns the sessions with their leases by the leader's clock. A session keeps the lease it
/// registered with, even if the spec changes.
fn leases(
    assignment: &Assignment,
    margin: Margin,
) -> impl Iterator<Item = (SessionId, Option<Duration>)> {
    let lease = move |task: &Task| task.lease.map(|lease| margin.leader_lease(lease));
    assignment.tasks.values().map(move |task| (task.session, lease(task)))
}
