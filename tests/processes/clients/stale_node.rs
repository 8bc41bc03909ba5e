//! A client in another language leaves a node that has lost its peers, also behind a distributor.

use mandoline_tests::command::json;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use crate::clients::driver::{Driver, other_drivers};
use crate::hosted_cluster::{CALLERS, HostedCluster};
use crate::hosts::port_of;

#[test]
#[ignore = "needs the drivers of the other languages, and the right to create network namespaces"]
fn each_client_follows_the_cluster_whichever_node_is_cut_off() {
    const DISTRIBUTOR: &str = "127.0.0.1:7500";
    let cluster = HostedCluster::start(3, 0);
    cluster.apply("name: kv\n");
    let args = ["distributor", "--job", "kv", "--listen", DISTRIBUTOR, "--upstream", &cluster.list];
    let _distributor = cluster.hosts.within(CALLERS, || Process::start(&args));
    let mut drivers = Vec::new();
    for command in other_drivers() {
        for sources in [&cluster.list, DISTRIBUTOR] {
            let mut driver = cluster.hosts.within(CALLERS, || Driver::start(&command, sources));
            driver.ready();
            drivers.push((format!("{command} at {sources} to follow"), driver));
        }
    }
    let mut tasks = Vec::new();
    for node in cluster.node_hosts() {
        cluster.hosts.cut(&[node], &[1, 2, 3]);
        let port = 9000 + node as u16;
        tasks.push(cluster.task(CALLERS, "kv", port));
        let other = port_of(node % 3 + 1, 7400).to_string();
        let newest = || {
            let args = ["job", "get", "kv", "-o", "json", "--assigners", &other];
            cluster.hosts.within(CALLERS, || json(&args))
        };
        until("the task to be registered", || {
            (newest()["tasks"].as_array()?.len() == node).then_some(())
        });
        for (what, driver) in &mut drivers {
            until(what, || (newest()["generation"] == driver.ask("generation")).then_some(()));
        }
        cluster.hosts.mend(&[node], &[1, 2, 3]);
        cluster.until_whole();
    }
}
