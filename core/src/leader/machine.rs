//! The leader's decisions: when to plan, and what to propose. They rest on soft state that each new
//! leader gathers again.
//!
//! The shell reports events with `handle`, calls `tick` at the time given by `deadline`, and
//! carries out the resulting actions. The leader exists only while its node leads.
//!
//! `Leader` decides what concerns all jobs: it grants leases, ends pauses, and ends the hold-off
//! after a restore. For each job a `JobLeader` ends lost sessions, advances hand-offs, and plans
//! balancing rounds. It has one part for each of these concerns:
//!
//! | module | question |
//! |---|---|
//! | `failure_detector` | which sessions are lost? |
//! | `load_monitor` | how much load has each slice and task? |
//! | `crash_tracker` | which keys crash tasks? |
//! | `served_generations` | which moves are too recent for all callers to know? |
//! | `drain_notices` | which leaving tasks can stop? |
//! | `declined_moves` | which slices stay because their owners could not finish? |
//! | `round_schedule` | when is the next round due? |
//! | `reloads` | which session of a task that reloads gets its slices? |
//!
//! The leader never changes the cluster state itself. It proposes a command, and later learns from
//! an event that the command was applied or has failed. A plan is valid only for the generation on
//! which it is based, so each job has at most one plan in progress, from the start of planning
//! until the plan is applied. Anything else that needs a plan waits until then.

mod event;
mod hold_off;
mod declined_moves;
mod failure_detector;
mod load_monitor;
mod crash_tracker;
mod served_generations;
mod drain_notices;
mod drain_pace;
mod round_schedule;
mod standby;
mod reloads;
mod next_round;
mod job_leader;
mod queries;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::leader::caller_reports::{CallerLimitError, CheckedCallerReport};
use crate::leader::machine::hold_off::HoldOff;
use crate::leader::machine::job_leader::JobLeader;
use crate::leader::pause_tracker::PauseTracker;
use crate::leader::restart::RestartDenied;
use crate::log::command::Command;
use crate::log::state::{ClusterState, CommandError, Job};
use crate::model::name::{JobName, TaskName};
use crate::model::task::{Address, SessionId, TaskInfo};
use crate::model::time::Time;
use crate::owner::lease::{LeaseTable, Margin, Renewal};

pub use event::{LeaderAction, LeaderEvent};
pub use next_round::{BalanceHold, NextRound};

/// When to propose again after a proposal has failed: soon, but without a busy loop if proposals
/// are always refused.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The decisions and the soft state of the leader.
#[derive(Clone, Debug)]
pub struct Leader {
    jobs: BTreeMap<JobName, JobLeader>,
    /// The leases of all jobs. One confirmation of leadership serves all waiting renewals.
    leases: LeaseTable,
    margin: Margin,
    hold_off: HoldOff,
    /// The pauses, with the reports of proxies about them.
    pub pauses: PauseTracker,
    /// The earliest review that a report has made due since the last `tick`.
    next_review: Option<Time>,
}

impl Leader {
    /// Starts to lead. The timeout of every session starts now.
    pub fn new(now: Time, state: &ClusterState) -> Self {
        Self::with_margin(now, state, Margin::STANDARD)
    }

    /// Starts to lead with another margin for clocks. Tests use it to show what goes wrong without
    /// one.
    pub fn with_margin(now: Time, state: &ClusterState, margin: Margin) -> Self {
        let mut leader = Self {
            jobs: BTreeMap::new(),
            leases: LeaseTable::new(margin),
            margin,
            hold_off: HoldOff::new(now, state, margin),
            pauses: PauseTracker::new(now, &state.flags),
            next_review: None,
        };
        for job in state.jobs.keys() {
            leader.sync_job(now, state, job);
        }
        leader
    }

