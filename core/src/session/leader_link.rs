//! A task's streams to the leader, and the time of its next heartbeat.
//!
//! The *connection* is the stream that has the session. An *attempt* is a stream that waits for its
//! first answer. An attempt may run beside the connection, by another way: the connection stays
//! until that attempt has the session.

use std::time::Duration;

use crate::caller::dialer::{
    Attempt, Dialer, RETURN_EVERY, RefusalCause, detour_after, hang_up_after,
};
use crate::model::node_id::NodeId;
use crate::model::task::Address;
use crate::model::time::Time;
use crate::session::heartbeats::Heartbeats;
use crate::session::messages::{FIRST_HEARTBEAT, SessionSettings};
use crate::session::task_event::{SessionAction, StreamId};

type Actions = Vec<SessionAction>;

/// A task's link to the leader.
#[derive(Clone, Debug)]
pub(super) struct LeaderLink {
    dialer: Dialer<Address>,
    connection: Option<Connection>,
    attempt: Option<StreamId>,
    last_stream: StreamId,
    /// The end of the pause before the next attempt.
    paused_until: Option<Time>,
    pub(super) heartbeat: Duration,
    next_heartbeat: Time,
}

#[derive(Clone, Debug)]
struct Connection {
    stream: StreamId,
    /// The leader, or the node that relays to it.
    assigner: Address,
    heartbeats: Heartbeats,
    /// Whether a heartbeat is overdue, so that the task looks for another way.
    needs_detour: bool,
    /// When to try the leader itself again, if a node relays this connection.
    return_at: Option<Time>,
}

/// What an open stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamRole {
    Connection,
    /// An attempt of a task without a connection.
    Attempt,
    /// An attempt beside the connection.
    Detour,
}

impl LeaderLink {
    /// Creates a link without streams. Its first tick is due at once.
    pub(super) fn new(assigners: Vec<Address>, seed: u64) -> Self {
        Self {
            dialer: Dialer::new(assigners, seed),
            connection: None,
            attempt: None,
            last_stream: StreamId(0),
            paused_until: None,
            heartbeat: FIRST_HEARTBEAT,
            next_heartbeat: Time::ZERO,
        }
    }

    /// Returns the assigner at the other end of the connection.
    pub(super) fn assigner(&self) -> Option<&Address> {
        self.connection.as_ref().map(|connection| &connection.assigner)
    }

