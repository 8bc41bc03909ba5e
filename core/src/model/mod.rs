//! The vocabulary of all parts: keys, slices, tasks, jobs, assignments and reports.

#[macro_use]
pub mod text;
pub mod time;
pub mod backoff;
pub mod origin;
pub mod user_error;
pub mod closest;
pub mod name;
pub mod node_id;
pub mod key_hash;
pub mod key_source;
pub mod key_recipe;
pub mod slice;
pub mod slice_map;
pub mod generation;
pub mod request_tls;
pub mod abilities;
pub mod exemption;
pub mod task;
pub(crate) mod session_index;
pub mod region;
pub mod load;
pub mod spec;
pub mod internal_jobs;
pub mod sketch;
pub mod hand_off;
pub mod assignment;
pub mod consent;
pub mod reload;
pub mod sticky;
pub mod work_report;
pub mod sockets;
pub mod answers;
pub mod report;
pub mod delta;
