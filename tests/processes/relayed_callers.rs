//! A follower relays a call on request. It names the caller, and the leader checks the rights.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mandoline_core::model::node_id::NodeId;
use mandoline_distributor::connect::{Connector, SourceChannel};
use mandoline_distributor::dial::leader_request;
use mandoline_proto::metadata::{CALLER, RELAYED_FOR};
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as SessionMessage;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_tests::command::{assert_success, run, run_with, text};
use mandoline_tests::http::until_ready;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::write_file;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use tonic::{Code, Request, Status, Streaming};

/// Two nodes with access files of their own. The first leads.
struct Pair {
    _nodes: [Process; 2],
    /// The client port and the peer port of the leader, then of the follower.
    addresses: Vec<String>,
    dir: tempfile::TempDir,
}

/// Returns the token of a caller.
fn token(name: &str) -> String {
    format!("{name:-<32}")
}

impl Pair {
    /// `kv` may serve its job at both nodes, `rogue` only in the follower's view, and `reader`
    /// nowhere.
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addresses: Vec<String> =
            free_ports(4).into_iter().map(|port| local(port).to_string()).collect();
        let write = |name: &str, content: &str| write_file(dir.path(), name, content);
        let node = |index: usize, rogue: &str, how: &[&str]| {
            let rights = [
                ("nodes", "peer"),
                ("ann", "admin"),
                ("kv", "serve kv"),
                ("reader", "call kv"),
                ("rogue", rogue),
            ];
            let caller = |(name, may)| {
                format!("  {name}: {{tokens: {}, may: {may}}}\n", digest(&token(name)))
            };
            let access = write(
                &format!("access-{index}"),
                &format!("callers:\n{}", rights.map(caller).concat()),
            );
            let own = write("nodes", &token("nodes"));
            let data = dir.path().join(index.to_string());
            let listen = &addresses[2 * index];
            let peer = &addresses[2 * index + 1];
            let access = ["--access-file", &access, "--token-file", &own];
            let node =
                spawn_node(listen, peer, data.to_str().unwrap(), &[&access[..], how].concat());
            until_ready(listen.parse().unwrap());
            node
        };
        let nodes =
            [node(0, "call kv", &["--init"]), node(1, "serve kv", &["--join", &addresses[1]])];
        let args = [
            "job",
            "apply",
            "-",
            "--token-file",
            &write("ann", &token("ann")),
            "--assigners",
            &addresses[2],
        ];
        // The scripted task sends no heartbeats.
        assert_success(&run_with(&args, "{name: kv, heartbeat: 10s, lease: 60s}"));
        Self { _nodes: nodes, addresses, dir }
    }

    async fn tasks(&self, port: usize, caller: &str) -> TasksClient<SourceChannel> {
        let connector = Connector::default().with_token(&token(caller)).unwrap();
        TasksClient::new(
            connector.share(&self.addresses[port].parse().unwrap()).await.unwrap().channel,
        )
    }

    /// Registers a task. Returns the first reply, and the stream.
    async fn register(
        &self,
        (port, caller): (usize, &str),
        unreached: Option<NodeId>,
        claims: Option<(&'static str, &'static str)>,
    ) -> Result<(Reply, Streaming<pb::SessionReply>), Status> {
        let info = pb::TaskInfo {
            name: "t".into(),
            incarnation: 5,
            address: "t:1".into(),
            ..<_>::default()
        };
        let register = pb::Register { job: "kv".into(), info: Some(info), ..<_>::default() };
        let first = pb::SessionRequest { request: Some(SessionMessage::Register(register)) };
        let mut request: Request<_> =
            leader_request(stream::iter([first]).chain(stream::pending()), unreached);
        if let Some((header, name)) = claims {
            request.metadata_mut().insert(header, name.parse().unwrap());
        }
        let mut replies = self.tasks(port, caller).await.session(request).await?.into_inner();
        Ok((replies.message().await?.unwrap().reply.unwrap(), replies))
    }

    /// Registers a task through the follower.
    async fn relayed(&self, caller: &str) -> Result<(Reply, Streaming<pb::SessionReply>), Status> {
        // On a busy machine the follower may not have heard the leader lately. It then redirects.
        loop {
            match self.register((FOLLOWER, caller), Some(NodeId(1)), None).await {
                Ok((Reply::Redirect(_), _)) => tokio::time::sleep(Duration::from_millis(20)).await,
                other => break other,
            }
        }
    }
}

fn digest(token: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

const LEADER: usize = 0;
const LEADERS_PEER_PORT: usize = 1;
const FOLLOWER: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_needs_a_request_and_gives_no_rights() {
    let pair = Pair::start();
    let cut = Some(NodeId(1));
    for unreached in [None, Some(NodeId(7))] {
        let (reply, _) = pair.register((FOLLOWER, "kv"), unreached, None).await.unwrap();
        assert!(matches!(reply, Reply::Redirect(pb::Redirect { node: 1, .. })), "{reply:?}");
    }
    for caller in ["reader", "rogue"] {
        let refused = pair.relayed(caller).await.unwrap_err();
        assert!(refused.message().starts_with(&format!("{caller} may not")), "{refused}");
    }
    for (at, header) in [
        ((LEADER, "reader"), RELAYED_FOR),
        ((LEADER, "nodes"), CALLER),
        ((LEADERS_PEER_PORT, "reader"), RELAYED_FOR),
    ] {
        let refused = pair.register(at, None, Some((header, "kv"))).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{at:?} with {header}: {refused}");
    }
    let (reply, replies) = pair.relayed("kv").await.unwrap();
    assert!(
        matches!(reply, Reply::Attached(pb::Attached { leader: 1, relay: 2, .. })),
        "{reply:?}"
    );

    let offer = pb::Offer { job: "kv".into(), caller: 1, window_ms: 1_000, ..<_>::default() };
    let taken = async {
        let mut caller = pair.tasks(FOLLOWER, "reader").await;
        while !matches!(
            caller.offer(leader_request(offer.clone(), cut)).await.unwrap().into_inner().reply,
            Some(pb::offer_reply::Reply::Taken(_))
        ) {}
    };
    tokio::time::timeout(TEST_TIMEOUT, taken).await.unwrap();

    drop(replies);
    let ann = pair.dir.path().join("ann");
    let list = [
        "task",
        "list",
        "-o",
        "json",
        "--token-file",
        ann.to_str().unwrap(),
        "--assigners",
        &pair.addresses[LEADER],
    ];
    until("the leader to learn of the end", || {
        text(&run(&list).stdout).contains("\"connected\": false").then_some(())
    });
}

/// The end of a certificate takes the same way: the relay's port ends all responses to a caller
/// that it no longer admits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_ends_the_session_of_a_caller_that_it_no_longer_knows() {
    let pair = Pair::start();
    let (_, mut replies) = pair.relayed("kv").await.unwrap();
    let file = pair.dir.path().join("access-1");
    let access = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, access.replace(&digest(&token("kv")), &digest("another"))).unwrap();
    let ended = async {
        loop {
            if let Err(status) = replies.message().await {
                break status;
            }
        }
    };
    let status = tokio::time::timeout(TEST_TIMEOUT, ended).await.unwrap();
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
}
