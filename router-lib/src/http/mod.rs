//! Routing for HTTP and gRPC programs, on either side of a request.
//!
//! | program | type | task |
//! |---|---|---|
//! | a gRPC client | [`channel::Channel`] | sends each call to its key's owner; replaces tonic's own channel |
//! | an HTTP client | [`route::RouteLayer`] | does the same for any HTTP client that is a `tower::Service` |
//! | a server | [`ownership::OwnershipLayer`] | refuses requests for other keys, and names the owner |
//! | a server | [`load::LoadLayer`] | counts the cost of requests, for the task's report |
//! | a server that forwards | [`backhaul::BackhaulLayer`] | serves its own keys and forwards other requests |
//!
//! All find the key by the same [`key::KeyFrom`], and send and read refusals as a [`rejection::Rejection`].

pub mod headers;
/// The former name of [`headers`].
#[deprecated(note = "renamed to `headers`")]
pub mod names {
    pub use crate::http::headers::*;
}
#[cfg(feature = "json")]
mod conversation;
#[cfg(feature = "json")]
mod json_field;
pub mod key;
pub mod rejection;
/// The former name of [`rejection`].
#[deprecated(note = "renamed to `rejection`")]
pub mod refused {
    pub use crate::http::rejection::*;
}
pub mod replay;
mod retry_budget;
mod grpc_timeout;
mod connect;
mod http2;
pub mod verdict;
pub mod route;
pub mod channel;
pub mod load;
pub mod ownership;
/// The former name of [`ownership`].
#[deprecated(note = "renamed to `ownership`")]
pub mod own {
    pub use crate::http::ownership::*;
}
pub mod backhaul;

#[cfg(test)]
mod tests;
