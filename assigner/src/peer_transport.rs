//! The connection of a node to its peers: with the TLS and the token of the cluster, and the proof
//! of the operators' token.

use std::sync::Arc;

use mandoline_access::join_token::JoinToken;
use mandoline_control_port::access_config::{AccessConfig, client_tls};
use mandoline_proto::metadata::NODE_PROOF;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::raft::config::PeerTransport;

/// Returns the transport for calls between nodes.
pub(crate) fn peer_transport(access: &AccessConfig, operators: Option<JoinToken>) -> PeerTransport {
    let tls = access.tls.clone();
    let endpoint = move |address: &str| match &tls {
        Some(tls) => {
            Endpoint::from_shared(format!("https://{address}"))?.tls_config(client_tls(tls))
        }
        None => Endpoint::from_shared(format!("http://{address}")),
    };
    let token = access.token.clone();
    let sign = move |metadata: &mut MetadataMap| {
        if let Some(token) = &token {
            metadata.insert(HEADER, token.header());
        }
        if let Some(operators) = &operators {
            metadata.insert(NODE_PROOF, operators.proof());
        }
    };
    PeerTransport { endpoint: Arc::new(endpoint), sign: Arc::new(sign) }
}

const HEADER: &str = "authorization";
