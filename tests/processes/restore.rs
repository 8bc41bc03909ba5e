//! A cluster that has lost all its disks is restored from a snapshot. Callers go on, and no
//! exclusive key ever has two owners.

use std::path::Path;

use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, TaskProcess};
use mandoline_tests::command::{generation_of, run, run_with, text};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::{path_in, program};
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::callers::{Callers, ask, assert_none, kv};

const KEYS: usize = 60;
/// The hold-off of 60 s with its margin, an election, and a plan.
const OWNERS_WITHIN: std::time::Duration = std::time::Duration::from_secs(120);

/// Runs a command on the cluster, and returns its output.
fn command(cluster: &Cluster, args: &[&str], input: &str) -> Value {
    let assigners: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let output =
        run_with(&[args, &["-o", "json", "--assigners", &assigners.join(",")]].concat(), input);
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Starts a task of the exclusive job.
fn lock_task(cluster: &Cluster, name: &str) -> TaskProcess {
    let [address, watch] = free_addresses();
    let assigners: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let args = ["demo", "task", "--job", "locks", "--name", name, "--listen", &address.to_string()];
    let more = ["--watch-listen", &watch.to_string(), "--assigners", &assigners.join(",")];
    let args: Vec<String> = args.iter().chain(&more).map(ToString::to_string).collect();
    let process = Process::start_logged(program(), name, &args, cluster.dir()).unwrap();
    TaskProcess { name: name.to_owned(), address, watch, process }
}

/// Returns how many of the tasks serve a key.
async fn owners(tasks: &[TaskProcess; 2], key: usize) -> usize {
    let mut owners = 0;
    for task in tasks {
        let response = ask(&mut None, task.address, "GET", key).await;
        owners += usize::from(response.is_ok_and(|response| matches!(response.status, 200 | 404)));
    }
    owners
}

/// Loses the disks of all nodes, and starts them again with the snapshot on the first.
fn lose_and_restore(cluster: &mut Cluster, snapshot: &Path) {
    cluster.kill_nodes();
    for node in &cluster.nodes {
        std::fs::remove_dir_all(&node.data).unwrap();
    }
    let data = cluster.nodes[0].data.display().to_string();
    let snapshot = snapshot.display().to_string();
    let restored = run(&["snapshot", "restore", &snapshot, "--data-dir", &data]);
    let printed = text(&restored.stdout) + &text(&restored.stderr);
    assert!(restored.status.success() && printed.contains("2 jobs as of 20"), "{printed}");
    for index in 0..cluster.nodes.len() {
        cluster.start_node(index).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_under_load_is_saved_destroyed_and_restored() {
    let mut cluster = cluster_with_job(3, &kv()).await;
    let locks =
        JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new("locks".parse().unwrap()) };
    cluster.apply(&pb::JobSpec::from(&locks), TEST_TIMEOUT).await.unwrap();
    let _tasks = ["kv-0", "kv-1"].map(|name| cluster.start_task(name).unwrap());
    let lockers = ["locks-0", "locks-1"].map(|name| lock_task(&cluster, name));
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    cluster.served("locks", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    command(&cluster, &["config", "set", "greeting", "-"], "hello");
    command(&cluster, &["pause", "add", "--path", "/held", "--for", "10m"], "");
    let moves = command(&cluster, &["moves", "kv"], "");
    let generation =
        |cluster: &Cluster| generation_of(&command(cluster, &["job", "get", "kv"], ""));
    let before = generation(&cluster);
    let snapshot = cluster.dir().join("cluster.snapshot");
    let saved = command(&cluster, &["snapshot", "save", snapshot.to_str().unwrap()], "");
    assert_eq!(
        (&saved["latest"], &saved["documents"], &saved["pauses"]),
        (&json!(true), &json!(1), &json!(1))
    );

    let callers = Callers::start(proxy.address, KEYS);
    lose_and_restore(&mut cluster, &snapshot);
    let lost = Instant::now();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    assert!(generation(&cluster) > before);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    assert_eq!(
        command(&cluster, &["moves", "kv"], ""),
        moves,
        "the history is there, and nothing moved"
    );
    assert_eq!(command(&cluster, &["config", "get", "greeting"], "")["text"], "hello");
    assert_eq!(command(&cluster, &["pause", "list"], "").as_array().unwrap().len(), 1);
    let audit = command(&cluster, &["audit"], "");
    let what = audit.as_array().unwrap().last().unwrap()["what"].as_str().unwrap();
    assert_eq!(what, "restore the cluster from a snapshot");

    // Nobody owns a key of the exclusive job until all owners of the lost cluster have certainly
    // stopped.
    let mut gap = false;
    loop {
        let owners = [owners(&lockers, 0).await, owners(&lockers, 1).await];
        assert!(owners.iter().all(|owners| *owners <= 1), "{owners:?} after {:?}", lost.elapsed());
        gap |= owners == [0, 0];
        if gap && owners == [1, 1] {
            break;
        }
        assert!(lost.elapsed() < OWNERS_WITHIN, "no owner{}", cluster.logs());
        sleep(std::time::Duration::from_millis(100)).await;
    }
    let waited = lost.elapsed().as_secs();
    assert!(waited >= 60, "{waited} s");
    // A change reaches the callers, so they follow the restored cluster.
    let third = cluster.start_task("kv-2").unwrap();
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    drop(third);
    let outcomes = callers.stop().await;
    println!(
        "{} requests, none failed; exclusive keys had owners again after {waited} s",
        outcomes.len()
    );
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
}

#[test]
fn a_file_that_is_no_whole_snapshot_changes_nothing() {
    let scene = mandoline_tests::two_tasks::Scene::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| path_in(dir.path(), name);
    let whole = at("whole");
    let half = at("half");
    let foreign = at("foreign");
    let data = at("data");
    scene.json(&["snapshot", "save", &whole]);
    let content = std::fs::read(&whole).unwrap();
    std::fs::write(&half, &content[..content.len() / 2]).unwrap();
    std::fs::write(&foreign, "name: kv\n").unwrap();
    for (file, expected) in [
        (&half, "checksum does not match"),
        (&foreign, "is no snapshot"),
        (&at("missing"), "No such file"),
    ] {
        for args in
            [&["snapshot", "verify", file][..], &["snapshot", "restore", file, "--data-dir", &data]]
        {
            let output = run(args);
            let printed = text(&output.stderr);
            assert!(
                output.status.code() == Some(2) && printed.contains(expected),
                "{args:?}: {printed}"
            );
        }
    }
    assert!(!Path::new(&data).exists());
    // `-` is standard output.
    let saved = run(&scene.to(&["snapshot", "save", "-"]));
    std::fs::write(&half, &saved.stdout).unwrap();
    let verified = run(&["snapshot", "verify", &half]);
    let printed = text(&verified.stdout);
    assert!(
        printed.contains("1 job, 0 documents, 0 pauses") && printed.contains("kv"),
        "{printed}"
    );
    // The directory of a node stays as it is.
    let used = scene.data_dir();
    let output = run(&["snapshot", "restore", &whole, "--data-dir", used]);
    assert!(text(&output.stderr).contains("has the data of a node already"));
    // A node that joins another cluster cannot restore.
    run(&["snapshot", "restore", &whole, "--data-dir", &data]);
    let output = run(&[
        "assigner",
        "--data-dir",
        &data,
        "--join",
        "127.0.0.1:1",
        "--listen",
        "127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
    ]);
    let printed = text(&output.stderr);
    assert!(
        output.status.code() == Some(2) && printed.contains("start this node with `--init`"),
        "{printed}"
    );
}
