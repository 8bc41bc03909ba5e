//! The leader dies, and callers that do not need the control plane do not notice. Runs `mandoline bench failover` with
//! fewer rounds.

use serde_json::Value;

use crate::callers::{PATIENCE, my_turn, program};
use crate::harness::text;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_fails_and_nothing_is_lost_when_the_leader_dies() {
    let _turn = my_turn().await;
    let bench = tokio::process::Command::new(program())
        .args(["bench", "failover", "--kills", "3", "--polite", "3", "--rate", "200", "--json"])
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(PATIENCE * 2, bench).await;
    let output = output.expect("the bench ends in time").unwrap();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    println!("{out}");
    assert!(output.status.success(), "{out}{err}");
    let found: Value = serde_json::from_str(out.lines().last().unwrap()).unwrap();
    assert_eq!((&found["kills"], &found["polite"]), (&3.into(), &3.into()));
    assert_eq!(found["failed"], 0, "{out}{err}");
    assert_eq!(found["lost"], 0, "{out}{err}");
    assert!(found["requests"].as_u64().unwrap() > 300, "hardly any load: {out}");
    // A leader that is told to stop hands over first, so changes do not wait for an election timeout. Times depend on
    // the machine, so this compares two of the same run.
    let half = |figure: &str| found[figure]["p50"].as_f64().unwrap();
    let (killed, polite) = (half("next_change_ms"), half("polite_next_change_ms"));
    assert!(polite < killed, "{polite} ms, and {killed} ms after a kill: {out}{err}");
}
