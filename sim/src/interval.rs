//! The load of each key in one interval, and a trace cut into such intervals.
//!
//! Policies are judged interval by interval, so every load comes in this form. It is sorted by
//! slice key, because every question about it is one pass beside a sorted list of slices.

use std::collections::HashMap;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;

use crate::input_lines::InputError;
use crate::timed_request::TimedRequest;

/// The maximum number of intervals of a trace. A month by the second has 2.7 million, more than
/// anyone reads.
pub const INTERVALS_MAX: usize = 1_000_000;

/// The load of each key in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    // Invariant: strictly sorted by key, no load is zero, and `total` is their sum.
    loads: Vec<(SliceKey, u64)>,
    total: u64,
}

impl Interval {
    /// Makes an interval from keys and loads in any order. Loads of one key are added up, and loads
    /// of zero are left out.
    pub fn new(mut loads: Vec<(SliceKey, u64)>) -> Self {
        if !loads.is_sorted_by(|a, b| a.0 < b.0) {
            loads.sort_unstable_by_key(|(key, _)| *key);
            loads.dedup_by(|later, earlier| {
                let same = later.0 == earlier.0;
                if same {
                    earlier.1 += later.1;
                }
                same
            });
        }
        loads.retain(|(_, load)| *load > 0);
        let total = loads.iter().map(|(_, load)| load).sum();
        Self { loads, total }
    }

    /// Returns the keys with load, in order, and the cost of their requests.
    pub fn loads(&self) -> &[(SliceKey, u64)] {
        &self.loads
    }

    /// Returns the cost of all requests.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns true if there is no load.
    pub fn is_empty(&self) -> bool {
        self.loads.is_empty()
    }

    /// Returns the load of each slice of a map.
    pub fn by_slice<V>(&self, slices: &SliceMap<V>) -> Vec<u64> {
        let mut rest = self.loads();
        let load = |(slice, _): (Slice, &V)| {
            let count = rest.iter().take_while(|(key, _)| *key <= slice.last()).count();
            let (within, after) = rest.split_at(count);
            rest = after;
            within.iter().map(|(_, load)| load).sum::<u64>()
        };
        slices.iter().map(load).collect()
    }

    /// Returns the keys with more load than `above`, hottest first, as heavy-hitter sketches would
    /// report them.
    pub fn hotter_than(&self, above: u64) -> Vec<(SliceKey, u64)> {
        let mut hot: Vec<_> =
            self.loads.iter().copied().filter(|(_, load)| *load > above).collect();
        hot.sort_unstable_by_key(|(key, load)| (std::cmp::Reverse(*load), *key));
        hot
    }
}

/// Requests cannot be cut into intervals.
#[derive(Debug, thiserror::Error)]
pub enum FoldError {
    /// The length is zero.
    #[error("an interval cannot have the length 0: give one such as 60s")]
    Length,
    /// There are more than `INTERVALS_MAX` intervals.
    #[error("the trace spans more than {INTERVALS_MAX} intervals of {0:?}: give longer intervals")]
    Intervals(Duration),
    /// The input could not be read.
    #[error(transparent)]
    Input(#[from] InputError),
}

/// Cuts a recorded load into intervals of this length, at most `count`. Requests come in order of
/// time, the first at zero. Intervals without requests are empty.
pub fn cut(
    events: impl IntoIterator<Item = Result<TimedRequest, InputError>>,
    length: Duration,
    count: usize,
) -> Result<Vec<Interval>, FoldError> {
    if length.is_zero() {
        return Err(FoldError::Length);
    }
    let mut intervals = OpenIntervals::default();
    for event in events {
        let event = event?;
        let number = event.at.as_nanos() / length.as_nanos();
        if number >= count as u128 {
            intervals.finish_until(count);
            return Ok(intervals.done);
        }
        if number >= INTERVALS_MAX as u128 {
            return Err(FoldError::Intervals(length));
        }
        intervals.take(number as usize, &event);
    }
    Ok(intervals.finish())
}

/// The finished intervals, and the load of the one that is being filled.
#[derive(Clone, Debug, Default)]
struct OpenIntervals {
    done: Vec<Interval>,
    loads: HashMap<SliceKey, u64>,
}

impl OpenIntervals {
    /// Adds a request of the interval with this number.
    fn take(&mut self, number: usize, event: &TimedRequest) {
        assert!(self.done.len() <= number, "requests come in order of time");
        self.finish_until(number);
        *self.loads.entry(SliceKey::of(event.key.as_bytes())).or_default() += event.weight;
    }

    fn finish_until(&mut self, number: usize) {
        while self.done.len() < number {
            self.done.push(Interval::new(self.loads.drain().collect()));
        }
    }

    fn finish(mut self) -> Vec<Interval> {
        self.finish_until(self.done.len() + 1);
        self.done
    }
}

/// Intervals that grow with the load: when there are too many, neighbours are merged.
#[derive(Clone, Debug)]
pub struct GrowingIntervals {
    /// The possible lengths in seconds; each divides the next.
    lengths: &'static [u64],
    /// The index of the current length.
    length: usize,
    /// The maximum number of intervals, unless the greatest length is reached.
    max_intervals: u64,
    intervals: OpenIntervals,
}

impl GrowingIntervals {
    /// Begins with intervals of the first length, in seconds.
    pub(crate) fn new(lengths: &'static [u64], max_intervals: u64) -> Self {
        Self { lengths, length: 0, max_intervals, intervals: OpenIntervals::default() }
    }

