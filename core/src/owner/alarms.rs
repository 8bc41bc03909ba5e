//! When to wake which of a task's keys. Each key has at most one *alarm*, whose time is a part of
//! its state. To *ring* it is to load the key like a request, and to call the application.
//!
//! The schedule has only hints. Each ring begins by asking the key's saved state for the real time,
//! so a hint that is too early or outdated does no harm. But no hint may be missing or too late.
//!
//! Without a store, the schedule has the alarms of all keys in memory. With one, it has the
//! earliest alarms of the task's rows, and `window` says when to read more of them.

mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::key_hash::SliceKey;
use crate::model::store_report::LISTED_KEYS_MAX;
use crate::model::wall_time::WallTime;
use crate::model::work_report::AlarmReport;
use crate::owner::alarms::window::RowWindow;
use crate::owner::key_table::NamedKey;
use crate::owner::store::ListedAlarm;

/// The pause after a failure doubles from the first to the longest. The cause is often an outage of
/// the store or of another service, and the longest pause is how late an alarm is after that.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The pause for a key that is closed for a move, or whose next alarm is due already.
const SHORT_PAUSE: Duration = Duration::from_millis(100);
/// The most rings at once, which fills the store's batches and leaves room for requests.
pub const RINGS_MAX: usize = 128;
/// An alarm is overdue after this time. Most moves and failovers take less.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);
/// So many overdue alarms may always ring. More begin only while fewer keys than this are being
/// loaded or saved, so a request finds a short queue, while slow handlers still get all places.
const OVERDUE_RINGS: usize = 16;
/// The time between two of those further rings, in which the last one reaches the store.
pub const OVERDUE_PAUSE: Duration = Duration::from_millis(1);
/// With a store, the schedule has at most this many pages of rows, and the alarms that have failed.
const PAGES_MAX: usize = 20;

/// How a ring has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingEnd {
    /// The hint was wrong. The saved state has this alarm.
    NotDue(Option<WallTime>),
    /// The application has handled the alarm, and the saved state has this one next.
    Handled(Option<WallTime>),
    /// The key could not be loaded, or the application has failed or has left the alarm as it was.
    Failed,
    /// The key takes no request at the moment.
    Postponed,
    /// The task does not have the key at the moment.
    NotOwned,
}

/// The alarms of a task's keys.
#[derive(Default)]
pub struct AlarmSchedule {
    waiting: BTreeMap<NamedKey, Alarm>,
    /// Each of them is in one of these two, by the time of its next ring.
    first_rings: BTreeSet<(WallTime, NamedKey)>,
    retries: BTreeSet<(WallTime, NamedKey)>,
    ringing: BTreeMap<NamedKey, Ring>,
    /// `None` without a store.
    window: Option<RowWindow>,
    /// When an overdue alarm has last had a turn beyond [`OVERDUE_RINGS`].
    last_turn: WallTime,
}

#[derive(Clone, Copy)]
struct Alarm {
    time: WallTime,
    retry_at: Option<WallTime>,
    failures: u32,
}

struct Ring {
    /// The newest time that is known. It may change during the ring.
    time: Option<WallTime>,
    has_changed: bool,
    /// The earliest hint since the ring began, which may be about a change that it has not seen.
    hint: Option<WallTime>,
    failures: u32,
}

impl AlarmSchedule {
    /// Makes the schedule of a task whose store lists this many alarms at a time.
    pub fn with_store(page_rows: usize) -> Self {
        Self { window: Some(RowWindow::new(page_rows)), ..Self::default() }
    }

    /// Records a key's alarm. With a store, call this only after the commit that has saved it.
    pub fn set(&mut self, key: &NamedKey, time: Option<WallTime>) {
        if let Some(ring) = self.ringing.get_mut(key) {
            ring.time = time;
            ring.has_changed = true;
        } else if self.waiting.get(key).map(|alarm| alarm.time) != time {
            self.remove(key);
            self.add_first_ring(key, time);
        }
    }

    /// Makes sure that a key rings at this time or earlier.
    pub fn hint(&mut self, key: &NamedKey, time: WallTime) {
        if let Some(ring) = self.ringing.get_mut(key) {
            ring.hint = Some(ring.hint.map_or(time, |hint| hint.min(time)));
        } else if self.waiting.get(key).is_none_or(|alarm| alarm.time > time) {
            self.set(key, Some(time));
        }
    }

    /// Returns false if a key in memory has no alarm. Only for a schedule without a store.
    pub fn has_alarm(&self, key: &NamedKey) -> bool {
        self.waiting.contains_key(key) || self.ringing.contains_key(key)
    }

    /// Returns the time of the next ring.
    pub fn deadline(&self) -> Option<WallTime> {
        self.next_rings().map(|(at, _)| *at).min()
    }

    /// Describes the alarms that are late.
    pub fn report(&self, now: WallTime) -> AlarmReport {
        let waiting = self.retries.iter().map(|(_, key)| (key, self.waiting[key].failures));
        let ringing = self.ringing.iter().map(|(key, ring)| (key, ring.failures));
        let failing = waiting.chain(ringing).filter(|(_, failures)| *failures > 0);
        let overdue = self.first_rings.iter().take_while(|(time, _)| *time + OVERDUE_AFTER <= now);
        AlarmReport {
            failing: failing.clone().count() as u64,
            failing_keys: failing.take(LISTED_KEYS_MAX).map(|(key, _)| key.hash).collect(),
            overdue: overdue.count() as u64,
        }
    }

