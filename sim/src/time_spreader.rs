//! Spreads requests with coarse times evenly over their second or minute.
//!
//! A log with whole seconds does not mean a burst at each full second, but would be sent as one.
//! The order stays. Times with fractions stay as they are: requests at the same time really came
//! together.

use std::time::Duration;

use crate::timed_request::TimedRequest;

/// Spreads requests with coarse times. Holds the requests of one time, at most `HELD_MAX`.
#[derive(Debug, Default)]
pub struct TimeSpreader {
    // The requests of one time, in order.
    held: Vec<TimedRequest>,
}

impl TimeSpreader {
    /// Takes the next request in order of time. Releases those whose time is settled.
    pub fn push(&mut self, event: TimedRequest, out: &mut Vec<TimedRequest>) {
        if self.held.first().is_some_and(|first| first.at < event.at) {
            self.release(event.at, out);
        } else if self.held.len() >= HELD_MAX {
            self.finish(out);
        }
        self.held.push(event);
    }

    /// Releases the last requests with their original time: the length of their interval is
    /// unknown.
    pub fn finish(&mut self, out: &mut Vec<TimedRequest>) {
        out.append(&mut self.held);
    }

    fn release(&mut self, next: Duration, out: &mut Vec<TimedRequest>) {
        let count = u32::try_from(self.held.len()).expect("no more than HELD_MAX are held");
        for (number, event) in (0..).zip(self.held.drain(..)) {
            let span = resolution(event.at, next).min(next - event.at);
            out.push(TimedRequest { at: event.at + span * number / count, ..event });
        }
    }
}

/// Guesses the resolution of two times.
fn resolution(at: Duration, next: Duration) -> Duration {
    let both = |predicate: fn(Duration) -> bool| predicate(at) && predicate(next);
    if both(|time| time.subsec_nanos() == 0 && time.as_secs().is_multiple_of(60)) {
        Duration::from_secs(60)
    } else if both(|time| time.subsec_nanos() == 0) {
        Duration::from_secs(1)
    } else {
        Duration::ZERO
    }
}

/// The maximum number of requests of one time to spread, at some 100 bytes each. Beyond that they
/// keep their time.
const HELD_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use super::*;

    fn check(times: &[f64], expected: &[f64]) {
        let mut spread = TimeSpreader::default();
        let mut out = Vec::new();
        for (number, at) in times.iter().enumerate() {
            let at = Duration::from_secs_f64(*at);
            let key = number.to_string().into();
            spread.push(TimedRequest { at, key, weight: 1, bytes: None, took: None }, &mut out);
        }
        spread.finish(&mut out);
        assert!(
            out.iter().enumerate().all(|(number, event)| *event.key == number.to_string()),
            "{out:?}"
        );
        let got: Vec<f64> = out.iter().map(|event| event.at.as_secs_f64()).collect();
        assert_eq!(got, expected);
    }

    #[test]
    fn coarse_times_are_spread_to_their_resolution_and_no_further() {
        check(&[], &[]);
        check(&[0.0, 0.0, 0.0, 0.0, 1.0], &[0.0, 0.25, 0.5, 0.75, 1.0]);
        check(&[3.0, 3.0, 10.0, 10.0], &[3.0, 3.5, 10.0, 10.0]);
        check(&[0.0, 0.0, 60.0, 60.0, 60.0, 180.0], &[0.0, 30.0, 60.0, 80.0, 100.0, 180.0]);
    }

    #[test]
    fn fine_times_are_left_alone() {
        check(&[0.0, 0.0, 0.5, 0.5, 0.7], &[0.0, 0.0, 0.5, 0.5, 0.7]);
        check(&[1.5, 1.5, 2.0, 2.0, 2.5], &[1.5, 1.5, 2.0, 2.0, 2.5]);
    }

    #[test]
    fn more_of_one_time_than_can_be_held_go_out_as_they_are() {
        let mut spread = TimeSpreader::default();
        let mut out = Vec::new();
        let event = TimedRequest {
            at: Duration::ZERO,
            key: "k".into(),
            weight: 1,
            bytes: None,
            took: None,
        };
        (0..=HELD_MAX).for_each(|_| spread.push(event.clone(), &mut out));
        assert_eq!(out.len(), HELD_MAX);
    }
}
