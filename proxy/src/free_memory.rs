//! Lets a quiet worker give memory back. After a burst, connections free their buffers, but the
//! allocator keeps that memory until the worker allocates again.

use std::sync::OnceLock;

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Names the function that releases the free memory of its thread. Only the binary knows its
/// allocator.
pub fn release_by(release: fn()) {
    RELEASE.get_or_init(|| release);
}

pub(crate) fn release() {
    RELEASE.get().inspect(|release| release());
}
