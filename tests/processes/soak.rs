//! Runs `bench soak` for some seconds on a cluster of the user. Its verdict needs an hour.

use serde_json::Value;

use crate::callers::my_turn_blocking;
use crate::harness::{Process, free_ports, json, local, run, text, until};

#[test]
fn a_run_measures_each_process_of_a_cluster_with_tls_and_cleans_up() {
    let _turn = my_turn_blocking();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let file = |name: &str| format!("{}/../tests/tls/{name}", env!("CARGO_MANIFEST_DIR"));
    let (token, data) = (path("token"), path("data"));
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let ports = free_ports(2);
    let (assigner, peer) = (local(ports[0]).to_string(), local(ports[1]).to_string());
    let (authority, certificate, key) = (file("authority.pem"), file("node.pem"), file("node.key"));
    let access = ["--tls-ca", &authority, "--token-file", &token];
    let node = ["assigner", "--init", "--listen", &assigner, "--peer-listen", &peer];
    let own = ["--data-dir", &data, "--tls-cert", &certificate, "--tls-key", &key];
    let _node = Process::start(&[&node[..], &own, &access].concat());
    let to_cluster = [&["--assigners", &assigner], &access[..]].concat();
    let output_of = |args: &[&str]| run(&[args, &to_cluster].concat());
    until("a leader", || {
        let status = output_of(&["status", "-o", "json"]);
        serde_json::from_slice::<Value>(&status.stdout).ok()?["leader"].as_u64()
    });

    let found = json(&[&["bench", "soak", "--for", "10s", "--json"], &to_cluster[..]].concat());
    assert!(found["no_verdict"].is_string(), "{found}");
    let measured = |process: &str, resource: &str| {
        let is_it = |it: &&Value| it["process"] == process && it["resource"] == resource;
        found["usage"].as_array().unwrap().iter().find(is_it).and_then(|it| it["end"].as_f64())
    };
    for process in ["assigner-1", "proxy", "library"] {
        for resource in ["memory_mib", "files", "threads"] {
            assert!(measured(process, resource) > Some(1.0), "{resource} of {process}: {found}");
        }
    }
    assert!(measured("assigner-1", "disk_mib") > Some(0.0), "{found}");
    assert!(found["requests"].as_u64() > found["failed_requests"].as_u64(), "{found}");
    assert!(found["events"]["purges"].as_u64() > Some(0), "{found}");
    assert_eq!(found["events"]["new_leaders"], 0, "the user's leader stays");

    let is_clean = |what: &str| {
        let listed = output_of(&[what, "list"]);
        listed.status.success() && !text(&listed.stdout).contains("soak-")
    };
    until("jobs and document to be gone", || (is_clean("job") && is_clean("config")).then_some(()));
}

#[test]
fn a_run_that_cannot_work_is_refused() {
    let nobody = local(free_ports(1)[0]).to_string();
    for (length, expected) in [("1s", "choose from 10s"), ("10s", "no assigner could")] {
        let output = run(&["bench", "soak", "--for", length, "--assigners", &nobody]);
        assert_eq!(output.status.code(), Some(2));
        assert!(text(&output.stderr).contains(expected), "{}", text(&output.stderr));
    }
}
