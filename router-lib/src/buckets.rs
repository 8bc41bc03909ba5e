//! Finds the slice of a key by a table that is indexed by the key's top bits.
//!
//! With eight buckets for each slice, thirteen of fourteen buckets lie within one slice. In the
//! others, the key is nearly always in the first or second slice. Where slices crowd (half of them
//! in a hundredth of the key space), a binary search takes over. Beyond 10,000 slices there are two
//! buckets for each, so that the table fits the second-level cache.

use mandoline_core::model::key_hash::SliceKey;

/// Up to this many slices, the table has eight buckets for each; beyond it, two.
const DENSE_SLICES_MAX: usize = 10_000;
/// The most slices for a linear search. With more candidates, the search is binary.
const SCAN_MAX: usize = 8;

/// The table for one list of slices. The caller keeps that list.
#[derive(Debug)]
pub(crate) struct Buckets {
    /// The slice with the first key of each bucket, and one extra entry for the end of the last
    /// one.
    starts: Box<[u32]>,
    /// The right shift from a key to its bucket.
    shift: u32,
}

impl Buckets {
    /// Builds the table from the first key of each slice, in order.
    pub(crate) fn new(firsts: impl ExactSizeIterator<Item = u64>) -> Self {
        let slices = firsts.len();
        let density = if slices <= DENSE_SLICES_MAX { 8 } else { 2 };
        let buckets = (slices * density).next_power_of_two();
        let shift = u64::BITS - buckets.trailing_zeros();
        // Counts each slice but the first in the first bucket that begins at or after it, and adds
        // the counts up.
        let mut starts = vec![0_u32; buckets + 1];
        for first in firsts.skip(1) {
            starts[((first - 1) >> shift) as usize + 1] += 1;
        }
        let mut slice = 0;
        for start in &mut starts {
            slice += *start;
            *start = slice;
        }
        Self { starts: starts.into(), shift }
    }

    /// Returns the bucket of a key.
    #[inline]
    pub(crate) const fn of(&self, key: SliceKey) -> usize {
        (key.0 >> self.shift) as usize
    }

    /// Iterates over the buckets. Each item has the bucket's first slice and the bucket's last key.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (usize, u64)> {
        let starts = &self.starts[..self.starts.len() - 1];
        let shift = self.shift;
        let last = move |bucket: usize| (bucket as u64) << shift | ((1 << shift) - 1);
        starts.iter().enumerate().map(move |(bucket, start)| (*start as usize, last(bucket)))
    }

    /// Returns the index of a key's slice. `first` gives the first key of one of `slices`.
    #[inline]
    pub(crate) fn find<S>(&self, key: SliceKey, slices: &[S], first: impl Fn(&S) -> u64) -> usize {
        let bucket = self.of(key);
        let low = self.starts[bucket] as usize;
        let high = self.starts[bucket + 1] as usize;
        if high - low > SCAN_MAX {
            return low + slices[low..=high].partition_point(|slice| first(slice) <= key.0) - 1;
        }
        let mut slice = low;
        while slice < high && first(&slices[slice + 1]) <= key.0 {
            slice += 1;
        }
        slice
    }
}
