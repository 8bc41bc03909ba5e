//! The bytes on disk do not change by accident. `golden/` has each record as a hex file, and every
//! later version must read it.
//!
//! If one of these tests fails, the change needs a new format version, and a reader for the old
//! one. `MANDOLINE_BLESS=1` writes the missing files.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::log::command::{Command, LogEntry};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ClusterState, CommandReply};
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffStep};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::origin::{EntryOrigin, Operator};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{
    BalanceBy, Band, BandOf, Consistency, Home, JobSpec, Metric, Ratio, ReplicaBounds, Spill,
};
use mandoline_core::model::task::{SecretDigest, SessionId, TaskInfo};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::model::work_report::{LastReport, LossCause, Losses, StateAtRisk};
use mandoline_core::proxies::document_store::DocumentEdit;
use mandoline_proto::pb;
use prost::Message;

use super::kit::{apply, job};
use super::storage::{at, entry, identity, snapshot_meta};
use crate::raft::disk::DiskWrite;
use crate::raft::log::seal_entry;
use crate::raft::record::{self, RecordKind};
use crate::raft::state_machine;
use crate::raft::types::{Payload, RaftEntry, Vote};
use crate::raft::wire;

fn golden(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("golden").join(format!("{name}.hex"))
}

fn hex(bytes: &[u8]) -> String {
    let row = |row: &[u8]| row.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n";
    bytes.chunks(32).map(row).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

/// Compares with the file, and returns the content of the file.
fn same(name: &str, record: &[u8]) -> Vec<u8> {
    let path = golden(name);
    if !path.exists() && std::env::var_os("MANDOLINE_BLESS").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, hex(record)).unwrap();
    }
    let stored = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_eq!(stored, hex(record), "{name}: the format on disk has changed");
    unhex(&stored)
}

#[test]
fn log_records_are_written_and_read_as_ever() {
    for (index, name) in [(0, "entry-membership"), (1, "entry-blank"), (2, "entry-command")] {
        let stored = same(name, &seal_entry(&entry(index)));
        let wire: pb::RaftEntry = record::open_as(RecordKind::Entry, index, &stored).unwrap();
        assert_eq!(wire::entry(wire).unwrap(), entry(index), "{name}");
    }
    let vote = Vote::new_committed(3, 1);
    let stored = same("vote", &record::seal(RecordKind::Vote, 0, &wire::pb_vote(&vote)));
    assert_eq!(wire::vote(record::open_as(RecordKind::Vote, 0, &stored).unwrap()), vote);
    for (kind, name) in [(RecordKind::Committed, "committed"), (RecordKind::Purged, "purged")] {
        let stored = same(name, &record::seal(kind, 0, &wire::pb_log_id(&at(3, 1_000_000))));
        assert_eq!(wire::log_id(record::open_as(kind, 0, &stored).unwrap()), at(3, 1_000_000));
    }
    let stored =
        same("identity", &record::seal(RecordKind::Identity, 0, &wire::pb_identity(&identity())));
    assert_eq!(
        wire::identity(record::open_as(RecordKind::Identity, 0, &stored).unwrap()).unwrap(),
        identity()
    );
}

#[test]
fn the_last_report_of_a_session_is_written_and_read_as_ever() {
    let mut losses = Losses { age: Duration::from_secs(2), ..Losses::default() };
    losses.add_keys(&[SliceKey(7)]);
    losses.causes.insert(LossCause::Stop, 1);
    losses.problem = Some("refused".to_owned());
    let report = Arc::new(LastReport {
        task: "t".parse().unwrap(),
        session: SessionId(3),
        process: 9,
        is_gate: true,
        losses,
        at_risk: Some(StateAtRisk { keys: 5, slices: 0 }),
    });
    let command = Command::NoteLastReport { job: job("a"), report };
    let entry = RaftEntry { log_id: at(1, 2), payload: Payload::Normal(Arc::new(command.into())) };
    let stored = same("entry-last-report", &seal_entry(&entry));
    let wire: pb::RaftEntry = record::open_as(RecordKind::Entry, 2, &stored).unwrap();
    assert_eq!(wire::entry(wire).unwrap(), entry);
}

#[test]
fn what_an_operator_asked_by_hand_is_written_and_read_as_ever() {
    let task = |name: &str| name.parse().unwrap();
    let slice: Slice = "00..ff".parse().unwrap();
    let commands = [
        Command::ApplyJob { spec: custom_spec(), if_version: Some(1) },
        Command::Freeze { job: job("a") },
        Command::Unfreeze { job: job("a") },
        Command::Pin { job: job("a"), slice, task: task("t") },
        Command::Unpin { job: job("a"), slice },
    ];
    let mut records = Vec::new();
    for (index, command) in (2..).zip(&commands) {
        let entry = RaftEntry {
            log_id: at(1, index),
            payload: Payload::Normal(Arc::new(command.clone().into())),
        };
        let sealed = seal_entry(&entry);
        let wire: pb::RaftEntry = record::open_as(RecordKind::Entry, index, &sealed).unwrap();
        assert_eq!(wire::entry(wire).unwrap(), entry);
        records.extend_from_slice(&sealed);
    }
    same("entries-by-hand", &records);

    let mut state = ClusterState::default();
    let info = TaskInfo::new(task("t"), 1, "h:1".parse().unwrap());
    let register = Command::Register { job: job("a"), info, stopped: None };
    let [_, freeze, _, pin, _] = commands;
    for command in [
        apply("a"),
        Command::ApplyJob { spec: custom_spec(), if_version: None },
        register,
        freeze,
        pin,
    ] {
        state.apply(command).unwrap();
    }
    let stored = same("state-by-hand", &pb::State::from(&state).encode_to_vec());
    assert_eq!(
        ClusterState::try_from(pb::State::decode(stored.as_slice()).unwrap()).unwrap(),
        state
    );
}

