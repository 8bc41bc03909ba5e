//! openraft's connection to a peer: one gRPC connection, with a stream for log entries and plain
//! calls for the rest.
//!
//! openraft leaves three tasks to its network. First, it waits for its backoff inside the stream of
//! requests. So the link awaits the first request before it dials; otherwise it would dial a lost
//! peer in a loop. Second, each call ends within its timeout. Third, the link abandons a stream if
//! a reply takes too long, so that a peer that hangs does not block the leader.
//!
//! An abandoned stream must not take another request from openraft: all streams to a peer share one
//! position in the log, so the next stream would wait for the old one and miss its entries. But an
//! HTTP/2 connection keeps the body of a call for as long as the call could go on. So a task of its
//! own forwards the requests, and ends with the replies.

use std::collections::VecDeque;
use std::future::{Future, ready};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use mandoline_core::model::node_id::NodeId;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::peer_client::PeerClient;
use openraft::OptionalSend;
use openraft::base::BoxFuture;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RPCTypes, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::raft::disk::PART_BYTES;
use crate::raft::peer::{PeerDialer, rejection_kind};
use crate::raft::peer_reports::PeerReports;
use crate::raft::stalls::Stalls;
use crate::raft::state_machine::snapshot_header;
use crate::raft::types::{ClusterMember, RaftSnapshot, Types, Vote};
use crate::raft::wire;

/// The shortest timeout for a reply from a fast disk: a sync on a busy one takes longer than three
/// quarters of a heartbeat.
const REPLY_TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// The extra timeout of a reply for each MiB of its request. The request must be sent, decoded and
/// synced first, and a command may have 64 MiB. A heartbeat has no payload, so a lost one is
/// noticed quickly.
const REPLY_TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);

/// The number of rejections for one log line.
const REFUSALS_PER_WARNING: u64 = 600;

/// Creates the links of one node.
#[derive(Clone, Debug)]
pub(crate) struct PeerNetwork {
    me: NodeId,
    dialer: Arc<PeerDialer>,
    peer_reports: Arc<PeerReports>,
    stalls: Arc<Stalls>,
}

impl PeerNetwork {
    pub(crate) fn new(
        me: NodeId,
        dialer: Arc<PeerDialer>,
        peer_reports: Arc<PeerReports>,
        stalls: Arc<Stalls>,
    ) -> Self {
        Self { me, dialer, peer_reports, stalls }
    }
}

impl RaftNetworkFactory<Types> for PeerNetwork {
    type Network = PeerLink;

    async fn new_client(&mut self, target: u64, node: &ClusterMember) -> PeerLink {
        PeerLink {
            refusals: AtomicU64::new(0),
            me: self.me,
            target: NodeId(target),
            initial_address: node.peer.clone(),
            last_address: Mutex::default(),
            dialer: self.dialer.clone(),
            peer_reports: self.peer_reports.clone(),
            stalls: self.stalls.clone(),
        }
    }
}

/// The link to one peer.
#[derive(Debug)]
pub(crate) struct PeerLink {
    /// The number of rejections.
    refusals: AtomicU64,
    me: NodeId,
    target: NodeId,
    /// The peer's address when the link was created.
    initial_address: String,
    /// The address of the latest call.
    last_address: Mutex<String>,
    dialer: Arc<PeerDialer>,
    peer_reports: Arc<PeerReports>,
    stalls: Arc<Stalls>,
}

impl PeerLink {
    /// Returns the client for the peer's current address, as far as it is known.
    fn client(&self) -> Result<PeerClient<Channel>, RPCError<Types>> {
        let address = self.dialer.address_book().address(self.target.0, &self.initial_address);
        let client = self.dialer.client(&address);
        *lock(&self.last_address) = address;
        client.map_err(|status| self.failed(&status))
    }

    fn last_address(&self) -> String {
        lock(&self.last_address).clone()
    }

    fn reply_timeout(&self, option: &RPCOption) -> Duration {
        option.soft_ttl().max(REPLY_TIMEOUT_MIN).max(self.stalls.tolerance())
    }

    /// Makes one call, within its timeout.
    async fn call<T>(
        &self,
        action: RPCTypes,
        within: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<Types>> {
        match tokio::time::timeout(within, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.failed(&status)),
            Err(_) => Err(self.timed_out(action, within)),
        }
    }

