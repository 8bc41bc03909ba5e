//! The reasons why a routed request has no response.

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::task::Address;

use crate::clerk::StaleAssignment;
use crate::gateways::{Gateway, Region};
use crate::http::replay::BoxError;
use crate::retry::AttemptsError;

/// The reason why there is no response.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// The request has no usable key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// No task accepted the request.
    #[error(transparent)]
    GaveUp(#[from] AttemptsError),
    /// The assignment may be older than allowed: see
    /// [`Routing::max_staleness`](crate::http::route::Routing::max_staleness).
    #[error(transparent)]
    TooOld(#[from] StaleAssignment),
    /// The task's address is not valid in a URI.
    #[error("requests cannot be sent to the task's address {0}: it is not valid in a URL")]
    Address(Address),
    /// The last task was unreachable, or broke off.
    #[error("no answer from the task at {address}")]
    Task {
        /// The task's address.
        address: Address,
        /// The cause.
        source: BoxError,
    },
    /// The key lives in another region, and no gateway there accepts a connection.
    #[error(
        "this key lives in region {0}, and no gateway there answers: check the gateways and the network"
    )]
    Lost(Region),
    /// The request came from another region, and the key lives in a third region, or in that one
    /// according to this region's assignment.
    #[error(
        "this key lives in region {region} by generation {generation}, but the request has no hops left to go there"
    )]
    Crossed {
        /// The region of the key.
        region: Region,
        /// The generation of this region's assignment.
        generation: Generation,
    },
    /// The gateway refuses keys of its region.
    #[error(
        "gateway {0} refuses keys of its region: check its address, and the region it is configured for"
    )]
    Astray(Gateway),
}
