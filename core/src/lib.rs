//! All decisions of Mandoline, without side effects: no clock, socket, thread, lock or randomness
//! of its own.
//!
//! The shells (`assigner`, `router-lib`, `proxy`) and the simulator pass in events and the time.
//! Core returns the actions to take.
//!
//! Modules are listed in order of use, and a module uses only those above it (`tests/tidy.rs`
//! checks). So the crate can be read from top to bottom.

#[macro_use]
pub mod model;
pub mod caller;
pub mod owner;
pub mod proxies;
pub mod balance;
pub mod log;
pub mod leader;
pub mod session;
