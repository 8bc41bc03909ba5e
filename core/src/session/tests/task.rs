//! The task's end, with the assigners `a:1` and `b:1`, and a heartbeat of a second.

use std::sync::Arc;
use std::time::Duration;

use super::{address, info, kv};
use crate::model::abilities::{Abilities, PeerTransport, TaskState};
use crate::model::assignment::Assignment;
use crate::model::delta::Delta;
use crate::model::generation::Generation;
use crate::model::node_id::NodeId;
use crate::model::task::{Address, SessionId, Task, TaskInfo};
use crate::model::time::Time;
use crate::owner::lease::{LeaseAction, Margin};
use crate::session::*;

const LEASE: Option<Duration> = Some(Duration::from_secs(5));

struct Scene {
    session: TaskSession,
    now: Time,
    /// The assigner of each stream so far.
    streams: Vec<Address>,
    /// The cluster that the newest stream has named.
    home_cluster: Option<u64>,
}

impl Scene {
    /// Starts a process. It has opened stream 1, to `a:1`.
    fn start(cached: Option<Arc<Assignment>>) -> Self {
        Self::start_as(info(5), cached)
    }

    fn start_as(info: TaskInfo, cached: Option<Arc<Assignment>>) -> Self {
        let has_only_copy = info.abilities.state.is_only_copy();
        let session = TaskSession::new(TaskSessionConfig {
            job: kv(),
            info,
            assigners: vec![address("a:1"), address("b:1")],
            cached,
            after_lapse: AfterSession::Retain,
            has_only_copy,
            margin: Margin::STANDARD,
        });
        let mut scene = Self { session, now: Time::ZERO, streams: Vec::new(), home_cluster: None };
        assert_eq!(scene.wait(0), "open 1 to a:1: register");
        scene
    }

    /// Starts a process that has session 1 on stream 1, with generation 3.
    fn attached(lease: Option<Duration>) -> Self {
        Self::attached_with(lease, Abilities::default())
    }

    fn attached_with(lease: Option<Duration>, abilities: Abilities) -> Self {
        let mut scene = Self::start_as(TaskInfo { abilities, ..info(5) }, None);
        scene.receive(1, attached(1, lease));
        scene.happen(1, StreamEvent::Full(assignment(3)));
        scene.receive(1, grant(1));
        scene
    }

    /// Lets the time pass, and returns the actions of all ticks.
    fn wait(&mut self, millis: u64) -> String {
        let end = self.now + Duration::from_millis(millis);
        let mut out = Vec::new();
        while self.session.deadline() <= end {
            self.now = self.now.max(self.session.deadline());
            self.session.tick(self.now, &mut out);
            assert!(self.session.deadline() > self.now, "the shell would spin");
        }
        self.now = end;
        self.describe(out)
    }

    fn handle(&mut self, event: SessionEvent) -> String {
        let mut out = Vec::new();
        self.session.handle(self.now, event, &mut out);
        self.describe(out)
    }

    fn happen(&mut self, stream: u64, event: StreamEvent) -> String {
        let assigner = self.streams[stream as usize - 1].clone();
        self.handle(SessionEvent::Stream(StreamId(stream), assigner, event))
    }

    fn receive(&mut self, stream: u64, message: LeaderMessage) -> String {
        self.happen(stream, StreamEvent::Message(message))
    }

    fn cut(&mut self, stream: u64) -> String {
        self.happen(stream, StreamEvent::Broke("reset".to_owned()))
    }

    fn drain(&mut self, hurry: bool) -> String {
        self.handle(SessionEvent::Drain { hurry, has_slices: true })
    }

    fn describe(&mut self, actions: Vec<SessionAction>) -> String {
        let lines = actions.into_iter().filter_map(|action| {
            Some(match action {
                SessionAction::Open(new) => {
                    self.streams.push(new.attempt.assigners[0].clone());
                    self.home_cluster = new.opening.home_cluster;
                    describe_stream(&new)
                }
                SessionAction::Send(message) => format!("{message:?}"),
                SessionAction::Close(StreamId(stream)) => format!("close {stream}"),
                SessionAction::Attached(_, settings) => format!("attached {}", settings.session),
                SessionAction::Detached(why) => {
                    let name = format!("{why:?}");
                    name.split(['(', ' ']).next()?.to_owned()
                }
                SessionAction::Recovered(..) => "recovered".to_owned(),
                SessionAction::StandIn => "stand in".to_owned(),
                SessionAction::WatchOthers => "watch others".to_owned(),
                SessionAction::BeginLease(session) => format!("lease {session}"),
                SessionAction::Install(session, next) => {
                    format!("install {} for {}", next.generation.number, session?)
                }
                SessionAction::Lease(LeaseAction::Extend(until)) => format!("serve until {until}"),
                SessionAction::DropSlices(_, after) => format!("{after:?} slices"),
                _ => return None,
            })
        });
        lines.collect::<Vec<_>>().join("; ")
    }
}

