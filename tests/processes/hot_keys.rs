//! The key with the most load is shown by its name.

use std::fs;
use std::time::Duration;

use mandoline_access::caller_token::TokenDigest;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_tests::cluster::ProxyOptions;
use mandoline_tests::command::{run, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::{cluster_with_job, cluster_with_task};
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tonic::Request;

use crate::agent::{ANY, COSTLY, PlainServer, agent};
use crate::callers::kv;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hottest_key_is_shown_as_its_callers_write_it() {
    let (cluster, task) = cluster_with_task(&kv()).await;
    let assigners = cluster.addresses()[0].to_string();
    until("the hottest key to be named", || {
        for _ in 0..100 {
            ask(task.address, "GET", "/kv/user-42", "")?;
            std::thread::sleep(Duration::from_millis(1));
        }
        let shown = run(&["hot", "kv", "-o", "json", "--assigners", &assigners]);
        let shown: serde_json::Value = serde_json::from_str(&text(&shown.stdout)).ok()?;
        (shown["hot"][0]["key"] == "user-42").then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_the_library_names_the_cost_of_a_key() {
    let cluster = cluster_with_job(1, &kv()).await;
    let server = PlainServer::start("plain", ANY).await;
    let _agent = agent(&cluster, &["--tasks", &server.listed()]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let assigners = cluster.addresses()[0].to_string();
    until("the costly key to have most of the load", || {
        for path in [COSTLY, "/kv/cheap", "/kv/cheap", "/kv/cheap"].repeat(50) {
            ask(proxy.address, "GET", path, "")?;
        }
        let shown = run(&["hot", "kv", "--json", "--assigners", &assigners]);
        let shown: serde_json::Value = serde_json::from_str(&text(&shown.stdout)).ok()?;
        let hottest = &shown["hot"][0];
        (hottest["key"] == "costly" && hottest["share"].as_f64()? > 0.8).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_operators_read_a_key_from_a_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let rights = [("node", "peer"), ("operator", "operate kv"), ("caller", "call kv")];
    let callers = rights.map(|(name, right)| {
        fs::write(path(name), name.repeat(8)).unwrap();
        let digest = TokenDigest::of(name.repeat(8).as_bytes());
        format!("  {name}: {{tokens: '{digest}', may: {right}}}\n")
    });
    fs::write(path("access"), format!("callers:\n{}", callers.concat())).unwrap();
    let start = |command: &str, args: &[&str]| {
        Process::start(&[&[command, "--token-file", &path("node")], args].concat())
    };
    for has_gate in [false, true] {
        let ports = free_ports(5);
        let [node, peer, front, admin, server] =
            [0, 1, 2, 3, 4].map(|nth| local(ports[nth]).to_string());
        let files = ["--data-dir", &path(&node), "--access-file", &path("access")];
        let assigner = ["--init", "--listen", &node, "--peer-listen", &peer];
        let _assigner = start("assigner", &[&assigner[..], &files].concat());
        let run_as = |name: &str, args: &[&str], input: &str| {
            run_with(&[args, &["--assigners", &node, "--token-file", &path(name)]].concat(), input)
        };
        until("the job", || {
            run_as("operator", &["job", "apply", "-"], "name: kv").status.success().then_some(())
        });
        let join = |command, args: &[&str]| {
            start(command, &[&["--job", "kv", "--assigners", &node], args].concat())
        };
        let started = path(&server);
        let agent = ["--for", &server, "--", "sh", "-c", r#"touch "$0"; exec sleep 600"#, &started];
        let _processes = match has_gate {
            true => {
                vec![join(
                    "agent",
                    &[&["--gate", &front, "--key", "path:1", "--state=rebuild"], &agent[..]]
                        .concat(),
                )]
            }
            false => vec![
                join("agent", &agent),
                join("proxy", &["--listen", &front, "--admin", &admin, "--key", "path:1"]),
            ],
        };
        // A gate refuses a server that it has not started.
        until("the agent's command", || fs::metadata(&started).ok());
        let _server = PlainServer::start("plain", local(ports[4])).await;
        let channel = Connector::default().connect(&node.parse().unwrap()).await.unwrap();
        let page = |name: &str| {
            let mut request = Request::new(pb::PageDataRequest { job: "kv".into(), heat_after: 0 });
            let token = format!("Bearer {}", name.repeat(8));
            request.metadata_mut().insert("authorization", token.parse().unwrap());
            let mut client = AdminClient::new(channel.clone());
            let reply = block_in_place(|| Handle::current().block_on(client.page_data(request)));
            text(&reply.unwrap().into_inner().json)
        };
        let shown = |name| [text(&run_as(name, &["hot", "kv"], "").stdout), page(name)];
        let hash = format!("@{}", SliceKey::of(b"invitation"));
        until("the text for the operator, and the hash for the caller", || {
            for _ in 0..100 {
                ask(local(ports[2]), "GET", "/kv/invitation", "")?;
            }
            let is_named = shown("operator").iter().all(|it| it.contains("invitation"));
            let public = shown("caller");
            assert!(!public.concat().contains("invitation"), "gate: {has_gate}, {public:?}");
            (is_named && public.iter().all(|it| it.contains(&hash))).then_some(())
        });
    }
}
