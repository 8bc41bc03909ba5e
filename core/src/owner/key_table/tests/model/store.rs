//! The model's store, and its requests: they wait for their key, and then for their ticket.
//!
//! A batch may fail before or after its effect, or take effect much later. Writes choose among
//! three values, one of which deletes the key, so a state often changes back to an earlier one.
//! Each is saved plain, as a base, or as a patch against the base that its task has last sent.
//!
//! A request that fails may or may not have an effect. So a key may have the value of the last
//! write that a caller has seen, or of any later one. That has to hold for each read, and for each
//! row after each step, because all tasks may crash at any time.
//!
//! Half of the runs have a gate. It takes all output for a change, and its server has timers, drops
//! rooms whose sockets close, and sometimes forgets a key. An operator deletes keys in all runs.
//!
//! The exception is a failover, which sets the row of a loaded key back. Its owner then has the
//! only copy, so no fault may hit that copy until some owner is done with the store. A task that is
//! cut off may carry it away meanwhile.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::mem::discriminant;

use super::ledger::Ledger;
use super::moves::Attempt;
use super::rows::{Packed, Row, RowOutcome, RowRequest, run_batch};
use super::{KEYS, Step, Task, Version, Work, World, digest_of, named};
use crate::model::generation::Generation;
use crate::model::wall_time::WallTime;
use crate::owner::key_table::entry::KeyState;
use crate::owner::key_table::{
    Export, FlushStatus, KeyRight, NamedKey, StateDigest, StateVersion, StepResult, StoreLane,
    StoreStep, Ticket, UnflushedCopy,
};
use crate::owner::row_layout::{RowContent, SaveVerdict};
use crate::owner::stamp::Stamp;
use crate::owner::store::RowExpiry;

const DELETED: u8 = 0;
/// The value after a write that has panicked halfway, after a write to a key that the server had
/// forgotten, and of a room that has lost its sockets. No caller or row may ever have it.
pub(super) const WRONG: u8 = 3;

pub(super) struct StoreModel {
    pub(super) is_gate: bool,
    pub(super) rows: [Row; KEYS],
    /// The date of each save, by its key and version.
    save_dates: BTreeMap<(usize, Stamp), WallTime>,
    /// The rows of a replica that lags.
    replica: [Row; KEYS],
    /// The key whose row a failover has set back.
    set_back: Option<usize>,
    /// The batches that their task has given up, and that may still take effect.
    delayed: Vec<Vec<RowRequest>>,
    /// The deletions that have yet to take effect, by key and stamp.
    deletions: Vec<(usize, Stamp)>,
    pub(super) expiries: Vec<RowExpiry>,
    /// For each task and key, the name and the write of the last base that the task has sent.
    bases: [[Option<(Stamp, Version)>; KEYS]; 2],
    /// The state of each write, by its version. Version 0 is that of a new key.
    values: Vec<(u8, Ledger)>,
    /// For each key, the last write that a caller has seen, and all later ones.
    possible: [Vec<Version>; KEYS],
    /// The states that moves have exported. A table has only their indexes.
    exported: Vec<ExportedState>,
}

#[derive(Clone, Copy)]
struct ExportedState {
    write: Version,
    version: Stamp,
    is_unflushed: bool,
}

/// A step of the table, with the write that the step before has returned.
#[derive(Clone, Copy)]
pub(super) struct Statement {
    key: usize,
    step: StoreStep,
    write: Version,
    /// The version of an export's write, which a server may leave out.
    version: StateVersion,
    is_version_missing: bool,
    /// Whether an export has found the mark missing.
    lacks_mark: bool,
    /// Whether a save has found that the row lacks its base.
    lacks_base: bool,
}

pub(super) enum StoreWork {
    Step(Statement),
    /// A snapshot that waits for the flush of its key.
    Snapshot(usize),
    /// A response that a gate has yet to read from its server.
    Unread {
        key: usize,
        token: Generation,
        seen: Version,
        version: Option<StateVersion>,
    },
    /// A response that shows a write, and is held until its ticket is saved.
    Response {
        key: usize,
        token: Generation,
        seen: Version,
        ticket: Option<Ticket>,
    },
}

