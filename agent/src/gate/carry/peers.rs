//! The two gates of a move, as the assignment shows them, and how they reach each other.

use std::sync::Arc;

use mandoline::transfer::Party;
use mandoline::{Generation, HandOffId, SliceKey};
use mandoline_core::assignment::Assignment;
use mandoline_core::consent::CARRY;
use mandoline_core::name::JobName;
use mandoline_core::task::{PullKey, Task};
use mandoline_distributor::connect::Connector;
use mandoline_proto::task_secret::{PullKeyPair, TaskSecret};

use crate::gate::state::GateState;

/// The values of the label [`CARRY`].
pub(super) const TLS: &str = "tls";
pub(super) const PLAIN: &str = "plain";

/// This gate among the others.
pub(super) struct Peers {
    pub(super) job: JobName,
    state: Arc<GateState>,
    secret: TaskSecret,
    /// The key of this process. It stays the same in all its sessions.
    pub(super) pull_key: PullKey,
    connector: Connector,
}

/// The hand-off of a key.
pub(super) struct Move {
    pub(super) id: HandOffId,
    pub(super) from: Arc<Task>,
    pub(super) to: Arc<Task>,
}

impl Peers {
    pub(super) fn new(job: &JobName, state: Arc<GateState>, connector: Connector) -> Self {
        let secret = TaskSecret::random();
        let pull_key = secret.pull_key_pair().public();
        Self { job: job.clone(), state, secret, pull_key, connector }
    }

    /// Returns the newest assignment, unless the task is not registered.
    pub(super) fn assignment(&self) -> Option<Arc<Assignment>> {
        Some(self.state.slicelet()?.assignment())
    }

    /// Returns the hand-off of a key, if it has one.
    pub(super) fn move_of(&self, key: SliceKey) -> Option<Move> {
        let assignment = self.assignment()?;
        let transit = assignment.get(key).1.transit.as_deref()?;
        let task = |session| assignment.tasks.get(&session).cloned();
        Some(Move { id: transit.id, from: task(transit.from?)?, to: task(transit.to)? })
    }

    /// Returns true if a key is still in the hand-off that `began` then.
    pub(super) fn is_moving(&self, key: SliceKey, began: Generation) -> bool {
        self.move_of(key).is_some_and(|it| it.id.began == began)
    }

    pub(super) fn is_me(&self, task: &Task) -> bool {
        task.info.pull_key == Some(self.pull_key)
    }

    pub(super) fn key_pair(&self) -> PullKeyPair {
        self.secret.pull_key_pair()
    }

    /// Returns the connector for another gate. Memory travels as that gate's requests do.
    pub(super) fn connector_for(&self, task: &Task) -> Connector {
        match task.info.labels.get(CARRY).map(String::as_str) {
            Some(TLS) => self.connector.clone(),
            _ => self.connector.plain(),
        }
    }
}

/// Returns a task as a side of a transfer.
pub(super) const fn party(task: &Task) -> Party {
    Party { session: task.session, incarnation: task.info.incarnation }
}
