//! A quantile that is one of the measured values, without interpolation.

/// Returns the smallest value that at least `share` of the values do not exceed.
pub fn nearest_rank<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}