impl StoreWork {
    pub(super) const fn has_guard_of(&self, wanted: usize) -> bool {
        matches!(self, Self::Response { key, .. } | Self::Unread { key, .. } if *key == wanted)
    }
}

impl World {
    pub(super) const STORE_STEPS: [Step; 8] = [
        Self::fail_over,
        Self::act_unseen,
        Self::begin_deletion,
        Self::begin_store_step,
        Self::begin_store_step,
        Self::land_delayed_statement,
        Self::finish_any_work,
        Self::finish_any_work,
    ];

    pub(super) fn database(&mut self) -> &mut StoreModel {
        self.store.as_mut().unwrap()
    }

    /// Returns false while memory has the only copy of a key.
    pub(super) fn may_lose_memory(&self) -> bool {
        self.store.as_ref().is_none_or(|store| store.set_back.is_none())
    }

    /// Checks that a crash of all tasks would lose nothing.
    pub(super) fn check_rows(&mut self) {
        let Some(store) = &mut self.store else { return };
        store.set_back.take_if(|key| !self.tasks.iter().any(|task| task.may_repair(*key)));
        for (key, row) in store.rows.iter().enumerate() {
            store.save_dates.entry((key, row.version)).or_insert(self.tasks[0].ages.date);
            let is_set_back = store.set_back == Some(key);
            assert!(
                store.is_possible(key, row.write()) || is_set_back,
                "the row of {key} is stale"
            );
        }
    }

    fn fail_over(&mut self, me: usize) {
        let key = self.below(KEYS);
        if self.below(20) == 0 {
            let store = self.database();
            store.replica[key] = store.rows[key];
        }

        let table = &self.tasks[me].table;
        let entry = table.keys.get(&named(key)).filter(|it| it.state() == KeyState::Loaded);
        let stored = entry.and_then(|it| it.stored.as_ref());
        let is_loaded = stored.is_some_and(|it| it.version().is_some() && !it.is_running())
            && table.copy(&named(key)).is_none()
            && !self.tasks[me].application.lacks_mark[key]
            && self.right(me, key) == KeyRight::Owned;
        if is_loaded && self.may_lose_memory() && self.fails(10) {
            let store = self.database();
            store.rows[key] = store.replica[key];
            store.set_back = Some(key);
            // These were on their way to the old server.
            store.delayed.clear();
            store.deletions.clear();
            store.expiries.clear();
            for task in &mut self.tasks {
                task.table.check_all_rows();
                task.schedule.reread_rows();
            }
        }
    }

    /// Lets a gate's server forget a key, or change it by a timer.
    fn act_unseen(&mut self, me: usize) {
        let key = self.below(KEYS);
        let has_state = self.tasks[me].application.memory.contains_key(&key);
        if !self.database().is_gate || !has_state || !self.may_lose_memory() || !self.fails(15) {
            return;
        }
        if self.below(2) == 0 {
            self.tasks[me].application.memory.remove(&key);
            self.tasks[me].application.lacks_mark[key] = true;
        } else if self.tasks[me].has_guard(key) && !self.tasks[me].table.is_void(&named(key)) {
            let value = self.below(3) as u8;
            self.write_value(me, key, value);
        }
    }

    fn begin_deletion(&mut self, me: usize) {
        let key = self.below(KEYS);
        if self.right(me, key) != KeyRight::Owned || !self.may_lose_memory() || !self.fails(60) {
            return;
        }
        // An operator's deletion takes the key's alarm and ids with it.
        if self.has_ledgers {
            return;
        }
        let token = self.tasks[me].announced[key].unwrap();
        if let Some(stamp) = self.tasks[me].table.begin_deletion(&named(key), token) {
            self.database().deletions.push((key, stamp));
        }
    }

    fn begin_store_step(&mut self, me: usize) {
        let rights: [KeyRight; KEYS] = std::array::from_fn(|key| self.right(me, key));
        let mut lanes = StoreLane::ALL;
        lanes.rotate_left(self.below(StoreLane::ALL.len()));
        let begin = |lane| self.tasks[me].table.next_store_step(lane, |key| rights[key.0 as usize]);
        if let Some((key, step)) = lanes.into_iter().find_map(begin) {
            self.tasks[me].begin(Statement::new(key.hash.0 as usize, step));
        }
    }