/// A spec with a value in every field.
fn custom_spec() -> JobSpec {
    JobSpec {
        band: Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Hint },
        churn_budget: Ratio::percent(5),
        fill_rate: Ratio::percent(50),
        max_load_hint: Some(Load::from_milli(1_000_000)),
        reservation: Ratio::percent(10),
        replicas: ReplicaBounds { min: 2, max: ReplicaBounds::ALL },
        spread: Some("zone".to_owned()),
        homes: vec![Home { slice: Slice::of_group(b"tenant"), region: "eu".to_owned() }],
        metrics: vec![Metric { name: "memory".to_owned(), band: Ratio::percent(20) }],
        spill: Some(Spill { cap: Ratio::percent(115) }),
        ..JobSpec::new(job("a"))
    }
}

#[test]
fn snapshots_are_written_and_read_as_ever() {
    let mut state = ClusterState::default();
    state.apply(apply("a")).unwrap();
    check_snapshot(&state, "snapshot");
    state.apply(Command::EnableFeature { feature: Feature::Resume }).unwrap();
    check_snapshot(&state, "snapshot-2");
    state.apply(Command::EnableFeature { feature: Feature::Documents }).unwrap();
    for text in [Some("routes: []"), None] {
        let edit = DocumentEdit {
            name: "routes/a.yaml".parse().unwrap(),
            text: text.map(Into::into),
            if_version: None,
            set_at_ms: 1_797_976_354_351,
            why: "why".into(),
        };
        state.apply(Command::EditDocument { edit }).unwrap();
    }
    check_snapshot(&state, "snapshot-documents");
    state.apply(Command::EnableFeature { feature: Feature::Origins }).unwrap();
    record_changes(&mut state);
    check_snapshot(&state, "snapshot-origins");
    state.apply(Command::EnableFeature { feature: Feature::ReturnSlices }).unwrap();
    let spec = JobSpec { return_slices: true, ..JobSpec::new(job("c")) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    check_snapshot(&state, "snapshot-return-slices");
    for feature in [Feature::CancelledMoves, Feature::SpillExemptions] {
        state.apply(Command::EnableFeature { feature }).unwrap();
    }
    let spec =
        JobSpec { spill: Some(Spill { cap: Ratio::percent(115) }), ..JobSpec::new(job("a")) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    state
        .apply(Command::Pin { job: job("a"), slice: Slice::FULL, task: "t".parse().unwrap() })
        .unwrap();
    check_snapshot(&state, "snapshot-no-spill");
    let mut info = TaskInfo::new("gate".parse().unwrap(), 1, "gate:1".parse().unwrap());
    info.abilities.has_private_key_texts = true;
    state.apply(Command::Register { job: job("c"), info, stopped: None }).unwrap();
    check_snapshot(&state, "snapshot-key-texts");
    state.apply(Command::EnableFeature { feature: Feature::Consent }).unwrap();
    divide_a_moving_slice(&mut state);
    check_snapshot(&state, "snapshot-consent");
    state.apply(Command::EnableFeature { feature: Feature::LocalDisks }).unwrap();
    let spec = JobSpec { local_disks: Some(3), ..JobSpec::new(job("e")) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    check_snapshot(&state, "snapshot-local-disks");
    state.apply(Command::EnableFeature { feature: Feature::BalanceBy }).unwrap();
    let spec = JobSpec { balance_by: BalanceBy::Counts, ..JobSpec::new(job("f")) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    check_snapshot(&state, "snapshot-balance-by");
    state.apply(Command::EnableFeature { feature: Feature::Reload }).unwrap();
    pass_to_a_sibling(&mut state);
    check_snapshot(&state, "snapshot-reload");
    state.apply(Command::EnableFeature { feature: Feature::ResumeWithin }).unwrap();
    let mut spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(job("h")) };
    spec.resume_within = Some(Duration::from_secs(30));
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    check_snapshot(&state, "snapshot-resume-within");
    state.apply(Command::EnableFeature { feature: Feature::JobStore }).unwrap();
    state.apply(Command::ApplyJob { spec: JobSpec::new(job("i")), if_version: None }).unwrap();
    state
        .apply(Command::SetStore { job: job("h"), id: Some("4f2a".to_owned()), database: None })
        .unwrap();
    check_snapshot(&state, "snapshot-job-store");
    let database = DatabaseIdentity { system: Some(7 << 60), oid: 5, timeline: Some(2) };
    state.apply(Command::RecordDatabase { job: job("h"), database }).unwrap();
    check_snapshot(&state, "snapshot-job-database");
}

/// Gives a task two sessions, and moves a slice from one to the other.
fn pass_to_a_sibling(state: &mut ClusterState) {
    let mut from = None;
    for reload in 0..2 {
        let mut info = TaskInfo::new("gate".parse().unwrap(), reload, "gate:1".parse().unwrap());
        info.secret_digest = Some(SecretDigest(7));
        info.abilities.reload = reload;
        if reload == 0 {
            // The stored file has this label, which means the same as none.
            info.labels.insert("mandoline-reload".into(), "0".into());
        }
        state.apply(Command::Register { job: job("f"), info, stopped: None }).unwrap();
        let to = Some(SessionId(state.last_session));
        let mut plan = move_all(state.jobs[&job("f")].assignment.generation, from, to);
        if let [Edit::Move(pass)] = &mut plan.edits[..] {
            pass.reason = Reason::Reload;
        }
        let origin = Some(EntryOrigin { at: WallTime::from_millis(1_798_000_000_000), by: None });
        let command = Command::ApplyPlan { job: job("f"), plan };
        state.apply(LogEntry { command, origin }).unwrap();
        from = to;
    }
}

/// Makes a job with two pieces of a slice that wait for their owner's consent.
fn divide_a_moving_slice(state: &mut ClusterState) {
    let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(job("d")) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let mut from = None;
    for name in ["old", "new"] {
        let mut info =
            TaskInfo::new(name.parse().unwrap(), 1, format!("{name}:1").parse().unwrap());
        info.abilities.finish_within = Some(Duration::from_secs(300));
        state.apply(Command::Register { job: job("d"), info, stopped: None }).unwrap();
        let to = Some(SessionId(state.last_session));
        let plan = move_all(state.jobs[&job("d")].assignment.generation, from, to);
        state.apply(Command::ApplyPlan { job: job("d"), plan }).unwrap();
        from = to;
    }
    let id = HandOffId { began: state.jobs[&job("d")].assignment.generation, first: SliceKey::MIN };
    for step in [HandOffStep::AskConsent, HandOffStep::Divide { at: SliceKey(7) }] {
        state.apply(Command::HandOff { job: job("d"), steps: vec![(id, step)] }).unwrap();
    }
}

/// Makes each kind of record: specs, a session, a change, a move, and a deleted job.
fn record_changes(state: &mut ClusterState) {
    let spec = |name| JobSpec { confine_after: 5, ..JobSpec::new(job(name)) };
    let info = TaskInfo::new("t".parse().unwrap(), 1, "h:1".parse().unwrap());
    let mut apply = |command: Command| {
        let by = Some(Operator::new("ann@laptop"));
        let origin = Some(EntryOrigin { at: WallTime::from_millis(1_798_000_000_000), by });
        state.apply(LogEntry { command, origin }).unwrap().reply
    };
    apply(Command::ApplyJob { spec: spec("a"), if_version: None });
    apply(Command::ApplyJob { spec: spec("b"), if_version: None });
    apply(Command::DeleteJob { job: job("b"), force: false });
    let CommandReply::Session(session) =
        apply(Command::Register { job: job("a"), info, stopped: None })
    else {
        unreachable!()
    };
    let plan = move_all(Generation { incarnation: 1, number: 2 }, None, Some(session));
    apply(Command::ApplyPlan { job: job("a"), plan });
}

fn move_all(base: Generation, from: Option<SessionId>, to: Option<SessionId>) -> Plan {
    let none = Load::ZERO;
    let even = Ratio::percent(100);
    let slice = Slice::FULL;
    let reason = Reason::First;
    let step = Edit::Move(Move { slice, from, to, reason, load: none, before: none, after: none });
    Plan { base, edits: vec![step], imbalance: (even, even), total: none, patience: 0 }
}

fn check_snapshot(state: &ClusterState, name: &str) {
    let bytes = Bytes::from(pb::State::from(state).encode_to_vec());
    let head = state_machine::snapshot_header(snapshot_meta(), &bytes);
    let DiskWrite::Snapshot { head: sealed, parts } = state_machine::snapshot_write(&head, &bytes)
    else {
        unreachable!()
    };
    let stored = same(&format!("{name}-head"), &sealed);
    let read = wire::head(record::open_as(RecordKind::SnapshotHead, 0, &stored).unwrap()).unwrap();
    assert_eq!(read, head);
    let stored = same(&format!("{name}-part"), &parts[0]);
    let part = record::open(RecordKind::SnapshotPart, 0, &stored).unwrap();
    state_machine::check_received_snapshot(&read, part).unwrap();
    let decoded = ClusterState::try_from(pb::State::decode(part).unwrap()).unwrap();
    assert_eq!(decoded, *state);
}
