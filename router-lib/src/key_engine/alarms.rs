//! The schedule of alarms behind its lock. The rest of the engine tells it of each change.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::alarms::AlarmSchedule;
use mandoline_core::owner::key_table::NamedKey;
use mandoline_core::owner::store::ALARM_PAGE_ROWS;
use mandoline_plumbing::lock::lock;
use tokio::sync::{Notify, watch};

use crate::key_engine::wall_clock::WallClock;

/// The longest time between two looks at the schedule. So a change of a distant alarm needs to wake
/// nobody, and a jump of the clock is soon noticed.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The alarms of an application that has any.
pub(super) struct Alarms {
    pub(super) clock: WallClock,
    schedule: Mutex<AlarmSchedule>,
    /// A key of the newest slices, until the task serves them.
    pub(super) gained: Mutex<Option<SliceKey>>,
    /// Wakes the loop that rings the alarms.
    pub(super) has_work: Notify,
    /// Counts the questions whether that loop is idle.
    pub(super) questions: AtomicU64,
    /// The last of them after which the loop has found nothing to do.
    pub(super) answered: watch::Sender<u64>,
}

impl Alarms {
    pub(super) fn new(clock: WallClock, has_store: bool) -> Self {
        let schedule = has_store.then(|| AlarmSchedule::with_store(ALARM_PAGE_ROWS));
        Self {
            clock,
            schedule: Mutex::new(schedule.unwrap_or_default()),
            gained: Mutex::default(),
            has_work: Notify::new(),
            questions: AtomicU64::new(0),
            answered: watch::Sender::default(),
        }
    }

    pub(super) fn schedule(&self) -> MutexGuard<'_, AlarmSchedule> {
        lock(&self.schedule)
    }

    /// Records a key's alarm: with a store after its commit, and otherwise at once.
    pub(super) fn set(&self, key: &NamedKey, time: Option<WallTime>) {
        self.schedule().set(key, time);
        if time.is_some_and(|time| time <= self.clock.now() + LOOK_EVERY) {
            self.has_work.notify_one();
        }
    }

    pub(super) async fn until_idle(&self) {
        let question = self.questions.fetch_add(1, Ordering::SeqCst) + 1;
        self.has_work.notify_one();
        drop(self.answered.subscribe().wait_for(|it| *it >= question).await);
    }

    pub(super) fn expect_late_saves(&self) {
        self.schedule().expect_late_saves(self.clock.now());
    }

    /// Records slices that the task is about to serve.
    pub(super) fn note_added(&self, slices: &[Slice]) {
        self.expect_late_saves();
        if let Some(slice) = slices.first() {
            *lock(&self.gained) = Some(slice.first());
        }
    }
}
