//! Two tables under seeded faults. The model itself fails on a stale read, on a key whose state is
//! at two owners, and on an index that differs from its table. `tests/rules/run` removes one rule
//! at a time, to show that these tests notice.

use std::panic::catch_unwind;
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
    check(StateHome::Store, Faults::LostSessions, |history| {
        assert_eq!(history.reported.first(), None, "a saved key is reported as lost");
    });
}

fn check(home: StateHome, faults: Faults, judge: fn(&History)) {
    let mut arrivals = 0;
    for seed in 0..SEEDS {
        let judged = catch_unwind(|| {
            let history = run(seed, home, faults);
            judge(&history);
            history.arrivals
        });
        arrivals += judged.unwrap_or_else(|_| panic!("seed {seed} fails"));
    }
    assert!(arrivals > 2 * SEEDS, "only {arrivals} keys have moved with their state");
}

fn run(seed: u64, home: StateHome, faults: Faults) -> History {
    let limits = if home == StateHome::Store { STORE_LIMITS } else { LIMITS };
    let mut world = World::new(seed, limits[seed as usize % 2], home, faults);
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