    fn land_delayed_statement(&mut self, _: usize) {
        if let count @ 1.. = self.database().delayed.len()
            && self.below(20) == 0
        {
            let index = self.below(count);
            let store = self.database();
            run_batch(&mut store.rows, &store.delayed.swap_remove(index));
        }
        if let count @ 1.. = self.database().deletions.len()
            && self.below(20) == 0
        {
            let index = self.below(count);
            let (key, stamp) = self.database().deletions.swap_remove(index);
            self.database().empty_row(key, stamp);
        }
    }

    pub(super) fn serve_from_store(&mut self, me: usize, key: usize, token: Generation) {
        let response = match self.tasks[me].table.load(&named(key), token) {
            Ok(true) => self.handle(me, key, token).map(Work::Store),
            Ok(false) if !self.fails(30) => Some(Work::Request { key, token: Some(token) }),
            _ => None,
        };
        self.go_on(me, key, response);
    }

    /// Runs a handler. It may run just after its task has lost the key.
    fn handle(&mut self, me: usize, key: usize, token: Generation) -> Option<StoreWork> {
        let found = self.tasks[me].in_memory(key);
        let lacks_mark = self.tasks[me].application.lacks_mark[key];
        if self.has_lease(me, key, token) && !lacks_mark {
            assert!(self.database().is_possible(key, found), "{key} is stale");
        }
        if self.has_ledgers {
            return Some(self.handle_order(me, key, token));
        }
        if self.database().is_gate {
            let value = self.below(4) as u8;
            let is_read = value == WRONG && !lacks_mark;
            let seen = if is_read { found } else { self.write_value(me, key, value) };
            return Some(self.respond_to_gate(me, key, token, seen));
        }
        if self.below(3) == 0 {
            let ticket = self.tasks[me].table.ticket(&named(key)).unwrap();
            return Some(StoreWork::Response { key, token, seen: found, ticket });
        }

        let panics = self.may_lose_memory() && self.fails(40);
        let value = if panics { WRONG } else { self.below(3) as u8 };
        let seen = self.database().add_write(key, value);
        let task = &mut self.tasks[me];
        let ticket = task.table.note_change(&named(key)).ok();
        task.application.put(key, seen);
        if value == DELETED {
            task.table.clear_state(&named(key));
        } else if value == WRONG {
            task.table.void_copy(&named(key));
            return None;
        }
        Some(StoreWork::Response { key, token, seen, ticket })
    }

    /// Changes a key's value in a gate's server.
    fn write_value(&mut self, me: usize, key: usize, value: u8) -> Version {
        let before = self.tasks[me].in_memory(key);
        let ledger = self.database().ledger(before);
        self.write_state(me, key, value, ledger)
    }

    /// Replaces a key's state. The result is wrong if the state before was.
    pub(super) fn write_state(
        &mut self,
        me: usize,
        key: usize,
        value: u8,
        ledger: Ledger,
    ) -> Version {
        let before = self.tasks[me].in_memory(key);
        let is_wrong =
            self.tasks[me].application.lacks_mark[key] || self.database().value(before) == WRONG;
        let write = self.database().add_write(key, if is_wrong { WRONG } else { value });
        self.database().values[write as usize].1 = ledger;
        self.tasks[me].application.put(key, write);
        write
    }

    pub(super) fn finish_store_work(&mut self, me: usize, work: StoreWork) {
        let (key, token, seen, ticket) = match work {
            StoreWork::Step(statement) => return self.finish_step(me, statement),
            StoreWork::Snapshot(key) => return self.continue_snapshot(me, key),
            StoreWork::Unread { key, token, seen, version } => {
                let ticket = self.read_response(me, key, seen, version).ok();
                let response =
                    ticket.map(|ticket| StoreWork::Response { key, token, seen, ticket });
                return self.go_on(me, key, response.map(Work::Store));
            }
            StoreWork::Response { key, token, seen, ticket } => (key, token, seen, ticket),
        };
        let is_saved =
            ticket.map_or(Ok(true), |it| self.tasks[me].table.has_saved(&named(key), it));
        if is_saved == Ok(true) && self.has_lease(me, key, token) {
            assert_ne!(self.database().value(seen), WRONG, "a caller sees a wrong {key}");
            self.database().note_seen(key, seen);
            self.acknowledge_order(key, seen);
            self.history.served[key] += 1;
        }
        let is_held = is_saved == Ok(false) && !self.fails(10);
        self.go_on(me, key, is_held.then_some(Work::Store(work)));
    }

