//! The streams to the assigners: the connection that has the session, and an attempt at a new one.
//!
//! The session's loop has a single branch for both, which asks for the next event.

use std::collections::BTreeMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream::{Stream, StreamExt};
use mandoline_access::tls_advice::describe;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::Address;
use mandoline_core::session::{
    LeaderMessage, NewStream, Refusal, RefusalCode, StreamEvent, StreamId, TaskMessage,
};
use mandoline_distributor::connect::{Connector, SourceChannel, is_access_refusal};
use mandoline_distributor::dial::{first_connection, leader_request};
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::update::{Assembler, Update};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::session::cluster_check::ClusterCheck;

/// The timeout for a connection; a dead host never answers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the last message.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// The queue of requests. It fills only if the leader does not read; then the connection is
/// dropped.
const REQUESTS_MAX: usize = 64;
/// The part of that queue that messages about hand-offs leave free, so that they never crowd out a
/// heartbeat.
const RESERVED_REQUESTS: usize = REQUESTS_MAX / 2;

/// The transport to the assigners.
#[derive(Clone)]
pub(crate) enum LeaderTransport {
    /// Over the network.
    Network(Connector),
    /// Within the process, for the test kit.
    #[cfg(feature = "testing")]
    InProcess(mpsc::Sender<InProcessSession>),
}

impl LeaderTransport {
    /// Returns the connector, if assigners are reached over the network.
    pub(crate) const fn connector(&self) -> Option<&Connector> {
        match self {
            Self::Network(connector) => Some(connector),
            #[cfg(feature = "testing")]
            Self::InProcess(_) => None,
        }
    }
}

/// A session with a leader in the same process.
#[cfg(feature = "testing")]
pub(crate) struct InProcessSession {
    pub(crate) requests: mpsc::Receiver<pb::SessionRequest>,
    pub(crate) replies: mpsc::Sender<Reply>,
}

/// The leader's replies, from either transport.
type LeaderReplies = Pin<Box<dyn Stream<Item = Result<pb::SessionReply, Status>> + Send>>;

/// An attempt in progress.
pub(super) type Dialing = Pin<Box<dyn Future<Output = LinkEvent> + Send>>;

/// The open streams.
#[derive(Default)]
pub(super) struct LeaderStreams {
    pub(super) connection: Option<LeaderConnection>,
    pub(super) attempt: Option<(StreamId, Dialing)>,
}

/// The next event of a stream.
pub(super) enum LinkEvent {
    /// The assigners have named their clusters, so this stream can be opened.
    Checked(ClusterCheck, NewStream),
    /// An attempt has its first reply.
    Opened(Box<LeaderConnection>, Option<Reply>),
    /// The connection has a reply. `None`: this version does not know it.
    Reply(StreamId, Address, Option<Reply>),
    /// A stream has broken, or its call has ended with an error.
    Failed(StreamId, Address, StreamEvent),
}

impl LeaderStreams {
    /// Waits for the next event, or forever if there is no stream. Cancel safe.
    pub(super) async fn next(&mut self) -> LinkEvent {
        let attempt = OptionFuture::from(self.attempt.as_mut().map(|(_, dialing)| dialing));
        let connection = self.connection.as_mut().map(LeaderConnection::next_event);
        tokio::select! {
            Some(dialed) = attempt => {
                self.attempt = None;
                dialed
            }
            Some(event) = OptionFuture::from(connection) => event,
            else => std::future::pending().await,
        }
    }

    /// Sends a message, if there is a connection. One about a hand-off waits until the queue has
    /// room.
    pub(super) fn send(&mut self, message: TaskMessage) {
        let Some(connection) = &mut self.connection else { return };
        match message {
            TaskMessage::Acknowledge(id) => connection.notify(NoticeKind::Acknowledge, id, message),
            TaskMessage::Answer(id, _) => connection.notify(NoticeKind::Answer, id, message),
            TaskMessage::Ready(id) => connection.notify(NoticeKind::Ready, id, message),
            TaskMessage::Resync => {
                tracing::info!("Asking for the full assignment");
                self.send_request(message.into());
            }
            message => self.send_request(message.into()),
        }
    }

    /// Sends a request, if there is a connection. A failure is the connection's next event.
    pub(super) fn send_request(&mut self, request: pb::SessionRequest) {
        if let Some(connection) = &mut self.connection
            && let Err(error) = connection.requests.try_send(request)
        {
            connection.failure = Some(format!("a message could not be sent: {error}"));
        }
    }

