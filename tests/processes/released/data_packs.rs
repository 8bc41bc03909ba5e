//! The data of commit 45b1b9f7 opens without loss, and its callers keep their rights.

use std::process::Output;

use mandoline_assigner::raft::Consensus;
use mandoline_assigner::raft::config::{
    Bootstrap, PeerTransport, RaftConfig, SnapshotSchedule, Timings,
};
use mandoline_assigner::raft::disk::Storage;
use mandoline_assigner::raft::types::ClusterMember;
use mandoline_core::feature::Feature;
use mandoline_proto::pb;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::data::{compare, generation};
use super::data_copy::{DataCopy, assert_held, assert_metrics};
use super::{kept, send};
use crate::harness::{Process, text, until};

const COMMIT: &str = "45b1b9f7";
// The ports in the released files.
const ASSIGNER: u16 = 35900;
const PEER: u16 = 35901;
const KV_0: u16 = 35950;
const KV_1: u16 = 35951;
const PROXY: u16 = 35970;
const ADMIN: u16 = 35971;
const DISTRIBUTOR: u16 = 35980;
/// The pause in the data lasts from 01:54 to 02:54.
const DURING_PAUSE: &str = "2026-12-29 02:00:00";
const AFTER_PAUSE: &str = "2026-12-29 03:00:00";

