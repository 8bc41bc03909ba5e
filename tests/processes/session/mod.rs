//! Task sessions with real nodes over real sockets. The first tests send single messages, the later
//! ones use slicelets.

mod cluster;
mod scripted_task;
mod load_reports;
mod slow_tasks;

use std::time::Duration;

use self::cluster::{InProcessCluster, default_heartbeat, kv, quick};
use self::scripted_task::{ScriptedTask, attach, info, register};
use mandoline::slicelet::{Builder, NotReady, SessionProblem, Shutdown, Slicelet, State};
use mandoline_core::log::command::Command;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_core::model::task::SessionId;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_tests::wait::{TEST_TIMEOUT, eventually};
use tokio::time::{sleep, timeout};
use tonic::Code;

#[tokio::test]
async fn a_first_message_that_makes_no_sense_is_refused_by_field() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let cases = [
        (None, "request: is missing"),
        (
            Some(TaskMessage::Drain(pb::Drain::default())),
            "request: must be `register` or `attach` in the first message",
        ),
        (Some(attach(0, 1)), "attach.session: is zero"),
        (Some(register(info("t/1", 1, "h:1"))), "register.info.name: "),
        (Some(register(info("t", 1, "h"))), "register.info.address: "),
        (Some(TaskMessage::Register(pb::Register::default())), "register.info: is missing"),
        (
            Some(TaskMessage::Attach(pb::Attach {
                job: "x".repeat(64),
                session: 1,
                ..Default::default()
            })),
            "attach.job: the name is 64 bytes long",
        ),
    ];
    for (first, message) in cases {
        let status = ScriptedTask::open_refused(address, first).await;
        assert_eq!(status.code(), Code::InvalidArgument, "{message}");
        assert!(status.message().starts_with(message), "{} instead of {message}", status.message());
    }
}

#[tokio::test]
async fn a_task_that_registers_twice_keeps_its_session_and_the_newest_stream() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let again = || Some(register(info("t", 7, "h:1")));
    let mut first = ScriptedTask::open(address, again()).await.unwrap();
    let session = first.session().await;
    first.granted(1).await;
    let mut second = ScriptedTask::open(address, again()).await.unwrap();
    assert_eq!(second.session().await, session);
    while let Ok(Some(_)) = first.next().await {}
    second.granted(1).await;
    let mut third = ScriptedTask::open(address, Some(attach(session, 7))).await.unwrap();
    assert_eq!(third.session().await, session);
    third.granted(1).await;
    assert_eq!(cluster.assignment().await.tasks.len(), 1);
}

#[tokio::test]
async fn refusals_have_names() {
    let cluster = InProcessCluster::start(1).await;
    let address = &cluster.nodes[0].address;
    let refused =
        async |first| ScriptedTask::open(address, Some(first)).await.unwrap().refused().await.0;
    assert_eq!(refused(register(info("t", 1, "h:1"))).await, pb::RefusedCode::NoSuchJob);
    cluster.propose(Command::ApplyJob { spec: default_heartbeat(), if_version: None }).await;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    let session = task.session().await;
    assert_eq!(refused(attach(session, 2)).await, pb::RefusedCode::NoSuchSession);
    assert_eq!(refused(register(info("t", 2, "h:2"))).await, pb::RefusedCode::NameTaken);
    assert_eq!(refused(register(info("u", 2, "h:1"))).await, pb::RefusedCode::AddressTaken);
    assert_eq!(refused(attach(99, 1)).await, pb::RefusedCode::NoSuchSession);
}

#[tokio::test]
async fn a_bad_message_is_answered_and_costs_no_session() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    task.session().await;
    let report = |load: f64, window_ms| {
        let slice = Some(pb::Slice { first: 0, last: u64::MAX });
        let generation = Some(pb::Generation { incarnation: 1, number: 1 });
        TaskMessage::Report(pb::Report {
            generation,
            window_ms,
            slices: vec![pb::SliceLoad { slice, load }],
            ..Default::default()
        })
    };
    let cases = [
        (report(f64::NAN, 1_000), "slices[0].load: NaN is no load"),
        (report(-1.0, 1_000), "slices[0].load: -1 is no load"),
        (report(f64::INFINITY, 1_000), "slices[0].load: inf is no load"),
        (report(1.0, 0), "report: the report's window is 0ns"),
        (
            TaskMessage::Report(pb::Report { window_ms: 9, ..Default::default() }),
            "generation: is missing",
        ),
        (attach(1, 1), "request: this stream already has a session"),
    ];
    for (message, expected) in cases {
        task.send(message).await;
        let warning = |reply: &Reply| match reply {
            Reply::Warning(warning) => Some(warning.clone()),
            _ => None,
        };
        let warning = task.wait_for("a warning", warning).await;
        assert!(warning.starts_with(expected), "{warning} instead of {expected}");
        task.granted(1).await;
    }
}

