//! A cluster of real processes on loopback: assigner nodes, tasks of the sample service, and
//! proxies. Each can be killed or stopped, and restarted with its data on disk. Dropping a handle
//! kills its process.
//!
//! The benches and the tests with processes share it.

mod process;
mod pages;
mod cluster;

pub use self::cluster::{
    Cluster, ClusterAccess, EchoProcess, LeadingNode, NodeProcess, ProxyOptions, ProxyProcess,
    START_WITHIN, TaskProcess, address,
};
pub use self::pages::{is_ready, page};
pub use self::process::{HAPROXY, NGINX, Process, memory_kib};
pub use crate::free_ports::{free_port, free_ports_in_a_row};
