//! Sorts the requests of a log by time. Servers log at the end of a response, and logs of several
//! servers are joined in pieces, so lines may be out of order by minutes. A few lines may have a
//! wrong clock, such as 1970, and must not stretch the log by years.

use std::collections::BTreeMap;
use std::time::Duration;

/// The lines of an access log, or of a trace read leniently, that were skipped or corrected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkippedLines {
    /// Malformed lines, skipped.
    pub malformed: u64,
    /// Lines without a key, skipped.
    pub without_key: u64,
    /// Requests far from the others in time, skipped.
    pub far_off: u64,
    /// Requests logged more than ten minutes too late; in a trace, any that are late. They get the
    /// time of the request before.
    pub late: u64,
}

/// Notes about a recorded load, as far as it was read.
#[derive(Clone, Debug, Default)]
pub struct ReadingNotes {
    /// The numbers of skipped and corrected lines.
    pub skipped: SkippedLines,
    /// The first malformed line and its fault.
    pub first_malformed: Option<(u64, String)>,
    /// The first line skipped because of its time.
    pub first_far_off: Option<u64>,
    /// True if the log has no times. Then its requests are spread evenly.
    pub is_timeless: bool,
}

/// Sorts requests from the order of lines into the order of time.
pub(crate) struct Timeline<T> {
    /// Requests that wait for earlier ones, by time and line. At most `WINDOW_REQUESTS`.
    window: BTreeMap<(Duration, u64), T>,
    /// The number of accepted requests.
    accepted: u64,
    /// The latest accepted time.
    newest: Duration,
    /// Requests far from all before: either the log goes on there, or their clock is wrong. Fewer
    /// than `JUMP_CONFIRMATIONS`.
    doubtful: Vec<DoubtfulRequest<T>>,
    last_returned: Duration,
    /// Notes about all lines. The timeline adds those about times.
    pub(crate) notes: ReadingNotes,
}

/// A request whose time the next lines have to confirm.
struct DoubtfulRequest<T> {
    at: Duration,
    line: u64,
    request: T,
}

impl<T> Timeline<T> {
    pub(crate) fn new() -> Self {
        Self {
            window: BTreeMap::new(),
            accepted: 0,
            newest: Duration::ZERO,
            doubtful: Vec::new(),
            last_returned: Duration::ZERO,
            notes: ReadingNotes::default(),
        }
    }

    /// Adds the request of a line.
    pub(crate) fn push(&mut self, at: Duration, line: u64, request: T) {
        if self.accepted == 0 && self.doubtful.is_empty() || at.abs_diff(self.newest) <= FAR {
            // The log goes on where it was.
            self.leave_doubtful_out();
            self.take(at, line, request);
        } else if at < self.newest && self.accepted >= JUMP_CONFIRMATIONS as u64 {
            self.leave_out(line);
        } else {
            if self.doubtful.last().is_some_and(|last| at + FAR < last.at) {
                self.leave_doubtful_out();
            }
            self.doubtful.push(DoubtfulRequest { at, line, request });
            if self.doubtful.len() == JUMP_CONFIRMATIONS {
                self.accept_jump();
            }
        }
    }

    /// Returns the next request if no earlier one can follow.
    pub(crate) fn pop(&mut self) -> Option<(Duration, T)> {
        let ((earliest, _), _) = self.window.first_key_value()?;
        let is_ready =
            self.newest.saturating_sub(*earliest) > WINDOW || self.window.len() >= WINDOW_REQUESTS;
        if is_ready { self.pop_earliest() } else { None }
    }

    /// Returns the next request after the end of the log.
    pub(crate) fn pop_at_end(&mut self) -> Option<(Duration, T)> {
        // A quiet log may end with a request or two after a long pause.
        let goes_on = |last: &DoubtfulRequest<T>| {
            last.at > self.newest && last.at.saturating_sub(self.newest) < YEARS
        };
        if self.accepted > 0 && !self.doubtful.last().is_none_or(goes_on) {
            self.leave_doubtful_out();
        }
        for DoubtfulRequest { at, line, request } in std::mem::take(&mut self.doubtful) {
            self.take(at, line, request);
        }
        self.pop_earliest()
    }

    fn pop_earliest(&mut self) -> Option<(Duration, T)> {
        let ((at, _), request) = self.window.pop_first()?;
        self.notes.skipped.late += u64::from(at < self.last_returned);
        self.last_returned = self.last_returned.max(at);
        Some((self.last_returned, request))
    }

    fn take(&mut self, at: Duration, line: u64, request: T) {
        self.accepted += 1;
        self.newest = self.newest.max(at);
        self.window.insert((at, line), request);
    }

