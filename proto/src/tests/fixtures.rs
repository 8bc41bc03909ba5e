//! Sample values that several topics use.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::plan::{Move, Reason};
use mandoline_core::balance::quarantine::Crash;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::origin::{EntryOrigin, Operator};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{
    BalanceBy, Band, BandOf, Home, JobSpec, MaxUnavailable, Metric, Ratio, ReplicaBounds, Spill,
};
use mandoline_core::model::task::{PullKey, SecretDigest, SessionId, Task, TaskInfo, TaskPhase};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::proxies::document_store::DocumentEdit;
use mandoline_core::proxies::pause_flags::{
    AtEnd, Flags, Pause, PauseId, PauseOrder, PausePhase, PauseScope,
};

pub(super) const NOW: Generation = Generation { incarnation: 1, number: 7 };

pub(super) fn slice(first: u64, last: u64) -> Slice {
    Slice::new(SliceKey(first), SliceKey(last)).unwrap()
}

pub(super) fn info(id: u64) -> TaskInfo {
    let mut info =
        TaskInfo::new(format!("t{id}").parse().unwrap(), id, format!("h{id}:80").parse().unwrap());
    info.watch = Some("h:81".parse().unwrap());
    info.labels.insert("zone".into(), "a".into());
    info.revision = "v2".into();
    info.prepares = id == 2;
    info.secret_digest = (id == 2).then_some(SecretDigest(0xab));
    info.pull_key = (id == 2).then_some(PullKey([0xab; 32]));
    info
}

pub(super) fn member(id: u64) -> Arc<Task> {
    let lease = (id == 2).then(|| Duration::from_millis(2_500));
    Arc::new(Task { phase: TaskPhase::Draining, lease, ..Task::new(SessionId(id), info(id)) })
}

pub(super) fn assigned(sessions: &[u64]) -> SliceAssignment {
    let replicas =
        sessions.iter().map(|id| Replica { session: SessionId(*id), since: NOW }).collect();
    SliceAssignment { replicas, load: Load::from_milli(12_345), token: NOW, transit: None }
}

/// The assignment of an exclusive job: one slice in a hand-off, one without an owner.
pub(super) fn owned() -> Assignment {
    let mut assignment = Assignment::exclusive("lock".parse().unwrap(), NOW);
    assignment.tasks = [1, 2].map(|id| (SessionId(id), member(id))).into();
    let owner = Replica { session: SessionId(1), since: NOW };
    let transit = Transit {
        id: HandOffId { began: NOW, first: SliceKey(0) },
        from: Some(SessionId(1)),
        to: SessionId(2),
        step: HandOffPhase::Releasing,
    };
    let transit = Some(Arc::new(transit));
    let moving = SliceAssignment {
        replicas: Replicas::Owner(Some(owner)),
        transit,
        ..SliceAssignment::unowned()
    };
    assignment.slices.set(slice(0, 9), moving);
    assignment
}

pub(super) fn assignment(slices: u64) -> Assignment {
    let mut assignment = Assignment::new("kv".parse().unwrap(), NOW);
    assignment.spill = Some(Ratio::percent(115));
    assignment.tasks = [1, 2].map(|id| (SessionId(id), member(id))).into();
    for at in 1..slices {
        assignment
            .slices
            .set(slice(at << 40, u64::MAX), assigned(if at % 2 == 0 { &[1, 2] } else { &[2] }));
    }
    assignment
}

pub(super) fn step() -> Move {
    let from = Some(SessionId(1));
    let to = None;
    let [load, before, after] = [5, 9, 4].map(Load::from_milli);
    Move { slice: slice(1, 2), from, to, reason: Reason::Dereplicate, load, before, after }
}

/// A spec with a value in every field.
pub(super) fn full_spec() -> JobSpec {
    let region = || "eu".to_owned();
    JobSpec {
        band: Band::Fixed { ratio: Ratio::from_millionths(25_000), of: BandOf::Hint },
        churn_budget: Ratio::percent(5),
        fill_rate: Ratio::percent(50),
        max_load_hint: Some(Load::from_milli(1_500)),
        reservation: Ratio::percent(10),
        replicas: ReplicaBounds { min: 2, max: ReplicaBounds::ALL },
        spread: Some("zone".to_owned()),
        homes: vec![
            Home { slice: slice(0, 9), region: region() },
            Home { slice: slice(20, u64::MAX), region: region() },
        ],
        metrics: vec![Metric { name: "memory".to_owned(), band: Ratio::percent(20) }],
        spill: Some(Spill { cap: Ratio::percent(115) }),
        lease: Duration::from_secs(30),
        prepare_within: Duration::ZERO,
        grace: Duration::from_millis(1_500),
        return_slices: true,
        local_disks: None,
        resume_within: None,
        balance_by: BalanceBy::Counts,
        brake: Ratio::percent(100),
        max_unavailable: MaxUnavailable::Share(Ratio::percent(10)),
        confine_after: 0,
        ..JobSpec::new("kv".parse().unwrap())
    }
}

pub(super) fn edit(text: Option<&str>) -> DocumentEdit {
    DocumentEdit {
        name: "apps/carts.yaml".parse().unwrap(),
        text: text.map(Into::into),
        if_version: Some(0),
        set_at_ms: 1_766_361_600_000,
        why: "first".into(),
    }
}

/// An order with a value in every field.
pub(super) fn order() -> PauseOrder {
    PauseOrder {
        scope: PauseScope {
            job: Some("kv".parse().unwrap()),
            slice: Some(slice(5, 9)),
            host: Some("*.example.com".into()),
            path: Some("/carts".into()),
            methods: vec!["PUT".into(), "DELETE".into()],
        },
        why: "schema change".into(),
        lasts: Duration::from_millis(30_500),
        at_end: AtEnd::Fail,
        release_over: Duration::from_secs(10),
    }
}

pub(super) fn flags() -> Flags {
    let over = Duration::ZERO;
    let go_on = AtEnd::GoOn;
    let scope = PauseScope { job: order().scope.job, ..PauseScope::default() };
    let pauses = [
        (PauseId(3), order(), PausePhase::Releasing { over }),
        (PauseId(9), PauseOrder { scope, at_end: go_on, ..order() }, PausePhase::Holding),
    ];
    let pauses = pauses.map(|(id, order, phase)| (id, Pause { id, order, phase }));
    Flags { version: NOW, pauses: pauses.into() }
}

pub(super) fn crash() -> Crash {
    let before = Duration::from_millis(1_500);
    let held = Duration::from_secs(3);
    Crash { session: SessionId(3), task: "t1".parse().unwrap(), before, held }
}

pub(super) fn origin() -> EntryOrigin {
    EntryOrigin {
        at: WallTime::from_millis(1_798_000_000_123),
        by: Some(Operator::new("ann@laptop")),
    }
}

pub(super) const fn database() -> DatabaseIdentity {
    DatabaseIdentity { system: Some(u64::MAX), oid: 5, timeline: None }
}
