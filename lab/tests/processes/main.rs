//! Tests that run the lab: `cargo test --workspace --test processes`.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

mod benches;
mod figures;
