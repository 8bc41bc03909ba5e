//! What all proxies of a cluster share: pauses, documents and purges.

pub mod pause_flags;
pub mod documents;
pub mod document_store;
pub mod purges;