    /// Handles an event.
    pub fn handle(
        &mut self,
        now: Time,
        state: &ClusterState,
        event: LeaderEvent,
        out: &mut Vec<LeaderAction>,
    ) {
        match event {
            LeaderEvent::Connected { job, session } => {
                self.with_job(&job, |leader| {
                    leader.failures.liveness.note_alive(now, session);
                    leader.health.note_connected(now, session);
                });
            }
            LeaderEvent::Heartbeat { job, session } => {
                self.with_job(&job, |leader| leader.failures.liveness.note_alive(now, session));
            }
            LeaderEvent::Disconnected { job, session } => {
                self.with_job(&job, |leader| {
                    leader.failures.liveness.note_disconnected(now, session);
                });
            }
            LeaderEvent::RelayLost { job, session } => {
                self.with_job(&job, |leader| {
                    leader.failures.liveness.note_relay_lost(now, session);
                });
            }
            LeaderEvent::DrainHurried { job, session } => {
                self.with_job(&job, |leader| leader.drain_pace.hurry(now, session));
            }
            LeaderEvent::HealthChecked { job, session, report } => {
                // The report may arrive after its session has ended, and must not bring the session
                // back into the health table.
                if let (Some(leader), Ok(job)) = (self.jobs.get_mut(&job), state.job(&job))
                    && job.assignment.tasks.contains_key(&session)
                {
                    leader.on_health_report(now, job, session, report, out);
                }
            }
            LeaderEvent::StoreReported { job, session, status } => {
                if let (Some(leader), Ok(job)) = (self.jobs.get_mut(&job), state.job(&job))
                    && job.assignment.tasks.contains_key(&session)
                {
                    leader.on_store_status(now, job, session, status, out);
                }
            }
            LeaderEvent::Crashed { job, session } => {
                if let (Some(leader), Ok(job)) = (self.jobs.get_mut(&job), state.job(&job)) {
                    leader.on_crash(now, job, session, &mut self.leases, out);
                }
            }
            LeaderEvent::NameContested { job, session } => {
                self.with_job(&job, |leader| leader.failures.note_name_conflict(session));
            }
            LeaderEvent::AddressClaimed { job, address } => {
                self.claim_address(now, state, &job, &address);
            }
            LeaderEvent::RenewalRequested { job, session, request } => {
                // An exclusive task sends renewals in place of heartbeats.
                self.with_job(&job, |leader| leader.failures.liveness.note_alive(now, session));
                if self.leases.request(now, Renewal { job, session, request }) {
                    out.push(LeaderAction::ConfirmLeadership);
                }
            }
            LeaderEvent::LeadershipConfirmed(is_leader) => {
                self.grant_renewals(is_leader, state, out);
            }
            LeaderEvent::ExportProgressed { job, session } => {
                self.with_job(&job, |leader| leader.hand_offs.note_progress(now, session));
            }
            LeaderEvent::Ready { job, session, id } => self.with_job(&job, |leader| {
                leader.hand_offs.note_ready(session, id);
                leader.advance_hand_offs(now, &job, out);
            }),
            LeaderEvent::Answered { job, session, id, answer } => self.with_job(&job, |leader| {
                if let Some(slice) = leader.hand_offs.note_answer(session, id, answer) {
                    leader.declined.note(now, slice, session);
                }
                leader.advance_hand_offs(now, &job, out);
            }),
            LeaderEvent::Acknowledged { job, session, id } => self.with_job(&job, |leader| {
                leader.hand_offs.note_acknowledged(session, id);
                leader.advance_hand_offs(now, &job, out);
            }),
            LeaderEvent::Reported { job, report } => {
                self.with_job(&job, |leader| leader.on_report(now, report));
                self.note_review(&job);
            }
            LeaderEvent::Planned { job, plan } => {
                if let Some((leader, job)) = self.sync_job(now, state, &job) {
                    leader.on_plan(now, job, plan, out);
                }
            }
            LeaderEvent::Applied { job } => {
                if let Some((leader, job)) = self.sync_job(now, state, &job) {
                    leader.on_applied(now, job, out);
                }
            }
            LeaderEvent::FlagsChanged => self.pauses.sync(now, &state.flags),
            LeaderEvent::ProposalFailed(command) => self.proposal_failed(now, command),
        }
    }

    /// Does all work that is due.
    pub fn tick(&mut self, now: Time, state: &ClusterState, out: &mut Vec<LeaderAction>) {
        self.end_hold_off(now, state, out);
        self.next_review = None;
        self.forget_deleted(state);

        let pauses = self.pauses.due_commands(now, &state.flags);
        out.extend(pauses.into_iter().map(LeaderAction::Propose));

        for (name, leader) in &mut self.jobs {
            if let Ok(job) = state.job(name) {
                leader.tick(now, job, &mut self.leases, out);
            }
        }
    }