/// Starts a node with a job that does not keep its last task.
async fn without_brake() -> InProcessCluster {
    let cluster = InProcessCluster::start(1).await;
    let spec = JobSpec { brake: Ratio::percent(100), ..quick() };
    cluster.propose(Command::ApplyJob { spec, if_version: None }).await;
    cluster
}

#[tokio::test]
async fn a_silent_task_is_lost_and_told_so_if_it_still_listens() {
    let cluster = without_brake().await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    let session = task.session().await;
    assert_eq!(task.refused().await.0, pb::RefusedCode::NoSuchSession);
    assert_eq!(task.next().await.unwrap(), None, "the stream ends");
    assert!(!cluster.assignment().await.tasks.contains_key(&SessionId(session)));
}

#[tokio::test]
async fn a_broken_connection_ends_the_session_unless_the_task_comes_back() {
    let cluster = without_brake().await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    let session = task.session().await;
    drop(task);
    let mut back = ScriptedTask::open(address, Some(attach(session, 1))).await.unwrap();
    assert_eq!(back.session().await, session);
    for beat in 1..20 {
        back.granted(beat).await;
    }
    drop(back);
    let state = || cluster.nodes[0].consensus.state();
    eventually("the end of the session", || {
        state().jobs[&kv()].assignment.tasks.is_empty().then_some(())
    })
    .await;
}

/// The brake would keep the last task if it only disconnected.
#[tokio::test]
async fn a_task_that_leaves_ends_its_session_even_as_the_last_one() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    task.session().await;
    task.send(TaskMessage::Leave(pb::Leave::default())).await;
    while let Ok(Some(_)) = task.next().await {}
    assert!(cluster.assignment().await.tasks.is_empty());
}

#[tokio::test]
async fn a_spec_that_asks_for_another_pace_is_told() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    task.session().await;
    let heartbeat = Duration::from_millis(100);
    let spec = JobSpec { heartbeat, ..quick() };
    cluster.propose(Command::ApplyJob { spec, if_version: None }).await;
    let pace = |reply: &Reply| match reply {
        Reply::Attached(attached) => Some(attached.heartbeat_ms),
        _ => None,
    };
    assert_eq!(task.wait_for("another pace", pace).await, 100);
}

