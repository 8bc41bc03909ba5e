//! Which of the store's alarms a task has read, and when it reads more.
//!
//! The task reads the rows in the order of their alarms, a page at a time, shortly before they are
//! due. So its memory does not grow with the rows, and it lets the database sleep until then.

use std::time::Duration;

use crate::model::wall_time::WallTime;
use crate::owner::store::ListedAlarm;

/// A page is read this long before its first alarm may be due, which allows for a slow statement.
const READ_AHEAD: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Most late saves have landed after the first of these times, and nearly all after the second.
const LATE_SAVES_AFTER: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(60)];
/// This finds any other change, such as by a failover while the task had no keys and did not poll.
const REWIND_EVERY: Duration = Duration::from_secs(3_600);

pub(super) struct RowWindow {
    pub(super) page_rows: usize,
    /// The schedule has all of the task's alarms up to here. `None` stands for the end.
    read_to: Option<ListedAlarm>,
    read: Read,
    next_rewind: WallTime,
    /// The rewinds that the newest reason for late saves asks for.
    late_rewinds: [WallTime; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    NotBefore(WallTime),
    Running,
    /// The window was rewound after the statement had begun.
    Outdated,
}

impl RowWindow {
    pub(super) fn new(page_rows: usize) -> Self {
        Self {
            page_rows,
            read_to: Some(ListedAlarm::default()),
            read: Read::NotBefore(WallTime::ZERO),
            next_rewind: WallTime::ZERO,
            late_rewinds: [WallTime::ZERO; 2],
        }
    }

    pub(super) const fn is_reading(&self) -> bool {
        !matches!(self.read, Read::NotBefore(_))
    }

    /// Returns true if a later read will find a committed alarm of this time. A running statement
    /// may miss the commit, and then move the window past it.
    pub(super) fn will_read(&self, time: WallTime) -> bool {
        !self.is_reading() && self.read_to.as_ref().is_some_and(|it| it.time < time)
    }

    /// Makes the window end before the alarms of this time.
    pub(super) fn end_before(&mut self, time: WallTime) {
        if self.read_to.as_ref().is_none_or(|it| it.time >= time) {
            self.read_to = Some(ListedAlarm { time, ..ListedAlarm::default() });
        }
    }

    pub(super) fn rewind(&mut self) {
        self.end_before(WallTime::ZERO);
        if self.is_reading() {
            self.read = Read::Outdated;
        }
    }

    pub(super) fn expect_late_saves(&mut self, now: WallTime) {
        self.late_rewinds = LATE_SAVES_AFTER.map(|after| now + after);
        self.next_rewind = self.next_rewind.min(self.late_rewinds[0]);
    }

    /// `is_backlogged` says whether more than some number of known alarms are due by some time.
    pub(super) fn begin_read(
        &mut self,
        now: WallTime,
        is_backlogged: impl FnOnce(WallTime, usize) -> bool,
    ) -> Option<ListedAlarm> {
        if self.next_rewind <= now {
            self.rewind();
            let late = self.late_rewinds.into_iter().find(|time| *time > now);
            self.next_rewind = late.unwrap_or(now + REWIND_EVERY);
        }

        let may_read = matches!(self.read, Read::NotBefore(time) if time <= now);
        let after = self.read_to.as_ref().filter(|it| may_read && it.time <= now + READ_AHEAD)?;
        // After an outage, all rows may be overdue.
        if is_backlogged(after.time, self.page_rows / 2) {
            return None;
        }
        self.read = Read::Running;
        Some(after.clone())
    }

    pub(super) fn end_read(&mut self, now: WallTime, page: Option<&[ListedAlarm]>) {
        if let (Read::Running, Some(page)) = (self.read, page) {
            self.read_to = page.last().filter(|_| page.len() >= self.page_rows).cloned();
        }
        self.read = Read::NotBefore(page.map_or(now + RETRY_AFTER, |_| WallTime::ZERO));
    }
}
