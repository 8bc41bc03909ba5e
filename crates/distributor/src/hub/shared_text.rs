//! The text of an update for watchers without gRPC. The first of them writes it, and all others
//! share it.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mandoline_plumbing::lock::lock;

/// The pieces of a text, as far as any watcher has read it. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SharedText(Arc<Mutex<Vec<Bytes>>>);

impl SharedText {
    /// Returns a piece, and calls `write` if no watcher has asked for it before. Each watcher asks
    /// in order, from 0.
    pub fn piece(&self, index: usize, write: impl FnOnce() -> String) -> Bytes {
        let mut pieces = lock(&self.0);
        if index == pieces.len() {
            pieces.push(write().into_bytes().into_boxed_slice().into());
        }
        pieces[index].clone()
    }
}
