//! The sessions that a node relays to the leader: the counterpart of `assigner/src/api/relay.rs`.

use std::collections::BTreeMap;

use mandoline_core::model::node_id::NodeId;
use mandoline_core::session::{Opening, TaskMessage};

use crate::cluster::environment::Environment;
use crate::cluster::messages::StreamMessage;
use crate::cluster::network::{SimulatedStreamId, StreamSide};

/// The relay has accepted the stream of the task, and opened the one to the leader.
const TO_TASK: StreamSide = 1;
const TO_LEADER: StreamSide = 0;

/// The relayed sessions of a node.
#[derive(Debug, Default)]
pub(crate) struct SimulatedRelay {
    /// The leader at the other end.
    leader: Option<usize>,
    /// The stream to the leader, by that of the task.
    pairs: BTreeMap<SimulatedStreamId, SimulatedStreamId>,
}

impl SimulatedRelay {
    /// Begins to relay a task's stream.
    pub(crate) fn open(
        &mut self,
        env: &mut Environment,
        task: SimulatedStreamId,
        leader: usize,
        opening: Box<Opening>,
    ) {
        self.follow(env, Some(leader));
        let onward = env.open(leader);
        env.send(onward, TO_LEADER, StreamMessage::Relayed(NodeId(env.machine_id as u64), opening));
        self.pairs.insert(task, onward);
    }

    /// Passes a message on. Returns it if its stream is not relayed.
    pub(crate) fn pass(
        &self,
        env: &mut Environment,
        stream: SimulatedStreamId,
        message: StreamMessage,
    ) -> Option<StreamMessage> {
        match self.pair_of(stream) {
            Some((task, onward)) if task == stream => env.send(onward, TO_LEADER, message),
            Some((task, _)) => env.send(task, TO_TASK, message),
            None => return Some(message),
        }
        None
    }

    /// Passes the end of a stream on, if it is relayed.
    pub(crate) fn stream_closed(&mut self, env: &mut Environment, stream: SimulatedStreamId) {
        let Some((task, onward)) = self.pair_of(stream) else { return };
        self.pairs.remove(&task);
        env.send(onward, TO_LEADER, StreamMessage::Task(TaskMessage::Disconnected));
        env.close(onward, TO_LEADER);
        env.close(task, TO_TASK);
    }

    /// Ends all sessions, unless they go to this leader.
    pub(crate) fn follow(&mut self, env: &mut Environment, leader: Option<usize>) {
        if std::mem::replace(&mut self.leader, leader) == leader {
            return;
        }
        for (task, onward) in std::mem::take(&mut self.pairs) {
            env.close(task, TO_TASK);
            env.close(onward, TO_LEADER);
        }
    }

    fn pair_of(&self, stream: SimulatedStreamId) -> Option<(SimulatedStreamId, SimulatedStreamId)> {
        let mut pairs = self.pairs.iter().map(|(task, onward)| (*task, *onward));
        pairs.find(|(task, onward)| *task == stream || *onward == stream)
    }
}
