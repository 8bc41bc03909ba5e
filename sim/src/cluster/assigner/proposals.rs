//! The path of a command: the node proposes it, applies it once it is committed, and delivers the
//! result to its origin.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::leader::machine::LeaderEvent;
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::state::{ApplyResult, CommandError};
use mandoline_core::session::AttachedSession;

use crate::check::Observation;
use crate::cluster::assigner::{PendingProposal, ProposalOrigin, SimulatedAssigner};
use crate::cluster::environment::{Environment, ProcessEvent};

impl SimulatedAssigner {
    /// Writes a proposal of the leader to the log. The end of a lost session is written only in the
    /// term of its decision.
    pub(super) fn propose_for_leader(
        &mut self,
        env: &mut Environment,
        term: u64,
        command: Arc<Command>,
    ) {
        let ends_lost_session =
            matches!(*command, Command::EndSession { reason: EndReason::Lost, .. });
        if self
            .log
            .leading_term()
            .is_none_or(|current_term| ends_lost_session && current_term != term)
        {
            return self.fail_proposal(env, &command);
        }
        let origin = ProposalOrigin::Leader(Arc::clone(&command));
        self.propose(env, command, origin);
    }

    pub(super) fn propose(
        &mut self,
        env: &mut Environment,
        command: Arc<Command>,
        origin: ProposalOrigin,
    ) {
        let now = env.clock();
        if let (Some(term), Some(index)) = (self.log.leading_term(), self.log.propose(now, command))
        {
            if matches!(origin, ProposalOrigin::Leader(_)) {
                env.schedule_in_process(
                    PROPOSAL_TIMEOUT,
                    ProcessEvent::ProposalTimedOut { term, index },
                );
            }
            self.proposals.insert(index, PendingProposal { term, origin });
        }
    }

    /// Gives a proposal of the leader up. Its outcome is unknown: it may still be committed.
    pub(super) fn time_out_proposal(&mut self, env: &mut Environment, term: u64, index: usize) {
        if let Some(ProposalOrigin::Leader(command)) = self.take_proposal(index, term) {
            self.fail_proposal(env, &command);
        }
    }

    /// Applies the committed entries, and publishes each new assignment.
    pub(super) fn apply_committed(&mut self, env: &mut Environment) {
        while self.applied.count < self.log.committed() {
            let index = self.applied.count;
            let entry = self.log.entry(index).clone();
            let origin = self.take_proposal(index, entry.term);
            let Some(command) = entry.command else {
                self.applied.count += 1;
                continue;
            };
            let before = self.assignment().map(|current| current.generation);
            let applied = self.applied.apply(env.flaw, &command);
            if let Err(why) = &applied {
                env.record(None, || format!("refuses {index}: {command}: {why}"));
            }
            if self.assignment().map(|current| current.generation) != before {
                let assignment = Arc::clone(self.assignment().expect("it has just changed"));
                env.record(None, || {
                    format!("applies {index}: {command} -> {}", assignment.generation)
                });
                env.check(&Observation::Holds { process: env.machine_id, assignment: &assignment });
                let delta = applied.as_ref().ok().and_then(|applied| applied.delta.clone());
                self.hub.publish(env, &assignment, delta);
                self.close_streams_of_ended_sessions(env);
            }
            if self.leading.is_some() {
                let job = self.job();
                self.notify_leader(env, LeaderEvent::Applied { job });
            }
            if let Some(origin) = origin {
                self.deliver_result(env, origin, applied);
            }
        }
    }

    fn deliver_result(
        &mut self,
        env: &mut Environment,
        origin: ProposalOrigin,
        applied: Result<ApplyResult, CommandError>,
    ) {
        match (origin, applied) {
            (ProposalOrigin::Leader(command), Err(_)) => {
                self.fail_proposal(env, &command);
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

    /// Removes the proposal at an index. Returns its origin if it was proposed in this term.
    fn take_proposal(&mut self, index: usize, term: u64) -> Option<ProposalOrigin> {
        let proposal = self.proposals.remove(&index)?;
        (proposal.term == term).then_some(proposal.origin)
    }

    fn fail_proposal(&mut self, env: &mut Environment, command: &Command) {
        self.notify_leader(env, LeaderEvent::ProposalFailed(command.clone()));
    }
}

/// The time after which the leader gives a proposal up and plans again, as in the real assigner.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
