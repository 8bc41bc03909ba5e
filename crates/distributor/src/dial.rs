//! Carries out an attempt of `core::dialer`: connects to one of its assigners, and asks for a
//! relay.

use std::hash::{BuildHasher, RandomState};

use futures_util::future::select_ok;
use mandoline_core::caller::dialer::HEAD_START;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::Address;
use mandoline_proto::metadata::UNREACHED_LEADER;
use tokio::time::sleep;
use tonic::Request;

/// Returns the first connection to one of the assigners, or the last failure. Each assigner has a
/// head start over the next.
pub async fn first_connection<C, E, F>(
    assigners: &[Address],
    connect: impl Fn(Address) -> F,
) -> Result<(Address, C), (Address, E)>
where
    F: Future<Output = Result<C, E>>,
{
    let attempts = assigners.iter().zip(0..).map(|(address, index)| {
        let connecting = connect(address.clone());
        let address = address.clone();
        Box::pin(async move {
            if index > 0 {
                sleep(HEAD_START * index).await;
            }
            match connecting.await {
                Ok(connection) => Ok((address, connection)),
                Err(error) => Err((address, error)),
            }
        })
    });
    let attempts: Vec<_> = attempts.collect();
    select_ok(attempts).await.map(|(first, _)| first)
}

/// Returns a request for the leader. If `unreached_leader` still leads, a node in contact with it
/// relays the request.
pub fn leader_request<T>(message: T, unreached_leader: Option<NodeId>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(NodeId(leader)) = unreached_leader {
        request.metadata_mut().insert(UNREACHED_LEADER, leader.into());
    }
    request
}

/// Returns a random number, different in each process: the standard library seeds each
/// `RandomState` from the system's randomness.
pub fn random_seed() -> u64 {
    RandomState::new().hash_one((std::process::id(), std::time::UNIX_EPOCH.elapsed().ok()))
}
