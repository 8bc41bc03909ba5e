//! Measurements that need the helpers of these tests. Their results depend on the machine, so CI
//! only compiles them. Run one at a time, on an idle machine.

#[cfg(target_os = "linux")]
mod at_rest;
mod rehearsal;
mod simulator_matches_dev;
