//! Maps whose keys are hashes already.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::{Mutex, MutexGuard};

use mandoline_plumbing::lock::lock;

/// A map by hashes.
pub(crate) type HashedMap<V> = HashMap<u64, V, BuildHasherDefault<HashIsKey>>;

/// A map by hashes for several cores. Each part has a lock of its own, so that they rarely wait for
/// each other.
#[derive(Debug, Default)]
pub(crate) struct SharedMap<V>([Mutex<HashedMap<V>>; PARTS]);

const PARTS: usize = 32;

impl<V> SharedMap<V> {
    /// Locks the part that has this key.
    pub(crate) fn part(&self, key: u64) -> MutexGuard<'_, HashedMap<V>> {
        // A map uses the lowest and the highest bits.
        let index = usize::try_from((key >> 32) % PARTS as u64).expect("there are few parts");
        lock(&self.0[index])
    }

    /// Locks all parts, one after the other.
    pub(crate) fn parts(&self) -> impl Iterator<Item = MutexGuard<'_, HashedMap<V>>> {
        self.0.iter().map(lock)
    }
}

/// Takes a key as its own hash.
#[derive(Default)]
pub(crate) struct HashIsKey(u64);

impl Hasher for HashIsKey {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("keys are numbers");
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = key;
    }
}
