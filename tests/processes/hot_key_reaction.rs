//! A key becomes hot, and the load is soon even again. Runs `mandoline bench reaction` once for each kind, with rounds
//! a fifth as long as by default. In shorter ones, there are too few requests to measure the load beside other tests.

use serde_json::Value;
use tokio::time::timeout;

use crate::callers::{PATIENCE, my_turn, program};
use crate::harness::text;

/// The bench measures the load in windows of 2 s. On a busy machine, chance alone can keep these windows uneven for a
/// whole run. So another run may show that the balancer evens the load out. Requests may not fail in any run.
const ATTEMPTS: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_hot_key_is_evened_out_in_a_few_rounds() {
    let _turn = my_turn().await;
    for _ in 0..ATTEMPTS {
        let found = reaction().await;
        assert_eq!(found["failed"], 0, "{found}");
        if found["never"] == 0 {
            return;
        }
    }
    panic!("the load stayed uneven in {ATTEMPTS} runs");
}

/// Runs the bench, and returns its results. It exits with 1 if the load stayed uneven.
async fn reaction() -> Value {
    // Few enough requests for a debug build on a busy machine, and still enough to measure the load of two tasks.
    let words =
        "bench reaction --runs 1 --report-every 1s --balance-every 2s --tasks 2 --rate 150 --json";
    let bench =
        tokio::process::Command::new(program()).args(words.split(' ')).kill_on_drop(true).output();
    // A run gives up after twelve rounds, and there are four waits of that length.
    let output = timeout(PATIENCE * 3, bench).await.expect("the bench ends in time").unwrap();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    println!("{out}{err}");
    let last = out.lines().last().unwrap_or_else(|| panic!("no results: {err}"));
    serde_json::from_str(last).unwrap_or_else(|error| panic!("{error}: {out}{err}"))
}
