//! Each client's usage of rate limits, in bounded memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};

use mandoline_plumbing::lock::lock;

use crate::loans::{LoanAnswer, LoanQuestion};
use crate::rate::{RateExceeded, RateLeft, RateLimit, RateTaken};

/// The usage of rate limits, by a hash of the limit and the client.
///
/// A client that has used nothing lately needs no entry. The table grows with the number of the
/// others, so that it stays in the processor's cache as long as they are few. Once it has its full
/// size, a new client replaces one that has used little. So a flood of addresses cannot free a
/// client that has used up its limit.
#[derive(Debug)]
pub struct RateTable {
    /// The first part, and then the parts that each doubled the table.
    parts: [OnceLock<Box<[Group]>>; PARTS],
    /// The number of groups in use, a power of two.
    groups: AtomicUsize,
    groups_max: usize,
}

const PARTS: usize = 32;
const FIRST_GROUPS: usize = 64;

/// A few entries in one line of the processor's cache, with a lock of their own. Two cores rarely
/// want the same one. The limits of a client are spread over all groups, so that they do not
/// replace each other.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Group(Mutex<GroupEntries>);

#[derive(Debug, Default)]
struct GroupEntries {
    entries: [UsedLimit; 3],
    /// True once this group has taken over its entries from the group that held them before the
    /// table grew.
    is_filled: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct UsedLimit {
    id: u64,
    /// When the limit is fully refilled.
    full_at: u64,
}

/// Allows for the transit time of a question. Otherwise each question would add that time to the
/// usage.
const SLACK: u64 = 20_000_000;

impl RateTable {
    /// Makes a table that takes at most this many bytes, but at least 4 KiB.
    pub fn new(bytes: usize) -> Self {
        let groups_max = 1 << (bytes / size_of::<Group>()).max(FIRST_GROUPS).ilog2();
        Self {
            parts: [const { OnceLock::new() }; PARTS],
            groups: AtomicUsize::new(FIRST_GROUPS),
            groups_max,
        }
    }

    /// Takes a request from a client's limit.
    #[inline]
    pub fn take(&self, limit: &RateLimit, id: u64, now: u64) -> RateTaken {
        let (mut group, slot) = self.entry(id, now);
        limit.take(&mut group.entries[slot].full_at, now)
    }

    /// Lends requests to another proxy. If the client is new here, its limit may have had another
    /// owner: then this one continues from the usage in the question.
    pub fn lend(&self, limit: &RateLimit, id: u64, question: LoanQuestion, now: u64) -> LoanAnswer {
        let (mut group, slot) = self.entry(id, now);
        let full_at = &mut group.entries[slot].full_at;
        let reported = question.full_in.min(limit.refill_time()).saturating_sub(SLACK);
        *full_at = (*full_at).max(now + reported);
        *full_at =
            full_at.saturating_sub(limit.interval().saturating_mul(question.returned.into()));
        let lent = limit.take_many(full_at, question.wanted, now);
        let full_in = full_at.saturating_sub(now);
        match lent {
            Ok(lent) => LoanAnswer { lent, retry_in: 0, full_in },
            Err(RateExceeded { retry_in }) => LoanAnswer { lent: 0, retry_in, full_in },
        }
    }

    /// Returns what is left of a client's limit.
    pub fn peek(&self, limit: &RateLimit, id: u64, now: u64) -> RateLeft {
        let (group, _) = self.group_of(id);
        let entry = group.entries.iter().find(|entry| entry.id == id);
        limit.peek(entry.map_or(0, |entry| entry.full_at), now)
    }

    /// Gives a request back.
    pub fn give_back(&self, limit: &RateLimit, id: u64) {
        let (mut group, _) = self.group_of(id);
        if let Some(entry) = group.entries.iter_mut().find(|entry| entry.id == id) {
            limit.give_back(&mut entry.full_at);
        }
    }

    /// Finds or creates an entry. Returns its locked group, and its slot in that group.
    #[inline]
    fn entry(&self, id: u64, now: u64) -> (MutexGuard<'_, GroupEntries>, usize) {
        loop {
            let (mut group, groups) = self.group_of(id);
            if let Some(slot) = group.entries.iter().position(|entry| entry.id == id) {
                return (group, slot);
            }
            let candidates = group.entries.iter().enumerate();
            let (slot, least) =
                candidates.min_by_key(|(_, entry)| entry.full_at).expect("it has some");
            let is_full = least.full_at > now;
            // Some entries may belong to a new group that has not been filled since the table grew.
            let here = group_index(id, groups);
            let candidates = group.entries.map(|entry| group_index(entry.id, groups));
            match candidates.into_iter().find(|index| *index != here) {
                Some(other) if is_full => {
                    drop(group);
                    self.fill(other);
                }
                _ if is_full && self.grow(groups) => {}
                _ => {
                    group.entries[slot] = UsedLimit { id, full_at: 0 };
                    return (group, slot);
                }
            }
        }
    }

