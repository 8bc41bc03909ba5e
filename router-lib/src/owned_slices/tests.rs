//! What an owner announces to the application, and when.

use std::collections::BTreeMap;
use std::sync::Mutex;

use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{Task, TaskInfo};

use super::*;

pub(super) fn slice(first: u64, last: u64) -> Slice {
    Slice::new(SliceKey(first), SliceKey(last)).unwrap()
}

pub(super) fn number(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

/// Returns an assignment with the tasks 1 and 2. Each run has a first key, an owner (0: none) and
/// the generation since which it is owned.
pub(crate) fn assignment(generation: u64, runs: &[(u64, u64, u64)]) -> Arc<Assignment> {
    let task = |id: u64| {
        let address = format!("127.0.0.1:{id}").parse().unwrap();
        let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, address);
        (SessionId(id), Arc::new(Task::new(SessionId(id), info)))
    };
    let run = |&(first, session, since): &(u64, u64, u64)| {
        let replica = Replica { session: SessionId(session), since: number(since) };
        let replicas = if session == 0 { Replicas::None } else { Replicas::One(replica) };
        (SliceKey(first), SliceAssignment { replicas, ..SliceAssignment::default() })
    };
    Arc::new(Assignment {
        job: "kv".parse().unwrap(),
        generation: number(generation),
        tasks: BTreeMap::from([task(1), task(2)]),
        slices: SliceMap::from_runs(runs.iter().map(run).collect()).unwrap(),
        spill: None,
    })
}

pub(super) fn view(session: u64, generation: u64, runs: &[(u64, u64, u64)]) -> OwnershipView {
    let assignment = assignment(generation, runs);
    OwnershipView::new(Arc::clone(&assignment)).next(Some(SessionId(session)), assignment)
}

/// Returns an owner that records its callbacks.
pub(crate) fn owned() -> (Arc<OwnedSlices>, Arc<Mutex<Vec<String>>>) {
    let callbacks: Arc<Mutex<Vec<String>>> = Arc::default();
    let note = |what: &'static str| -> SlicesCallback {
        let callbacks = Arc::clone(&callbacks);
        Box::new(move |slices| {
            let slices: Vec<String> = slices.iter().map(Slice::to_string).collect();
            callbacks.lock().unwrap().push(format!("{what} {}", slices.join(" ")));
        })
    };
    let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
    (Arc::new(OwnedSlices::new(start, note("added"), note("removed"))), callbacks)
}

#[test]
fn slices_are_announced_before_they_are_served_and_after() {
    let (owned, callbacks) = owned();
    owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2), (100, 2, 2)]), |_| ());
    assert!(owned.view().owns(SliceKey(99)) && !owned.view().owns(SliceKey(100)));
    owned.install(None, assignment(2, &[(0, 1, 2), (100, 2, 2)]), |_| ());
    assert!(!owned.view().owns(SliceKey(99)));
    let all = callbacks.lock().unwrap().join("; ");
    let range = slice(0, 99);
    assert_eq!(all, format!("added {range}; removed {range}"));
}

#[test]
fn the_application_keeps_a_lost_slice_until_it_is_released_or_comes_back() {
    let (owned, callbacks) = owned();
    let switch = |generation, runs: &[(u64, u64, u64)]| {
        owned.switch(Some(SessionId(1)), assignment(generation, runs), |_| {
            callbacks.lock().unwrap().push("export".to_owned());
        });
        std::mem::take(&mut *callbacks.lock().unwrap()).join("; ")
    };
    switch(2, &[(0, 1, 2)]);
    assert_eq!(switch(3, &[(0, 2, 3), (100, 1, 2)]), "export; export");
    assert_eq!(switch(4, &[(0, 2, 3), (200, 1, 2)]), "export; export");
    let back = slice(50, 149);
    let transcript = switch(5, &[(0, 2, 3), (50, 1, 5), (150, 2, 4), (200, 1, 2)]);
    // Nobody may fetch changes any more once the application has released them.
    assert_eq!(transcript, format!("export; removed {back}; added {back}; export"));
    owned.release_lost();
    let rest = format!("removed {} {}", slice(0, 49), slice(150, 199));
    assert_eq!(callbacks.lock().unwrap().join("; "), rest);
}

fn hand_off(began: u64, first: u64) -> HandOffId {
    HandOffId { began: number(began), first: SliceKey(first) }
}