    fn finish_step(&mut self, me: usize, mut statement: Statement) {
        let key = statement.key;
        let result = match statement.step {
            StoreStep::Claim(_) | StoreStep::Save(_) => return self.send_batch(me, statement),
            _ if self.fails(8) => StepResult::Failed,
            StoreStep::Import => {
                self.tasks[me].application.begin_copy(key, statement.write);
                StepResult::Imported
            }
            StoreStep::Export(_) => {
                // The application answers at any time between the call and its result.
                if self.below(2) == 0 {
                    self.tasks[me].export_into(&mut statement);
                }
                if let Some((version, write)) = self.take_offer(me, key) {
                    statement = Statement { write, version, lacks_mark: false, ..statement };
                } else if self.fails(4) {
                    statement.is_version_missing = true;
                }
                match statement.lacks_mark {
                    true => StepResult::Refused,
                    false => StepResult::Exported(self.database().digest(statement.write)),
                }
            }
            StoreStep::Check => StepResult::Checked(self.database().rows[key].version),
        };
        let result = if self.fails(15) { StepResult::Failed } else { result };
        self.end_step(me, statement, result);
    }

    /// Sends a claim or a save together with the task's others of its kind. They share their fate.
    fn send_batch(&mut self, me: usize, first: Statement) {
        let is_alike = |work: &mut Work| matches!(work, Work::Store(StoreWork::Step(it)) if discriminant(&it.step) == discriminant(&first.step));
        let mut statements = vec![first];
        for work in self.tasks[me].in_flight.extract_if(.., is_alike) {
            if let Work::Store(StoreWork::Step(statement)) = work {
                statements.push(statement);
            }
        }
        let batch: Vec<_> = statements.iter().map(|it| self.request_of(me, it)).collect();

        let outcomes = if self.fails(8) {
            self.database().delayed.push(batch);
            None
        } else {
            Some(run_batch(&mut self.database().rows, &batch)).filter(|_| !self.fails(15))
        };
        for (index, mut statement) in statements.into_iter().enumerate() {
            let result = match outcomes.as_ref().map(|all| all[index]) {
                None => StepResult::Failed,
                Some(RowOutcome::Claimed(version, write)) => {
                    statement.write = write;
                    StepResult::Claimed(version, self.database().digest(write))
                }
                Some(RowOutcome::Done(SaveVerdict::Saved)) => StepResult::Saved,
                Some(RowOutcome::Done(SaveVerdict::Refused)) => StepResult::Refused,
                Some(again @ (RowOutcome::Done(SaveVerdict::LacksBase) | RowOutcome::Locked)) => {
                    statement.lacks_base |= again != RowOutcome::Locked;
                    self.tasks[me].begin(statement);
                    continue;
                }
            };
            self.end_step(me, statement, result);
        }
    }

    /// Packs a save in one of the three ways. The model's states have no sizes to choose by.
    fn request_of(&mut self, me: usize, statement: &Statement) -> RowRequest {
        let Statement { key, step, write, lacks_base, .. } = *statement;
        let is_locked = self.fails(15);
        let way = if lacks_base { 0 } else { self.below(5) };
        let base = &mut self.database().bases[me][key];
        let (stamp, content) = match (step, way, *base) {
            (StoreStep::Claim(stamp), ..) => (stamp, None),
            (StoreStep::Save(stamp), 1, _) => {
                (stamp, Some(RowContent::Plain(Packed::Plain(write))))
            }
            (StoreStep::Save(stamp), 2.., Some((name, from))) => {
                (stamp, Some(RowContent::Patch(name, Packed::Patch { from, to: write })))
            }
            (StoreStep::Save(stamp), ..) => {
                *base = Some((stamp, write));
                (stamp, Some(RowContent::Base(Packed::Compressed(write))))
            }
            _ => unreachable!("only claims and saves go in batches"),
        };
        RowRequest { key, stamp, content, is_locked }
    }

