//! Tests every interleaving of threads on a `GuardCount` with loom. The tests compile
//! `guard_count.rs` itself with loom's atomics.
//!
//! A loom cell stands for the data behind a guard, so a memory ordering that is too weak always
//! fails a test.
//!
//! Each of these changes to `guard_count.rs` was tried, one at a time, and makes a test fail:
//!
//! - `enter`, `leave`, `close`, `reopen` or `revoke` as a load and a store
//! - `try_mark_drained` that ignores the count, `CLOSED` or `DRAINED`, that tries only once, or
//!   that does nothing
//! - `enter` that does not take back its count after a refusal, or takes it back without reporting
//!   the drain
//! - `leave` that always reports a drain
//! - `is_drained` that looks at the count
//! - `reopen` that keeps `DRAINED`, or opens a superseded counter
//! - each ordering as `Relaxed`, and `AcqRel` as either half of it

#![expect(clippy::arc_with_non_send_sync, reason = "loom runs all its threads on one")]

// The module under test is private in the library.
#[allow(dead_code)]
#[path = "../src/guard_count.rs"]
mod guard_count;
mod sync {
    pub(crate) use loom::sync::atomic::{AtomicU64, Ordering};
}

use std::sync::Arc;

use guard_count::{CloseReason, GuardCount, RefusedEntry, SliceGuards};
use loom::cell::UnsafeCell;
use loom::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use loom::thread;

/// A slice: its counter, its owner's data, and the number of reports that it is drained.
struct Slice {
    counter: GuardCount,
    state: UnsafeCell<u64>,
    drain_reports: AtomicU64,
}

impl Slice {
    fn new() -> Arc<Self> {
        let counter = GuardCount::open();
        let state = UnsafeCell::new(0);
        Arc::new(Self { counter, state, drain_reports: AtomicU64::new(0) })
    }

    /// Enters, reads the state as guards do at the same time, and leaves. Hands the slice over if
    /// this thread was the last.
    fn visit(&self) -> Result<(), CloseReason> {
        let (entry, last) = self.enter_and_leave();
        if last {
            self.hand_over();
        }
        entry
    }

    /// Enters, reads the state and leaves. Returns true with the result if this thread has to
    /// report the drain.
    fn enter_and_leave(&self) -> (Result<(), CloseReason>, bool) {
        match self.counter.enter() {
            Ok(()) => {
                self.state.with(|_| ());
                (Ok(()), self.counter.leave())
            }
            Err(RefusedEntry { why, wake }) => (Err(why), wake),
        }
    }

    fn release(&self) {
        if self.counter.close() {
            self.hand_over();
        }
    }

    /// Writes the state. Loom reports a data race if any guard is still reading.
    fn hand_over(&self) {
        assert!(self.counter.is_drained());
        self.drain_reports.fetch_add(1, Ordering::Relaxed);
        self.state.with_mut(|_| ());
    }

    fn drain_reports(&self) -> u64 {
        self.drain_reports.load(Ordering::Relaxed)
    }
}

/// Tries all interleavings with at most three preemptions for each thread. All others were tried,
/// too, with `LOOM_MAX_PREEMPTIONS=99`, but take minutes.
fn model_in_bounds(act: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = builder.preemption_bound.or(Some(3));
    builder.check(act);
}

/// Runs `act` on its own thread.
fn spawn<T: 'static>(
    slice: &Arc<Slice>,
    act: impl Fn(&Slice) -> T + 'static,
) -> thread::JoinHandle<T> {
    let slice = Arc::clone(slice);
    thread::spawn(move || act(&slice))
}

#[test]
fn a_release_waits_for_all_who_are_inside_and_one_says_so() {
    model_in_bounds(|| {
        let slice = Slice::new();
        let guards = [(); 2].map(|()| spawn(&slice, Slice::visit));
        slice.release();
        for guard in guards {
            let entry = guard.join().unwrap();
            assert!(matches!(entry, Ok(()) | Err(CloseReason::Releasing)));
        }
        assert_eq!(slice.drain_reports(), 1);
        assert!(slice.counter.is_drained());
        assert_eq!(slice.visit(), Err(CloseReason::Releasing));
    });
}