    fn failed(&self, status: &Status) -> RPCError<Types> {
        let address = self.last_address();
        self.dialer.address_book().failed(self.target.0, &address);
        self.dialer.renew_after(&address, status);
        if let Some(kind) = rejection_kind(status) {
            // A leader calls ten times a second. So the log gets the first rejection, and then an
            // occasional reminder.
            if self.refusals.fetch_add(1, Ordering::Relaxed).is_multiple_of(REFUSALS_PER_WARNING) {
                let peer = self.target;
                let error = status.message();
                tracing::warn!(%peer, %address, kind, error, "Peer rejected a call");
            }
        }
        let message =
            format!("{} at {}: {:?}: {}", self.target, address, status.code(), status.message());
        match status.code() {
            Code::InvalidArgument | Code::ResourceExhausted => {
                RPCError::Network(NetworkError::from_string(message))
            }
            // Other errors end by themselves or never: openraft backs off.
            _ => RPCError::Unreachable(Unreachable::from_string(message)),
        }
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<Types> {
        self.dialer.address_book().failed(self.target.0, &self.last_address());
        RPCError::Timeout(Timeout { action, id: self.me.0, target: self.target.0, timeout })
    }

    fn malformed(&self, error: impl std::fmt::Display) -> RPCError<Types> {
        RPCError::Network(NetworkError::from_string(format!(
            "{} at {}: {error}",
            self.target,
            self.last_address()
        )))
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<Types>,
        is_pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let mut client = self.client()?;
        let request =
            self.dialer.request(Some(self.target), wire::pb_vote_request(&rpc, is_pre_vote));
        let within = self.reply_timeout(&option);
        let reply = self.call(RPCTypes::Vote, within, client.vote(request)).await?;
        wire::vote_reply(reply).map_err(|error| self.malformed(error))
    }

    async fn append<S>(
        &self,
        mut input: S,
        option: RPCOption,
    ) -> Result<BoxStream<'_, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let Some(first) = input.next().await else {
            return Ok(stream::empty().boxed());
        };
        let mut client = self.client()?;
        // The peer may have begun one write before the request arrives, and the next one has the
        // entries.
        let writes = 2 * self.peer_reports.longest_write(self.target);
        let within = self.reply_timeout(&option) + writes;
        let first: Bytes = wire::pb_append(&first).encode_to_vec().into();
        // The response headers may come only after the first request, if that saturates the
        // connection.
        let head_within = within + extra_timeout(first.len());

        let pending_replies = PendingReplies::default();
        let sent_requests = pending_replies.clone();
        let (sender, requests) = mpsc::channel::<Bytes>(1);
        let forwarding = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(request) = input.next().await {
                if sender.send(wire::pb_append(&request).encode_to_vec().into()).await.is_err() {
                    return;
                }
            }
        }));
        let requests = stream::once(ready(first)).chain(ReceiverStream::new(requests));
        let outgoing = requests.flat_map(move |bytes| {
            sent_requests.record_request(bytes.len());
            stream::iter(parts(bytes))
        });
        let call = client.append(self.dialer.request(Some(self.target), outgoing));
        let replies = self.call(RPCTypes::AppendEntries, head_within, call).await?;

        let replies = stream::unfold(Some(replies), move |replies| {
            let _ends_with_replies = &forwarding;
            let pending_replies = pending_replies.clone();
            async move {
                let mut replies = replies?;
                loop {
                    let pending_bytes = pending_replies.bytes();
                    let within = within + extra_timeout(pending_bytes.unwrap_or_default());
                    match tokio::time::timeout(within, replies.message()).await {
                        Ok(Ok(Some(reply))) => {
                            pending_replies.record_reply();
                            let result =
                                wire::append_reply(reply).map_err(|error| self.malformed(error));
                            let more = matches!(result, Ok(Ok(_))).then_some(replies);
                            return Some((result, more));
                        }
                        Ok(Ok(None)) => return None,
                        Ok(Err(status)) => {
                            return Some((Err(self.failed(&status)), None));
                        }
                        // No reply was due during the whole wait, so silence is correct.
                        Err(_) if pending_bytes.is_none() => {}
                        Err(_) => {
                            return Some((
                                Err(self.timed_out(RPCTypes::AppendEntries, within)),
                                None,
                            ));
                        }
                    }
                }
            }
        });
        Ok(replies.boxed())
    }
}

/// The sizes of the requests on a stream without a reply, in order. openraft bounds their number.
#[derive(Clone, Debug, Default)]
struct PendingReplies(Arc<Mutex<VecDeque<usize>>>);

