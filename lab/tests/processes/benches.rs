//! One small run of each bench, so that none breaks unnoticed.
//!
//! No test judges a time or a rate. Some benches also count failed requests, lost changes or second
//! owners, and these counts must be zero on any machine.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;

use mandoline_tests::command::{assert_success, command_of, run, text};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::{path_in, program, tls_file, write_file};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::wait::until;
use serde_json::Value;

/// Runs the lab. It finds the binary under test beside itself.
fn lab(args: &[&str]) -> Output {
    command_of(&program().with_file_name("mandoline-lab"), args).output().unwrap()
}

/// Asserts that the lab ends with an error that contains this text.
#[track_caller]
fn assert_fails(args: &[&str], expected: &str) {
    let output = lab(args);
    let stderr = text(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains(expected), "{args:?}: {stderr}");
}

/// Runs a bench, and returns its results. The exit code 1 can mean that a figure misses its goal.
fn bench(flags: &str) -> Value {
    let line = format!("{flags} --json");
    let output = lab(&line.split(' ').collect::<Vec<_>>());
    eprintln!("{}", text(&output.stderr));
    assert!(matches!(output.status.code(), Some(0 | 1)), "{line}: {}", output.status);
    serde_json::from_str(text(&output.stdout).lines().last().expect("there are results")).unwrap()
}

/// Runs a bench, and checks the figures at these JSON pointers.
pub(crate) fn check(flags: &str, zero: &[&str], positive: &[&str]) -> Value {
    let found = bench(flags);
    let figure = |pointer: &str| found.pointer(pointer).and_then(Value::as_f64);
    for pointer in zero {
        assert_eq!(figure(pointer), Some(0.0), "{pointer}: {found}");
    }
    for pointer in positive {
        assert!(figure(pointer) > Some(0.0), "{pointer}: {found}");
    }
    found
}

#[test]
fn failover_fails_no_request_and_loses_no_change() {
    check(
        "failover --kills 3 --polite 3 --rate 200",
        &["/failed", "/lost"],
        &["/requests", "/kills", "/polite"],
    );
}

#[test]
fn handoff_never_finds_two_owners() {
    check("handoff --moves 5", &["/both"], &["/moves"]);
}

#[test]
fn rolling_fails_no_request() {
    let failed = ["/exclusive/failed", "/affinity/failed"];
    check("rolling --tasks 2 --rate 100 --keys 100", &failed, &["/exclusive/requests"]);
}

#[test]
fn crash_finds_no_new_owner_before_the_lease_ends() {
    check("crash --kills 2", &["/early"], &["/first_s"]);
}

#[test]
fn reaction_fails_no_request() {
    let flags = "reaction --runs 1 --report-every 1s --balance-every 2s --tasks 2 --rate 150";
    check(flags, &["/failed"], &[]);
}

#[test]
fn route_gives_figures() {
    check("route --batches 3 --slices 10", &[], &["/slices"]);
}

#[test]
#[ignore = "needs HAProxy, wrk and h2load"]
fn proxy_fails_no_request() {
    let flags = "proxy --quick --only browser,haproxy-browser,tls";
    check(flags, &["/failed"], &["/requests"]);
}

#[test]
#[ignore = "needs wrk and h2load"]
fn proxy_fails_if_no_grpc_call_is_answered() {
    // This program is ours, except that its proxy speaks no HTTP/2.
    let script = format!(
        r#"#!/bin/sh
[ "$1" = proxy ] && sed -i 's/^listen: \(.*\)/listeners: [{{address: "\1", http2: false}}]/' "$3"
exec '{}' "$@"
"#,
        program().display()
    );
    let folder = tempfile::tempdir().unwrap();
    let broken = write_file(folder.path(), "broken", &script);
    fs::set_permissions(&broken, Permissions::from_mode(0o755)).unwrap();

    let args = ["proxy", "--quick", "--only", "grpc", "--program", &broken];
    assert_fails(&args, "grpc does not answer");
}

