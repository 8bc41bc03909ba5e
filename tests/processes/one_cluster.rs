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
struct Seat {
    client: String,
    peer: String,
}

impl Seat {
    fn new() -> Self {
        let [client, peer] = free_ports(2)[..] else { unreachable!("two were asked for") };
        Self { client: local(client).to_string(), peer: local(peer).to_string() }
    }

    fn start(&self, dir: &Path, how: &[&str]) -> Process {
        spawn_node(&self.client, &self.peer, dir.to_str().unwrap(), how)
    }

    fn until_answers(&self, page: &str) {
        let answer = || ask(self.client.parse().unwrap(), "GET", page, "");
        until(page, || answer().filter(|answer| answer.status == 200));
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
fn lose_founder(seats: &[Seat; 3], data: &Path) -> [Process; 2] {
    let _first = seats[0].found(&data.join("0"));
    let join = ["--join", &seats[0].peer];
    let others = [1, 2].map(|place| seats[place].start(&data.join(place.to_string()), &join));
    seats[1].until_answers("/readyz");
    until("three voters", || {
        let status = json(&["cluster", "status", "-o", "json", "--assigners", &seats[1].client]);
        let voters = status["nodes"].as_array()?.iter().filter(|node| node["voter"] == true);
        (voters.count() == 3 && status["nodes"][2]["change"].is_null()).then_some(())
    });
    others
}

#[test]
fn a_restored_cluster_beside_nodes_of_the_old_one_goes_on_and_raises_an_alarm() {
    let data = tempfile::tempdir().unwrap();
    let seats = [(); 3].map(|()| Seat::new());
    let _others = lose_founder(&seats, data.path());
    let file = data.path().join("backup");
    let dir = data.path().join("restored");
    let file = file.to_str().unwrap();
    until("a snapshot", || {
        run(&["snapshot", "save", file, "--assigners", &seats[1].client])
            .status
            .success()
            .then_some(())
    });
    assert!(
        run(&["snapshot", "restore", file, "--data-dir", dir.to_str().unwrap()]).status.success()
    );
    let _restored = seats[0].start(&dir, &["--init"]);
    assert_eq!(raised(&seats[0].client, "foreign_cluster")["node"], 1);
}

#[test]
fn a_member_that_founds_a_cluster_on_an_empty_disk_stops_for_good() {
    let data = tempfile::tempdir().unwrap();
    let seats = [(); 3].map(|()| Seat::new());
    let dir = |name: &str| data.path().join(name);
    let _others = lose_founder(&seats, data.path());
    for _ in 0..2 {
        let mut again = seats[0].start(&dir("empty"), &["--init"]);
        assert_eq!(again.ended(), Some(2));
        let log = again.stderr();
        assert!(log.contains("founded a second cluster") && log.contains("--join"), "{log}");
    }
    let _replaced = seats[0].start(&dir("emptied"), &["--join", &seats[1].peer]);
    seats[0].until_answers("/readyz");
}

#[test]
fn a_node_that_has_not_joined_passes_commands_on_to_the_next() {
    let data = tempfile::tempdir().unwrap();
    let [member, new, nobody] = [(); 3].map(|()| Seat::new());
    let _member = member.found(&data.path().join("member"));
    let _new = new.start(&data.path().join("new"), &["--join", &nobody.peer]);
    new.until_answers("/livez");
    let both = format!("{},{}", new.client, member.client);
    let file = data.path().join("backup");
    for (command, says) in [
        (&["job", "get", "kv"][..], "name: kv"),
        (&["check"], "n1"),
        (&["snapshot", "save", file.to_str().unwrap()], "1 job"),
    ] {
        let passed = text(&run(&[command, &["--assigners", &both]].concat()).stdout);
        assert!(passed.contains(says), "{command:?}: {passed}");
        let alone = run(&[command, &["--assigners", &new.client]].concat());
        assert!(text(&alone.stderr).contains("has not joined"), "{command:?}: {alone:?}");
    }
}

#[test]
fn a_list_of_two_clusters_is_noticed_and_gives_no_key_two_owners() {
    let data = tempfile::tempdir().unwrap();
    let seats = [(); 2].map(|()| Seat::new());
    let _nodes = [0, 1].map(|place| seats[place].found(&data.path().join(place.to_string())));
    let both = format!("{},{}", seats[0].client, seats[1].client);
    let check = run(&["check", "--assigners", &both]);
    assert!(
        check.status.code() == Some(1) && text(&check.stdout).contains("clusters_differ"),
        "{check:?}"
    );

    let task = demo_task("t", &both);
    task.until_logged("belong to two clusters");
    let file = data.path().join("backup");
    for seat in &seats {
        assert_eq!(
            json(&["task", "list", "-o", "json", "--assigners", &seat.client])[0],
            serde_json::Value::Null
        );
        assert!(
            run(&["snapshot", "save", file.to_str().unwrap(), "--assigners", &seat.client])
                .status
                .success()
        );
    }
    let cluster = |args: &[&str]| json(&[args, &["-o", "json"]].concat())["cluster"].clone();
    let previous = data.path().join("backup.previous");
    let kept = cluster(&["snapshot", "verify", previous.to_str().unwrap()]);
    assert_eq!(kept, cluster(&["cluster", "status", "--assigners", &seats[0].client]));
}
