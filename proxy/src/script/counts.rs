//! The numbers that scripts of all workers count together.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_distributor::lock::lock;
use tokio::time::Instant;

/// Numbers by name. Each lasts for a while from its first count.
#[derive(Debug, Default)]
pub(crate) struct SharedCounts {
    /// The names are spread over several locks, so that workers rarely wait.
    parts: [Mutex<Part>; PARTS],
    hasher: RandomState,
}

const PARTS: usize = 16;

/// The most names at a time. Each takes some 100 bytes and its own length.
pub(crate) const NAMES_MAX: usize = 100_000;

/// The longest name in bytes.
pub(crate) const NAME_MAX_BYTES: usize = 256;

/// A full part looks for ended numbers at most this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Part {
    numbers: HashMap<Box<[u8]>, Count>,
    swept: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Count {
    number: u64,
    ends: Instant,
}

impl SharedCounts {
    /// Adds to a number and returns it. If it has ended, it begins again at 0 and lasts for
    /// `window`. Once there are too many names, a new one is not kept: those that count already go
    /// on.
    pub(crate) fn add(&self, name: &[u8], by: u64, window: Duration, now: Instant) -> u64 {
        let mut part = self.part(name);
        if let Some(count) = part.numbers.get_mut(name) {
            if count.ends <= now {
                *count = Count { number: 0, ends: now + window };
            }
            count.number = count.number.saturating_add(by);
            return count.number;
        }
        if by > 0 && part.has_room(now) {
            part.numbers.insert(name.into(), Count { number: by, ends: now + window });
        }
        by
    }

    /// Returns the part that has a name.
    fn part(&self, name: &[u8]) -> MutexGuard<'_, Part> {
        let place = usize::try_from(self.hasher.hash_one(name) % PARTS as u64).unwrap_or_default();
        lock(&self.parts[place])
    }

    /// Returns a number without changing it.
    pub(crate) fn peek(&self, name: &[u8], now: Instant) -> u64 {
        let part = self.part(name);
        part.numbers.get(name).filter(|count| count.ends > now).map_or(0, |count| count.number)
    }
}

impl Part {
    fn has_room(&mut self, now: Instant) -> bool {
        let most = NAMES_MAX / PARTS;
        if self.numbers.len() < most {
            return true;
        }
        if self.swept.is_none_or(|swept| now.duration_since(swept) >= SWEEP_INTERVAL) {
            self.swept = Some(now);
            self.numbers.retain(|_, count| count.ends > now);
        }
        self.numbers.len() < most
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
            || counts.parts.iter().map(|part| part.lock().unwrap().numbers.len()).sum::<usize>();
        assert!(names() <= NAMES_MAX);
        assert_eq!(counts.add(b"known", 1, MINUTE, start), 8);
        assert_eq!(
            [counts.add(b"new", 1, MINUTE, start), counts.add(b"new", 1, MINUTE, start)],
            [1, 1]
        );
        // Room comes back when the numbers have ended.
        let later = start + MINUTE;
        for n in 0..PARTS * 8 {
            counts.add(format!("later {n}").as_bytes(), 1, MINUTE, later);
        }
        assert!(names() < PARTS * 16, "{}", names());
    }
}
