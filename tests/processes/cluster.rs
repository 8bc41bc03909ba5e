//! A cluster of processes, as on many machines: three assigners, two tasks, a proxy, and an
//! operator's commands.

use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_tests::command::{assert_success, json, run, run_with, text};
use mandoline_tests::http::{HttpResponse, ask, until_ready};
use mandoline_tests::nodes::{Nodes, spawn_node};
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

/// Returns the address of a node that does not lead.
fn follower_address(cluster: &Nodes) -> String {
    let status = cluster.json(&["status"]);
    let nodes = status["nodes"].as_array().unwrap();
    let follower = nodes.iter().find(|node| node["leader"] == false).expect("one follows");
    follower["client_address"].as_str().unwrap().to_owned()
}

const SPEC: &str = "name: kv\nheartbeat: 500ms\nreport_every: 500ms\nbalance_every: 1s\n";

#[test]
fn a_cluster_of_processes_does_the_main_job() {
    let mut cluster = Nodes::start(3, &[]);
    let follower = follower_address(&cluster);
    creates_a_job(&cluster, &follower);
    freezes_and_unfreezes(&cluster, &follower);

    let mut tasks = [cluster.task("kv-0"), cluster.task("kv-1")];
    until_both_serve(&cluster);
    let mut proxy = Proxy::start(&cluster.list);
    for key in 0..32 {
        let put = proxy.ask("PUT", &key.to_string(), "v");
        assert_eq!(put.status, 204, "{put:?}");
    }
    // A task drains without failed requests, and the other one gets all keys.
    assert_success(&cluster.run(&["task", "drain", "kv-0", "--wait"]));
    (0..32).for_each(|key| proxy.serves(key));
    tasks[0].signal(Signal::TERM);
    assert_eq!(tasks[0].ended(), Some(0), "{}", tasks[0].stderr());
    let left = cluster.json(&["task", "list", "kv"]);
    assert_eq!(left.as_array().unwrap().len(), 1, "{left}");

    moves_leadership(&mut cluster);
    let applied = run_with(
        &["job", "apply", "-", "--assigners", &cluster.list],
        &format!("{SPEC}band: 20%\n"),
    );
    assert_eq!(text(&applied.stdout), "job kv is at version 2\n", "{}", text(&applied.stderr));
    proxy.serves(7);

    // Every process ends on SIGTERM.
    proxy.process.signal(Signal::TERM);
    assert_eq!(proxy.process.ended(), Some(0), "{}", proxy.process.stderr());
}

/// Creates the job through a node that does not lead.
fn creates_a_job(cluster: &Nodes, follower: &str) {
    let apply = ["job", "apply", "-", "--assigners", follower];
    let applied = run_with(&apply, SPEC);
    assert_eq!(text(&applied.stdout), "job kv is at version 1\n", "{}", text(&applied.stderr));
    let again = run_with(&[&apply[..], &["--if-version", "0"]].concat(), SPEC);
    assert_eq!(again.status.code(), Some(2));
    assert!(text(&again.stderr).contains("is at version 1, not 0"), "{}", text(&again.stderr));
    let job = json(&["job", "get", "kv", "-o", "json", "--assigners", follower]);
    assert_eq!(job["spec"]["heartbeat"], "500ms");
    assert_eq!(cluster.run(&["job", "get", "nope"]).status.code(), Some(1));
}

/// A follower passes other commands on, too, and the leader gets them.
fn freezes_and_unfreezes(cluster: &Nodes, follower: &str) {
    for (command, frozen) in [("freeze", true), ("unfreeze", false)] {
        assert_success(&run(&["assignment", command, "kv", "--assigners", follower]));
        assert_eq!(cluster.json(&["status"])["jobs"][0]["frozen"], frozen);
    }
}

fn until_both_serve(cluster: &Nodes) {
    let served = until("both tasks to serve", || {
        let status = cluster.json(&["status"]);
        let job = &status["jobs"][0];
        let tasks = job["tasks"].as_array()?;
        let serve = |task: &Value| task["slices"].as_u64() > Some(0) && task["connected"] == true;
        (tasks.len() == 2 && tasks.iter().all(serve) && job["unserved"] == 0).then_some(status)
    });
    assert_eq!(served["nodes"].as_array().unwrap().len(), 3);
    let table = text(&cluster.run(&["status"]).stdout);
    assert!(table.contains("leader") && table.contains("kv-0"), "{table}");
}

