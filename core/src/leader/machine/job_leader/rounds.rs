//! Runs the balancing rounds of a job: updates the forecast, decides whether load may be evened
//! out, gathers the input of the planner, and proposes its plan.

use std::sync::Arc;
use std::time::Duration;

use crate::balance::plan::Plan;
use crate::balance::planner::{BalancePolicy, OngoingChanges, Round};
use crate::leader::hand_off_tracker::HandOffTracker;
use crate::leader::health::HealthVerdict;
use crate::leader::machine::event::LeaderAction;
use crate::leader::machine::job_leader::{Actions, JobLeader, as_draining};
use crate::leader::machine::next_round::BalanceHold;
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::time::Time;

/// How long reloads suspend balancing: twice as long as a response may take by default. Without a
/// limit, a key that stays busy for hours would keep the load uneven.
const RELOAD_HOLD_MAX: Duration = Duration::from_secs(600);

impl JobLeader {
    /// Begins a balancing round: ends overrides that have served their purpose, updates the
    /// forecast, and plans.
    pub(super) fn begin_round(&mut self, now: Time, job: &Job, out: &mut Actions) {
        self.rounds.begin_round(now, job);
        if let Some(until) = self.standby.holds_until(now) {
            self.rounds.bring_forward(until);
        }

        let overrides = self.failures.withdraw_declaration(job).into_iter();
        let overrides = overrides.chain(self.crashes.due_commands(now, job, &self.loads));
        out.extend(overrides.map(LeaderAction::Propose));

        self.loads.update_forecast(now, &job.assignment);
        self.review_silent_job(now, job);
        self.forget_declines_of_broken_tasks(&job.assignment);
        self.loads.update_hints(job, &self.performance);

        if self.rounds.is_idle() {
            self.rounds.count_round(self.are_all_connected(&job.assignment));
            let even_out = self.balance_hold(now, job).is_none();
            if even_out {
                self.standby.note_filled(now);
                self.performance.note_round();
            }
            self.plan(now, job, even_out, out);
        }
    }

    /// Lets the planner move the slices that a broken task has declined to give up for the sake of
    /// its sticky keys. If they stayed, requests for those keys would go on failing.
    fn forget_declines_of_broken_tasks(&mut self, assignment: &Assignment) {
        for session in self.performance.broken_tasks() {
            if assignment
                .tasks
                .get(&session)
                .is_some_and(|task| task.info.abilities.state.is_sticky())
            {
                self.declined.forget(session);
            }
        }
    }

    /// Returns the reason if load must not be evened out now.
    pub(super) fn balance_hold(&self, now: Time, job: &Job) -> Option<BalanceHold> {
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

    pub(super) fn are_all_connected(&self, assignment: &Assignment) -> bool {
        let liveness = &self.failures.liveness;
        assignment.serving_tasks().all(|task| liveness.is_connected(task.session))
    }

    /// Returns true if all tasks have joined since the last round, and are connected and healthy.
    /// They have no state to lose yet, so load can be evened out among them at once.
    pub(super) fn has_only_new_tasks(&self, assignment: &Assignment) -> bool {
        let liveness = &self.failures.liveness;
        let is_new = |session| self.rounds.is_new(session) && !liveness.is_away(session);
        assignment.tasks.keys().all(|session| is_new(*session))
            && self.health.unhealthy().next().is_none()
            && self.reloads.is_empty()
    }

    /// Asks for a plan. Without `even_out` it handles only emergencies.
    pub(super) fn plan(&mut self, now: Time, job: &Job, even_out: bool, out: &mut Actions) {
        let Some(round) = self.round(now, job) else { return };
        let round = if even_out || round.fresh { round } else { round.emergencies_only() };

        self.former_slices.note_evictions(now, &round.assignment);
        self.crashes.has_new_quarantine = false;
        self.rounds.begin_plan(round.assignment.generation);
        out.push(LeaderAction::Plan(Box::new(round)));
    }

    /// Handles a finished plan.
    pub(crate) fn on_plan(&mut self, now: Time, job: &Job, plan: Plan, out: &mut Actions) {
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

    /// Returns the input of a plan. Returns `None` if nothing may be planned, or if no task takes
    /// slices.
    pub(super) fn round(&self, now: Time, job: &Job) -> Option<Round> {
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
