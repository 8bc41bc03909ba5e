//! A slicelet with a leader over real sockets. Tests what the task keeps when its connection breaks
//! or the leader misbehaves.

mod fake_leader;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline::slicelet::{Claim, NotReady, SessionProblem, Shutdown, Slicelet, StartError, State};
use mandoline_core::log::command::Command;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::report::Size;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_tests::wait::{TEST_TIMEOUT, next_poll};
use tokio::time::timeout;

use self::fake_leader::{FakeLeader, kv, quick};

type CallbackLog = Arc<Mutex<Vec<String>>>;

fn task(assigners: &[&FakeLeader]) -> mandoline::slicelet::Builder {
    Slicelet::builder("kv", "t", "127.0.0.1:9000")
        .assigners(assigners.iter().map(|leader| leader.address.clone()))
}

/// Returns a task whose callbacks record their calls.
fn recording_task(assigners: &[&FakeLeader]) -> (Slicelet, CallbackLog) {
    let callbacks = CallbackLog::default();
    let note = |what: &'static str| {
        let callbacks = Arc::clone(&callbacks);
        move |slices: &[Slice]| {
            let slices: Vec<String> = slices.iter().map(Slice::to_string).collect();
            callbacks.lock().unwrap().push(format!("{what} {}", slices.join(" ")));
        }
    };
    let builder = task(assigners).on_added(note("added")).on_removed(note("removed"));
    (builder.start().unwrap(), callbacks)
}

async fn ready(slicelet: &Slicelet) -> SessionId {
    let ready = timeout(TEST_TIMEOUT, slicelet.ready()).await;
    ready.unwrap_or_else(|_| panic!("never ready: {:?}", slicelet.state())).unwrap();
    let State::Attached { session, .. } = slicelet.state() else { panic!("just attached") };
    session
}

/// Polls until the task is in this state, for states without a notification.
async fn until_task(slicelet: &Slicelet, what: &str, condition: impl Fn(&Slicelet) -> bool) {
    let wait = async {
        while !condition(slicelet) {
            next_poll().await;
        }
    };
    timeout(TEST_TIMEOUT, wait).await.unwrap_or_else(|_| panic!("never {what}: {slicelet:?}"));
}

/// Waits for the task's session, gives it all keys, and waits until the task owns them.
async fn give_everything(leader: &FakeLeader, slicelet: &Slicelet) -> SessionId {
    let session = ready(slicelet).await;
    leader.give(Slice::FULL, session);
    until_task(slicelet, "given everything", |task| task.owns(b"x")).await;
    session
}

fn is_alone(slicelet: &Slicelet) -> bool {
    matches!(slicelet.state(), State::Alone { .. })
}

fn half() -> (Slice, Slice) {
    Slice::FULL.split_at(SliceKey(1 << 63)).unwrap()
}

/// Registers another task, without a process.
fn other(leader: &FakeLeader) -> SessionId {
    let info = TaskInfo::new("other".parse().unwrap(), 7, "127.0.0.1:9001".parse().unwrap());
    leader.apply(Command::Register { job: kv(), info, stopped: None }).unwrap();
    *leader.sessions().last().unwrap()
}

#[tokio::test]
async fn a_task_registers_and_learns_what_it_owns() {
    let leader = FakeLeader::start().await;
    let (slicelet, callbacks) = recording_task(&[&leader]);
    let session = ready(&slicelet).await;
    assert!(!slicelet.owns(b"x"));
    leader.give(Slice::FULL, session);
    until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
    assert_eq!(slicelet.generation(), leader.generation());
    assert_eq!(slicelet.claim(b"x"), Claim::Mine);

    let (low, high) = half();
    let other = other(&leader);
    leader.give(high, other);
    until_task(&slicelet, "left with half", |task| !task.owns_at(SliceKey::MAX)).await;
    assert!(slicelet.owns_at(SliceKey::MIN));
    let Claim::Elsewhere(owner) = slicelet.claim_at(SliceKey::MAX, 1.0).unwrap() else {
        panic!("the upper half is the other's")
    };
    assert_eq!(owner.address.unwrap().as_str(), "127.0.0.1:9001");
    assert_eq!(owner.generation, leader.generation());
    until_task(&slicelet, "told", |_| callbacks.lock().unwrap().len() == 2).await;
    let calls = callbacks.lock().unwrap().clone();
    assert_eq!(calls, [format!("added {}", Slice::FULL), format!("removed {high}")]);
    assert_ne!(low, high);
}

