//! Two tasks with real tables, and a model of all else: the leader, the leases, the applications
//! and the driver. Each step is one thing that can happen next, and may fail or come late.
//!
//! Each write gives its key a new version, so a read shows whether the state is the newest.

mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, union};
use crate::model::time::Time;
use crate::owner::key_table::entry::KeyEntry;
use crate::owner::key_table::tests::model::store::{StoreModel, StoreWork};
use crate::owner::key_table::{
    Batch, Conditions, Export, KeyLimit, KeyOrigin, KeyRight, KeyTable, NamedKey, Placement,
    Pressure, SocketStep, StageError, StateHome, UnloadCall, UnloadReason,
};

pub(super) const KEYS: usize = 3;
type Version = u64;
/// What a handler writes after its request was aborted. No caller may ever read it.
const UNACKNOWLEDGED: Version = 0;

/// One thing that can happen at one of the tasks.
pub(super) type Step = fn(&mut World, usize);

/// What may go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Faults {
    None,
    /// Calls and offers fail, moves are cancelled, and leases lapse for a while.
    Transient,
    /// Sessions end too, so their keys are lost.
    LostSessions,
}

pub(super) struct World {
    pub(super) faults: Faults,
    pub(super) history: History,
    limit: KeyLimit,
    rng: Xoshiro256PlusPlus,
    now: Time,
    assignment: Assignment,
    tasks: [Task; 2],
    store: Option<StoreModel>,
}

/// What callers and operators have seen.
#[derive(Default)]
pub(super) struct History {
    last_version: Version,
    acknowledged: [Option<Version>; KEYS],
    /// The acknowledged versions in whose place a caller found nothing.
    pub(super) missed: BTreeSet<Version>,
    /// The versions whose loss was reported.
    pub(super) reported: BTreeSet<Version>,
    pub(super) served: [u32; KEYS],
    pub(super) arrivals: u64,
}

#[derive(Clone, Copy)]
struct Assignment {
    generation: Generation,
    keys: [Assigned; KEYS],
}

#[derive(Clone, Copy)]
struct Assigned {
    owner: usize,
    token: Generation,
    moving_since: Option<Generation>,
}

struct Task {
    table: KeyTable<Version>,
    application: Application,
    conditions: Conditions,
    /// The newest assignment that has reached the task.
    known: Assignment,
    /// The token of each ownership that the slicelet has announced.
    announced: [Option<Generation>; KEYS],
    /// The hand-off for which the task has released each key.
    sealed: [Option<Generation>; KEYS],
    attempt: Option<Attempt>,
    in_flight: Vec<Work>,
    sockets: [Socket; KEYS],
}

/// The socket of a key. The application drops the key's state when the gate closes it.
#[derive(Clone, Copy, PartialEq)]
enum Socket {
    None,
    /// It has a guard of the ownership with this token.
    Open(Option<Generation>),
    Paused,
    Closing,
}

#[derive(Default)]
struct Application {
    memory: BTreeMap<usize, Version>,
    /// The last version that it had of each key. A reported loss is about that version, unless
    /// the table has dropped a copy.
    last_held: [Version; KEYS],
    has_abandoned_handler: [bool; KEYS],
    /// Whether it has forgotten the key's last import, and with that the gate's mark.
    lacks_mark: [bool; KEYS],
}

enum Work {
    Request {
        key: usize,
        token: Option<Generation>,
    },
    Restore {
        key: usize,
        state: Version,
        token: Generation,
    },
    /// An import whose offer has stopped waiting for it.
    LateImport {
        key: usize,
        state: Version,
        token: Generation,
    },
    /// A probe whose response is on its way.
    Probe {
        key: NamedKey,
        export: Export<Version>,
    },
    /// The same for a snapshot.
    Snapshot {
        key: NamedKey,
        export: Export<Version>,
    },
    Eviction(UnloadCall),
    Offer(Offer),
    Store(StoreWork),
}

struct Offer {
    sent_at: Time,
    began: Generation,
    ranges: Vec<Slice>,
    states: Vec<(usize, Version)>,
    taken: BTreeSet<NamedKey>,
    refused: Vec<usize>,
    /// The number of keys that found no room, and that the store has anyway.
    skipped: usize,
}

