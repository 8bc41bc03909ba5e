//! Commands to assigners that do not answer. A query goes to the next one. A change does so only if
//! it certainly had no effect.

use std::net::TcpListener;

use mandoline_tests::command::{assert_success, json, run, run_with, text};
use mandoline_tests::http::until_ready;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_address, local};
use mandoline_tests::wait::until;
use rustix::process::Signal;

#[test]
fn a_change_is_made_whichever_of_three_nodes_hangs() {
    let cluster = Nodes::start(3, &[]);
    for (index, (hangs, address)) in cluster.nodes.iter().zip(cluster.list.split(',')).enumerate() {
        let others = cluster.list.split(',').filter(|other| *other != address);
        let list = [address].into_iter().chain(others).collect::<Vec<_>>().join(",");
        hangs.signal(Signal::STOP);
        // One of the suspended nodes is the leader, so the others elect a new one first.
        let args = ["job", "apply", "-", "--timeout", "1m", "--assigners", &list];
        let applied = run_with(&args, &format!("name: kv{index}\n"));
        hangs.signal(Signal::CONT);
        assert_success(&applied);
        until_ready(address.parse().unwrap());
    }
}

#[test]
fn a_node_that_does_not_answer_is_passed_over_and_a_lone_survivor_says_why() {
    let mut cluster = Nodes::start(2, &[]);
    let [at_first, at_second] = [0, 1].map(|index| local(cluster.ports[index]));
    // Accepts connections, but never answers.
    let mute = TcpListener::bind("127.0.0.1:0").unwrap();
    let mute = mute.local_addr().map(|address| (mute, address.to_string())).unwrap();
    let gone = free_address().to_string();
    let apply = |assigners: &str| {
        let args = ["job", "apply", "-", "--if-version", "0", "--timeout", "1m"];
        run_with(&[&args[..], &["--assigners", assigners]].concat(), "name: kv\n")
    };
    let jobs = |assigners: &str| {
        json(&["job", "list", "-o", "json", "--timeout", "1m", "--assigners", assigners])
    };

    let behind_mute = format!("{},{at_second}", mute.1);
    assert_eq!(jobs(&behind_mute).as_array().map(Vec::len), Some(0), "a question goes to the next");
    let applied = apply(&behind_mute);
    assert!(applied.status.success(), "so does a change: {}", text(&applied.stderr));
    assert_eq!(jobs(&format!("{gone},{at_first}")).as_array().map(Vec::len), Some(1));

    // The remaining node cannot lead alone.
    cluster.nodes[0].signal(Signal::KILL);
    cluster.nodes[0].ended();
    let both = format!("{at_first},{at_second}");
    let led_by_nobody = || {
        let refused = run_with(&["job", "apply", "-", "--assigners", &both], "name: kv2\n");
        assert_eq!(refused.status.code(), Some(2));
        let err = text(&refused.stderr);
        // The remaining node may need a moment to notice that.
        err.contains("no assigner could answer").then_some(err)
    };
    let err = until("the survivor to know no leader", led_by_nobody);
    assert!(err.contains("no leader within") && err.contains("more than half"), "{err}");
    assert!(!err.contains("mandoline dev"), "{err}");
    let transfer = run(&["cluster", "transfer", "--assigners", &gone]);
    assert!(text(&transfer.stderr).contains("mandoline dev"), "{}", text(&transfer.stderr));
}
