//! The leader's end of the lease: which renewals to grant, and when each lease is certainly over.
//!
//! A leader may have been deposed without knowing it, so it asks a quorum to confirm its leadership
//! before it grants anything. One confirmation serves all renewals that arrived before it began,
//! and only one is in progress at a time. So the number of quorum rounds does not grow with the
//! number of tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::name::JobName;
use crate::model::task::SessionId;
use crate::model::time::Time;
use crate::owner::lease::Margin;

/// A renewal that waits for a confirmation of leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The job.
    pub job: JobName,
    /// The session.
    pub session: SessionId,
    /// The number of the renewal.
    pub request: u64,
}

/// The leader's end of the lease: it knows when each session's lease is certainly over.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    margin: Margin,
    leases: BTreeMap<SessionId, Lease>,
    /// Renewals that arrived after the current confirmation began, and so wait for the next one.
    waiting: Vec<Renewal>,
    /// The renewals of the confirmation in progress. `None` if there is no such confirmation.
    confirming: Option<Vec<Renewal>>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    length: Duration,
    /// When the last renewal arrived that may have been granted.
    renewed: Time,
    /// Whether the end of the session was proposed. It is granted nothing after that, whatever
    /// happens to the proposal.
    is_denied: bool,
}

impl LeaseTable {
    /// Creates an empty table.
    pub const fn new(margin: Margin) -> Self {
        Self { margin, leases: BTreeMap::new(), waiting: Vec::new(), confirming: None }
    }

    /// Adds a session as if it had just renewed its lease, because the previous leader may have
    /// granted it a renewal just now.
    pub fn admit(&mut self, now: Time, session: SessionId, length: Duration) {
        self.leases.entry(session).or_insert(Lease { length, renewed: now, is_denied: false });
    }

    /// Removes a session that has ended.
    pub fn forget(&mut self, session: SessionId) {
        self.leases.remove(&session);
    }

    /// Queues a renewal, unless the session is unknown or being ended. Returns true if the caller
    /// must start a confirmation of leadership.
    pub fn request(&mut self, now: Time, renewal: Renewal) -> bool {
        let Some(lease) = self.leases.get_mut(&renewal.session).filter(|lease| !lease.is_denied)
        else {
            return false;
        };

        // The lease counts from the arrival, before we know whether the renewal will be granted. If
        // it is not granted, the leader only waits longer than necessary, which is safe.
        lease.renewed = now;

        // A newer renewal extends the lease further, so it replaces one that is still waiting.
        self.waiting.retain(|other| other.session != renewal.session);
        self.waiting.push(renewal);
        self.begin_confirmation()
    }

    /// Takes the result of a confirmation. Returns the renewals to grant, and true if another
    /// confirmation must begin.
    pub fn confirmed(&mut self, is_leader: bool) -> (Vec<Renewal>, bool) {
        let mut granted = self.confirming.take().unwrap_or_default();
        // The leader may have decided to end a session while the confirmation was in progress.
        granted.retain(|renewal| {
            is_leader && self.leases.get(&renewal.session).is_some_and(|lease| !lease.is_denied)
        });
        (granted, self.begin_confirmation())
    }

    /// Moves the waiting renewals into a new confirmation. Returns false if there are none, or if
    /// another confirmation is in progress. They cannot join that one, because the quorum may have
    /// responded before they arrived.
    fn begin_confirmation(&mut self) -> bool {
        if self.confirming.is_some() || self.waiting.is_empty() {
            return false;
        }
        self.confirming = Some(std::mem::take(&mut self.waiting));
        true
    }

    /// Returns true if a session's lease is certainly over. An unknown session has none.
    pub fn is_over(&self, now: Time, session: SessionId) -> bool {
        self.over_at(session).is_none_or(|over| over <= now)
    }

    /// Returns when a session's lease is over, unless it is renewed.
    pub fn over_at(&self, session: SessionId) -> Option<Time> {
        let lease = self.leases.get(&session)?;
        Some(lease.renewed + self.margin.leader_lease(lease.length))
    }

    /// Returns true if a session is denied renewals.
    pub fn is_denied(&self, session: SessionId) -> bool {
        self.leases.get(&session).is_some_and(|lease| lease.is_denied)
    }

    /// Denies all further renewals of a session. Call this before proposing the end of the session:
    /// a grant between the proposal and its commit would let the task serve slices that are about
    /// to get another owner.
    pub fn deny(&mut self, session: SessionId) {
        if let Some(lease) = self.leases.get_mut(&session) {
            lease.is_denied = true;
        }
    }
}
