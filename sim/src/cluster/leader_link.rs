//! The connection of a task to the leading assigner, with heartbeats. The task looks for the leader
//! or a relay with the product's dialer, also beside a connection that it doubts.

use std::time::Duration;

use mandoline_core::command::NodeId;
use mandoline_core::dialer::{
    Attempt, Dialer, RETURN_EVERY, RefusalCause, detour_after, hang_up_after,
};
use mandoline_core::time::Time;

use crate::cluster::environment::Environment;
use crate::cluster::messages::StreamMessage;
use crate::cluster::network::{SimulatedStreamId, StreamSide};

/// The task's side of a stream.
pub(in crate::cluster) const HERE: StreamSide = 0;
/// How long the task waits for an assigner to answer.
const DIAL_PATIENCE: Duration = Duration::from_secs(2);

/// A task's connection to the leader.
#[derive(Debug)]
pub(crate) struct LeaderLink {
    dialer: Dialer<usize>,
    connection: Option<Connection>,
    attempt: Option<OpenAttempt>,
    /// The earliest time for the next attempt.
    paused_until: Time,
    next_heartbeat: Time,
    has_ended: bool,
}

/// A stream with the attached session.
#[derive(Clone, Copy, Debug)]
struct Connection {
    stream: SimulatedStreamId,
    to: usize,
    /// The last answer, and whether a heartbeat was sent since.
    heard: Time,
    is_waiting: bool,
    /// Whether a heartbeat is overdue, and the task looks for another way.
    is_doubted: bool,
    /// When to try the leader itself again, if a node relays.
    return_at: Option<Time>,
}

/// A stream that waits for its first answer.
#[derive(Clone, Copy, Debug)]
struct OpenAttempt {
    stream: SimulatedStreamId,
    to: usize,
    until: Time,
}

impl LeaderLink {
    /// Makes the link of a new process, for this number of assigners.
    pub(crate) fn new(assigners: usize, seed: u64) -> Self {
        Self {
            dialer: Dialer::new((0..assigners).collect(), seed),
            connection: None,
            attempt: None,
            paused_until: Time::ZERO,
            next_heartbeat: Time::ZERO,
            has_ended: false,
        }
    }

    /// Ends the link for good.
    pub(crate) fn end(&mut self, ground: &mut Environment) {
        self.hang_up(ground);
        self.has_ended = true;
    }

    /// Returns true if the link has ended for good.
    pub(crate) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the assigner of a stream, if the stream is open.
    fn assigner_of(&self, stream: SimulatedStreamId) -> Option<usize> {
        let connection = self.connection.map(|it| (it.stream, it.to));
        let streams = connection.into_iter().chain(self.attempt.map(|it| (it.stream, it.to)));
        streams.filter(|(open, _)| *open == stream).map(|(_, to)| to).next()
    }

    /// Returns true if a stream is open.
    pub(crate) fn is_open(&self, stream: SimulatedStreamId) -> bool {
        self.assigner_of(stream).is_some()
    }

    /// Returns true if a stream is an attempt beside the connection.
    pub(crate) fn is_second(&self, stream: SimulatedStreamId) -> bool {
        self.connection.is_some_and(|connection| connection.stream != stream)
    }

    /// Opens a stream with this first message, if the task needs one.
    pub(crate) fn search(
        &mut self,
        ground: &mut Environment,
        first: impl FnOnce() -> StreamMessage,
    ) {
        let now = ground.clock();
        if let Some(late) = self.attempt.filter(|attempt| attempt.until <= now) {
            self.broke(ground, late.stream);
        }
        if self.has_ended || self.attempt.is_some() || now < self.paused_until {
            return;
        }
        let Some(Attempt { assigners, unreached_leader }) = self.next_attempt(now) else { return };
        let to = assigners.iter().copied().find(|to| ground.connects(*to)).unwrap_or(assigners[0]);
        let first = match unreached_leader {
            Some(NodeId(leader)) => StreamMessage::Unreached(leader as usize, Box::new(first())),
            None => first(),
        };
        let stream = ground.open(to);
        ground.send(stream, HERE, first);
        self.attempt = Some(OpenAttempt { stream, to, until: now + DIAL_PATIENCE });
    }

    fn next_attempt(&mut self, now: Time) -> Option<Attempt<usize>> {
        if let Some(connection) = self.connection.as_mut().filter(|it| !it.is_doubted) {
            let return_at = connection.return_at.as_mut().filter(|at| **at <= now)?;
            *return_at = now + RETURN_EVERY;
            return self.dialer.return_attempt();
        }
        self.dialer.next_attempt().inspect_err(|pause| self.paused_until = now + *pause).ok()
    }

    /// Closes all streams.
    pub(crate) fn hang_up(&mut self, ground: &mut Environment) {
        let connection = self.connection.take();
        let attempt = self.attempt.take();
        let streams = connection.map(|it| it.stream).into_iter().chain(attempt.map(|it| it.stream));
        streams.for_each(|stream| ground.close(stream, HERE));
    }

