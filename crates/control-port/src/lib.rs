//! The server of assigner nodes, distributors and proxies: access, calls and metrics.
//!
//! `port` assembles it. It is a crate of its own, because programs that only look up keys serve
//! nothing.

pub mod access_file;
pub mod access_config;
pub mod certificate_check;
pub mod guard;
pub mod admission;
pub mod job_access;
pub mod sse_watch;
pub mod load_relay;
pub mod owner_call;
pub mod load_call;
pub mod autosharding;
pub mod open_metrics;
pub mod metric_table;
pub mod process_metrics;
pub mod port;
