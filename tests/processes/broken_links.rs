//! Single links break, and the service goes on.

use std::net::SocketAddr;

use mandoline_tests::http::ask;
use mandoline_tests::ports::local;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::hosted_cluster::{CALLERS, HostedCluster};
use crate::hosts::port_of;

const KEYS: usize = 40;

/// Returns the sessions of all tasks, once this many have slices.
fn sessions(cluster: &HostedCluster, count: usize) -> Vec<Value> {
    until("all tasks to serve", || {
        let tasks = cluster.json(&["task", "list"]);
        let serving = tasks.as_array()?.iter().filter(|task| task["slices"].as_u64() > Some(0));
        let sessions: Vec<Value> = serving.map(|task| task["session"].clone()).collect();
        (sessions.len() == count).then_some(sessions)
    })
}

/// Asks each proxy for each key, and demands this status.
fn ask_all(cluster: &HostedCluster, proxies: &[SocketAddr], method: &str, status: u16) {
    cluster.hosts.within(CALLERS, || {
        for (proxy, key) in proxies.iter().flat_map(|proxy| (0..KEYS).map(move |key| (proxy, key)))
        {
            let response = ask(*proxy, method, &format!("/kv/{key}"), "").unwrap();
            assert_eq!(response.status, status, "{response:?}");
        }
    });
}

#[test]
#[ignore = "needs the right to create network namespaces"]
fn tasks_that_reach_three_followers_of_five_nodes_keep_their_keys() {
    const TASKS: usize = 6;
    let cluster = HostedCluster::start(5, 1);
    cluster.apply("name: near\n");
    cluster.apply("name: sole\nconsistency: exclusive\n");
    let jobs_and_ports = [("near", 9000), ("near", 9001), ("sole", 9002), ("sole", 9003)];
    let tasks = jobs_and_ports.map(|(job, port)| cluster.task(TASKS, job, port));
    let before = sessions(&cluster, 4);
    for job in ["near", "sole"] {
        cluster.json(&["assignment", "freeze", job]);
    }
    let running = [cluster.proxy("near", 8080), cluster.proxy("sole", 8090)];
    let proxies = running.each_ref().map(|(_, address)| *address);
    ask_all(&cluster, &proxies, "PUT", 204);
    let served_until = |cluster: &HostedCluster, what, is_over: &dyn Fn() -> bool| {
        until(what, || {
            ask_all(cluster, &proxies, "GET", 200);
            is_over().then_some(())
        });
    };
    let relays = || tasks.each_ref().map(|task| task.stderr().matches("Attached through").count());

    // A task asks the node after the leader first.
    let leader = cluster.leader();
    let unreached = [leader, leader % 5 + 1];
    cluster.hosts.cut(&unreached, &[TASKS]);
    served_until(&cluster, "the alarm", &|| cluster.alarm("tasks_relayed").is_some());
    let alarm = cluster.alarm("tasks_relayed").unwrap();
    assert!(alarm.contains(&format!("cannot reach the leader n{leader}")), "{alarm}");

    for signal in [Signal::STOP, Signal::KILL] {
        let log = tasks[0].stderr();
        let line = log.lines().rfind(|line| line.contains("Attached through")).unwrap();
        let is_relay = |host: &usize| line.contains(&port_of(*host, 7400).to_string());
        let relay = cluster.node_hosts().find(is_relay).unwrap();
        let relays_before = relays()[0];
        cluster.nodes[relay - 1].as_ref().unwrap().signal(signal);
        served_until(&cluster, "another relay", &|| relays()[0] > relays_before);
    }

    cluster.hosts.mend(&unreached, &[TASKS]);
    cluster.nodes.iter().flatten().for_each(|node| node.signal(Signal::CONT));
    served_until(&cluster, "the tasks to return", &|| cluster.alarm("tasks_relayed").is_none());
    assert_eq!(sessions(&cluster, 4), before);
}

#[test]
#[ignore = "needs the right to create network namespaces"]
fn a_proxy_leaves_a_node_that_has_lost_its_peers() {
    const TASKS: usize = 4;
    let cluster = HostedCluster::start(3, 1);
    cluster.apply("name: kv\n");
    let _stays = cluster.task(TASKS, "kv", 9000);
    let dies = cluster.task(TASKS, "kv", 9001);
    sessions(&cluster, 2);
    let (proxy, address) = cluster.proxy("kv", 8080);
    // The proxy may be ready a moment before its log names the source.
    let line = until("the proxy's source", || {
        proxy.stderr().lines().rfind(|line| line.contains("Watch is live")).map(str::to_owned)
    });
    let is_source = |host: &usize| line.contains(&port_of(*host, 7400).to_string());
    let source = cluster.node_hosts().find(is_source).unwrap();
    cluster.hosts.cut(&[source], &[1, 2, 3]);
    drop(dies);

    let alarm = until("the alarm", || cluster.alarm("no_leader"));
    assert!(alarm.starts_with(&format!("n{source} hears no leader, but n")), "{alarm}");
    assert!(!alarm.contains("restore"), "{alarm}");
    // No request is sent yet, so no task tells the proxy of a newer assignment.
    until("the proxy to find a node with a leader", || {
        let page = cluster.hosts.within(CALLERS, || ask(local(8081), "GET", "/metrics", ""))?;
        let has_left = proxy.stderr().contains("The source hears no leader");
        (has_left && page.body.contains("leaderless_seconds{job=\"kv\"} 0")).then_some(())
    });
    ask_all(&cluster, &[address], "PUT", 204);
}
