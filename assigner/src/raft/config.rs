//! The configuration of a node's Raft.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mandoline_control_port::access_file::AccessFile;
use mandoline_core::log::feature::Feature;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::raft::disk::Storage;
use crate::raft::types::ClusterMember;

/// The configuration of a node's Raft.
pub struct RaftConfig {
    /// The storage for identity, vote, log and snapshot.
    pub storage: Storage,
    /// The node's addresses.
    pub member: ClusterMember,
    /// The first step of a node with nothing on disk. Later starts take the identity from the disk.
    pub bootstrap: Bootstrap,
    /// The timeouts for peers that are near.
    pub timings: Timings,
    /// The schedule for snapshots.
    pub snapshots: SnapshotSchedule,
    /// The connection to the peers.
    pub transport: PeerTransport,
    /// The log features that this version supports: [`Feature::ALL`].
    pub features: &'static [Feature],
    /// The node's access file. All nodes should have the same.
    pub access_file: Option<AccessFile>,
}

/// The first step of a node with nothing on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// Founds a cluster of one: `--init`.
    Alone,
    /// Founds a cluster with these nodes, itself among them: `--peers`. Each node needs the same
    /// list in the same order. All must be up once; the first in the list coordinates.
    Together(Vec<ClusterMember>),
    /// Asks one of these peer addresses for a new id, and joins: `--join`.
    Join(Vec<String>),
    /// Stops with an error, because the options have no way into a cluster.
    Refuse,
}

/// The timeouts of a node. They grow by themselves if peers are far away, or stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// The interval between the heartbeats of a leader.
    pub heartbeat: Duration,
    /// The shortest wait of a follower before it stands for election.
    pub election_min: Duration,
    /// The longest such wait. A leader without answers from a quorum steps down after twice this
    /// time.
    pub election_max: Duration,
    /// The timeout for a proposal. After it, the result is unknown.
    pub proposal_timeout: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            // Replacing a dead leader takes up to twice this time. The goal for the next change is
            // 1.2 s.
            election_max: Duration::from_millis(550),
            proposal_timeout: Duration::from_secs(5),
        }
    }
}

/// The schedule for snapshots, and the part of the log that stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSchedule {
    /// Entries between two snapshots: few enough to apply them again in a second or two.
    pub every: u64,
    /// Entries that stay in the log although a snapshot has them. A node that was away for a moment
    /// catches up with them, which is cheaper than a snapshot.
    pub keep: u64,
    /// The most bytes on disk between two snapshots, however few entries they are. The loads of a
    /// million slices weigh megabytes, and come once a minute. The part of the log in such a
    /// snapshot is removed at once.
    pub bytes: u64,
}

impl Default for SnapshotSchedule {
    fn default() -> Self {
        Self { every: 5_000, keep: 1_000, bytes: 64 << 20 }
    }
}

type MakeEndpoint = dyn Fn(&str) -> Result<Endpoint, tonic::transport::Error> + Send + Sync;
type Sign = dyn Fn(&mut MetadataMap) + Send + Sync;

/// The connection of a node to its peers.
#[derive(Clone)]
pub struct PeerTransport {
    /// Makes the endpoint for a peer's `host:port`, with its scheme and TLS. The dialer adds
    /// timeouts and keep-alive.
    pub endpoint: Arc<MakeEndpoint>,
    /// Adds credentials to each call, such as a join token.
    pub sign: Arc<Sign>,
}

impl PeerTransport {
    /// Returns a transport over plain HTTP/2, for loopback.
    pub fn plain() -> Self {
        Self {
            endpoint: Arc::new(|address| Endpoint::from_shared(format!("http://{address}"))),
            sign: Arc::new(|_| ()),
        }
    }
}

impl fmt::Debug for PeerTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}
