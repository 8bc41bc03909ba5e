//! The streams of tasks at a simulated leader: the shell of `core`'s [`Admission`] and
//! [`AttachedSession`].

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, HandOffStep};
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::SessionId;
use mandoline_core::session::{
    Admission, AdmissionStep, AttachedAction, AttachedSession, LeaderMessage, Opening,
    OpeningRequest, TaskMessage,
};

use crate::cluster::assigner::{LeadershipQuestion, ProposalOrigin, SimulatedAssigner};
use crate::cluster::environment::Environment;
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::hub::ASSIGNER_SIDE;
use crate::cluster::messages::{StreamMessage, address_of};
use crate::cluster::network::SimulatedStreamId;

/// The streams of tasks. There are none unless the node leads.
#[derive(Debug, Default)]
pub(super) struct SessionStreams {
    /// Streams that wait for the log.
    admissions: BTreeMap<SimulatedStreamId, Admission>,
    attached: BTreeMap<SimulatedStreamId, AttachedSession>,
}

impl SessionStreams {
    /// Returns the stream that has a session.
    pub(super) fn of(&self, session: SessionId) -> Option<SimulatedStreamId> {
        self.attached.iter().find(|(_, it)| it.id() == session).map(|(id, _)| *id)
    }
}

impl SimulatedAssigner {
    /// Handles the first message of a task. `relay` is the node that has forwarded it, if any.
    pub(super) fn open_session(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        mut opening: Opening,
        relay: Option<NodeId>,
    ) {
        if self.leading.is_none() {
            return self.redirect(env, id);
        }
        if env.flaw == Some(Flaw::OwnershipByName) {
            self.attach_by_name(&mut opening);
        }
        let leader = Some(NodeId(env.machine_id as u64));
        self.sessions.admissions.insert(id, Admission::new(opening, None, leader, relay));
        self.admit(env, id);
    }

    /// Goes on with an admission, until it is decided or has to wait for the log.
    pub(super) fn admit(&mut self, env: &mut Environment, id: SimulatedStreamId) {
        while let Some(admission) = self.sessions.admissions.get_mut(&id) {
            match admission.next_step(&self.applied.state) {
                AdmissionStep::Tell(event) => self.notify_leader(env, event),
                // There is only one job.
                AdmissionStep::CheckAddress(_) => {}
                AdmissionStep::ConfirmLeadership => {
                    let question = LeadershipQuestion::Admission(id);
                    return self.log.confirm_leadership(env.clock(), question);
                }
                AdmissionStep::Register { info, mut stopped } => {
                    let job = self.job();
                    self.drive_leader(env, |leader, now, state, out| {
                        stopped = leader.replaced_session(now, state, &job, &info, stopped, out);
                    });
                    let command = Arc::new(Command::Register { job, info: *info, stopped });
                    return self.propose(env, command, ProposalOrigin::Register(id));
                }
                AdmissionStep::Attach(session, known) => self.attach(env, id, session, known),
                AdmissionStep::Refuse(refusal) => {
                    env.send(
                        id,
                        ASSIGNER_SIDE,
                        StreamMessage::Leader(LeaderMessage::Refused(refusal)),
                    );
                    self.close(env, id);
                }
            }
        }
    }

    /// Handles the result of a registration.
    pub(super) fn registered(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        result: Result<CommandReply, CommandError>,
    ) {
        if result.is_ok() {
            env.tally.count(CountedEvent::Sessions);
        }
        if let Some(admission) = self.sessions.admissions.get_mut(&id) {
            admission.registered(result);
            self.admit(env, id);
        }
    }

    fn attach(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        session: AttachedSession,
        known: Option<Generation>,
    ) {
        if let Some(before) = self.sessions.of(session.id()) {
            self.close(env, before);
        }
        self.sessions.admissions.remove(&id);
        self.sessions.attached.insert(id, session);
        self.drive_session(env, id, AttachedSession::begin);
        self.hub.subscribe(env, id, known, self.applied.assignment());
    }

    /// Handles a message of a task.
    pub(super) fn receive(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        mut message: TaskMessage,
    ) {
        let Some(session) = self.sessions.attached.get(&id).map(AttachedSession::id) else {
            // The stream is closed already, or its relay has lost the task during the admission.
            return self.close(env, id);
        };
        if let TaskMessage::Acknowledge(hand_off) = &mut message {
            *hand_off = self.acknowledged_hand_off(env, session, *hand_off);
        }
        self.drive_session(env, id, |session, state, out| session.receive(state, message, out));
    }

    /// Sends a task the answer to a heartbeat.
    pub(super) fn grant(
        env: &mut Environment,
        id: SimulatedStreamId,
        request: u64,
        generation: Option<Generation>,
    ) {
        env.send(
            id,
            ASSIGNER_SIDE,
            StreamMessage::Leader(LeaderMessage::Grant { request, generation }),
        );
    }