struct Attempt {
    began: Generation,
    closed: Vec<usize>,
    batch: Batch<Version>,
    phase: Phase,
}

#[derive(PartialEq)]
enum Phase {
    /// The store has to confirm the closed keys. The batch is still empty.
    Flushing,
    Offered(Time),
    Answered,
    Unloading(Vec<Slice>),
}

impl World {
    pub(super) fn new(seed: u64, limit: KeyLimit, home: StateHome, faults: Faults) -> Self {
        let assigned = Assigned { owner: 0, token: Generation::ZERO, moving_since: None };
        let assignment = Assignment { generation: Generation::ZERO, keys: [assigned; KEYS] };
        let mut tasks = [(); 2].map(|()| Task {
            table: KeyTable::new(limit, home),
            application: Application::default(),
            conditions: Conditions::default(),
            known: assignment,
            announced: [None; KEYS],
            sealed: [None; KEYS],
            attempt: None,
            in_flight: Vec::new(),
            sockets: [Socket::None; KEYS],
        });
        // The second task is like the new server of a reload. With a store it keeps no spares.
        tasks[1].table.reset_spares(if home == StateHome::Store { 0 } else { usize::MAX });
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let is_gate = (seed / 2).is_multiple_of(2);
        let store = (home == StateHome::Store).then(|| StoreModel::new(is_gate));
        if store.is_some() && is_gate {
            tasks.iter_mut().for_each(|task| task.table.expect_hidden_changes());
        }
        let history = History::default();
        Self { faults, history, limit, rng, now: Time::ZERO, assignment, tasks, store }
    }

    /// Returns the kinds of step that this world has.
    pub(super) fn kinds_of_step(&self) -> Vec<Step> {
        let with_store = Self::STORE_STEPS.into_iter().filter(|_| self.store.is_some());
        Self::STEPS.into_iter().chain(with_store).collect()
    }

    /// Work ends more often than it begins.
    const STEPS: [Step; 16] = [
        Self::lead,
        Self::learn,
        Self::announce,
        Self::watch_lease,
        Self::sweep,
        Self::forget,
        Self::begin_request,
        Self::begin_restore,
        Self::begin_probe,
        Self::begin_snapshot,
        Self::advance_socket,
        Self::begin_eviction,
        Self::send,
        Self::finish_request,
        Self::finish_any_work,
        Self::finish_any_work,
    ];

    pub(super) fn step(&mut self, kind: Step, me: usize) {
        self.now += Duration::from_millis(25);
        let copies: [_; KEYS] = std::array::from_fn(|key| self.tasks[me].table.copy(&named(key)));
        kind(self, me);
        self.check_rows();

        let task = &mut self.tasks[me];
        let report = task.table.take_report();
        self.history.arrivals += report.arrived;
        for key in report.lost.iter().chain(&report.forgotten).map(|key| key.0 as usize) {
            self.history.reported.insert(match (&copies[key], task.table.copy(&named(key))) {
                // A snapshot of a key that is lost already may have a late handler's write.
                (Some(Export::State(dropped)), None) if *dropped != UNACKNOWLEDGED => *dropped,
                _ => task.application.last_held[key],
            });
        }
    }

    /// Returns true if no move is running, and only owners have state.
    pub(super) fn is_at_rest(&self) -> bool {
        self.assignment.keys.iter().enumerate().all(|(key, assigned)| {
            let other = &self.tasks[1 - assigned.owner];
            let state = other.application.memory.get(&key).filter(|it| **it != UNACKNOWLEDGED);
            let has_copy = other.table.copy(&named(key)).is_some();
            assigned.moving_since.is_none() && state.is_none() && !has_copy
        })
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        self.rng.random_range(0..count)
    }

    fn fails(&mut self, one_in: usize) -> bool {
        self.faults != Faults::None && self.below(one_in) == 0
    }

    /// Stands for the lease: only the leader's owner may act, and only on what it has announced.
    fn owns(&self, me: usize, key: usize) -> bool {
        let Assigned { owner, token, .. } = self.assignment.keys[key];
        owner == me && self.tasks[me].announced[key] == Some(token)
    }

