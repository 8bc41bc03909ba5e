//! Tests for the clients of all languages. `bindings/README.md` describes their drivers and the
//! suite.

mod rust_driver;
mod driver;
mod event;
mod peers;
mod suite;
mod same_owners;
mod under_load;
mod stale_node;
