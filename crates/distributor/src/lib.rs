//! Serves assignments to watchers, and follows upstream servers.
//!
//! `hub` stores the latest assignments and sends each watcher everything once and deltas after
//! that, encoded once for all. `serve` offers a hub over gRPC. `follow` follows the assignment of a
//! job upstream, and `follow_subject` what all proxies know: the flags and the documents. Together
//! they are a fan-out tier. In an assigner the hub serves clients; in a slicelet or a proxy it
//! serves peers.
//!
//! All servers link this crate, so it also has `accept` and `connections`, by which their ports
//! take connections, with or without TLS.

#[doc(hidden)]
pub mod spans;
pub mod accept;
pub mod node_address;
pub mod hub;
pub mod cluster_tls;
pub mod client_certificate;
pub mod certificates;
pub mod connection_slots;
pub mod connections;
pub mod serve;
pub mod clock;
pub mod connect;
pub mod dial;
pub mod leader_client;
pub mod follow;
pub mod follow_subject;
pub mod follow_flags;
pub mod follow_documents;
#[cfg(test)]
mod tests;
