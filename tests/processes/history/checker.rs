//! Checks that the history of a counter is linearizable: there is one order of all operations that
//! gives their results, and in which each takes effect between its call and its answer.
//!
//! Each increment returns the new value, so the results fix that order. The check is exact, and
//! needs no search.
//!
//! A counter that is only in memory begins anew after a crash, with a *state* of another id. Then
//! each state must be linearizable, and none may come back.

use std::collections::BTreeMap;
use std::time::Duration;

/// An operation that may have had an effect. Times count from the start of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) increments: bool,
    pub(super) called: Duration,
    /// The time of the answer, and the value. An increment without one may take effect at any later
    /// time, or never.
    pub(super) answer: Option<(Duration, u64)>,
    /// The state that has given the answer. A stored counter has only one.
    pub(super) state: u64,
}

/// Returns the first fault in the history of one counter, or else the number of its states.
pub(super) fn check(history: &[Operation]) -> Result<usize, String> {
    // The first answer and the last call of each state.
    let mut spans: BTreeMap<u64, (Duration, Duration)> = BTreeMap::new();
    for Operation { called, answer, state, .. } in history {
        let Some((at, _)) = *answer else { continue };
        let span = spans.entry(*state).or_insert((at, *called));
        *span = (span.0.min(at), span.1.max(*called));
    }
    for (state, (first_answer, last_call)) in &spans {
        let own = history.iter().filter(|it| it.answer.is_none() || it.state == *state);
        check_state(&own.copied().collect::<Vec<_>>())?;
        let mut others = spans.range(..state).map(|(_, span)| span);
        if let Some(other) = others.find(|(answer, call)| answer < last_call && first_answer < call)
        {
            return Err(format!("two states were in use: {other:?} and {:?}", spans[state]));
        }
    }
    Ok(spans.len())
}

/// Returns the first fault in the history of one state, which begins at zero.
fn check_state(history: &[Operation]) -> Result<(), String> {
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
    // answer. An operation of a second state ends in `b`.
    let operation = |word: &str| {
        let (word, state) = word.strip_suffix('b').map_or((word, 0), |word| (word, 1));
        let (value, times) = word[1..].split_once(':').unwrap();
        let mut times = times.split('-').map(|time| Duration::from_secs(time.parse().unwrap()));
        let called = times.next().unwrap();
        Operation {
            increments: word.starts_with('+'),
            called,
            answer: times.next().zip(value.parse().ok()),
            state,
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
        ("+1:0-1 +2:2-7 +1:3-4b +2:5-6b", ""),
        ("+1:0-1 +1:2-3b +1:4-5b", "lost"),
        ("+1:0-1 +1:2-3b +2:4-5", "two states"),
    ] {
        let operations: Vec<Operation> = history.split(' ').map(operation).collect();
        let found = check(&operations).err().unwrap_or_default();
        assert!(
            found.contains(fault) && found.is_empty() == fault.is_empty(),
            "{history}: {found}"
        );
    }
}
