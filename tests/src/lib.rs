//! The harness of all tests that start the `mandoline` binary.
//!
//! Blocking tests start assigners by [`nodes`], and use the command line. Async tests use the
//! `Cluster` of the benches, which calls the admin API.
// Only tests use this crate, so it follows their rules.
#![allow(clippy::unwrap_used, missing_docs)]

pub mod wait;
pub mod paths;
pub mod ports;
pub mod command;
pub mod process;
pub mod postgres;
pub mod http;
pub mod jobs;
pub mod nodes;
pub mod two_tasks;
