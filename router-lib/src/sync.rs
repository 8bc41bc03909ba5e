//! Locks, and the atomics for `guard_count`: `tests/guard_count.rs` replaces this module, and so
//! the atomics, with loom's.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use std::sync::atomic::{AtomicU64, Ordering};

/// Locks a mutex, even after a panic: no panic leaves half a change in the data that this crate
/// locks so.
#[inline]
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
