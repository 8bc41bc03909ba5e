//! Ends the sessions of a job: those of lost, crashed and replaced tasks, and all of them when the
//! job is deleted.
//!
//! Ending a session frees its slices for other tasks. So in an exclusive job the leader proposes it
//! only when the task has certainly stopped serving, and grants the session no renewal afterwards.

use crate::leader::machine::RETRY_AFTER;
use crate::leader::machine::event::LeaderAction;
use crate::leader::machine::job_leader::{Actions, JobLeader};
use crate::log::command::{Command, EndReason};
use crate::log::state::Job;
use crate::model::reload::{may_join, siblings};
use crate::model::task::{SessionId, TaskInfo};
use crate::model::time::Time;
use crate::owner::lease::LeaseTable;

impl JobLeader {
    /// Proposes to end the sessions of lost tasks, as soon as their leases are over.
    pub(super) fn end_lost_sessions(
        &mut self,
        now: Time,
        job: &Job,
        leases: &mut LeaseTable,
        out: &mut Actions,
    ) {
        for session in self.failures.take_ends_to_retry(now) {
            out.push(end_as_lost(job, session));
        }

        for session in self.failures.take_lost_sessions(now, job, &self.loads.caller_reports) {
            if !leases.is_over(now, session) {
                // The failure detector only suspects. The lease table decides, because the task may
                // believe that it owns its slices until the lease is over.
                self.failures.liveness.undo_loss(now, session);
                continue;
            }

            // From here on a late renewal must not be granted, although the session exists until
            // its end is committed.
            leases.deny(session);
            self.note_crash(now, session, job, out);
            out.push(end_as_lost(job, session));
        }
    }

    /// Ends the session of a task that has reported the crash of its server. The task has given
    /// its slices up, so neither its lease nor the brake delays that.
    pub(crate) fn on_crash(
        &mut self,
        now: Time,
        job: &Job,
        session: SessionId,
        leases: &mut LeaseTable,
        out: &mut Actions,
    ) {
        if job.assignment.tasks.contains_key(&session) {
            self.failures.liveness.note_disconnected(now, session);
            leases.deny(session);
            self.note_crash(now, session, job, out);
            out.push(end_as_lost(job, session));
        }
    }

    /// Handles a failed proposal to end a session.
    ///
    /// A session that is denied renewals can never serve again, even if it sends heartbeats. Its
    /// slices would stay unserved forever, so we propose its end until that succeeds. Any other
    /// session is simply watched again.
    pub(crate) fn on_end_failed(&mut self, now: Time, session: SessionId, is_denied: bool) {
        if is_denied {
            self.failures.retry_end(now, session);
        } else {
            self.failures.liveness.undo_loss(now, session);
            self.crashes.forget_crash(session);
        }
    }

    /// Returns the session that a registration replaces, if any. `stopped` is the session that the
    /// new process declares stopped.
    pub(crate) fn replaced_session(
        &mut self,
        now: Time,
        job: &Job,
        info: &TaskInfo,
        stopped: Option<SessionId>,
        out: &mut Actions,
    ) -> Option<SessionId> {
        let predecessor = job.assignment.tasks.values().find(|task| task.info.name == info.name);
        let Some(predecessor) = predecessor else { return stopped };

        // An owner may serve until its lease ends, so only its own process can declare that it has
        // stopped. The same process registering again, or a reload, needs no replacement.
        let is_owner = predecessor.lease.is_some();
        let is_same_process = predecessor.info.incarnation == info.incarnation;
        if is_owner || is_same_process || may_join(&predecessor.info, info) {
            return stopped;
        }

        // A task that may still be running keeps its name, whatever the new process declares.
        if !self.failures.liveness.is_away(predecessor.session) {
            return None;
        }

        self.returning.note_crash(now, predecessor.session, &job.assignment);
        self.note_crash(now, predecessor.session, job, out);
        Some(predecessor.session)
    }

    /// Denies the owners of a deleted job further leases, and proposes its removal once all leases
    /// are over.
    pub(super) fn remove_deleted(
        &mut self,
        now: Time,
        job: &Job,
        leases: &mut LeaseTable,
        out: &mut Actions,
    ) {
        self.next_removal = Some(now + RETRY_AFTER);

        for session in job.assignment.tasks.keys() {
            leases.deny(*session);
        }
        if job.assignment.tasks.keys().all(|session| leases.is_over(now, *session)) {
            out.push(LeaderAction::Propose(Command::RemoveJob { job: job.spec.name.clone() }));
        }
    }

    /// Records a crashed task, and proposes a quarantine if certain keys seem to cause crashes.
    fn note_crash(&mut self, now: Time, session: SessionId, job: &Job, out: &mut Actions) {
        // Some losses are no evidence against a key. A crash during a reload is most likely the
        // fault of the new version, and a task whose relay was lost has probably not crashed at
        // all. Keys on local disks cannot move to a quarantine.
        let is_reloading = siblings(&job.assignment, session).next().is_some();
        let has_lost_relay = self.failures.liveness.has_lost_relay(session);
        if has_lost_relay || job.spec.local_disks.is_some() || is_reloading {
            return;
        }

        let at = self.failures.liveness.last_alive(session).unwrap_or(now);
        let quarantine = self.crashes.note_crash(now, at, session, job);
        out.extend(quarantine.map(LeaderAction::Propose));
    }
}

fn end_as_lost(job: &Job, session: SessionId) -> LeaderAction {
    let job = job.spec.name.clone();
    LeaderAction::Propose(Command::EndSession { job, session, reason: EndReason::Lost })
}