    fn right(&self, me: usize, key: usize) -> KeyRight {
        let task = &self.tasks[me];
        let is_closed = task.sealed[key].is_some()
            || task.attempt.as_ref().is_some_and(|it| it.closed.contains(&key))
            || task.conditions.pressure() != Pressure::None;
        match self.owns(me, key) {
            true if is_closed => KeyRight::Releasing,
            true => KeyRight::Owned,
            false => KeyRight::Gone,
        }
    }

    // --- The leader and the slicelet.

    /// Begins, cancels or completes the moves of a task's keys, or ends its session.
    fn lead(&mut self, me: usize) {
        let generation = self.assignment.generation.next();
        self.assignment.generation = generation;
        let is_lost =
            self.faults == Faults::LostSessions && self.may_lose_memory() && self.fails(40);
        for key in 0..KEYS {
            let assigned = self.assignment.keys[key];
            self.assignment.keys[key] = match assigned.moving_since {
                _ if assigned.owner != me => continue,
                _ if is_lost => {
                    self.presume_loss(me, key);
                    Assigned { owner: self.below(2), token: generation, moving_since: None }
                }
                None if self.fails(2) => Assigned { moving_since: Some(generation), ..assigned },
                Some(_) if self.fails(25) => Assigned { moving_since: None, ..assigned },
                Some(began) if self.tasks[me].sealed[key] == Some(began) => {
                    assert!(!self.tasks[me].keeps(key), "{key} is at two owners");
                    self.tasks[me].table.note_released(slice(key));
                    Assigned { owner: 1 - me, token: began, moving_since: None }
                }
                _ => continue,
            };
        }
    }

    /// A task cannot tell whether a key had arrived when its session ended. The leader reports
    /// those, by the task's count. All other losses are left to the table here.
    fn presume_loss(&mut self, me: usize, key: usize) {
        if !self.owns(me, key) && self.tasks[me].table.keys_at_risk() > 0 {
            self.history.reported.extend(self.history.acknowledged[key]);
        }
    }

    fn learn(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        task.known = self.assignment;
        for (sealed, assigned) in task.sealed.iter_mut().zip(task.known.keys) {
            sealed.take_if(|began| assigned.moving_since != Some(*began));
        }
    }

    fn announce(&mut self, me: usize) {
        for key in 0..KEYS {
            let task = &mut self.tasks[me];
            let token = task.known.token_of(me, key);
            if task.announced[key] != token {
                if std::mem::replace(&mut task.announced[key], token).is_some() {
                    task.table.remove(slice(key), true);
                }
                self.settle(me, key, true);
            }
        }
    }

    fn watch_lease(&mut self, me: usize) {
        let lease = if self.fails(20) { Pressure::Close } else { Pressure::None };
        let task = &mut self.tasks[me];
        task.conditions.lease = lease;
        task.table.relieve(task.conditions);
    }

    fn sweep(&mut self, me: usize) {
        for key in 0..KEYS {
            self.settle(me, key, self.right(me, key) == KeyRight::Owned);
        }
        let task = &mut self.tasks[me];
        task.table.unload_idle(self.now);
        task.table
            .retain_offers(&task.known.keys.iter().filter_map(|it| it.moving_since).collect());
    }

    fn settle(&mut self, me: usize, key: usize, is_announced: bool) {
        let Task { table, known, .. } = &mut self.tasks[me];
        let placement = Placement {
            generation: known.generation,
            moving_since: known.keys[key].moving_since,
            own_token: known.token_of(me, key),
            is_announced,
        };
        table.settle(self.now, slice(key), |_| Some(placement));
    }

    // --- The application.

