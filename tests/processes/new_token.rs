//! The cluster's token changes while all processes run. A process with another token is refused,
//! and says so.

use std::fs;

use mandoline_core::log::feature::Feature;
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_tests::command::{assert_success, json, run, run_with};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use tonic::Request;
use tonic::metadata::MetadataValue;

const OLD: &str = "0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210";

#[test]
fn a_token_changes_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    let old = path("old");
    let new = path("new");
    fs::write(&old, OLD).unwrap();
    fs::write(&new, NEW).unwrap();
    fs::write(&token, OLD).unwrap();
    let ports = free_ports(4);
    let client = local(ports[0]);
    let peer = local(ports[1]).to_string();
    let data = path("data");
    let assigner = client.to_string();
    let node = || spawn_node(&assigner, &peer, &data, &["--init", "--token-file", &token]);
    let running = node();
    let task = |name: &str, token: &str| {
        let args = ["demo", "task", "--name", name, "--listen", "127.0.0.1:0"];
        Process::start(&[&args[..], &["--assigners", &assigner, "--token-file", token]].concat())
    };
    let serving = task("kv-0", &token);
    let is_accepted = |token: &str| {
        run(&["status", "--assigners", &assigner, "--token-file", token]).status.success()
    };
    until("the node to accept the old token", || is_accepted(&old).then_some(()));
    assert!(!is_accepted(&new));
    let apply = ["job", "apply", "-", "--assigners", &assigner, "--token-file", &old];
    assert!(run_with(&apply, "name: kv\n").status.success());
    let proxy = local(ports[2]);
    let admin = local(ports[3]).to_string();
    let args = ["proxy", "--job", "kv", "--key", "path:1", "--assigners", &assigner];
    let more = ["--listen", &proxy.to_string(), "--admin", &admin, "--token-file", &token];
    let _proxy = Process::start(&[&args[..], &more].concat());
    let serves = || ask(proxy, "PUT", "/kv/a", "1").is_some_and(|response| response.status == 204);
    until("the proxy to serve", || serves().then_some(()));
    fs::write(&token, format!("{OLD}\n{NEW}\n")).unwrap();
    until("the node to accept both", || {
        assert!(serves());
        is_accepted(&new).then_some(())
    });
    assert!(is_accepted(&old));
    fs::write(&token, NEW).unwrap();
    until("the node to refuse the old token", || {
        assert!(serves());
        (!is_accepted(&old)).then_some(())
    });

    // A new connection of the task shows the new token.
    drop(running);
    let running = node();
    let counts = |metric: &str| {
        let page = ask(client, "GET", "/metrics", "")?.body;
        let line = page.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
        line?.parse::<u64>().ok().filter(|count| *count > 0)
    };
    until("the task to attach again", || counts("mandoline_assigner_sessions"));

    let stranger = task("kv-1", &old);
    let refuses = "The assigner refuses this task's token";
    stranger.until_logged(refuses);
    until("the node to count refused calls", || counts("mandoline_assigner_refused_calls_total"));
    let expected = "Refused calls";
    running.until_logged(expected);
    drop(serving);
}

/// Makes a job with the operators' token, as if a node had forwarded the call of somebody else.
#[tokio::main(flavor = "current_thread")]
async fn forge_forwarded_change(node: &str) {
    let mut admin = AdminClient::connect(format!("http://{node}")).await.unwrap();
    let spec = JobSpec::new("forged".parse().unwrap());
    let mut request =
        Request::new(pb::ApplyJobRequest { spec: Some((&spec).into()), if_version: None });
    let headers = request.metadata_mut();
    headers.insert("authorization", format!("Bearer {NEW}").parse().unwrap());
    headers.insert("mandoline-forwarded-by", MetadataValue::from_static("9"));
    headers.insert_bin("mandoline-operator-bin", MetadataValue::from_bytes(b"boss from 10.9.9.9"));
    admin.apply_job(request).await.unwrap();
}

#[test]
fn only_nodes_with_the_operators_token_join() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    let operators = path("operators");
    fs::write(&token, OLD).unwrap();
    fs::write(&operators, NEW).unwrap();
    let ports: Vec<String> =
        free_ports(8).into_iter().map(|port| local(port).to_string()).collect();
    let node = |index: usize, more: &[&str]| {
        let data = path(&format!("n{index}"));
        let client = &ports[2 * index];
        let peer = &ports[2 * index + 1];
        spawn_node(client, peer, &data, &[&["--token-file", &token], more].concat())
    };
    let ask_as = |file: &str, args: &[&str]| {
        json(&[args, &["-o", "json", "--assigners", &ports[0], "--token-file", file]].concat())
    };
    let lacking = || {
        let output =
            run(&["check", "-o", "json", "--assigners", &ports[0], "--token-file", &token]);
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let alarms = report["alarms"].as_array()?.clone();
        let kind = |alarm: &&serde_json::Value| alarm["alarm"] == "operator_tokens_differ";
        Some(alarms.iter().find(kind).map(|alarm| alarm["node"].clone()))
    };
    let with_operators = ["--operator-token-file", operators.as_str()];
    let join = ["--join", ports[1].as_str()];

    let _first = node(0, &[&["--init"][..], &with_operators].concat());
    let asks = format!("log_features {}\n", Feature::ALL_WITH_OPERATOR_TOKEN.len());
    until("the port for peers to ask for the token", || {
        let page = ask(ports[0].parse().unwrap(), "GET", "/metrics", "")?.body;
        page.contains(&asks).then_some(())
    });
    // The only node leads. A caller that claims to forward a call cannot choose the address in the
    // audit.
    forge_forwarded_change(&ports[0]);
    let changes = ask_as(&token, &["audit"]);
    assert_eq!(changes[0]["by"], "boss from 10.9.9.9 from 127.0.0.1", "{changes}");

    let mut stranger = node(1, &join);
    let refusal =
        until("the stranger to be refused", || stranger.ended().map(|_| stranger.stderr()));
    assert!(refusal.contains("start the caller with --operator-token-file"), "{refusal}");

    let second = node(2, &[&join[..], &with_operators].concat());
    let joined = || {
        let changes = ask_as(&token, &["audit"]);
        let changes = changes.as_array()?.clone();
        changes.into_iter().find(|change| change["what"].as_str().unwrap().starts_with("add node"))
    };
    let joined = until("the join to be in the audit", joined);
    assert!(joined["by"].as_str().unwrap().ends_with(" from 127.0.0.1"), "{joined}");

    // A member that comes back without the token stays a member, and the alarm names it.
    drop(second);
    let second = node(2, &[]);
    let lacks = until("the alarm about the member", || lacking()?);
    assert_eq!(joined["what"].as_str().unwrap(), format!("add node n{lacks} at {}", ports[5]));
    // While the member leads, it refuses the operators' token, which it does not know.
    until("the first node to lead", || {
        if ask_as(&token, &["status"])["leader"] == 1 {
            return Some(());
        }
        // This fails during an election.
        run(&["cluster", "transfer", "1", "--assigners", &ports[4], "--token-file", &token]);
        None
    });
    let apply = ["job", "apply", "-", "--assigners", &ports[0], "--token-file", &operators];
    assert_success(&run_with(&apply, "name: kv\n"));
    drop(second);
    let _second = node(2, &with_operators);
    until("the alarm to end", || lacking()?.is_none().then_some(()));
}
