//! The commands to try Mandoline with: the sample service (`demo`), a cluster in one process with
//! its load (`dev`), and the simulator (`sim`). The lab and the tests use some of their parts.

pub mod cpu_clock;
pub mod quantile;
pub mod free_ports;
mod demo;
pub mod drive;
pub mod demo_task;
pub mod dev;
pub mod sim;
