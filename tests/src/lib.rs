//! The harness of all tests that start the `mandoline` binary, and of the lab.
//!
//! Blocking tests start assigners by [`nodes`], and use the command line. Async tests use
//! [`cluster`], which calls the admin API.
// Nothing that is shipped uses this crate, so it follows the rules of tests.
#![allow(clippy::unwrap_used, missing_docs)]

pub mod wait;
pub mod paths;
pub mod ports;
pub mod command;
pub mod process;
pub mod postgres;
pub mod http;
pub mod echo;
pub mod cluster;
pub mod jobs;
pub mod nodes;
pub mod two_tasks;
