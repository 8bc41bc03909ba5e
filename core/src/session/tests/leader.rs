//! The leader's end, with a log that applies commands at once.

use std::time::Duration;

use super::{info, kv};
use crate::leader::machine::LeaderEvent;
use crate::log::command::{ClusterId, Command, EndReason};
use crate::log::state::ClusterState;
use crate::model::abilities::{Abilities, PeerTransport, TaskState};
use crate::model::node_id::NodeId;
use crate::model::spec::{Consistency, JobSpec};
use crate::model::task::{SecretDigest, SessionId, TaskInfo};
use crate::session::*;

const SECRET: Option<SecretDigest> = Some(SecretDigest(9));

/// Returns a cluster with a job, in which process 5 has session 1.
fn cluster(consistency: Consistency) -> ClusterState {
    let mut state = ClusterState::default();
    let spec = JobSpec { consistency, ..JobSpec::new(kv()) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let info = TaskInfo { secret_digest: SECRET, ..info(5) };
    state.apply(Command::Register { job: kv(), info, stopped: None }).unwrap();
    state
}

fn register(incarnation: u64, stopped: Option<u64>) -> OpeningRequest {
    let info = Box::new(info(incarnation));
    OpeningRequest::Register { info, stopped: stopped.map(SessionId), has_two_clusters: false }
}

const fn attach(session: u64, incarnation: u64) -> OpeningRequest {
    OpeningRequest::Attach { session: SessionId(session), incarnation }
}

fn admission(request: OpeningRequest, shown: Option<SecretDigest>) -> Admission {
    let opening = Opening { job: kv(), known: None, home_cluster: None, request };
    Admission::new(opening, shown, None, Some(NodeId(2)))
}

/// Returns the name of an enum's variant.
fn name(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").split(['(', ' ']).next().unwrap().to_owned()
}

/// Runs an admission to its end, and returns its steps.
fn admit(state: &mut ClusterState, mut admission: Admission) -> String {
    let mut steps = Vec::new();
    let last = loop {
        match admission.next_step(state) {
            AdmissionStep::Tell(event) => steps.push(name(&event)),
            AdmissionStep::CheckAddress(_) => {}
            AdmissionStep::ConfirmLeadership => steps.push("confirm".to_owned()),
            AdmissionStep::Register { info, stopped } => {
                steps.push(
                    stopped.map_or_else(|| "register".to_owned(), |old| format!("replace {old}")),
                );
                let applied = state.apply(Command::Register { job: kv(), info: *info, stopped });
                admission.registered(applied.map(|applied| applied.reply));
            }
            AdmissionStep::Attach(session, _) => break session.id().to_string(),
            AdmissionStep::Refuse(refusal) => break name(&refusal.code),
        }
    };
    steps.push(last);
    steps.join(", ")
}

fn attached(state: &ClusterState) -> AttachedSession {
    match admission(attach(1, 5), SECRET).next_step(state) {
        AdmissionStep::Attach(session, _) => session,
        step => panic!("{step:?}"),
    }
}

fn actions(call: impl FnOnce(&mut Vec<AttachedAction>)) -> String {
    let mut out = Vec::new();
    call(&mut out);
    let names = out.iter().map(|action| match action {
        AttachedAction::Reply(message @ LeaderMessage::Drained { .. }) => format!("{message:?}"),
        AttachedAction::Reply(message) => name(message),
        AttachedAction::Tell(event) => name(event),
        action => name(action),
    });
    names.collect::<Vec<_>>().join(", ")
}

#[test]
fn only_the_process_itself_speaks_for_its_session() {
    let two_clusters =
        OpeningRequest::Register { info: Box::new(info(6)), stopped: None, has_two_clusters: true };
    for (request, shown, expected) in [
        (attach(1, 5), SECRET, "s1"),
        (attach(1, 5), None, "Invalid"),
        (attach(1, 6), SECRET, "confirm, NoSuchSession"),
        (attach(2, 5), SECRET, "confirm, NoSuchSession"),
        (register(5, Some(1)), SECRET, "AddressClaimed, replace s1, s2"),
        (register(6, Some(1)), None, "AddressClaimed, Invalid"),
        (register(6, Some(2)), None, "AddressClaimed, confirm, register, NameContested, NameTaken"),
        (two_clusters, None, "Invalid"),
    ] {
        let steps = admit(&mut cluster(Consistency::Exclusive), admission(request.clone(), shown));
        assert_eq!(steps, expected, "{request:?} with {shown:?}");
    }
}

#[test]
fn a_new_task_needs_the_store_of_the_others() {
    let stored =
        |id: &str| TaskState::Stored { transport: PeerTransport::Plain, store: id.to_owned() };
    let task = |number: u64, store: Option<&str>| TaskInfo {
        name: format!("task-{number}").parse().unwrap(),
        address: format!("10.0.0.{number}:80").parse().unwrap(),
        abilities: Abilities {
            state: store.map_or(TaskState::Unmanaged, stored),
            ..Abilities::default()
        },
        ..info(number)
    };
    for (new, stopped, expected) in [
        (task(7, Some("a")), None, "AddressClaimed, register, s3"),
        (task(7, Some("b")), None, "Invalid"),
        (task(7, None), None, "Invalid"),
        // The task from before the store has state to hand over, so it may resume.
        (
            TaskInfo { secret_digest: SECRET, ..info(5) },
            Some(SessionId(1)),
            "AddressClaimed, replace s1, s3",
        ),
    ] {
        let mut state = cluster(Consistency::Exclusive);
        let info = task(6, Some("a"));
        state.apply(Command::Register { job: kv(), info, stopped: None }).unwrap();
        let request =
            OpeningRequest::Register { info: Box::new(new), stopped, has_two_clusters: false };
        assert_eq!(admit(&mut state, admission(request.clone(), SECRET)), expected, "{request:?}");
    }
}

#[test]
fn a_task_with_the_only_copy_joins_only_its_own_cluster_or_a_restored_one() {
    let founded = |incarnation| {
        let mut state = ClusterState::default();
        state.apply(Command::FoundCluster { id: ClusterId(7), nodes: 1, incarnation }).unwrap();
        let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) };
        state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
        state
    };
    for (name, state, home_cluster, joins) in [
        ("its own", founded(20), Some(20), true),
        ("a newer one", founded(30), Some(20), false),
        ("an older one", founded(10), Some(20), false),
        ("one without the job", ClusterState::default(), Some(20), false),
        ("a restored one", founded(20).restored(ClusterId(8), 30), Some(20), true),
        ("the same backup again", founded(10).restored(ClusterId(8), 30), Some(20), true),
        ("one that was restored before", founded(5).restored(ClusterId(8), 10), Some(20), false),
        ("a task without state", founded(30), None, true),
        ("a job from before the founding", founded(30), Some(1), true),
    ] {
        let [attached, registered] = [attach(1, 5), register(5, Some(1))].map(|request| {
            let opening = Opening { job: kv(), known: None, home_cluster, request };
            admit(&mut state.clone(), Admission::new(opening, SECRET, None, None))
        });
        if joins {
            assert_eq!(attached, "confirm, NoSuchSession", "{name}");
            assert!(registered.contains("register, s"), "{name}: {registered}");
        } else {
            assert_eq!([attached, registered], ["confirm, Invalid"; 2], "{name}");
        }
    }
}