/// Leadership moves on command, and a leader hands over when it is stopped.
fn moves_leadership(cluster: &mut Nodes) {
    let before = cluster.json(&["status"]);
    let successor = before["nodes"].as_array().unwrap().iter().find(|node| node["leader"] == false);
    let successor = successor.unwrap()["node"].as_u64().unwrap();
    assert_eq!(cluster.run(&["cluster", "transfer", "99"]).status.code(), Some(2));
    assert_success(&cluster.run(&["cluster", "transfer", &successor.to_string()]));
    let leader = until("the successor to lead", || {
        let status = cluster.json(&["status"]);
        (status["leader"] == successor).then_some(successor as usize)
    });
    let audit = until("the transfer to be in the audit log", || {
        let audit = text(&cluster.run(&["audit"]).stdout);
        audit.contains(&format!("leadership to n{successor}")).then_some(audit)
    });
    assert!(!audit.contains("leadership to n99"), "a refused transfer is no change: {audit}");

    let mut stopped = cluster.nodes.remove(leader - 1);
    stopped.signal(Signal::TERM);
    assert_eq!(stopped.ended(), Some(0), "{}", stopped.stderr());
    until("another to lead", || {
        let status = cluster.json(&["status"]);
        (status["leader"].is_u64() && status["leader"] != leader as u64).then_some(())
    });
}

struct Proxy {
    process: Process,
    listen: u16,
}

impl Proxy {
    /// Starts a proxy, and waits until it sends requests to a task.
    fn start(assigners: &str) -> Self {
        let [listen, admin] = free_ports(2)[..] else { unreachable!("two were asked for") };
        let at = local(listen).to_string();
        let admin = local(admin).to_string();
        let args = ["proxy", "--listen", &at, "--admin", &admin, "--assigners", assigners];
        let process = Process::start(&args);
        until("the proxy to route", || {
            ask(local(listen), "GET", "/kv/0", "").filter(|response| response.status == 404)
        });
        Self { process, listen }
    }

    fn ask(&self, method: &str, key: &str, body: &str) -> HttpResponse {
        let target = format!("/kv/{key}");
        ask(local(self.listen), method, &target, body).expect("the proxy answers")
    }

    /// Checks that a task answers for the key. It may have lost the value.
    fn serves(&self, key: u64) {
        let get = self.ask("GET", &key.to_string(), "");
        assert!(matches!(get.status, 200 | 404), "{get:?}");
    }
}

#[test]
fn a_token_is_asked_for_and_a_member_joins_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let ports = free_ports(4);
    let address = |index: usize| local(ports[index]).to_string();
    let data = [path("a"), path("b")];
    let node = |index: usize, begin: &[&str]| {
        let listen = address(2 * index);
        let peer = address(2 * index + 1);
        spawn_node(
            &listen,
            &peer,
            &data[index],
            &[&["--token-file", token.as_str()], begin].concat(),
        )
    };
    let _first = node(0, &["--init"]);
    until_ready(local(ports[0]));
    let shut_out = run(&["status", "--assigners", &address(0)]);
    assert_eq!(shut_out.status.code(), Some(2));
    assert!(text(&shut_out.stderr).contains("rejected this call"), "{}", text(&shut_out.stderr));

    let _second = node(1, &["--join", &address(1)]);
    until("the second node to vote", || {
        let status =
            json(&["status", "-o", "json", "--assigners", &address(0), "--token-file", &token]);
        let nodes = status["nodes"].as_array()?.clone();
        (nodes.len() == 2 && nodes.iter().all(|node| node["voter"] == true)).then_some(())
    });
    let removed =
        run(&["cluster", "remove", "2", "--assigners", &address(0), "--token-file", &token]);
    assert_success(&removed);
    let status = json(&[
        "cluster",
        "status",
        "-o",
        "json",
        "--assigners",
        &address(0),
        "--token-file",
        &token,
    ]);
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1, "{status}");
}

#[tokio::test]
async fn a_call_that_was_passed_on_is_not_passed_on_again() {
    let cluster = Nodes::start(3, &[]);
    let endpoint = Endpoint::from_shared(format!("http://{}", follower_address(&cluster))).unwrap();
    let mut admin = AdminClient::new(endpoint.connect().await.unwrap());
    let spec = JobSpec::new("kv".parse().unwrap());
    let apply =
        || Request::new(pb::ApplyJobRequest { spec: Some((&spec).into()), if_version: None });
    let mut passed_on = apply();
    passed_on.metadata_mut().insert("mandoline-forwarded-by", MetadataValue::from_static("9"));
    let refusal = admin.apply_job(passed_on).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
    assert!(refusal.message().contains("is not the leader"), "{refusal}");
    assert_eq!(admin.apply_job(apply()).await.unwrap().into_inner().version, 1);
    // The node that forwarded the call has the job by now, too.
    let job = admin.get_job(pb::GetJobRequest { name: "kv".to_owned() }).await.unwrap();
    assert_eq!(job.into_inner().version, 1);
}
