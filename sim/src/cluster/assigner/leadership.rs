//! The shell of `core`'s [`Leader`]: it runs while the node leads the log, and the node carries out
//! its actions.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::Margin;
use mandoline_core::session::AttachedSession;
use rand::RngExt;

use crate::cluster::assigner::{LeaderTerm, LeadershipQuestion, SimulatedAssigner};
use crate::cluster::environment::{Environment, ProcessEvent};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;

impl SimulatedAssigner {
    /// Starts or stops the leader when the node's role in the log has changed.
    pub(super) fn follow_role(&mut self, env: &mut Environment) {
        let term = self.log.leading_term();
        if term == self.leading.as_ref().map(|leading| leading.term) {
            return;
        }
        if self.leading.take().is_some() {
            env.record(None, || "stops leading".to_owned());
            self.proposals.clear();
            self.redirect_all(env);
        }
        if let Some(term) = term {
            env.tally.count(CountedEvent::LeaderChanges);
            env.record(None, || format!("leads in term {term}"));
            let now = env.clock();
            let leader = match env.flaw {
                Some(Flaw::NoMargin) => Leader::with_margin(now, self.state(), Margin::NONE),
                Some(Flaw::LeaderDoesNotWait) => Leader::new(Time::ZERO, self.state()),
                _ => Leader::new(now, self.state()),
            };
            self.leading = Some(LeaderTerm { term, leader });
        }
    }

    /// Goes on with the work that has waited for confirmed leadership.
    pub(super) fn handle_confirmations(&mut self, env: &mut Environment) {
        let alone = env.flaw == Some(Flaw::ConfirmsAlone);
        for question in self.log.take_confirmed(self.applied.count, alone) {
            match question {
                LeadershipQuestion::Admission(stream) => self.admit(env, stream),
                LeadershipQuestion::Leader => {
                    self.notify_leader(env, LeaderEvent::LeadershipConfirmed(true));
                }
            }
        }
    }

    pub(super) fn notify_leader(&mut self, env: &mut Environment, event: LeaderEvent) {
        self.drive_leader(env, |leader, now, state, out| leader.handle(now, state, event, out));
    }

    /// Calls the leader, if this node leads, and carries out its actions.
    pub(super) fn drive_leader(
        &mut self,
        env: &mut Environment,
        call: impl FnOnce(&mut Leader, Time, &ClusterState, &mut Vec<LeaderAction>),
    ) {
        let Some(leading) = &mut self.leading else { return };
        let now = env.clock();
        let term = leading.term;
        let mut out = Vec::new();
        call(&mut leading.leader, now, &self.applied.state, &mut out);
        for action in out {
            match action {
                LeaderAction::Propose(command) => {
                    // The proposal waits for its turn. Meanwhile this node may be deposed and
                    // elected again.
                    let max_micros = if env.prng.random_range(0..20_u64) == 0 {
                        QUEUED_PROPOSAL_DELAY_MICROS
                    } else {
                        PROPOSAL_DELAY_MICROS
                    };
                    let delay = Duration::from_micros(env.prng.random_range(0..max_micros));
                    let command = Arc::new(command);
                    env.schedule_in_process(delay, ProcessEvent::Proposed { term, command });
                }
                LeaderAction::ConfirmLeadership => {
                    self.log.confirm_leadership(now, LeadershipQuestion::Leader);
                }
                LeaderAction::Grant { session, request, generation, .. } => {
                    if let Some(stream) = self.sessions.of(session) {
                        Self::grant(env, stream, request, Some(generation));
                    }
                }
                LeaderAction::Plan(round) => env.start_planning(term, &round),
                LeaderAction::Drained { session, .. } => {
                    if let Some(stream) = self.sessions.of(session) {
                        self.drive_session(env, stream, AttachedSession::refresh);
                    }
                }
            }
        }
    }
}

/// The longest ordinary wait before a proposal enters the log.
const PROPOSAL_DELAY_MICROS: u64 = 5_000;
/// The longest wait when other proposals are queued before it.
const QUEUED_PROPOSAL_DELAY_MICROS: u64 = 2_000_000;
