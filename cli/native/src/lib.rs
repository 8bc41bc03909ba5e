//! Settings of the C libraries in the binary. They need `unsafe`, which all other crates forbid.

pub mod name_service;
