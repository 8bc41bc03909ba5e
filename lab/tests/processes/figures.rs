//! `mandoline-lab fleet --only sizes`. Its tasks do not follow a new leader, so an election
//! ends the run.

use crate::benches::check;

#[test]
#[ignore = "a measurement: needs an idle machine"]
fn a_whole_cluster_shows_what_each_process_uses() {
    let flags = "fleet --only sizes --tasks 20 --watchers 20 --seconds 2 --changes 1";
    let found = check(flags, &[], &["/sizes/0/received_kib_per_second"]);
    for process in ["leader", "follower", "distributor", "proxy"] {
        let usage = &found["sizes"][0][process];
        assert!(usage["core_percent"].as_f64() > Some(0.0), "{found}");
        assert!(usage["memory_mib"].as_f64() > Some(1.0), "{found}");
    }
}