#[tokio::test]
async fn load_is_reported_by_slice_and_nonsense_is_refused() {
    let leader = FakeLeader::start().await;
    let slicelet = task(&[&leader]).start().unwrap();
    let session = ready(&slicelet).await;
    let (low, high) = half();
    leader.give(low, session);
    leader.give(high, session);
    until_task(&slicelet, "given both", |task| task.owned() == 2).await;
    let installed = slicelet.generation();
    for bad in [f64::NAN, f64::INFINITY, -1.0, 1e7] {
        assert!(slicelet.count_at(SliceKey::MIN, bad).is_err());
        assert!(slicelet.claim_at(SliceKey::MIN, bad).is_err());
    }
    // The first report window that began under this assignment.
    leader
        .wait_for("a report of this generation", |message| match message {
            TaskMessage::Report(report) => {
                (report.generation.map(Into::into) == Some(installed)).then_some(())
            }
            _ => None,
        })
        .await;
    leader.clear_received();
    slicelet.count_at(SliceKey::MAX, 500.0).unwrap();
    let (window, loads) = leader
        .wait_for("the load", |message| match message {
            TaskMessage::Report(report) if report.slices.iter().any(|slice| slice.load > 0.0) => {
                let loads: Vec<f64> = report.slices.iter().map(|slice| slice.load).collect();
                Some((report.window_ms, loads))
            }
            _ => None,
        })
        .await;
    assert_eq!(loads.len(), 2);
    assert_eq!(loads[0], 0.0);
    let units = loads[1] * window as f64 / 1_000.0;
    assert!((490.0..510.0).contains(&units), "{units} of 500 units in {window} ms");
}

#[tokio::test]
async fn hot_keys_and_what_the_meter_says_are_reported() {
    let leader = FakeLeader::start().await;
    let meter = |slices: &[Slice]| {
        let size = |slice: &Slice| {
            let slice = *slice;
            let metrics = vec![Load::from_milli(2_500)];
            Size { slice, metrics, move_cost: Some(1 << 30) }
        };
        slices.iter().map(size).collect()
    };
    let slicelet = task(&[&leader]).meter(meter).start().unwrap();
    give_everything(&leader, &slicelet).await;
    for n in 0..500_u64 {
        assert_eq!(slicelet.claim(b"hot"), Claim::Mine);
        assert_eq!(slicelet.claim(&n.to_be_bytes()), Claim::Mine);
    }
    let hot = |message: &TaskMessage| match message {
        TaskMessage::Report(report) if !report.hot.is_empty() => Some(report.clone()),
        _ => None,
    };
    let report = leader.wait_for("a report with a hot key", hot).await;
    let [hot] = report.hot.as_slice() else { panic!("one key is hot: {:?}", report.hot) };
    assert_eq!(hot.key, SliceKey::of(b"hot").0);
    let all: f64 = report.slices.iter().map(|slice| slice.load).sum();
    assert!((all * 0.4..all * 0.6).contains(&hot.load), "{} of {all}", hot.load);
    let size = &report.sizes[0];
    assert_eq!((size.metrics.as_slice(), size.move_cost), ([2.5].as_slice(), Some(1 << 30)));
}

#[tokio::test]
async fn a_cut_connection_costs_no_session() {
    let leader = FakeLeader::start().await;
    let (slicelet, callbacks) = recording_task(&[&leader]);
    let session = give_everything(&leader, &slicelet).await;
    leader.clear_received();
    leader.cut();
    let attach = leader
        .wait_for("the session again", |message| match message {
            TaskMessage::Attach(attach) => Some(attach.clone()),
            TaskMessage::Register(_) => panic!("registered anew"),
            _ => None,
        })
        .await;
    assert_eq!(attach.session, session.0);
    assert_eq!(attach.known.map(Into::into), Some(leader.generation()));
    assert_eq!(ready(&slicelet).await, session);
    assert!(slicelet.owns(b"x"));
    assert_eq!(callbacks.lock().unwrap().len(), 1, "nothing came and nothing went");
}

#[tokio::test]
async fn whoever_does_not_lead_points_at_who_does() {
    let leader = FakeLeader::start().await;
    let follower = FakeLeader::start().await;
    follower.point_at(&leader.address);
    let slicelet = task(&[&follower]).start().unwrap();
    ready(&slicelet).await;
    let State::Attached { leader: attached, .. } = slicelet.state() else { panic!("ready") };
    assert_eq!(attached.as_str(), leader.address);
}

