//! All metrics of the proxy. Each worker has its own counters. They are added up when somebody
//! reads the page `/metrics`.

pub mod counters;
pub mod stats;
mod tables;
mod page;
