//! The service for peers.
//!
//! Incoming messages are decoded and checked here. So a malformed or damaged message is rejected
//! and never reaches Raft, where a storage error would end the node.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use mandoline_access::caller::Caller;
use mandoline_control_port::access_file::AccessFile;
use mandoline_core::log::command::{Command, LogEntry};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::CommandReply;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::origin::{EntryOrigin, Operator};
use mandoline_distributor::connections::ConnectionSlot;
use mandoline_plumbing::lock::lock;
use mandoline_proto::command::cluster_bytes;
use mandoline_proto::error::{decode, need};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::peer_server::Peer;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use openraft::{ChangeMembers, ReadPolicy};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::raft::config::Bootstrap;
use crate::raft::foreign_calls::ForeignCall;
use crate::raft::membership_change::{caught_up, lock_membership};
use crate::raft::node::{IdentityError, RaftNode};
use crate::raft::peer::{self, PeerRejection, REPLY_TIMEOUT, check_protocol};
use crate::raft::pre_vote::refuses_pre_vote;
use crate::raft::runner::Raft;
use crate::raft::state_machine::check_received_snapshot;
use crate::raft::types::{RaftSnapshot, Types};
use crate::raft::wire;
use crate::wall_clock::wall_time;

/// The largest request or snapshot in parts. A million slices weigh a tenth of it.
const REASSEMBLED_MAX_BYTES: usize = 1 << 30;
/// The timeout for a new node to catch up. After it, the node asks for its admission again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the whole admission, which also needs two commits.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(65);
/// The length of a cluster's id as text. Of a foreign one, no more is kept.
const CLUSTER_ID_CHARS: usize = 32;

/// The nodes that make a kind of call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Leader,
    AnyMember,
}

/// The service of the peer port.
#[derive(Clone)]
pub struct PeerService(Arc<RaftNode>);

impl std::fmt::Debug for PeerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Service")
    }
}

impl PeerService {
    pub(crate) fn new(node: Arc<RaftNode>) -> Self {
        Self(node)
    }

    fn raft(&self) -> Result<Raft, Status> {
        self.0.raft.current().ok_or_else(|| PeerRejection::NoCluster.into())
    }

    /// Lets only nodes with the operators' token join, once all members have it. Calls between
    /// members need no proof: a member that lost its token may have the newest log, and then nobody
    /// else could lead.
    fn check_operator_token<T>(&self, request: &Request<T>) -> Result<(), PeerRejection> {
        let caller = Caller::of(request.extensions());
        if caller.is_node() || !self.0.state.get().has(Feature::OperatorToken) {
            return Ok(());
        }
        caller.count_refusal("would join without the operators' token");
        Err(PeerRejection::NoOperatorToken)
    }

    /// Records in the state that a node has joined or moved.
    async fn record_change(&self, raft: &Raft, by: Operator, what: String) {
        let mut entry = LogEntry::from(Command::NoteChange { what: what.as_str().into() });
        tracing::info!(operator = %by, change = what, "A node changed the members");
        entry.origin = Some(EntryOrigin { at: wall_time(), by: Some(by) });
        // The change itself has succeeded, and the log file names it in any case.
        drop(tokio::time::timeout(REPLY_TIMEOUT, raft.client_write(Arc::new(entry))).await);
    }

    /// Admits a call from a member, and returns Raft.
    fn admit<T>(&self, request: &Request<T>, sender: Sender) -> Result<Raft, Status> {
        let admission = self.0.identity.admit(request.metadata());
        if let Err(PeerRejection::ForeignCluster { theirs, .. }) = &admission {
            self.0.foreign_calls.note(ForeignCall {
                cluster: theirs.chars().take(CLUSTER_ID_CHARS).collect(),
                from: request.extensions().get::<ConnectionSlot>().map(ConnectionSlot::peer),
                at: Instant::now(),
                claims_member: sender == Sender::Leader
                    && peer::is_for_member(request.metadata())
                    && Caller::of(request.extensions()).is_node(),
            });
        }
        admission?;
        self.raft()
    }

    /// Admits a call from a member once this node has verified its log. With an older copy of its
    /// disk, the node must not vote or report its log.
    async fn admit_when_verified<T>(
        &self,
        request: &Request<T>,
        sender: Sender,
    ) -> Result<Raft, Status> {
        let raft = self.admit(request, sender)?;
        self.0.log_verified.wait().await;
        Ok(raft)
    }

