//! The leader of one job. `tick` lists everything that it does on its own, and `on_applied`
//! everything that follows from a change of the job. The modules below have the details.

mod sessions;
mod health;
mod reloading;
mod reviews;
mod rounds;
mod preview;

use std::sync::Arc;

use crate::leader::caller_reports::{CallerLimitError, CheckedCallerReport};
use crate::leader::former_slices::FormerSlices;
use crate::leader::hand_off_tracker::HandOffTracker;
use crate::leader::health::HealthTable;
use crate::leader::machine::crash_tracker::CrashTracker;
use crate::leader::machine::declined_moves::DeclinedMoves;
use crate::leader::machine::drain_notices::DrainNotices;
use crate::leader::machine::drain_pace::DrainPace;
use crate::leader::machine::event::LeaderAction;
use crate::leader::machine::failure_detector::FailureDetector;
use crate::leader::machine::job_leader::reviews::ReviewSchedule;
use crate::leader::machine::load_monitor::LoadMonitor;
use crate::leader::machine::reloads::Reloads;
use crate::leader::machine::round_schedule::{RoundSchedule, is_urgent};
use crate::leader::machine::served_generations::ServedGenerations;
use crate::leader::machine::standby::Standby;
use crate::leader::performance::PerformanceMonitor;
use crate::leader::restart::{RestartDenied, Restarts};
use crate::leader::returning_tasks::ReturningTasks;
use crate::leader::store_outages::StoreOutages;
use crate::log::command::Command;
use crate::log::state::{ClusterState, Job};
use crate::model::answers::{CallerAnswers, TaskAnswers};
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::name::{JobName, TaskName};
use crate::model::report::CheckedReport;
use crate::model::spec::Consistency;
use crate::model::sticky::EjectedOwners;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;
use crate::owner::lease::{LeaseTable, Margin};

type Actions = Vec<LeaderAction>;

/// The leader's soft state for one job.
#[derive(Clone, Debug)]
pub(super) struct JobLeader {
    margin: Margin,
    pub(super) failures: FailureDetector,
    pub(super) health: HealthTable,
    store_outages: StoreOutages,
    /// When to judge the tasks that are unhealthy or cut off from their store, while there are any.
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
    ejected_owners: EjectedOwners,
    pub(super) declined: DeclinedMoves,
    drain_notices: DrainNotices,
    pub(super) drain_pace: DrainPace,
    pub(super) loads: LoadMonitor,
    pub(super) performance: PerformanceMonitor,
    served: ServedGenerations,
    reviews: ReviewSchedule,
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
            store_outages: StoreOutages::default(),
            next_eviction: None,
            crashes: CrashTracker::new(now, assignment),
            returning: ReturningTasks::default(),
            former_slices: FormerSlices::new(job),
            restarts: Restarts::new(now, job),
            standby: Standby::new(now, assignment),
            reloads: Reloads::default(),
            reloading_since: None,
            hand_offs: HandOffTracker::default(),
            ejected_owners: EjectedOwners::default(),
            declined: DeclinedMoves::default(),
            drain_notices: DrainNotices::default(),
            drain_pace: DrainPace::default(),
            loads: LoadMonitor::new(now, assignment),
            performance: PerformanceMonitor::new(now, assignment),
            served: ServedGenerations::new(assignment.generation),
            reviews: ReviewSchedule::new(now),
            rounds: RoundSchedule::new(now, job),
            hold_off: false,
            next_removal: None,
        }
    }

    /// Copies the settings and hand-offs of the job from the cluster state.
    pub(super) fn sync(&mut self, now: Time, job: &Job, state: &ClusterState) {
        self.failures.liveness.set_limits(job.spec.heartbeat, (&job.spec).into());
        self.failures.liveness.set_resume_within(job.spec.resume_within);
        self.hold_off = state.hold_off && job.spec.consistency == Consistency::Exclusive;
        self.next_removal = job.deleting.then(|| self.next_removal.unwrap_or(now));
        self.sync_reloads(now, job);

        self.ejected_owners.follow(&job.assignment);
        let refused =
            self.hand_offs.sync(now, &job.assignment, job.spec.prepare_within, self.margin);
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

        self.review(now, job);
        if self.rounds.is_due(now) {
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

        // `tick` handles these timers only while no plan is in progress. Until then an overdue
        // one would wake the shell in a busy loop.
        let next_plan = if self.rounds.is_idle() {
            [self.drain_pace.deadline(), self.next_eviction, self.rounds.hurried]
                .into_iter()
                .flatten()
                .min()
        } else {
            None
        };

        let timers = [
            self.failures.deadline(),
            self.hand_offs.deadline(),
            self.restarts.deadline(),
            self.next_review(),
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
        self.store_outages.sync(assignment);
        self.crashes.sync(now, job);
        self.former_slices.sync(now, job);
        self.restarts.sync(now, job);
        if let Some(early_round) = self.standby.sync(now, job) {
            self.rounds.bring_forward(early_round);
        }
        self.hasten_joins(now, job);
        self.loads.sync(assignment);
        self.performance.sync(now, job);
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

    /// Handles a task's load report.
    pub(super) fn on_report(&mut self, now: Time, mut report: CheckedReport) {
        let answers = std::mem::take(&mut report.report.answers);
        if answers != TaskAnswers::EMPTY {
            self.ejected_owners.note_response(now, report.session);
        }
        if answers != TaskAnswers::EMPTY || report.slices.iter().any(|it| it.1 > Load::ZERO) {
            self.reviews.note_report(now);
        }
        self.performance.note_task_sample(now, report.session, &answers);
        self.served.note(&report);
        self.loads.receive(report);
    }

    /// Handles a caller's load report.
    pub(super) fn on_caller_report(
        &mut self,
        now: Time,
        mut report: CheckedCallerReport,
    ) -> Result<(), CallerLimitError> {
        let answers = report.take_answers();
        if answers != CallerAnswers::EMPTY || !report.slices.is_empty() {
            self.reviews.note_report(now);
        }
        self.performance.note_caller_sample(&answers);
        self.loads.caller_reports.receive(now, report)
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

    /// Proposes the next steps of the job's hand-offs, if any are due.
    pub(super) fn advance_hand_offs(&mut self, now: Time, job: &JobName, out: &mut Actions) {
        // Waiting until sticky keys are idle makes no sense on a task that goes on failing them.
        for owner in self.ejected_owners.overdue(now, self.performance.broken_tasks()) {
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
