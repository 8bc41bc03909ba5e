//! Relays the calls of tasks and callers that cannot reach the leader.
//!
//! The relay passes messages on in order. It never answers, repeats or merges one, so for a lease
//! it is only a part of the network (`docs/internals/protocol.md`). It names the caller that it has
//! verified, and the leader checks the rights.

use std::future::pending;
use std::time::Duration;

use mandoline_access::caller::Caller;
use mandoline_core::model::node_id::NodeId;
use mandoline_distributor::connect::is_access_refusal;
use mandoline_distributor::connections::PortKind;
use mandoline_proto::metadata::{CALLER, RELAYED_FOR, UNREACHED_LEADER};
use mandoline_proto::pb;
use mandoline_proto::pb::session_request::Request as SessionMessage;
use mandoline_proto::pb::tasks_client::TasksClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::raft::{Consensus, LeaderLink, RaftRole};

/// The queue of a task's messages for the leader. When it is full, the relay stops reading from the
/// task.
const REQUESTS_IN_FLIGHT_MAX: usize = 2;

type ReplySender = mpsc::Sender<Result<pb::SessionReply, Status>>;

/// The route of a call that needs the leader.
pub(crate) enum CallRoute {
    /// This node answers if it leads, and otherwise names the leader. `relay` has brought the call.
    Here { relay: Option<NodeId> },
    /// This node relays the call.
    Relay(Relay),
    /// Neither the caller nor this node reaches the leader.
    Nowhere,
}

impl CallRoute {
    /// Chooses the route of a call that came to a port.
    pub(crate) fn of<T>(
        consensus: &Consensus,
        port: PortKind,
        request: &Request<T>,
    ) -> Result<Self, Status> {
        let metadata = request.metadata();
        if metadata.contains_key(CALLER) {
            return Err(Status::permission_denied("only operators' calls are forwarded"));
        }
        if port == PortKind::Peers {
            return Ok(Self::Here { relay: Some(consensus.admit_relay(metadata)?) });
        }
        let unreached =
            metadata.get(UNREACHED_LEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let leader = match &*consensus.role().borrow() {
            RaftRole::Follower { leader: Some(leader) } if unreached == Some(leader.node.0) => {
                leader.node
            }
            _ => return Ok(Self::Here { relay: None }),
        };
        let caller = Caller::of(request.extensions());
        Ok(consensus
            .link_to(leader)
            .map_or(Self::Nowhere, |link| Self::Relay(Relay { link, caller })))
    }
}

/// The relay of one call.
pub(crate) struct Relay {
    link: LeaderLink,
    caller: Caller,
}

impl Relay {
    /// Makes a call at the leader. Returns `None` if the leader was not reached. The caller then
    /// gets a redirect.
    pub(crate) async fn call<Q, A, F>(
        &self,
        message: Q,
        call: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<Option<A>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let mut request = self.link.request(message);
        let name = MetadataValue::try_from(self.caller.name().unwrap_or_default());
        let name = name.map_err(|_| Status::internal("the caller's name fits no header"))?;
        request.metadata_mut().insert(RELAYED_FOR, name);
        let response = tokio::select! {
            response = call(self.link.channel.clone(), request) => response,
            () = self.link.until_lost() => return Ok(None),
        };
        match response {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if is_leader_verdict(&status) => Err(status),
            Err(status) => {
                tracing::debug!(%status, "Could not relay a call to the leader");
                self.link.note_failure(&status);
                Ok(None)
            }
        }
    }

    /// Opens a session at the leader with the task's first message. Returns `None` as `call` does.
    pub(crate) async fn open_session(
        self,
        first: pb::SessionRequest,
    ) -> Result<Option<RelayedSession>, Status> {
        let (to_leader, requests) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
        to_leader.try_send(first).expect("a new queue has room");
        let open = |leader, request| async move { TasksClient::new(leader).session(request).await };
        let from_leader = self.call(ReceiverStream::new(requests), open).await?;
        Ok(from_leader.map(|from_leader| RelayedSession {
            link: self.link,
            to_leader,
            from_leader,
        }))
    }
}

/// Returns true if a status is the leader's verdict on a call, and not a failure of the connection.
fn is_leader_verdict(status: &Status) -> bool {
    let is_verdict =
        matches!(status.code(), Code::InvalidArgument | Code::NotFound | Code::ResourceExhausted);
    is_verdict || is_access_refusal(status)
}

/// The stream of a session between this node and the leader.
pub(crate) struct RelayedSession {
    link: LeaderLink,
    to_leader: mpsc::Sender<pb::SessionRequest>,
    from_leader: Streaming<pb::SessionReply>,
}

impl RelayedSession {
    /// Passes messages both ways until the leader ends the stream. A task has `read_timeout` for
    /// each reply.
    pub(crate) async fn run(
        self,
        from_task: Streaming<pb::SessionRequest>,
        to_task: ReplySender,
        read_timeout: Duration,
        stop: CancellationToken,
    ) {
        let Self { link, to_leader, from_leader } = self;
        let ended = tokio::select! {
            ended = pass_replies(from_leader, &to_task, read_timeout) => ended,
            never = pass_requests(from_task, &to_leader, &to_task) => never,
            () = link.until_lost() => Err(Status::unavailable("this node has lost the leader")),
            () = stop.cancelled() => Err(Status::unavailable("this node is stopping")),
        };
        if let Err(status) = ended {
            // If the queue is full, the end of the stream has to be enough.
            drop(to_task.try_send(Err(status)));
        }
    }
}

/// Passes the task's messages on, and then the end of its connection. Never returns: the leader
/// ends the stream.
async fn pass_requests<T>(
    mut from_task: Streaming<pb::SessionRequest>,
    to_leader: &mpsc::Sender<pb::SessionRequest>,
    to_task: &ReplySender,
) -> T {
    loop {
        let message = tokio::select! {
            biased;
            message = from_task.message() => message.ok().flatten(),
            // The port has ended the response, because the task has lost its rights.
            () = to_task.closed() => None,
        };
        let Some(message) = message else { break };
        // If the leader's stream has ended, `pass_replies` notices it.
        drop(to_leader.send(message).await);
    }
    let request = Some(SessionMessage::Disconnected(pb::Disconnected {}));
    drop(to_leader.send(pb::SessionRequest { request }).await);
    pending().await
}

/// Passes the leader's replies on until its stream ends.
async fn pass_replies(
    mut from_leader: Streaming<pb::SessionReply>,
    to_task: &ReplySender,
    read_timeout: Duration,
) -> Result<(), Status> {
    while let Some(reply) = from_leader.message().await? {
        // If the task has gone, `pass_requests` tells the leader.
        if timeout(read_timeout, to_task.send(Ok(reply))).await.is_err() {
            let message = format!("the task has not read from its stream for {read_timeout:?}");
            return Err(Status::resource_exhausted(message));
        }
    }
    Ok(())
}