    /// Reads a part of an update. Returns the update once it is whole.
    pub(super) fn read_update(&mut self, part: &Bytes) -> Option<StreamEvent> {
        let assembler = &mut self.connection.as_mut()?.assembler;
        match assembler.take_bytes(part) {
            Ok(Some(Update::Full(full))) => return Some(StreamEvent::Full(Arc::new(full))),
            Ok(Some(Update::Delta(delta))) => return Some(StreamEvent::Delta(Arc::new(delta))),
            Ok(Some(Update::Unknown(job))) => {
                tracing::debug!(%job, "The leader has no assignment of the job yet");
            }
            Ok(None) => {}
            Err(error) => {
                tracing::info!(%error, "Cannot read an update of the leader");
                *assembler = Assembler::default();
                self.send(TaskMessage::Resync);
            }
        }
        None
    }

    pub(super) fn close(&mut self, stream: StreamId) {
        self.connection.take_if(|connection| connection.stream == stream);
        self.attempt.take_if(|(attempt, _)| *attempt == stream);
    }
}

/// A stream on which an assigner has answered.
pub(super) struct LeaderConnection {
    pub(super) stream: StreamId,
    /// The leader, or the node that relays to it.
    pub(super) assigner: Address,
    requests: mpsc::Sender<pb::SessionRequest>,
    replies: LeaderReplies,
    /// The parts of an assignment that has not arrived whole.
    assembler: Assembler,
    /// The notices that wait for room in the queue. A newer one replaces an older one, so there are
    /// at most three for each slice.
    notices: BTreeMap<(NoticeKind, HandOffId), TaskMessage>,
    /// Why a message could not be sent.
    failure: Option<String>,
}

/// The kind of a message about a hand-off. A task may have thousands at once, and sends those first
/// for which requests wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NoticeKind {
    Acknowledge,
    Answer,
    Ready,
}

impl LeaderConnection {
    fn new(
        stream: StreamId,
        assigner: Address,
        requests: mpsc::Sender<pb::SessionRequest>,
        replies: LeaderReplies,
    ) -> Self {
        let assembler = Assembler::default();
        let notices = BTreeMap::new();
        Self { stream, assigner, requests, replies, assembler, notices, failure: None }
    }

    fn notify(&mut self, kind: NoticeKind, id: HandOffId, notice: TaskMessage) {
        self.notices.insert((kind, id), notice);
        self.send_notices();
    }

    /// Sends the last message, and waits a moment for the leader to end the stream.
    pub(super) async fn leave(self, last: pb::SessionRequest) {
        let Self { requests, mut replies, .. } = self;
        let leave = async {
            if requests.send(last).await.is_ok() {
                drop(requests);
                while let Some(Ok(_)) = replies.next().await {}
            }
        };
        // Without the message, the leader finds the task lost.
        drop(timeout(LEAVE_TIMEOUT, leave).await);
    }

    fn send_notices(&mut self) {
        while self.requests.capacity() > RESERVED_REQUESTS
            && let Ok(permit) = self.requests.try_reserve()
            && let Some((_, message)) = self.notices.pop_first()
        {
            permit.send(message.into());
        }
    }

    /// Waits for the next event. Cancel safe.
    async fn next_event(&mut self) -> LinkEvent {
        let reply = self.next_reply().await;
        let address = self.assigner.clone();
        match reply {
            Ok(reply) => LinkEvent::Reply(self.stream, address, reply.reply),
            Err(problem) => {
                tracing::info!(%address, problem, "The session's connection broke");
                LinkEvent::Failed(self.stream, address, StreamEvent::Broke(problem))
            }
        }
    }

    /// Waits for the next reply, and sends notices meanwhile. Cancel safe.
    async fn next_reply(&mut self) -> Result<pb::SessionReply, String> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        loop {
            self.send_notices();
            let has_capacity =
                async { self.requests.reserve_many(RESERVED_REQUESTS + 1).await.is_ok() };
            tokio::select! {
                reply = self.replies.next() => {
                    return reply.ok_or(CLOSED)?.map_err(|status| describe_status(&status));
                }
                true = has_capacity, if !self.notices.is_empty() => {}
            }
        }
    }
}

/// Opens a stream with this first message, and waits for the first reply.
pub(super) fn dial(
    transport: LeaderTransport,
    new: NewStream,
    first: pb::SessionRequest,
) -> Dialing {
    let NewStream { stream, attempt, timeout, .. } = new;
    Box::pin(async move {
        let deadline = Instant::now() + timeout;
        let late = || StreamEvent::Broke(format!("no answer within {timeout:?}"));
        let connecting =
            first_connection(&attempt.assigners, |address| connect(&transport, address));
        let (assigner, channel) = match timeout_at(deadline, connecting).await {
            Ok(Ok(connected)) => connected,
            Ok(Err((assigner, failure))) => return LinkEvent::Failed(stream, assigner, failure),
            Err(_) => return LinkEvent::Failed(stream, attempt.assigners[0].clone(), late()),
        };
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        requests.try_send(first).expect("a new queue has room");
        let opened = timeout_at(deadline, open(channel, queue, attempt.unreached_leader)).await;
        match opened.unwrap_or_else(|_| Err(late())) {
            Ok((reply, replies)) => {
                let connection = LeaderConnection::new(stream, assigner, requests, replies);
                LinkEvent::Opened(Box::new(connection), reply.reply)
            }
            Err(failure) => LinkEvent::Failed(stream, assigner, failure),
        }
    })
}