    /// Calls the session of a stream, and carries out its actions.
    pub(super) fn drive_session(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        call: impl FnOnce(&mut AttachedSession, &ClusterState, &mut Vec<AttachedAction>),
    ) {
        let Some(session) = self.sessions.attached.get_mut(&id) else { return };
        let mut actions = Vec::new();
        call(session, &self.applied.state, &mut actions);
        for action in actions {
            match action {
                AttachedAction::Reply(message) => {
                    env.send(id, ASSIGNER_SIDE, StreamMessage::Leader(message));
                }
                AttachedAction::Grant(request) => {
                    Self::grant(
                        env,
                        id,
                        request,
                        self.assignment().map(|newest| newest.generation),
                    );
                }
                AttachedAction::Resync => {
                    self.hub.subscribe(env, id, None, self.applied.assignment());
                }
                AttachedAction::Tell(event) => self.notify_leader(env, event),
                AttachedAction::Drain(drain) => {
                    self.propose(env, Arc::new(drain), ProposalOrigin::Drain(id));
                }
                AttachedAction::Leave(leave) => {
                    self.propose(env, Arc::new(leave), ProposalOrigin::Nobody);
                    self.end_stream(env, id);
                }
                AttachedAction::End => self.end_stream(env, id),
            }
        }
    }

    /// Ends the streams whose sessions have ended.
    pub(super) fn close_streams_of_ended_sessions(&mut self, env: &mut Environment) {
        for id in self.sessions.attached.keys().copied().collect::<Vec<_>>() {
            self.drive_session(env, id, |session, state, out| session.end_if_over(state, out));
        }
    }

    /// Forgets a stream that has ended, and tells the leader if it had a session.
    pub(super) fn stream_ended(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        has_broken: bool,
    ) {
        if let Some(session) = self.forget(id) {
            self.notify_leader(env, session.ended(has_broken));
        }
    }

    fn end_stream(&mut self, env: &mut Environment, id: SimulatedStreamId) {
        env.close(id, ASSIGNER_SIDE);
        self.stream_ended(env, id, false);
    }

    /// Redirects all tasks to the next leader.
    pub(super) fn redirect_all(&mut self, env: &mut Environment) {
        let SessionStreams { admissions, attached } = std::mem::take(&mut self.sessions);
        for id in admissions.into_keys().chain(attached.into_keys()) {
            self.redirect(env, id);
        }
    }

    fn redirect(&mut self, env: &mut Environment, id: SimulatedStreamId) {
        let leader =
            self.log.leader().map(|machine_id| (NodeId(machine_id as u64), address_of(machine_id)));
        env.send(id, ASSIGNER_SIDE, StreamMessage::Leader(LeaderMessage::Redirect(leader)));
        self.close(env, id);
    }

    /// Ends a stream without notifying the leader.
    fn close(&mut self, env: &mut Environment, id: SimulatedStreamId) {
        env.close(id, ASSIGNER_SIDE);
        self.forget(id);
    }

    fn forget(&mut self, id: SimulatedStreamId) -> Option<AttachedSession> {
        self.hub.remove(id);
        self.sessions.admissions.remove(&id);
        self.sessions.attached.remove(&id)
    }

    // --- Flaws.

    /// Lets a process take over the session of the task with its name.
    fn attach_by_name(&self, opening: &mut Opening) {
        let OpeningRequest::Register { info, .. } = &opening.request else { return };
        let mut tasks = self.assignment().into_iter().flat_map(|newest| newest.tasks.values());
        if let Some(task) = tasks.find(|task| task.info.name == info.name) {
            let incarnation = task.info.incarnation;
            opening.request = OpeningRequest::Attach { session: task.session, incarnation };
        }
    }

    /// Returns the hand-off for which an acknowledgement counts. Only the flaw
    /// `StaleAcknowledgement` makes it another one.
    fn acknowledged_hand_off(
        &mut self,
        env: &mut Environment,
        session: SessionId,
        id: HandOffId,
    ) -> HandOffId {
        let Some(assignment) = self.assignment() else { return id };
        let transit = assignment.get(id.first).1.transit.as_deref();
        match (env.flaw, transit) {
            (Some(Flaw::StaleAcknowledgement), Some(other))
                if other.step == HandOffPhase::Releasing && other.from == Some(session) =>
            {
                other.id
            }
            (Some(Flaw::AcknowledgedAfterAbort), _) if self.applied.was_aborted(id) => {
                let steps = vec![(id, HandOffStep::Acknowledged { by: session })];
                let command = Command::HandOff { job: self.job(), steps };
                self.propose(env, Arc::new(command), ProposalOrigin::Nobody);
                id
            }
            _ => id,
        }
    }
}