/// Records the fate of staged state among the callbacks.
fn settle<'a>(callbacks: &'a Mutex<Vec<String>>) -> impl Fn(TransferStep<'_>) + 'a {
    |step| {
        let TransferStep::Settle(staged) = step else { return };
        callbacks.lock().unwrap().push(match staged {
            StagedAction::Keep(id) => format!("keep {id}"),
            StagedAction::Discard(id) => format!("discard {id}"),
        });
    }
}

#[test]
fn a_lost_slice_takes_no_work_before_its_changes_are_sent_and_is_released_afterwards() {
    let (owned, callbacks) = owned();
    owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2), (100, 2, 2)]), |_| ());
    callbacks.lock().unwrap().clear();
    let lost = SliceKey(7);
    let came = SliceKey(100);
    owned.install(Some(SessionId(1)), assignment(3, &[(0, 2, 3), (100, 1, 3)]), |step| {
        callbacks.lock().unwrap().push(match step {
            TransferStep::Export(view) if !view.owns(came) => {
                assert!(!view.owns(lost));
                assert_eq!(view.refusing_generation(came), number(2), "callers retry");
                "without what comes".to_owned()
            }
            TransferStep::Export(view) => {
                assert!(!view.owns(lost));
                "with it".to_owned()
            }
            TransferStep::Settle(staged) => panic!("nothing was staged: {staged:?}"),
        });
    });
    let all = callbacks.lock().unwrap().join("; ");
    assert_eq!(
        all,
        format!(
            "without what comes; added {}; with it; removed {}",
            slice(100, u64::MAX),
            slice(0, 99)
        )
    );
}

#[test]
fn state_that_came_is_used_after_what_was_lost_is_gone_and_before_what_came_is_served() {
    let (owned, callbacks) = owned();
    owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2), (100, 2, 2)]), |_| ());
    callbacks.lock().unwrap().clear();
    // Lost and back by a hand-off, without a view in between.
    let newest = assignment(6, &[(0, 1, 5), (100, 2, 2)]);
    owned.arrived(hand_off(5, 0), &newest);
    owned.install(Some(SessionId(1)), assignment(3, &[(0, 1, 2), (100, 2, 2)]), settle(&callbacks));
    assert!(callbacks.lock().unwrap().is_empty(), "an older assignment does not show it");
    owned.install(Some(SessionId(1)), newest, settle(&callbacks));
    let range = slice(0, 99);
    let id = hand_off(5, 0);
    let all = callbacks.lock().unwrap().join("; ");
    assert_eq!(all, format!("removed {range}; keep {id}; added {range}"));
}

#[test]
fn state_of_a_slice_that_was_lost_again_is_let_go_of() {
    let (owned, callbacks) = owned();
    let came = assignment(6, &[(0, 1, 5), (100, 2, 2)]);
    for lost in [
        assignment(7, &[(0, 2, 7), (100, 2, 2)]),
        assignment(7, &[(0, 1, 7), (100, 2, 2)]),
        assignment(7, &[(0, 1, 5), (50, 2, 7), (100, 2, 2)]),
    ] {
        owned.arrived(hand_off(5, 0), &came);
        owned.install(Some(SessionId(1)), lost, settle(&callbacks));
    }
    let transcript = callbacks.lock().unwrap();
    let settled = transcript.iter().filter(|one| one.contains('/')).collect::<Vec<_>>();
    assert_eq!(settled, [&format!("discard {}", hand_off(5, 0)); 3]);
}

#[test]
fn an_owner_that_lapses_before_it_was_told_of_a_slice_keeps_nothing_of_it() {
    for lapses in [false, true] {
        let (owned, callbacks) = owned();
        let came = assignment(6, &[(0, 1, 5), (100, 2, 2)]);
        let lease_end = Arc::new(LeaseEnd::leased(SessionId(1)));
        owned.begin(Arc::clone(&lease_end), assignment(4, &[(0, 2, 2)]));
        owned.arrived(hand_off(5, 0), &came);
        // An older assignment is still being announced.
        owned.announce_changes(settle(&callbacks));
        assert!(callbacks.lock().unwrap().is_empty());
        let slice = slice(0, 99);
        let since = number(5);
        let held = HeldSlice { slice, since, token: since, release: None };
        owned.hold(Arc::clone(&came), vec![held]);
        if lapses {
            owned.end_lease(came, AfterSession::Release);
            owned.begin(Arc::new(LeaseEnd::leased(SessionId(3))), assignment(1, &[(0, 2, 1)]));
        }
        owned.announce_changes(settle(&callbacks));
        let transcript = callbacks.lock().unwrap().join("; ");
        let id = hand_off(5, 0);
        let expected =
            if lapses { format!("discard {id}") } else { format!("keep {id}; added {slice}") };
        assert_eq!(transcript, expected);
    }
}