fn describe_stream(new: &NewStream) -> String {
    let NewStream { stream: StreamId(stream), attempt, opening, .. } = new;
    let request = match opening.request {
        OpeningRequest::Register { stopped: None, .. } => "register".to_owned(),
        OpeningRequest::Register { stopped: Some(old), .. } => format!("register after {old}"),
        OpeningRequest::Attach { session, .. } => format!("attach {session}"),
    };
    let known = opening.known.map(|known| format!(" with {}", known.number)).unwrap_or_default();
    let relay = if attempt.unreached_leader.is_some() { ", by relay" } else { "" };
    format!("open {stream} to {}: {request}{known}{relay}", attempt.assigners[0])
}

fn number(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

/// Returns an assignment in which session 7 has the name and the address of the task.
fn assignment(generation: u64) -> Arc<Assignment> {
    let mut assignment = Assignment::new(kv(), number(generation));
    assignment.tasks.insert(SessionId(7), Arc::new(Task::new(SessionId(7), info(4))));
    Arc::new(assignment)
}

fn settings(session: u64, lease: Option<Duration>) -> SessionSettings {
    SessionSettings {
        session: SessionId(session),
        heartbeat: FIRST_HEARTBEAT,
        report_every: FIRST_REPORT_EVERY,
        lease,
        leader: Some(NodeId(1)),
        relay: None,
        waits_for_state: lease.is_some(),
    }
}

fn attached(session: u64, lease: Option<Duration>) -> LeaderMessage {
    LeaderMessage::Attached(settings(session, lease))
}

fn grant(request: u64) -> LeaderMessage {
    LeaderMessage::Grant { request, generation: Some(number(3)) }
}

fn refused(code: RefusalCode) -> LeaderMessage {
    LeaderMessage::Refused(Refusal { code, message: String::new() })
}

fn keyed() -> Abilities {
    Abilities { state: TaskState::Carried(PeerTransport::Plain), ..Abilities::default() }
}

#[test]
fn a_task_follows_a_redirect_and_serves_after_its_first_grant() {
    let mut scene = Scene::start(None);
    let redirect = LeaderMessage::Redirect(Some((NodeId(3), address("c:1"))));
    assert_eq!(scene.receive(1, redirect), "close 1; open 2 to c:1: register");
    assert_eq!(scene.receive(2, attached(1, LEASE)), "attached s1; lease s1; Heartbeat(1)");
    assert_eq!(scene.receive(2, grant(1)), "", "the task lacks that generation");
    assert_eq!(scene.happen(2, StreamEvent::Full(assignment(3))), "serve until 4.950s");
}

#[test]
fn a_broken_connection_keeps_the_session_and_repeats_the_drain() {
    let mut scene = Scene::attached(LEASE);
    assert_eq!(scene.drain(false), "Drain { hurry: false }");
    assert_eq!(scene.cut(1), "close 1; Unreachable; open 2 to a:1: attach s1 with 3");
    assert_eq!(scene.drain(true), "");
    let again = "attached s1; Drain { hurry: true }; Heartbeat(2)";
    assert_eq!(scene.receive(2, attached(1, LEASE)), again);
    scene.receive(1, LeaderMessage::Drained { alone: false });
    assert_eq!(scene.session.drain_stage(), DrainStage::Asked { hurry: true }, "1 is closed");
    scene.receive(2, LeaderMessage::Drained { alone: true });
    assert_eq!(scene.session.drain_stage(), DrainStage::NoTaker);
}

#[test]
fn a_silent_leader_is_reached_by_a_relay_and_then_directly_again() {
    let mut scene = Scene::attached(LEASE);
    let detour = "Heartbeat(2); Heartbeat(3); open 2 to b:1: attach s1 with 3, by relay";
    assert_eq!(scene.wait(2_000), detour);
    let relayed = SessionSettings { relay: Some(NodeId(2)), ..settings(1, LEASE) };
    let switch = "close 1; attached s1; Heartbeat(4)";
    assert_eq!(scene.receive(2, LeaderMessage::Attached(relayed)), switch);
    for request in 4..8 {
        scene.receive(2, grant(request));
        assert_eq!(scene.wait(1_000), format!("Heartbeat({})", request + 1));
    }
    scene.receive(2, grant(8));
    assert_eq!(scene.wait(1_000), "Heartbeat(9); open 3 to a:1: attach s1 with 3");
    let ended = refused(RefusalCode::NoSuchSession);
    assert_eq!(scene.receive(3, ended), "close 3", "only the connection can end the session");
}

#[test]
fn an_expired_lease_ends_the_session_before_a_late_answer_counts() {
    let mut scene = Scene::attached(LEASE);
    scene.cut(1);
    scene.now = Time::from_millis(4_950);
    let lapse = "close 2; Retain slices; Lapsed; open 3 to a:1: register after s1";
    assert_eq!(scene.receive(2, attached(1, LEASE)), lapse);
    assert_eq!(scene.receive(3, attached(2, LEASE)), "attached s2; lease s2; Heartbeat(2)");
}

#[test]
fn a_lease_that_a_check_has_found_expired_is_over() {
    let mut scene = Scene::attached(LEASE);
    let lapse = "close 1; Retain slices; Lapsed; open 2 to a:1: register after s1";
    assert_eq!(scene.handle(SessionEvent::LeaseFoundExpired), lapse);
    assert_eq!(scene.session.holder().session(), None);
}

#[test]
fn an_ended_session_gives_way_to_a_new_one_unless_the_task_drains() {
    let ended = || refused(RefusalCode::NoSuchSession);
    let mut scene = Scene::attached(LEASE);
    let again = "close 1; Release slices; Ended; open 2 to a:1: register";
    assert_eq!(scene.receive(1, ended()), again);

    let mut scene = Scene::attached(LEASE);
    scene.drain(false);
    assert_eq!(scene.receive(1, ended()), "close 1; Release slices; Ended");
    assert_eq!(scene.wait(60_000), "", "a new session would get slices");
    assert_eq!(scene.session.drain_stage(), DrainStage::Done);
}

#[test]
fn a_drain_outlasts_the_lease_only_if_that_can_save_state() {
    for abilities in [Abilities::default(), Abilities { is_gate: true, ..keyed() }] {
        let mut scene = Scene::attached_with(LEASE, abilities);
        scene.drain(false);
        assert_eq!(
            scene.handle(SessionEvent::LeaseFoundExpired),
            "close 1; Release slices; Lapsed"
        );
        assert_eq!(scene.session.drain_stage(), DrainStage::Done);
    }

    for is_asked_before in [true, false] {
        let mut scene = Scene::attached_with(LEASE, keyed());
        if is_asked_before {
            scene.drain(false);
        }
        let lapse = "close 1; Retain slices; Lapsed; open 2 to a:1: register after s1";
        assert_eq!(scene.handle(SessionEvent::LeaseFoundExpired), lapse);
        assert_eq!(scene.handle(SessionEvent::Drain { hurry: true, has_slices: false }), "");
        let resumed = "attached s2; lease s2; Drain { hurry: true }; Heartbeat(2)";
        assert_eq!(scene.receive(2, attached(2, LEASE)), resumed);
    }
}

#[test]
fn a_task_without_slices_and_without_a_leader_stops_at_once() {
    let mut registering = Scene::start(None);
    let mut standing_in = Scene::start(Some(assignment(3)));
    standing_in.cut(1);
    standing_in.cut(2);
    let mut cut_off = Scene::attached(LEASE);
    cut_off.cut(1);
    for (scene, expected) in [
        (&mut registering, "close 1"),
        (&mut standing_in, "Release slices"),
        (&mut cut_off, "close 2; Release slices"),
    ] {
        assert_eq!(scene.handle(SessionEvent::Drain { hurry: false, has_slices: false }), expected);
        assert_eq!(scene.session.drain_stage(), DrainStage::Done);
        assert_eq!(scene.wait(60_000), "", "a session would get slices");
    }
}

#[test]
fn only_an_affinity_job_takes_assignments_from_others() {
    for (lease, watches, installs) in [(None, true, "install 4 for s1"), (LEASE, false, "")] {
        let mut scene = Scene::attached(lease);
        assert_eq!(scene.cut(1).contains("watch others"), watches);
        assert_eq!(scene.handle(SessionEvent::AssignedByOthers(assignment(4))), installs);
        assert_eq!(scene.session.known().generation, number(if watches { 4 } else { 3 }));
        assert_eq!(scene.handle(SessionEvent::AssignedByOthers(assignment(2))), "");
    }
}

#[test]
fn a_delta_that_does_not_fit_asks_for_the_full_assignment() {
    let mut scene = Scene::attached(None);
    let delta =
        |from, to| StreamEvent::Delta(Arc::new(Delta::between(&assignment(from), &assignment(to))));
    assert_eq!(scene.happen(1, delta(3, 4)), "install 4 for s1");
    assert_eq!(scene.happen(1, delta(5, 6)), "Resync");
}

#[test]
fn a_hung_application_neither_sends_heartbeats_nor_attaches() {
    let mut scene = Scene::attached(None);
    scene.session.set_hung(true);
    assert_eq!(scene.wait(5_000), "Hung");
    scene.session.set_hung(false);
    assert_eq!(scene.wait(1_000), "recovered; Heartbeat(1)");
    scene.session.set_hung(true);
    assert_eq!(scene.cut(1), "close 1; watch others; Unreachable; Hung");
    assert_eq!(scene.wait(5_000), "");
    scene.session.set_hung(false);
    assert_eq!(scene.wait(1_000), "open 2 to a:1: attach s1 with 3");
}

#[test]
fn a_restarted_process_stands_in_for_its_predecessor_until_it_is_registered() {
    let mut scene = Scene::start(Some(assignment(3)));
    assert_eq!(scene.cut(1), "close 1; Unreachable; open 2 to b:1: register");
    let stands_in = "close 2; Unreachable; stand in; install 3 for s7; watch others";
    assert_eq!(scene.cut(2), stands_in);
    assert_eq!(scene.wait(200), "open 3 to a:1: register", "3 may be from another cluster");
    assert_eq!(scene.receive(3, attached(1, None)), "attached s1");
    assert_eq!(scene.happen(3, StreamEvent::Full(assignment(1))), "install 1 for s1");
}

#[test]
fn a_refused_task_or_one_at_another_address_stands_in_for_nobody() {
    let mut scene = Scene::start(Some(assignment(3)));
    assert_eq!(scene.receive(1, refused(RefusalCode::NameTaken)), "close 1; NameTaken");

    let mut moved = Assignment::clone(&assignment(3));
    Arc::make_mut(moved.tasks.get_mut(&SessionId(7)).unwrap()).info.address = address("h:2");
    let mut scene = Scene::start(Some(Arc::new(moved)));
    scene.cut(1);
    assert_eq!(scene.cut(2), "close 2; Unreachable");
}

#[test]
fn only_an_owner_with_the_only_copy_names_its_cluster() {
    let stored = TaskState::Stored { transport: PeerTransport::Plain, store: "a".to_owned() };
    for (lease, abilities, expected) in [
        (LEASE, keyed(), Some(1)),
        (LEASE, Abilities { state: stored, ..keyed() }, None),
        (LEASE, Abilities::default(), None),
        (None, keyed(), None),
    ] {
        let mut scene = Scene::attached_with(lease, abilities.clone());
        scene.cut(1);
        assert_eq!(scene.home_cluster, expected, "{lease:?} {abilities:?}");
    }
}

#[test]
fn a_task_names_its_cluster_until_it_releases_its_state() {
    let mut scene = Scene::attached_with(LEASE, keyed());
    scene.cut(1);
    assert_eq!(scene.receive(2, refused(RefusalCode::Invalid)), "close 2; Refused");
    let lapse = scene.wait(10_000);
    assert!(lapse.contains("Retain slices") && lapse.contains("register after s1"), "{lapse}");
    assert_eq!(scene.home_cluster, Some(1));

    let mut scene = Scene::attached_with(LEASE, keyed());
    scene.cut(1);
    let end = scene.receive(2, refused(RefusalCode::NoSuchSession));
    assert!(end.contains("Release slices") && end.contains("register"), "{end}");
    assert_eq!(scene.home_cluster, None);
}