#[tokio::test]
async fn with_every_assigner_gone_a_task_goes_on_and_says_so() {
    let leader = FakeLeader::start().await;
    let (slicelet, callbacks) = recording_task(&[&leader]);
    let session = give_everything(&leader, &slicelet).await;
    leader.stop();
    let gone = |task: &Slicelet| {
        matches!(task.state(), State::Alone { why: SessionProblem::Unreachable { .. }, .. })
    };
    until_task(&slicelet, "alone", gone).await;
    assert!(slicelet.owns(b"x"));
    assert_eq!(slicelet.claim(b"x"), Claim::Mine);
    leader.restart().await;
    assert_eq!(ready(&slicelet).await, session);
    assert_eq!(callbacks.lock().unwrap().len(), 1, "nothing came and nothing went");
}

#[tokio::test]
async fn a_task_without_a_leader_hears_from_others_what_is_its_own() {
    let leader = FakeLeader::start().await;
    let follower = FakeLeader::start().await;
    follower.point_at("");
    let (slicelet, callbacks) = recording_task(&[&leader, &follower]);
    let session = ready(&slicelet).await;
    leader.stop();
    until_task(&slicelet, "alone", is_alone).await;
    // The follower has the leader's last decision, but the task has not.
    leader.give(Slice::FULL, session);
    follower.learn(&leader);
    until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
    assert!(is_alone(&slicelet), "{slicelet:?}");
    assert_eq!(slicelet.generation(), leader.generation());
    leader.restart().await;
    assert_eq!(ready(&slicelet).await, session);
    assert_eq!(callbacks.lock().unwrap().len(), 1, "it came once");
    let left = timeout(TEST_TIMEOUT, async {
        while follower.watchers() > 0 {
            next_poll().await;
        }
    });
    left.await.expect("whoever is in touch listens to nobody else");
}

#[tokio::test]
async fn what_has_one_owner_is_taken_from_the_leader_alone() {
    let leader = FakeLeader::start_empty().await;
    let follower = FakeLeader::start_empty().await;
    follower.point_at("");
    let consistency = Consistency::Exclusive;
    let lease = Duration::from_secs(2);
    let spec = JobSpec { consistency, lease, ..quick() };
    leader.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let slicelet = task(&[&leader, &follower]).start().unwrap();
    let session = ready(&slicelet).await;
    let (low, high) = half();
    leader.give(low, session);
    until_task(&slicelet, "given one half", |task| task.owned() == 1).await;
    leader.stop();
    until_task(&slicelet, "alone", is_alone).await;
    leader.give(high, session);
    follower.learn(&leader);
    let stopped = |message: &TaskMessage| matches!(message, TaskMessage::Register(new) if new.stopped == session.0);
    until_task(&slicelet, "out of its lease", |task| {
        assert!(task.owned() <= 1 && follower.watchers() == 0, "{task:?}");
        follower.has_received(stopped)
    })
    .await;
}

#[tokio::test]
async fn a_session_that_ended_while_away_begins_anew_with_nothing() {
    let leader = FakeLeader::start().await;
    let (slicelet, callbacks) = recording_task(&[&leader]);
    let session = give_everything(&leader, &slicelet).await;
    leader.stop();
    leader.end(session);
    assert!(slicelet.owns(b"x"), "nobody has told it");
    leader.restart().await;
    until_task(&slicelet, "without slices", |task| !task.owns(b"x")).await;
    let anew = ready(&slicelet).await;
    assert_ne!(anew, session);
    leader.give(Slice::FULL, anew);
    until_task(&slicelet, "given everything again", |task| task.owns(b"x")).await;
    let all = Slice::FULL;
    let calls = callbacks.lock().unwrap().clone();
    assert_eq!(calls, [format!("added {all}"), format!("removed {all}"), format!("added {all}")]);
}

#[tokio::test]
async fn a_cluster_that_begins_anew_is_believed() {
    let old = FakeLeader::start().await;
    let (slicelet, callbacks) = recording_task(&[&old]);
    let session = ready(&slicelet).await;
    let (low, high) = half();
    old.give(low, session);
    old.give(high, session);
    until_task(&slicelet, "given both", |task| task.owned() == 2).await;
    let known = slicelet.generation();
    old.begin_anew();
    assert_eq!(other(&old), session, "sessions are counted anew");
    old.cut();
    let anew = |task: &Slicelet| task.owned() == 0 && task.generation() < known;
    until_task(&slicelet, "in the new cluster", anew).await;
    let anew = ready(&slicelet).await;
    assert_ne!(anew, session);
    old.give(Slice::FULL, anew);
    until_task(&slicelet, "given everything", |task| task.owned() == 1).await;
    let last = callbacks.lock().unwrap().last().cloned();
    assert_eq!(last, Some(format!("added {}", Slice::FULL)));
}

