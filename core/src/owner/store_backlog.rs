//! Tells an overloaded store from one that is away, or busy for a moment.
//!
//! Requests sit out a short outage, because the backlog is gone soon after it. Under overload the
//! backlog only grows, so in the end every request would time out. A task then has to refuse the
//! excess, before it has an effect.
//!
//! The sign of overload is that statements go on committing, and all of them have waited for long.
//! That is the idea of CoDel, which Nichols and Jacobson made for routers. The backlog is then
//! limited to what the store has lately done in a few seconds, until commits are quick again.
//!
//! Work that nobody waits for cannot be refused, and it may be far more than the store can do in a
//! request's timeout. So it has a window, as TCP has, which shrinks whenever a commit is slow.

use std::time::Duration;

use crate::model::time::Time;
use crate::owner::store::STORE_TIMEOUT;

/// A statement that has taken this long is late.
const LATE_AFTER: Duration = Duration::from_secs(2);
/// The store is overloaded once it has had only late commits for this long.
const PERIOD: Duration = Duration::from_secs(2);
/// The backlog may then have the work of this time, which is well within a request's timeout.
const BACKLOG_TIME: Duration = Duration::from_secs(4);
/// The limit ends this long after the last late commit. The store then keeps up or is away, or the
/// rows are locked, and none of that is overload.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A statement that has taken this long halves the window. The window then stays small enough that
/// no statement is late because of it.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// The statements of one kind that have begun and not ended.
#[derive(Default)]
pub struct Backlog {
    statements: usize,
    late: Option<LateCommits>,
    /// The time of the last commit and the window since then, once a commit has been slow.
    window: Option<(Time, usize)>,
}

/// A streak of late commits.
#[derive(Clone, Copy)]
struct LateCommits {
    last: Time,
    period_began: Time,
    in_period: u32,
    /// The length of the last whole period, and its commits.
    before: Option<(Duration, u32)>,
}

impl Backlog {
    /// Adds a statement.
    pub const fn begin(&mut self) {
        self.statements += 1;
    }

    /// Removes a statement, whatever its result.
    pub const fn end(&mut self) {
        self.statements -= 1;
    }

    /// Records a statement that has committed.
    pub fn note_commit(&mut self, now: Time, took: Duration) {
        self.window = match self.window(now) {
            window if took < SLOW_AFTER => window.map(|it| (now, it + 1)),
            window => Some((now, (window.unwrap_or(usize::MAX).min(self.statements) / 2).max(1))),
        };

        if took < LATE_AFTER {
            // The backlog of a flood times out all at once, and the next commits are quick. So they
            // only raise the limit, or else the flood would be let in again.
            let limited = self.late_commits(now).filter(|late| late.before.is_some());
            self.late = limited.map(|late| LateCommits { in_period: late.in_period + 1, ..late });
            return;
        }

        let first = LateCommits { last: now, period_began: now, in_period: 0, before: None };
        let mut late = self.late_commits(now).unwrap_or(first);
        let period = now.since(late.period_began);
        if period >= PERIOD {
            late = LateCommits { before: Some((period, late.in_period)), ..first };
        }
        self.late = Some(LateCommits { last: now, in_period: late.in_period + 1, ..late });
    }

    /// Returns true if a request that would add a statement has to be refused.
    pub fn is_full(&self, now: Time) -> bool {
        let Some(LateCommits { in_period, before: Some((period, commits)), .. }) =
            self.late_commits(now)
        else {
            return false;
        };
        // Commits come in batches, and the one that has ended the period may be far larger.
        let limit = f64::from(commits.max(in_period)) * BACKLOG_TIME.div_duration_f64(period);
        self.statements as f64 >= limit
    }

    /// Returns how many keys that nobody waits for may have work at once, if there is a limit. The
    /// limit ends when commits do, because not all such work has a commit that would raise it.
    pub fn window(&self, now: Time) -> Option<usize> {
        self.window.filter(|(last, _)| now.since(*last) < STORE_TIMEOUT).map(|(_, size)| size)
    }

