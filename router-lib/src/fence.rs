//! Keeps delayed writes of former owners out of a storage. The storage stores the newest fencing
//! token for each range of keys.
//!
//! When a lease ends, its task stops writing. But an earlier write may still sit in a queue, a
//! retry or the network, and no clock bounds how long. Each write therefore carries its owner's
//! token, and the storage rejects tokens older than the newest owner's. `docs/fencing.md` explains
//! the protection and does the same in SQL.
//!
//! A new owner calls [`Fence::advance`] before its first read. Its first write would be too late: a
//! delayed write of the former owner could still get in after the read, and the new owner would
//! overwrite it from stale data.
//!
//! ```
//! use mandoline::fence::{Fence, Token};
//! use mandoline::{Slice, SliceKey};
//!
//! let mut fence = Fence::new();
//! let (old, new): (Token, Token) = ("1.41".parse()?, "1.42".parse()?);
//! let key = SliceKey::of(b"user-42");
//! fence.advance(Slice::FULL, old)?;
//! fence.check(key, old)?; // the owner writes
//!
//! fence.advance(Slice::FULL, new)?; // another task owns the slice, and will read its data
//! assert!(fence.check(key, old).is_err(), "a write that was on its way comes too late");
//! fence.check(key, new)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;

/// A fencing token: the generation at which an owner got the slice. For each key, a later owner has
/// a greater token.
pub type Token = Generation;

/// The newest token for every key of one job, stored by ranges.
///
/// `check` takes `&self`; `advance`, which is rare, takes `&mut self`. Share the fence as
/// `Arc<RwLock<Fence>>`, and hold the read lock from the check *until the write is done*. Otherwise
/// the new owner's `advance` and read may come in between.
///
/// The fence must live as long as the data. If the data is on disk, store the tokens there too:
/// write [`tokens`](Self::tokens), and restore them by `advance`.
///
/// Neighbouring ranges with the same token are joined. Exclusive slices merge only where their
/// tokens agree, so once all owners have advanced there is at most one range for each slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    // Invariant: two neighbouring ranges have different tokens.
    tokens: SliceMap<Token>,
}

/// The error for an outdated token: its task does not own these keys any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "token {given} is stale for {range}: a newer owner has token {known}. Drop the write, and look up the owner again"
)]
pub struct StaleToken {
    /// The keys with a newer owner, or some of them.
    pub range: Slice,
    /// The newer owner's token.
    pub known: Token,
    /// The outdated token.
    pub given: Token,
}

impl Fence {
    /// Makes a fence without owners. It accepts every token.
    pub fn new() -> Self {
        Self { tokens: SliceMap::uniform(Token::ZERO) }
    }

    /// Registers the owner of `range`: from then on, older tokens are rejected. Call it before the
    /// first read and write; a second call does no harm.
    ///
    /// If any part of the range has a newer owner, nothing changes, and the error names that part.
    pub fn advance(&mut self, range: Slice, token: Token) -> Result<(), StaleToken> {
        let newer = self.tokens.touching(range).find(|(_, known)| **known > token);
        if let Some((slice, known)) = newer {
            let range = slice.overlap(range).expect("it touches the range");
            return Err(StaleToken { range, known: *known, given: token });
        }
        self.tokens.set(self.joined(range, token), token);
        Ok(())
    }

    /// Accepts a write of `key`, unless its token is older than the newest owner's.
    ///
    /// A newer token is accepted but not stored. It proves the ownership of this key only, not of
    /// the rest of the slice. Stored key by key, the fence would grow with the keys, and would
    /// still be open at the owner's first read. A rejection would only hurt the rightful owner,
    /// after the storage was restored from a backup older than its `advance`.
    pub fn check(&self, key: SliceKey, token: Token) -> Result<(), StaleToken> {
        let (range, known) = self.tokens.get(key);
        if *known > token {
            return Err(StaleToken { range, known: *known, given: token });
        }
        Ok(())
    }

    /// Returns every range with its token, in order. Ranges without an owner have [`Token::ZERO`].
    pub fn tokens(&self) -> impl ExactSizeIterator<Item = (Slice, Token)> {
        self.tokens.iter().map(|(range, token)| (range, *token))
    }

    /// Extends `range` by its neighbours with the same token.
    fn joined(&self, range: Slice, token: Token) -> Slice {
        let same = |key: Option<SliceKey>| {
            let (neighbour, known) = self.tokens.get(key?);
            (*known == token).then_some(neighbour)
        };
        let first = same(range.first().previous()).unwrap_or(range).first();
        let last = same(range.last().next()).unwrap_or(range).last();
        Slice::new(first, last).expect("it became no narrower")
    }
}

impl Default for Fence {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    fn token(number: u64) -> Token {
        Token { incarnation: 1, number }
    }