    fn check_pledge(&self, identity: &wire::NodeIdentity) -> Result<(), PeerRejection> {
        let refuse = |text: String| Err(PeerRejection::Pledge(text));
        let peers = |list: &[crate::raft::types::ClusterMember]| {
            list.iter().map(|m| m.peer.clone()).collect::<Vec<_>>()
        };
        let founders = peers(&identity.founders);
        let Bootstrap::Together(list) = &self.0.bootstrap else {
            return refuse(
                "this node was started without --peers: give it the list of the others".to_owned(),
            );
        };
        if peers(list) != founders {
            return refuse(format!(
                "this node was started with the peers {}, the founder with {}: give all nodes the same list in the \
                 same order",
                peers(list).join(","),
                founders.join(","),
            ));
        }
        match founders.iter().position(|peer| *peer == self.0.member.peer) {
            Some(at) if at as u64 + 1 == identity.node.0 => Ok(()),
            _ => refuse(format!(
                "{} does not match the position of {} in the list of peers",
                identity.node, self.0.member.peer
            )),
        }
    }
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the node has stopped: {error}"))
}

/// Translates Raft's error for a membership change into one that the caller can act on.
fn change_failed(raft: &Raft, error: &RaftError<Types, ClientWriteError<Types>>) -> Status {
    match error.forward_to_leader() {
        Some(_) => PeerRejection::NotLeader(leader_address(raft)).into(),
        None => Status::unavailable(error.to_string()),
    }
}

/// Returns the voters after `node` gets its vote. The node replaces a voter with the same address.
/// That voter has lost its disk or is gone for good, because the new node answers at its address.
fn with_successor(raft: &Raft, node: u64) -> BTreeSet<u64> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = &metrics.membership_config;
    let peer = |id: u64| members.get_node(&id).map(|member| &member.peer);
    let (gone, mut voters): (BTreeSet<u64>, BTreeSet<u64>) =
        members.voter_ids().partition(|voter| *voter != node && peer(*voter) == peer(node));
    for gone in gone {
        tracing::warn!("{} replaces {}: both have the same address", NodeId(node), NodeId(gone));
    }
    voters.insert(node);
    voters
}

/// Returns the leader's peer address, or an empty string.
fn leader_address(raft: &Raft) -> String {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
    let node = leader.and_then(|leader| metrics.membership_config.get_node(&leader).cloned());
    node.map(|node| node.peer).unwrap_or_default()
}

/// Assembles a message from its parts. Returns `None` if the stream has ended between two messages.
async fn reassemble(
    parts: &mut Streaming<pb::RaftPart>,
) -> Result<Option<(Option<pb::RaftSnapshotHead>, Bytes)>, Status> {
    let mut head = None;
    let mut bytes = BytesMut::new();
    let mut is_first = true;
    while let Some(part) = parts.message().await? {
        if is_first {
            head = part.head;
        }
        if bytes.len() + part.data.len() > REASSEMBLED_MAX_BYTES {
            return Err(Status::resource_exhausted(format!(
                "a message in parts is larger than {REASSEMBLED_MAX_BYTES} bytes"
            )));
        }
        if is_first && part.last {
            return Ok(Some((head, part.data)));
        }
        is_first = false;
        bytes.extend_from_slice(&part.data);
        if part.last {
            return Ok(Some((head, bytes.freeze())));
        }
    }
    if is_first {
        Ok(None)
    } else {
        Err(Status::invalid_argument("the stream ended in the middle of a message"))
    }
}

