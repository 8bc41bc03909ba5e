//! The limits of a batch: the keys that one offer carries.
//!
//! All keys of a batch are closed until it is done. So it ends after a short time or a few bytes,
//! and the other keys are served meanwhile.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::owner::store::STATE_MAX_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::key_engine::loaded_keys::ExportedState;

/// The time after which an application gets no further call of a batch.
const CALLS_FOR: Duration = Duration::from_millis(500);
/// The bytes after which a batch gets no further key.
const FULL_BYTES: usize = 4 << 20;
/// The most bytes of a batch. Its last key may be the largest, and have a long text.
pub(super) const BATCH_MAX_BYTES: usize = FULL_BYTES + STATE_MAX_BYTES + (64 << 10);
/// How long a batch waits for memory. Its keys are closed meanwhile, and other batches end sooner.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The smallest size of a batch. Each batch becomes a slice, so they must not get too many.
const SIZE_MIN_BYTES: usize = 64 << 10;
/// An offer is slow from half of a pull's timeout on, and quick if twice its bytes are not slow.
const SLOW_OFFER: Duration = Duration::from_secs(3);
const QUICK_OFFER: Duration = Duration::from_secs(1);

/// The bytes that fill a batch. Over a slow link, full batches would time out again and again, so
/// the size follows the time that offers take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchSize(usize);

impl BatchSize {
    pub(super) const FULL: Self = Self(FULL_BYTES);

    /// Records an offer. One that fails at once says nothing about the link.
    pub(super) fn note_offer(&mut self, bytes: usize, took: Duration, is_answered: bool) {
        if took >= SLOW_OFFER {
            self.0 = (bytes / 4).clamp(SIZE_MIN_BYTES, self.0);
        } else if took < QUICK_OFFER && is_answered {
            self.0 = (bytes * 2).clamp(self.0, FULL_BYTES);
        }
    }
}

/// The time and the bytes that a batch has used on one side.
pub(super) struct BatchMeter {
    began: Instant,
    size: BatchSize,
    pub(super) bytes: usize,
    last_key: Option<SliceKey>,
}

impl BatchMeter {
    pub(super) fn start(size: BatchSize) -> Self {
        Self { began: Instant::now(), size, bytes: 0, last_key: None }
    }

    /// Returns true if the batch has room for the next key. The first key always fits. Keys with
    /// one hash stay together, because they can only move together.
    pub(super) fn admits(&mut self, key: SliceKey) -> bool {
        let has_room = self.bytes < self.size.0 && self.began.elapsed() < CALLS_FOR;
        let fits = self.last_key.is_none_or(|last| last == key || has_room);
        if fits {
            self.last_key = Some(key);
        }
        fits
    }
}

/// The memory for the batches of one direction.
pub(super) struct MemoryBudget(Arc<Semaphore>);

impl MemoryBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Waits until a batch of this size fits.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<Reservation, String> {
        if bytes > BATCH_MAX_BYTES {
            return Err(format!("a batch of {bytes} bytes is above the limit"));
        }
        match timeout(MEMORY_TIMEOUT, Arc::clone(&self.0).acquire_many_owned(bytes as u32)).await {
            Ok(permit) => Ok(Reservation(permit.expect("the semaphore is never closed"))),
            Err(_) => Err("the task's memory for moves is in use by earlier keys".to_owned()),
        }
    }
}

/// A batch's share of a budget, until it is dropped.
pub(super) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Ties a part of the share to a state, so that it stays in use for as long as any copy does.
    pub(super) fn charge(&mut self, state: ExportedState, bytes: usize) -> ExportedState {
        let charged = ChargedState { state: state.bytes, _share: self.0.split(bytes) };
        ExportedState { bytes: Bytes::from_owner(charged), ..state }
    }
}

struct ChargedState {
    state: Bytes,
    /// `None` in a batch above the limit, which the next owner refuses.
    _share: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ChargedState {
    fn as_ref(&self) -> &[u8] {
        &self.state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_shrink_on_a_slow_link_and_grow_again() {
        let mut size = BatchSize::FULL;
        for (kib, seconds, is_answered, next_kib) in [
            (800, 6, false, 200),
            (4_096, 6, false, 200),
            (200, 0, false, 200),
            (200, 2, true, 200),
            (200, 4, true, 64),
            (1, 0, true, 64),
            (64, 0, true, 128),
            (16_000, 0, true, 4_096),
        ] {
            size.note_offer(kib << 10, Duration::from_secs(seconds), is_answered);
            assert_eq!(size, BatchSize(next_kib << 10), "{kib} KiB in {seconds} s");
        }
    }
}