    fn late_commits(&self, now: Time) -> Option<LateCommits> {
        self.late.filter(|late| now.since(late.last) < PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::ops::Range;

    use super::*;

    /// The results of the requests that come within one second.
    #[derive(Clone, Copy, Debug, Default)]
    struct Second {
        saved: u64,
        refused: u64,
        timed_out: u64,
    }

    /// Sends `rate(second)` requests a second for 90 s, to a store that commits 100 a second in
    /// batches of `batch` keys, and none during the seconds of `outage`.
    fn run(rate: impl Fn(u64) -> u64, batch: u64, outage: Range<u64>) -> Vec<Second> {
        let mut backlog = Backlog::default();
        let mut queue = VecDeque::new();
        let mut seconds = vec![Second::default(); 90];
        for millis in 0..120_000_u64 {
            let now = Time::from_millis(millis);
            let second = millis / 1_000;
            if second < 90 && millis.is_multiple_of(1_000 / rate(second)) {
                if backlog.is_full(now) {
                    seconds[second as usize].refused += 1;
                } else {
                    backlog.begin();
                    queue.push_back(millis);
                }
            }
            if !millis.is_multiple_of(10 * batch) || outage.contains(&second) {
                continue;
            }
            for began in queue.drain(..queue.len().min(batch as usize)) {
                let took = Duration::from_millis(millis - began);
                backlog.note_commit(now, took);
                backlog.end();
                let results = &mut seconds[began as usize / 1_000];
                results.saved += u64::from(took < STORE_TIMEOUT);
                results.timed_out += u64::from(took >= STORE_TIMEOUT);
            }
        }
        seconds
    }

    #[test]
    fn twice_the_capacity_loses_half_of_the_requests_and_only_while_it_lasts() {
        for batch in [1, 16, 100, 200] {
            let seconds = run(|second| if second < 60 { 200 } else { 50 }, batch, 0..0);
            let saved: u64 = seconds[20..60].iter().map(|it| it.saved).sum();
            assert!((3_600..4_400).contains(&saved), "batches of {batch}: {saved} of 8,000");
            assert!(seconds.iter().all(|it| it.timed_out == 0), "{batch}: {seconds:?}");
            assert!(seconds[63..].iter().all(|it| it.saved == 50), "{batch}: {seconds:?}");
        }
    }

    #[test]
    fn a_burst_or_a_short_outage_refuses_nothing() {
        for batch in [1, 16, 100] {
            let burst = run(|second| if second == 10 { 250 } else { 50 }, batch, 0..0);
            let outage = run(|_| 20, batch, 10..18);
            for seconds in [burst, outage] {
                assert!(seconds.iter().all(|it| it.refused + it.timed_out == 0), "{seconds:?}");
            }
        }
    }

    #[test]
    fn a_large_batch_after_a_lone_key_shows_what_the_store_can_do() {
        let mut backlog = Backlog::default();
        (0..100).for_each(|_| backlog.begin());
        backlog.note_commit(Time::from_millis(2_500), LATE_AFTER);
        (0..100).for_each(|_| backlog.note_commit(Time::from_millis(5_000), LATE_AFTER));
        assert!(!backlog.is_full(Time::from_millis(5_000)));
    }

    #[test]
    fn quick_commits_raise_the_limit_and_do_not_lift_it() {
        let mut backlog = Backlog::default();
        (0..10).for_each(|_| backlog.begin());
        let now = Time::from_millis(4_000);
        backlog.note_commit(Time::from_millis(2_000), LATE_AFTER);
        backlog.note_commit(now, LATE_AFTER);
        let is_full = [(); 5].map(|()| {
            backlog.note_commit(now, Duration::ZERO);
            backlog.is_full(now)
        });
        assert_eq!(is_full, [true, true, true, true, false]);
    }

    #[test]
    fn work_that_nobody_waits_for_keeps_the_store_busy_and_makes_no_statement_late() {
        for millis_per_row in [1, 50, 500] {
            let mut backlog = Backlog::default();
            let mut queue = VecDeque::new();
            for millis in (0..300_000).step_by(millis_per_row) {
                let now = Time::from_millis(millis);
                if let Some(began) = queue.pop_front() {
                    let took = now.since(began);
                    assert!(millis < 100_000 || took < LATE_AFTER, "{millis_per_row}: {took:?}");
                    backlog.note_commit(now, took);
                    backlog.end();
                }
                while queue.len() < backlog.window(now).unwrap_or(usize::MAX).min(128) {
                    backlog.begin();
                    queue.push_back(now);
                }
                assert!(!queue.is_empty());
            }
            assert_eq!(backlog.window(Time::from_millis(300_000) + STORE_TIMEOUT), None);
        }
    }

    #[test]
    fn locked_rows_do_not_keep_the_limit_on() {
        let mut backlog = Backlog::default();
        (0..10).for_each(|_| backlog.begin());
        for millis in [3_000, 6_000] {
            backlog.note_commit(Time::from_millis(millis), LATE_AFTER);
        }
        assert!(backlog.is_full(Time::from_millis(6_000)));
        assert!(!backlog.is_full(Time::from_millis(6_000) + PAUSE_MAX));
    }
}
