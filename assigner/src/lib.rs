//! The replicated control plane of Mandoline: it decides on the tasks for every slice.
//!
//! This crate is the shell around the leader in `core`. `raft` replicates the leader's decisions,
//! `leader_loop` runs the leader, `alarms` watches both, `api` answers tasks and operators, and
//! `assigner` assembles one node. Read downward: a module uses only modules above it.

pub mod wall_clock;
pub mod config;
pub mod incidents;
mod task_loss;
pub mod work_board;
pub mod raft;
mod peer_transport;
pub mod sessions;
pub mod leader_loop;
pub mod job_state;
pub mod alarms;
pub mod task_load_history;
pub mod heat_recorder;
pub mod metrics;
pub mod api;
pub mod status_pages;
mod node_pages;
pub mod assigner;
