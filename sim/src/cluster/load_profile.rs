//! The load that tasks report. It differs by part of the key space and shifts at times, so the
//! balancer has work to do.

use mandoline_core::balance::planner::Tuning;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::slice::Slice;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

/// Parts of the key space with a load of their own.
const PARTS: usize = 32;

/// Fewer slices than in the product. The protocol works the same, and the simulator copies less.
pub(crate) const TUNING: Tuning =
    Tuning { slices_min: 4, slices_merge: 8, slices_max: 12, ..Tuning::STANDARD };

/// The load on each part of the key space.
#[derive(Clone, Debug)]
pub(crate) struct LoadProfile([u64; PARTS]);

impl LoadProfile {
    /// Draws a load.
    pub(crate) fn draw(prng: &mut SplitMix64) -> Self {
        let mut profile = Self([0; PARTS]);
        (0..PARTS).for_each(|part| profile.0[part] = 200 + prng.random_range(0..800));
        profile
    }

    /// Shifts some load: a part becomes hot or cools down.
    pub(crate) fn shift(&mut self, prng: &mut SplitMix64) {
        for _ in 0..4 {
            let part = prng.random_range(0..PARTS as u64) as usize;
            self.0[part] = if prng.random_range(0..2_u64) == 0 {
                100
            } else {
                500 + prng.random_range(0..6_000)
            };
        }
    }

    /// Returns the load of a slice, in requests a second.
    pub(crate) fn of(&self, slice: Slice) -> Load {
        let width = (u64::MAX / PARTS as u64) + 1;
        let first = slice.first().0 / width;
        let last = slice.last().0 / width;
        let part = |part: u64| {
            let whole = Slice::new(SliceKey(part * width), SliceKey(part * width + (width - 1)))
                .expect("a part is not empty");
            let common = whole.overlap(slice).map_or(0, Slice::width);
            u128::from(self.0[part as usize] * 1_000) * common / whole.width()
        };
        Load::from_milli((first..=last).map(part).sum::<u128>() as u64)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn parts_carry_what_the_whole_does() {
        let profile = LoadProfile::draw(&mut SplitMix64::seed_from_u64(1));
        let (low, high) = Slice::FULL.split_at(SliceKey(0x1234_5678_9ABC_DEF0)).unwrap();
        let whole = profile.of(Slice::FULL);
        let parts = profile.of(low) + profile.of(high);
        assert_eq!(whole.milli(), profile.0.iter().sum::<u64>() * 1_000);
        assert!(whole.milli() - parts.milli() <= 2);
    }
}