    /// Returns `None` for a closed stream.
    pub(super) fn role_of(&self, stream: StreamId) -> Option<StreamRole> {
        match &self.connection {
            Some(connection) if connection.stream == stream => Some(StreamRole::Connection),
            Some(_) => (self.attempt == Some(stream)).then_some(StreamRole::Detour),
            None => (self.attempt == Some(stream)).then_some(StreamRole::Attempt),
        }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(super) fn deadline(&self) -> Time {
        self.paused_until.map_or(self.next_heartbeat, |until| until.min(self.next_heartbeat))
    }

    // --- Attempts.

    /// Returns true if an attempt may begin.
    pub(super) fn may_dial(&mut self, now: Time) -> bool {
        self.paused_until.take_if(|until| *until <= now);
        self.attempt.is_none() && self.paused_until.is_none()
    }

    /// Begins an attempt if the task needs one. Pauses after a round of the assigners.
    pub(super) fn dial(&mut self, now: Time) -> Option<(StreamId, Attempt<Address>)> {
        let attempt = match self.connection.as_mut().filter(|connection| !connection.needs_detour) {
            Some(Connection { return_at, .. }) => {
                if return_at.is_none_or(|at| now < at) {
                    return None;
                }
                *return_at = Some(now + RETURN_EVERY);
                self.dialer.return_attempt()?
            }
            None => match self.dialer.next_attempt() {
                Ok(attempt) => attempt,
                Err(pause) => {
                    self.paused_until = Some(now + pause);
                    return None;
                }
            },
        };
        self.last_stream.0 += 1;
        self.attempt = Some(self.last_stream);
        Some((self.last_stream, attempt))
    }

    /// Makes the attempt the connection. `last_heartbeat` is the number of the last one so far.
    pub(super) fn attached(
        &mut self,
        now: Time,
        assigner: Address,
        settings: &SessionSettings,
        last_heartbeat: u64,
        out: &mut Actions,
    ) {
        let stream = self.attempt.take().expect("only an attempt gets a session");
        self.hang_up(out);
        if settings.relay.is_none() {
            self.dialer.reached(settings.leader, assigner.clone());
        }
        let heartbeats = Heartbeats::new(last_heartbeat, now);
        let return_at = settings.relay.map(|_| now + RETURN_EVERY);
        self.connection =
            Some(Connection { stream, assigner, heartbeats, needs_detour: false, return_at });
        self.set_heartbeat(now, settings.heartbeat);
        if settings.lease.is_some() {
            // An owner serves nothing before its first grant.
            self.next_heartbeat = now;
        }
    }

    /// Closes a broken stream. If it was the connection, its assigner is asked again at once.
    pub(super) fn broke(&mut self, role: StreamRole, assigner: Address, out: &mut Actions) {
        if role == StreamRole::Connection {
            self.dialer.broken(assigner);
            self.close_connection(out);
        } else {
            self.dialer.unreached(assigner);
            self.close_attempt(out);
        }
    }

    pub(super) fn redirected(&mut self, leader: Option<(NodeId, Address)>) {
        if let Some((leader, address)) = leader {
            self.dialer.redirected(leader, address);
        }
    }

    pub(super) fn refused(&mut self, by: &Address, cause: RefusalCause) {
        self.dialer.refused(by, cause);
    }

    /// Makes the next attempt go to this assigner.
    pub(super) fn ask_next(&mut self, assigner: Address) {
        self.dialer.broken(assigner);
    }

    /// Closes all streams.
    pub(super) fn hang_up(&mut self, out: &mut Actions) {
        self.close_connection(out);
        self.close_attempt(out);
    }

    pub(super) fn close_attempt(&mut self, out: &mut Actions) {
        out.extend(self.attempt.take().map(SessionAction::Close));
    }

    fn close_connection(&mut self, out: &mut Actions) {
        out.extend(self.connection.take().map(|closed| SessionAction::Close(closed.stream)));
        self.paused_until = None;
    }

    // --- Heartbeats.

    /// Takes the time between heartbeats from the job's spec.
    pub(super) fn set_heartbeat(&mut self, now: Time, heartbeat: Duration) {
        self.heartbeat = heartbeat;
        self.next_heartbeat = now + heartbeat;
        self.dialer.attached(heartbeat);
    }

    /// Returns true if a heartbeat is due, and sets the time of the next one.
    pub(super) fn take_due_heartbeat(&mut self, now: Time) -> bool {
        let is_due = self.next_heartbeat <= now;
        if is_due {
            self.next_heartbeat = now + self.heartbeat;
        }
        is_due
    }

    /// Looks for a detour if a heartbeat is overdue, and closes the connection one heartbeat later.
    /// Returns true if it has closed the connection.
    pub(super) fn close_if_silent(&mut self, now: Time, out: &mut Actions) -> bool {
        let Some(Connection { assigner, heartbeats, needs_detour, .. }) = &mut self.connection
        else {
            return false;
        };
        if heartbeats.are_unanswered(now, hang_up_after(self.heartbeat)) {
            self.dialer.silent(assigner);
            self.close_connection(out);
            return true;
        }
        let is_overdue = heartbeats.are_unanswered(now, detour_after(self.heartbeat));
        if !std::mem::replace(needs_detour, is_overdue) && is_overdue {
            self.dialer.silent(assigner);
            self.paused_until = None;
            // An attempt at the leader itself gives way to the search for a relay.
            self.close_attempt(out);
        }
        false
    }

    pub(super) fn note_heartbeat(&mut self, now: Time) {
        if let Some(connection) = &mut self.connection {
            connection.heartbeats.note_sent(now);
        }
    }

    pub(super) const fn pause_heartbeats(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.heartbeats.pause();
        }
    }

    pub(super) fn granted(&mut self, now: Time, request: u64) {
        if let Some(Connection { heartbeats, needs_detour, .. }) = &mut self.connection {
            heartbeats.granted(request, now);
            *needs_detour &= heartbeats.are_unanswered(now, detour_after(self.heartbeat));
        }
    }
}