#[test]
fn a_gate_that_is_empty_stays_empty() {
    loom::model(|| {
        let slice = Slice::new();
        let guard = spawn(&slice, |slice| (slice.visit().is_ok(), slice.visit().is_ok()));
        let empty = slice.counter.close();
        if empty {
            // If the counter let anyone in from here on, their read would race with this write.
            slice.state.with_mut(|_| ());
        }
        let (first, second) = guard.join().unwrap();
        assert!(first || !second, "who was refused once is refused again");
        assert_eq!(slice.drain_reports() + u64::from(empty), 1);
    });
}

#[test]
fn a_release_can_be_aborted_and_begun_again() {
    model_in_bounds(|| {
        let slice = Slice::new();
        let guard = spawn(&slice, |slice| [slice.enter_and_leave().1, slice.enter_and_leave().1]);
        let begin = || {
            let empty = slice.counter.close();
            if empty || slice.counter.is_drained() {
                slice.state.with_mut(|_| ());
            }
            empty
        };
        let first = begin();
        slice.counter.reopen();
        let second = begin();
        let [one, two] = guard.join().unwrap();
        assert!(slice.counter.is_drained());
        // A first release that is aborted need not report a drain. No drain is reported twice.
        assert!(!(first && second) || !(one || two));
        assert!((1..=2).contains(&[first, second, one, two].iter().filter(|it| **it).count()));
    });
}

#[test]
fn who_enters_after_an_abort_sees_what_it_put_back() {
    loom::model(|| {
        let slice = Slice::new();
        assert!(slice.counter.close());
        let guard = spawn(&slice, Slice::visit);
        slice.state.with_mut(|_| ());
        slice.counter.reopen();
        let entry = guard.join().unwrap();
        assert!(matches!(entry, Ok(()) | Err(CloseReason::Releasing)));
        assert_eq!(slice.drain_reports(), 0);
        assert_eq!(slice.visit(), Ok(()));
    });
}

#[test]
fn a_release_that_is_begun_twice_is_told_that_it_is_over() {
    loom::model(|| {
        let slice = Slice::new();
        assert_eq!(slice.counter.enter(), Ok(()));
        let empty = slice.counter.close();
        let guard = spawn(&slice, |slice| {
            slice.state.with(|_| ());
            slice.counter.leave()
        });
        let again = slice.counter.close();
        if again {
            slice.state.with_mut(|_| ());
        }
        let last = guard.join().unwrap();
        assert!(!empty && (again || last), "someone was told");
        assert!(slice.counter.close());
    });
}

#[test]
fn who_is_lost_sees_why() {
    loom::model(|| {
        let slice = Slice::new();
        let why = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&why);
        let guard = spawn(&slice, move |slice| {
            let lost = match slice.counter.enter() {
                Ok(()) => slice.counter.is_revoked(),
                Err(refused) => refused.why == CloseReason::Revoked,
            };
            assert!(!lost || seen.load(Ordering::Relaxed));
        });
        why.store(true, Ordering::Relaxed);
        slice.counter.revoke();
        guard.join().unwrap();
    });
}

#[test]
fn a_loss_ends_every_guard_that_came_in_before() {
    loom::model(|| {
        let slice = Slice::new();
        let guard = spawn(&slice, |slice| slice.counter.enter());
        slice.counter.revoke();
        let entry = guard.join().unwrap();
        assert!(slice.counter.is_revoked());
        match entry {
            Ok(()) => {
                assert!(!slice.counter.leave(), "lost, counted all the same, and nobody waits");
            }
            Err(RefusedEntry { why, wake }) => {
                assert_eq!((why, wake), (CloseReason::Revoked, false));
            }
        }
        slice.counter.reopen();
        assert_eq!(slice.visit(), Err(CloseReason::Revoked), "for good");
    });
}