    fn close(&mut self, ground: &mut Environment, stream: SimulatedStreamId) {
        self.connection.take_if(|connection| connection.stream == stream);
        self.attempt.take_if(|attempt| attempt.stream == stream);
        ground.close(stream, HERE);
    }

    /// Notes that a stream broke. If its assigner had taken the session on, the next stream goes
    /// there again.
    pub(crate) fn broke(&mut self, ground: &mut Environment, stream: SimulatedStreamId) {
        let Some(to) = self.assigner_of(stream) else { return };
        match self.connection.is_some_and(|connection| connection.stream == stream) {
            true => self.dialer.broken(to),
            false => self.dialer.unreached(to),
        }
        self.close(ground, stream);
    }

    /// Notes that an assigner does not lead, and the leader that it names.
    pub(crate) fn redirected(
        &mut self,
        ground: &mut Environment,
        stream: SimulatedStreamId,
        to: Option<usize>,
    ) {
        if let Some(leader) = to {
            self.dialer.redirected(NodeId(leader as u64), leader);
        }
        self.close(ground, stream);
    }

    /// Notes that the leader refused the task.
    pub(crate) fn refused(
        &mut self,
        ground: &mut Environment,
        stream: SimulatedStreamId,
        why: RefusalCause,
    ) {
        if let Some(by) = self.assigner_of(stream) {
            self.dialer.refused(&by, why);
        }
        self.close(ground, stream);
    }

    /// Notes that the session has ended. The same assigner gets the next registration.
    pub(crate) fn session_ended(&mut self, ground: &mut Environment, stream: SimulatedStreamId) {
        if let Some(by) = self.assigner_of(stream) {
            self.dialer.broken(by);
        }
        self.hang_up(ground);
    }

    /// Notes that the attempt has attached the session. The first heartbeat is due at once.
    pub(crate) fn attached(&mut self, ground: &mut Environment, is_relayed: bool) {
        let Some(OpenAttempt { stream, to, .. }) = self.attempt.take() else { return };
        self.hang_up(ground);
        if !is_relayed {
            self.dialer.reached(Some(NodeId(to as u64)), to);
        }
        self.dialer.attached(ground.heartbeat);
        let now = ground.clock();
        let return_at = is_relayed.then_some(now + RETURN_EVERY);
        let is_waiting = false;
        let is_doubted = false;
        self.connection =
            Some(Connection { stream, to, heard: now, is_waiting, is_doubted, return_at });
        self.next_heartbeat = now;
    }

    /// Returns true if the session is attached.
    pub(crate) const fn is_attached(&self) -> bool {
        self.connection.is_some()
    }

    /// Sends a message, if the session is attached.
    pub(crate) fn say(&self, ground: &mut Environment, say: StreamMessage) {
        if let Some(connection) = &self.connection {
            ground.send(connection.stream, HERE, say);
        }
    }

    /// Sends a heartbeat, and waits for an answer.
    pub(crate) fn say_heartbeat(&mut self, ground: &mut Environment, request: u64) {
        self.say(ground, StreamMessage::Heartbeat(request));
        if let Some(connection) = &mut self.connection {
            connection.is_waiting = true;
        }
    }

    /// Notes a grant.
    pub(crate) const fn answered(&mut self, now: Time, is_newest: bool) {
        if let Some(connection) = &mut self.connection {
            connection.heard = now;
            connection.is_waiting = !is_newest;
        }
    }

    /// Returns true if a heartbeat is due, and schedules the next one. If the last ones have no
    /// answer, it doubts the connection or closes it.
    pub(crate) fn take_heartbeat(&mut self, ground: &mut Environment) -> bool {
        let now = ground.clock();
        let every = ground.heartbeat;
        let Some(connection) = self.connection.as_mut().filter(|_| self.next_heartbeat <= now)
        else {
            return false;
        };
        self.next_heartbeat = now + every;
        let silence =
            if connection.is_waiting { now.since(connection.heard) } else { Duration::ZERO };
        let was_doubted =
            std::mem::replace(&mut connection.is_doubted, silence > detour_after(every));
        let Connection { stream, to, is_doubted, .. } = *connection;
        if is_doubted && !was_doubted {
            self.dialer.silent(&to);
            if let Some(attempt) = self.attempt {
                self.close(ground, attempt.stream);
            }
        }
        if silence > hang_up_after(every) {
            self.close(ground, stream);
        }
        self.is_attached()
    }

    /// Returns the time of the next check. `report` is when the next report is due.
    pub(crate) fn deadline(&self, report: Time) -> Option<Time> {
        let attached = self.connection.map(|_| self.next_heartbeat.min(report));
        let search = match self.attempt {
            Some(attempt) => Some(attempt.until),
            None => attached.is_none().then_some(self.paused_until),
        };
        attached.into_iter().chain(search).min().filter(|_| !self.has_ended)
    }
}
