//! Two tables under seeded faults. The model itself fails on a stale read, on a key whose state is
//! at two owners, and on an index that differs from its table. `tests/rules/run` removes one rule
//! at a time, to show that these tests notice.

use std::panic::{RefUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::owner::key_table::tests::model::{Faults, History, KEYS, Step, World};
use crate::owner::key_table::{KeyLimit, StateHome};

const SEEDS: u64 = 500;
/// The limits of a gate and of `Keyed<T>`. No run reaches them, but the gate's is low enough that
/// it probes for empty keys.
const LIMITS: [KeyLimit; 2] = [
    KeyLimit::Evict { max_keys: 5, idle_after: Duration::MAX },
    KeyLimit::Reject { max_keys: 100 },
];
/// With a store, keys are evicted both for room and because they are idle.
const STORE_LIMITS: [KeyLimit; 2] = [
    KeyLimit::Evict { max_keys: KEYS, idle_after: Duration::MAX },
    KeyLimit::Evict { max_keys: 100, idle_after: Duration::from_secs(3) },
];

#[test]
fn no_failed_call_or_cancelled_move_loses_state() {
    check(StateHome::Memory, Faults::Transient, |history| {
        assert_eq!(history.missed.first(), None, "a write is lost");
    });
}

#[test]
fn state_that_ends_with_a_session_is_reported_and_never_comes_back() {
    check(StateHome::Memory, Faults::LostSessions, |history| {
        assert_eq!(history.missed.difference(&history.reported).next(), None, "a loss is silent");
    });
}

#[test]
fn with_a_store_no_fault_loses_a_write_that_a_caller_has_seen() {
    // The model itself compares each read and each row with the writes.
    let histories = check(StateHome::Store, Faults::LostSessions, |history| {
        assert_eq!(history.reported.first(), None, "a saved key is reported as lost");
    });
    check_is_common("responses have shown a saved version", &histories, |it| it.unheld);
    check_is_common("rounds have taken an offer", &histories, |it| it.taken_offers);
}

#[test]
fn in_memory_only_old_state_expires_and_it_never_comes_back() {
    let new = |seed| world(seed, StateHome::Memory, Faults::Transient).with_ledgers();
    let histories = check_worlds(new, |history| {
        assert_eq!(history.missed.first(), None, "a write is lost");
    });
    check_is_common("states have expired", &histories, |it| it.expired);
}

#[test]
fn with_a_store_alarms_and_orders_take_effect_once_and_only_old_state_expires() {
    let new = |seed| world(seed, StateHome::Store, Faults::LostSessions).with_ledgers();
    let histories = check_worlds(new, |history| {
        assert_eq!(history.reported.first(), None, "a saved key is reported as lost");
    });
    check_is_common("states have expired", &histories, |it| it.expired);
    check_is_common("alarms have rung", &histories, |it| it.rung.len() as u64);
    check_is_common("orders were repeated", &histories, |it| it.repeats);
}

fn check(home: StateHome, faults: Faults, judge: fn(&History)) -> Vec<History> {
    let histories = check_worlds(|seed| world(seed, home, faults), judge);
    check_is_common("keys have moved with their state", &histories, |it| it.arrivals);
    histories
}

fn check_worlds(new: impl Fn(u64) -> World + RefUnwindSafe, judge: fn(&History)) -> Vec<History> {
    let check = |seed| {
        let judged = catch_unwind(|| {
            let history = run(new(seed));
            judge(&history);
            history
        });
        judged.unwrap_or_else(|_| panic!("seed {seed} fails"))
    };
    (0..SEEDS).map(check).collect()
}

fn check_is_common(what: &str, histories: &[History], count: fn(&History) -> u64) {
    let count: u64 = histories.iter().map(count).sum();
    assert!(count > 2 * SEEDS, "only {count} {what}");
}

fn world(seed: u64, home: StateHome, faults: Faults) -> World {
    let limits = if home == StateHome::Store { STORE_LIMITS } else { LIMITS };
    World::new(seed, limits[seed as usize % 2], home, faults)
}

fn run(mut world: World) -> History {
    let all: Vec<_> =
        world.kinds_of_step().into_iter().flat_map(|kind| [(kind, 0), (kind, 1)]).collect();

    // Races need one thing to stall while much else happens, which even odds almost never give. So
    // each period leaves out some kinds of step.
    for _ in 0..25 {
        let some: Vec<_> = all.iter().copied().filter(|_| world.below(8) > 0).collect();
        take_steps(&mut world, &some, 400);
    }

    world.faults = Faults::None;
    world.history.served = [0; KEYS];
    for _ in 0..100 {
        take_steps(&mut world, &all, 200);
        if world.is_at_rest() && !world.history.served.contains(&0) {
            return world.history;
        }
    }
    panic!("after the last fault, a key is not served or not in one place");
}

fn take_steps(world: &mut World, steps: &[(Step, usize)], count: usize) {
    for _ in 0..count {
        let (kind, task) = steps[world.below(steps.len())];
        world.step(kind, task);
    }
}
