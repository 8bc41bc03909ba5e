//! The leader of one job. `tick` lists all that it does on its own, and `on_applied` all that
//! follows from a change.

use std::sync::Arc;
use std::time::Duration;

use crate::assignment::Assignment;
use crate::balance::{BalancePolicy, OngoingChanges, Round};
use crate::command::{Command, EndReason};
use crate::feature::Feature;
use crate::former_slices::FormerSlices;
use crate::hand_off_tracker::HandOffTracker;
use crate::health::{Health, HealthReport, HealthTable, HealthVerdict};
use crate::leader::RETRY_AFTER;
use crate::leader::crash_tracker::CrashTracker;
use crate::leader::declined_moves::DeclinedMoves;
use crate::leader::drain_notices::DrainNotices;
use crate::leader::drain_pace::DrainPace;
use crate::leader::event::LeaderAction;
use crate::leader::failure_detector::FailureDetector;
use crate::leader::load_monitor::LoadMonitor;
use crate::leader::next_round::{BalanceHold, NextRound};
use crate::leader::reloads::Reloads;
use crate::leader::round_schedule::{RoundSchedule, is_urgent};
use crate::leader::served_generations::ServedGenerations;
use crate::leader::standby::Standby;
use crate::lease::{LeaseTable, Margin};
use crate::load::Load;
use crate::name::{JobName, TaskName};
use crate::performance::PerformanceMonitor;
use crate::plan::Plan;
use crate::reload::{may_join, siblings};
use crate::report::CheckedReport;
use crate::restart::{RestartDenied, Restarts};
use crate::returning_tasks::ReturningTasks;
use crate::spec::Consistency;
use crate::state::{ClusterState, Job};
use crate::sticky::is_sticky;
use crate::task::{SessionId, Task, TaskInfo, TaskPhase};
use crate::time::Time;

type Actions = Vec<LeaderAction>;

/// The delay between the report of an unhealthy task and the decision to evict it. The decision
/// reads all tasks, so the reports of a large job are judged together.
const JUDGE_HEALTH_AFTER: Duration = Duration::from_millis(50);
/// The time until an unhealthy task is judged again: the default interval of the other tasks'
/// checks. Its own next report may be late, if its server hangs.
const JUDGE_HEALTH_EVERY: Duration = Duration::from_secs(1);
/// How long reloads suspend balancing: twice as long as a response may take by default. Without a
/// limit, a key that stays busy for hours would keep the load uneven.
const RELOAD_HOLD_MAX: Duration = Duration::from_secs(600);

/// The leader's soft state for one job.
#[derive(Clone, Debug)]
pub(super) struct JobLeader {
    margin: Margin,
    pub(super) failures: FailureDetector,
    pub(super) health: HealthTable,
    /// When to judge the unhealthy tasks, while there are any.
    next_eviction: Option<Time>,
    crashes: CrashTracker,
    /// Tasks that crashed and are about to get their slices back.
    returning: ReturningTasks,
    former_slices: FormerSlices,
    restarts: Restarts,
    standby: Standby,
    reloads: Reloads,
    /// Since when some task has been reloading.
    reloading_since: Option<Time>,
    pub(super) hand_offs: HandOffTracker,
    pub(super) declined: DeclinedMoves,
    drain_notices: DrainNotices,
    pub(super) drain_pace: DrainPace,
    pub(super) loads: LoadMonitor,
    pub(super) performance: PerformanceMonitor,
    served: ServedGenerations,
    pub(super) rounds: RoundSchedule,
    /// Whether no slice may get an owner, because a backup was restored.
    hold_off: bool,
    /// When to check again if the job can be removed, while it is being deleted.
    next_removal: Option<Time>,
}

impl JobLeader {
    pub(super) fn new(now: Time, job: &Job, margin: Margin) -> Self {
        let assignment = job.assignment.as_ref();
        Self {
            margin,
            failures: FailureDetector::new(now, job, margin),
            health: HealthTable::default(),
            next_eviction: None,
            crashes: CrashTracker::new(now, assignment),
            returning: ReturningTasks::default(),
            former_slices: FormerSlices::new(job),
            restarts: Restarts::new(now, job),
            standby: Standby::new(now, assignment),
            reloads: Reloads::default(),
            reloading_since: None,
            hand_offs: HandOffTracker::default(),
            declined: DeclinedMoves::default(),
            drain_notices: DrainNotices::default(),
            drain_pace: DrainPace::default(),
            loads: LoadMonitor::new(now, assignment),
            performance: PerformanceMonitor::new(now, assignment),
            served: ServedGenerations::new(assignment.generation),
            rounds: RoundSchedule::new(now, job),
            hold_off: false,
            next_removal: None,
        }
    }

