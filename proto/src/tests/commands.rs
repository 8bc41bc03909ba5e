//! The commands of the log.

use std::time::Duration;

use mandoline_core::balance::plan::{Edit, Plan};
use mandoline_core::log::command::{ClusterId, Command, EndReason, LogEntry};
use mandoline_core::log::feature::Feature;
use mandoline_core::model::hand_off::{HandOffId, HandOffStep};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::origin::EntryOrigin;
use mandoline_core::model::spec::{Consistency, JobSpec, MaxUnavailable, Ratio};
use mandoline_core::model::task::SessionId;
use mandoline_core::proxies::pause_flags::PauseId;

use crate::pb;
use crate::tests::check_round_trip;
use crate::tests::fixtures::{
    NOW, crash, database, edit, full_spec, info, order, origin, slice, step,
};

/// A spec of an exclusive job.
fn exclusive() -> JobSpec {
    JobSpec {
        consistency: Consistency::Exclusive,
        max_unavailable: MaxUnavailable::Tasks(7),
        ..JobSpec::new("kv".parse().unwrap())
    }
}

fn commands() -> Vec<Command> {
    let job: mandoline_core::model::name::JobName = "kv".parse().unwrap();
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
        Command::SetStore {
            job: job.clone(),
            id: Some("4f2a".to_owned()),
            database: Some(database()),
        },
        Command::RecordDatabase { job: job.clone(), database: database() },
        Command::SetStore { job: job.clone(), id: None, database: None },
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
