//! A histogram of latencies. Buckets grow with the value, sixteen for each doubling, so quantiles
//! are accurate to 6 %.

use std::time::Duration;

/// Sixteen buckets for each doubling: 2^4.
const SUB_BITS: u32 = 4;
/// Up to 2^32 microseconds, or 71 minutes. Longer times count as that.
const DOUBLINGS: u32 = 32;
const BUCKETS: usize = ((DOUBLINGS - SUB_BITS + 1) << SUB_BITS) as usize;

/// Counts of latencies.
#[derive(Clone, Debug)]
pub struct Histogram {
    counts: Box<[u64]>,
    total: u64,
    max: Duration,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { counts: vec![0; BUCKETS].into(), total: 0, max: Duration::ZERO }
    }
}

impl Histogram {
    /// Counts a latency.
    pub(crate) fn record(&mut self, took: Duration) {
        self.counts[bucket_of(u64::try_from(took.as_micros()).unwrap_or(u64::MAX))] += 1;
        self.total += 1;
        self.max = self.max.max(took);
    }

    /// Returns a quantile, rounded up to the end of its bucket, or zero without latencies.
    pub fn quantile(&self, share: f64) -> Duration {
        let rank = ((share * self.total as f64).ceil() as u64).clamp(1, self.total.max(1));
        let mut seen = 0;
        let bucket = self.counts.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        bucket.map_or(Duration::ZERO, |bucket| Duration::from_micros(end_of(bucket)).min(self.max))
    }

    /// Returns the number of latencies above a limit, with all in the limit's own bucket.
    pub fn count_above(&self, limit: Duration) -> u64 {
        self.counts[bucket_of(limit.as_micros() as u64)..].iter().sum()
    }

    /// Returns the longest latency.
    pub const fn max(&self) -> Duration {
        self.max
    }
}

/// Returns a value's bucket. Values below 16 have one each. For greater ones, the four bits after
/// the leading one choose the bucket in its doubling.
const fn bucket_of(micros: u64) -> usize {
    let highest = (1 << DOUBLINGS) - 1;
    let micros = if micros > highest { highest } else { micros };
    if micros < 1 << SUB_BITS {
        return micros as usize;
    }
    let shift = micros.ilog2() - SUB_BITS;
    (((shift + 1) << SUB_BITS) + (micros >> shift) as u32 - (1 << SUB_BITS)) as usize
}

/// Returns the highest value of a bucket.
const fn end_of(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    if bucket < 1 << SUB_BITS {
        return bucket;
    }
    let shift = (bucket >> SUB_BITS) - 1;
    let sub = (bucket & ((1 << SUB_BITS) - 1)) + (1 << SUB_BITS);
    ((sub + 1) << shift) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_lies_in_a_bucket_that_ends_at_most_a_sixteenth_above_it() {
        let mut before = 0;
        for micros in (0..100_000).chain([1 << 20, (1 << 32) - 1]) {
            let bucket = bucket_of(micros);
            assert!(bucket >= before && bucket < BUCKETS, "{micros}");
            assert!(
                (micros..=micros + micros / 16).contains(&end_of(bucket)),
                "{micros} in {bucket}"
            );
            before = bucket;
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn quantiles_are_right_to_a_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), Duration::ZERO);
        for millis in 1..=1_000 {
            histogram.record(Duration::from_millis(millis));
        }
        for (share, expected) in [(0.0, 0.001), (0.5, 0.5), (0.99, 0.99), (1.0, 1.0)] {
            let got = histogram.quantile(share).as_secs_f64();
            assert!((expected..=expected * 1.07).contains(&got), "{share}: {got}");
        }
        histogram.record(Duration::from_secs(5));
        assert_eq!(histogram.max(), Duration::from_secs(5));
    }
}