    /// Accepts the doubtful requests: with enough of them in a row, the log does go on there.
    fn accept_jump(&mut self) {
        let after_jump = std::mem::take(&mut self.doubtful);
        let jump = after_jump.iter().map(|waiting| waiting.at.abs_diff(self.newest)).min();
        // Then the few requests before them had the wrong clock. None was returned yet, because no
        // newer one had come.
        if self.accepted < JUMP_CONFIRMATIONS as u64 && jump.is_some_and(|jump| jump >= YEARS) {
            let odd = std::mem::take(&mut self.window);
            odd.into_keys().for_each(|(_, line)| self.leave_out(line));
            self.accepted = 0;
            self.newest = Duration::ZERO;
        }
        for DoubtfulRequest { at, line, request } in after_jump {
            self.take(at, line, request);
        }
    }

    fn leave_doubtful_out(&mut self) {
        for request in std::mem::take(&mut self.doubtful) {
            self.leave_out(request.line);
        }
    }

    fn leave_out(&mut self, line: u64) {
        self.notes.skipped.far_off += 1;
        let first = self.notes.first_far_off.get_or_insert(line);
        *first = line.min(*first);
    }
}

/// How far out of order a line may be and still be sorted: load balancers deliver a file every five
/// minutes.
const WINDOW: Duration = Duration::from_secs(600);
/// The maximum number of requests that wait, at some 100 bytes each. Beyond that, the earliest is
/// returned.
const WINDOW_REQUESTS: usize = 1 << 17;
/// A request this far from the last one is doubtful until the next ones confirm it.
const FAR: Duration = Duration::from_secs(86_400);
/// This many lines in a row are not a wrong clock.
const JUMP_CONFIRMATIONS: usize = 3;
/// No log pauses for this long.
const YEARS: Duration = Duration::from_secs(366 * 86_400);

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;
    const TODAY: u64 = 20_000 * DAY;

    /// Sorts requests with these times. Returns the times in days since `TODAY`, and the numbers of
    /// those left out and late.
    fn sorted(times: &[u64]) -> (Vec<f64>, u64, u64) {
        let mut timeline = Timeline::new();
        let mut out = Vec::new();
        for (line, at) in (1..).zip(times) {
            timeline.push(Duration::from_secs(*at), line, *at);
            while let Some((at, _)) = timeline.pop() {
                out.push(at);
            }
        }
        while let Some((at, _)) = timeline.pop_at_end() {
            out.push(at);
        }
        let days = |at: &Duration| (at.as_secs_f64() - TODAY as f64) / DAY as f64;
        let counts = timeline.notes.skipped;
        (out.iter().map(days).collect(), counts.far_off, counts.late)
    }

    #[test]
    fn lines_are_sorted_within_minutes_and_held_in_place_beyond() {
        let hour = DAY / 24;
        let half = TODAY + hour / 2;
        let last = TODAY + hour;
        let (times, far_off, late) = sorted(&[TODAY + 300, TODAY, half, last, TODAY + 600, last]);
        assert_eq!((far_off, late), (0, 1));
        assert!(times.is_sorted() && times.len() == 6, "{times:?}");
    }

    #[test]
    fn a_line_with_a_clock_of_its_own_is_left_out_wherever_it_stands() {
        let today = [0, 1, 2, 3, 4, 5].map(|second| TODAY + second);
        for odd in [0, 1_000 * DAY, TODAY + 4_000 * DAY] {
            for index in 0..=today.len() {
                let mut times = today.to_vec();
                times.insert(index, odd);
                let (times, far_off, late) = sorted(&times);
                assert_eq!((times.len(), far_off, late), (6, 1, 0), "{odd} at {index}: {times:?}");
                assert!(
                    times.iter().all(|days| (0.0..0.1).contains(days)),
                    "{odd} at {index}: {times:?}"
                );
            }
        }
    }

    #[test]
    fn a_quiet_log_keeps_every_line() {
        let weekly: Vec<u64> = (0..8).map(|week| TODAY + week * 7 * DAY).collect();
        let expected: Vec<f64> = (0..8).map(|week| f64::from(week) * 7.0).collect();
        assert_eq!(sorted(&weekly), (expected, 0, 0));
        assert_eq!(sorted(&weekly[..1]).0, [0.0]);
        assert_eq!(sorted(&weekly[..2]).0, [0.0, 7.0]);
    }

    #[test]
    fn an_older_file_after_a_newer_one_is_left_out_and_counted() {
        let newer = (0..10).map(|second| TODAY + 7 * DAY + second);
        let times: Vec<u64> = newer.chain((0..4).map(|second| TODAY + second)).collect();
        let (times, far_off, _) = sorted(&times);
        assert_eq!((times.len(), far_off), (10, 4));
    }
}
