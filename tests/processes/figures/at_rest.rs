//! The CPU time of a small cluster without requests.

use std::net::TcpListener;
use std::thread::{sleep, spawn};
use std::time::Duration;

use mandoline_tests::jobs::apply_job;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_ports, local};

use crate::at_rest::start_on_free_ports;
use crate::large_cluster::cpu_time;

const WATCHED: Duration = Duration::from_secs(60);

#[test]
#[ignore = "a measurement: needs an idle machine and an optimised program"]
fn three_assigners_five_gates_and_two_proxies() {
    let nodes = Nodes::start(3, &[]);
    let list = &nodes.list;
    let spec = "{name: kv, consistency: exclusive}";
    apply_job(list, spec);
    let gates = Vec::from_iter(free_ports(5).into_iter().map(|port| {
        let server = local(port);
        let (mut gate, _) = start_on_free_ports(format!(
            "agent --job kv --assigners {list} --gate PORT --for {server} --key path:0 -- sleep 600"
        ));
        gate.event("Health check failed", &[]);
        let server = TcpListener::bind(server).unwrap();
        spawn(move || server.incoming().for_each(drop));
        gate.event("Task is registered", &[]);
        gate
    }));
    let proxy =
        || start_on_free_ports(format!("proxy --assigners {list} --listen PORT --admin PORT")).0;
    let proxies = vec![proxy(), proxy()];

    let kinds = [("assigner", &nodes.nodes), ("gate", &gates), ("proxy", &proxies)];
    let all = kinds.iter().flat_map(|(kind, all)| all.iter().map(move |it| (kind, it.id())));
    let before = Vec::from_iter(all.map(|(kind, id)| (kind, id, cpu_time(id))));
    sleep(WATCHED);
    let shares = before.into_iter().map(|(kind, id, before)| {
        let percent = 100.0 * (cpu_time(id) - before).div_duration_f64(WATCHED);
        println!("{kind}: {percent:.2} % of a core");
        percent
    });
    assert!(shares.fold(0.0, f64::max) < 2.0);
}
