//! Every message there and back, truncated at every byte, and with corrupted bytes.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::answers::{Answer, AnswerKind, CallerAnswers};
use mandoline_core::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::caller_reports::{CallerId, CallerLoad, CallerReport, CheckedCallerReport};
use mandoline_core::command::{ClusterId, Command, EndReason, LogEntry};
use mandoline_core::consent::{CUTS_MAX, OwnerAnswer};
use mandoline_core::delta::{Delta, TaskChange};
use mandoline_core::document_store::{DocumentEdit, DocumentStore};
use mandoline_core::feature::Feature;
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use mandoline_core::key_hash::{KeyText, SliceKey};
use mandoline_core::load::Load;
use mandoline_core::origin::{EntryOrigin, Operator, WallTime};
use mandoline_core::pause_flags::{
    AtEnd, Flags, HOST_MAX_BYTES, METHOD_MAX_BYTES, METHODS_MAX, PATH_MAX_BYTES, PAUSES_MAX, Pause,
    PauseCounts, PauseId, PauseOrder, PausePhase, PauseReport, PauseScope, WHY_MAX_BYTES,
};
use mandoline_core::plan::{Edit, Move, Plan, Reason};
use mandoline_core::quarantine::{Crash, Quarantine};
use mandoline_core::report::{CheckedReport, HotKey, Report, Size};
use mandoline_core::reserved_slices::ReservedSlices;
use mandoline_core::session::TaskMessage;
use mandoline_core::slice::Slice;
use mandoline_core::slice_map::SliceMap;
use mandoline_core::sockets::SocketCount;
use mandoline_core::spec::BalanceBy;
use mandoline_core::spec::{
    Band, BandOf, Consistency, Home, JobSpec, MaxUnavailable, Metric, Pin, Ratio, ReplicaBounds,
    Spill,
};
use mandoline_core::state::{
    Churn, ClusterState, Job, MoveHistory, OperatorChange, PastMove, SpecVersion,
};
use mandoline_core::task::{PullKey, SecretDigest, SessionId, Task, TaskInfo, TaskPhase};
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::error::{WireError, decode};
use crate::flags::{self, encode_flags};
use crate::pb;
use crate::session::task_message;
use crate::task;
use crate::update::{Assembler, PART_MAX_BYTES, Update, encode_delta, encode_full, encode_unknown};

const NOW: Generation = Generation { incarnation: 1, number: 7 };

fn slice(first: u64, last: u64) -> Slice {
    Slice::new(SliceKey(first), SliceKey(last)).unwrap()
}

