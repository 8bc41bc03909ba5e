//! Decides which source to ask next, and after how long a pause.

use std::time::Duration;

use rand::RngExt;
use rand_xoshiro::SplitMix64;

use crate::caller::watch::{BACKOFF_FIRST, BACKOFF_MAX};
use crate::model::backoff::Backoff;

/// The rotation through sources and peers.
#[derive(Clone, Debug)]
pub(super) struct SourceRotation {
    /// The number of sources. `count` includes the peers.
    sources: usize,
    pub(super) count: usize,
    /// The source of the last `Ask`, or of the next one while waiting.
    pub(super) current: usize,
    /// The number of sources that failed since one succeeded, or since the peers were tried.
    sources_failed: usize,
    /// Failed attempts since something new was installed or a stream lasted.
    failures: u32,
}

impl SourceRotation {
    /// Begins at a random source, or at a random peer if there is no source.
    pub(super) fn new(sources: usize, peers: usize, prng: &mut SplitMix64) -> Self {
        assert!(sources + peers > 0, "there is at least one source or peer");
        let first = prng.random_range(0..if sources > 0 { sources } else { peers } as u64) as usize;
        Self { sources, count: sources + peers, current: first, sources_failed: 0, failures: 0 }
    }

    /// Returns true if the current source is a peer although there are sources.
    pub(super) const fn is_fallback(&self) -> bool {
        self.is_peer() && self.sources > 0
    }

    /// Records that the current source delivered something new.
    pub(super) const fn note_progress(&mut self) {
        self.failures = 0;
        self.sources_failed = 0;
    }

    /// Lets the next pause be short again.
    pub(super) const fn reset_backoff(&mut self) {
        self.failures = 0;
    }

    /// Moves on to the next source after a failure. Returns the longest pause before asking it.
    pub(super) fn advance(&mut self, prng: &mut SplitMix64) -> Duration {
        let round = self.failures / self.count as u32;
        let pause = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX).after(round);
        self.current = self.next_source(prng);
        debug_assert!(self.current < self.count, "the next source is in the list");
        self.failures = self.failures.saturating_add(1);
        pause
    }

    /// Tries all sources in turn, then all peers, then the sources again. From a peer that worked
    /// it returns to the sources.
    fn next_source(&mut self, prng: &mut SplitMix64) -> usize {
        if self.sources == 0 {
            return (self.current + 1) % self.count;
        }
        if self.is_peer() {
            let next = self.current + 1;
            let has_worked = self.failures == 0;
            let tries_peers = next < self.count && !has_worked;
            return if tries_peers {
                next
            } else {
                prng.random_range(0..self.sources as u64) as usize
            };
        }
        self.sources_failed += 1;
        if self.sources_failed < self.sources || self.count == self.sources {
            return (self.current + 1) % self.sources;
        }
        self.sources_failed = 0;
        self.sources
    }

    const fn is_peer(&self) -> bool {
        self.current >= self.sources
    }
}
