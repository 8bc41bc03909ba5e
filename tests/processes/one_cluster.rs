//! There is one cluster, whatever a lost disk or a wrong list of addresses suggests.

use std::path::Path;

use mandoline_tests::command::{json, run, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::demo_task;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use crate::alarms::raised;

/// The addresses of a node.
struct NodeAddresses {
    client: String,
    peer: String,
}

impl NodeAddresses {
    fn new() -> Self {
        let [client, peer] = free_ports(2)[..] else { unreachable!("two were asked for") };
        Self { client: local(client).to_string(), peer: local(peer).to_string() }
    }

    fn start(&self, dir: &Path, how: &[&str]) -> Process {
        spawn_node(&self.client, &self.peer, dir.to_str().unwrap(), how)
    }

    fn until_answers(&self, page: &str) {
        let response = || ask(self.client.parse().unwrap(), "GET", page, "");
        until(page, || response().filter(|response| response.status == 200));
    }

    /// Founds a cluster with an exclusive job.
    fn found(&self, dir: &Path) -> Process {
        let node = self.start(dir, &["--init"]);
        self.until_answers("/readyz");
        let spec = "name: kv\nconsistency: exclusive\n";
        assert!(
            run_with(&["job", "apply", "-", "--assigners", &self.client], spec).status.success()
        );
        node
    }
}

/// Starts three voters, and kills the founder. Returns the two others.
fn lose_founder(nodes: &[NodeAddresses; 3], data: &Path) -> [Process; 2] {
    let _first = nodes[0].found(&data.join("0"));
    let join = ["--join", &nodes[0].peer];
    let others = [1, 2].map(|index| nodes[index].start(&data.join(index.to_string()), &join));
    nodes[1].until_answers("/readyz");
    until("three voters", || {
        let status = json(&["cluster", "status", "-o", "json", "--assigners", &nodes[1].client]);
        let voters = status["nodes"].as_array()?.iter().filter(|node| node["voter"] == true);
        (voters.count() == 3 && status["nodes"][2]["change"].is_null()).then_some(())
    });
    others
}

#[test]
fn a_restored_cluster_beside_nodes_of_the_old_one_goes_on_and_raises_an_alarm() {
    let data = tempfile::tempdir().unwrap();
    let nodes = [(); 3].map(|()| NodeAddresses::new());
    let _others = lose_founder(&nodes, data.path());
    let file = data.path().join("backup");
    let dir = data.path().join("restored");
    let file = file.to_str().unwrap();
    until("a snapshot", || {
        run(&["snapshot", "save", file, "--assigners", &nodes[1].client])
            .status
            .success()
            .then_some(())
    });
    assert!(
        run(&["snapshot", "restore", file, "--data-dir", dir.to_str().unwrap()]).status.success()
    );
    let _restored = nodes[0].start(&dir, &["--init"]);
    assert_eq!(raised(&nodes[0].client, "foreign_cluster")["node"], 1);
}

#[test]
fn a_member_that_founds_a_cluster_on_an_empty_disk_stops_for_good() {
    let data = tempfile::tempdir().unwrap();
    let nodes = [(); 3].map(|()| NodeAddresses::new());
    let dir = |name: &str| data.path().join(name);
    let _others = lose_founder(&nodes, data.path());
    for _ in 0..2 {
        let mut again = nodes[0].start(&dir("empty"), &["--init"]);
        assert_eq!(again.ended(), Some(2));
        let log = again.stderr();
        assert!(log.contains("founded a second cluster") && log.contains("--join"), "{log}");
    }
    let _replaced = nodes[0].start(&dir("emptied"), &["--join", &nodes[1].peer]);
    nodes[0].until_answers("/readyz");
}

#[test]
fn a_node_that_has_not_joined_passes_commands_on_to_the_next() {
    let data = tempfile::tempdir().unwrap();
    let [member, new, nobody] = [(); 3].map(|()| NodeAddresses::new());
    let _member = member.found(&data.path().join("member"));
    let _new = new.start(&data.path().join("new"), &["--join", &nobody.peer]);
    new.until_answers("/livez");
    let both = format!("{},{}", new.client, member.client);
    let file = data.path().join("backup");
    for (command, expected) in [
        (&["job", "get", "kv"][..], "name: kv"),
        (&["check"], "n1"),
        (&["snapshot", "save", file.to_str().unwrap()], "1 job"),
    ] {
        let passed = text(&run(&[command, &["--assigners", &both]].concat()).stdout);
        assert!(passed.contains(expected), "{command:?}: {passed}");
        let alone = run(&[command, &["--assigners", &new.client]].concat());
        assert!(text(&alone.stderr).contains("has not joined"), "{command:?}: {alone:?}");
    }
}

#[test]
fn a_list_of_two_clusters_is_noticed_and_gives_no_key_two_owners() {
    let data = tempfile::tempdir().unwrap();
    let nodes = [(); 2].map(|()| NodeAddresses::new());
    let _nodes = [0, 1].map(|index| nodes[index].found(&data.path().join(index.to_string())));
    let both = format!("{},{}", nodes[0].client, nodes[1].client);
    let check = run(&["check", "--assigners", &both]);
    assert!(
        check.status.code() == Some(1) && text(&check.stdout).contains("clusters_differ"),
        "{check:?}"
    );

    let task = demo_task("t", &both);
    task.until_logged("belong to two clusters");
    let file = data.path().join("backup");
    for node in &nodes {
        assert_eq!(
            json(&["task", "list", "-o", "json", "--assigners", &node.client])[0],
            serde_json::Value::Null
        );
        assert!(
            run(&["snapshot", "save", file.to_str().unwrap(), "--assigners", &node.client])
                .status
                .success()
        );
    }
    let cluster = |args: &[&str]| json(&[args, &["-o", "json"]].concat())["cluster"].clone();
    let previous = data.path().join("backup.previous");
    let previous_cluster = cluster(&["snapshot", "verify", previous.to_str().unwrap()]);
    assert_eq!(previous_cluster, cluster(&["cluster", "status", "--assigners", &nodes[0].client]));
}
