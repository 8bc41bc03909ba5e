//! Quick tests of the real binary: the main job, the set-up, the simulator and wrong usage.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

mod usage_errors;
mod command_reference;
mod dev;
mod setup;
mod setup_services;
mod sim_cluster;
mod sim_fleet;
mod sim_changes;
mod sim_chaos;
mod sim_balance;
mod sim_rounds;
mod sim_advise;
mod sim_llm;