    /// Returns the group for an entry, and the number of groups in use.
    #[inline]
    fn group_of(&self, id: u64) -> (MutexGuard<'_, GroupEntries>, usize) {
        loop {
            let groups = self.groups.load(Ordering::Relaxed);
            let index = group_index(id, groups);
            let group = self.lock(index);
            if !group.is_filled && index >= FIRST_GROUPS {
                drop(group);
                self.fill(index);
            } else if self.groups.load(Ordering::Relaxed) == groups {
                // While this waited for the lock, the table may have grown, and the entry may have
                // moved.
                return (group, groups);
            }
        }
    }

    /// Moves entries into a new group from the one that had them before the table grew.
    fn fill(&self, index: usize) {
        let half = 1 << index.ilog2();
        let origin = index - half;
        if origin >= FIRST_GROUPS && !self.lock(origin).is_filled {
            self.fill(origin);
        }
        // Always lock the lower group first, to avoid deadlocks.
        let mut old = self.lock(origin);
        let mut new = self.lock(index);
        if std::mem::replace(&mut new.is_filled, true) {
            return;
        }
        for (old, new) in old.entries.iter_mut().zip(&mut new.entries) {
            if group_index(old.id, half * 2) == index {
                *new = std::mem::take(old);
            }
        }
    }

    /// Doubles the table, unless another thread has done so. Returns false if it has its full size.
    fn grow(&self, groups: usize) -> bool {
        if groups == self.groups_max {
            return false;
        }
        let _: Result<_, _> =
            self.groups.compare_exchange(groups, groups * 2, Ordering::Relaxed, Ordering::Relaxed);
        true
    }

    #[inline]
    fn lock(&self, index: usize) -> MutexGuard<'_, GroupEntries> {
        let (part, first, len) = match (index / FIRST_GROUPS).checked_ilog2() {
            None => (0, 0, FIRST_GROUPS),
            Some(bit) => (bit as usize + 1, FIRST_GROUPS << bit, FIRST_GROUPS << bit),
        };
        let part = self.parts[part].get_or_init(|| (0..len).map(|_| Group::default()).collect());
        lock(&part[index - first].0)
    }
}

/// Returns the index of an entry's group. `groups` is a power of two.
#[inline]
const fn group_index(id: u64, groups: usize) -> usize {
    // The number of groups has fewer bits than the number of an entry.
    id as usize & (groups - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn hash(n: u64) -> u64 {
        // The finalizer of SplitMix64.
        let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        n ^ (n >> 31)
    }

    #[test]
    fn each_client_has_its_own_limit() {
        let table = RateTable::new(1 << 16);
        let limit = RateLimit::new("2/s".parse().unwrap(), 2);
        for client in (1..100).map(hash) {
            assert_eq!(limit.requests(table.peek(&limit, client ^ 1, SECOND)), 2);
            assert!(table.take(&limit, client ^ 1, SECOND).is_ok());
            assert!(table.take(&limit, client ^ 1, SECOND).is_ok());
            assert!(table.take(&limit, client ^ 1, SECOND).is_err());
            assert!(table.take(&limit, client ^ 2, SECOND).is_ok(), "another limit");
            table.give_back(&limit, client ^ 1);
            assert!(table.take(&limit, client ^ 1, SECOND).is_ok());
        }
    }

    #[test]
    fn a_flood_of_clients_frees_none_that_has_used_its_limit() {
        let table = RateTable::new(1 << 12);
        let limit = RateLimit::new("10/m".parse().unwrap(), 10);
        let heavy = hash(0);
        while table.take(&limit, heavy ^ 1, SECOND).is_ok() {}
        for client in (1..100_000).map(hash) {
            assert!(table.take(&limit, client ^ 1, SECOND).is_ok());
        }
        assert!(table.take(&limit, heavy ^ 1, SECOND).is_err());
    }

    #[test]
    fn the_table_grows_and_forgets_nobody() {
        let table = RateTable::new(1 << 24);
        let limit = RateLimit::new("1/h".parse().unwrap(), 1);
        for client in (0..5_000).map(hash) {
            assert!(table.take(&limit, client ^ 1, SECOND).is_ok());
        }
        let groups = table.groups.load(Ordering::Relaxed);
        assert!((5_000 / 3..table.groups_max).contains(&groups), "{groups}");
        for client in (0..5_000).map(hash) {
            assert!(table.take(&limit, client ^ 1, SECOND).is_err(), "{client}");
        }
        // An hour later, others take their places.
        for client in (5_000..10_000).map(hash) {
            assert!(table.take(&limit, client ^ 1, 3_602 * SECOND).is_ok());
        }
        assert_eq!(table.groups.load(Ordering::Relaxed), groups);
    }

    #[test]
    fn threads_that_let_the_table_grow_count_each_request() {
        let limit = RateLimit::new("4/h".parse().unwrap(), 4);
        for round in 0..200 {
            let table = RateTable::new(1 << 24);
            let clients = || (round * 500..(round + 1) * 500).map(hash);
            let taken = || clients().filter(|id| table.take(&limit, *id, SECOND).is_ok()).count();
            let taken: usize = std::thread::scope(|scope| {
                let threads = [(); 8].map(|()| scope.spawn(taken));
                threads.map(|thread| thread.join().unwrap()).iter().sum()
            });
            assert_eq!(taken, 4 * 500, "{round}");
        }
    }

    #[test]
    fn a_group_fits_a_line_of_the_cache() {
        assert_eq!(size_of::<Group>(), 64);
    }
}
