//! A steady load that is uneven over the keys, and cheap to add up for any slice.

use mandoline_core::model::slice::Slice;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

/// The keys in equal cells, each with an even load of its own.
#[derive(Debug)]
pub(super) struct KeyLoad {
    /// The share of the load before each cell. The last entry is 1.
    below: Vec<f64>,
}

impl KeyLoad {
    /// Draws the loads of the cells from an exponential distribution.
    pub(super) fn new(tasks: u32, seed: u64) -> Self {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut below = vec![0.0];
        let mut sum = 0.0;
        for _ in 0..tasks * CELLS_EACH {
            sum -= (1.0 - prng.random::<f64>()).ln();
            below.push(sum);
        }
        below.iter_mut().for_each(|share| *share /= sum);
        Self { below }
    }

    /// Returns a slice's share of the load.
    pub(super) fn share(&self, slice: Slice) -> f64 {
        self.share_below(slice.last().0) - self.share_below(slice.first().0)
    }

    fn share_below(&self, key: u64) -> f64 {
        let position = u128::from(key) * (self.below.len() as u128 - 1);
        let cell = (position >> 64) as usize;
        let within = position as u64 as f64 / u64::MAX as f64;
        self.below[cell] + (self.below[cell + 1] - self.below[cell]) * within
    }
}

/// With equal parts of the keys, the busiest of a thousand tasks would have over twice the mean.
const CELLS_EACH: u32 = 8;
