//! The atomics for `guard_count`. `tests/guard_count.rs` replaces this module with loom's.

pub(crate) use std::sync::atomic::{AtomicU64, Ordering};
