//! Quantiles that are one of the measured values, without interpolation.
//!
//! The methods choose different values of a small sample. A benchmark must keep its method, so that
//! the figures of different versions are comparable.

/// Returns the value whose index is closest to `share` of the last index. Panics without values.
pub(crate) fn nearest_index<T: Copy>(sorted: &[T], share: f64) -> T {
    sorted[((sorted.len() - 1) as f64 * share).round() as usize]
}

/// Sorts the values, and returns the middle one, or the upper of two. Panics without values.
pub(crate) fn upper_median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}