    /// Copies the settings and hand-offs of the job from the cluster state.
    pub(super) fn sync(&mut self, now: Time, job: &Job, state: &ClusterState) {
        self.failures.liveness.set_limits(job.spec.heartbeat, (&job.spec).into());
        self.failures.liveness.set_resume_within(job.spec.resume_within.unwrap_or_default());
        self.hold_off = state.hold_off && job.spec.consistency == Consistency::Exclusive;
        self.next_removal = job.deleting.then(|| self.next_removal.unwrap_or(now));
        self.sync_reloads(now, job);

        let allows_consent = state.has(Feature::Consent);
        let refused = self.hand_offs.sync(
            now,
            &job.assignment,
            job.spec.prepare_within,
            self.margin,
            allows_consent,
        );
        // Without this, the next plan would begin the same move again.
        for (slice, owner) in refused {
            self.declined.note(now, slice, owner);
        }
    }

    /// Does all work that is due.
    pub(super) fn tick(
        &mut self,
        now: Time,
        job: &Job,
        leases: &mut LeaseTable,
        out: &mut Actions,
    ) {
        if job.deleting {
            self.remove_deleted(now, job, leases, out);
            return;
        }

        // A command may have been applied whose event has not reached us yet.
        self.sync_reloads(now, job);
        self.end_lost_sessions(now, job, leases, out);
        self.advance_reloads(now, job, out);
        self.advance_hand_offs(now, &job.spec.name, out);
        self.release_reserved(now, job, out);

        if self.rounds.next_round <= now {
            self.begin_round(now, job, out);
        }
        if self.rounds.is_idle() && self.drain_pace.take_due(now) {
            self.plan(now, job, false, out);
        }
        if self.rounds.is_idle() && self.next_eviction.take_if(|at| *at <= now).is_some() {
            self.evict_unhealthy(now, job, out);
        }

        out.extend(self.loads.store(now, &job.assignment).map(LeaderAction::Propose));
    }

    /// Returns when to call `tick` next.
    pub(super) fn deadline(&self) -> Time {
        if let Some(next) = self.next_removal {
            return next;
        }

        // `tick` handles these two timers only while no plan is in progress. Until then an overdue
        // one would wake the shell in a busy loop.
        let next_plan = if self.rounds.is_idle() {
            self.drain_pace.deadline().into_iter().chain(self.next_eviction).min()
        } else {
            None
        };

        let timers = [
            self.failures.deadline(),
            self.hand_offs.deadline(),
            self.restarts.deadline(),
            next_plan,
        ];
        let periodic = self.rounds.next_round.min(self.loads.next_store);
        timers.into_iter().flatten().fold(periodic, Time::min)
    }

    /// Handles an applied command of this job. Emergencies are planned for at once, everything else
    /// in the next round.
    pub(super) fn on_applied(&mut self, now: Time, job: &Job, out: &mut Actions) {
        if job.deleting {
            return;
        }

        let assignment = &job.assignment;
        self.failures.sync(now, assignment, self.margin);
        self.health.sync(assignment);
        self.crashes.sync(now, job);
        self.former_slices.sync(now, job);
        self.restarts.sync(now, job);
        if let Some(early_round) = self.standby.sync(now, job) {
            self.rounds.bring_forward(early_round);
        }
        self.loads.sync(assignment);
        self.performance.sync(job);
        let leaving = as_draining(Arc::clone(assignment), self.reloads.givers());
        self.drain_pace.sync(now, &leaving, || self.loads.closed_by_moves(now, assignment));
        self.served.sync(assignment);
        self.rounds.sync(now, job);

        for session in self.drain_notices.due(assignment) {
            out.push(LeaderAction::Drained { job: job.spec.name.clone(), session });
        }

        self.advance_reloads(now, job, out);
        self.advance_hand_offs(now, &job.spec.name, out);

        if self.rounds.is_idle() && (self.crashes.has_new_quarantine || is_urgent(job)) {
            let even_out = self.has_only_new_tasks(assignment);
            self.plan(now, job, even_out, out);
        }
    }