#[tokio::test]
async fn a_leader_that_grants_nothing_is_left_for_another() {
    let mute = FakeLeader::start().await;
    let other = FakeLeader::start_empty().await;
    let slicelet = task(&[&mute, &other]).start().unwrap();
    let session = ready(&slicelet).await;
    other.learn(&mute);
    mute.mute(true);
    let there = |task: &Slicelet| matches!(task.state(), State::Attached { leader, .. } if leader.as_str() == other.address);
    until_task(&slicelet, "attached elsewhere", there).await;
    assert_eq!(ready(&slicelet).await, session);
}

#[tokio::test]
async fn a_gap_in_what_is_told_is_filled() {
    let leader = FakeLeader::start().await;
    let slicelet = task(&[&leader]).start().unwrap();
    let session = ready(&slicelet).await;
    leader.lose_updates(1);
    let (low, high) = half();
    leader.give(low, session);
    leader.give(high, session);
    leader
        .wait_for("a call for everything", |message| {
            matches!(message, TaskMessage::Resync(_)).then_some(())
        })
        .await;
    until_task(&slicelet, "given both", |task| task.owned() == 2).await;
}

#[tokio::test]
async fn an_assignment_of_another_job_is_not_believed() {
    let leader = FakeLeader::start().await;
    let (slicelet, _callbacks) = recording_task(&[&leader]);
    let session = ready(&slicelet).await;
    // This assignment is newer than the job's own, and gives everything to this session.
    let generation = Generation { number: 1 << 40, ..leader.generation() };
    let mut impostor = Assignment::new("impostor".parse().unwrap(), generation);
    let info = TaskInfo::new("kv-0".parse().unwrap(), 7, "127.0.0.1:9000".parse().unwrap());
    impostor.tasks.insert(session, Arc::new(Task::new(session, info)));
    let replicas = Replicas::One(Replica { session, since: generation });
    impostor.slices = SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
    leader.inject_assignment(impostor);
    until_task(&slicelet, "told of another job", |_| leader.has_sent_injected()).await;
    // The leader's next message follows on the same stream.
    let (low, _) = half();
    leader.give(low, session);
    until_task(&slicelet, "given half", |task| task.owns_at(SliceKey::MIN)).await;
    assert!(!slicelet.owns_at(SliceKey::MAX));
    assert_eq!(slicelet.generation(), leader.generation());
}

#[tokio::test]
async fn a_drained_task_leaves_with_nothing_left() {
    let leader = FakeLeader::start().await;
    let slicelet = Arc::new(task(&[&leader]).start().unwrap());
    let session = ready(&slicelet).await;
    let other = other(&leader);
    leader.give(Slice::FULL, session);
    until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
    let leaving = Arc::clone(&slicelet);
    let shutdown = tokio::spawn(async move { leaving.shutdown().await });
    leader
        .wait_for("a drain", |message| matches!(message, TaskMessage::Drain(_)).then_some(()))
        .await;
    assert!(slicelet.owns(b"x"), "it serves until its slices have moved");
    // A broken connection changes nothing.
    leader.cut();
    leader
        .wait_for("the session again", |message| {
            matches!(message, TaskMessage::Attach(_)).then_some(())
        })
        .await;
    leader.give(Slice::FULL, other);
    let outcome = timeout(TEST_TIMEOUT, shutdown).await.expect("the shutdown ends");
    assert_eq!(outcome.unwrap(), Shutdown::Drained);
    leader
        .wait_for("a goodbye", |message| matches!(message, TaskMessage::Leave(_)).then_some(()))
        .await;
    assert_eq!((leader.sessions(), slicelet.state()), (vec![other], State::Stopped));
    assert_eq!(slicelet.ready().await, Err(NotReady::Stopped));
}

#[tokio::test]
async fn a_task_whose_slices_nobody_takes_leaves_after_its_grace() {
    let leader = FakeLeader::start().await;
    let slicelet = task(&[&leader]).grace(Duration::from_millis(300)).start().unwrap();
    give_everything(&leader, &slicelet).await;
    let outcome = timeout(TEST_TIMEOUT, slicelet.shutdown()).await.expect("it ends");
    assert_eq!(outcome, Shutdown::GraceOver { slices: 1 });
    assert!(!slicelet.owns(b"x"));
    assert_eq!(leader.sessions(), []);
}

