//! The whole loop of a sharded cache: single requests, load reports, the leader's rounds, and an
//! LRU cache in each task. A ring and a bounded ring get the same requests.
//!
//! `contest` hands a planner the true load of each interval. Here the leader knows only the load
//! reports, so small counts and noise have their real effect.

pub mod balancer;
pub mod service;
pub mod log_replay;