/// A connection to an assigner, without a session.
enum AssignerChannel {
    Network(SourceChannel),
    #[cfg(feature = "testing")]
    InProcess(mpsc::Sender<InProcessSession>),
}

async fn connect(
    transport: &LeaderTransport,
    address: Address,
) -> Result<AssignerChannel, StreamEvent> {
    let failed = |error: &dyn Error| StreamEvent::Broke(describe(error));
    match transport {
        LeaderTransport::Network(connector) => {
            let endpoint = connector.endpoint(&address).map_err(|error| failed(&error))?;
            let channel =
                connector.open(&address, &endpoint.connect_timeout(CONNECT_TIMEOUT)).await;
            let channel = channel.map_err(|error| failed(&error))?;
            Ok(AssignerChannel::Network(SourceChannel::new(channel, connector.authorize())))
        }
        #[cfg(feature = "testing")]
        LeaderTransport::InProcess(sessions) => Ok(AssignerChannel::InProcess(sessions.clone())),
    }
}

/// Begins the call. Returns the first reply, and the stream of the others.
async fn open(
    channel: AssignerChannel,
    requests: mpsc::Receiver<pb::SessionRequest>,
    unreached_leader: Option<NodeId>,
) -> Result<(pb::SessionReply, LeaderReplies), StreamEvent> {
    let mut replies: LeaderReplies = match channel {
        AssignerChannel::Network(channel) => {
            let request = leader_request(ReceiverStream::new(requests), unreached_leader);
            let response = TasksClient::new(channel).session(request).await;
            Box::pin(response.map_err(|status| failure(&status))?.into_inner())
        }
        #[cfg(feature = "testing")]
        AssignerChannel::InProcess(sessions) => {
            let (sender, replies) = mpsc::channel(REQUESTS_MAX);
            let session = InProcessSession { requests, replies: sender };
            let stopped = |_| StreamEvent::Broke("the service has stopped".to_owned());
            sessions.send(session).await.map_err(stopped)?;
            let whole = |reply| Ok(pb::SessionReply { reply: Some(reply) });
            Box::pin(ReceiverStream::new(replies).map(whole))
        }
    };
    let first = replies.next().await.ok_or_else(|| StreamEvent::Broke(CLOSED.to_owned()))?;
    Ok((first.map_err(|status| failure(&status))?, replies))
}

/// Returns what an error means for an attempt.
fn failure(status: &Status) -> StreamEvent {
    let message = status.message().to_owned();
    match status.code() {
        // A retry would not help.
        Code::InvalidArgument => {
            let refusal = Refusal { code: RefusalCode::Invalid, message };
            StreamEvent::Message(LeaderMessage::Refused(refusal))
        }
        _ if is_access_refusal(status) => StreamEvent::Denied(message),
        _ => StreamEvent::Broke(describe_status(status)),
    }
}

fn describe_status(status: &Status) -> String {
    format!("{}: {}", status.code(), status.message())
}

const CLOSED: &str = "it closed the stream";

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;

    #[tokio::test]
    async fn notices_wait_for_room_and_leave_some_for_heartbeats() {
        let (requests, mut queue) = mpsc::channel(REQUESTS_MAX);
        let leader = "a:1".parse().unwrap();
        let replies = Box::pin(stream::pending());
        let mut link = LeaderConnection::new(StreamId(1), leader, requests, replies);
        let id = |n| HandOffId { began: Generation::ZERO, first: SliceKey(n) };
        for n in (0..1_000).chain(500..1_000) {
            link.notify(NoticeKind::Ready, id(n), TaskMessage::Ready(id(n)));
        }
        assert_eq!(link.requests.capacity(), RESERVED_REQUESTS);
        let read = async {
            for n in 0..1_000 {
                assert_eq!(queue.recv().await, Some(TaskMessage::Ready(id(n)).into()));
            }
        };
        tokio::select! {
            _ = link.next_event() => unreachable!("the leader sends nothing"),
            read = timeout(Duration::from_secs(20), read) => read.unwrap(),
        }
        assert!(link.next_event().now_or_never().is_none() && queue.is_empty(), "each goes once");
    }
}