    /// Returns when to call `tick` next.
    pub fn deadline(&self) -> Option<Time> {
        let jobs = self.jobs.values().map(JobLeader::deadline);
        jobs.chain(self.hold_off.ends).chain(self.pauses.deadline()).min()
    }

    /// Returns the time to which load reports have brought the deadline forward since the last
    /// `tick`. Unlike [`Self::deadline`], this is cheap enough to call after each report.
    pub const fn next_review(&self) -> Option<Time> {
        self.next_review
    }

    /// Makes a job's next balancing round due now, and lets it move excess load without waiting for
    /// a spike to pass. The next `tick` begins the round.
    pub fn balance_now(&mut self, now: Time, job: &JobName) {
        self.with_job(job, |leader| {
            leader.rounds.bring_forward(now);
            leader.rounds.end_spike_wait();
        });
    }

    /// Returns the session that a registration replaces, if any. `stopped` is the session that the
    /// new process declares stopped.
    ///
    /// A connected task keeps its name, whatever others declare. A task that is away is replaced at
    /// once, and its successor gets its slices. After repeated crashes other tasks get them.
    pub fn replaced_session(
        &mut self,
        now: Time,
        state: &ClusterState,
        job: &JobName,
        info: &TaskInfo,
        stopped: Option<SessionId>,
        out: &mut Vec<LeaderAction>,
    ) -> Option<SessionId> {
        match self.sync_job(now, state, job) {
            Some((leader, job)) => leader.replaced_session(now, job, info, stopped, out),
            None => stopped,
        }
    }

    /// Checks if a task may restart now. If so, the task counts as leaving.
    pub fn may_restart(
        &mut self,
        now: Time,
        state: &ClusterState,
        job: &JobName,
        task: &TaskName,
    ) -> Result<Result<(), RestartDenied>, CommandError> {
        let known = state.job(job)?;
        if !known.assignment.tasks.values().any(|known| known.info.name == *task) {
            return Err(CommandError::NoSuchTask(job.clone(), task.clone()));
        }
        let (leader, job) = self.sync_job(now, state, job).expect("the job is there");
        Ok(leader.may_restart(now, job, task))
    }

    /// Takes the load report of a job's caller. Returns `None` if there is no such job.
    pub fn receive_caller_report(
        &mut self,
        now: Time,
        job: &JobName,
        report: CheckedCallerReport,
    ) -> Option<Result<(), CallerLimitError>> {
        let result = self.jobs.get_mut(job)?.on_caller_report(now, report);
        self.note_review(job);
        Some(result)
    }

    fn note_review(&mut self, job: &JobName) {
        let due = self.jobs.get(job).and_then(JobLeader::next_review);
        self.next_review = self.next_review.into_iter().chain(due).min();
    }

    /// Returns the next round of a job, as it would be planned now. Returns `None` if there is no
    /// such job.
    pub fn next_round(
        &mut self,
        now: Time,
        state: &ClusterState,
        job: &JobName,
    ) -> Option<NextRound> {
        let (leader, job) = self.sync_job(now, state, job)?;
        Some(leader.next_round(now, job))
    }

    /// Returns a copy with a single job, to try out changes of it.
    pub fn copy_for(&self, job: &JobName) -> Option<Self> {
        let leader = self.jobs.get(job)?.clone();
        Some(Self {
            jobs: BTreeMap::from([(job.clone(), leader)]),
            leases: LeaseTable::new(self.margin),
            margin: self.margin,
            hold_off: self.hold_off.clone(),
            pauses: self.pauses.clone(),
            next_review: None,
        })
    }

    /// Reports the address of a new task to all failure detectors, because a missing task of
    /// another job may have had it.
    fn claim_address(&mut self, now: Time, state: &ClusterState, job: &JobName, address: &Address) {
        let Ok(claiming) = state.job(job) else { return };
        // One server may serve several jobs. When it comes back to one of them, it is not new.
        if claiming.assignment.tasks.values().any(|task| task.info.address.is_same(address)) {
            return;
        }

        for (name, leader) in &mut self.jobs {
            if let Ok(other) = state.job(name) {
                leader.failures.note_address_conflict(now, &other.assignment, address);
            }
        }
    }

