//! The streams of a simulated task: the counterpart of the sockets in `router-lib`.

use std::collections::BTreeMap;

use mandoline_core::model::task::Address;
use mandoline_core::model::time::Time;
use mandoline_core::session::{NewStream, SessionEvent, StreamEvent, StreamId, TaskMessage};

use crate::cluster::environment::Environment;
use crate::cluster::messages::{StreamMessage, machine_at};
use crate::cluster::network::{SimulatedStreamId, StreamSide};

/// The task's side of a stream.
const TASK_SIDE: StreamSide = 0;

/// The open streams of a task.
#[derive(Debug, Default)]
pub(crate) struct TaskStreams {
    open: BTreeMap<SimulatedStreamId, (StreamId, Address)>,
    /// The stream that has the session.
    connection: Option<SimulatedStreamId>,
    /// The stream that waits for its first answer, and the end of that wait.
    attempt: Option<(SimulatedStreamId, Time)>,
}

impl TaskStreams {
    /// Opens a stream to the first assigner that accepts a connection.
    pub(crate) fn open(&mut self, env: &mut Environment, new: NewStream) {
        let NewStream { stream, attempt, opening, timeout } = new;
        let assigners = &attempt.assigners;
        let to = assigners.iter().find(|to| env.connects(machine_at(to))).unwrap_or(&assigners[0]);
        let first = match attempt.unreached_leader {
            Some(leader) => StreamMessage::Unreached(leader, Box::new(opening)),
            None => StreamMessage::Opening(Box::new(opening)),
        };
        let id = env.open(machine_at(to));
        env.send(id, TASK_SIDE, first);
        self.open.insert(id, (stream, to.clone()));
        self.attempt = Some((id, env.clock() + timeout));
    }

    /// Makes the attempt the connection.
    pub(crate) fn attached(&mut self) {
        self.connection = self.attempt.take().map(|(id, _)| id);
    }

    /// Sends a message, if the session is attached.
    pub(crate) fn send(&self, env: &mut Environment, message: TaskMessage) {
        if let Some(id) = self.connection {
            env.send(id, TASK_SIDE, StreamMessage::Task(message));
        }
    }

    /// Closes the streams that `should_close` selects.
    pub(crate) fn close(&mut self, env: &mut Environment, should_close: impl Fn(StreamId) -> bool) {
        for (id, _) in self.open.extract_if(.., |_, (stream, _)| should_close(*stream)) {
            self.connection.take_if(|connection| *connection == id);
            self.attempt.take_if(|(attempt, _)| *attempt == id);
            env.close(id, TASK_SIDE);
        }
    }

    /// Returns the event for a message, or for the end of a stream.
    pub(crate) fn receive(
        &self,
        id: SimulatedStreamId,
        message: Option<StreamMessage>,
    ) -> Option<SessionEvent> {
        let (stream, assigner) = self.open.get(&id)?;
        let event = match message {
            Some(StreamMessage::Leader(message)) => StreamEvent::Message(message),
            Some(StreamMessage::Full(assignment)) => StreamEvent::Full(assignment),
            Some(StreamMessage::Delta(delta)) => StreamEvent::Delta(delta),
            Some(message) => unreachable!("no assigner sends a task {message:?}"),
            None => StreamEvent::Broke(String::new()),
        };
        Some(SessionEvent::Stream(*stream, assigner.clone(), event))
    }

    /// Returns the event for an attempt whose time is over.
    pub(crate) fn timed_out(&self, now: Time) -> Option<SessionEvent> {
        let (id, _) = self.attempt.filter(|(_, until)| *until <= now)?;
        self.receive(id, None)
    }

    /// Returns the end of the wait for the attempt.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.attempt.map(|(_, until)| until)
    }
}
