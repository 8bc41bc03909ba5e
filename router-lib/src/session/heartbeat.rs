//! Heartbeats to the leader, and the check that the application's runtime still runs tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

/// The interval until the leader sends the job's.
pub(crate) const FIRST_HEARTBEAT: Duration = Duration::from_secs(1);
/// The most unanswered heartbeats: far more than the timeout allows.
const UNANSWERED_MAX: u64 = 16;

/// The heartbeats of one connection, sent and granted.
pub(crate) struct Heartbeats {
    sent: u64,
    granted: u64,
    heard: Instant,
    paused: bool,
}

impl Heartbeats {
    /// Starts with a new connection. `last` is the last number that the session has sent before.
    pub(crate) const fn new(last: u64, now: Instant) -> Self {
        Self { sent: last, granted: last, heard: now, paused: false }
    }

    /// Returns the number of the next heartbeat.
    pub(crate) fn next(&mut self, now: Instant) -> u64 {
        if std::mem::take(&mut self.paused) {
            self.heard = now;
        }
        self.sent += 1;
        self.sent
    }

    /// Records a grant. A grant for an unsent or already granted number is ignored.
    pub(crate) fn granted(&mut self, request: u64, now: Instant) {
        if (self.granted + 1..=self.sent).contains(&request) {
            self.granted = request;
            self.heard = now;
        }
    }

    /// Returns true if the leader has not answered for longer than `patience`.
    pub(crate) fn are_unanswered(&self, now: Instant, patience: Duration) -> bool {
        let waiting = self.sent - self.granted;
        !self.paused
            && waiting > 0
            && (now.duration_since(self.heard) > patience || waiting > UNANSWERED_MAX)
    }

    /// Suspends heartbeats. Returns true if they were not suspended before.
    pub(crate) fn pause(&mut self, now: Instant) -> bool {
        self.heard = now;
        !std::mem::replace(&mut self.paused, true)
    }
}

/// The time of the next heartbeat. If the application's runtime is watched, each one also starts a
/// check of it.
pub(crate) struct HeartbeatTimer {
    pub(crate) interval: Duration,
    next: Instant,
    probe: Option<RuntimeProbe>,
}

impl HeartbeatTimer {
    /// Starts at once, and watches `runtime`, if there is one.
    pub(crate) fn new(runtime: Option<Handle>, now: Instant) -> Self {
        Self { interval: FIRST_HEARTBEAT, next: now, probe: runtime.map(RuntimeProbe::new) }
    }

    /// Waits until the next heartbeat is due.
    pub(crate) async fn due(&self) {
        sleep_until(self.next).await;
    }

    /// Starts the next interval. Returns true if the runtime hangs.
    pub(crate) fn restart(&mut self, now: Instant) -> bool {
        self.next = now + self.interval;
        let is_hung = self.is_hung();
        if let Some(probe) = &mut self.probe {
            probe.send();
        }
        is_hung
    }

    /// Returns true if the runtime hangs.
    pub(crate) fn is_hung(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.is_hung(self.interval / 2))
    }

    /// Takes the interval from the job's spec, and starts it anew.
    pub(crate) fn set_interval(&mut self, interval: Duration, now: Instant) {
        self.next = now + interval;
        self.interval = interval;
    }

    /// Makes the next heartbeat due at once.
    pub(crate) const fn hurry(&mut self, now: Instant) {
        self.next = now;
    }
}

/// A check that the application's runtime still runs tasks. Each heartbeat spawns a task there. It
/// must run before the next heartbeat.
pub(crate) struct RuntimeProbe {
    runtime: Handle,
    asked: Instant,
    /// True if the last spawned task has run.
    has_answered: Arc<AtomicBool>,
}

impl RuntimeProbe {
    /// Starts to watch a runtime.
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { runtime, asked: Instant::now(), has_answered: Arc::new(AtomicBool::new(true)) }
    }

    /// Returns true if the last task was spawned this long ago and has not run. With less time the
    /// runtime may just be busy: without this limit, a dial right after a heartbeat would find
    /// every runtime hung.
    pub(crate) fn is_hung(&self, patience: Duration) -> bool {
        !self.has_answered.load(Ordering::Relaxed) && self.asked.elapsed() >= patience
    }

    /// Spawns the next task.
    pub(crate) fn send(&mut self) {
        // One at a time, so that a runtime does not find thousands of them after a long hang.
        if !self.has_answered.swap(false, Ordering::Relaxed) {
            return;
        }
        self.asked = Instant::now();
        let has_answered = Arc::clone(&self.has_answered);
        // Nothing waits for the task: its only store shows that it has run.
        drop(self.runtime.spawn(async move { has_answered.store(true, Ordering::Relaxed) }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_grant_for_a_heartbeat_that_was_sent_says_something() {
        let start = Instant::now();
        let later = |seconds| start + Duration::from_secs(seconds);
        let silent = |beats: &Heartbeats, seconds| {
            beats.are_unanswered(later(seconds), Duration::from_secs(2))
        };
        let mut beats = Heartbeats::new(0, start);
        assert!(!silent(&beats, 9), "nothing was asked");
        assert_eq!((beats.next(later(1)), beats.next(later(2))), (1, 2));
        beats.granted(3, later(2));
        assert!(silent(&beats, 3), "that one was never sent");
        beats.granted(1, later(2));
        assert!(!silent(&beats, 4));
        beats.granted(1, later(5));
        assert!(silent(&beats, 5), "that one was granted before");
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_anew_after_a_pause() {
        let start = Instant::now();
        let later = |seconds| start + Duration::from_secs(seconds);
        let mut beats = Heartbeats::new(0, start);
        beats.next(later(1));
        assert!(beats.pause(later(2)) && !beats.pause(later(9)));
        assert!(!beats.are_unanswered(later(20), Duration::from_secs(2)));
        beats.next(later(20));
        assert!(!beats.are_unanswered(later(22), Duration::from_secs(2)));
        assert!(beats.are_unanswered(later(23), Duration::from_secs(2)));
    }
}
