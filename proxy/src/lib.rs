//! The L7 proxy of Mandoline: sends each request to the task that owns its key.
//!
//! Each core has a single-threaded runtime. On a request's path the cores share nothing except the
//! assignment. A request passes through these stages, all called from `serve::serve`:
//!
//! ```text
//! listen -> identify -> admit -> shield -> authenticate -> cache -> key -> pause -> route -> overload -> forward -> observe
//! ```

mod preferences;
pub mod file_stamp;
pub mod template;
pub mod free_memory;
pub mod output_counts;
pub mod request_record;
pub mod trace;
pub mod access_log;
pub mod lookup;
pub mod response_cache;
pub mod limits;
pub mod metrics;
pub mod no_assignment;
mod own_responses;
pub mod messages;
pub mod config;
mod hold;
pub mod upstreams;
pub mod identity;
pub mod tables;
pub mod active_config;
mod script;
mod session_loads;
mod workers;
pub mod stages;
pub mod explain;
pub mod listeners;
pub mod config_switch;
pub mod pause_reporter;
mod status_page;
mod admin;
pub mod proxy;
pub mod services;
pub mod file;
mod documents;
mod reload;
pub mod process;

#[cfg(test)]
mod tests;