    /// Returns false if the next ring is overdue, and has to wait for [`OVERDUE_PAUSE`] so that
    /// requests go first. `busy_keys` are being loaded or saved, for whatever reason.
    pub fn take_turn(&mut self, now: WallTime, busy_keys: usize) -> bool {
        let is_overdue = self.first_rings.first().is_some_and(|(at, _)| *at + OVERDUE_AFTER <= now);
        if !is_overdue || self.ringing.len() < OVERDUE_RINGS {
            return true;
        }
        busy_keys < OVERDUE_RINGS && std::mem::replace(&mut self.last_turn, now) != now
    }

    /// Begins the next ring that is due.
    pub fn begin_ring(&mut self, now: WallTime) -> Option<NamedKey> {
        let key = self.next_rings().find(|(at, _)| *at <= now)?.1.clone();
        let Alarm { time, failures, .. } = self.remove(&key)?;
        self.ringing.insert(
            key.clone(),
            Ring { time: Some(time), has_changed: false, hint: None, failures },
        );
        Some(key)
    }

    /// Ends a ring, and schedules the key's next one.
    pub fn end_ring(&mut self, now: WallTime, key: &NamedKey, end: RingEnd) {
        let Some(Ring { time, has_changed, hint, failures }) = self.ringing.remove(key) else {
            return;
        };
        // A request may have changed the alarm after the ring has read it.
        let newer = [time.filter(|_| has_changed), hint];
        let earliest = |seen| newer.into_iter().chain([seen]).flatten().min();
        let (time, pause, failures) = match end {
            RingEnd::NotDue(seen) => return self.add_first_ring(key, earliest(seen)),
            RingEnd::Handled(seen) => match earliest(seen) {
                Some(next) if next <= now => (Some(next), SHORT_PAUSE, 0),
                next => return self.add_first_ring(key, next),
            },
            RingEnd::Failed => {
                let backoff = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(failures));
                (earliest(time), backoff.min(BACKOFF_MAX), failures.saturating_add(1))
            }
            // If the key returns, the rows are read again. Without a store it stays in memory.
            RingEnd::NotOwned if self.window.is_some() => return,
            RingEnd::NotOwned | RingEnd::Postponed => (earliest(time), SHORT_PAUSE, failures),
        };
        if let Some(time) = time {
            let at = time.max(now + pause);
            self.retries.insert((at, key.clone()));
            self.waiting.insert(key.clone(), Alarm { time, retry_at: Some(at), failures });
        }
    }

    /// Reads the rows from the beginning, because the task has gained keys or the database has
    /// failed over.
    pub fn reread_rows(&mut self) {
        self.window.iter_mut().for_each(RowWindow::rewind);
    }

    /// Does the same later, because a save may yet land whose commit this task will not see. That
    /// can be a former owner's, or one of its own that has had no answer.
    pub fn expect_late_saves(&mut self, now: WallTime) {
        self.window.iter_mut().for_each(|window| window.expect_late_saves(now));
    }

    /// Returns the place after which to read a page of rows now, if any.
    pub fn begin_read(&mut self, now: WallTime) -> Option<ListedAlarm> {
        let is_backlogged = |until, count| {
            self.first_rings.iter().nth(count).is_some_and(|(time, _)| *time <= until)
        };
        self.window.as_mut()?.begin_read(now, is_backlogged)
    }

    /// Takes that page, or `None` if the statement has failed. It has the rows of all tasks.
    pub fn end_read(
        &mut self,
        now: WallTime,
        page: Option<&[ListedAlarm]>,
        is_own: impl Fn(SliceKey) -> bool,
    ) {
        for ListedAlarm { time, key } in page.into_iter().flatten() {
            if let Some(key) = NamedKey::from_row_key(key).filter(|key| is_own(key.hash)) {
                self.hint(&key, *time);
            }
        }
        self.window.iter_mut().for_each(|window| window.end_read(now, page));
        self.trim();
    }

    /// Retries go last, and failing alarms get only half of the places, because they may hang.
    fn next_rings(&self) -> impl Iterator<Item = &(WallTime, NamedKey)> {
        let failing = || self.ringing.values().filter(|ring| ring.failures > 0).count();
        let retry = self.retries.first().filter(|_| failing() < RINGS_MAX / 2);
        self.first_rings.first().into_iter().chain(retry)
    }

    fn add_first_ring(&mut self, key: &NamedKey, time: Option<WallTime>) {
        let Some(time) = time else { return };
        if self.window.as_ref().is_some_and(|window| window.will_read(time)) {
            return;
        }
        self.first_rings.insert((time, key.clone()));
        self.waiting.insert(key.clone(), Alarm { time, retry_at: None, failures: 0 });
        self.trim();
    }

    /// Leaves the latest alarms to later reads, if there are too many.
    fn trim(&mut self) {
        let Some(window) = self.window.as_mut().filter(|it| !it.is_reading()) else { return };
        while self.first_rings.len() > PAGES_MAX * window.page_rows
            && let Some((time, key)) = self.first_rings.pop_last()
        {
            self.waiting.remove(&key);
            window.end_before(time);
        }
    }

    fn remove(&mut self, key: &NamedKey) -> Option<Alarm> {
        let (key, alarm) = self.waiting.remove_entry(key)?;
        match alarm.retry_at {
            Some(at) => self.retries.remove(&(at, key)),
            None => self.first_rings.remove(&(alarm.time, key)),
        };
        Some(alarm)
    }
}

#[cfg(test)]
mod tests;
