//! Finds callers that keep sending a task the keys of other tasks.
//!
//! After a move, every caller is behind for a moment. A caller that is still refused seconds later,
//! by the same assignment, reads the key from another place or does not route by key at all.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::report::MISROUTING_MAX;
use tokio::time::Instant;

/// A caller misroutes after this many refusals, so a few requests by hand raise no alarm,
const REFUSALS: u32 = 10;
/// if they took at least this long. Callers catch up with a move much sooner.
const SPAN: Duration = Duration::from_secs(2);
/// A caller is forgotten after this long without a refusal.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The most callers that are watched. Further ones wait until one is forgotten.
const WATCHED_MAX: usize = 1_024;

/// The refusals of each caller.
#[derive(Debug, Default)]
pub(crate) struct Misrouting(BTreeMap<IpAddr, Refusals>);

#[derive(Clone, Copy, Debug)]
struct Refusals {
    generation: Generation,
    /// The first refusal by that generation, and their number.
    first: Instant,
    count: u32,
    /// When the caller last met the condition.
    confirmed: Option<Instant>,
}

impl Misrouting {
    /// Records a refusal. Returns true if it shows for the first time that the caller misroutes.
    pub(crate) fn note(&mut self, now: Instant, caller: IpAddr, generation: Generation) -> bool {
        if self.0.len() >= WATCHED_MAX && !self.0.contains_key(&caller) {
            return false;
        }
        let new = Refusals { generation, first: now, count: 0, confirmed: None };
        let known = self.0.entry(caller).or_insert(new);
        if known.generation != generation {
            *known = Refusals { confirmed: known.confirmed, ..new };
        }
        known.count = known.count.saturating_add(1);
        let misroutes = known.count >= REFUSALS && now.duration_since(known.first) >= SPAN;
        misroutes && known.confirmed.replace(now).is_none()
    }

    /// Returns the callers that misroute, and forgets those that have stopped.
    pub(crate) fn callers(&mut self, now: Instant) -> Vec<IpAddr> {
        self.0.retain(|_, it| now.duration_since(it.confirmed.unwrap_or(it.first)) < FORGET_AFTER);
        let confirmed = self.0.iter().filter(|(_, known)| known.confirmed.is_some());
        confirmed.map(|(caller, _)| *caller).take(MISROUTING_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slicelet::Slicelet;

    #[test]
    fn only_a_caller_that_does_not_catch_up_is_named() {
        let began = Instant::now();
        let caller = IpAddr::from([10, 0, 0, 7]);
        let cases = [
            ("another place for the key", 30, 100, 0, true),
            ("a burst after a move", 1_000, 1, 0, false),
            ("one refusal at each move", 30, 100, 1, false),
            ("a few requests by hand", 5, 1_000, 0, false),
        ];
        for (case, refusals, millis, moves, is_named) in cases {
            let mut misrouting = Misrouting::default();
            let mut now = began;
            for nth in 0..refusals {
                now += Duration::from_millis(millis);
                misrouting.note(now, caller, Generation { incarnation: 1, number: nth * moves });
            }
            assert_eq!(misrouting.callers(now) == [caller], is_named, "{case}");
            assert!(misrouting.callers(now + FORGET_AFTER).is_empty(), "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_waits_for_its_session_blames_no_caller() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let assigners = [silent.local_addr().unwrap().to_string()];
        let task =
            Slicelet::builder("kv", "a", "127.0.0.1:1").assigners(assigners).start().unwrap();
        for _ in 0..REFUSALS {
            tokio::time::advance(SPAN).await;
            assert!(!task.note_misrouted(IpAddr::from([10, 0, 0, 7])));
        }
    }
}
