//! The model's request ids and alarms. Both are a part of a key's state, so one save has them
//! together with their change.
//!
//! Each key has a client, which repeats its order until it has seen a response. An order must count
//! once. It may delete the key's value, and may set an alarm. Each task has a real schedule, and an
//! alarm must be handled once. A run ends only when no row has an alarm left.

use std::time::Duration;

use super::store::{StoreWork, WRONG};
use super::{KEYS, Version, World, named};
use crate::model::generation::Generation;
use crate::model::wall_time::WallTime;
use crate::owner::alarms::RingEnd;
use crate::owner::key_table::{KeyRight, Ticket};
use crate::owner::store::ListedAlarm;

pub(super) const ALARM_PAGE_ROWS: usize = 2;

/// What a state has besides its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ledger {
    /// The id that the application remembers.
    id: u64,
    /// Its time in milliseconds, and the date at which it was set, which no other alarm has.
    pub(super) alarm: Option<(u64, u64)>,
    /// The last order that has changed the state, and how often. Only the checks read this.
    effect: (u64, u32),
}

/// The ring of a key's alarm. It is a user of the key, and has a guard with this token.
#[derive(Clone, Copy)]
pub(super) enum Ring {
    Loading(Generation),
    /// It has handled this alarm, if any, and waits for the ticket of what it has seen.
    Saving(Generation, Option<Ticket>, Version, Option<(u64, u64)>),
}

impl Ledger {
    pub(super) fn alarm_time(self) -> Option<WallTime> {
        self.alarm.map(|(time, _)| WallTime::from_millis(time))
    }
}

impl World {
    /// Handles the newest order of a key's client, or a read.
    pub(super) fn handle_order(&mut self, me: usize, key: usize, token: Generation) -> StoreWork {
        let (found, id) = (self.tasks[me].in_memory(key), self.history.orders[key] + 1);
        let before = self.database().ledger(found);
        let is_repeat = before.id == id;
        let is_read = is_repeat || self.below(2) == 0;
        let mut seen = found;
        if !is_read || self.tasks[me].application.lacks_mark[key] {
            let date = self.tasks[me].ages.date;
            let time = date + Duration::from_secs(self.below(100) as u64);
            let alarm = self.fails(3).then_some((time.as_millis(), date.as_millis()));
            let count = if before.effect.0 == id { before.effect.1 + 1 } else { 1 };
            // One of these deletes the value. Its response may get lost too, so its id stays.
            let value = self.below(3) as u8;
            let ledger = Ledger { id, alarm: before.alarm.or(alarm), effect: (id, count) };
            seen = self.write_state(me, key, value, ledger);
        }
        self.history.repeats += u64::from(is_repeat);
        if self.database().is_gate {
            return self.respond_to_gate(me, key, token, seen);
        }
        StoreWork::Response { key, token, seen, ticket: self.ticket(me, key, seen != found) }
    }

    /// Takes a response that has left its task, and may get lost on its way.
    pub(super) fn acknowledge_order(&mut self, key: usize, seen: Version) {
        let (id, count) = self.database().ledger(seen).effect;
        assert!(count <= 1, "order {id} of {key} has counted twice");
        if id > self.history.orders[key] && !self.fails(3) {
            self.history.orders[key] = id;
        }
    }

    pub(super) fn read_alarms(&mut self, me: usize) {
        let date = self.tasks[me].ages.date;
        let Some(after) = self.tasks[me].schedule.begin_read(date) else { return };
        let store = self.database();
        let list = |key: usize| {
            let time = store.ledger(store.rows[key].write()).alarm_time()?;
            Some(ListedAlarm { time, key: vec![key as u8].into() }).filter(|it| *it > after)
        };
        let mut page: Vec<_> = (0..KEYS).filter_map(list).collect();
        page.sort();
        page.truncate(ALARM_PAGE_ROWS);

        // The model's keys have no texts from which the schedule could compute their hashes.
        let page = (!self.fails(8)).then_some(&page[..]);
        let schedule = &mut self.tasks[me].schedule;
        for ListedAlarm { time, key } in page.into_iter().flatten() {
            schedule.hint(&named(key[0].into()), *time);
        }
        schedule.end_read(date, page, |_| false);
    }

    pub(super) fn begin_ring(&mut self, me: usize) {
        let date = self.tasks[me].ages.date;
        let Some(named) = self.tasks[me].schedule.begin_ring(date) else { return };
        let key = named.hash.0 as usize;
        let right = self.right(me, key);
        let task = &mut self.tasks[me];
        match right {
            KeyRight::Owned if task.table.enter(self.now, &named) => {
                task.rings[key] = task.announced[key].map(Ring::Loading);
            }
            KeyRight::Gone => task.schedule.end_ring(date, &named, RingEnd::NotOwned),
            _ => task.schedule.end_ring(date, &named, RingEnd::Postponed),
        }
    }

    pub(super) fn advance_ring(&mut self, me: usize) {
        let key = self.below(KEYS);
        let Some(ring) = self.tasks[me].rings[key] else { return };
        let table = &mut self.tasks[me].table;
        let is_ready = match ring {
            Ring::Loading(token) => table.load(&named(key), token),
            Ring::Saving(_, ticket, ..) => {
                ticket.map_or(Ok(true), |it| table.has_saved(&named(key), it))
            }
        };
        let end = match (is_ready, ring) {
            (Ok(false), _) if !self.fails(20) => return,
            (Ok(true), Ring::Loading(token)) => {
                self.tasks[me].rings[key] = Some(self.handle_alarm(me, key, token));
                return;
            }
            (Ok(true), Ring::Saving(token, _, seen, handled)) if self.has_lease(me, key, token) => {
                self.acknowledge_ring(key, seen, handled)
            }
            _ => RingEnd::Failed,
        };
        let task = &mut self.tasks[me];
        task.rings[key] = None;
        task.table.leave(self.now, &named(key));
        task.schedule.end_ring(task.ages.date, &named(key), end);
    }

    /// Returns true if no alarm is left to ring.
    pub(super) fn have_alarms_rung(&self) -> bool {
        let Some(store) = &self.store else { return true };
        store.rows.iter().all(|row| store.ledger(row.write()).alarm.is_none())
    }

    fn handle_alarm(&mut self, me: usize, key: usize, token: Generation) -> Ring {
        let (found, date) = (self.tasks[me].in_memory(key), self.tasks[me].ages.date);
        let (value, before) = (self.database().value(found), self.database().ledger(found));
        let due = before.alarm.filter(|(time, _)| *time <= date.as_millis());
        let seen = match due {
            Some(_) => self.write_state(me, key, value, Ledger { alarm: None, ..before }),
            None => found,
        };
        let is_change = due.is_some() || self.database().is_gate;
        Ring::Saving(token, self.ticket(me, key, is_change), seen, due)
    }

    fn acknowledge_ring(&mut self, key: usize, seen: Version, due: Option<(u64, u64)>) -> RingEnd {
        let store = self.database();
        assert_ne!(store.value(seen), WRONG, "an alarm has changed a wrong {key}");
        let next = store.ledger(seen).alarm_time();
        let Some(alarm) = due else { return RingEnd::NotDue(next) };
        store.note_seen(key, seen);
        assert!(self.history.rung.insert(alarm), "an alarm of {key} has taken effect twice");
        RingEnd::Handled(next)
    }

    fn ticket(&mut self, me: usize, key: usize, is_change: bool) -> Option<Ticket> {
        let table = &mut self.tasks[me].table;
        if is_change {
            table.note_change(&named(key)).ok()
        } else {
            table.ticket(&named(key)).unwrap()
        }
    }
}
