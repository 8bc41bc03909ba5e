//! The model's expiry. No state may go that is young, has an alarm or is in use. Once a state has
//! gone, the checks of each read show that no copy has outlived it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{KEYS, Task, Version, Work, World, digest_of, named};
use crate::model::wall_time::WallTime;
use crate::owner::expiry::Expiry;
use crate::owner::key_table::{Export, KeyLimit, KeyRight, StateDigest};
use crate::owner::store::{OldRow, RowExpiry};

/// A step takes a second, and a key has a request in about one of a hundred.
const LIFETIME: Duration = Duration::from_secs(100);

/// What a task's driver knows of the ages of its keys.
#[derive(Default)]
pub(super) struct Ages {
    pub(super) date: WallTime,
    has_digests: bool,
    /// The dates that have left with exports.
    exported: BTreeMap<Version, WallTime>,
    /// A row that the task has listed, perhaps long ago.
    listed: Option<OldRow>,
}

impl World {
    pub(super) fn enable_expiry(&mut self) {
        let is_gate = self.store.is_none() && matches!(self.limit, KeyLimit::Evict { .. });
        for task in &mut self.tasks {
            task.table.set_expiry(Expiry::from_iter([(None, LIFETIME.try_into().unwrap())]));
            task.ages.has_digests = is_gate;
            if is_gate {
                task.table.expect_hidden_changes();
            }
        }
    }

    // --- With a store.

    /// The real statement also leaves out young rows, but only by the shortest kind's lifetime.
    pub(super) fn list_row(&mut self, me: usize) {
        let key = self.below(KEYS);
        let store = self.database();
        let (row, saved_at) = (store.rows[key], store.saved_at(key));
        if !store.is_empty(row.write()) && store.ledger(row.write()).alarm.is_none() {
            let listed = OldRow { key: named(key), version: row.version, saved_at };
            self.tasks[me].ages.listed = Some(listed);
        }
    }

    pub(super) fn begin_row_expiry(&mut self, me: usize) {
        let Some(row) = self.tasks[me].ages.listed.clone() else { return };
        let key = row.key.hash.0 as usize;
        if self.right(me, key) != KeyRight::Owned {
            return;
        }
        let task = &mut self.tasks[me];
        let token = task.announced[key].unwrap();
        if let Some(expiry) = task.table.begin_row_expiry(self.now, task.ages.date, &row, token) {
            assert!(!task.has_guard(key), "{key} expires while it is in use");
            task.ages.listed = None;
            self.database().expiries.push(expiry);
        }
    }

    pub(super) fn land_row_expiry(&mut self, me: usize) {
        let count = self.database().expiries.len();
        if count == 0 || self.below(3) > 0 {
            return;
        }
        let (index, date) = (self.below(count), self.tasks[me].ages.date);
        let store = self.database();
        let RowExpiry { key, version, stamp } = store.expiries.swap_remove(index);
        let key = key.hash.0 as usize;
        let (write, age) = (store.rows[key].write(), date.since(store.saved_at(key)));
        let is_newest = store.is_possible(key, write);
        if store.rows[key].version == version && store.empty_row(key, stamp) {
            assert!(age > LIFETIME && is_newest, "{key} expires while it is young");
            assert_eq!(store.ledger(write).alarm, None, "{key} expires with its alarm");
            self.history.expired += 1;
        }
    }

    // --- Without one.

    pub(super) fn begin_review(&mut self, me: usize) {
        let task = &self.tasks[me];
        let (keys, _) = task.table.keys_to_review(task.ages.date, None);
        let key = self.below(KEYS);
        let is_due = keys.contains(&named(key)) && self.right(me, key) == KeyRight::Owned;
        let task = &mut self.tasks[me];
        if is_due && task.table.begin_review(self.now, &named(key)) {
            let export = task.ask_application(&named(key));
            task.in_flight.push(Work::Review { key, export });
        }
    }

    pub(super) fn end_review(&mut self, me: usize, key: usize, export: Export<Version>) {
        let export = (!self.fails(8)).then_some(export);
        let is_owner = self.owns(me, key);
        let task = &mut self.tasks[me];
        let state = task.application.memory.get(&key).copied();
        // The alarms of these runs never come due.
        let has_alarm = state.is_some_and(|it| it % 4 == 1);
        let export = export.map(|it| it.map(|state| task.ages.digest(state)));
        let has_expired = task.table.end_review(task.ages.date, &named(key), export, has_alarm);
        if let Some(state) = state.filter(|_| has_expired && is_owner)
            && self.history.acknowledged[key] == Some(state)
        {
            let age = task.ages.date.since(self.history.written_at[key]);
            assert!(age > LIFETIME, "{key} expires while it is young");
            assert!(!has_alarm && !task.has_guard(key), "{key} expires with an alarm or a user");
            self.history.acknowledged[key] = None;
            self.history.expired += 1;
        }
    }

    /// A gate sees no write in a GET, or in a socket's message.
    pub(super) fn note_write(&mut self, me: usize, key: usize) {
        let Task { table, ages, .. } = &mut self.tasks[me];
        self.history.written_at[key] = ages.date;
        if !ages.has_digests || self.history.last_version.is_multiple_of(3) {
            table.renew(ages.date, &named(key));
        }
    }

    pub(super) fn import_age(&mut self, me: usize, key: usize, state: Version) {
        let dates = self.tasks.iter().filter_map(|task| task.ages.exported.get(&state));
        let carried = dates.max().copied();
        let Task { table, ages, .. } = &mut self.tasks[me];
        table.note_age(&named(key), carried.unwrap_or(ages.date), ages.digest(state));
    }
}

impl Task {
    pub(super) fn export_age(&mut self, key: usize, state: Version) {
        let date = self.table.changed_at(self.ages.date, &named(key), self.ages.digest(state));
        self.ages.exported.extend(date.map(|date| (state, date)));
    }
}

impl Ages {
    fn digest(&self, state: Version) -> Option<StateDigest> {
        self.has_digests.then(|| digest_of(state))
    }
}
