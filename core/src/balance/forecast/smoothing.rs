//! Turns the measurements of a slice into an estimate of its load.
//!
//! The estimate is an exponentially weighted moving average with change detection: a measurement
//! that is too far off for counting noise replaces the average.

use std::time::Duration;

use crate::model::load::Load;
use crate::model::spec::Ratio;

/// How measurements become estimates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Smoothing {
    /// The minimum weight of a new measurement, as a percentage. The first measurements of an
    /// estimate have equal weights.
    pub gain: u32,
    /// The threshold for replacing an estimate by a new measurement, in tenths of standard
    /// deviations of counting noise. It comes on top of the deviation that the unluckiest slice has
    /// by chance.
    pub news: u32,
    /// How strongly measurement errors beyond counting noise widen the band: an exponent for their
    /// ratio to the noise, as a percentage. At 100 the band of a bursty job is as wide as its
    /// bursts, and nothing is evened out.
    pub excess: u32,
    /// The long-run load rises by this fraction (1/n) of the difference to a higher measurement.
    pub rise: u32,
    /// The long-run load falls by this fraction (1/n) of the difference to a lower measurement. It
    /// falls slowly, because hot slices tend to return.
    pub fall: u32,
}

impl Smoothing {
    /// The values used for every job.
    pub const STANDARD: Self = Self { gain: 5, news: 8, excess: 50, rise: 16, fall: 128 };

    const fn min_gain(self) -> Ratio {
        Ratio::percent(self.gain)
    }

    /// Returns the margin of the change threshold, relative to a standard deviation.
    const fn change_margin(self) -> Ratio {
        Ratio::percent(self.news * 10)
    }

    pub(super) const fn burst_exponent(self) -> Ratio {
        Ratio::percent(self.excess)
    }

    /// Returns how many measurements an estimate is worth. In the long run this is (2 - gain) /
    /// gain.
    pub(super) fn measurements(self, age: u8) -> f64 {
        let gain = to_f64(self.min_gain());
        f64::from(age.max(1)).min((2.0 - gain) / gain)
    }

    /// Returns how many standard deviations a measurement of one of `slices` may be off by chance.
    pub(super) fn change_threshold(self, slices: usize) -> f64 {
        // Of n slices the unluckiest is sqrt(2 ln n) deviations off.
        (2.0 * (slices.max(2) as f64).ln()).sqrt() + to_f64(self.change_margin())
    }

    /// Moves an estimate a little towards a measurement. If the two are more than `threshold`
    /// standard deviations apart, the measurement replaces the estimate.
    pub(super) fn blend(
        self,
        old: Estimate,
        new: Load,
        window: Duration,
        threshold: f64,
    ) -> Estimate {
        // Counts one unit as one request. Twice the root of a count has a standard deviation of
        // one, whatever the count (Anscombe, 1948). So a few more requests for a cold slice are not
        // significant.
        let counts = |load: Load| load.milli() as f64 * window.as_secs_f64() / 1_000.0;
        let anscombe = |load: Load| 2.0 * (counts(load) + 0.375).sqrt();
        let deviations = (anscombe(new) - anscombe(old.load())).abs();
        if deviations > threshold {
            return Estimate::new(new, old.usual, 1);
        }
        let age = old.age.saturating_add(1);
        let gain_percent = u64::from(self.gain.max(100 / u32::from(age)));
        let old_part = old.micro - old.micro.saturating_mul(gain_percent).div_ceil(100);
        // One percent of a thousandth is ten millionths.
        let new_part = new.milli().saturating_mul(10 * gain_percent);
        Estimate { micro: old_part.saturating_add(new_part), age, ..old }
    }

    /// Moves the long-run load towards a measurement.
    pub(super) fn drift(self, usual: Load, new: Load) -> Load {
        let usual = usual.milli();
        let new = new.milli();
        let rounds = |rounds: u32| u64::from(rounds.max(1));
        Load::from_milli(if new > usual {
            usual + (new - usual) / rounds(self.rise)
        } else {
            usual - (usual - new).div_ceil(rounds(self.fall))
        })
    }
}

/// The estimated load of one slice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Estimate {
    /// The load in millionths of a unit a second. A slice of a quiet job has a few thousandths, and
    /// rounding those in each round would wear them away.
    pub(super) micro: u64,
    /// The long-run load. It rises slowly, and falls more slowly still.
    pub(super) usual: Load,
    /// The number of measurements in the estimate, up to 255.
    pub(super) age: u8,
}

impl Estimate {
    pub(super) const fn new(load: Load, usual: Load, age: u8) -> Self {
        Self { micro: load.milli().saturating_mul(1_000), usual, age }
    }

    pub(super) const fn load(&self) -> Load {
        Load::from_milli(self.micro.saturating_add(500) / 1_000)
    }
}

/// Returns a ratio as a factor: 100 % is 1.0.
pub(super) fn to_f64(ratio: Ratio) -> f64 {
    f64::from(ratio.millionths()) / 1e6
}
