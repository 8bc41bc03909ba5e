//! Calls between nodes: the metadata of each call, and the rejection of strangers.
//!
//! A call names the protocol, the caller's cluster and node, and the node that it is for. Two kinds
//! of callers therefore cannot write to the log: a node of another cluster with a wrong address,
//! and a member whose address belongs to another node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use mandoline_core::log::command::ClusterId;
use mandoline_core::model::node_id::NodeId;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::peer_client::PeerClient;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::raft::adaptive_timings::RoundTrips;
use crate::raft::address_book::AddressBook;
use crate::raft::config::PeerTransport;
use crate::raft::wire::NodeIdentity;

/// The version of the protocol between nodes. A change that 0.1.1 would misread raises it.
pub const PROTOCOL: u64 = 1;

const PROTOCOL_KEY: &str = "mandoline-protocol";
const CLUSTER_KEY: &str = mandoline_proto::metadata::CLUSTER;
const FROM_KEY: &str = "mandoline-from";
const TO_KEY: &str = "mandoline-to";
const REFUSAL_KEY: &str = "mandoline-refusal";
const LEADER_KEY: &str = "mandoline-leader";

/// If a peer does not answer a ping, its connection is closed, and the next call dials again.
const PING_EVERY: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two new connections to a peer. One that is down fails many calls a
/// second.
const RENEW_AFTER: Duration = Duration::from_secs(5);
/// So large that only the windows of streams count. Otherwise a few relayed tasks that do not read
/// would stall all others.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// The timeout for a short question to a peer.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A reason why a node rejects a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRejection {
    /// The caller speaks another version of the protocol.
    #[error(
        "the caller speaks protocol {theirs}, this node speaks {PROTOCOL}: install the same version on both"
    )]
    Protocol {
        /// The caller's version, or empty if the caller is not a node.
        theirs: String,
    },
    /// The caller belongs to another cluster.
    #[error(
        "the caller belongs to cluster {theirs}, this node to {ours}: check the addresses of its peers"
    )]
    ForeignCluster {
        /// The caller's cluster.
        theirs: String,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The call is for another node.
    #[error("node {meant} was called, but {found} answers here: check the address of {meant}")]
    OtherNode {
        /// The node that the call is for.
        meant: String,
        /// This node.
        found: NodeId,
    },
    /// This node has no cluster yet.
    #[error("this node has not joined a cluster yet")]
    NoCluster,
    /// The node does not support all features in the log.
    #[error(
        "{0} runs an older version of mandoline and cannot read the log: install the version of the other nodes, then \
         restart it"
    )]
    TooOld(NodeId),
    /// The node lacks the operators' token, which all members have.
    #[error(
        "the members of this cluster have an operators' token, and the caller has not shown it: start the caller with \
         --operator-token-file, and with the file of the members"
    )]
    NoOperatorToken,
    /// Only the leader can do this.
    #[error("this node is not the leader; the leader's peer address is {0:?}")]
    NotLeader(String),
    /// The node was removed from the cluster.
    #[error(
        "{0} was removed from the cluster for good: to join as a new node, empty its data directory and run \
         `mandoline assigner --join`"
    )]
    Removed(NodeId),
    /// The node was asked to found a cluster that it cannot be a member of.
    #[error("{0}")]
    Pledge(String),
}

impl PeerRejection {
    fn kind(&self) -> &'static str {
        match self {
            Self::Protocol { .. } => "protocol",
            Self::ForeignCluster { .. } => FOREIGN,
            Self::OtherNode { .. } => "other-node",
            Self::NoCluster => "no-cluster",
            Self::NotLeader(_) => "not-leader",
            Self::Removed(_) => REMOVED,
            Self::TooOld(_) => TOO_OLD,
            Self::NoOperatorToken => NO_OPERATOR_TOKEN,
            Self::Pledge(_) => PLEDGE,
        }
    }
}

/// The call came from another cluster, or went to one.
pub(crate) const FOREIGN: &str = "foreign-cluster";
/// The node was removed from the cluster.
pub(crate) const REMOVED: &str = "removed";
/// The node lacks a feature of the log.
pub(crate) const TOO_OLD: &str = "too-old";
/// The node lacks the operators' token.
pub(crate) const NO_OPERATOR_TOKEN: &str = "no-operator-token";
/// The node cannot be a member of the cluster that is being founded.
pub(crate) const PLEDGE: &str = "pledge";

impl From<PeerRejection> for Status {
    fn from(refusal: PeerRejection) -> Self {
        let mut status = Self::failed_precondition(refusal.to_string());
        status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static(refusal.kind()));
        if let PeerRejection::NotLeader(leader) = &refusal {
            status.metadata_mut().insert(LEADER_KEY, text(leader));
        }
        status
    }
}

/// Returns the kind of a peer's rejection.
pub(crate) fn rejection_kind(status: &Status) -> Option<&str> {
    status.metadata().get(REFUSAL_KEY)?.to_str().ok()
}

/// Returns the leader's peer address, from the answer of a peer that does not lead.
pub(crate) fn leader_hint(status: &Status) -> Option<&str> {
    status.metadata().get(LEADER_KEY)?.to_str().ok().filter(|leader| !leader.is_empty())
}

/// The identity of this node, once it has a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnIdentity(Arc<ArcSwapOption<NodeIdentity>>);

impl OwnIdentity {
    pub(crate) fn get(&self) -> Option<Arc<NodeIdentity>> {
        self.0.load_full()
    }

    pub(crate) fn set(&self, identity: NodeIdentity) {
        self.0.store(Some(Arc::new(identity)));
    }