#[test]
fn a_loss_in_the_middle_of_a_release_hides_nothing_from_it() {
    model_in_bounds(|| {
        let slice = Slice::new();
        let guard = spawn(&slice, Slice::visit);
        let loss = spawn(&slice, |slice| slice.counter.revoke());
        slice.release();
        let _came = guard.join().unwrap();
        loss.join().unwrap();
        assert_eq!(slice.drain_reports(), 1);
        assert!(slice.counter.is_revoked() && slice.counter.is_drained());
    });
}

#[test]
fn who_is_sent_on_finds_the_gates_that_replace() {
    loom::model(|| {
        let slice = Slice::new();
        let published = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&published);
        let guard = spawn(&slice, move |slice| {
            if let Err(why) = slice.visit() {
                assert_eq!(why, CloseReason::Superseded);
                assert!(
                    seen.load(Ordering::Relaxed),
                    "published before the old counter was closed"
                );
            }
        });
        published.store(true, Ordering::Relaxed);
        if slice.counter.supersede() {
            slice.hand_over();
        }
        slice.counter.reopen();
        assert_eq!(
            slice.counter.enter().map_err(|refused| refused.why),
            Err(CloseReason::Superseded)
        );
        guard.join().unwrap();
        assert_eq!(slice.drain_reports(), 1);
    });
}

#[test]
fn the_release_of_a_part_waits_for_guards_of_the_whole() {
    loom::model(|| {
        let whole = Arc::new(SliceGuards::open());
        assert_eq!(whole.own().enter(), Ok(()));
        let state = Arc::new(UnsafeCell::new(0));
        state.with(|_| ());
        let drain_reports = Arc::new(AtomicU64::new(0));
        let low = SliceGuards::replacing([&*whole]);
        let high = SliceGuards::replacing([&*whole]);
        whole.supersede();
        let guard = {
            let whole = Arc::clone(&whole);
            let state = Arc::clone(&state);
            let drain_reports = Arc::clone(&drain_reports);
            thread::spawn(move || {
                state.with(|_| ());
                if whole.own().leave() {
                    drain_reports.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        if low.close() || low.is_drained() {
            state.with_mut(|_| ());
        }
        assert_eq!(high.own().enter(), Ok(()), "the other part goes on");
        guard.join().unwrap();
        assert_eq!(drain_reports.load(Ordering::Relaxed), 1);
        assert!(low.is_drained() && !high.is_drained());
        assert!(!high.close() && high.own().leave() && high.is_drained());
    });
}

#[test]
fn gates_are_kept_only_while_someone_is_inside() {
    loom::model(|| {
        let one = SliceGuards::open();
        let other = SliceGuards::open();
        assert_eq!((one.own().enter(), other.own().enter()), (Ok(()), Ok(())));
        let both = SliceGuards::replacing([&one, &other]);
        one.supersede();
        other.supersede();
        assert!(!both.close());
        assert!(one.own().leave() && !both.is_drained());
        both.reopen();

        // Merges and splits the counters again. The guard of one old half still counts, and the
        // other half's guard leaves.
        let parts = [SliceGuards::replacing([&both]), SliceGuards::replacing([&both])];
        both.supersede();
        let again = SliceGuards::replacing(&parts);
        parts.iter().for_each(SliceGuards::supersede);
        assert!(!again.close());
        again.reopen();
        let again = again.carry_over();
        assert_eq!(again.own().enter(), Ok(()));
        assert!(other.own().leave());
        assert!(!again.close() && again.own().leave() && again.is_drained());

        again.reopen();
        again.carry_over().revoke();
        assert!(again.own().is_revoked());
        assert!(!other.own().is_revoked(), "nobody was inside any more");
    });
}

#[test]
fn a_loss_reaches_guards_from_before_a_split() {
    loom::model(|| {
        let whole = SliceGuards::open();
        assert_eq!(whole.own().enter(), Ok(()));
        let part = SliceGuards::replacing([&whole]);
        whole.supersede();
        part.revoke();
        assert!(whole.own().is_revoked() && part.own().is_revoked());
        assert!(!part.close() && whole.own().leave() && part.is_drained());
    });
}