#[test]
#[ignore = "needs nginx and HAProxy"]
fn caches_have_hits_behind_each_balancer() {
    let found = bench("caches --phase 2s --step 100ms --capacity 20 --load zipf:0.99,keys=20");
    let trials = found["trials"].as_array().unwrap();
    assert_eq!(trials.len(), 12, "{found}");
    for trial in trials {
        assert!(trial["hit_percent"].as_f64() > Some(0.0), "{trial}");
    }
}

#[test]
fn overload_gives_figures() {
    check("overload --seconds 5 --times 1", &[], &["/mandoline/success"]);
}

#[test]
fn fleet_registers_tasks_that_keep_their_sessions() {
    let flags = "fleet --only leader,registrations --tasks 20 --seconds 2 --at-once 20";
    let found = check(flags, &[], &["/leader/0/heartbeats", "/leader/0/reports"]);
    assert_eq!(found["leader"][0]["slices"], 640, "{found}");
    assert!(found["registrations"][0]["updates"].as_u64() >= Some(20), "{found}");
}

#[test]
fn fleet_gets_all_changes_beside_a_watcher_that_does_not_read() {
    let found =
        bench("fleet --only slow-watchers,connects --watchers 20 --changes 20 --at-once 20");
    assert_eq!(found["slow_watchers"][0]["lagging"], 1.0, "{found}");
    for (index, kind) in ["grpc", "sse"].into_iter().enumerate() {
        assert_eq!(found["slow_watchers"][index]["kind"], kind, "{found}");
        assert_eq!(found["connects"][index]["opened"], 20.0, "{found}");
    }
}

#[test]
fn fleet_gets_server_sent_events_for_more_than_a_thousand_watchers() {
    let found = bench("fleet --only sse --watchers 1100 --changes 1");
    assert_eq!(found["sse"][0]["watchers"], 1_100, "{found}");
}

#[test]
fn soak_measures_each_process_of_a_cluster_with_tls_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    let data = path("data");
    fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let [assigner, peer] = free_addresses().map(|it| it.to_string());
    let authority = tls_file("authority.pem");
    let certificate = tls_file("node.pem");
    let key = tls_file("node.key");
    let access = ["--tls-ca", &authority, "--token-file", &token];
    let own = ["--init", "--tls-cert", &certificate, "--tls-key", &key];
    let _node = spawn_node(&assigner, &peer, &data, &[&own[..], &access].concat());
    let to_cluster = [&["--assigners", &assigner], &access[..]].concat();
    let output_of = |args: &[&str]| run(&[args, &to_cluster].concat());
    until("a leader", || {
        let status = output_of(&["status", "-o", "json"]);
        serde_json::from_slice::<Value>(&status.stdout).ok()?["leader"].as_u64()
    });

    let output = lab(&[&["soak", "--for", "10s", "--json"], &to_cluster[..]].concat());
    assert_success(&output);
    let found: Value = serde_json::from_slice(&output.stdout).unwrap();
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
fn soak_refuses_a_run_that_cannot_work() {
    let nobody = free_address().to_string();
    for (length, expected) in [("1s", "choose from 10s"), ("10s", "no assigner could")] {
        assert_fails(&["soak", "--for", length, "--assigners", &nobody], expected);
    }
}

#[test]
fn benches_refuse_sizes_that_make_no_sense() {
    for (words, why) in [
        ("handoff --moves 0", "0 is not in 1..=10000"),
        ("handoff --state-kib 65537", "65537 is not in 0..=65536"),
        ("crash --kills 0", "0 is not in 1..=1000"),
        ("rolling --tasks 1", "1 is not in 2..=50"),
        ("rolling --keys 99", "99 is not in 100..=1000000"),
        ("rolling --rate many", "invalid value 'many'"),
    ] {
        assert_fails(&words.split(' ').collect::<Vec<_>>(), why);
    }
}

#[test]
fn a_missing_binary_is_named_with_the_next_step() {
    for expected in ["there is no file /nowhere/mandoline", "name one with --program"] {
        assert_fails(&["crash", "--program", "/nowhere/mandoline"], expected);
    }
}
