//! Settings of the C libraries in the binary. They need `unsafe`, which all other crates forbid.

pub mod allocator;
pub mod name_service;