    /// Lets a gate's server lose a key together with its mark, as when it replaces its worker. The
    /// store's model has a step of its own for that.
    fn forget(&mut self, me: usize) {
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

    fn begin_request(&mut self, me: usize) {
        let key = self.below(KEYS);
        let is_open = self.right(me, key) == KeyRight::Owned;
        let task = &mut self.tasks[me];
        if is_open && task.in_flight.len() < 3 && task.table.enter(self.now, &named(key)) {
            task.in_flight.push(Work::Request { key, token: task.announced[key] });
        }
    }

    fn begin_restore(&mut self, me: usize) {
        let key = self.below(KEYS);
        let is_open = self.right(me, key) == KeyRight::Owned;
        let task = &mut self.tasks[me];
        if is_open && !task.has_guard(key) {
            let state = task.table.begin_restore(self.now, &named(key));
            let token = task.announced[key].unwrap();
            task.in_flight.extend(state.map(|state| Work::Restore { key, state, token }));
        }
    }

    fn begin_probe(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        if let Some(key) = task.table.next_probe(self.now) {
            let export = task.export(&key);
            task.in_flight.push(Work::Probe { key, export });
        }
    }

    fn begin_snapshot(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        if self.store.is_some() {
            let key = task.table.next_snapshot().map(|key| key.hash.0 as usize);
            task.in_flight.extend(key.map(StoreWork::Snapshot).map(Work::Store));
        } else if let Some(key) = task.table.next_snapshot() {
            let export = task.export(&key);
            task.in_flight.push(Work::Snapshot { key, export });
        }
    }

    /// Only a gate pauses sockets. One key has none, so that moves without them stay frequent.
    fn advance_socket(&mut self, me: usize) {
        let key = 1 + self.below(KEYS - 1);
        let right = self.right(me, key);
        let has_store = self.store.is_some();
        let is_gate = match &self.store {
            Some(store) => store.is_gate,
            None => matches!(self.limit, KeyLimit::Evict { .. }),
        };
        let task = &mut self.tasks[me];
        let token = task.announced[key];
        let stays = right == KeyRight::Owned && task.known.keys[key].moving_since.is_none();
        self.tasks[me].sockets[key] = match task.sockets[key] {
            Socket::None if is_gate && stays && task.table.enter(self.now, &named(key)) => {
                if has_store && task.table.load(&named(key), token.unwrap()) != Ok(true) {
                    task.table.leave(self.now, &named(key));
                    return;
                }
                Socket::Open(token)
            }
            Socket::None => Socket::None,
            // With a store, its messages are like the requests that the model has anyway.
            Socket::Open(held)
                if has_store && stays && held == token && !task.table.is_void(&named(key)) =>
            {
                return;
            }
            Socket::Open(held) if !has_store && stays && held == token => {
                self.serve(me, key, token);
                Socket::Open(token)
            }
            Socket::Open(_) => {
                task.table.pause_socket(&named(key));
                Socket::Paused
            }
            Socket::Paused => {
                match task.table.next_socket_step(self.now, &named(key), right, task.conditions) {
                    SocketStep::Wait => Socket::Paused,
                    SocketStep::Resume => Socket::Open(token),
                    SocketStep::Close => Socket::Closing,
                }
            }
            Socket::Closing => {
                match &mut self.store {
                    Some(store) => task.application.put(key, store.add_wrong_write(key)),
                    None => drop(task.application.memory.remove(&key)),
                }
                task.table.end_pause(&named(key));
                task.table.leave(self.now, &named(key));
                Socket::None
            }
        };
    }

    fn begin_eviction(&mut self, me: usize) {
        let rights: [KeyRight; KEYS] = std::array::from_fn(|key| self.right(me, key));
        let task = &mut self.tasks[me];
        let call = task.table.next_call(self.now, |key| rights[key.0 as usize]);
        task.in_flight.extend(call.map(Work::Eviction));
    }

    fn finish_request(&mut self, me: usize) {
        let mut in_flight = self.tasks[me].in_flight.iter();
        if let Some(index) = in_flight.position(|work| matches!(work, Work::Request { .. })) {
            self.finish(me, index);
        }
    }

    fn finish_any_work(&mut self, me: usize) {
        if let count @ 1.. = self.tasks[me].in_flight.len() {
            let index = self.below(count);
            self.finish(me, index);
        }
    }

    fn finish(&mut self, me: usize, index: usize) {
        let key = match self.tasks[me].in_flight.swap_remove(index) {
            Work::Eviction(call) => return self.evict(me, &call),
            Work::Probe { key, export } => {
                let response = (!self.fails(5)).then_some(&export);
                return self.tasks[me].table.end_probe(&key, response);
            }
            Work::Snapshot { key, export } => {
                let response = (!self.fails(5)).then_some(export);
                return self.tasks[me].table.end_snapshot(self.now, &key, response);
            }
            Work::Offer(offer) => return self.take_next_key(me, offer),
            Work::Store(work) => return self.finish_store_work(me, work),
            Work::Request { key, token } if self.store.is_some() => {
                return self.serve_from_store(me, key, token.unwrap());
            }
            Work::Request { key, token } => {
                self.serve(me, key, token);
                key
            }
            Work::Restore { key, .. } if self.fails(5) => key,
            Work::Restore { key, state, token } => {
                self.import(me, key, state, token);
                self.tasks[me].table.note_restored(&named(key));
                key
            }
            Work::LateImport { key, state, token } => {
                self.import(me, key, state, token);
                key
            }
        };
        self.tasks[me].table.leave(self.now, &named(key));
    }

    fn import(&mut self, me: usize, key: usize, state: Version, token: Generation) {
        match &self.store {
            Some(store) => store.import(&mut self.tasks[me], key, state, token),
            None => {
                self.tasks[me].application.put(key, state);
                self.tasks[me].application.lacks_mark[key] = false;
            }
        }
    }

    fn serve(&mut self, me: usize, key: usize, token: Option<Generation>) {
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
    }

    fn evict(&mut self, me: usize, call: &UnloadCall) {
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

    // --- Moves.

    fn send(&mut self, me: usize) {
        self.tasks[me].attempt = match self.tasks[me].attempt.take() {
            None => self.begin_attempt(me),
            Some(attempt) => self.continue_attempt(me, attempt),
        };
    }

    /// Closes the quiet keys of a hand-off, exports them, and offers them.
    fn begin_attempt(&mut self, me: usize) -> Option<Attempt> {
        let first = self.below(KEYS);
        let task = &self.tasks[me];
        let began = task.known.keys[first].moving_since?;
        let may_close = |&key: &usize| {
            task.known.keys[key].moving_since == Some(began)
                && self.right(me, key) == KeyRight::Owned
                && !task.has_guard(key)
        };
        let closed: Vec<usize> = (first..KEYS).filter(may_close).collect();
        if self.store.is_some() {
            let batch = self.export(me, &[]);
            return Some(Attempt { began, closed, batch, phase: Phase::Flushing });
        }
        self.offer(me, began, closed)
    }

    fn offer(&mut self, me: usize, began: Generation, closed: Vec<usize>) -> Option<Attempt> {
        let batch = self.export(me, &union(closed.iter().copied().map(slice)));
        let ranges = batch.ranges();
        let first = ranges.first()?.first().0 as usize;
        if !self.tasks[me].table.needs_offer(began, &batch) {
            return Some(Attempt { began, closed, batch, phase: Phase::Answered });
        }

        let next = &mut self.tasks[1 - me];
        if next.known.keys[first].moving_since != Some(began) {
            return None;
        }
        next.table.begin_offer(&ranges, next.conditions).ok()?;
        next.in_flight.push(Work::Offer(Offer {
            sent_at: self.now,
            began,
            ranges,
            states: batch.states().map(|(key, state)| (key.hash.0 as usize, *state)).collect(),
            taken: BTreeSet::new(),
            refused: Vec::new(),
            skipped: 0,
        }));
        Some(Attempt { began, closed, batch, phase: Phase::Offered(self.now) })
    }

    fn export(&mut self, me: usize, ranges: &[Slice]) -> Batch<Version> {
        let task = &mut self.tasks[me];
        let (mut batch, keys) = task.table.begin_batch(ranges, task.conditions);
        for key in keys {
            if self.fails(15) {
                batch.end_before(key.hash);
                break;
            }
            match self.tasks[me].table.copy(&key) {
                Some(copy) => batch.add(key, copy),
                None if self.fails(15) => batch.add(key, Export::Busy),
                None if self.fails(15) => batch.add_failure(key),
                None if self.store.is_some() => match self.export_saved(me, &key) {
                    Some(export) => batch.add(key, export),
                    None => batch.add_failure(key),
                },
                None => {
                    let task = &mut self.tasks[me];
                    let spare = task.table.spare(&key).copied().map(Export::State);
                    let export = spare.unwrap_or_else(|| task.export(&key));
                    batch.add(key, export);
                }
            }
        }
        batch
    }

    fn continue_attempt(&mut self, me: usize, mut attempt: Attempt) -> Option<Attempt> {
        let gives_up = self.fails(5);
        let task = &mut self.tasks[me];
        match &attempt.phase {
            Phase::Flushing => return self.continue_flush(me, attempt),
            Phase::Offered(_) if gives_up => return None,
            Phase::Offered(_) => {}
            Phase::Answered => {
                let leaving = task.table.end_batch(&attempt.batch, task.conditions).ok()?;
                leaving.iter().for_each(|range| task.table.unload(*range, UnloadReason::Moved));
                attempt.phase = Phase::Unloading(leaving);
            }
            Phase::Unloading(leaving) if leaving.iter().any(|it| task.table.is_evicting(*it)) => {}
            Phase::Unloading(leaving) => {
                for key in attempt.closed {
                    if leaving.iter().any(|range| range.contains(named(key).hash))
                        && task.table.unevicted(slice(key)).next().is_none()
                    {
                        task.sealed[key] = Some(attempt.began);
                    }
                }
                return None;
            }
        }
        Some(attempt)
    }

    fn take_next_key(&mut self, me: usize, mut offer: Offer) {
        let tried = offer.taken.len() + offer.refused.len() + offer.skipped;
        let Some(&(key, state)) = offer.states.get(tried).filter(|_| !self.fails(15)) else {
            self.tasks[me].table.end_offer(self.now, &offer.ranges, Some(&offer.taken));
            if let Some(attempt) = &mut self.tasks[1 - me].attempt
                && attempt.phase == Phase::Offered(offer.sent_at)
            {
                attempt.batch.note_receipt(tried, &offer.refused).unwrap();
                attempt.phase = Phase::Answered;
            }
            return;
        };

        let is_late = self.fails(8);
        // The origin decides how much room the key may take, and only a store has a low limit.
        let is_drain = self.store.is_some() && self.below(2) == 0;
        let origin = if is_drain { KeyOrigin::LeavingTask } else { KeyOrigin::StayingTask };
        let task = &mut self.tasks[me];
        match task.table.stage(self.now, &named(key), offer.began, origin) {
            Ok(()) if is_late => {
                task.in_flight.push(Work::LateImport { key, state, token: offer.began });
                offer.refused.push(tried);
            }
            Ok(()) => {
                self.import(me, key, state, offer.began);
                let task = &mut self.tasks[me];
                task.table.leave(self.now, &named(key));
                task.table.keep_spare(&named(key), state, 1);
                offer.taken.insert(named(key));
            }
            Err(StageError::Full) if self.store.is_some() => offer.skipped += 1,
            Err(_) => offer.refused.push(tried),
        }
        self.tasks[me].in_flight.push(Work::Offer(offer));
    }
}

impl Assignment {
    fn token_of(&self, task: usize, key: usize) -> Option<Generation> {
        (self.keys[key].owner == task).then_some(self.keys[key].token)
    }
}

impl Task {
    /// Asks the application of a task without a store for a key.
    fn export(&mut self, key: &NamedKey) -> Export<Version> {
        let index = key.hash.0 as usize;
        if self.application.lacks_mark[index] {
            self.table.note_forgotten(key);
            return Export::Empty;
        }
        self.application.memory.get(&index).copied().map_or(Export::Empty, Export::State)
    }

    /// Returns true if the application has state for a key, which the table is not discarding.
    fn keeps(&self, key: usize) -> bool {
        let is_tracked = self.table.keys.contains_key(&named(key));
        let is_discarding = is_tracked && self.table.unevicted(slice(key)).next().is_none();
        self.application.memory.contains_key(&key) && !is_discarding
    }

    fn has_guard(&self, wanted: usize) -> bool {
        matches!(self.sockets[wanted], Socket::Open(_))
            || self.in_flight.iter().any(|work| match work {
                Work::Request { key, .. } | Work::Restore { key, .. } => *key == wanted,
                Work::Store(work) => work.has_guard_of(wanted),
                _ => false,
            })
    }
}

impl Application {
    fn put(&mut self, key: usize, state: Version) {
        self.memory.insert(key, state);
        self.last_held[key] = state;
    }
}

fn named(key: usize) -> NamedKey {
    NamedKey { hash: SliceKey(key as u64), text: Default::default() }
}

fn slice(key: usize) -> Slice {
    Slice::new(named(key).hash, named(key).hash).unwrap()
}
