//! An assigner node: its log, the state it has applied, the leader while it leads, and its
//! subscribers.
//!
//! The counterpart of `assigner/src/leader_loop.rs` on the virtual clock. A follower redirects
//! tasks to the leader, or relays them.
//!
//! Each input goes to the log, the leader or a stream. Then `follow_log` acts on the changes of the
//! log.

mod leadership;
mod proposals;
mod sessions;

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::caller::watch::LEADERLESS_AFTER;
use mandoline_core::leader::machine::{Leader, LeaderEvent};
use mandoline_core::log::command::Command;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::time::jitter;
use mandoline_core::session::LeaderMessage;

use crate::check::Observation;
use crate::cluster::applied_state::AppliedState;
use crate::cluster::assigner::sessions::SessionStreams;
use crate::cluster::environment::{Environment, ProcessEvent, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::hub::{ASSIGNER_SIDE, SimulatedHub};
use crate::cluster::messages::{Datagram, StreamMessage};
use crate::cluster::network::SimulatedStreamId;
use crate::cluster::relay::SimulatedRelay;
use crate::cluster::replicated_log::SimulatedLog;

/// A simulated assigner node.
#[derive(Debug)]
pub(crate) struct SimulatedAssigner {
    log: SimulatedLog<LeadershipQuestion>,
    /// True while the disk writes entries of the log.
    is_syncing: bool,
    applied: AppliedState,
    leading: Option<LeaderTerm>,
    sessions: SessionStreams,
    hub: SimulatedHub,
    relay: SimulatedRelay,
    /// Proposals by their index in the log.
    proposals: BTreeMap<usize, PendingProposal>,
}

#[derive(Debug)]
struct LeaderTerm {
    term: u64,
    leader: Leader,
}

/// A command that is in the log, but not applied yet.
#[derive(Debug)]
struct PendingProposal {
    term: u64,
    origin: ProposalOrigin,
}

/// The origin of a proposal, which gets its result.
#[derive(Debug)]
enum ProposalOrigin {
    Leader(Arc<Command>),
    Register(SimulatedStreamId),
    Drain(SimulatedStreamId),
    Nobody,
}

/// A question that needs confirmed leadership before the answer.
#[derive(Debug)]
enum LeadershipQuestion {
    /// The leader asks before it grants renewals.
    Leader,
    /// The task on this stream names a session that this node does not know.
    Admission(SimulatedStreamId),
}

impl SimulatedAssigner {
    /// Makes a node that has never run.
    pub(crate) fn new(
        machine_id: usize,
        nodes: usize,
        job: JobName,
        founding_commands: &[Arc<Command>],
    ) -> Self {
        Self {
            log: SimulatedLog::new(machine_id, nodes, founding_commands),
            is_syncing: false,
            applied: AppliedState::new(job, ClusterState::default()),
            leading: None,
            sessions: SessionStreams::default(),
            hub: SimulatedHub::default(),
            relay: SimulatedRelay::default(),
            proposals: BTreeMap::new(),
        }
    }

    /// Makes a node of a restored cluster that has never run.
    pub(crate) fn restored(
        machine_id: usize,
        nodes: usize,
        job: JobName,
        state: ClusterState,
    ) -> Self {
        let applied = AppliedState::new(job.clone(), state);
        Self { applied, ..Self::new(machine_id, nodes, job, &[]) }
    }

    /// Starts the node, for the first time or again.
    pub(crate) fn start(&mut self, env: &mut Environment) {
        let now = env.clock();
        env.check(&Observation::Started(env.machine_id));
        self.applied.restart();
        if env.machines[env.machine_id].incarnation > 0 {
            self.log.restart(now, self.applied.count, &mut env.prng);
        }
        self.is_syncing = false;
        self.leading = None;
        self.sessions = SessionStreams::default();
        self.hub = SimulatedHub::default();
        self.relay = SimulatedRelay::default();
        self.proposals.clear();
        self.follow_log(env);
    }

    /// Returns the applied state.
    pub(crate) const fn state(&self) -> &ClusterState {
        &self.applied.state
    }

    /// Returns the newest assignment that was applied here.
    pub(crate) fn assignment(&self) -> Option<&Arc<Assignment>> {
        self.applied.assignment()
    }

    /// Returns the log.
    pub(crate) const fn log(&self) -> &SimulatedLog<impl Sized> {
        &self.log
    }

    /// Returns the leader's own state, while this node leads.
    pub(crate) fn leader(&self) -> Option<&Leader> {
        self.leading.as_ref().map(|leading| &leading.leader)
    }

    fn job(&self) -> JobName {
        self.applied.job.clone()
    }

    /// Handles an event, a datagram or a stream message.
    pub(crate) fn handle(&mut self, env: &mut Environment, input: ProcessInput) {
        let now = env.clock();
        match input {
            ProcessInput::Datagram(from, Datagram::Log { cluster, packet })
                if cluster == env.cluster =>
            {
                self.log.handle(now, from, packet, &mut env.prng);
            }
            ProcessInput::Event(ProcessEvent::Wake) => self.log.tick(now, &mut env.prng),
            ProcessInput::Event(ProcessEvent::DiskSynced) => {
                self.is_syncing = false;
                self.log.mark_synced();
            }
            ProcessInput::Event(ProcessEvent::PlanReady { term, plan }) => {
                if self.leading.as_ref().is_some_and(|leading| leading.term == term) {
                    let job = self.job();
                    let plan = *plan;
                    self.notify_leader(env, LeaderEvent::Planned { job, plan });
                }
            }
            ProcessInput::Event(ProcessEvent::Proposed { term, command }) => {
                self.propose_for_leader(env, term, command);
            }
            ProcessInput::Event(ProcessEvent::ProposalTimedOut { term, index }) => {
                self.time_out_proposal(env, term, index);
            }
            ProcessInput::Message(stream, message) => {
                if let Some(message) = self.relay.pass(env, stream, message) {
                    self.handle_message(env, stream, message);
                }
            }
            ProcessInput::StreamClosed(stream) => {
                self.relay.stream_closed(env, stream);
                self.stream_ended(env, stream, true);
            }
            ProcessInput::Datagram(..) | ProcessInput::Event(_) => {}
        }
        self.follow_log(env);
    }

    /// Follows the log: takes on its role, applies committed commands, sends and writes.
    fn follow_log(&mut self, env: &mut Environment) {
        self.follow_role(env);
        self.apply_committed(env);
        self.handle_confirmations(env);
        self.relay.follow(env, self.log.leader());
        self.hub.send_watchers_away(env, self.is_leaderless(env));
        if self.leading.is_some() {
            self.drive_leader(env, |leader, now, state, out| leader.tick(now, state, out));
        }

        if self.log.is_dirty() && !self.is_syncing {
            self.is_syncing = true;
            let duration = jitter(&mut env.prng, env.machines[env.machine_id].disk);
            env.schedule_in_process(duration, ProcessEvent::DiskSynced);
        }
        for (to, packet) in self.log.take_outgoing() {
            let cluster = env.cluster;
            env.send_datagram(to, Datagram::Log { cluster, packet });
        }

        let deadline = self.leading.as_ref().and_then(|leading| leading.leader.deadline());
        env.wake_at(self.log.deadline());
        if let Some(deadline) = deadline {
            env.wake_at(deadline);
        }
    }

    fn handle_message(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        message: StreamMessage,
    ) {
        match message {
            StreamMessage::Watch(known) => {
                self.hub.accept_watch(env, id, self.is_leaderless(env));
                self.hub.subscribe(env, id, known, self.applied.assignment());
            }
            StreamMessage::Unreached(leader, opening) if self.relays_to(env, leader) => {
                if self.log.has_live_leader(env.clock()) {
                    env.tally.count(CountedEvent::Relays);
                    self.relay.open(env, id, leader.0 as usize, opening);
                } else {
                    env.send(
                        id,
                        ASSIGNER_SIDE,
                        StreamMessage::Leader(LeaderMessage::Redirect(None)),
                    );
                    env.close(id, ASSIGNER_SIDE);
                }
            }
            StreamMessage::Opening(opening) | StreamMessage::Unreached(_, opening) => {
                self.open_session(env, id, *opening, None);
            }
            StreamMessage::Relayed(relay, opening) => {
                self.open_session(env, id, *opening, Some(relay));
            }
            StreamMessage::Task(message) => self.receive(env, id, message),
            // The rest of a stream that this node has stopped relaying.
            _ => {}
        }
    }

    fn relays_to(&self, env: &Environment, NodeId(leader): NodeId) -> bool {
        let leader = leader as usize;
        self.log.leader() == Some(leader)
            && leader != env.machine_id
            && env.flaw != Some(Flaw::NoRelay)
    }

    fn is_leaderless(&self, env: &Environment) -> bool {
        env.clock().since(self.log.last_leader_contact()) >= LEADERLESS_AFTER
            && env.flaw != Some(Flaw::KeepsWatchers)
    }
}
