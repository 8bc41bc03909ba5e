//! Two tasks with real tables, and a model of all else: the leader, the leases, the applications
//! and the driver. Each step is one thing that can happen next, and may fail or come late.
//!
//! Each write gives its key a new version, so a read shows whether the state is the newest.
//!
//! This file has the world's state and the list of its steps. Its modules have the steps.

mod leader;
mod application;
mod sockets;
mod moves;
mod rows;
mod store;
mod versions;
mod ledger;
mod expiry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::model::wall_time::WallTime;
use crate::owner::alarms::AlarmSchedule;
use crate::owner::key_table::tests::model::expiry::Ages;
use crate::owner::key_table::tests::model::ledger::{ALARM_PAGE_ROWS, Ring};
use crate::owner::key_table::tests::model::moves::{Attempt, Offer};
use crate::owner::key_table::tests::model::sockets::Socket;
use crate::owner::key_table::tests::model::store::{StoreModel, StoreWork};
use crate::owner::key_table::{
    Conditions, Export, KeyLimit, KeyRight, KeyTable, NamedKey, Pressure, StateDigest, StateHome,
    StateVersion, UnloadCall,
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
    /// Whether state expires, and with a store also has alarms and request ids.
    has_ledgers: bool,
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
    /// Without a store, the date of each key's last write.
    written_at: [WallTime; KEYS],
    pub(super) expired: u64,
    /// The last order of each key to which its client has had a response.
    orders: [u64; KEYS],
    /// The orders that have come again after their effect.
    pub(super) repeats: u64,
    /// The responses whose version was saved already, and the offers that rounds have taken.
    pub(super) unheld: u64,
    pub(super) taken_offers: u64,
    /// The alarms whose change is known to be saved.
    pub(super) rung: BTreeSet<(u64, u64)>,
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
    ages: Ages,
    schedule: AlarmSchedule,
    rings: [Option<Ring>; KEYS],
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
    /// The changes of each key since its import, which are the version of its state.
    changes: [u64; KEYS],
    /// The state that the last response for each key has brought along.
    offers: [Option<(StateVersion, Version)>; KEYS],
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
    /// The same for the review of a key's age.
    Review {
        key: usize,
        export: Export<Version>,
    },
    Eviction(UnloadCall),
    Offer(Offer),
    Store(StoreWork),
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
            ages: Ages::default(),
            schedule: AlarmSchedule::with_store(ALARM_PAGE_ROWS),
            rings: [None; KEYS],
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
        Self {
            faults,
            history,
            limit,
            rng,
            now: Time::ZERO,
            assignment,
            tasks,
            store,
            has_ledgers: false,
        }
    }

    /// Lets state expire. With a store, it also has alarms and request ids. Such a state hardly
    /// ever changes back to an earlier one, so the other runs do without them.
    pub(super) fn with_ledgers(mut self) -> Self {
        self.has_ledgers = true;
        self.enable_expiry();
        self
    }

    /// Returns the kinds of step that this world has.
    pub(super) fn kinds_of_step(&self) -> Vec<Step> {
        let with_store = Self::STORE_STEPS.into_iter().filter(|_| self.store.is_some());
        let with_ledgers: &[Step] = match (self.has_ledgers, &self.store) {
            (false, _) => &[],
            (true, None) => &[Self::begin_review, Self::begin_review],
            (true, Some(_)) => &[
                Self::list_row,
                Self::begin_row_expiry,
                Self::land_row_expiry,
                Self::read_alarms,
                Self::begin_ring,
                Self::advance_ring,
                Self::advance_ring,
            ],
        };
        Self::STEPS.into_iter().chain(with_store).chain(with_ledgers.iter().copied()).collect()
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
        // Dates pass faster, so that a run has the hourly reads of alarms.
        self.tasks.iter_mut().for_each(|it| it.ages.date = it.ages.date + Duration::from_secs(1));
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

    /// Returns true if no move is running, and only owners have state, and no alarm is left.
    pub(super) fn is_at_rest(&self) -> bool {
        self.have_alarms_rung()
            && self.assignment.keys.iter().enumerate().all(|(key, assigned)| {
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
            Work::Review { key, export } => return self.end_review(me, key, export),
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
}

impl Assignment {
    fn token_of(&self, task: usize, key: usize) -> Option<Generation> {
        (self.keys[key].owner == task).then_some(self.keys[key].token)
    }
}

impl Task {
    /// Exports a key of a task without a store, together with its age.
    fn export(&mut self, key: &NamedKey) -> Export<Version> {
        let export = self.ask_application(key);
        if let Export::State(state) = export {
            self.export_age(key.hash.0 as usize, state);
        }
        export
    }

    fn ask_application(&mut self, key: &NamedKey) -> Export<Version> {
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
            || self.rings[wanted].is_some()
            || self.in_flight.iter().any(|work| match work {
                Work::Request { key, .. }
                | Work::Restore { key, .. }
                | Work::Review { key, .. } => *key == wanted,
                Work::Store(work) => work.has_guard_of(wanted),
                _ => false,
            })
    }
}

impl Application {
    fn put(&mut self, key: usize, state: Version) {
        self.memory.insert(key, state);
        self.last_held[key] = state;
        self.changes[key] += 1;
    }
}

fn named(key: usize) -> NamedKey {
    NamedKey { hash: SliceKey(key as u64), text: Default::default(), kind: None }
}

fn digest_of(number: u64) -> StateDigest {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    StateDigest(bytes)
}

fn slice(key: usize) -> Slice {
    Slice::new(named(key).hash, named(key).hash).unwrap()
}