#[tokio::test]
async fn a_callback_that_blocks_does_not_hold_a_shutdown() {
    let leader = FakeLeader::start().await;
    // Each callback blocks until the end of the test.
    for blocks_on_added in [true, false] {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Mutex::new(held);
        let (entered, mut is_entered) = tokio::sync::mpsc::channel(1);
        let block = move |_: &[Slice]| {
            entered.blocking_send(()).unwrap();
            held.lock().unwrap().recv().unwrap_err();
        };
        let builder = task(&[&leader]).grace(Duration::from_millis(100));
        let builder =
            if blocks_on_added { builder.on_added(block) } else { builder.on_removed(block) };
        let slicelet = builder.start().unwrap();
        let session = ready(&slicelet).await;
        leader.give(Slice::FULL, session);
        if blocks_on_added {
            timeout(TEST_TIMEOUT, is_entered.recv()).await.expect("it is called");
        } else {
            until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
        }
        let outcome = timeout(TEST_TIMEOUT, slicelet.shutdown()).await;
        let expected =
            if blocks_on_added { Shutdown::Drained } else { Shutdown::GraceOver { slices: 1 } };
        assert_eq!(outcome.expect("the shutdown ends"), expected);
        // The blocked callback ends in the background, and with it the session.
        drop(release);
        leader
            .wait_for("a goodbye", |message| matches!(message, TaskMessage::Leave(_)).then_some(()))
            .await;
        leader.clear_received();
        until_task(&slicelet, "stopped", |task| task.state() == State::Stopped).await;
    }
}

#[tokio::test]
async fn the_last_task_has_its_grace_period_for_its_last_callback() {
    let leader = FakeLeader::start().await;
    leader.have_no_other_task();
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = Mutex::new(held);
    let (entered, mut is_entered) = tokio::sync::mpsc::channel(1);
    let store = move |_: &[Slice]| {
        entered.blocking_send(()).unwrap();
        held.lock().unwrap().recv().unwrap_err();
    };
    let slicelet = task(&[&leader]).grace(TEST_TIMEOUT * 10).on_removed(store).start().unwrap();
    leader.give(Slice::FULL, ready(&slicelet).await);
    until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
    let mut shutdown = tokio::spawn(async move { slicelet.shutdown().await });
    timeout(TEST_TIMEOUT, is_entered.recv()).await.expect("it is called");
    tokio::time::pause();
    timeout(Duration::from_secs(10), &mut shutdown).await.expect_err("it waits for the callback");
    tokio::time::resume();
    drop(release);
    let outcome = timeout(TEST_TIMEOUT, shutdown).await.expect("the shutdown ends");
    assert_eq!(outcome.unwrap(), Shutdown::GraceOver { slices: 1 });
}

#[tokio::test]
async fn a_task_that_never_found_a_leader_leaves_at_once() {
    let leader = FakeLeader::start().await;
    leader.stop();
    let slicelet = task(&[&leader]).grace(TEST_TIMEOUT * 10).start().unwrap();
    let outcome = timeout(TEST_TIMEOUT, slicelet.shutdown()).await.expect("it does not wait");
    assert_eq!(outcome, Shutdown::Drained);
}

#[tokio::test]
async fn a_dropped_slicelet_ends_its_session() {
    let leader = FakeLeader::start().await;
    let slicelet = task(&[&leader]).start().unwrap();
    ready(&slicelet).await;
    drop(slicelet);
    leader
        .wait_for("a goodbye", |message| matches!(message, TaskMessage::Leave(_)).then_some(()))
        .await;
}

#[tokio::test]
async fn a_name_or_address_that_is_taken_is_said_and_asked_for_again() {
    let leader = FakeLeader::start().await;
    let first = task(&[&leader]).start().unwrap();
    let session = ready(&first).await;
    let second = task(&[&leader]).start().unwrap();
    let refused = timeout(TEST_TIMEOUT, second.ready()).await.expect("an answer");
    assert!(matches!(refused, Err(NotReady::Refused(SessionProblem::NameTaken(_)))), "{refused:?}");
    let third =
        Slicelet::builder("kv", "t3", "127.0.0.1:9000").assigners([&leader.address]).start();
    let third = third.unwrap();
    let refused = timeout(TEST_TIMEOUT, third.ready()).await.expect("an answer");
    assert!(
        matches!(refused, Err(NotReady::Refused(SessionProblem::AddressTaken(_)))),
        "{refused:?}"
    );
    drop(third);
    first.shutdown().await;
    // The second task asks again every second.
    let attached = |task: &Slicelet| matches!(task.state(), State::Attached { .. });
    until_task(&second, "registered", attached).await;
    assert_ne!(ready(&second).await, session);
}

