//! Simulation of Mandoline's decisions on a virtual clock, and the loads for it: real traces,
//! access logs and synthetic keys.
//!
//! The crate is synchronous and has no side effects except reading files. `mandoline dev` drives a
//! running system with the same requests. Modules are listed in order of use: each uses only those
//! above it.

#[cfg(test)]
mod recorded_traces;
pub mod timed_request;
pub mod time_spreader;
pub mod trace;
pub mod access_log;
pub mod input_lines;
mod timeline;
pub mod log_reader;
pub mod replay;
pub mod workload;
pub mod percentile;
pub mod interval;
pub mod synthetic;
pub mod fleet;
pub mod layout;
pub mod callers;
pub mod policy;
pub mod scenario;
pub mod contest;
pub mod registry;
pub mod rebalancing;
pub mod sensitivity;
pub mod virtual_job;
mod lru;
pub mod cache_service;
pub mod changes;
pub mod queues;
mod load_survey;
pub mod advise;
pub mod llm;
pub mod chaos;
pub mod check;
pub mod cluster;
pub mod outage;