    fn end_step(&mut self, me: usize, statement: Statement, result: StepResult) {
        let key = named(statement.key);
        let alarm = self.database().ledger(statement.write).alarm_time();
        let Task { table, schedule, ages, .. } = &mut self.tasks[me];
        match (statement.step, result) {
            (_, StepResult::Exported(_)) => {
                table.note_export(
                    &key,
                    (!statement.is_version_missing).then_some(statement.version),
                );
            }
            (_, StepResult::Saved) => schedule.set(&key, alarm),
            (StoreStep::Save(_), StepResult::Failed) => schedule.expect_late_saves(ages.date),
            _ => {}
        }
        if let Some(step) = self.tasks[me].table.end_store_step(self.now, &key, result) {
            self.tasks[me].begin(Statement { step, ..statement });
        }
    }

    fn go_on(&mut self, me: usize, key: usize, next: Option<Work>) {
        match next {
            Some(work) => self.tasks[me].in_flight.push(work),
            None => drop(self.tasks[me].table.leave(self.now, &named(key))),
        }
    }

    pub(super) fn has_lease(&self, me: usize, key: usize, token: Generation) -> bool {
        self.owns(me, key) && self.tasks[me].announced[key] == Some(token)
    }

    // --- Moves.

    pub(super) fn continue_flush(&mut self, me: usize, attempt: Attempt) -> Option<Attempt> {
        let mut is_pending = false;
        for key in attempt.closed.iter().copied() {
            let is_moving = self.tasks[me].known.keys[key].moving_since == Some(attempt.began);
            if !is_moving || !self.owns(me, key) {
                return None;
            }
            let table = &mut self.tasks[me].table;
            is_pending |= table.copy(&named(key)).is_none()
                && table.flush(&named(key)) == FlushStatus::Pending;
        }
        let is_cut_off = self.fails(10);
        match is_pending && !is_cut_off {
            true => Some(attempt),
            false => self.offer(me, attempt.began, attempt.closed, is_cut_off),
        }
    }

    fn continue_snapshot(&mut self, me: usize, key: usize) {
        // This needs no fault: if a move copies the key meanwhile, its flush never gets a turn.
        let times_out = self.below(30) == 0;
        if self.tasks[me].table.flush(&named(key)) == FlushStatus::Pending && !times_out {
            return self.tasks[me].in_flight.push(Work::Store(StoreWork::Snapshot(key)));
        }
        let export = self.export_saved(me, &named(key));
        self.tasks[me].table.end_snapshot(self.now, &named(key), export);
    }

    /// Returns `None` unless the key is flushed.
    pub(super) fn export_saved(&mut self, me: usize, key: &NamedKey) -> Option<Export<Version>> {
        let task = &mut self.tasks[me];
        let write = task.in_memory(key.hash.0 as usize);
        let status = task.table.flush(key);
        task.table.end_flush(key);
        let store = self.store.as_mut().unwrap();
        match status {
            FlushStatus::Saved(_) if task.application.lacks_mark[key.hash.0 as usize] => {
                task.table.note_forgotten(key);
                Some(Export::Empty)
            }
            FlushStatus::Saved(version) if !store.is_empty(write) => {
                Some(store.export(ExportedState { write, version, is_unflushed: false }))
            }
            FlushStatus::Saved(_) | FlushStatus::NoCopy => Some(Export::Empty),
            FlushStatus::Pending | FlushStatus::Failing => None,
        }
    }

    /// Exports a key of a task that is cut off from the store.
    pub(super) fn export_unflushed(&mut self, me: usize, key: &NamedKey) -> Export<Version> {
        let task = &mut self.tasks[me];
        let write = task.in_memory(key.hash.0 as usize);
        task.table.end_flush(key);
        let UnflushedCopy::Since(Some(version)) = task.table.unflushed_copy(key) else {
            return Export::Empty;
        };
        if task.application.lacks_mark[key.hash.0 as usize] {
            task.table.note_forgotten(key);
            return Export::Empty;
        }
        let store = self.database();
        match store.is_empty(write) && version == Stamp::ZERO {
            true => Export::Empty,
            false => store.export(ExportedState { write, version, is_unflushed: true }),
        }
    }
}