#[test]
fn a_node_that_lags_finds_the_session_once_it_is_confirmed() {
    let mut admission = admission(attach(1, 5), SECRET);
    assert_eq!(name(&admission.next_step(&ClusterState::default())), "ConfirmLeadership");
    assert_eq!(admit(&mut cluster(Consistency::Exclusive), admission), "s1");
}

#[test]
fn only_an_owners_heartbeat_waits_for_the_leader() {
    for (consistency, expected) in
        [(Consistency::Affinity, "Heartbeat, Grant"), (Consistency::Exclusive, "RenewalRequested")]
    {
        let state = cluster(consistency);
        let session = attached(&state);
        assert_eq!(
            actions(|out| session.receive(&state, TaskMessage::Heartbeat(1), out)),
            expected
        );
    }
}

#[test]
fn a_task_with_a_local_disk_drains_only_after_an_operator_has_said_so() {
    let mut state = cluster(Consistency::Exclusive);
    let session = attached(&state);
    let stop = |state: &ClusterState| {
        actions(|out| session.receive(state, TaskMessage::Drain { hurry: false }, out))
    };
    assert_eq!(stop(&state), "Drain");
    let spec = JobSpec { local_disks: Some(1), ..state.jobs[&kv()].spec.clone() };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    assert!(stop(&state).starts_with("Drained"));
    state.apply(Command::Drain { job: kv(), session: session.id() }).unwrap();
    assert_eq!(stop(&state), "Drain");
}

#[test]
fn a_task_learns_of_new_settings_of_its_drain_and_of_its_end() {
    let mut state = cluster(Consistency::Affinity);
    let mut session = attached(&state);
    assert_eq!(actions(|out| session.begin(&state, out)), "Attached, Connected");

    let spec = JobSpec { heartbeat: Duration::from_secs(2), ..JobSpec::new(kv()) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    assert_eq!(actions(|out| session.refresh(&state, out)), "Attached");
    assert_eq!(actions(|out| session.refresh(&state, out)), "");

    state.apply(Command::Drain { job: kv(), session: session.id() }).unwrap();
    let again = actions(|out| attached(&state).begin(&state, out));
    assert_eq!(again, "Attached, Connected, Drained { alone: false }");

    assert_eq!(actions(|out| session.end_if_over(&state, out)), "");
    let reason = EndReason::Lost;
    state.apply(Command::EndSession { job: kv(), session: session.id(), reason }).unwrap();
    assert_eq!(actions(|out| session.end_if_over(&state, out)), "Refused, End");
}

#[test]
fn a_broken_relay_says_nothing_about_its_task() {
    let relayed = attached(&cluster(Consistency::Affinity));
    assert!(matches!(relayed.ended(true), LeaderEvent::RelayLost { .. }));
    assert!(matches!(relayed.ended(false), LeaderEvent::Disconnected { .. }));
}
