//! Only the process that registered a task speaks for its session. Every caller with the cluster's
//! token reads the session's numbers in the assignment, and they prove nothing.

use std::time::Duration;

use mandoline::Connector;
use mandoline::slicelet::{Slicelet, State};
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_client::AssignmentsClient;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::task_secret::TaskSecret;
use mandoline_tests::command::{run_with, text};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use prost::Message as _;
use tokio::time::timeout;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A caller with the cluster's token.
struct Caller {
    assigner: String,
    connector: Connector,
}

impl Caller {
    /// Returns the tasks of the job, as every caller reads them.
    async fn tasks(&self) -> Vec<pb::Task> {
        let channel = self.connector.connect(&self.assigner.parse().unwrap()).await.unwrap();
        let mut client = AssignmentsClient::with_interceptor(channel, self.connector.authorize());
        let watch_request =
            pb::WatchRequest { job: "ex".to_owned(), ..pb::WatchRequest::default() };
        let mut updates = client.watch(watch_request).await.unwrap().into_inner();
        let mut whole = Vec::new();
        loop {
            match updates.message().await.unwrap().unwrap().update.unwrap() {
                pb::update::Update::Full(part) => {
                    whole.extend_from_slice(&part.bytes);
                    if part.last {
                        return pb::Assignment::decode(&*whole).unwrap().tasks;
                    }
                }
                other => panic!("{other:?} instead of a full assignment"),
            }
        }
    }

    /// Returns the task with this name.
    async fn task(&self, name: &str) -> pb::Task {
        let is_named = |task: &pb::Task| task.info.as_ref().unwrap().name == name;
        self.tasks().await.into_iter().find(is_named).unwrap()
    }

    /// Opens a session with this first message, and says that the task leaves. Returns the first
    /// reply.
    async fn leave(&self, first: Request) -> Reply {
        let channel = self.connector.connect(&self.assigner.parse().unwrap()).await.unwrap();
        let mut client = TasksClient::with_interceptor(channel, self.connector.authorize());
        let messages = [first, Request::Leave(pb::Leave::default())];
        let messages = messages.map(|request| pb::SessionRequest { request: Some(request) });
        let replies = client.session(tokio_stream::iter(messages)).await.unwrap();
        let reply = timeout(TEST_TIMEOUT, replies.into_inner().message()).await.unwrap();
        reply.unwrap().unwrap().reply.unwrap()
    }
}

fn start_node(ports: &[u16], data: &str, token: &str) -> Process {
    let listen = local(ports[0]).to_string();
    let peer = local(ports[1]).to_string();
    spawn_node(&listen, &peer, data, &["--init", "--token-file", token])
}

async fn attached(task: &Slicelet) -> u64 {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while tokio::time::Instant::now() < deadline {
        if let State::Attached { session, .. } = task.state() {
            return session.0;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the task never attached: {:?}", task.state());
}

/// Returns the three ways to speak for a task that anyone can build from its assignment.
fn ways(task: &pb::Task, secret: &[u8]) -> [Request; 3] {
    let info = task.info.clone().unwrap();
    let job = "ex".to_owned();
    let secret = bytes::Bytes::copy_from_slice(secret);
    let attach = pb::Attach {
        job: job.clone(),
        session: task.session,
        incarnation: info.incarnation,
        secret: secret.clone(),
        ..Default::default()
    };
    let register = |stopped| {
        let job = job.clone();
        let info = Some(info.clone());
        let secret = secret.clone();
        Request::Register(pb::Register { job, info, stopped, secret, ..Default::default() })
    };
    [Request::Attach(attach), register(task.session), register(0)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_process_that_registered_a_task_speaks_for_its_session() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    let data = path("data");
    std::fs::write(&token, TOKEN).unwrap();
    let ports = free_ports(2);
    let mut node = start_node(&ports, &data, &token);
    let assigner = local(ports[0]).to_string();
    let spec = "name: ex\nconsistency: exclusive\n";
    let apply = ["job", "apply", "-", "--assigners", &assigner, "--token-file", &token];
    until("the job", || {
        let applied = run_with(&apply, spec);
        applied.status.success().then_some(()).or_else(|| {
            println!("{}", text(&applied.stderr));
            None
        })
    });

    let connector = Connector::default().with_token(TOKEN).unwrap();
    let caller = Caller { assigner: assigner.clone(), connector: connector.clone() };
    let task = Slicelet::builder("ex", "ex-0", "127.0.0.1:9").assigners([&assigner]);
    let task = task.connector(connector).start().unwrap();
    let session = attached(&task).await;

    // A task of 0.1.1 may have no secret. It registers, and attaches by its numbers alone.
    let info = pb::TaskInfo {
        name: "old".to_owned(),
        incarnation: 7,
        address: "127.0.0.1:10".to_owned(),
        ..pb::TaskInfo::default()
    };
    let old = pb::Task { info: Some(info), ..pb::Task::default() };
    let [_, _, register] = ways(&old, b"");

    for round in 0..34 {
        if round == 17 {
            // A new leader knows the task only from the log. The caller may be faster than the
            // task.
            drop(node);
            node = start_node(&ports, &data, &token);
            until("the node to lead again", || {
                run_with(&apply, spec).status.success().then_some(())
            });
        }
        let seen = caller.task("ex-0").await;
        assert_eq!(seen.session, session);
        let guess = TaskSecret::random();
        let secret = if round % 2 == 0 { &b""[..] } else { guess.expose() };
        for first in ways(&seen, secret) {
            match caller.leave(first.clone()).await {
                Reply::Refused(refused) => {
                    assert_eq!(refused.code(), pb::RefusedCode::Invalid);
                    let expected = "task ex-0 belongs to another process: ";
                    assert!(refused.message.starts_with(expected), "{}", refused.message);
                }
                other => panic!("{first:?}: {other:?}"),
            }
        }
        // The caller leaves out the digest, as a task of 0.1.1 may.
        let mut plain = seen.clone();
        plain.info.as_mut().unwrap().labels.clear();
        for first in ways(&plain, b"") {
            let reply = caller.leave(first.clone()).await;
            assert!(matches!(reply, Reply::Refused(_)), "{first:?}: {reply:?}");
        }
        // Here `leave` comes from the task itself.
        let reply = caller.leave(register.clone()).await;
        assert!(matches!(reply, Reply::Attached(_)), "{reply:?}");
    }
    assert_eq!(attached(&task).await, session);
    assert_eq!(caller.task("ex-0").await.session, session);
    drop(node);
}