impl Statement {
    const fn new(key: usize, step: StoreStep) -> Self {
        Self {
            key,
            step,
            write: 0,
            version: StateVersion(0),
            is_version_missing: false,
            lacks_mark: false,
            lacks_base: false,
        }
    }
}

impl Task {
    fn begin(&mut self, mut statement: Statement) {
        if let StoreStep::Export(_) = statement.step {
            self.export_into(&mut statement);
        }
        self.in_flight.push(Work::Store(StoreWork::Step(statement)));
    }

    /// Returns true if this task may still save a key again, or carries it to one that does.
    fn may_repair(&self, key: usize) -> bool {
        let stored = self.table.keys.get(&named(key)).and_then(|it| it.stored.as_ref());
        stored.is_some_and(|it| it.has_work()) || self.table.copy(&named(key)).is_some()
    }

    fn export_into(&self, statement: &mut Statement) {
        statement.write = self.in_memory(statement.key);
        statement.version = self.application.version(statement.key);
        statement.lacks_mark = self.application.lacks_mark[statement.key];
    }

    pub(super) fn in_memory(&self, key: usize) -> Version {
        self.application.memory.get(&key).copied().unwrap_or(0)
    }
}

impl StoreModel {
    pub(super) fn new(is_gate: bool) -> Self {
        Self {
            is_gate,
            rows: [Row::default(); KEYS],
            replica: [Row::default(); KEYS],
            set_back: None,
            delayed: Vec::new(),
            deletions: Vec::new(),
            expiries: Vec::new(),
            save_dates: BTreeMap::new(),
            bases: [[None; KEYS]; 2],
            values: vec![(DELETED, Ledger::default())],
            possible: [(); KEYS].map(|()| vec![0]),
            exported: Vec::new(),
        }
    }

    pub(super) fn import(&self, task: &mut Task, key: usize, index: Version, token: Generation) {
        let ExportedState { write, version, is_unflushed } = self.exported[index as usize];
        task.application.begin_copy(key, write);
        task.table.note_carried(&named(key), token, Some(version), self.digest(write));
        if is_unflushed {
            task.table.check_row(&named(key));
        }
    }

    /// Returns true if the store is known to have an exported state.
    pub(super) fn has_exported(&self, index: Version) -> bool {
        !self.exported[index as usize].is_unflushed
    }

    fn export(&mut self, state: ExportedState) -> Export<Version> {
        self.exported.push(state);
        Export::State(self.exported.len() as Version - 1)
    }

    /// Returns false if the row has a higher stamp.
    pub(super) fn empty_row(&mut self, key: usize, stamp: Stamp) -> bool {
        let write = self.values.len() as Version;
        let verdict = self.rows[key].save(stamp, RowContent::Plain(Packed::Plain(write)));
        if verdict == SaveVerdict::Saved {
            self.possible[key].clear();
            self.add_write(key, DELETED);
        }
        verdict == SaveVerdict::Saved
    }

    pub(super) fn saved_at(&self, key: usize) -> WallTime {
        self.save_dates.get(&(key, self.rows[key].version)).copied().unwrap_or_default()
    }

    pub(super) fn note_seen(&mut self, key: usize, seen: Version) {
        self.possible[key].retain(|write| *write >= seen);
    }

    pub(super) fn add_wrong_write(&mut self, key: usize) -> Version {
        self.add_write(key, WRONG)
    }

    fn add_write(&mut self, key: usize, value: u8) -> Version {
        let write = self.values.len() as Version;
        self.values.push((value, Ledger::default()));
        self.possible[key].extend((value != WRONG).then_some(write));
        write
    }

    pub(super) fn is_possible(&self, key: usize, write: Version) -> bool {
        self.possible[key].iter().any(|it| self.values[*it as usize] == self.values[write as usize])
    }

    pub(super) fn value(&self, write: Version) -> u8 {
        self.values[write as usize].0
    }

    pub(super) fn ledger(&self, write: Version) -> Ledger {
        self.values[write as usize].1
    }

    pub(super) fn is_empty(&self, write: Version) -> bool {
        self.values[write as usize] == self.values[0]
    }

    fn digest(&self, write: Version) -> StateDigest {
        let mut hasher = DefaultHasher::new();
        self.values[write as usize].hash(&mut hasher);
        digest_of(hasher.finish())
    }
}