    /// Admits a call from a member of this cluster to this node.
    pub(crate) fn admit(&self, metadata: &MetadataMap) -> Result<(), PeerRejection> {
        check_protocol(metadata)?;
        let ours = self.get().ok_or(PeerRejection::NoCluster)?;
        let theirs = read(metadata, CLUSTER_KEY);
        if theirs != ours.cluster.to_string() {
            return Err(PeerRejection::ForeignCluster {
                theirs: theirs.to_owned(),
                ours: ours.cluster,
            });
        }
        let meant = read(metadata, TO_KEY);
        if !meant.is_empty() && meant != ours.node.to_string() {
            return Err(PeerRejection::OtherNode { meant: meant.to_owned(), found: ours.node });
        }
        Ok(())
    }
}

/// Returns the caller's id, if the caller names this cluster.
pub(crate) fn calling_node(metadata: &MetadataMap, ours: &NodeIdentity) -> Option<NodeId> {
    let id = read(metadata, FROM_KEY).strip_prefix('n')?.parse().ok()?;
    (read(metadata, CLUSTER_KEY) == ours.cluster.to_string()).then_some(NodeId(id))
}

/// Returns true if a call is for a certain member of the caller's cluster.
pub(crate) fn is_for_member(metadata: &MetadataMap) -> bool {
    !read(metadata, TO_KEY).is_empty()
}

/// Admits a call of any caller that speaks this protocol.
pub(crate) fn check_protocol(metadata: &MetadataMap) -> Result<(), PeerRejection> {
    let theirs = read(metadata, PROTOCOL_KEY);
    if theirs == PROTOCOL.to_string() {
        Ok(())
    } else {
        Err(PeerRejection::Protocol { theirs: theirs.to_owned() })
    }
}

fn read<'a>(metadata: &'a MetadataMap, key: &str) -> &'a str {
    metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn text(value: &impl fmt::Display) -> MetadataValue<tonic::metadata::Ascii> {
    MetadataValue::try_from(value.to_string()).unwrap_or_else(|_| MetadataValue::from_static(""))
}

/// Calls peers, over one connection each.
#[derive(Debug)]
pub(crate) struct PeerDialer {
    transport: PeerTransport,
    identity: OwnIdentity,
    address_book: AddressBook,
    round_trips: RoundTrips,
    /// The connections, and when each was created if it uses TLS. Held for a few lines, and never
    /// across an await.
    channels: Mutex<BTreeMap<String, (Channel, Option<Instant>)>>,
}

impl PeerDialer {
    pub(crate) fn new(transport: PeerTransport, known: OwnIdentity, book: AddressBook) -> Self {
        let round_trips = RoundTrips::default();
        let channels = Mutex::default();
        Self { transport, identity: known, address_book: book, round_trips, channels }
    }

    /// Returns the peers' addresses.
    pub(crate) const fn address_book(&self) -> &AddressBook {
        &self.address_book
    }

    /// Returns the peers' round-trip times, by address.
    pub(crate) const fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// Returns the client for a peer. It connects with the first call.
    pub(crate) fn client(&self, address: &str) -> Result<PeerClient<Channel>, Status> {
        self.channel(address).map(PeerClient::new)
    }

    /// Returns the connection to a peer, for any service.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = lock(&self.channels);
        if let Some((channel, _)) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = (self.transport.endpoint)(address).map_err(|error| {
            Status::new(
                Code::InvalidArgument,
                format!("{address:?} is not a valid address: {error}"),
            )
        })?;
        let uses_tls = endpoint.uri().scheme_str() == Some("https");
        let channel = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .connect_lazy();
        channels.insert(address.to_owned(), (channel.clone(), uses_tls.then(Instant::now)));
        Ok(channel)
    }

    /// Opens a new connection for the next call if this failure may be one of TLS. A connection
    /// keeps the certificate and the authority from its start, even if it reconnects, and both may
    /// have been replaced since.
    pub(crate) fn renew_after(&self, address: &str, failure: &Status) {
        if rejection_kind(failure).is_some() {
            return;
        }
        let mut channels = lock(&self.channels);
        let is_new = |created: &Instant| created.elapsed() < RENEW_AFTER;
        channels
            .retain(|known, (_, created)| known != address || created.as_ref().is_none_or(is_new));
    }

    /// Asks a node for its identity, and measures the response time.
    pub(crate) async fn hello(&self, address: &str) -> Result<pb::RaftHelloReply, Status> {
        let mut client = self.client(address)?;
        let mut ask = async || {
            let request = self.request(None, pb::RaftHello {});
            with_timeout(REPLY_TIMEOUT, client.hello(request)).await
        };
        let renew = |failure: &Status| self.renew_after(address, failure);
        if !self.round_trips.knows(address) {
            // This answer has to wait for the connection.
            ask().await.inspect_err(renew)?;
        }
        let sent_at = Instant::now();
        let reply = ask().await.inspect_err(renew)?;
        self.round_trips.note(address, sent_at.elapsed());
        Ok(reply.into_inner())
    }

    /// Builds a request with the identity of this node and the id of the target.
    pub(crate) fn request<T>(&self, to: Option<NodeId>, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(PROTOCOL_KEY, text(&PROTOCOL));
        if let Some(identity) = self.identity.get() {
            metadata.insert(CLUSTER_KEY, text(&identity.cluster));
            metadata.insert(FROM_KEY, text(&identity.node));
        }
        if let Some(to) = to {
            metadata.insert(TO_KEY, text(&to));
        }
        (self.transport.sign)(metadata);
        request
    }
}

/// Ends a call after a timeout.
pub(crate) async fn with_timeout<T>(
    time: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::time::timeout(time, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}