    /// Handles a finished plan.
    pub(super) fn on_plan(&mut self, now: Time, job: &Job, plan: Plan, out: &mut Actions) {
        if !self.rounds.end_plan(plan.base) {
            return;
        }
        self.rounds.spike_wait_rounds = plan.patience;

        if job.assignment.generation != plan.base {
            // The assignment changed while we planned, so the plan would be refused. We plan again:
            // at once for an emergency, and otherwise after a short pause.
            self.rounds.retry(now);
            self.on_applied(now, job, out);
        } else if !plan.edits.is_empty() {
            self.rounds.note_proposed(plan.base);
            let job = job.spec.name.clone();
            out.push(LeaderAction::Propose(Command::ApplyPlan { job, plan }));
        }
    }

    /// Handles a task's load report.
    pub(super) fn on_report(&mut self, mut report: CheckedReport) {
        self.performance
            .note_task_sample(report.session, &std::mem::take(&mut report.report.answers));
        self.served.note(&report);
        self.loads.receive(report);
    }

    /// Handles a task's report of a health check.
    pub(super) fn on_health_report(
        &mut self,
        now: Time,
        job: &Job,
        session: SessionId,
        report: HealthReport,
        out: &mut Actions,
    ) {
        self.health.note(now, session, report);
        if self.reloads.has(session) && !job.deleting {
            self.sync_reloads(now, job);
            self.advance_reloads(now, job, out);
            self.advance_hand_offs(now, &job.spec.name, out);
        }

        match report.health {
            Health::Passing => {
                if self.former_slices.note_recovery(now, session) {
                    self.rounds.bring_forward(now);
                }
            }
            Health::Doubtful => {}
            Health::Unhealthy => {
                let soon = now + JUDGE_HEALTH_AFTER;
                self.next_eviction = Some(self.next_eviction.map_or(soon, |at| at.min(soon)));
            }
        }
    }