#[tokio::test]
async fn a_job_that_nobody_has_made_yet_is_waited_for() {
    let leader = FakeLeader::start_empty().await;
    let slicelet = task(&[&leader]).start().unwrap();
    let waits = |task: &Slicelet| {
        matches!(task.state(), State::Alone { why: SessionProblem::NoSuchJob(_), .. })
    };
    until_task(&slicelet, "told that there is no job", waits).await;
    leader.apply(Command::ApplyJob { spec: quick(), if_version: None }).unwrap();
    ready(&slicelet).await;
}

#[tokio::test]
async fn a_task_whose_runtime_hangs_does_not_pass_for_alive() {
    let leader = FakeLeader::start().await;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let slicelet = task(&[&leader]).probe(runtime.handle().clone()).start().unwrap();
    let session = ready(&slicelet).await;
    leader
        .wait_for("a heartbeat", |message| {
            matches!(message, TaskMessage::Heartbeat(_)).then_some(())
        })
        .await;
    let (release, held) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move { held.recv() });
    let hangs =
        |task: &Slicelet| matches!(task.state(), State::Alone { why: SessionProblem::Hung, .. });
    until_task(&slicelet, "known to hang", hangs).await;
    leader.clear_received();
    drop(release);
    until_task(&slicelet, "back", |task| matches!(task.state(), State::Attached { .. })).await;
    leader
        .wait_for("a heartbeat", |message| {
            matches!(message, TaskMessage::Heartbeat(_)).then_some(())
        })
        .await;
    assert_eq!(ready(&slicelet).await, session);
    runtime.shutdown_background();
}

#[tokio::test]
async fn peers_watch_what_a_task_knows() {
    let leader = FakeLeader::start().await;
    let slicelet = task(&[&leader]).watch_address("127.0.0.1:0").start().unwrap();
    let session = give_everything(&leader, &slicelet).await;
    let address = slicelet.watch_address().unwrap();
    let task = Arc::clone(&slicelet.assignment().tasks[&session]);
    assert_eq!(task.info.watch.as_ref(), Some(address));
    leader.stop();
    let request = mandoline_proto::pb::WatchRequest { job: "kv".into(), ..Default::default() };
    let mut client = mandoline_proto::pb::assignments_client::AssignmentsClient::connect(format!(
        "http://{address}"
    ))
    .await
    .unwrap();
    let mut updates = client.watch(request).await.unwrap().into_inner();
    let update = timeout(TEST_TIMEOUT, updates.message()).await.expect("an update");
    let mut assembler = mandoline_proto::update::Assembler::default();
    let known = assembler.take(update.unwrap().unwrap()).unwrap();
    let expected = slicelet.assignment();
    assert_eq!(known, Some(mandoline_proto::update::Update::Full(expected.as_ref().clone())));
}

#[test]
fn what_cannot_start_says_why() {
    let builder = || Slicelet::builder("kv", "t", "h:1").assigners(["h:2"]);
    let error = |start: Result<Slicelet, StartError>| start.unwrap_err();
    assert!(matches!(error(Slicelet::builder("k/v", "t", "h:1").start()), StartError::Job(..)));
    let nameless = Slicelet::builder("kv", "", "h:1").assigners(["h:2"]).start();
    assert!(matches!(error(nameless), StartError::Task(..)));
    let nowhere = Slicelet::builder("kv", "t", "h").assigners(["h:2"]).start();
    assert!(matches!(error(nowhere), StartError::Address { .. }));
    assert!(matches!(error(builder().assigners(["h"]).start()), StartError::Address { .. }));
    assert!(matches!(error(Slicelet::builder("kv", "t", "h:1").start()), StartError::NoAssigners));
    assert!(matches!(error(builder().capacity(f64::NAN).start()), StartError::Capacity(_)));
    assert!(matches!(error(builder().label(&"k".repeat(200), "").start()), StartError::Info(_)));
    assert!(matches!(error(builder().watch_address("nowhere").start()), StartError::Watch(..)));
}