impl PendingReplies {
    fn record_request(&self, bytes: usize) {
        self.sizes().push_back(bytes);
    }

    fn record_reply(&self) {
        self.sizes().pop_front();
    }

    /// Returns the bytes of these requests, or `None` if no reply is due.
    fn bytes(&self) -> Option<usize> {
        let sizes = self.sizes();
        (!sizes.is_empty()).then(|| sizes.iter().sum())
    }

    fn sizes(&self) -> MutexGuard<'_, VecDeque<usize>> {
        lock(&self.0)
    }
}

/// Returns the extra timeout of a reply for a request of this size.
fn extra_timeout(bytes: usize) -> Duration {
    REPLY_TIMEOUT_PER_MIB.mul_f64(bytes as f64 / f64::from(1 << 20))
}

/// Splits bytes into parts.
fn parts(bytes: Bytes) -> Vec<pb::RaftPart> {
    let mut parts: Vec<_> = (0..bytes.len())
        .step_by(PART_BYTES)
        .map(|at| bytes.slice(at..bytes.len().min(at + PART_BYTES)))
        .map(|data| pb::RaftPart { data, last: false, head: None })
        .collect();
    if parts.is_empty() {
        parts.push(pb::RaftPart::default());
    }
    parts.last_mut().expect("there is at least one part").last = true;
    parts
}

impl NetBackoff<Types> for PeerLink {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetStreamAppend<Types> for PeerLink {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            openraft::base::BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>,
            RPCError<Types>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(self.append(input, option))
    }
}

impl NetVote<Types> for PeerLink {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, true, option).await
    }
}

impl NetSnapshot<Types> for PeerLink {
    type SnapshotData = Bytes;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut client = self.client()?;
        let head = snapshot_header(snapshot.meta, &snapshot.snapshot);
        let mut parts = parts(snapshot.snapshot);
        parts[0].head = Some(wire::pb_head(&head, Some(&vote)));
        let request = self.dialer.request(Some(self.target), stream::iter(parts));
        let call =
            self.call(RPCTypes::InstallSnapshot, option.soft_ttl(), client.snapshot(request));
        let reply = tokio::select! {
            reply = call => reply?,
            closed = cancel => return Err(closed.into()),
        };
        let vote = reply.vote.ok_or_else(|| self.malformed("a reply without a vote"))?;
        Ok(SnapshotResponse::new(wire::vote(vote)))
    }
}

impl NetTransferLeader<Types> for PeerLink {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let mut client = self.client()?;
        let call =
            client.transfer(self.dialer.request(Some(self.target), wire::pb_transfer(&request)));
        let reply = self.call(RPCTypes::TransferLeader, option.soft_ttl(), call).await?;
        Ok(wire::transfer_reply(reply, &request))
    }
}

#[cfg(test)]
mod tests {
    use openraft::raft::AppendEntriesRequest;
    use tokio::net::TcpListener;

    use super::*;
    use crate::raft::address_book::AddressBook;
    use crate::raft::config::{Bootstrap, PeerTransport};
    use crate::raft::peer::OwnIdentity;

    #[tokio::test]
    async fn an_abandoned_stream_lets_go_of_its_requests() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = silent.local_addr().unwrap().to_string();
        let member = ClusterMember { client: peer.clone(), peer };
        let address_book = AddressBook::new(&Bootstrap::Refuse);
        let dialer = PeerDialer::new(PeerTransport::plain(), OwnIdentity::default(), address_book);
        let mut network =
            PeerNetwork::new(NodeId(1), Arc::new(dialer), Arc::default(), Arc::default());
        let link = network.new_client(2, &member).await;

        let vote = Vote::new_committed(1, 1);
        let heartbeat = AppendEntriesRequest::<Types> {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        let held = Arc::new(());
        let position = held.clone();
        let requests = stream::once(ready((heartbeat, position))).chain(stream::pending());
        let requests = requests.scan(None, |last_position, (request, position)| {
            *last_position = Some(position);
            ready(Some(request))
        });
        let accept = async { silent.accept().await.unwrap() };
        let option = RPCOption::new(Duration::from_millis(100));
        let (_connection, replies) = tokio::join!(accept, link.append(requests, option));
        assert!(replies.is_err(), "nobody answers");
        let released = async {
            while Arc::strong_count(&held) > 1 {
                tokio::task::yield_now().await;
            }
        };
        let released = tokio::time::timeout(Duration::from_secs(10), released).await;
        released.expect("waited for the requests to be dropped");
    }
}