    /// Ends the session of a task that has reported the crash of its server. The task has given
    /// its slices up, so neither its lease nor the brake delays that.
    pub(super) fn on_crash(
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
    pub(super) fn on_end_failed(&mut self, now: Time, session: SessionId, is_denied: bool) {
        if is_denied {
            self.failures.retry_end(now, session);
        } else {
            self.failures.liveness.undo_loss(now, session);
            self.crashes.forget_crash(session);
        }
    }

    /// Returns the session that a registration replaces, if any. `stopped` is the session that the
    /// new process declares stopped.
    pub(super) fn replaced_session(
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

    /// Checks if a task may restart now. If so, the task counts as leaving.
    pub(super) fn may_restart(
        &mut self,
        now: Time,
        job: &Job,
        task: &TaskName,
    ) -> Result<(), RestartDenied> {
        let liveness = &self.failures.liveness;
        self.restarts.may_restart(now, job, task, |session| liveness.is_connected(session))
    }

    /// Denies the owners of a deleted job further leases, and proposes its removal once all leases
    /// are over.
    fn remove_deleted(&mut self, now: Time, job: &Job, leases: &mut LeaseTable, out: &mut Actions) {
        self.next_removal = Some(now + RETRY_AFTER);

        for session in job.assignment.tasks.keys() {
            leases.deny(*session);
        }
        if job.assignment.tasks.keys().all(|session| leases.is_over(now, *session)) {
            out.push(LeaderAction::Propose(Command::RemoveJob { job: job.spec.name.clone() }));
        }
    }

    /// Proposes to end the sessions of lost tasks, as soon as their leases are over.
    fn end_lost_sessions(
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

    /// Asks for a plan if healthy tasks can take the slices of unhealthy ones.
    fn evict_unhealthy(&mut self, now: Time, job: &Job, out: &mut Actions) {
        self.next_eviction =
            self.health.unhealthy().next().is_some().then(|| now + JUDGE_HEALTH_EVERY);
        if !self.judge_health(job).evicted.is_empty() {
            self.plan(now, job, false, out);
        }
    }

    fn judge_health(&self, job: &Job) -> HealthVerdict {
        let is_connected = |session| self.failures.liveness.is_connected(session);
        let is_keeper = |task: &Task| job.quarantines.iter().any(|it| it.task == task.info.name);
        let mut verdict = self.health.judge(&job.assignment, is_connected, is_keeper);

        // Keys on a local disk cannot move. The slices of a giver go to its own receiver, and not
        // to other tasks.
        if job.spec.local_disks.is_some() {
            verdict.evicted.clear();
        }
        verdict.evicted.retain(|session| !self.reloads.is_giver(*session));
        verdict
    }

    fn sync_reloads(&mut self, now: Time, job: &Job) {
        self.reloads = Reloads::find(&job.assignment, &self.health);
        if self.reloads.is_empty() {
            self.reloading_since = None;
        } else {
            self.reloading_since.get_or_insert(now);
        }
    }

    /// Proposes to pass the slices of givers to their receivers, once these pass their checks.
    fn advance_reloads(&mut self, now: Time, job: &Job, out: &mut Actions) {
        let ready = self.reloads.filtered(|receiver| {
            self.failures.liveness.is_connected(receiver)
                && self.health.of(receiver) == Some(Health::Passing)
        });
        if ready.is_empty() {
            return;
        }

        // A slice that arrived at a giver would have to move again at once.
        self.hand_offs.abort_to(|session| ready.is_giver(session));
        if !self.rounds.is_idle() {
            return;
        }

        // Givers are paced like draining tasks, so that their sockets do not all close at once.
        let leaving = as_draining(Arc::clone(&job.assignment), ready.givers());
        let mut staying = self.declined.staying(now, &leaving);
        staying.extend(self.drain_pace.waiting(now, &leaving));
        if let Some(plan) = ready.plan(&job.assignment, staying) {
            self.rounds.note_proposed(plan.base);
            out.push(LeaderAction::Propose(Command::ApplyPlan {
                job: job.spec.name.clone(),
                plan,
            }));
        }
    }

    /// Proposes the next steps of the job's hand-offs, if any are due.
    pub(super) fn advance_hand_offs(&mut self, now: Time, job: &JobName, out: &mut Actions) {
        // Waiting until sticky keys are idle makes no sense on a task that fails their requests.
        for owner in self.performance.broken_tasks() {
            self.hand_offs.overrule_sticky(owner);
        }

        let liveness = &self.failures.liveness;
        let steps = self.hand_offs.propose(now, job, |session| liveness.is_away(session));
        out.extend(steps.map(LeaderAction::Propose));
    }

    /// Proposes to release the slices reserved for tasks that did not return within their grace
    /// period.
    fn release_reserved(&mut self, now: Time, job: &Job, out: &mut Actions) {
        for (task, session) in self.restarts.expired_graces(now) {
            let job = job.spec.name.clone();
            out.push(LeaderAction::Propose(Command::ReleaseReserved { job, task, session }));
        }
    }

    /// Begins a balancing round: ends overrides that have served their purpose, updates the
    /// forecast, and plans.
    fn begin_round(&mut self, now: Time, job: &Job, out: &mut Actions) {
        self.rounds.begin_round(now, job);
        if let Some(until) = self.standby.holds_until(now) {
            self.rounds.bring_forward(until);
        }

        let overrides = self.failures.withdraw_declaration(job).into_iter();
        let overrides = overrides.chain(self.crashes.due_commands(now, job, &self.loads));
        out.extend(overrides.map(LeaderAction::Propose));

        self.loads.update_forecast(now, &job.assignment);
        if self.performance.judge(now, job, self.loads.caller_reports.totals.tasks_name_costs) {
            // A weight changes only after several periods, so the excess is no spike.
            self.rounds.end_spike_wait();
        }
        self.forget_declines_of_broken_tasks(&job.assignment);
        self.loads.update_hints(job, &self.performance);

        if self.rounds.is_idle() {
            self.rounds.count_round(self.are_all_connected(&job.assignment));
            let even_out = self.balance_hold(now, job).is_none();
            if even_out {
                self.standby.note_filled(now);
            }
            self.plan(now, job, even_out, out);
        }
    }

    /// Lets the planner move the slices that a broken task has declined to give up for the sake of
    /// its sticky keys. If they stayed, requests for those keys would go on failing.
    fn forget_declines_of_broken_tasks(&mut self, assignment: &Assignment) {
        for session in self.performance.broken_tasks() {
            if assignment.tasks.get(&session).is_some_and(|task| is_sticky(&task.info)) {
                self.declined.forget(session);
            }
        }
    }

    /// Returns the next round, as far as it is known now: with all reports since the last round.
    pub(super) fn next_round(&self, now: Time, job: &Job) -> NextRound {
        // Looking ahead must not affect the real round, so we work on a copy.
        let mut ahead = self.clone();
        let due = self.rounds.next_round.since(now);

        // If only some tasks have reported since the last round or the last moves, their load is
        // newer than that of the others, and the comparison would suggest pointless moves. In that
        // case we keep the forecast of the last round.
        let is_complete = self.loads.has_reports_of(self.served.reporting_tasks())
            && self.served.recent_moves(job).is_empty();
        if due.is_zero() || is_complete {
            ahead.loads.update_forecast(now, &job.assignment);
        }

        ahead.rounds.count_round(ahead.are_all_connected(&job.assignment));
        let mut round = ahead.round(now, job);
        if !due.is_zero() && job.spec.balance_every >= job.spec.report_every * 2 {
            // By the time of the round, all tasks will have reported since the last moves, so those
            // moves will not count as recent.
            round.iter_mut().for_each(|round| round.ongoing.recent_moves.clear());
        }

        let hold = if job.deleting {
            Some(BalanceHold::Deleting)
        } else if self.hold_off {
            Some(BalanceHold::Restored)
        } else if job.missing_disks() > 0 {
            Some(BalanceHold::DisksMissing)
        } else if round.is_none() {
            Some(BalanceHold::NoTasks)
        } else if job.is_on_disks() {
            Some(BalanceHold::LocalDisks)
        } else if job.frozen {
            Some(BalanceHold::Frozen)
        } else {
            ahead.balance_hold(now, job)
        };

        let round = round.map(|round| match hold {
            Some(_) if !round.fresh => round.emergencies_only(),
            _ => round,
        });
        NextRound { round, hold, due, limits: self.performance.limits().collect() }
    }

    /// Returns the reason if load must not be evened out now.
    fn balance_hold(&self, now: Time, job: &Job) -> Option<BalanceHold> {
        let has_empty_task = self.standby.tasks().any(|it| self.failures.liveness.is_connected(it));
        let all_connected = self.are_all_connected(&job.assignment);

        if !all_connected && self.failures.liveness.hold().is_some() {
            // While the brake holds, it is unknown which tasks will remain.
            Some(BalanceHold::Brake)
        } else if self.reloading_since.is_some_and(|since| now < since + RELOAD_HOLD_MAX) {
            Some(BalanceHold::Reload)
        } else if self.judge_health(job).avoids_a_staying_task(&job.assignment) {
            Some(BalanceHold::Unhealthy)
        } else if !all_connected && self.rounds.may_wait(has_empty_task) {
            Some(BalanceHold::TaskAway)
        } else {
            self.standby.holds_until(now).map(|_| BalanceHold::Rollout)
        }
    }

    fn are_all_connected(&self, assignment: &Assignment) -> bool {
        let liveness = &self.failures.liveness;
        assignment.serving_tasks().all(|task| liveness.is_connected(task.session))
    }

    /// Returns true if all tasks have joined since the last round, and are connected and healthy.
    /// They have no state to lose yet, so load can be evened out among them at once.
    fn has_only_new_tasks(&self, assignment: &Assignment) -> bool {
        let liveness = &self.failures.liveness;
        let is_new = |session| self.rounds.is_new(session) && !liveness.is_away(session);
        assignment.tasks.keys().all(|session| is_new(*session))
            && self.health.unhealthy().next().is_none()
            && self.reloads.is_empty()
    }

    /// Asks for a plan. Without `even_out` it handles only emergencies.
    fn plan(&mut self, now: Time, job: &Job, even_out: bool, out: &mut Actions) {
        let Some(round) = self.round(now, job) else { return };
        let round = if even_out || round.fresh { round } else { round.emergencies_only() };

        self.former_slices.note_evictions(now, &round.assignment);
        self.crashes.has_new_quarantine = false;
        self.rounds.begin_plan(round.assignment.generation);
        out.push(LeaderAction::Plan(Box::new(round)));
    }

    /// Returns the input of a plan. Returns `None` if nothing may be planned, or if no task takes
    /// slices.
    fn round(&self, now: Time, job: &Job) -> Option<Round> {
        if self.hold_off || job.deleting || job.missing_disks() > 0 {
            return None;
        }
        if job.spec.local_disks.is_some() && !job.is_on_disks() {
            // Two sessions of one task would count as two disks.
            return self.reloads.is_empty().then(|| first_placement(now, job));
        }

        // The planner does not follow hand-offs, evictions or reloads itself. We show it the
        // assignment as it will be when they are over, and list the slices that it must leave
        // alone.
        let (assignment, mut moving) = after_hand_offs(job, &self.hand_offs);
        let HealthVerdict { evicted, avoided } = self.judge_health(job);
        let assignment = self.reloads.after_passes(as_draining(assignment, evicted), &mut moving);
        moving.extend(self.drain_pace.waiting(now, &assignment));
        moving.extend(self.declined.staying(now, &assignment));

        // Without a serving task there is nowhere to put a slice.
        assignment.serving_tasks().next()?;

        // Until some load has been measured, moves lose no state. So a new job is evened out at
        // once, unless it is in doubt which of its tasks will stay.
        let measured = self.loads.round(&assignment, policy(job));
        let liveness = &self.failures.liveness;
        let fresh = measured.fresh
            && avoided.is_empty()
            && liveness.hold().is_none()
            && self.reloads.is_empty();

        let away = assignment.tasks.keys().copied().filter(|session| liveness.is_away(*session));
        let ongoing = OngoingChanges {
            recent_moves: self.served.recent_moves(job),
            moving,
            away: away.chain(avoided).collect(),
            returns: self.returning.slices_to_return(now, &assignment),
            former_slices: if measured.policy.frozen {
                Vec::new()
            } else {
                self.former_slices.due(now, &assignment)
            },
        };
        Some(Round {
            now,
            ongoing,
            fresh,
            patience: self.rounds.spike_wait_rounds,
            weights: self.performance.weights(),
            sockets: self.loads.closed_by_moves(now, &assignment),
            ..measured
        })
    }
}

fn end_as_lost(job: &Job, session: SessionId) -> LeaderAction {
    let job = job.spec.name.clone();
    LeaderAction::Propose(Command::EndSession { job, session, reason: EndReason::Lost })
}

/// Returns the assignment as if these tasks drained. Only the planner sees that, so nothing has to
/// be undone if they recover.
fn as_draining(
    mut assignment: Arc<Assignment>,
    tasks: impl IntoIterator<Item = SessionId>,
) -> Arc<Assignment> {
    for session in tasks {
        let task = Arc::make_mut(&mut assignment).tasks.get_mut(&session);
        Arc::make_mut(task.expect("the session is of this assignment")).phase = TaskPhase::Draining;
    }
    assignment
}

/// Returns the balancing policy of a job, with the operator's instructions.
fn policy(job: &Job) -> BalancePolicy {
    let has_disks = job.spec.local_disks.is_some();
    BalancePolicy {
        spec: job.spec.clone(),
        pins: job.pins.clone(),
        quarantines: if has_disks { Vec::new() } else { job.quarantines.clone() },
        frozen: job.frozen || has_disks,
    }
}

/// Returns the one round that spreads the keys over local disks. The placement is permanent, so it
/// uses only capacities and ignores the current load.
fn first_placement(now: Time, job: &Job) -> Round {
    let loads = vec![Load::ZERO; job.assignment.slices.count()];
    let policy = BalancePolicy { frozen: false, ..policy(job) };
    Round { now, fresh: true, ..Round::new(Arc::clone(&job.assignment), loads, policy) }
}

/// Returns the assignment as it will be after all hand-offs, and the indexes of slices that are in
/// a hand-off or reserved.
fn after_hand_offs(job: &Job, hand_offs: &HandOffTracker) -> (Arc<Assignment>, Vec<u32>) {
    let assignment = &job.assignment;
    let reserved = job.reserved_slices();
    let reserved = reserved.iter().map(|slice| assignment.slices.index_of(slice.first()) as u32);
    let mut moving: Vec<u32> = reserved.collect();
    if hand_offs.is_empty() {
        return (Arc::clone(assignment), moving);
    }

    let mut settled = assignment.as_ref().clone();
    for (index, assigned) in settled.slices.values_mut().enumerate() {
        if let Some(replicas) = assigned.settled() {
            assigned.replicas = replicas;
            moving.push(index as u32);
        }
    }
    (Arc::new(settled), moving)
}