fn info(id: u64) -> TaskInfo {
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

fn member(id: u64) -> Arc<Task> {
    let lease = (id == 2).then(|| Duration::from_millis(2_500));
    Arc::new(Task { phase: TaskPhase::Draining, lease, ..Task::new(SessionId(id), info(id)) })
}

fn assigned(sessions: &[u64]) -> SliceAssignment {
    let replicas =
        sessions.iter().map(|id| Replica { session: SessionId(*id), since: NOW }).collect();
    SliceAssignment { replicas, load: Load::from_milli(12_345), token: NOW, transit: None }
}

/// The assignment of an exclusive job: one slice in a hand-off, one without an owner.
fn owned() -> Assignment {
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

fn assignment(slices: u64) -> Assignment {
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

fn delta() -> Delta {
    let tasks = vec![TaskChange::Set(member(3)), TaskChange::Gone(SessionId(1))];
    let slices = vec![(slice(0, 9), assigned(&[3])), (slice(10, 99), assigned(&[]))];
    let spill = Some(Ratio::percent(120));
    Delta { job: "kv".parse().unwrap(), from: NOW, to: NOW.next(), tasks, slices, spill }
}

fn step() -> Move {
    let from = Some(SessionId(1));
    let to = None;
    let [load, before, after] = [5, 9, 4].map(Load::from_milli);
    Move { slice: slice(1, 2), from, to, reason: Reason::Dereplicate, load, before, after }
}

/// A spec with a value in every field.
fn full_spec() -> JobSpec {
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
        balance_by: BalanceBy::Counts,
        brake: Ratio::percent(100),
        max_unavailable: MaxUnavailable::Share(Ratio::percent(10)),
        confine_after: 0,
        ..JobSpec::new("kv".parse().unwrap())
    }
}

/// A spec of an exclusive job.
fn exclusive() -> JobSpec {
    JobSpec {
        consistency: Consistency::Exclusive,
        max_unavailable: MaxUnavailable::Tasks(7),
        ..JobSpec::new("kv".parse().unwrap())
    }
}

fn commands() -> Vec<Command> {
    let job: mandoline_core::name::JobName = "kv".parse().unwrap();
    let session = SessionId(4);
    let edits = vec![
        Edit::Split { at: SliceKey(5), low: Load::from_milli(1) },
        Edit::Merge(slice(0, 9)),
        Edit::Move(step()),
    ];
    let imbalance = (Ratio::from_millionths(1_500_000), Ratio::from_millionths(1_000_000));
    let plan = Plan { base: NOW, edits, imbalance, total: Load::from_milli(77), patience: 0 };
    let loads = vec![Load::ZERO, Load::from_milli(u64::MAX)];
    vec![
        Command::FoundCluster { id: ClusterId(u128::MAX - 5), nodes: 3, incarnation: 7 },
        Command::MintNode,
        Command::ApplyJob { spec: JobSpec::new(job.clone()), if_version: Some(0) },
        Command::ApplyJob { spec: full_spec(), if_version: None },
        Command::ApplyJob { spec: exclusive(), if_version: None },
        Command::Register { job: job.clone(), info: info(1), stopped: Some(session) },
        Command::Drain { job: job.clone(), session },
        Command::Undrain { job: job.clone(), session },
        Command::ReleaseReserved { job: job.clone(), task: "t1".parse().unwrap(), session },
        Command::EndSession { job: job.clone(), session, reason: EndReason::Lost },
        Command::ApplyPlan { job: job.clone(), plan },
        Command::StoreLoads { job: job.clone(), base: NOW, loads },
        Command::HandOff {
            job: job.clone(),
            steps: [
                HandOffStep::AskConsent,
                HandOffStep::Divide { at: SliceKey(11) },
                HandOffStep::Release,
                HandOffStep::Acknowledged { by: session },
                HandOffStep::Lapsed,
                HandOffStep::Switch,
                HandOffStep::Abort,
            ]
            .map(|act| (HandOffId { began: NOW, first: SliceKey(9) }, act))
            .into(),
        },
        Command::EndHoldOff { incarnation: 8 },
        Command::Freeze { job: job.clone() },
        Command::Unfreeze { job: job.clone() },
        Command::Pin { job: job.clone(), slice: slice(5, 9), task: "t1".parse().unwrap() },
        Command::Unpin { job: job.clone(), slice: slice(5, 9) },
        Command::DeclareLost { job: job.clone(), sessions: vec![session, SessionId(9)] },
        Command::Quarantine {
            job: job.clone(),
            slices: vec![slice(5, 9), slice(20, 20)],
            task: "t1".parse().unwrap(),
            crashes: vec![crash()],
        },
        Command::EndQuarantine { job, slice: slice(5, 9) },
        Command::AddPause { order: order() },
        Command::EndPause { id: PauseId(7), over: Duration::from_millis(1_500) },
        Command::ClearPause { id: PauseId(7) },
        Command::EnableFeature { feature: Feature::Trial },
        Command::EditDocument { edit: edit(Some("routes: []")) },
        Command::EditDocument { edit: edit(None) },
        Command::DeleteJob { job: "kv".parse().unwrap(), force: true },
        Command::RemoveJob { job: "kv".parse().unwrap() },
        Command::NoteChange { what: "remove node n3".into() },
        Command::ApplyTogether {
            job: "kv".parse().unwrap(),
            base: NOW,
            version: 4,
            commands: vec![Command::MintNode, Command::Freeze { job: "kv".parse().unwrap() }],
        },
    ]
}

fn edit(text: Option<&str>) -> DocumentEdit {
    DocumentEdit {
        name: "apps/carts.yaml".parse().unwrap(),
        text: text.map(Into::into),
        if_version: Some(0),
        set_at_ms: 1_766_361_600_000,
        why: "first".into(),
    }
}

fn documents() -> DocumentStore {
    let store = DocumentStore { version: NOW, ..DocumentStore::default() };
    let (store, _) = store.edited(edit(Some("routes: []"))).unwrap();
    store.edited(DocumentEdit { if_version: None, ..edit(None) }).unwrap().0
}

/// An order with a value in every field.
fn order() -> PauseOrder {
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

fn flags() -> Flags {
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

fn socket_count() -> SocketCount {
    SocketCount { slice: slice(0, 9), task: SessionId(4), closes_on_move: true, count: 70 }
}

#[test]
fn flags_come_back() {
    check_round_trip(&flags(), pb::Flags::from(&flags()), Flags::try_from);
    assert_eq!(decode::<pb::Flags>(encode_flags(&flags()), "").unwrap(), (&flags()).into());
}

#[test]
fn as_many_pauses_as_there_may_be_fit_a_message_with_room_to_spare() {
    let long = |max: usize| "x".repeat(max);
    let mut order = order();
    order.scope.path = Some(format!("/{}", long(PATH_MAX_BYTES - 1)).into());
    order.scope.host = Some(long(HOST_MAX_BYTES).into());
    order.scope.job = Some(long(63).parse().unwrap());
    order.scope.methods = vec![long(METHOD_MAX_BYTES).into(); METHODS_MAX];
    order.why = long(WHY_MAX_BYTES).into();
    let pause = |id| {
        let id = PauseId(u64::MAX - id);
        (id, Pause { id, order: order.clone(), phase: PausePhase::Holding })
    };
    let flags = Flags { version: NOW, pauses: (0..PAUSES_MAX as u64).map(pause).collect() };
    let message = encode_flags(&flags);
    // gRPC accepts 4 MiB by default.
    assert!(message.len() < 3 << 20, "{}", message.len());
    assert_eq!(Flags::try_from(decode::<pb::Flags>(message, "").unwrap()), Ok(flags));
}

#[test]
fn flags_that_make_no_sense_are_refused_by_name() {
    type Corrupt = fn(&mut pb::Flags);
    let cases: [(Corrupt, &str); 9] = [
        (|m| m.version = None, "version: is missing"),
        (|m| m.pauses.swap(0, 1), "pauses: p3 is out of order"),
        (|m| m.pauses[0].id = 0, "pauses[0].id: is zero"),
        (|m| m.pauses[0].order = None, "pauses[0].order: is missing"),
        (
            |m| m.pauses[1].order.as_mut().unwrap().lasts_ms = 0,
            "pauses[1].order.pause: the pause lasts 0ns",
        ),
        (|m| m.pauses[1].order.as_mut().unwrap().at_end = 9, "pauses[1].order.at_end: is unknown"),
        (|m| m.pauses[1].order.as_mut().unwrap().scope = None, "pauses[1].order.scope: is missing"),
        (
            |m| m.pauses[1].order.as_mut().unwrap().scope = Some(pb::Scope::default()),
            "pauses[1].order.pause: the pause does not say which requests to hold",
        ),
        (
            |m| {
                let order = m.pauses[0].order.as_mut().unwrap();
                let slice = order.scope.as_mut().unwrap().slice.as_mut().unwrap();
                slice.first = 9;
                slice.last = 5;
            },
            "pauses[0].order.scope.",
        ),
    ];
    for (corrupt, message) in cases {
        let mut flags = pb::Flags::from(&flags());
        corrupt(&mut flags);
        let error = Flags::try_from(flags).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}

#[test]
fn what_proxies_say_comes_back() {
    let counts =
        [(2, 7), (9, 0)].map(|(id, n)| (PauseId(id), PauseCounts { in_flight: n, held: n + 1 }));
    let report = PauseReport { version: NOW, counts: counts.into() };
    let proxy = CallerId(5);
    let message = flags::pause_report_message(proxy, Some(&report));
    let mut odd = message.clone();
    odd.counts.swap(0, 1);
    assert_eq!(flags::pause_report(odd).unwrap_err().to_string(), "counts: p2 is out of order");
    check_round_trip(&(proxy, Some(report)), message, flags::pause_report);
    assert_eq!(flags::pause_report(flags::pause_report_message(proxy, None)), Ok((proxy, None)));
}

#[test]
fn a_disk_without_flags_opens_with_none_of_this_incarnation() {
    let mut message = pb::State::from(&state());
    message.flags = None;
    message.last_pause = 0;
    let state = ClusterState::try_from(message).unwrap();
    assert_eq!((state.flags.version.to_string(), state.flags.pauses.len()), ("2.0".into(), 0));
}

fn crash() -> Crash {
    let before = Duration::from_millis(1_500);
    let held = Duration::from_secs(3);
    Crash { session: SessionId(3), task: "t1".parse().unwrap(), before, held }
}

fn origin() -> EntryOrigin {
    EntryOrigin {
        at: WallTime::from_millis(1_798_000_000_123),
        by: Some(Operator::new("ann@laptop")),
    }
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

/// Checks that a message survives a round trip, and that a cut or a flipped bit leads to an error
/// at worst.
fn check_round_trip<M, T>(value: &T, message: M, parse: impl Fn(M) -> Result<T, WireError>)
where
    M: Message + Default + Clone,
    T: PartialEq + std::fmt::Debug,
{
    let bytes = message.encode_to_vec();
    let read = |bytes: &[u8]| decode::<M>(bytes, "test").and_then(&parse);
    assert_eq!(read(&bytes).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        // A cut between two fields may still be a message, but never the same one.
        assert_ne!(read(&bytes[..end]).as_ref(), Ok(value), "cut at {end}");
    }
    let mut prng = SplitMix64::seed_from_u64(bytes.len() as u64);
    for _ in 0..2_000 {
        let mut corrupted = bytes.clone();
        let at = prng.random_range(0..corrupted.len() as u64) as usize;
        corrupted[at] ^= 1 << prng.random_range(0..8_u64);
        drop(read(&corrupted));
    }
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
fn commands_come_back() {
    for command in commands() {
        check_round_trip(&command, pb::Command::from(&command), Command::try_from);
        for by in [None, origin().by] {
            let origin = Some(EntryOrigin { by, ..origin() });
            let entry = LogEntry { command: command.clone(), origin };
            let read = LogEntry::try_from(pb::Command::from(&entry));
            assert_eq!(read, Ok(entry));
        }
    }
}

#[test]
fn the_state_comes_back() {
    check_round_trip(&state(), pb::State::from(&state()), ClusterState::try_from);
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

#[test]
fn reports_come_back() {
    let slices = vec![(slice(0, 9), Load::from_milli(1_500)), (slice(10, u64::MAX), Load::ZERO)];
    let window = Duration::from_millis(5_000);
    let hot = [(3, 1_200), (9, 300)];
    let hot = hot.map(|(key, milli)| HotKey::new(SliceKey(key), Load::from_milli(milli)));
    let metrics = vec![Load::from_milli(7), Load::ZERO];
    let sizes = vec![
        Size { slice: slice(0, 4), metrics, move_cost: Some(0) },
        Size { slice: slice(5, 9), metrics: vec![], move_cost: None },
    ];
    let report = Report::new(SessionId(4), NOW, window, slices);
    let texts = vec![(SliceKey(9), KeyText::new(b"user-9"))];
    let sockets = vec![socket_count()];
    let misrouting = vec![[10, 0, 0, 7].into()];
    let report = Report { hot: hot.to_vec(), texts, sizes, sockets, misrouting, ..report };
    let message = pb::Report::from(&report);
    let checked = CheckedReport::try_from(report).unwrap();
    check_round_trip(&checked, message, |message| task::report(SessionId(4), message));
}

#[test]
fn a_spec_that_an_older_node_wrote_means_what_it_meant() {
    // The bytes of the first release: fields 1 to 8, all of them set.
    let old = "0a026b7610a08d0618d0860320012801\
               30e8073888274090\
               4e";
    let bytes: Vec<u8> = (0..old.len() / 2)
        .map(|at| u8::from_str_radix(&old[2 * at..2 * at + 2], 16).unwrap())
        .collect();
    let spec = decode::<pb::JobSpec>(bytes.as_slice(), "spec").and_then(JobSpec::try_from).unwrap();
    let expected = JobSpec {
        band: Band::Adaptive(Ratio::percent(10)),
        churn_budget: Ratio::percent(5),
        ..JobSpec::new("kv".parse().unwrap())
    };
    assert_eq!(spec, expected);
}

#[test]
fn an_older_node_takes_a_fixed_band_for_its_ratio() {
    let spec = JobSpec {
        band: Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Mean },
        ..JobSpec::new("kv".parse().unwrap())
    };
    let message = pb::JobSpec { band_of: 0, ..(&spec).into() };
    assert_eq!(JobSpec::try_from(message).unwrap().band, Band::Adaptive(Ratio::percent(2)));
}

#[test]
fn specs_that_make_no_sense_are_named() {
    type CorruptSpec = fn(&mut pb::JobSpec);
    let cases: [(CorruptSpec, &str); 9] = [
        (|m| m.band_of = 9, "band_of: is unknown to this version"),
        (|m| m.max_load_hint = None, "spec: band is 2.5% of hint: give max_load_hint"),
        (|m| m.homes[1].slice = None, "homes[1].slice: is missing"),
        (|m| m.homes.swap(0, 1), "spec: homes is 0000000000000014"),
        (|m| m.spill = Some(pb::Spill { cap: 1_000_000 }), "spec: spill.cap is 100%"),
        (|m| m.consistency = 9, "consistency: is unknown to this version"),
        (|m| m.consistency = 1, "spec: replicas is min 2, max 10000 in an exclusive job"),
        (|m| m.max_unavailable = Some(pb::Unavailable { of: None }), "max_unavailable.of: is miss"),
        (|m| m.lease_ms = Some(u64::MAX), "spec: lease is 18446744073709551.615s: give 2s"),
    ];
    for (corrupt, message) in cases {
        let mut spec = pb::JobSpec::from(&full_spec());
        corrupt(&mut spec);
        let error = JobSpec::try_from(spec).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}

#[test]
fn offers_come_back() {
    let part = |first, last, failed| CallerLoad {
        slice: slice(first, last),
        load: Load::from_milli(1_500),
        failed: Load::from_milli(failed),
    };
    let answer = |kind| Answer {
        key: SliceKey(7),
        task: SessionId(3),
        took: Duration::from_micros(9),
        kind,
    };
    let offer = CallerReport {
        caller: CallerId(u64::MAX),
        window: Duration::from_millis(5_000),
        slices: vec![part(0, 9, 0), part(10, u64::MAX, 1_500)],
        hot: vec![
            HotKey::group(SliceKey(7), Load::from_milli(5)),
            HotKey::new(SliceKey(7), Load::from_milli(9)),
        ],
        texts: vec![(SliceKey(7), KeyText::new(b"user-7"))],
        avoided: vec![SessionId(3), SessionId(8)],
        sockets: vec![socket_count()],
        lacks_outcomes: true,
        answers: CallerAnswers::new(
            [AnswerKind::Timed, AnswerKind::Untimed, AnswerKind::Failed].map(answer),
            70,
        ),
    };
    let job: mandoline_core::name::JobName = "kv".parse().unwrap();
    let message = task::caller_report_message(&job, &offer);
    let checked = CheckedCallerReport::try_from(offer).unwrap();
    check_round_trip(&(job, checked), message, task::caller_report);
}

#[test]
fn offers_that_make_no_sense_are_named() {
    let offer = |job: &str, load: f64, failed: f64, window_ms: u64| {
        let slices = vec![pb::SliceOffer { slice: Some(slice(0, 9).into()), load, failed }];
        let job = job.to_owned();
        let offer = pb::Offer { job, caller: 1, window_ms, slices, ..Default::default() };
        task::caller_report(offer).map_err(|error| error.to_string())
    };
    assert!(offer("kv", 2.0, 1.0, 1_000).is_ok());
    let cases = [
        (offer("a/b", 2.0, 1.0, 1_000), "the name \"a/b\" has '/'"),
        (offer("kv", f64::NAN, 1.0, 1_000), "slices[0].load: NaN is no load"),
        (offer("kv", 2.0, f64::INFINITY, 1_000), "slices[0].failed: inf is no load"),
        (offer("kv", 2.0, 3.0, 1_000), "failed than was offered"),
        (offer("kv", 2.0, 1.0, 0), "window is 0ns"),
    ];
    for (found, message) in cases {
        let error = found.unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

type Corrupt = fn(&mut pb::Assignment);

#[test]
fn fields_that_make_no_sense_are_named() {
    let good = pb::Assignment::from(&assignment(3));
    let corrupt = |corrupt: Corrupt| {
        let mut message = good.clone();
        corrupt(&mut message);
        Assignment::try_from(message).unwrap_err().to_string()
    };
    let cases: [(Corrupt, &str); 9] = [
        (|m| m.spill_cap = 900_000, "spill_cap: is 90%, but must be above 100%"),
        (|m| m.job = "a/b".into(), "job: the name \"a/b\" has '/'"),
        (|m| m.job = "x".repeat(64), "job: the name is 64 bytes long"),
        (|m| m.generation = None, "generation: is missing"),
        (|m| m.slices.clear(), "slices: the first slice does not begin at"),
        (
            |m| m.slices.swap(1, 2),
            "slices: the slice that begins at 0000010000000000 is out of order",
        ),
        (|m| m.tasks[1].session = 0, "tasks[1].session: is zero"),
        (|m| m.tasks.clear(), "names an unknown task"),
        (
            |m| m.tasks[0].info.as_mut().unwrap().address = "nowhere".into(),
            "tasks[0].info.address: \"nowhere\" is no address",
        ),
    ];
    for (change, message) in cases {
        let error = corrupt(change);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn loads_that_are_no_numbers_are_refused() {
    let report = |load: f64, window_ms: u64| {
        let slices = vec![pb::SliceLoad { slice: Some(slice(0, 9).into()), load }];
        let generation = Some(NOW.into());
        let report = pb::Report { generation, window_ms, slices, ..pb::Report::default() };
        task::report(SessionId(1), report)
    };
    assert!(report(1.5, 1_000).is_ok());
    for bad in [f64::NAN, f64::INFINITY, -1.0, 1e300] {
        let error = report(bad, 1_000).unwrap_err();
        assert_eq!(error.field, "slices[0].load", "{error}");
    }
    assert_eq!(report(1.0, 0).unwrap_err().field, "report");
}

#[test]
fn hot_keys_and_sizes_that_make_no_sense_are_named() {
    let report = |hot: &[(u64, f64)], metrics: Vec<f64>| {
        let slice: pb::Slice = slice(0, 9).into();
        let report = pb::Report {
            generation: Some(NOW.into()),
            window_ms: 1_000,
            slices: vec![pb::SliceLoad { slice: Some(slice), load: 5.0 }],
            hot: hot
                .iter()
                .map(|&(key, load)| pb::HotKey { key, load, ..Default::default() })
                .collect(),
            sizes: vec![pb::Size { slice: Some(slice), metrics, move_cost: None }],
            ..pb::Report::default()
        };
        task::report(SessionId(1), report).map_err(|error| error.to_string())
    };
    assert!(report(&[(1, 1.0), (9, 4.0)], vec![1.0]).is_ok());
    type Case<'a> = (&'a [(u64, f64)], Vec<f64>, &'a str);
    let cases: [Case<'_>; 6] = [
        (&[(1, f64::NAN)], vec![], "hot[0].load: NaN is no load"),
        (&[(1, 1.0), (2, 1e300)], vec![], "hot[1].load: "),
        (&[(2, 1.0), (1, 1.0)], vec![], "hot keys are out of order or come twice at"),
        (&[(10, 1.0)], vec![], "lies in none of its slices"),
        (&[], vec![-1.0], "sizes[0].metrics[0]: -1 is no load"),
        (&[], vec![1.0; 9], "has 9 metrics"),
    ];
    for (hot, metrics, message) in cases {
        let error = report(hot, metrics).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    let many: Vec<(u64, f64)> = (0..257).map(|_| (1, 1.0)).collect();
    assert!(report(&many, vec![]).unwrap_err().contains("names 257 hot keys"));
}

#[test]
fn a_full_assignment_travels_in_parts() {
    let large = assignment(40_000);
    let messages = encode_full(&large);
    assert!(
        messages.len() > 1 && messages.iter().all(|message| message.len() <= PART_MAX_BYTES + 16)
    );
    let mut assembler = Assembler::default();
    let (last, first) = messages.split_last().unwrap();
    for message in first {
        assert_eq!(assembler.take_bytes(message), Ok(None));
    }
    assert_eq!(assembler.take_bytes(last), Ok(Some(Update::Full(large))));
    // Deltas can follow.
    assert_eq!(assembler.take_bytes(&encode_delta(&delta())), Ok(Some(Update::Delta(delta()))));
    let job: mandoline_core::name::JobName = "kv".parse().unwrap();
    assert_eq!(assembler.take_bytes(&encode_unknown(&job)), Ok(Some(Update::Unknown(job))));
}

#[test]
fn a_delta_between_parts_is_refused() {
    let messages = encode_full(&assignment(40_000));
    let mut assembler = Assembler::default();
    assembler.take_bytes(&messages[0]).unwrap();
    assert_eq!(assembler.take_bytes(&encode_delta(&delta())).unwrap_err().field, "update");
}

#[test]
fn a_second_owner_is_refused() {
    let mut message = pb::Assignment::from(&owned());
    let assigned = message.slices[0].assigned.as_mut().unwrap();
    let second = pb::Replica { session: 2, ..assigned.replicas[0] };
    assigned.replicas.push(second);
    let error = Assignment::try_from(message).unwrap_err().to_string();
    assert_eq!(
        error,
        "slices[0].assigned.replicas: has 2 entries, but the slice can have only one owner"
    );
}

#[test]
fn earlier_versions_see_a_finishing_slice_as_preparing() {
    let id = HandOffId { began: NOW, first: SliceKey(0) };
    let from = Some(SessionId(1));
    let transit = Transit { id, from, to: SessionId(2), step: HandOffPhase::Finishing };
    let message = pb::Transit::from(&transit);
    assert_eq!(message.step(), pb::Step::Preparing);
    assert_eq!(Transit::try_from(message).unwrap(), transit);
}

#[test]
fn an_owners_answer_arrives_unless_it_has_too_many_cuts() {
    let id = HandOffId { began: NOW, first: SliceKey(0) };
    let send = |answer| task_message(SessionId(1), TaskMessage::Answer(id, answer).into());
    let divide = |cuts| OwnerAnswer::Divide(vec![SliceKey(7); cuts]);
    for answer in [OwnerAnswer::Clear, OwnerAnswer::Decline, divide(CUTS_MAX)] {
        assert_eq!(send(answer.clone()).unwrap(), TaskMessage::Answer(id, answer));
    }
    assert!(send(divide(CUTS_MAX + 1)).unwrap_err().to_string().contains("answer.cuts"));
}

#[test]
fn a_hand_off_that_does_not_fit_its_slice_is_refused() {
    let corrupted: [fn(&mut pb::Transit); 4] =
        [|t| t.to = 1, |t| t.to = 9, |t| t.from = 2, |t| t.step = 0];
    for corrupt in corrupted {
        let mut message = pb::Assignment::from(&owned());
        corrupt(message.slices[0].assigned.as_mut().unwrap().transit.as_mut().unwrap());
        Assignment::try_from(message).unwrap_err();
    }
}

/// protoc and buf first look a name up within its service, where a method of that name hides the
/// message. protox does not.
#[test]
fn no_method_hides_a_message_from_other_compilers() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("mandoline/v1");
    let mut services = 0;
    for file in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for service in text.split("\nservice ").skip(1) {
            services += 1;
            let body = service.split("\n}").next().unwrap();
            let rpcs: Vec<&str> =
                body.lines().filter_map(|line| line.trim().strip_prefix("rpc ")).collect();
            let methods: Vec<&str> =
                rpcs.iter().map(|rpc| rpc.split('(').next().unwrap()).collect();
            for rpc in &rpcs {
                let types = rpc.split('(').skip(1).map(|rest| rest.split(')').next().unwrap());
                for name in types.map(|name| name.trim_start_matches("stream ")) {
                    assert!(!methods.contains(&name), "write .mandoline.v1.{name} in: rpc {rpc}");
                }
            }
        }
    }
    assert!(services > 5, "{services}");
}

#[test]
#[ignore = "needs protoc"]
fn the_schema_compiles_with_protoc() {
    let root = env!("CARGO_MANIFEST_DIR");
    let files = std::fs::read_dir(format!("{root}/mandoline/v1")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let program = std::env::var_os("MANDOLINE_PROTOC").unwrap_or_else(|| "protoc".into());
    let mut command = std::process::Command::new(program);
    command.arg(format!("--proto_path={root}")).arg("--descriptor_set_out=/dev/null").args(files);
    let output = command.output().expect("protoc is in PATH, or MANDOLINE_PROTOC names it");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
