//! The sessions of tasks on this node. Each session has one connection, the newest.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::SessionId;
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The sessions that are connected to this node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Sessions(Arc<Mutex<SessionTable>>);

/// The newest connection of each session.
type SessionTable = BTreeMap<(JobName, SessionId), Arc<ConnectionSignals>>;

/// Tells the connection of a session what has happened.
#[derive(Debug, Default)]
pub struct ConnectionSignals {
    /// The node that relays the connection.
    pub relay: Option<NodeId>,
    /// The version of Mandoline in the task, or empty.
    version: String,
    /// Cancelled when another connection takes the session.
    pub replaced: CancellationToken,
    /// Notified when the task needs a message: its last slice is gone, the spec of its job has
    /// changed, or it has a new grant.
    pub refresh: Notify,
    /// The newest grant that the task has not been sent yet.
    pending_grant: Mutex<Option<Grant>>,
}

/// The leader's answer to an owner's renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The number of the renewal.
    pub request: u64,
    /// The newest generation that the leader has applied.
    pub generation: Generation,
}

/// One connection of a session, from attaching to its end.
#[derive(Debug)]
pub struct SessionAttachment {
    sessions: Sessions,
    key: (JobName, SessionId),
    /// The signals to this connection.
    pub signals: Arc<ConnectionSignals>,
}

impl Sessions {
    /// Registers a new connection of a session, and ends the session's previous connection.
    pub fn attach(
        &self,
        job: &JobName,
        session: SessionId,
        relay: Option<NodeId>,
        version: &str,
    ) -> SessionAttachment {
        let key = (job.clone(), session);
        // Terminals show this text.
        let version = version.chars().filter(char::is_ascii_graphic).take(VERSION_MAX).collect();
        let signals =
            Arc::new(ConnectionSignals { relay, version, ..ConnectionSignals::default() });
        if let Some(before) = self.lock().insert(key.clone(), Arc::clone(&signals)) {
            before.replaced.cancel();
        }
        SessionAttachment { sessions: self.clone(), key, signals }
    }

    /// Makes a session read the state again, if it is connected to this node.
    pub fn refresh_session(&self, job: &JobName, session: SessionId) {
        if let Some(signals) = self.lock().get(&(job.clone(), session)) {
            signals.refresh.notify_one();
        }
    }

    /// Hands a grant to a session, if it is connected to this node. A newer grant replaces an older
    /// one.
    pub fn grant(&self, job: &JobName, session: SessionId, grant: Grant) {
        if let Some(signals) = self.lock().get(&(job.clone(), session)) {
            *lock(&signals.pending_grant) = Some(grant);
            signals.refresh.notify_one();
        }
    }

    /// Makes all sessions of a job on this node read the state again.
    pub fn refresh_job(&self, job: &JobName) {
        let all = (job.clone(), SessionId(0))..=(job.clone(), SessionId(u64::MAX));
        self.lock().range(all).for_each(|(_, signals)| signals.refresh.notify_one());
    }

    /// Returns the version of Mandoline in a session's task, if the task is connected to this node.
    pub fn version(&self, job: &JobName, session: SessionId) -> Option<String> {
        self.lock().get(&(job.clone(), session)).map(|signals| signals.version.clone())
    }

    /// Returns the sessions that other nodes relay, each with its relay.
    pub fn relayed(&self) -> Vec<(JobName, SessionId, NodeId)> {
        let open = self.lock();
        let relayed = open.iter().filter_map(|((job, session), signals)| {
            signals.relay.map(|relay| (job.clone(), *session, relay))
        });
        relayed.collect()
    }

    /// Counts the connections.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> MutexGuard<'_, SessionTable> {
        lock(&self.0)
    }
}

impl ConnectionSignals {
    /// Takes the newest grant, unless it was taken before.
    pub fn take_grant(&self) -> Option<Grant> {
        lock(&self.pending_grant).take()
    }
}

impl SessionAttachment {
    /// Ends the connection. If it is still the newest of its session, `if_newest` runs before
    /// another connection can take the session. So the loop receives the event of `if_newest`
    /// before any event of the next connection.
    pub fn detach(self, if_newest: impl FnOnce()) {
        self.remove_if_newest(if_newest);
    }

    fn remove_if_newest(&self, then: impl FnOnce()) {
        let mut open = self.sessions.lock();
        if open.get(&self.key).is_some_and(|newest| Arc::ptr_eq(newest, &self.signals)) {
            open.remove(&self.key);
            then();
        }
    }
}

impl Drop for SessionAttachment {
    fn drop(&mut self) {
        self.remove_if_newest(|| ());
    }
}

/// Enough characters for a version with a suffix.
const VERSION_MAX: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_connection_replaces_the_first() {
        let sessions = Sessions::default();
        let job = "kv".parse().unwrap();
        let first = sessions.attach(&job, SessionId(1), None, "");
        let second = sessions.attach(&job, SessionId(1), None, "0.2.0\n");
        assert_eq!(sessions.version(&job, SessionId(1)).as_deref(), Some("0.2.0"));
        assert!(first.signals.replaced.is_cancelled() && !second.signals.replaced.is_cancelled());
        first.detach(|| panic!("the session is the second's"));
        assert_eq!(sessions.count(), 1);
        let mut was_called = false;
        second.detach(|| was_called = true);
        assert_eq!((sessions.count(), was_called), (0, true));
    }
}
