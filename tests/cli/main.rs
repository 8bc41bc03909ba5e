//! Quick tests of the real binary: the main job, the examples, the simulator and wrong usage.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

#[allow(dead_code)] // `bench` uses the rest of it
#[path = "../../crates/lab/src/bench/processes.rs"]
mod processes;
#[allow(dead_code)] // the target `processes` uses the rest of it
#[path = "../harness.rs"]
mod harness;
mod usage_errors;
mod dev;
mod examples;
mod sim_cluster;
mod sim_fleet;
mod sim_changes;
mod sim_chaos;
mod sim_balance;
mod sim_advise;
mod sim_llm;
