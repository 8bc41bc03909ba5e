//! Runs `bench fleet` with a small fleet. The figures are left to an optimised program on an idle machine.

use serde_json::Value;

use crate::callers::my_turn_blocking;
use crate::harness::{run, text};

fn bench(flags: &str) -> Value {
    try_bench(flags).unwrap_or_else(|error| panic!("{error}"))
}

fn try_bench(flags: &str) -> Result<Value, String> {
    let _turn = my_turn_blocking();
    let line = format!("bench fleet --json {flags}");
    let output = run(&line.split(' ').collect::<Vec<_>>());
    serde_json::from_slice(&output.stdout)
        .map_err(|error| format!("{error}: {}", text(&output.stderr)))
}

#[test]
fn tasks_of_a_small_fleet_register_and_keep_their_sessions() {
    let found = bench("--only leader,registrations --tasks 20 --seconds 2 --at-once 20");
    let leader = &found["leader"][0];
    assert_eq!(leader["slices"], 640, "{found}");
    assert!(leader["heartbeats"].as_u64() > Some(0), "{found}");
    assert!(leader["reports"].as_u64() > Some(0), "{found}");
    assert!(found["registrations"][0]["updates"].as_u64() >= Some(20), "{found}");
}

#[test]
fn watchers_get_all_changes_beside_one_that_does_not_read() {
    let found = bench("--only slow-watchers,connects --watchers 20 --changes 20 --at-once 20");
    let [grpc, sse] = [0, 1].map(|kind| &found["slow_watchers"][kind]);
    assert_eq!((&grpc["kind"], &sse["kind"]), (&"grpc".into(), &"sse".into()), "{found}");
    assert_eq!(grpc["lagging"], 1.0, "{found}");
    for kind in [0, 1] {
        assert_eq!(found["connects"][kind]["opened"], 20.0, "{found}");
    }
}

#[test]
fn more_than_a_thousand_watchers_get_server_sent_events() {
    let found = bench("--only sse --watchers 1100 --changes 1");
    assert_eq!(found["sse"][0]["watchers"], 1_100, "{found}");
}

#[test]
fn a_whole_cluster_shows_what_each_process_uses() {
    let flags = "--only sizes --tasks 20 --watchers 20 --seconds 2 --changes 1";
    // On a busy machine the three assigners may elect another leader, and the bench's tasks do not follow.
    let found = (0..3).find_map(|_| try_bench(flags).ok()).unwrap_or_else(|| bench(flags));
    let usage = &found["sizes"][0];
    for process in ["leader", "follower", "distributor", "proxy"] {
        assert!(usage[process]["core_percent"].as_f64() > Some(0.0), "{found}");
        assert!(usage[process]["memory_mib"].as_f64() > Some(1.0), "{found}");
    }
    assert!(usage["received_kib_per_second"].as_f64() > Some(0.0), "{found}");
}