/// Reads requests until the stream ends. If an error ended it, `failure` has the error.
fn append_requests(
    parts: Streaming<pb::RaftPart>,
    failure: Arc<Mutex<Option<Status>>>,
) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static {
    stream::unfold((parts, failure), |(mut parts, failure)| async move {
        let read = async {
            let Some((_, bytes)) = reassemble(&mut parts).await? else {
                return Ok(None);
            };
            let request = decode::<pb::RaftAppend>(bytes, "append").and_then(wire::append);
            Ok::<_, Status>(Some(request?))
        };
        match read.await {
            Ok(request) => Some((request?, (parts, failure))),
            Err(status) => {
                *lock(&failure) = Some(status);
                None
            }
        }
    })
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<pb::RaftAppendReply, Status>> + Send>>;

    async fn hello(
        &self,
        request: Request<pb::RaftHello>,
    ) -> Result<Response<pb::RaftHelloReply>, Status> {
        check_protocol(request.metadata())?;
        let has_other_token = !Caller::of(request.extensions()).is_node();
        let identity = self.0.identity.get();
        let caller =
            identity.as_ref().and_then(|ours| peer::calling_node(request.metadata(), ours));
        let mut reply = pb::RaftHelloReply {
            founded: self.0.is_founded().await,
            at_ms: wall_time().as_millis(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            // A node of 0.1.1 takes zero for an unknown time.
            write_ms: millis(self.0.writer.write_time()).max(1),
            longest_write_ms: millis(self.0.writer.longest_write()),
            access_file: self.0.access_file.as_ref().map_or(0, AccessFile::fingerprint),
            ..pb::RaftHelloReply::default()
        };
        reply.features = self.0.feature_numbers();
        if has_other_token {
            reply.features.retain(|feature| *feature != Feature::OperatorToken.number());
        }
        if let Some(identity) = identity {
            reply.cluster = cluster_bytes(identity.cluster);
            reply.node = identity.node.0;
        }

        if let Some(raft) = self.0.raft.current() {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            reply.membership = Some(wire::pb_membership(metrics.membership_config.membership()));
            reply.lacks_quorum = metrics.state.is_leader()
                && metrics.last_quorum_acked.is_some_and(|at| {
                    openraft::Instant::elapsed(&*at) > self.0.raft.step_down_timeout()
                });
            let leader = metrics.current_leader;
            let member =
                leader.and_then(|leader| metrics.membership_config.get_node(&leader).cloned());
            reply.leader = member.map(|member| member.peer).unwrap_or_default();
            let known = metrics.replication.as_ref().zip(caller);
            let matched = known.and_then(|(known, caller)| known.get(&caller.0).copied().flatten());
            // An entry that was not committed may rightly be gone.
            reply.acknowledged =
                matched.min(metrics.cluster_committed).map_or(0, |entry| entry.index);
        }
        Ok(Response::new(reply))
    }

    async fn pledge(
        &self,
        request: Request<pb::RaftPledge>,
    ) -> Result<Response<pb::RaftPledgeReply>, Status> {
        check_protocol(request.metadata())?;
        let identity = need(request.into_inner().identity, "identity").and_then(wire::identity)?;
        self.check_pledge(&identity)?;
        match self.0.adopt_identity(identity).await {
            Ok(()) => Ok(Response::new(pb::RaftPledgeReply {})),
            Err(IdentityError::Refused(refusal)) => Err(refusal.into()),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }

    async fn join(
        &self,
        request: Request<pb::RaftJoin>,
    ) -> Result<Response<pb::RaftJoinReply>, Status> {
        check_protocol(request.metadata())?;
        self.check_operator_token(&request)?;
        let raft = self.raft()?;
        let state = self.0.state.get();
        // Without its id, the state does not have the ids of the founders either.
        let cluster = state.cluster.ok_or(PeerRejection::NoCluster)?;
        let next = NodeId(state.last_node + 1);
        self.0.check_features(next, &wire::features(&request.get_ref().features))?;
        let response = raft.client_write(Arc::new(Command::MintNode.into())).await;
        let response = response.map_err(|error| change_failed(&raft, &error))?;
        match response.data {
            Some(Ok(applied)) => match applied.reply {
                CommandReply::Node(node) => Ok(Response::new(pb::RaftJoinReply {
                    cluster: cluster_bytes(cluster),
                    node: node.0,
                })),
                other => Err(Status::internal(format!("creating a node id returned {other:?}"))),
            },
            Some(Err(refused)) => Err(Status::failed_precondition(refused.to_string())),
            None => Err(Status::internal("creating a node id returned nothing")),
        }
    }

    async fn admit(
        &self,
        request: Request<pb::RaftAdmit>,
    ) -> Result<Response<pb::RaftAdmitReply>, Status> {
        let raft = Self::admit(self, &request, Sender::AnyMember)?;
        self.check_operator_token(&request)?;
        let address = request.extensions().get::<ConnectionSlot>().map(ConnectionSlot::peer);
        let pb::RaftAdmit { node, member, fresh, features: numbers } = request.into_inner();
        let member = wire::member(need(member, "member")?);
        let peer = member.peer.clone();
        let last_node = self.0.state.get().last_node;
        if node == 0 || node > last_node {
            return Err(Status::invalid_argument(format!("{} has never existed", NodeId(node))));
        }

        let membership_guard = lock_membership(&self.0).await;
        self.0.check_features(NodeId(node), &wire::features(&numbers))?;
        let listed = || {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.get_node(&node).cloned()
        };
        let mut known = listed();
        if known.is_none() && !fresh {
            // Only a confirmed leader may say so: a replaced leader may not know the newest
            // members.
            let confirmation = raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
            confirmation.map_err(|_| PeerRejection::NotLeader(leader_address(&raft)))?;
            known = listed();
            // A fresh node got its id and then stopped before it received any log. It is admitted,
            // because it has promised nothing.
            if known.is_none() {
                return Err(PeerRejection::Removed(NodeId(node)).into());
            }
        }

        let is_voter = known.is_some() && raft.voter_ids().any(|voter| voter == node);
        let has_moved = known.as_ref().is_some_and(|known| *known != member);
        if is_voter && !has_moved && raft.is_leader() {
            return Ok(Response::new(pb::RaftAdmitReply {}));
        }

        let admission = async {
            if has_moved {
                let change = ChangeMembers::SetNodes([(node, member)].into());
                return raft.change_membership(change, true).await.map(Some);
            }
            let added = raft.add_learner(node, member, false).await?;
            drop(membership_guard);
            // Without this wait, a node that leaves again at once would have a vote that it cannot
            // cast.
            if !caught_up(&raft, node, added.log_id.index, CATCH_UP_TIMEOUT).await {
                return Ok(None);
            }
            let _membership_guard = lock_membership(&self.0).await;
            let change = ChangeMembers::ReplaceAllVoters(with_successor(&raft, node));
            raft.change_membership(change, false).await.map(Some)
        };
        let admission = tokio::time::timeout(ADMIT_TIMEOUT, admission).await.unwrap_or(Ok(None));
        let admission = admission.map_err(|error| change_failed(&raft, &error))?;
        if admission.is_none() {
            return Err(Status::deadline_exceeded("the node has not caught up yet"));
        }

        let node = NodeId(node);
        let from = address.map_or_else(String::new, |address| format!(" from {address}"));
        let what = if has_moved {
            format!("change the address of node {node} to {peer}")
        } else {
            format!("add node {node} at {peer}")
        };
        self.record_change(&raft, Operator::new(&format!("{node}{from}")), what).await;
        Ok(Response::new(pb::RaftAdmitReply {}))
    }

    async fn append(
        &self,
        request: Request<Streaming<pb::RaftPart>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let raft = self.admit_when_verified(&request, Sender::Leader).await?;
        let ours = self.0.identity.get();
        let leader = ours.and_then(|ours| peer::calling_node(request.metadata(), &ours));
        let failure = Arc::new(Mutex::new(None));
        let results = raft.stream_append(append_requests(request.into_inner(), failure.clone()));
        let node = self.0.clone();
        let replies = results.map(move |result| match result {
            Ok(result) => {
                if result.is_ok() && !leader.is_some_and(|it| node.peer_reports.lacks_quorum(it)) {
                    node.leader_contact.send_replace(Some(Instant::now()));
                    if let Some(leader) = leader {
                        node.raft.stalls.note_contact(leader, node.raft.timings().heartbeat);
                    }
                }
                Ok(wire::pb_append_reply(&result))
            }
            Err(fatal) => Err(stopped(fatal)),
        });
        let last = stream::once(async move { lock(&failure).take() });
        Ok(Response::new(Box::pin(
            replies.chain(last.filter_map(|failure| async { failure.map(Err) })),
        )))
    }

    async fn vote(
        &self,
        request: Request<pb::RaftVoteRequest>,
    ) -> Result<Response<pb::RaftVoteReply>, Status> {
        let raft = self.admit_when_verified(&request, Sender::AnyMember).await?;
        let request = request.into_inner();
        let pre = request.pre;
        let own = raft.metrics().borrow_watched().clone();
        let request = wire::vote_request(request)?;
        let reply = if !pre {
            raft.vote(request).await
        } else if refuses_pre_vote(&self.0, &own).await {
            Ok(VoteResponse::new(own.vote, None, false))
        } else {
            raft.pre_vote(request).await
        };
        Ok(Response::new(wire::pb_vote_reply(&reply.map_err(stopped)?)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::RaftPart>>,
    ) -> Result<Response<pb::RaftSnapshotReply>, Status> {
        let raft = self.admit_when_verified(&request, Sender::Leader).await?;
        let mut parts = request.into_inner();
        let (head, snapshot) =
            reassemble(&mut parts).await?.ok_or_else(|| Status::invalid_argument("no snapshot"))?;
        let mut head = need(head, "head")?;
        let vote = need(head.vote.take(), "head.vote").map(wire::vote)?;
        let head = wire::head(head)?;
        let check = tokio::task::spawn_blocking(move || {
            check_received_snapshot(&head, &snapshot)
                .map(|()| RaftSnapshot { meta: head.meta, snapshot })
        });
        let snapshot = check.await.map_err(stopped)?;
        let snapshot = snapshot
            .map_err(|problem| Status::data_loss(format!("the snapshot is invalid: {problem}")))?;
        let reply = raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(pb::RaftSnapshotReply { vote: Some(wire::pb_vote(&reply.vote)) }))
    }

    async fn transfer(
        &self,
        request: Request<pb::RaftTransfer>,
    ) -> Result<Response<pb::RaftTransferReply>, Status> {
        let raft = Self::admit(self, &request, Sender::Leader)?;
        let request = wire::transfer(request.into_inner())?;
        let reply = raft.handle_transfer_leader(request).await.map_err(stopped)?;
        Ok(Response::new(wire::pb_transfer_reply(&reply)))
    }
}