/// Returns the assigner's data directory, or one that is restored from the snapshot.
fn assigner_data(is_restored: bool) -> DataCopy {
    let data = DataCopy::new(COMMIT, &[ASSIGNER, PEER]);
    if is_restored {
        std::fs::remove_dir_all(data.path("a")).unwrap();
        let output =
            data.command("snapshot restore cluster.snapshot --data-dir a").output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
    data
}

/// Starts the assigner, and waits until it has recorded the restore or its new address.
fn start_assigner(data: &DataCopy, is_restored: bool) -> Process {
    let (flag, change) = match is_restored {
        true => ("--init", "restore the cluster from a snapshot"),
        false => ("", "change the address of node n1"),
    };
    let line = format!("assigner --config assigner.yaml {flag}");
    let assigner = data.start(&line, "assigner: callers at ");
    until(change, || text(&run_as(data, "ann", "audit").stdout).contains(change).then_some(()));
    assigner
}

fn run_as(data: &DataCopy, caller: &str, line: &str) -> Output {
    let flags = format!("--assigners {} --token-file tokens/{caller}", data.address(ASSIGNER));
    data.command(&format!("{line} -o json --timeout 2m {flags}")).output().unwrap()
}

fn answer(data: &DataCopy, caller: &str, line: &str) -> Value {
    let output = run_as(data, caller, line);
    assert!(output.status.success(), "{caller}: {line}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn kept_list(name: &str) -> Vec<Value> {
    serde_json::from_str(&kept(&format!("data/{COMMIT}/{name}"))).unwrap()
}

#[test]
fn an_assigner_has_all_records_after_a_restore_too() {
    for is_restored in [false, true] {
        let data = assigner_data(is_restored);
        let _assigner = start_assigner(&data, is_restored);
        let jobs = answer(&data, "ann", "job list");
        let mut differs = vec![];
        for (index, job) in kept_list("jobs.json").iter().enumerate() {
            compare(&job["spec"], &jobs[index]["spec"], "spec", &mut differs);
            let then = generation(job);
            let now = generation(&jobs[index]);
            assert!(if is_restored { now > then } else { now >= then }, "{then:?}, {now:?}");
        }
        for entry in kept("data/45b1b9f7/found.txt").split("\n$ ").skip(1) {
            let (asked, then) = entry.split_once('\n').expect("an answer follows");
            // A restored pause depends on the clock, so it has a test of its own.
            if asked != "pause list" || !is_restored {
                let now = answer(&data, "ann", asked);
                compare(&serde_json::from_str(then).unwrap(), &now, asked, &mut differs);
            }
        }
        assert!(differs.is_empty(), "restored: {is_restored}\n{}", differs.join("\n"));
    }
}

/// A whole assigner ends the sessions of absent tasks after three seconds, so only its Raft node
/// runs here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_keep_their_labels_and_a_restore_ends_only_the_exclusive_task() {
    for is_restored in [false, true] {
        let data = assigner_data(is_restored);
        let config = RaftConfig {
            storage: Storage::Dir(data.path("a")),
            member: ClusterMember {
                client: data.address(ASSIGNER).to_string(),
                peer: data.address(PEER).to_string(),
            },
            bootstrap: Bootstrap::Alone,
            timings: Timings::default(),
            snapshots: SnapshotSchedule::default(),
            transport: PeerTransport::plain(),
            features: Feature::ALL_WITH_OPERATOR_TOKEN,
            access_file: None,
        };
        let node =
            Consensus::start(config, Box::new(drop), CancellationToken::new()).await.unwrap();
        let then: Vec<Value> = kept_list("tasks.json")
            .iter()
            .filter(|task| !is_restored || task["job"] == "kv")
            .map(|task| json!([task["name"], task["capacity"], task["labels"]]))
            .collect();
        until(&format!("the tasks {then:?}"), || {
            let state = node.state();
            let tasks = state.jobs.values().flat_map(|job| job.assignment.tasks.values());
            let now = tasks
                .map(|task| pb::TaskInfo::from(&task.info))
                .map(|info| json!([info.name, f64::from(info.capacity) / 1_000.0, info.labels]));
            now.eq(then.iter().cloned()).then_some(())
        });
        node.stop().await;
    }
}

#[test]
fn callers_keep_their_rights() {
    let data = assigner_data(false);
    let _assigner = start_assigner(&data, false);
    for (caller, visible) in [
        ("kv-ci", "kv"),
        ("kv-ci-next", "kv"),
        ("reader", "ledger"),
        ("cluster", "chat full kv ledger"),
        ("operators", "chat full kv ledger"),
    ] {
        let jobs = answer(&data, caller, "job list");
        let names = jobs.as_array().unwrap().iter().map(|job| job["name"].as_str().unwrap());
        assert_eq!(names.collect::<Vec<_>>().join(" "), visible, "{caller}");
    }
    let set = "config set a.txt blocked.txt";
    for (caller, line, reason) in
        [("former", "job list", "2020-01-01"), ("cluster", set, "operators")]
    {
        let output = run_as(&data, caller, line);
        let said = text(&output.stderr);
        assert!(!output.status.success() && said.contains(reason), "{caller}: {said}");
    }
    answer(&data, "operators", set);
    answer(&data, "kv-ci-next", "config set routes/kv.txt blocked.txt");
    answer(&data, "kv-ci-next", "purge http://kv.example/a");
    answer(&data, "kv-ci-next", "assignment freeze kv");
}

#[test]
fn a_proxy_and_tasks_start_from_their_caches() {
    let data = DataCopy::new(COMMIT, &[KV_0, KV_1, PROXY, ADMIN]);
    let _tasks = [("kv-0", KV_0), ("kv-1", KV_1)]
        .map(|(name, port)| data.start_task(name, port, "--token-file tokens/kv"));
    let _proxy = data.start_proxy();
    assert_metrics(
        data.address(ADMIN),
        &[
            "document_version{document=\"routes/kv.yaml\"} 1",
            "document_version{document=\"shield/list.yaml\"} 1",
            "assignment_generation{job=\"kv\"} 4",
            "assignment_generation{job=\"ledger\"} 3",
        ],
    );
    for (request, host, body) in [
        ("GET /kv/user-17", "host: a.example", "no such key"),
        ("GET /team/x", "host: kv.example", "not found: use /kv/KEY"),
    ] {
        let page = send(data.address(PROXY), request, &[host], "");
        assert!(page.status == 404 && page.body.contains(body), "{request}: {page:?}");
    }
}

#[test]
fn a_distributor_names_owners_from_its_caches() {
    let data = DataCopy::new(COMMIT, &[KV_0, KV_1, DISTRIBUTOR]);
    let _distributor = data.start("distributor --config distributor.yaml", "distributor: serving ");
    for (caller, job, status, task) in [
        ("kv", "kv", 200, Some("kv-1")),
        ("reader", "kv", 403, None),
        ("reader", "ledger", 200, Some("ledger-0")),
    ] {
        let token = kept(&format!("data/{COMMIT}/tokens/{caller}"));
        let header = format!("authorization: Bearer {}", token.trim());
        let request = format!("GET /api/v1/jobs/{job}/owner?key=user-17");
        let page = until("the distributor to read its cache", || {
            let page = send(data.address(DISTRIBUTOR), &request, &[&header], "");
            (page.status != 503).then_some(page)
        });
        let owner: Value = serde_json::from_str(&page.body).unwrap();
        assert_eq!((page.status, owner["task"].as_str()), (status, task), "{caller}: {page:?}");
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn a_proxy_has_the_pause_of_its_cache() {
    let data = DataCopy::new(COMMIT, &[KV_0, KV_1, PROXY, ADMIN]).with_clock(DURING_PAUSE);
    let _proxy = data.start_proxy();
    let proxy = data.address(PROXY);
    let admin = data.address(ADMIN);
    assert_held(proxy, admin, "a.example/kv/held", "pause_held{pause=\"p1\"}");
}

#[test]
#[ignore = "needs libfaketime"]
fn a_restored_pause_ends_at_its_original_time() {
    for (time, pauses) in [(DURING_PAUSE, 1), (AFTER_PAUSE, 0)] {
        let data = assigner_data(true).with_clock(time);
        let _assigner = start_assigner(&data, true);
        until(&format!("{pauses} pauses at {time}"), || {
            (answer(&data, "ann", "pause list").as_array()?.len() == pauses).then_some(())
        });
    }
}
