//! Programs to try and measure Mandoline: the sample service, a cluster in one process, load
//! drivers, benches and the simulator's commands. The binary mounts them as `demo`, `dev`, `bench`
//! and `sim`.

mod cpu_clock;
mod quantile;
mod free_ports;
mod demo;
mod drive;
pub mod demo_task;
pub mod dev;
pub mod bench;
pub mod sim;