#[test]
fn what_an_owner_holds_stays_over_a_lapse_unless_another_may_have_owned_it() {
    let (owned, callbacks) = owned();
    let begin = |session| {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        owned.begin(Arc::new(LeaseEnd::leased(SessionId(session))), Arc::new(start));
    };
    let hold = |by: Arc<Assignment>, held: &[(Slice, u64)]| {
        let token = by.generation;
        let release = None;
        let held = held.iter();
        let held = held.map(|(slice, since)| HeldSlice {
            slice: *slice,
            since: number(*since),
            token,
            release,
        });
        owned.hold(by, held.collect());
    };
    let transcript = || {
        owned.announce_changes(settle(&callbacks));
        std::mem::take(&mut *callbacks.lock().unwrap()).join("; ")
    };
    let [low, middle, high] = [slice(0, 99), slice(100, 199), slice(200, u64::MAX)];
    begin(1);
    let runs = [(0, 1, 5), (100, 1, 6), (200, 1, 7)];
    hold(assignment(8, &runs), &[(low, 5), (middle, 6), (high, 7)]);
    assert_eq!(transcript(), format!("added {}", Slice::FULL));
    for _ in 0..2 {
        owned.end_lease(assignment(8, &runs), AfterSession::Retain);
        assert!(!owned.view().owns(SliceKey(7)));
        assert_eq!(transcript(), "");
        begin(2);
        assert_eq!(transcript(), "", "no assignment has said who owns what");
    }
    // One slice came back, one did so after another owner, and one did not.
    hold(assignment(11, &[(0, 2, 5), (100, 2, 10), (200, 1, 9)]), &[(low, 5), (middle, 10)]);
    let lost = slice(100, u64::MAX);
    let has = slice(0, 199);
    assert_eq!(transcript(), format!("removed {lost}; added {has}"));
    owned.end_lease(assignment(11, &runs), AfterSession::Retain);
    assert!(owned.release_retained());
    assert_eq!(transcript(), format!("removed {has}"));
}

#[test]
fn a_callback_that_panics_costs_nothing_else() {
    let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
    let owned =
        OwnedSlices::new(start, Box::new(|_| panic!("the application's bug")), Box::new(|_| ()));
    owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2)]), |_| ());
    assert!(owned.view().owns(SliceKey(7)));
}

#[test]
fn taking_a_request_in_allocates_nothing() {
    let (owned, _) = owned();
    owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2), (1 << 63, 2, 2)]), |_| ());
    let take_in = || {
        assert!(owned.view().claim(SliceKey::MIN, 1_000));
        assert!(!owned.view().owns(SliceKey::MAX));
        assert!(owned.view().other_owner(SliceKey::MAX).is_some());
    };
    // A thread allocates at its first call.
    take_in();
    let take_in = || (0..5_000).for_each(|_| take_in());
    assert_eq!(allocation_counter::measure(take_in).count_total, 0);
}

#[test]
fn an_owner_has_changes_only_until_the_application_has_heard_of_them() {
    let (owned, _) = owned();
    let hold = |generation, slices: &[Slice]| {
        let since = number(2);
        let held = |slice: &Slice| HeldSlice { slice: *slice, since, token: since, release: None };
        let next = assignment(generation, &[(0, 1, 2), (100, 2, generation)]);
        owned.hold(next, slices.iter().map(held).collect());
    };
    let announces = || {
        let had_changes = owned.has_changes();
        owned.release_lost();
        owned.announce_changes(|_| ());
        assert!(!owned.has_changes());
        had_changes
    };
    owned.install(Some(SessionId(1)), assignment(1, &[(0, 1, 1)]), |_| ());
    owned.switch(None, assignment(1, &[(0, 1, 1)]), |_| ());
    assert!(announces(), "a slice of the affinity job before is lost");
    owned.begin(Arc::new(LeaseEnd::leased(SessionId(1))), assignment(1, &[(0, 2, 1)]));
    hold(2, &[slice(0, 99)]);
    assert!(announces(), "a slice has come");
    hold(3, &[slice(0, 99)]);
    assert!(!announces(), "only the slices of others have changed");
    owned.arrived(hand_off(3, 100), &assignment(3, &[(0, 1, 2), (100, 1, 3)]));
    assert!(announces(), "state is staged for a slice that has left again");
    hold(4, &[]);
    assert!(announces(), "a slice has gone");
}
