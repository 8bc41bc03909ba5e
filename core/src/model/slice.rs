//! A range of slice keys that includes both ends. So it needs no sentinel for the end of the key
//! space, and is never empty.

use std::fmt;
use std::str::FromStr;

use crate::model::key_hash::SliceKey;
use crate::model::text::{SHOWN_MAX, shortened};

/// A range of slice keys from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slice {
    // Invariant: `first <= last`.
    first: SliceKey,
    last: SliceKey,
}

impl Slice {
    /// All keys.
    pub const FULL: Self = Self { first: SliceKey::MIN, last: SliceKey::MAX };

    /// Creates a slice. Returns `None` if `first` is greater than `last`.
    pub fn new(first: SliceKey, last: SliceKey) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// Returns the range with all members of a group.
    pub fn of_group(group: &[u8]) -> Self {
        Self::group_around(SliceKey::grouped(group, &[]))
    }

    /// Returns the range of a key's group, if keys are grouped.
    pub const fn group_around(key: SliceKey) -> Self {
        const MEMBER_BITS: u64 = 0xFFFF_FFFF;
        Self { first: SliceKey(key.0 & !MEMBER_BITS), last: SliceKey(key.0 | MEMBER_BITS) }
    }

    /// Returns the first key.
    pub const fn first(self) -> SliceKey {
        self.first
    }

    /// Returns the last key, which is part of the slice.
    pub const fn last(self) -> SliceKey {
        self.last
    }

    /// Returns true if the slice contains `key`.
    pub fn contains(self, key: SliceKey) -> bool {
        self.first <= key && key <= self.last
    }

    /// Returns the intersection of two slices.
    pub fn overlap(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// Returns the number of keys, from 1 to 2^64. The latter does not fit into a `u64`.
    pub const fn width(self) -> u128 {
        (self.last.0 - self.first.0) as u128 + 1
    }

    /// Splits the slice before `at`. Returns `None` if one side would be empty.
    pub fn split_at(self, at: SliceKey) -> Option<(Self, Self)> {
        let before = at.previous()?;
        Some((Self::new(self.first, before)?, Self::new(at, self.last)?))
    }

    /// Returns the first key of the upper half. Returns `None` for a single key.
    pub fn middle(self) -> Option<SliceKey> {
        let half = (self.last.0 - self.first.0) / 2;
        SliceKey(self.first.0 + half).next().filter(|at| *at <= self.last)
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        write!(f, "{first}..{last}")
    }
}

/// The error for an invalid slice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no slice: give FIRST..LAST in hex, both included, such as 0000000000000000..3fffffffffffffff"
)]
pub struct SliceError(String);

impl FromStr for Slice {
    type Err = SliceError;

    fn from_str(text: &str) -> Result<Self, SliceError> {
        let ends = text
            .split_once("..")
            .and_then(|(first, last)| Self::new(first.parse().ok()?, last.parse().ok()?));
        ends.ok_or_else(|| SliceError(shortened(text, SHOWN_MAX)))
    }
}

/// Joins slices that overlap or are neighbours. The result is sorted.
pub fn union(slices: impl IntoIterator<Item = Slice>) -> Vec<Slice> {
    let mut slices: Vec<Slice> = slices.into_iter().collect();
    slices.sort_unstable();
    slices.dedup_by(|next, joined| {
        let is_joined = joined.last.next().is_none_or(|after| next.first <= after);
        if is_joined {
            joined.last = joined.last.max(next.last);
        }
        is_joined
    });
    slices
}

/// Returns the keys in both `a` and `b`. Both are sorted, without overlap.
pub fn intersection(a: &[Slice], b: &[Slice]) -> Vec<Slice> {
    let mut both = Vec::new();
    let mut from = 0;
    for slice in a {
        from += b[from..].partition_point(|other| other.last() < slice.first());
        both.extend(b[from..].iter().map_while(|other| slice.overlap(*other)));
    }
    both
}

/// Returns the keys in `a` but not in `b`. Both are sorted, without overlap.
pub fn difference(a: &[Slice], b: &[Slice]) -> Vec<Slice> {
    let mut left = Vec::new();
    for slice in a {
        let mut rest = Some(*slice);
        for hole in intersection(&[*slice], b) {
            let Some(remainder) = rest else { break };
            let before = hole.first().previous().and_then(|end| Slice::new(remainder.first(), end));
            left.extend(before);
            rest = hole.last().next().and_then(|start| Slice::new(start, remainder.last()));
        }
        left.extend(rest);
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    #[test]
    fn a_slice_is_never_empty() {
        assert_eq!(Slice::new(SliceKey(2), SliceKey(1)), None);
        assert_eq!(slice(5, 5).width(), 1);
        assert_eq!(Slice::FULL.width(), 1 << 64);
        assert_eq!(slice(5, 5).middle(), None);
        assert_eq!(slice(5, 9).split_at(SliceKey(5)), None);
        assert_eq!(slice(5, 9).split_at(SliceKey(10)), None);
    }

    #[test]
    fn what_is_printed_reads_back() {
        for whole in [slice(5, 5), slice(3, 0xFFFF), Slice::FULL] {
            assert_eq!(whole.to_string().parse(), Ok(whole));
        }
        assert_eq!("0..ff".parse(), Ok(slice(0, 255)));
        for bad in ["", "..", "0", "0..", "..1", "2..1", "0..1..2", "0..x", "0...1", "0..=1"] {
            assert!(bad.parse::<Slice>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_group_lies_in_its_block() {
        let block = Slice::of_group(b"tenant");
        assert_eq!(block.width(), 1 << 32);
        assert!(
            (0..100_u32).all(|member| {
                block.contains(SliceKey::grouped(b"tenant", &member.to_be_bytes()))
            })
        );
    }

    #[test]
    fn halves_make_the_whole() {
        for whole in [slice(0, 1), slice(3, 9), Slice::FULL] {
            let (low, high) = whole.split_at(whole.middle().unwrap()).unwrap();
            assert_eq!(low.width() + high.width(), whole.width());
            assert_eq!(low.last().next(), Some(high.first()));
        }
    }
}
