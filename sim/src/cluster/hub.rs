//! The streams that get assignments from a node: the counterpart of
//! `crates/distributor/src/hub.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::caller::watch::LEADERLESS_STAY;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::time::Time;

use crate::cluster::environment::Environment;
use crate::cluster::flaw::Flaw;
use crate::cluster::messages::StreamMessage;
use crate::cluster::network::{SimulatedStreamId, StreamSide};

/// The assigner's side of a stream.
pub(crate) const ASSIGNER_SIDE: StreamSide = 1;

/// The subscribers of a node.
#[derive(Debug, Default)]
pub(crate) struct SimulatedHub {
    /// The generation that each task or clerk has.
    subscribers: BTreeMap<SimulatedStreamId, Option<Generation>>,
    /// The streams of clerks. A stream that began while this node had no leader has a deadline.
    watches: BTreeMap<SimulatedStreamId, Option<Time>>,
}

impl SimulatedHub {
    /// Accepts the watch of a clerk. The caller subscribes it.
    pub(crate) fn accept_watch(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        is_leaderless: bool,
    ) {
        self.watches.insert(id, is_leaderless.then(|| env.clock() + LEADERLESS_STAY));
        if is_leaderless {
            env.send(id, ASSIGNER_SIDE, StreamMessage::Leaderless);
        }
        env.send(id, ASSIGNER_SIDE, StreamMessage::Opened);
    }

    /// Sends a stream the full assignment unless it has the newest, and all changes from there.
    pub(crate) fn subscribe(
        &mut self,
        env: &mut Environment,
        id: SimulatedStreamId,
        mut known: Option<Generation>,
        newest: Option<&Arc<Assignment>>,
    ) {
        if let Some(newest) = newest
            && known.replace(newest.generation) != Some(newest.generation)
        {
            env.send(id, ASSIGNER_SIDE, StreamMessage::Full(Arc::clone(newest)));
        }
        self.subscribers.insert(id, known);
    }

    /// Forgets a stream.
    pub(crate) fn remove(&mut self, id: SimulatedStreamId) {
        self.subscribers.remove(&id);
        self.watches.remove(&id);
    }

    /// Sends a new assignment to all subscribers.
    pub(crate) fn publish(
        &mut self,
        env: &mut Environment,
        newest: &Arc<Assignment>,
        delta: Option<Delta>,
    ) {
        let delta = delta.map(Arc::new);
        // The flaw `DeltaOverGap`: leave a change out here, and make the next delta fit.
        if env.flaw == Some(Flaw::DeltaOverGap) && newest.generation.number % 50 == 20 {
            return;
        }
        for (id, known) in &mut self.subscribers {
            let message = match (&delta, known.replace(newest.generation)) {
                (Some(delta), Some(from)) if from == delta.from => {
                    StreamMessage::Delta(Arc::clone(delta))
                }
                (Some(delta), Some(from)) if env.flaw == Some(Flaw::DeltaOverGap) => {
                    StreamMessage::Delta(Arc::new(Delta { from, ..Delta::clone(delta) }))
                }
                _ => StreamMessage::Full(Arc::clone(newest)),
            };
            env.send(*id, ASSIGNER_SIDE, message);
        }
    }

    /// Ends the watches that have to look for a node with a leader.
    pub(crate) fn send_watchers_away(&mut self, env: &mut Environment, is_leaderless: bool) {
        let now = env.clock();
        let is_due = |_: &_, end: &mut Option<Time>| end.map_or(is_leaderless, |end| end <= now);
        for (id, _) in self.watches.extract_if(.., is_due) {
            self.subscribers.remove(&id);
            env.send(id, ASSIGNER_SIDE, StreamMessage::Leaderless);
            env.close(id, ASSIGNER_SIDE);
        }
    }
}
