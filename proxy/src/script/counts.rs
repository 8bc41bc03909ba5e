//! The counters that the scripts of all workers share.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// Counters by name. Each expires one window after its first increment.
#[derive(Debug, Default)]
pub(crate) struct SharedCounts {
    /// The names are spread over several locks, so that workers rarely wait.
    shards: [Mutex<Shard>; SHARDS],
    hasher: RandomState,
}

const SHARDS: usize = 16;

/// The most names at a time. Each takes some 100 bytes and its own length.
pub(crate) const NAMES_MAX: usize = 100_000;

/// The longest name in bytes.
pub(crate) const NAME_MAX_BYTES: usize = 256;

/// A full shard removes expired counters at most this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Shard {
    numbers: HashMap<Box<[u8]>, Count>,
    swept_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Count {
    number: u64,
    expires_at: Instant,
}

impl SharedCounts {
    /// Adds to a counter and returns its value. An expired counter restarts at 0 and lasts for
    /// `window`. If there are too many names, a new counter is not stored, but existing ones keep
    /// counting.
    pub(crate) fn add(&self, name: &[u8], by: u64, window: Duration, now: Instant) -> u64 {
        let mut shard = self.shard(name);
        if let Some(count) = shard.numbers.get_mut(name) {
            if count.expires_at <= now {
                *count = Count { number: 0, expires_at: now + window };
            }
            count.number = count.number.saturating_add(by);
            return count.number;
        }
        if by > 0 && shard.try_make_space(now) {
            shard.numbers.insert(name.into(), Count { number: by, expires_at: now + window });
        }
        by
    }

    /// Returns the shard that has a name.
    fn shard(&self, name: &[u8]) -> MutexGuard<'_, Shard> {
        let index = usize::try_from(self.hasher.hash_one(name) % SHARDS as u64).unwrap_or_default();
        lock(&self.shards[index])
    }

    /// Returns a number without changing it.
    pub(crate) fn peek(&self, name: &[u8], now: Instant) -> u64 {
        let shard = self.shard(name);
        shard
            .numbers
            .get(name)
            .filter(|count| count.expires_at > now)
            .map_or(0, |count| count.number)
    }
}

impl Shard {
    /// Removes expired counters if the shard is full. Returns true if a new counter fits.
    fn try_make_space(&mut self, now: Instant) -> bool {
        let capacity = NAMES_MAX / SHARDS;
        if self.numbers.len() < capacity {
            return true;
        }
        if self.swept_at.is_none_or(|swept_at| now.duration_since(swept_at) >= SWEEP_INTERVAL) {
            self.swept_at = Some(now);
            self.numbers.retain(|_, count| count.expires_at > now);
        }
        self.numbers.len() < capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_number_lasts_from_its_first_count() {
        let counts = SharedCounts::default();
        let start = Instant::now();
        let add = |name: &str, by, after| {
            counts.add(name.as_bytes(), by, MINUTE, start + Duration::from_secs(after))
        };
        assert_eq!(
            [add("a", 1, 0), add("a", 1, 30), add("b", 5, 30), add("a", 0, 59)],
            [1, 2, 5, 2]
        );
        assert_eq!(counts.peek(b"a", start + Duration::from_secs(59)), 2);
        assert_eq!(counts.peek(b"a", start + Duration::from_secs(60)), 0);
        assert_eq!([add("a", 1, 60), add("b", 1, 60), add("a", 1, 119)], [1, 6, 2]);
    }

    #[test]
    fn a_flood_of_names_neither_takes_memory_nor_resets_others() {
        let counts = SharedCounts::default();
        let start = Instant::now();
        counts.add(b"known", 7, MINUTE, start);
        for n in 0..NAMES_MAX * 2 {
            counts.add(&n.to_le_bytes(), 1, MINUTE, start);
        }
        let names =
            || counts.shards.iter().map(|shard| shard.lock().unwrap().numbers.len()).sum::<usize>();
        assert!(names() <= NAMES_MAX);
        assert_eq!(counts.add(b"known", 1, MINUTE, start), 8);
        assert_eq!(
            [counts.add(b"new", 1, MINUTE, start), counts.add(b"new", 1, MINUTE, start)],
            [1, 1]
        );
        // Room comes back when the numbers have ended.
        let later = start + MINUTE;
        for n in 0..SHARDS * 8 {
            counts.add(format!("later {n}").as_bytes(), 1, MINUTE, later);
        }
        assert!(names() < SHARDS * 16, "{}", names());
    }
}
