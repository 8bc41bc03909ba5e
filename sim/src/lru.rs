//! A set of bounded size that evicts the least recently used entry.

use std::collections::{BTreeMap, HashMap};

#[derive(Clone, Debug)]
pub(crate) struct Lru {
    capacity: u64,
    /// The number of each entry's last use, and the same by number.
    last_use: HashMap<u64, u64>,
    by_use: BTreeMap<u64, u64>,
    uses: u64,
}

impl Lru {
    pub(crate) fn new(capacity: u64) -> Self {
        Self { capacity, last_use: HashMap::new(), by_use: BTreeMap::new(), uses: 0 }
    }

    pub(crate) fn contains(&self, entry: u64) -> bool {
        self.last_use.contains_key(&entry)
    }

    /// Makes an entry the most recently used one. Returns true if it was in the set.
    pub(crate) fn touch(&mut self, entry: u64) -> bool {
        self.uses += 1;
        let before = self.last_use.insert(entry, self.uses);
        if let Some(before) = before {
            self.by_use.remove(&before);
        }
        self.by_use.insert(self.uses, entry);
        if self.by_use.len() as u64 > self.capacity
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.last_use.remove(&oldest);
        }
        before.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_that_was_unused_for_longest_is_evicted() {
        let mut lru = Lru::new(2);
        let hits = [1, 2, 1, 3, 1, 2].map(|entry| lru.touch(entry));
        assert_eq!(hits, [false, false, true, false, true, false]);
        assert_eq!([1, 2, 3].map(|entry| lru.contains(entry)), [true, true, false]);
    }
}
