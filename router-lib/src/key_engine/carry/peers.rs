//! The two tasks of a move, as the assignment shows them, and how they reach each other.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::abilities::PeerTransport;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, PullKey, SessionId, Task};
use mandoline_core::model::user_error::chain;
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use mandoline_proto::task_secret::{PullKeyPair, TaskSecret};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::key_engine::status::TaskStatus;
use crate::transfer::Party;

/// How long a connection takes new batches. That is enough for hundreds of them, and the next one
/// then has the current certificates.
const REUSE_FOR: Duration = Duration::from_secs(30);

/// This task among the others.
pub(super) struct Peers {
    pub(super) job: JobName,
    status: Arc<TaskStatus>,
    secret: TaskSecret,
    /// The key of this process. It stays the same in all its sessions.
    pub(super) pull_key: PullKey,
    connector: Connector,
    /// The connection to each peer, with the time at which it was made.
    connections: Mutex<BTreeMap<SessionId, (Channel, Instant)>>,
}

/// The hand-off of a key.
pub(super) struct Move {
    pub(super) id: HandOffId,
    pub(super) from: Arc<Task>,
    pub(super) to: Arc<Task>,
}

impl Peers {
    pub(super) fn new(job: JobName, status: Arc<TaskStatus>, connector: Connector) -> Self {
        let secret = TaskSecret::random();
        let pull_key = secret.pull_key_pair().public();
        Self { job, status, secret, pull_key, connector, connections: Mutex::default() }
    }

    /// Returns the newest assignment, unless the task is not registered.
    pub(super) fn assignment(&self) -> Option<Arc<Assignment>> {
        Some(self.status.slicelet()?.assignment())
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

    /// Returns the connection that all offers and pulls for a task share. A TLS handshake costs
    /// more than the rest of a small batch. It connects at its first call, and again if it breaks.
    pub(super) fn connection(&self, task: &Task) -> Result<Channel, String> {
        match lock(&self.connections).entry(task.session) {
            Entry::Occupied(known) => Ok(known.get().0.clone()),
            Entry::Vacant(free) => {
                let endpoint = self.connector_for(task).endpoint(peer_address(task));
                let channel = endpoint.map_err(|error| chain(&error))?.connect_lazy();
                free.insert((channel.clone(), Instant::now()));
                Ok(channel)
            }
        }
    }

    /// Lets the next batch open a new connection, because this one may be the cause of a failure.
    pub(super) fn retire_connection(&self, task: &Task) {
        lock(&self.connections).remove(&task.session);
    }

    /// Does the same with old connections. Each closes when its last call has ended.
    pub(super) fn retire_old_connections(&self) {
        lock(&self.connections).retain(|_, (_, made)| made.elapsed() < REUSE_FOR);
    }

    /// Returns the connector for another task, which says whether it uses TLS.
    pub(super) fn connector_for(&self, task: &Task) -> Connector {
        match task.info.abilities.state.transport() {
            Some(PeerTransport::Tls) => self.connector.clone(),
            _ => self.connector.plain(),
        }
    }
}

/// Returns where a task takes offers and pulls. A gate does so at its port for requests. In a
/// program that links the library, that port is the application's, so the slicelet's port serves.
pub(super) fn peer_address(task: &Task) -> &Address {
    task.info.watch.as_ref().filter(|_| !task.info.abilities.is_gate).unwrap_or(&task.info.address)
}

/// Returns a task as a side of a transfer.
pub(super) const fn party(task: &Task) -> Party {
    Party { session: task.session, incarnation: task.info.incarnation }
}
