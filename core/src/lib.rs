//! All decisions of Mandoline, without side effects: no clock, socket, thread, lock or randomness
//! of its own.
//!
//! The shells (`assigner`, `router-lib`, `proxy`) and the simulator pass in events and the time.
//! Core returns the actions to take.
//!
//! Modules are listed in order of use, and a module uses only those above it (`tests/tidy.rs`
//! checks). So the crate can be read from top to bottom.

#[macro_use]
pub mod text;
pub mod time;
pub mod backoff;
pub mod origin;
pub mod user_error;
pub mod closest;
pub mod name;
pub mod key_hash;
pub mod key_source;
pub mod key_recipe;
pub mod slice;
pub mod slice_map;
pub mod generation;
pub mod stamp;
pub mod store;
pub mod task;
pub mod request_tls;
pub mod retry;
mod session_index;
pub mod region;
pub mod replica_choice;
pub mod load;
pub mod spec;
pub mod internal_jobs;
pub mod sketch;
pub mod hand_off;
pub mod assignment;
pub mod consent;
pub mod reload;
pub mod sticky;
pub mod canary;
pub mod work_report;
pub mod finishing;
pub mod key_table;
pub mod key_capacity;
pub mod sockets;
pub mod answers;
pub mod report;
pub mod load_table;
pub mod unit_mismatch;
pub mod hot_keys;
pub mod brake;
pub mod caller_reports;
pub mod delta;
pub mod spill;
pub mod pause_flags;
pub mod documents;
pub mod document_store;
pub mod purges;
pub mod forecast;
pub mod ramp;
pub mod watch;
pub mod lease;
pub mod liveness;
pub mod health;
pub mod quarantine;
pub mod plan;
pub mod balance;
pub mod sizes;
pub mod heat_map;
pub mod feature;
pub mod command;
pub mod dialer;
pub mod reserved_slices;
pub mod state;
pub mod restart;
pub mod performance;
pub mod hints;
mod hand_off_tracker;
pub mod pause_tracker;
pub mod returning_tasks;
mod former_slices;
pub mod leader;
pub mod session;
pub mod outlook;
pub mod what_if;
pub mod saved_plan;
