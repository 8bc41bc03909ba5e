//! Routing for HTTP and gRPC programs, on either side of a request.
//!
//! | program | type | task |
//! |---|---|---|
//! | a gRPC client | [`channel::Channel`] | sends each call to its key's owner; replaces tonic's own channel |
//! | an HTTP client | [`route::RouteLayer`] | does the same for any HTTP client that is a `tower::Service` |
//! | a task that calls another service | [`client::Client`] | is such a client, with the task's certificate |
//! | a server | [`ownership::OwnershipLayer`] | refuses requests for other keys, and names the owner |
//! | a server | [`load::LoadLayer`] | counts the cost of requests, for the task's report |
//! | a server that forwards | [`backhaul::BackhaulLayer`] | serves its own keys and forwards other requests |
//!
//! All find the key by the same [`key::KeyFrom`], and send and read refusals as a
//! [`rejection::Rejection`].
//!
//! # Errors
//!
//! Servers, applications that forward and gRPC clients answer as the second and third column say.
//! An HTTP client with [`route::RouteLayer`] gets an error instead of a response. The last column
//! is what a caller gets from `mandoline proxy` in the same case.
//!
//! | what is wrong | HTTP | gRPC | the proxy |
//! |---|---|---|---|
//! | no key, two keys, an empty key | 400 | `INVALID_ARGUMENT` | 400 |
//! | a key over 8 KiB | 431 | `INVALID_ARGUMENT` | 400; 431 if the whole head is longer than 32 KiB |
//! | another task owns the key | 421, `mandoline-owner`, `mandoline-generation` | `FAILED_PRECONDITION`, `NOT_OWNER` | asks the owner, else 503 |
//! | the key's slice is moving | 503, `mandoline-transit` | `UNAVAILABLE`, `IN_TRANSIT` | holds the request; 503 if that takes too long |
//! | the task has no lease | 503, `Retry-After` | `UNAVAILABLE`, `NO_LEASE` | passes that on |
//! | the key and its state left during the request | 502, or the body fails | `UNAVAILABLE` | passes that on |
//! | the owner cannot be reached, or its address does not resolve | 502, `connection_terminated` | `UNAVAILABLE`, with the address | 503, `connection_refused` |
//! | the owner's address is invalid | 502, `destination_not_found` | `UNAVAILABLE` | 503, `connection_refused` |
//! | no task accepts a forwarded request within 10 s | 503, `destination_unavailable` | `UNAVAILABLE` | as in HTTP |
//! | no gateway of the region can be reached | 503, `destination_unavailable; details="region us"` | `UNAVAILABLE`, with the region | as in HTTP |
//! | a gateway is not in the region that it is listed for | 502, `proxy_loop_detected` | `INTERNAL` | as in HTTP |
//! | a request from another region would leave this one too | 421, `mandoline-generation` | `FAILED_PRECONDITION` | as in HTTP |
//! | a forwarded request came back | 502, `proxy_loop_detected` | `INTERNAL` | 508, `proxy_loop_detected` |
//! | the owner breaks off within its response | the body fails | `UNAVAILABLE`, if forwarded | the same |
//! | a task accepts and never answers | the caller's own deadline | `DEADLINE_EXCEEDED` | 504, `http_response_timeout` |
//! | the assignment is older than allowed | 503, `destination_unavailable` | `UNAVAILABLE` | as in HTTP |
//! | no assignment is known, and the only source answers for another job | 503, `destination_unavailable` | `UNAVAILABLE` | as in HTTP |
//!
//! Names with underscores in lower case stand in the header `Proxy-Status: NAME; error=..`.
//! `NOT_OWNER`, `IN_TRANSIT` and `NO_LEASE` are the reason in gRPC's `ErrorInfo`. An application's
//! own 421 or 503 lacks the `mandoline-` fields, and reaches the caller unchanged.

pub mod headers;
#[cfg(feature = "json")]
mod conversation;
#[cfg(feature = "json")]
mod json_field;
pub mod key;
pub mod rejection;
pub mod replay;
mod retry_budget;
#[doc(hidden)] // Shared with the proxy and the gate.
pub mod forwarding;
#[doc(hidden)] // Shared with the proxy.
pub mod grpc_timeout;
#[doc(hidden)] // Shared with the proxy and the gate.
pub mod grpc_end;
pub(crate) mod cut;
mod connect;
mod http2;
pub mod verdict;
pub mod route;
pub mod stall;
pub mod channel;
pub mod load;
pub mod ownership;
pub mod backhaul;
pub mod client;

#[cfg(test)]
mod tests;
