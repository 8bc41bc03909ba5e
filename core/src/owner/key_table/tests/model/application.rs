//! The model's applications: they serve requests, and import, export and evict keys.

use super::{Faults, KEYS, UNACKNOWLEDGED, Version, Work, World, named};
use crate::model::generation::Generation;
use crate::owner::key_table::entry::KeyEntry;
use crate::owner::key_table::{KeyLimit, KeyRight, UnloadCall, UnloadReason};

impl World {
    /// Lets a gate's server lose a key together with its mark, as when it replaces its worker. The
    /// store's model has a step of its own for that.
    pub(super) fn forget(&mut self, me: usize) {
        let key = self.below(KEYS);
        let is_gate = self.store.is_none() && matches!(self.limit, KeyLimit::Evict { .. });
        let task = &self.tasks[me];
        let is_loaded = task.table.keys.get(&named(key)).is_some_and(KeyEntry::is_unused);
        if is_gate && is_loaded && self.faults == Faults::LostSessions && self.fails(30) {
            let application = &mut self.tasks[me].application;
            application.memory.remove(&key);
            application.lacks_mark[key] = true;
        }
    }

    pub(super) fn begin_request(&mut self, me: usize) {
        let key = self.below(KEYS);
        let is_open = self.right(me, key) == KeyRight::Owned;
        let task = &mut self.tasks[me];
        if is_open && task.in_flight.len() < 3 && task.table.enter(self.now, &named(key)) {
            task.in_flight.push(Work::Request { key, token: task.announced[key] });
        }
    }

    pub(super) fn begin_restore(&mut self, me: usize) {
        let key = self.below(KEYS);
        let is_open = self.right(me, key) == KeyRight::Owned;
        let task = &mut self.tasks[me];
        if is_open && !task.has_guard(key) {
            let state = task.table.begin_restore(self.now, &named(key));
            let token = task.announced[key].unwrap();
            task.in_flight.extend(state.map(|state| Work::Restore { key, state, token }));
        }
    }

    pub(super) fn begin_probe(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        if let Some(key) = task.table.next_probe(self.now) {
            let export = task.export(&key);
            task.in_flight.push(Work::Probe { key, export });
        }
    }

    pub(super) fn begin_eviction(&mut self, me: usize) {
        let rights: [KeyRight; KEYS] = std::array::from_fn(|key| self.right(me, key));
        let task = &mut self.tasks[me];
        let call = task.table.next_call(self.now, |key| rights[key.0 as usize]);
        task.in_flight.extend(call.map(Work::Eviction));
    }

    pub(super) fn import(&mut self, me: usize, key: usize, state: Version, token: Generation) {
        match &self.store {
            Some(store) => store.import(&mut self.tasks[me], key, state, token),
            None => {
                self.tasks[me].application.put(key, state);
                self.import_age(me, key, state);
                self.tasks[me].application.lacks_mark[key] = false;
            }
        }
    }

    pub(super) fn serve(&mut self, me: usize, key: usize, token: Option<Generation>) {
        let is_gate = matches!(self.limit, KeyLimit::Evict { .. });
        if !self.owns(me, key) || self.tasks[me].announced[key] != token {
            self.tasks[me].table.create_state(&named(key)).unwrap();
            self.tasks[me].application.memory.insert(key, UNACKNOWLEDGED);
            return;
        }

        // The response lacks the mark, so the caller gets an error.
        if self.tasks[me].application.lacks_mark[key] {
            self.tasks[me].application.memory.insert(key, UNACKNOWLEDGED);
            return self.tasks[me].table.note_forgotten(&named(key));
        }

        let found = self.tasks[me].application.memory.get(&key).copied();
        match found {
            Some(_) => assert_eq!(found, self.history.acknowledged[key], "{key} is stale"),
            None => self.history.missed.extend(self.history.acknowledged[key]),
        }
        self.history.served[key] += 1;

        if is_gate && self.fails(100) {
            self.tasks[me].table.abandon(self.now, &named(key));
            self.tasks[me].application.has_abandoned_handler[key] = true;
        } else if self.below(3) > 0 {
            self.write(me, key);
        } else {
            self.tasks[me].application.memory.remove(&key);
            self.history.acknowledged[key] = None;
            if !is_gate {
                self.tasks[me].table.clear_state(&named(key));
            }
        }
    }

    fn write(&mut self, me: usize, key: usize) {
        self.history.last_version += 1;
        self.history.acknowledged[key] = Some(self.history.last_version);
        self.tasks[me].table.create_state(&named(key)).unwrap();
        self.tasks[me].application.put(key, self.history.last_version);
        self.note_write(me, key);
    }

    pub(super) fn evict(&mut self, me: usize, call: &UnloadCall) {
        let is_answered = !self.fails(5);
        let mut busy = Vec::new();
        for named in &call.keys {
            if self.fails(5) {
                busy.push(named.clone());
                continue;
            }
            let key = named.hash.0 as usize;
            let application = &mut self.tasks[me].application;
            application.memory.remove(&key);
            // Without a store, the gate begins the key anew after any call that has evicted it.
            application.lacks_mark[key] &= self.store.is_some();
            let runs_on = std::mem::take(&mut application.has_abandoned_handler[key]);
            if runs_on && is_answered && call.reason == UnloadReason::Moved {
                application.memory.insert(key, UNACKNOWLEDGED);
            }
        }
        self.tasks[me].table.end_call(self.now, call, is_answered.then_some(&busy));
    }
}