    /// Grants the renewals that waited for a confirmation, and requests the next one for later
    /// renewals.
    fn grant_renewals(
        &mut self,
        is_leader: bool,
        state: &ClusterState,
        out: &mut Vec<LeaderAction>,
    ) {
        let (renewals, needs_confirmation) = self.leases.confirmed(is_leader);
        for Renewal { job, session, request } in renewals {
            let Ok(known) = state.job(&job) else { continue };
            if known.assignment.tasks.contains_key(&session) {
                // We name the generation of this moment, and not that of the arrival. The task
                // installs it before it extends its lease, and so learns of every release that was
                // applied before this grant.
                let generation = known.assignment.generation;
                out.push(LeaderAction::Grant { job, session, request, generation });
            }
        }

        if needs_confirmation {
            out.push(LeaderAction::ConfirmLeadership);
        }
    }

    /// Handles a proposal that was refused, or whose result is unknown.
    fn proposal_failed(&mut self, now: Time, command: Command) {
        match command {
            Command::EndPause { id, .. } | Command::ClearPause { id } => {
                self.pauses.note_failed(now, id);
            }
            Command::EndSession { job, session, .. } => {
                let is_denied = self.leases.is_denied(session);
                self.with_job(&job, |leader| leader.on_end_failed(now, session, is_denied));
            }
            Command::ApplyPlan { job, .. } => {
                self.with_job(&job, |leader| leader.rounds.retry(now));
            }
            Command::HandOff { job, .. } => {
                self.with_job(&job, |leader| leader.hand_offs.note_failed(now + RETRY_AFTER));
            }
            // Stored loads and expired grace periods are proposed again anyway. All other commands
            // come from other callers, who learn of the failure themselves.
            _ => {}
        }
    }

    /// Ends the hold-off after a restore. Once that is agreed on, plans for all jobs.
    fn end_hold_off(&mut self, now: Time, state: &ClusterState, out: &mut Vec<LeaderAction>) {
        out.extend(self.hold_off.due_command(now, state).map(LeaderAction::Propose));
        if self.hold_off.sync(state) {
            let jobs: Vec<JobName> = self.jobs.keys().cloned().collect();
            for job in jobs {
                self.handle(now, state, LeaderEvent::Applied { job }, out);
            }
        }
    }

    /// Forgets the tasks of deleted jobs, with their leases.
    fn forget_deleted(&mut self, state: &ClusterState) {
        let leases = &mut self.leases;
        self.jobs.retain(|name, leader| {
            let exists = state.jobs.contains_key(name);
            if !exists {
                leader.failures.liveness.sessions().for_each(|session| leases.forget(session));
            }
            exists
        });
    }

    fn with_job(&mut self, job: &JobName, act: impl FnOnce(&mut JobLeader)) {
        // Events of deleted jobs are late and mean nothing.
        if let Some(leader) = self.jobs.get_mut(job) {
            act(leader);
        }
    }

    /// Returns a job with its leader, after updating the leader and the leases. Returns `None` if
    /// there is no such job.
    fn sync_job<'a>(
        &'a mut self,
        now: Time,
        state: &'a ClusterState,
        name: &JobName,
    ) -> Option<(&'a mut JobLeader, &'a Job)> {
        let Some(job) = state.jobs.get(name) else {
            self.forget_deleted(state);
            return None;
        };

        let leader =
            self.jobs.entry(name.clone()).or_insert_with(|| JobLeader::new(now, job, self.margin));
        leader.sync(now, job, state);

        // The failure detector is updated later, in `on_applied`. So it still lists the sessions
        // that have just ended, whose leases we can forget.
        let tasks = &job.assignment.tasks;
        let sessions = leader.failures.liveness.sessions();
        for session in sessions.filter(|session| !tasks.contains_key(session)) {
            self.leases.forget(session);
        }
        for task in tasks.values() {
            if let Some(lease) = task.lease {
                self.leases.admit(now, task.session, lease);
            }
        }
        Some((leader, job))
    }
}

#[cfg(test)]
mod tests;
