//! Guards while slices come, split, leave and return: with a real lease holder, a manual clock, and
//! no leader.

use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt as _;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::hand_off::{HandOffPhase, Transit};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Task, TaskInfo};
use mandoline_core::owner::lease::{LeaseAction, LeaseEvent, LeaseHolder, Margin};
use mandoline_core::session::AfterSession;
use tokio::time::timeout;

use super::*;
use crate::boot_clock::LeaseClock;
use crate::owned_slices::lease_end::LeaseEnd;

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const LEASE: Duration = Duration::from_secs(60);

fn number(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

fn slice(first: u64, last: u64) -> Slice {
    Slice::new(SliceKey(first), SliceKey(last)).unwrap()
}

/// Returns an assignment of slices that begin at these keys, each with its owner, its start and its
/// hand-off.
fn assignment(
    generation: u64,
    runs: &[(u64, SessionId, u64, Option<SessionId>)],
) -> Arc<Assignment> {
    let mut fixture = Assignment::exclusive("kv".parse().unwrap(), number(generation));
    for session in [A, B] {
        let name = format!("t{}", session.0);
        let address = format!("h:{}", session.0);
        let info = TaskInfo::new(name.parse().unwrap(), session.0, address.parse().unwrap());
        let task = Task { lease: Some(LEASE), ..Task::new(session, info) };
        fixture.tasks.insert(session, Arc::new(task));
    }
    for (first, owner, since, to) in runs {
        let id = HandOffId { began: number(generation), first: SliceKey(*first) };
        let transit =
            to.map(|to| Transit { id, from: Some(*owner), to, step: HandOffPhase::Releasing });
        let assigned = SliceAssignment {
            replicas: Replicas::Owner(Some(Replica { session: *owner, since: number(*since) })),
            token: number(*since),
            transit: transit.map(Arc::new),
            ..SliceAssignment::default()
        };
        fixture.slices.set(slice(*first, u64::MAX), assigned);
    }
    assert_eq!(fixture.broken_slice(), None);
    Arc::new(fixture)
}

/// A task, driven as by its session.
struct Scene {
    owned: Arc<OwnedSlices>,
    holder: LeaseHolder,
    lease_end: Arc<LeaseEnd>,
    /// The time of the lease clock.
    nanos: Arc<AtomicU64>,
    callbacks: Arc<Mutex<Vec<String>>>,
}

impl Scene {
    fn new() -> Self {
        let callbacks: Arc<Mutex<Vec<String>>> = Arc::default();
        let note = |what: &'static str| {
            let callbacks = Arc::clone(&callbacks);
            Box::new(move |slices: &[Slice]| {
                let ranges = slices.iter().map(|slice| format!("{:x}", slice.first().0));
                let ranges: Vec<String> = ranges.collect();
                callbacks.lock().unwrap().push(format!("{what} {}", ranges.join(",")));
            })
        };
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let owned = Arc::new(OwnedSlices::new(start.clone(), note("added"), note("removed")));
        // The first nanoseconds mean that there is no lease.
        let nanos = Arc::new(AtomicU64::new(1_000_000_000));
        let lease_end = Arc::new(LeaseEnd::leased_by(LeaseClock::manual(Arc::clone(&nanos)), A));
        owned.begin(Arc::clone(&lease_end), Arc::new(start));
        let holder = LeaseHolder::new(Margin::STANDARD);
        let mut scene = Self { owned, holder, lease_end, nanos, callbacks };
        scene.happen(LeaseEvent::Connected { session: A, lease: Some(LEASE) });
        scene
    }

    /// Returns a task that has owned everything since generation 2.
    fn serving() -> Self {
        let mut scene = Self::new();
        scene.know(assignment(2, &[(0, A, 2, None)]));
        scene.grant(2);
        scene.owned.announce_changes(|_| ());
        scene
    }

    fn happen(&mut self, event: LeaseEvent) {
        let known = match &event {
            LeaseEvent::Assigned(assignment) => Arc::clone(assignment),
            _ => Arc::clone(self.owned.view().assignment()),
        };
        let mut out = Vec::new();
        self.holder.handle(self.lease_end.now(), event, &mut out);
        for action in out {
            match action {
                LeaseAction::Hold(held) => self.owned.hold(Arc::clone(&known), held),
                LeaseAction::Extend(until) => assert!(self.lease_end.extend(until)),
                _ => {}
            }
        }
    }

    fn know(&mut self, assignment: Arc<Assignment>) {
        self.happen(LeaseEvent::Assigned(assignment));
    }

    fn grant(&mut self, generation: u64) {
        self.holder.heartbeat(self.lease_end.now(), &mut Vec::new());
        let request = self.holder.last_request();
        let generation = number(generation);
        self.happen(LeaseEvent::Granted { session: A, request, generation });
    }

    fn take(&self, key: u64) -> Result<Guard, NotOwner> {
        Guard::take(&self.owned, SliceKey(key), 1_000)
    }

    fn is_drained(&self, generation: u64, first: u64) -> bool {
        let id = HandOffId { began: number(generation), first: SliceKey(first) };
        self.owned.view().holdings().unwrap().is_drained(id)
    }
}

