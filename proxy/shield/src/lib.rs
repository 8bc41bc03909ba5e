//! Decides which requests may pass. It does no I/O and reads no clock: the proxy gives it requests
//! and times.

pub mod networks;
pub mod patterns;
pub mod client_hash;
pub mod rate;
mod hashed_map;
mod slot_leases;
pub mod slot_table;
pub mod loans;
pub mod rate_table;
pub mod challenge;
pub mod adaptive_limit;
pub mod fair_queue;
pub mod task_turns;
