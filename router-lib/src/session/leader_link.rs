//! The connection to the leader: a pause, an attempt to attach, or an open session.
//!
//! An open session may have a second attempt beside it, by another way. The first connection stays
//! until that one is attached.
//!
//! The session's loop has a single branch for it, which asks for the next event.

use std::collections::BTreeSet;
use std::error::Error;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::{Stream, StreamExt};
use mandoline_access::tls_advice::describe;
use mandoline_core::command::NodeId;
use mandoline_core::dialer::{Attempt, RETURN_EVERY};
use mandoline_core::hand_off::HandOffId;
use mandoline_core::task::Address;
use mandoline_distributor::connect::{Connector, SourceChannel, is_access_refusal};
use mandoline_distributor::dial::{first_connection, leader_request};
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use mandoline_proto::pb::tasks_client::TasksClient;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::session::cluster_check::ClusterCheck;

/// The longest timeout to attach a session. A registration takes one commit, and at worst an
/// election.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a connection; a dead host never answers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The queue of requests. It fills only if the leader does not read; then the connection is
/// dropped.
const REQUESTS_MAX: usize = 64;
/// The part of that queue that messages about hand-offs leave free, so that they never crowd out a
/// heartbeat.
const RESERVED_REQUESTS: usize = REQUESTS_MAX / 2;

/// The way to the assigners.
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
pub(crate) type Dialing = Pin<Box<dyn Future<Output = LinkEvent> + Send>>;

/// The state of the connection to the leader.
pub(crate) enum LeaderLink {
    Waiting(Pin<Box<Sleep>>),
    Dialing(Dialing),
    Attached(Box<LeaderConnection>),
}

/// The next event of the connection.
pub(crate) enum LinkEvent {
    /// The pause is over.
    PauseOver,
    /// The assigners have named their clusters.
    Checked(ClusterCheck),
    /// An attempt to attach at this assigner has ended.
    Dialed(Address, AttachResult),
    /// The leader sent a reply.
    Reply(Option<Reply>),
    /// The connection broke.
    Broke(String),
}

impl LeaderLink {
    /// Waits before the next attempt.
    pub(crate) fn wait(pause: Duration) -> Self {
        Self::Waiting(Box::pin(sleep(pause)))
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> LinkEvent {
        match self {
            Self::Waiting(pause) => {
                pause.as_mut().await;
                LinkEvent::PauseOver
            }
            Self::Dialing(dialed) => dialed.as_mut().await,
            Self::Attached(connection) => connection.next_event().await,
        }
    }
}

/// A connection to the leader with an attached session.
pub(crate) struct LeaderConnection {
    /// The leader, or the node that relays to it.
    pub(crate) leader: Address,
    pub(crate) requests: mpsc::Sender<pb::SessionRequest>,
    pub(crate) replies: LeaderReplies,
    /// The notices that wait for room in the queue. Each waits once, so there are at most two for
    /// each slice.
    notices: BTreeSet<HandOffNotice>,
    /// An attempt to attach the session by another way.
    pub(crate) second: Option<Dialing>,
    /// Whether a heartbeat is overdue, and the task looks for another way.
    pub(crate) is_doubted: bool,
    /// When to try the leader itself again, if a node relays this connection.
    pub(crate) return_at: Option<Instant>,
}

/// A message about a hand-off. A task may have thousands at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HandOffNotice {
    /// The slice is released. These go first, since requests wait for them.
    Acknowledge(HandOffId),
    /// The task is ready for the slice.
    Ready(HandOffId),
}

impl LeaderConnection {
    /// Sends a notice as soon as the queue has room.
    pub(crate) fn notify(&mut self, notice: HandOffNotice) {
        self.notices.insert(notice);
        self.send_notices();
    }

    fn send_notices(&mut self) {
        while self.requests.capacity() > RESERVED_REQUESTS
            && let Ok(permit) = self.requests.try_reserve()
            && let Some(notice) = self.notices.pop_first()
        {
            let request = match notice {
                HandOffNotice::Acknowledge(id) => Request::Acknowledge(id.into()),
                HandOffNotice::Ready(id) => Request::Ready(id.into()),
            };
            permit.send(pb::SessionRequest { request: Some(request) });
        }
    }

    /// Waits for the next reply or the end of the second attempt, and sends notices meanwhile.
    /// Cancel safe.
    async fn next_event(&mut self) -> LinkEvent {
        loop {
            self.send_notices();
            let has_room =
                async { self.requests.reserve_many(RESERVED_REQUESTS + 1).await.is_ok() };
            tokio::select! {
                Some(dialed) = OptionFuture::from(self.second.as_mut()) => {
                    self.second = None;
                    return dialed;
                }
                reply = self.replies.next() => return match reply {
                    Some(Ok(reply)) => LinkEvent::Reply(reply.reply),
                    None => LinkEvent::Broke("it closed the stream".to_owned()),
                    Some(Err(status)) => LinkEvent::Broke(describe_status(&status)),
                },
                true = has_room, if !self.notices.is_empty() => {}
            }
        }
    }
}

/// The connection and the leader's first reply, if the session was attached.
pub(crate) type AttachResult = Result<(Box<LeaderConnection>, pb::Attached), AttachError>;

/// The reason why an assigner did not attach the session.
pub(crate) enum AttachError {
    /// The assigner does not lead, and names the leader if it knows one.
    NotLeader(pb::Redirect),
    /// The assigner leads and refuses the task.
    Refused(pb::Refused),
    /// The assigner refuses the token or the certificate of this process, or the process lacks a
    /// right.
    Denied(String),
    /// The assigner was unreachable, or its answer was invalid.
    Failed(String),
}

