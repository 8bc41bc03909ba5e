//! The way of a command: the node proposes it, applies it once it is committed, and delivers the
//! result to its origin.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::command::{Command, EndReason};
use mandoline_core::leader::LeaderEvent;
use mandoline_core::session::AttachedSession;
use mandoline_core::state::{ApplyResult, CommandError};

use crate::check::Observation;
use crate::cluster::assigner::{ProposalOrigin, SimulatedAssigner};
use crate::cluster::environment::{Environment, ProcessEvent};

impl SimulatedAssigner {
    /// Writes a proposal of the leader to the log. The end of a lost session is written only in the
    /// term of its decision.
    pub(super) fn proposed(&mut self, env: &mut Environment, term: u64, command: Arc<Command>) {
        let lost = matches!(*command, Command::EndSession { reason: EndReason::Lost, .. });
        if self.log.leading_term().is_none_or(|now| lost && now != term) {
            return self.tell_leader(env, LeaderEvent::ProposalFailed(Command::clone(&command)));
        }
        let waiter = ProposalOrigin::Leader(Arc::clone(&command));
        self.propose(env, command, waiter);
    }

    pub(super) fn propose(
        &mut self,
        env: &mut Environment,
        command: Arc<Command>,
        waiter: ProposalOrigin,
    ) {
        let now = env.clock();
        if let (Some(term), Some(at)) = (self.log.leading_term(), self.log.propose(now, command)) {
            if matches!(waiter, ProposalOrigin::Leader(_)) {
                env.schedule_in_process(
                    PROPOSAL_PATIENCE,
                    ProcessEvent::ProposalTimedOut { term, at },
                );
            }
            self.proposals.insert(at, (term, waiter));
        }
    }

    pub(super) fn apply_agreed(&mut self, env: &mut Environment) {
        while self.applied.count < self.log.agreed() {
            let at = self.applied.count;
            let entry = self.log.entry(at).clone();
            let waiter = self.proposals.remove(&at).filter(|(term, _)| *term == entry.term);
            let Some(command) = entry.command else {
                self.applied.count += 1;
                continue;
            };
            let before = self.assignment().map(|now| now.generation);
            let applied = self.applied.apply(env.flaw, &command);
            if let Err(why) = &applied {
                env.record(None, || format!("refuses {at}: {command}: {why}"));
            }
            if self.assignment().map(|now| now.generation) != before {
                let assignment = Arc::clone(self.assignment().expect("it has just changed"));
                env.record(None, || {
                    format!("applies {at}: {command} -> {}", assignment.generation)
                });
                env.check(&Observation::Holds { who: env.place, assignment: &assignment });
                let delta = applied.as_ref().ok().and_then(|applied| applied.delta.clone());
                self.hub.publish(env, &assignment, delta);
                self.close_streams_of_ended_sessions(env);
            }
            if self.leading.is_some() {
                let job = self.job();
                self.tell_leader(env, LeaderEvent::Applied { job });
            }
            if let Some((_, waiter)) = waiter {
                self.answer(env, waiter, applied);
            }
        }
    }

    fn answer(
        &mut self,
        env: &mut Environment,
        waiter: ProposalOrigin,
        applied: Result<ApplyResult, CommandError>,
    ) {
        match (waiter, applied) {
            (ProposalOrigin::Leader(command), Err(_)) => {
                self.tell_leader(env, LeaderEvent::ProposalFailed(Command::clone(&command)));
            }
            (ProposalOrigin::Register(stream), applied) => {
                self.registered(env, stream, applied.map(|applied| applied.reply));
            }
            (ProposalOrigin::Drain(stream), Ok(_)) => {
                self.drive_session(env, stream, AttachedSession::refresh);
            }
            (ProposalOrigin::Leader(_), Ok(_))
            | (ProposalOrigin::Drain(_) | ProposalOrigin::Nobody, _) => {}
        }
    }
}

/// The time after which the leader gives a proposal up and plans again, as in the real assigner.
const PROPOSAL_PATIENCE: Duration = Duration::from_secs(5);
