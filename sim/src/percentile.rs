//! Percentiles by nearest rank: each is a measured value, not one interpolated between two.

/// Four percentiles of measured values.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// Nine values in ten are at most this.
    pub p90: f64,
    /// Ninety-nine values in a hundred are at most this.
    pub p99: f64,
    /// The highest.
    pub max: f64,
}

impl Percentiles {
    /// Takes values in any order; returns `None` if there are none.
    pub fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_unstable_by(f64::total_cmp);
        let max = *values.last()?;
        let at = |hundredths| nearest_rank(&values, hundredths);
        Some(Self { p50: at(50), p90: at(90), p99: at(99), max })
    }
}

/// Returns the smallest value such that `hundredths` percent of all are at most that. The values
/// are sorted and not empty.
fn nearest_rank(sorted: &[f64], hundredths: usize) -> f64 {
    let rank = (sorted.len() * hundredths).div_ceil(100);
    sorted[rank.max(1) - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_a_value_that_was_measured() {
        let hundred = Percentiles::of((1..=100).rev().map(f64::from).collect());
        assert_eq!(hundred, Some(Percentiles { p50: 50.0, p90: 90.0, p99: 99.0, max: 100.0 }));
        let three = Percentiles::of(vec![3.0, 1.0, 2.0]);
        assert_eq!(three, Some(Percentiles { p50: 2.0, p90: 3.0, p99: 3.0, max: 3.0 }));
        assert_eq!(Percentiles::of(vec![7.0]).unwrap().p50, 7.0);
        assert_eq!(Percentiles::of(Vec::new()), None);
    }
}
