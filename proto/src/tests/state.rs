//! The cluster state in snapshots.

use std::sync::Arc;

use mandoline_core::balance::quarantine::Quarantine;
use mandoline_core::log::command::ClusterId;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::reserved_slices::ReservedSlices;
use mandoline_core::log::state::{
    Churn, ClusterState, Job, MoveHistory, OperatorChange, PastMove, SpecVersion,
};
use mandoline_core::model::origin::EntryOrigin;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::{JobSpec, Pin};
use mandoline_core::model::task::SessionId;
use mandoline_core::proxies::document_store::{DocumentEdit, DocumentStore};

use crate::pb;
use crate::tests::check_round_trip;
use crate::tests::fixtures::{
    NOW, assignment, crash, database, edit, flags, full_spec, origin, owned, slice, step,
};

fn documents() -> DocumentStore {
    let store = DocumentStore { version: NOW, ..DocumentStore::default() };
    let (store, _) = store.edited(edit(Some("routes: []"))).unwrap();
    store.edited(DocumentEdit { if_version: None, ..edit(None) }).unwrap().0
}

fn change() -> OperatorChange {
    let EntryOrigin { at, by } = origin();
    OperatorChange { at, by: by.unwrap(), what: "freeze kv".into() }
}

fn history() -> MoveHistory {
    let old = PastMove { generation: NOW, step: step(), origin: None, from: None, to: None };
    let name = |name: &str| Some(name.parse().unwrap());
    let from = name("t1");
    let to = name("t2");
    let new = PastMove { generation: NOW, step: step(), origin: Some(origin()), from, to };
    let mut last = SliceMap::uniform(None);
    last.set(step().slice, Some(Arc::new(new.clone())));
    MoveHistory::from_parts([old, new], last)
}

fn state() -> ClusterState {
    let spec = JobSpec::new("kv".parse().unwrap());
    let job = Job {
        version: 3,
        assignment: Arc::new(assignment(5)),
        frozen: true,
        pins: [slice(0, 9), slice(10, 10)]
            .map(|slice| Pin { slice, task: "t9".parse().unwrap() })
            .into(),
        reserved: [("t1", 1), ("t2", 9)]
            .map(|(name, id)| {
                let kept = ReservedSlices::new(SessionId(id), vec![slice(0, 9), slice(20, 29)]);
                (name.parse().unwrap(), kept.unwrap())
            })
            .into(),
        quarantines: [slice(0, 9), slice(10, 10)]
            .map(|slice| Quarantine { slice, task: "t9".parse().unwrap(), crashes: vec![crash()] })
            .into(),
        store: mandoline_core::log::state::JobStore::Id("4f2a".to_owned()),
        database: Some(database()),
        declared_lost: [SessionId(1), SessionId(7)].into(),
        departed: ["t8", "t7"].map(|name| name.parse().unwrap()).into(),
        churn: Churn { moves: 1, keys: 2, load: 3 },
        history: Arc::new(history()),
        specs: Arc::new(
            [None, Some(origin())]
                .map(|origin| SpecVersion { version: 3, spec: full_spec(), origin })
                .into_iter()
                .collect(),
        ),
        began: [(SessionId(1), origin().at)].into(),
        deleting: true,
        ..Job::new(spec.clone(), NOW)
    };
    let lock = JobSpec::new("lock".parse().unwrap());
    let owned = Job { assignment: Arc::new(owned()), ..Job::new(lock.clone(), NOW) };
    let jobs = [(spec.name, job), (lock.name, owned)].into();
    ClusterState {
        cluster: Some(ClusterId(9)),
        incarnation: 2,
        last_session: 8,
        last_node: 3,
        hold_off: true,
        jobs,
        flags: Arc::new(flags()),
        last_pause: 11,
        documents: Arc::new(documents()),
        features: [Feature::Trial].into(),
        last_deleted: 12,
        changes: Arc::new([change()].into_iter().collect()),
    }
}

#[test]
fn the_state_comes_back() {
    check_round_trip(&state(), pb::State::from(&state()), ClusterState::try_from);
}

#[test]
fn a_disk_without_flags_opens_with_none_of_this_incarnation() {
    let mut message = pb::State::from(&state());
    message.flags = None;
    message.last_pause = 0;
    let state = ClusterState::try_from(message).unwrap();
    assert_eq!((state.flags.version.to_string(), state.flags.pauses.len()), ("2.0".into(), 0));
}

#[test]
fn confined_ranges_are_in_order_and_the_evidence_makes_sense() {
    type Corrupt = fn(&mut pb::Job);
    let cases: [(Corrupt, &str); 4] = [
        (|m| m.confined.swap(0, 1), "jobs[0].confined: 0000000000000000..0000000000000009 is out"),
        (|m| m.confined[0].crashes[0].session = 0, "jobs[0].confined[0].crashes[0].session: is"),
        (|m| m.confined[0].slice = None, "jobs[0].confined[0].slice: is missing"),
        (|m| m.believed[0] = 0, "jobs[0].believed[0]: is zero"),
    ];
    for (corrupt, message) in cases {
        let mut state = pb::State::from(&state());
        corrupt(&mut state.jobs[0]);
        let error = ClusterState::try_from(state).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}

#[test]
fn pins_that_overlap_are_refused() {
    let mut message = pb::State::from(&state());
    message.jobs[0].pins.swap(0, 1);
    let error = ClusterState::try_from(message).unwrap_err().to_string();
    assert_eq!(
        error,
        "jobs[0].pins: 0000000000000000..0000000000000009 is out of order or overlaps"
    );
}

#[test]
fn what_waits_for_a_task_is_in_order_and_not_nothing() {
    type CorruptReserved = fn(&mut pb::Kept);
    let cases: [(CorruptReserved, &str); 4] = [
        (|m| m.slices.swap(0, 1), "jobs[0].kept[0].slices: are out of order or overlap"),
        (|m| m.slices.clear(), "jobs[0].kept[0].slices: is missing"),
        (|m| m.session = 0, "jobs[0].kept[0].session: "),
        (|m| m.task.clear(), "jobs[0].kept[0].task: "),
    ];
    for (corrupt, message) in cases {
        let mut state = pb::State::from(&state());
        corrupt(&mut state.jobs[0].kept[0]);
        let error = ClusterState::try_from(state).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}