#[tokio::test]
async fn a_follower_says_who_leads() {
    let cluster = InProcessCluster::with_job(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let mut task =
        ScriptedTask::open(&follower.address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    match task.next().await.unwrap() {
        Some(Reply::Redirect(redirect)) => assert_eq!(redirect.address, leader.address),
        other => panic!("{other:?} instead of who leads"),
    }
    assert_eq!(task.next().await.unwrap(), None);
}

fn task(cluster: &InProcessCluster, number: u16) -> Builder {
    let name = format!("t{number}");
    let address = format!("127.0.0.1:{}", 9_000 + number);
    Slicelet::builder("kv", &name, &address).assigners(cluster.addresses())
}

async fn ready(slicelet: &Slicelet) -> SessionId {
    let ready = timeout(TEST_TIMEOUT, slicelet.ready()).await;
    ready.unwrap_or_else(|_| panic!("never ready: {slicelet:?}")).unwrap();
    // On a busy machine, the task may already be looking for the leader again.
    eventually("a session", || match slicelet.state() {
        State::Attached { session, .. } => Some(session),
        _ => None,
    })
    .await
}

async fn until_task(slicelet: &Slicelet, what: &str, condition: impl Fn(&Slicelet) -> bool) {
    let wait = eventually(what, || condition(slicelet).then_some(()));
    wait.await;
}

/// Returns true if exactly one of the tasks owns each of many key hashes.
fn share_everything(tasks: &[&Slicelet]) -> bool {
    let owners = |key_hash| tasks.iter().filter(|task| task.owns_at(SliceKey(key_hash))).count();
    (0..64_u64).all(|nth| owners(nth << 58) == 1)
}

#[tokio::test]
async fn tasks_share_the_keys_and_a_drained_one_leaves_with_nothing() {
    let cluster = InProcessCluster::with_job(1).await;
    let one = task(&cluster, 1).start().unwrap();
    let two = task(&cluster, 2).start().unwrap();
    for task in [&one, &two] {
        ready(task).await;
        assert!(task.owned() > 0, "whoever is ready serves something");
    }
    until_task(&one, "an even start", |_| {
        one.owned() > 0 && two.owned() > 0 && share_everything(&[&one, &two])
    })
    .await;
    assert_eq!(timeout(TEST_TIMEOUT, one.shutdown()).await.unwrap(), Shutdown::Drained);
    until_task(&two, "left with everything", |two| share_everything(&[two])).await;
    let tasks = || cluster.nodes[0].consensus.state().jobs[&kv()].assignment.tasks.len();
    eventually("the end of the drained session", || (tasks() == 1).then_some(())).await;
}

#[tokio::test]
async fn load_that_tasks_count_reaches_the_balancer() {
    let cluster = InProcessCluster::with_job(1).await;
    let one = task(&cluster, 1).start().unwrap();
    let two = task(&cluster, 2).start().unwrap();
    ready(&one).await;
    ready(&two).await;
    until_task(&one, "an even start", |_| share_everything(&[&one, &two])).await;
    let hot = (0..u64::MAX).map(|nth| nth.to_be_bytes()).find(|key| one.owns(key)).unwrap();
    // One key has all the load. After a few rounds, the other slices of its task have moved away.
    let before = one.owned();
    until_task(&one, "rid of what is not hot", |one| {
        let claimed = one.count(&hot, 100.0);
        claimed.unwrap();
        one.owned() != before || !one.owns(&hot)
    })
    .await;
}

#[tokio::test]
async fn a_task_outlives_the_leader() {
    let mut cluster = InProcessCluster::start(3).await;
    // The task has three heartbeats to come back, and loses half of that to the silent node. Quick
    // ones would leave a busy machine no time.
    let spec = JobSpec { heartbeat: Duration::from_secs(2), ..quick() };
    cluster.propose(Command::ApplyJob { spec, if_version: None }).await;
    let slicelet = task(&cluster, 1).start().unwrap();
    let session = ready(&slicelet).await;
    until_task(&slicelet, "given everything", |task| task.owns(b"x")).await;
    let killed = cluster.take_leader().await;
    let dead = killed.address.clone();
    killed.kill();
    // A node that is just starting has its port, and does not answer yet.
    let _silent = listens(&dead).await;
    let elsewhere = |task: &Slicelet| {
        assert!(task.owns(b"x"), "it serves on");
        matches!(task.state(), State::Attached { leader, .. } if leader.as_str() != dead)
    };
    until_task(&slicelet, "attached to the new leader", elsewhere).await;
    assert_eq!(ready(&slicelet).await, session);
    assert_eq!(cluster.assignment().await.of(session).count(), slicelet.owned());
}

/// Takes over the port of a killed node.
async fn listens(address: &str) -> std::net::TcpListener {
    loop {
        match std::net::TcpListener::bind(address) {
            Ok(listener) => return listener,
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    }
}

#[tokio::test]
async fn a_leader_that_stops_sends_its_tasks_to_the_next_one() {
    let mut cluster = InProcessCluster::with_job(3).await;
    let address = cluster.leader().await.address.clone();
    let mut raw = ScriptedTask::open(&address, Some(register(info("r", 1, "h:1")))).await.unwrap();
    raw.session().await;
    cluster.take_leader().await.stop().await;
    let redirect = |reply: &Reply| match reply {
        Reply::Redirect(redirect) => Some(redirect.address.clone()),
        _ => None,
    };
    let next = raw.wait_for("who leads now", redirect).await;
    assert_eq!(next, cluster.leader().await.address);
}

#[tokio::test]
async fn a_second_process_under_a_living_name_waits_for_its_end() {
    let cluster = InProcessCluster::with_job(1).await;
    let first = task(&cluster, 1).start().unwrap();
    let session = ready(&first).await;
    let second = task(&cluster, 1).start().unwrap();
    let refused = timeout(TEST_TIMEOUT, second.ready()).await.expect("an answer");
    assert!(matches!(refused, Err(NotReady::Refused(SessionProblem::NameTaken(_)))), "{refused:?}");
    drop(first);
    until_task(&second, "registered", |task| matches!(task.state(), State::Attached { .. })).await;
    assert_ne!(ready(&second).await, session);
}