#[test]
fn no_guard_is_given_before_the_first_grant_and_the_callback() {
    let mut scene = Scene::new();
    scene.know(assignment(2, &[(0, A, 2, None)]));
    // The slice is not ready: callers with the new assignment must see an older generation here.
    assert_eq!(
        scene.take(7).unwrap_err(),
        NotOwner::Elsewhere { owner: None, generation: number(1) }
    );
    scene.owned.announce_changes(|_| ());
    assert_eq!(scene.take(7).unwrap_err(), NotOwner::NoLease { generation: number(2) });
    scene.grant(2);
    let guard = scene.take(7).unwrap();
    assert!(guard.still_owned());
    assert_eq!((guard.fencing_token(), guard.since()), (number(2), number(2)));
}

#[test]
fn a_guard_survives_a_split_and_a_merge_that_move_nothing() {
    let mut scene = Scene::serving();
    let guard = scene.take(700).unwrap();
    scene.know(assignment(3, &[(0, A, 2, None), (500, A, 2, None)]));
    assert!(guard.still_owned());
    let other = scene.take(600).unwrap();
    scene.know(assignment(4, &[(0, A, 2, None)]));
    assert!(guard.still_owned() && other.still_owned());
    assert_eq!(*scene.callbacks.lock().unwrap(), ["added 0"], "nothing came or went");
}

#[test]
fn a_guard_ends_where_its_slice_goes_and_does_not_come_back_with_it() {
    let mut scene = Scene::serving();
    let stays = scene.take(7).unwrap();
    let goes = scene.take(700).unwrap();
    scene.know(assignment(3, &[(0, A, 2, None), (500, B, 3, None)]));
    assert!(stays.still_owned() && !goes.still_owned());
    let owner = Some("h:2".parse().unwrap());
    assert_eq!(
        scene.take(700).unwrap_err(),
        NotOwner::Elsewhere { owner, generation: number(3) },
        "at once, before anyone was told"
    );
    scene.know(assignment(5, &[(0, A, 2, None), (500, A, 5, None)]));
    scene.owned.announce_changes(|_| ());
    assert!(!goes.still_owned() && scene.take(700).unwrap().still_owned());
    assert_eq!(*scene.callbacks.lock().unwrap(), ["added 0", "removed 1f4", "added 1f4"]);
}

#[test]
fn a_release_refuses_newcomers_and_waits_for_those_inside() {
    let mut scene = Scene::serving();
    let before = scene.take(700).unwrap();
    let elsewhere = scene.take(7).unwrap();
    // Split first: the guard from before may belong to either half.
    scene.know(assignment(3, &[(0, A, 2, None), (500, A, 2, None)]));
    let inside = scene.take(800).unwrap();
    scene.know(assignment(4, &[(0, A, 2, None), (500, A, 2, Some(B))]));
    let id = HandOffId { began: number(4), first: SliceKey(500) };
    assert_eq!(scene.take(900).unwrap_err(), NotOwner::InTransit { id, generation: number(4) });
    assert!(scene.take(7).is_ok(), "only what moves goes dark");
    assert!(inside.still_owned() && before.still_owned(), "what is under way may end");
    assert!(!scene.is_drained(4, 500));
    drop((inside, before, elsewhere));
    assert!(scene.is_drained(4, 500));
    // Aborted, without any trace.
    scene.know(assignment(5, &[(0, A, 2, None), (500, A, 2, None)]));
    assert!(scene.take(900).unwrap().still_owned());
}

