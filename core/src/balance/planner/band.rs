//! How far above the mean a task's load may lie: a fixed width from the spec, or an adaptive one.
//!
//! An adaptive band is as narrow as its floor while loads are steady. It widens by the usual
//! forecast error, scaled to the number of tasks, so that counting noise moves nothing. It also
//! widens by a part of the recent surprises: no plan can avoid load that nobody could foresee.

use crate::balance::planner::proportion::scale;
use crate::balance::planner::round::Round;
use crate::balance::planner::tuning::Tuning;
use crate::model::load::Load;
use crate::model::spec::{Band, BandOf, Ratio};

/// The pressures between which holders are kept.
#[derive(Clone, Copy, Debug)]
pub(super) struct PressureLimits {
    /// The pressure of every holder if load were spread perfectly.
    pub(super) mean: u64,
    /// Above this pressure a holder has too much.
    pub(super) ceiling: u64,
    /// A holder with too much gives load away until it is down to this pressure.
    pub(super) give_to: u64,
    /// A holder takes load until it is up to this pressure.
    pub(super) take_to: u64,
    /// Below this pressure a holder has too little.
    pub(super) floor: u64,
    /// A holder with too little is filled up to this pressure.
    pub(super) fill_to: u64,
}

impl PressureLimits {
    /// Returns the limits for the job's load. `mean` is the load of an ordinary task if load were
    /// spread perfectly. While moves cost nothing, the band is as narrow as placement allows.
    pub(super) fn of_load(
        round: &Round,
        tuning: &Tuning,
        serving: usize,
        is_free: bool,
        mean: u64,
    ) -> Self {
        if is_free {
            return Self::of_metric(tuning, mean, INITIAL_BAND);
        }
        match round.policy.spec.band {
            Band::Adaptive(floor) => {
                let width = adaptive_width(floor, round, tuning, serving, mean);
                Self {
                    // Noise can make a task look cold, but not empty.
                    floor: tuning.fill_below.of(mean).saturating_sub(2 * width).max(1),
                    fill_to: tuning.fill_to.of(mean),
                    ..Self::above(mean, width, tuning.give_to, tuning.take_to)
                }
            }
            Band::Fixed { ratio, of } => {
                let whole = match of {
                    BandOf::Mean => mean,
                    BandOf::Hint => {
                        round.policy.spec.max_load_hint.map_or(mean, Load::milli).max(mean)
                    }
                };
                // A fixed width applies on both sides of the mean, and must hold until the next
                // round.
                let width = ratio.of(whole);
                let inner = tuning.fixed_inner;
                Self {
                    floor: mean.saturating_sub(width),
                    fill_to: mean.saturating_sub(inner.of(width)),
                    ..Self::above(mean, width, inner, tuning.take_to)
                }
            }
        }
    }

    /// Returns the limits for another metric. They apply only above the mean.
    pub(super) fn of_metric(tuning: &Tuning, mean: u64, band: Ratio) -> Self {
        Self::above(mean, band.of(mean), tuning.give_to, tuning.take_to)
    }

    /// Returns the limits for a band of this width above the mean. `give_to` and `take_to` are
    /// shares of the width.
    fn above(mean: u64, width: u64, give_to: Ratio, take_to: Ratio) -> Self {
        let at = |share: Ratio| mean.saturating_add(share.of(width));
        Self {
            mean,
            ceiling: mean.saturating_add(width),
            give_to: at(give_to),
            take_to: at(take_to),
            floor: 0,
            fill_to: 0,
        }
    }
}

/// Returns the width of an adaptive band, which is at least `floor`.
fn adaptive_width(floor: Ratio, round: &Round, tuning: &Tuning, serving: usize, mean: u64) -> u64 {
    // Of n tasks the unluckiest is sqrt(2 ln n) deviations off. The margin on top keeps it from
    // moving slices each round.
    let unluckiest = (2 * 693 * 1_000 * u64::from(serving.max(2).ilog2())).isqrt();
    let deviations = unluckiest + u64::from(tuning.error_margin.millionths() / 1_000);
    let error = u64::from(round.forecast_error.millionths());
    let error = tuning.error_widens.of(scale(error, deviations, 1_000));
    let surprise = tuning.surprise_widens.of(u64::from(round.surprise.millionths()));
    let width = u64::from(floor.millionths()) + error + surprise;
    let max_width = u64::from(tuning.band_max.max(floor).millionths());
    scale(mean, width.min(max_width), 1_000_000)
}

/// The band while nothing is measured. A task starts with 32 slices, so one more or less is three
/// percent.
const INITIAL_BAND: Ratio = Ratio::percent(3);
