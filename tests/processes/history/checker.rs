//! Checks that the history of a counter is linearizable: there is one order of all operations that
//! gives their results, and in which each takes effect between its call and its answer.
//!
//! Each increment returns the new value, so the results fix that order. The check is exact, and
//! needs no search.

use std::time::Duration;

/// An operation that may have had an effect. Times count from the start of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) increments: bool,
    pub(super) called: Duration,
    /// The time of the answer, and the value. An increment without one may take effect at any later
    /// time, or never.
    pub(super) answer: Option<(Duration, u64)>,
}

/// Returns the first fault in the history of one counter, which begins at zero.
pub(super) fn check(history: &[Operation]) -> Result<(), String> {
    let answered = history.iter().filter_map(|it| Some((it.answer?, it)));
    let mut answered: Vec<_> =
        answered.map(|((at, value), it)| (value, !it.increments, at, it)).collect();
    // Reads of a value follow its increment, in the order of their answers.
    answered.sort_by_key(|(value, reads, at, _)| (*value, *reads, *at));
    let unanswered = history.iter().filter(|it| it.increments && it.answer.is_none());
    let mut unanswered: Vec<Duration> = unanswered.map(|it| it.called).collect();
    unanswered.sort_unstable_by(|a, b| b.cmp(a));

    // Each operation takes effect as early as it can.
    let mut now = Duration::ZERO;
    let mut counter = 0;
    for (value, reads, at, operation) in answered {
        let before = if reads { Some(value) } else { value.checked_sub(1) };
        let Some(before) = before.filter(|before| *before >= counter) else {
            return Err(format!(
                "an increment was lost, because {value} came twice: {operation:?}"
            ));
        };
        for _ in counter..before {
            let called = unanswered.pop();
            now = now.max(
                called.ok_or_else(|| format!("an increment was doubled before {operation:?}"))?,
            );
        }
        now = now.max(operation.called);
        counter = value;
        if now > at {
            return Err(format!(
                "{operation:?} was answered before {now:?}, when an earlier operation began"
            ));
        }
    }
    Ok(())
}

#[test]
fn faults_are_found_and_concurrency_is_none() {
    // `+2:3-5` is an increment from second 3 to 5 that returned 2, `=` is a read, and `+?:3` has no
    // answer.
    let operation = |word: &str| {
        let (value, times) = word[1..].split_once(':').unwrap();
        let mut times = times.split('-').map(|time| Duration::from_secs(time.parse().unwrap()));
        let called = times.next().unwrap();
        Operation {
            increments: word.starts_with('+'),
            called,
            answer: times.next().zip(value.parse().ok()),
        }
    };
    for (history, fault) in [
        ("=0:0-1 +1:2-3 =1:4-5", ""),
        ("+2:0-5 +1:1-4 =0:2-3", ""),
        ("+?:0 +1:1-2 =1:3-4 +3:5-6", ""),
        ("+1:0-1 +1:2-3", "lost"),
        ("+0:0-1", "lost"),
        ("+1:0-1 +3:2-3", "doubled"),
        ("+1:0-1 =0:2-3", "answered before"),
        ("+2:0-1 +1:2-3", "answered before"),
        ("=1:0-1 +?:2", "answered before"),
    ] {
        let operations: Vec<Operation> = history.split(' ').map(operation).collect();
        let found = check(&operations).err().unwrap_or_default();
        assert!(
            found.contains(fault) && found.is_empty() == fault.is_empty(),
            "{history}: {found}"
        );
    }
}
