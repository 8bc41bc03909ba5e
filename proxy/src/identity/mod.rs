//! Who sends a request: the address of the client, the proxies in between, and the proofs of
//! callers.

pub mod auth_method;
pub(crate) mod client;
pub(crate) mod forwarded_chain;
pub(crate) mod header_rewrite;
pub(crate) mod callers;
