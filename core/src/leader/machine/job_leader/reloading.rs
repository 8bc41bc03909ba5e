//! Moves the slices of a reloading task from its old session to its new one. These moves bypass the
//! planner, because their destination is given. `Reloads` has the terms and the rules.

use std::sync::Arc;

use crate::leader::health::Health;
use crate::leader::machine::event::LeaderAction;
use crate::leader::machine::job_leader::{Actions, JobLeader, as_draining};
use crate::leader::machine::reloads::Reloads;
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::time::Time;

impl JobLeader {
    pub(super) fn sync_reloads(&mut self, now: Time, job: &Job) {
        self.reloads = Reloads::find(&job.assignment, &self.health);
        if self.reloads.is_empty() {
            self.reloading_since = None;
        } else {
            self.reloading_since.get_or_insert(now);
        }
    }

    /// Proposes to pass the slices of givers to their receivers, once these pass their checks.
    pub(super) fn advance_reloads(&mut self, now: Time, job: &Job, out: &mut Actions) {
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
}
