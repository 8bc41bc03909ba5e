//! The configuration of a node: its addresses, its data directory, its way into a cluster, and
//! access. Values are checked here, once. Flags and files belong to the command line.

use std::net::SocketAddr;
use std::path::PathBuf;

use mandoline_access::join_token::JoinToken;
use mandoline_control_port::access_config::{AccessConfig, OpenPortError};
use mandoline_core::model::task::Address;
use mandoline_distributor::node_address::NodeAddress;

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct AssignerConfig {
    /// The address for callers and operators.
    pub listen: SocketAddr,
    /// The address for peers.
    pub peer_listen: SocketAddr,
    /// The address that callers and peers are given, if it differs from the address that the node
    /// listens on.
    pub advertise: Option<NodeAddress>,
    /// The directory of the log and the snapshots.
    pub data: PathBuf,
    /// The node's way into a cluster.
    pub start: StartMode,
    /// TLS and the token of the cluster.
    pub access: AccessConfig,
    /// The token that changes by people need. `None`: they need no more than other calls.
    pub operator_token: Option<JoinToken>,
    /// Whether the node serves the autosharding protocol.
    pub autosharding: bool,
}

/// A node's way into a cluster. Only the first start counts: later starts find the answer on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The node founds a cluster of one. Others may join it.
    Init,
    /// The node founds a cluster with these nodes, itself among them. Each of them needs the same
    /// list.
    Peers(Vec<NodeAddress>),
    /// The node joins the cluster of this peer address.
    Join(Address),
    /// The node is a member already, according to its disk.
    ExistingMember,
}

/// A reason to reject a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignerConfigError {
    /// Strangers could reach the node.
    #[error(transparent)]
    Open(#[from] OpenPortError),
    /// A list names a node twice.
    #[error("the list of peers names {0} twice")]
    Twice(Address),
    /// There are no peers, or too many: more members would not vote faster.
    #[error("the list of peers has {0} entries: list 1 to {PEERS_MAX}, preferably 3 or 5")]
    Count(usize),
    /// Other nodes cannot call a wildcard address.
    #[error(
        "other nodes cannot connect to {0}: give --advertise HOST, with a host that they can reach"
    )]
    Wildcard(SocketAddr),
}

/// The most members that found a cluster.
const PEERS_MAX: usize = 9;

impl AssignerConfig {
    /// Rejects impossible values, and a port that strangers could reach by an oversight.
    pub fn check(&self) -> Result<(), AssignerConfigError> {
        for address in [self.listen, self.peer_listen] {
            self.access.check(address)?;
            if self.advertise.is_none() && address.ip().is_unspecified() {
                return Err(AssignerConfigError::Wildcard(address));
            }
        }
        let StartMode::Peers(founders) = &self.start else { return Ok(()) };
        if founders.is_empty() || founders.len() > PEERS_MAX {
            return Err(AssignerConfigError::Count(founders.len()));
        }
        let mut peers: Vec<&Address> = founders.iter().map(|founder| &founder.peer).collect();
        peers.sort();
        match peers.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(AssignerConfigError::Twice(pair[0].clone())),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_distributor::cluster_tls::ClusterTls;

    use super::*;

    fn config(listen: &str, access: AccessConfig) -> AssignerConfig {
        AssignerConfig {
            listen: listen.parse().unwrap(),
            peer_listen: "127.0.0.1:7401".parse().unwrap(),
            advertise: None,
            data: PathBuf::from("data"),
            start: StartMode::Init,
            access,
            operator_token: None,
            autosharding: false,
        }
    }

    #[test]
    fn an_address_that_others_reach_needs_tls_and_a_token() {
        let token = JoinToken::new("0123456789abcdef").unwrap();
        let tls = ClusterTls::default();
        let open = "10.0.0.7:7400";
        assert_eq!(config("127.0.0.1:7400", AccessConfig::default()).check(), Ok(()));
        let bare = config(open, AccessConfig::default()).check().unwrap_err().to_string();
        assert!(bare.contains("TLS") && bare.contains("--insecure"), "{bare}");
        let no_token = AccessConfig { tls: Some(tls.clone()), ..AccessConfig::default() };
        assert!(config(open, no_token).check().unwrap_err().to_string().contains("a token"));
        let full = AccessConfig { tls: Some(tls), token: Some(token), ..AccessConfig::default() };
        assert_eq!(config(open, full).check(), Ok(()));
        let insecure = AccessConfig { insecure: true, ..AccessConfig::default() };
        assert_eq!(config(open, insecure.clone()).check(), Ok(()));
        assert!(config("0.0.0.0:7400", insecure).check().is_err(), "nobody can call a wildcard");
    }

    #[test]
    fn a_list_of_peers_names_each_once() {
        let with = |texts: &[&str]| {
            let founders = texts.iter().map(|text| text.parse().unwrap()).collect();
            AssignerConfig {
                start: StartMode::Peers(founders),
                ..config("127.0.0.1:7400", AccessConfig::default())
            }
        };
        assert_eq!(with(&["a", "b", "c"]).check(), Ok(()));
        assert_eq!(
            with(&["a", "b", "a"]).check(),
            Err(AssignerConfigError::Twice("a:7401".parse().unwrap()))
        );
        assert_eq!(with(&[]).check(), Err(AssignerConfigError::Count(0)));
    }
}
