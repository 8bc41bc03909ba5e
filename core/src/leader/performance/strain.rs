//! Tells whether a job is short of capacity now, by comparing it with its own calm times.

use std::time::Duration;

use crate::leader::performance::reading::Reading;
use crate::leader::performance::slowness::typical_time;

/// Whether a job's times are far above their lowest recent level.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain {
    /// The seconds of the median task without a queue.
    calm: Option<f64>,
    is_strained: bool,
}

impl Strain {
    /// Takes the readings of a period of this `length`.
    pub(super) fn update(&mut self, readings: &[Reading], length: Duration) {
        let mut times: Vec<Duration> = readings.iter().filter_map(typical_time).collect();
        times.sort_unstable();
        self.is_strained = false;
        let Some(usual) = times.get(times.len() / 2).map(Duration::as_secs_f64) else { return };

        // A service may become slower for good, so the level rises by the clock.
        let risen = |calm: f64| calm * length.div_duration_f64(DOUBLES_AFTER).exp2();
        let calm = *self.calm.insert(self.calm.map_or(usual, risen).min(usual));
        self.is_strained = usual >= STRAINED_FROM * calm;
    }

    pub(super) const fn is_strained(self) -> bool {
        self.is_strained
    }
}

/// A job is strained if half of its tasks take this many times as long as in calm.
const STRAINED_FROM: f64 = 2.0;
/// An overload that lasts for longer than this is no reason to hurry.
const DOUBLES_AFTER: Duration = Duration::from_secs(300);
