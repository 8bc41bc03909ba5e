//! The window in which a caller counts loads.

use std::time::Duration;

use crate::caller::spill::WINDOW_MIN;
use crate::model::time::Time;

/// The window in which loads are counted.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadWindow {
    pub(super) began: Time,
    pub(super) length: Duration,
    ends: Time,
    // When to update `noise` and `share`. They change slowly, so a thousand times per window is
    // enough.
    refresh_at: Time,
    // The requests in this window: sent by this caller, and by all callers as far as known.
    pub(super) own: u64,
    pub(super) load: u64,
    // The requests in the previous window: sent by this caller, and by all callers.
    own_before: u64,
    load_before: u64,
    // The load of a task of capacity 1: in the previous window, scaled to the length of this one;
    // and in this one so far.
    mean_before: f64,
    pub(super) mean: f64,
    // How far such a task may exceed the line.
    pub(super) noise: f64,
    // This caller's share of all requests. It includes the previous window, because at first
    // nothing is known of other callers.
    pub(super) share: f64,
}

impl LoadWindow {
    /// Returns the first window.
    pub(super) fn first(length: Duration) -> Self {
        Self { length, ends: Time::ZERO + length, share: 1.0, ..Self::default() }
    }

    /// Begins a new window if this one is over, and returns true then. `per_capacity` is one over
    /// the capacity of all tasks.
    pub(super) fn advance(
        &mut self,
        now: Time,
        per_capacity: f64,
        longest: Duration,
        cost: u64,
    ) -> bool {
        let is_over = now >= self.ends;
        if is_over {
            *self = self.next(now, self.load as f64 * per_capacity, longest, cost);
        }
        self.mean = self.load as f64 * per_capacity;
        if now >= self.refresh_at {
            self.refresh(now, cost);
        }
        is_over
    }

    /// Counts requests of this caller.
    pub(super) const fn send(&mut self, cost: u64) {
        self.own += cost;
        self.load += cost;
    }

    /// Returns the window that contains `now`. `mean` is the load of a task in this one.
    fn next(&self, now: Time, mean: f64, longest: Duration, cost: u64) -> Self {
        // Windows without requests were skipped.
        let passed = now.since(self.began).as_nanos() / self.length.as_nanos().max(1);
        let rate = mean / passed.max(1) as f64 / self.length.as_secs_f64();
        let mut length = longest;
        while length >= 2 * WINDOW_MIN
            && rate * length.as_secs_f64() / 2.0 >= WINDOW_REQUESTS * cost as f64
        {
            length /= 2;
        }
        let nanos = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX).max(1);
        let began = Time::from_nanos(now.as_nanos() / nanos * nanos);
        let mean_before = rate * length.as_secs_f64();
        let own_before = self.own;
        let load_before = self.load;
        let ends = began + length;
        let refresh_at = began;
        let first = Self::first(length);
        Self { began, ends, refresh_at, mean_before, own_before, load_before, ..first }
    }

    fn refresh(&mut self, now: Time, cost: u64) {
        let left = 1.0 - now.since(self.began).as_secs_f64() / self.length.as_secs_f64();
        let deviation = (self.mean_before.max(self.mean) * cost as f64).sqrt();
        self.noise = NOISE_DEVIATIONS * deviation * left.max(0.0);
        let load = self.load + self.load_before;
        self.share =
            if load == 0 { 1.0 } else { (self.own + self.own_before) as f64 / load as f64 };
        self.refresh_at = now + self.length / 1_024;
    }
}

/// A window with more requests per task than this can be shortened. The counting noise is 5 % then.
const WINDOW_REQUESTS: f64 = 400.0;
/// How far a task may exceed the cap early in a window, in standard deviations of its count at the
/// window's end. On seven traces, churn hardly falls for values above 3.
const NOISE_DEVIATIONS: f64 = 3.0;
