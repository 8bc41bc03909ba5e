//! A caller's knowledge of one task's load.

use crate::caller::spill::{SentMark, SpillTask};
use crate::model::time::Time;

/// A caller's knowledge of one task's load. Counts never reset; the value for a window is a
/// difference.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskGauge {
    pub(super) task: SpillTask,
    // The index of its region's totals.
    pub(super) region: usize,
    // The requests of this caller without a response yet.
    pub(super) in_flight: u32,
    // The requests sent by this caller, now and when the window began.
    sent: u64,
    sent_before: u64,
    // The requests of other callers according to the last response, now and when the window began.
    others: u64,
    others_before: u64,
    // The newest response: its mark and its time.
    response_mark: SentMark,
    response_at: Option<Time>,
    // The requests in this window when that response left the task: from this caller, and from all.
    pub(super) known_own: u64,
    pub(super) known_load: u64,
}

impl TaskGauge {
    /// Starts without any information on a task.
    pub(super) fn new(task: SpillTask) -> Self {
        Self { task, ..Self::default() }
    }

    /// Begins a window.
    pub(super) const fn begin(&mut self) {
        self.sent_before = self.sent;
        self.others_before = self.others;
        self.known_own = 0;
        self.known_load = 0;
    }

    /// Returns the requests of this caller in this window.
    pub(super) const fn own(&self) -> u64 {
        self.sent - self.sent_before
    }

    /// Returns the requests of other callers in this window, as far as known.
    pub(super) const fn others(&self) -> u64 {
        self.others.saturating_sub(self.others_before)
    }

    /// Returns the requests of all callers in this window, as far as known.
    pub(super) const fn load(&self) -> u64 {
        self.own() + self.others()
    }

    /// Counts requests of this caller.
    pub(super) const fn send(&mut self, cost: u64) -> SentMark {
        self.sent += cost;
        SentMark(self.sent)
    }

    /// Records a response. `served` is the task's total for all callers.
    pub(super) fn learn(&mut self, now: Time, window_began: Time, mark: SentMark, served: u64) {
        // Responses can overtake each other, and a response to another caller's request means
        // nothing here.
        if mark < self.response_mark || mark.0 > self.sent {
            return;
        }
        let others = served.saturating_sub(mark.0);
        match self.response_at {
            // Before the first response, the time of these requests is unknown, so they do not
            // count for this window.
            None => self.others_before = others,
            // Some of the requests since the last response came before the window began.
            Some(last) if last < window_began => {
                let share = window_began.since(last).as_secs_f64() / now.since(last).as_secs_f64();
                let more = others.saturating_sub(self.others) as f64;
                self.others_before = self.others + (more * share.min(1.0)) as u64;
            }
            Some(_) => {}
        }
        self.others = others;
        self.response_mark = mark;
        self.response_at = Some(now);
        self.known_own = mark.0.saturating_sub(self.sent_before);
        self.known_load = self.known_own + self.others();
    }
}