impl From<Status> for AttachError {
    fn from(status: Status) -> Self {
        match status.code() {
            // A retry would not help.
            Code::InvalidArgument => {
                let code = pb::RefusedCode::Invalid;
                let message = status.message().to_owned();
                Self::Refused(pb::Refused { code: code.into(), message })
            }
            _ if is_access_refusal(&status) => Self::Denied(status.message().to_owned()),
            _ => Self::Failed(describe_status(&status)),
        }
    }
}

/// Asks an assigner to attach the session within `patience`.
pub(crate) fn dial(
    way: LeaderTransport,
    Attempt { assigners, unreached_leader }: Attempt<Address>,
    first: Request,
    patience: Duration,
) -> Dialing {
    Box::pin(async move {
        let deadline = Instant::now() + patience;
        let late = || Err(AttachError::Failed(format!("no answer within {patience:?}")));
        let connecting = first_connection(&assigners, |address| connect(&way, address));
        let (address, line) = match timeout_at(deadline, connecting).await {
            Ok(Ok(connected)) => connected,
            Ok(Err((address, error))) => return LinkEvent::Dialed(address, Err(error)),
            Err(_) => return LinkEvent::Dialed(assigners[0].clone(), late()),
        };
        let attached = timeout_at(deadline, attach(line, &address, first, unreached_leader)).await;
        LinkEvent::Dialed(address, attached.unwrap_or_else(|_| late()))
    })
}

/// A connection to an assigner, without a session.
enum AssignerLine {
    Network(SourceChannel),
    #[cfg(feature = "testing")]
    InProcess(mpsc::Sender<InProcessSession>),
}

async fn connect(way: &LeaderTransport, address: Address) -> Result<AssignerLine, AttachError> {
    let failed = |error: &dyn Error| AttachError::Failed(describe(error));
    match way {
        LeaderTransport::Network(connector) => {
            let endpoint = connector.endpoint(&address).map_err(|error| failed(&error))?;
            let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await;
            let channel = channel.map_err(|error| failed(&error))?;
            Ok(AssignerLine::Network(SourceChannel::new(channel, connector.authorize())))
        }
        #[cfg(feature = "testing")]
        LeaderTransport::InProcess(sessions) => Ok(AssignerLine::InProcess(sessions.clone())),
    }
}

async fn attach(
    line: AssignerLine,
    address: &Address,
    first: Request,
    unreached_leader: Option<NodeId>,
) -> AttachResult {
    let (requests, queue) = mpsc::channel(REQUESTS_MAX);
    let first = pb::SessionRequest { request: Some(first) };
    requests.try_send(first).expect("a new queue has room");
    let mut replies: LeaderReplies = match line {
        AssignerLine::Network(channel) => {
            let request = leader_request(ReceiverStream::new(queue), unreached_leader);
            Box::pin(TasksClient::new(channel).session(request).await?.into_inner())
        }
        #[cfg(feature = "testing")]
        AssignerLine::InProcess(sessions) => {
            let (sender, replies) = mpsc::channel(REQUESTS_MAX);
            let session = InProcessSession { requests: queue, replies: sender };
            let stopped = |_| AttachError::Failed("the service has stopped".to_owned());
            sessions.send(session).await.map_err(stopped)?;
            let whole = |reply| Ok(pb::SessionReply { reply: Some(reply) });
            Box::pin(ReceiverStream::new(replies).map(whole))
        }
    };
    match replies.next().await.transpose()?.and_then(|reply| reply.reply) {
        Some(Reply::Attached(attached)) if attached.session != 0 => {
            let connection = LeaderConnection {
                leader: address.clone(),
                requests,
                replies,
                notices: BTreeSet::new(),
                second: None,
                is_doubted: false,
                return_at: (attached.relay != 0).then(|| Instant::now() + RETURN_EVERY),
            };
            Ok((Box::new(connection), attached))
        }
        Some(Reply::Redirect(redirect)) => Err(AttachError::NotLeader(redirect)),
        Some(Reply::Refused(refused)) => Err(AttachError::Refused(refused)),
        Some(_) => Err(AttachError::Failed("its first reply was unexpected".to_owned())),
        None => Err(AttachError::Failed("it closed the stream".to_owned())),
    }
}

fn describe_status(status: &Status) -> String {
    format!("{}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use mandoline_core::generation::Generation;
    use mandoline_core::key_hash::SliceKey;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn notices_wait_for_room_and_leave_some_for_heartbeats() {
        let (requests, mut queue) = mpsc::channel(REQUESTS_MAX);
        let leader = "a:1".parse().unwrap();
        let replies = Box::pin(stream::pending());
        let mut link = LeaderConnection {
            leader,
            requests,
            replies,
            notices: BTreeSet::new(),
            second: None,
            is_doubted: false,
            return_at: None,
        };
        let id = |n| HandOffId { began: Generation::ZERO, first: SliceKey(n) };
        for n in (0..1_000).chain(500..1_000) {
            link.notify(HandOffNotice::Ready(id(n)));
        }
        assert_eq!(link.requests.capacity(), RESERVED_REQUESTS);
        let read = async {
            for n in 0..1_000 {
                assert_eq!(queue.recv().await.unwrap().request, Some(Request::Ready(id(n).into())));
            }
        };
        tokio::select! {
            _ = link.next_event() => unreachable!("the leader sends nothing"),
            read = timeout(Duration::from_secs(20), read) => read.unwrap(),
        }
        assert!(link.next_event().now_or_never().is_none() && queue.is_empty(), "each goes once");
    }
}