    /// Adds a request. Requests come in order of time, the first at zero.
    pub fn take(&mut self, event: &TimedRequest) {
        let seconds = event.at.as_secs();
        while seconds / self.lengths[self.length] >= self.max_intervals
            && self.length + 1 < self.lengths.len()
        {
            self.grow();
        }
        let number = usize::try_from(seconds / self.lengths[self.length]).unwrap_or(usize::MAX);
        self.intervals.take(number, event);
    }

    /// Returns the intervals, merged up to the given length. That must be one of `lengths` and at
    /// least the current one.
    pub(crate) fn finish(mut self, length: Duration) -> Vec<Interval> {
        while self.lengths[self.length] < length.as_secs() && self.length + 1 < self.lengths.len() {
            self.grow();
        }
        self.intervals.finish()
    }

    /// Merges the intervals into those of the next length.
    fn grow(&mut self) {
        let times = usize::try_from(self.lengths[self.length + 1] / self.lengths[self.length])
            .expect("lengths are less than a million times apart");
        self.length += 1;
        let OpenIntervals { done, loads } = &mut self.intervals;
        // The last finished intervals belong to the one that is being filled.
        let rest = done.split_off(done.len() / times * times);
        for (key, load) in rest.iter().flat_map(Interval::loads) {
            *loads.entry(*key).or_default() += load;
        }
        let join = |few: &[Interval]| {
            Interval::new(few.iter().flat_map(Interval::loads).copied().collect())
        };
        *done = done.chunks(times).map(join).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: f64, key: &str, weight: u64) -> Result<TimedRequest, InputError> {
        Ok(TimedRequest {
            at: Duration::from_secs_f64(at),
            key: key.into(),
            weight,
            bytes: None,
            took: None,
        })
    }

    fn fold(events: Vec<Result<TimedRequest, InputError>>) -> Result<Vec<Interval>, FoldError> {
        cut(events, Duration::from_secs(10), usize::MAX)
    }

    #[test]
    fn keys_are_sorted_once_each_and_never_without_load() {
        let key = SliceKey;
        let interval = Interval::new(vec![(key(9), 1), (key(3), 2), (key(9), 4), (key(5), 0)]);
        assert_eq!(interval.loads(), [(key(3), 2), (key(9), 5)]);
        assert_eq!(interval.total(), 7);
        assert_eq!(interval.hotter_than(2), [(key(9), 5)]);
        assert!(Interval::new(vec![(key(1), 0)]).is_empty());
    }

    #[test]
    fn events_fall_into_the_interval_of_their_time_and_empty_intervals_stay() {
        let events =
            vec![event(0.0, "a", 1), event(9.9, "a", 2), event(10.0, "b", 3), event(31.0, "a", 4)];
        let intervals = fold(events).unwrap();
        let a = SliceKey::of(b"a");
        let b = SliceKey::of(b"b");
        let loads: Vec<_> = intervals.iter().map(|interval| interval.loads().to_vec()).collect();
        assert_eq!(loads, [vec![(a, 3)], vec![(b, 3)], vec![], vec![(a, 4)]]);
    }

    #[test]
    fn what_cannot_be_folded_is_said() {
        assert!(matches!(cut([], Duration::ZERO, 1), Err(FoldError::Length)));
        let far = [event(0.0, "a", 1), event(1e9, "a", 1)];
        let far = cut(far, Duration::from_millis(1), usize::MAX);
        assert!(matches!(far, Err(FoldError::Intervals(_))), "{far:?}");
    }

    #[test]
    #[should_panic(expected = "requests come in order of time")]
    fn a_request_of_an_earlier_interval_is_a_mistake_of_the_caller() {
        drop(fold(vec![event(25.0, "a", 1), event(3.0, "a", 1)]));
    }

    #[test]
    fn no_more_intervals_are_read_than_wanted() {
        let mut events = [0.0, 31.0, 99.0].map(|at| event(at, "a", 1)).into_iter();
        let intervals = cut(events.by_ref(), Duration::from_secs(10), 3).unwrap();
        assert_eq!(intervals.iter().map(Interval::total).collect::<Vec<_>>(), [1, 0, 0]);
        assert_eq!(events.count(), 1);
    }

    #[test]
    fn what_is_gathered_is_what_cutting_gives() {
        const LENGTHS: [u64; 3] = [10, 30, 60];
        let event = |second: u64| TimedRequest {
            at: Duration::from_secs(second * 7),
            key: (second % 5).to_string().into(),
            weight: second % 3 + 1,
            bytes: None,
            took: None,
        };
        for (count, length) in [(1, 10), (10, 10), (20, 30), (40, 60), (100, 60), (10, 60)] {
            let mut gathered = GrowingIntervals::new(&LENGTHS, 10);
            (0..count).for_each(|second| gathered.take(&event(second)));
            let length = Duration::from_secs(length);
            let events = (0..count).map(|second| Ok(event(second)));
            let expected = cut(events, length, usize::MAX).unwrap();
            assert_eq!(gathered.finish(length), expected, "{count} by {length:?}");
        }
    }
}