    /// Returns the ranges as text, without those that never had an owner.
    fn known(fence: &Fence) -> String {
        let owned = fence.tokens().filter(|(_, token)| *token != Token::ZERO);
        let text = owned.map(|(s, token)| format!("{:x}..{:x} {token}", s.first().0, s.last().0));
        text.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_delayed_write_is_refused_after_advance() {
        let mut fence = Fence::new();
        fence.advance(slice(0, 99), token(1)).unwrap();
        assert_eq!(fence.check(SliceKey(7), token(1)), Ok(()));
        fence.advance(slice(0, 99), token(2)).unwrap();
        let stale = StaleToken { range: slice(0, 99), known: token(2), given: token(1) };
        assert_eq!(fence.check(SliceKey(7), token(1)), Err(stale));
        assert_eq!(fence.check(SliceKey(7), token(2)), Ok(()));
        assert_eq!(
            stale.to_string(),
            "token 1.1 is stale for 0000000000000000..0000000000000063: a newer owner has token 1.2. Drop the write, and look \
             up the owner again"
        );
    }

    #[test]
    fn without_advance_a_delayed_write_gets_through() {
        let mut fence = Fence::new();
        fence.advance(slice(0, 99), token(1)).unwrap();
        // The new owner only writes: its token is accepted but not stored.
        assert_eq!(fence.check(SliceKey(7), token(2)), Ok(()));
        assert_eq!(fence.check(SliceKey(7), token(1)), Ok(()));
        assert_eq!(known(&fence), "0..63 1.1");
    }

    #[test]
    fn an_advance_that_is_stale_in_part_changes_nothing() {
        let mut fence = Fence::new();
        fence.advance(slice(50, 59), token(5)).unwrap();
        let before = fence.clone();
        let stale = StaleToken { range: slice(50, 54), known: token(5), given: token(4) };
        assert_eq!(fence.advance(slice(0, 54), token(4)), Err(stale));
        assert_eq!(fence, before);
        assert_eq!(fence.advance(slice(0, 49), token(4)), Ok(()));
        assert_eq!(fence.advance(slice(50, 59), token(5)), Ok(()), "twice is once");
    }

    #[test]
    fn ranges_split_and_merge() {
        let mut fence = Fence::new();
        fence.advance(slice(0, 99), token(1)).unwrap();
        fence.advance(slice(20, 39), token(2)).unwrap();
        assert_eq!(known(&fence), "0..13 1.1, 14..27 1.2, 28..63 1.1");
        assert!(fence.check(SliceKey(20), token(1)).is_err());
        assert!(fence.check(SliceKey(19), token(1)).is_ok());
        assert!(fence.check(SliceKey(40), token(1)).is_ok());
        fence.advance(slice(0, 19), token(3)).unwrap();
        fence.advance(slice(20, 39), token(3)).unwrap();
        assert_eq!(known(&fence), "0..27 1.3, 28..63 1.1");
        fence.advance(slice(40, 99), token(3)).unwrap();
        assert_eq!(known(&fence), "0..63 1.3");
    }

    #[test]
    fn both_ends_of_the_line_are_keys_like_others() {
        let mut fence = Fence::new();
        fence.advance(slice(u64::MAX, u64::MAX), token(2)).unwrap();
        fence.advance(slice(0, 0), token(2)).unwrap();
        assert_eq!(known(&fence), "0..0 1.2, ffffffffffffffff..ffffffffffffffff 1.2");
        fence.advance(Slice::FULL, token(2)).unwrap();
        assert_eq!(known(&fence), "0..ffffffffffffffff 1.2");
    }

    #[test]
    fn a_restored_cluster_is_newer_than_the_one_before() {
        let mut fence = Fence::new();
        fence.advance(Slice::FULL, token(u64::MAX)).unwrap();
        let restored = Token { incarnation: 2, number: 1 };
        fence.advance(slice(0, 99), restored).unwrap();
        assert!(fence.check(SliceKey(7), token(u64::MAX)).is_err(), "the old cluster still runs");
        assert!(fence.check(SliceKey(7), restored).is_ok());
    }

    #[test]
    fn what_is_written_down_comes_back() {
        let mut fence = Fence::new();
        fence.advance(slice(0, 99), token(1)).unwrap();
        fence.advance(slice(50, u64::MAX), token(2)).unwrap();
        let mut again = Fence::default();
        for (range, token) in fence.tokens() {
            again.advance(range, token).unwrap();
        }
        assert_eq!(again, fence);
    }

    #[test]
    fn ranges_say_what_keys_one_by_one_would() {
        const KEYS: u64 = 24;
        for seed in 0..200 {
            let mut prng = SplitMix64::seed_from_u64(seed);
            let mut fence = Fence::new();
            let mut each = [Token::ZERO; KEYS as usize];
            for step in 0..100 {
                let one = prng.random_range(0..KEYS);
                let other = prng.random_range(0..KEYS);
                let first = one.min(other);
                let last = one.max(other);
                let token = token(prng.random_range(0..step / 4 + 2));
                let part = &mut each[first as usize..=last as usize];
                let newer = part.iter().any(|known| *known > token);
                assert_eq!(fence.advance(slice(first, last), token).is_err(), newer, "seed {seed}");
                if !newer {
                    part.fill(token);
                }
                for (key, known) in (0..).map(SliceKey).zip(each) {
                    assert_eq!(fence.check(key, token).is_err(), known > token, "seed {seed}");
                }
                let runs = each.chunk_by(|one, other| one == other).count();
                let rest = usize::from(each[KEYS as usize - 1] != Token::ZERO);
                assert_eq!(fence.tokens().len(), runs + rest, "seed {seed}: as few as can be");
            }
        }
    }
}