#[test]
fn a_lapse_ends_every_guard_for_good() {
    let mut scene = Scene::serving();
    let guard = scene.take(7).unwrap();
    scene.owned.end_lease(Arc::clone(scene.owned.view().assignment()), AfterSession::Release);
    assert!(!guard.still_owned());
    scene.owned.announce_changes(|_| ());
    assert_eq!(*scene.callbacks.lock().unwrap(), ["added 0", "removed 0"]);
    // The same process serves again, in a new session.
    let again = Scene { owned: Arc::clone(&scene.owned), ..Scene::new() };
    again.owned.begin(Arc::new(LeaseEnd::leased(B)), assignment(6, &[(0, B, 6, None)]));
    assert!(!guard.still_owned());
    scene.holder.handle(scene.lease_end.now(), LeaseEvent::Ended, &mut Vec::new());
}

#[tokio::test(start_paused = true)]
async fn lost_fires_when_the_lease_runs_out_though_nobody_says_so() {
    let scene = Scene::serving();
    let guard = scene.take(7).unwrap();
    let mut lost = pin!(guard.lost());
    assert!(timeout(LEASE / 2, &mut lost).await.is_err(), "the lease still runs");
    scene.nanos.fetch_add(LEASE.as_nanos() as u64, Ordering::SeqCst);
    timeout(LEASE, lost).await.expect("it fires");
    assert!(!guard.still_owned());
    assert_eq!(scene.take(7).unwrap_err(), NotOwner::NoLease { generation: number(2) });
}

#[tokio::test(start_paused = true)]
async fn lost_fires_when_the_slice_goes() {
    let mut scene = Scene::serving();
    let guard = scene.take(7).unwrap();
    let lost = tokio::spawn(async move { guard.lost().await });
    tokio::task::yield_now().await;
    scene.know(assignment(3, &[(0, B, 3, None)]));
    // No timer of the guard is due so soon.
    timeout(Duration::from_millis(1), lost).await.expect("it fires").unwrap();
}

#[test]
fn a_guard_hears_of_the_release_of_its_own_half_and_does_not_delay_the_other() {
    let mut scene = Scene::serving();
    let stays = scene.take(7).unwrap();
    let goes = scene.take(700).unwrap();
    let mut staying = Box::pin(stays.leaving());
    let mut going = Box::pin(goes.leaving());
    assert_eq!((staying.as_mut().now_or_never(), going.as_mut().now_or_never()), (None, None));
    // The split and the release arrive in one assignment.
    scene.know(assignment(4, &[(0, A, 2, None), (500, A, 2, Some(B))]));
    assert_eq!((staying.as_mut().now_or_never(), going.now_or_never()), (None, Some(())));
    assert!(goes.still_owned() && !scene.is_drained(4, 500), "its work may end");
    drop(goes);
    assert!(scene.is_drained(4, 500));
    // The guard of the other half still counts there.
    scene.know(assignment(5, &[(0, A, 2, Some(B)), (500, B, 4, None)]));
    assert_eq!(staying.now_or_never(), Some(()));
    assert!(!scene.is_drained(5, 0));
    drop(stays);
    assert!(scene.is_drained(5, 0));
}

#[test]
fn in_an_affinity_job_a_key_leaves_by_a_move_and_not_by_a_merge() {
    let scene = Scene::new();
    let install = |generation, runs: &[_]| {
        let mut fixture = Arc::unwrap_or_clone(assignment(generation, runs));
        fixture
            .slices
            .values_mut()
            .for_each(|it| it.replicas = it.replicas.as_slice().iter().copied().collect());
        scene.owned.install(Some(A), Arc::new(fixture), |_| ());
    };
    install(2, &[(0, A, 2, None), (500, B, 2, None)]);
    let guard = scene.take(7).unwrap();
    install(3, &[(0, A, 2, None), (500, A, 3, None)]);
    assert!(!guard.is_leaving());
    install(4, &[(0, A, 3, None)]);
    assert!(!guard.is_leaving());
    // The key was at another task in generation 5.
    install(6, &[(0, A, 6, None)]);
    assert!(guard.is_leaving());
}

#[test]
fn a_served_piece_keeps_its_guards_when_one_that_is_not_announced_merges_into_it() {
    let mut scene = Scene::new();
    scene.know(assignment(3, &[(0, A, 2, None), (0x100, B, 1, None)]));
    scene.grant(3);
    scene.owned.announce_changes(|_| ());
    let guard = scene.take(7).unwrap();
    scene.know(assignment(5, &[(0, A, 2, None)]));
    assert!(guard.still_owned() && scene.take(8).is_ok() && scene.take(0x107).is_err());
    scene.owned.announce_changes(|_| ());
    assert!(guard.still_owned() && scene.take(0x107).is_ok());
    assert_eq!(*scene.callbacks.lock().unwrap(), ["added 0", "added 100"]);
}
