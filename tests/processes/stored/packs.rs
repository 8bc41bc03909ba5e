//! The data of whole clusters opens without loss, and their callers keep their rights. The packs
//! have the same layout, ports and tokens.

use std::process::Output;

use mandoline::{Assignment, JobName, SessionId};
use mandoline_assigner::raft::Consensus;
use mandoline_assigner::raft::config::{
    Bootstrap, PeerTransport, RaftConfig, SnapshotSchedule, Timings,
};
use mandoline_assigner::raft::disk::Storage;
use mandoline_assigner::raft::types::ClusterMember;
use mandoline_core::log::feature::Feature;
use mandoline_core::model::assignment::Replica;
use mandoline_core::model::hand_off::Transit;
use mandoline_proto::pb;
use mandoline_tests::command::{assert_success, generation_of, text};
use mandoline_tests::http::ask;
use mandoline_tests::paths::program;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::data_copy::{DataCopy, assert_held, assert_metrics};
use super::early_data::{assert_has_stored_pauses, compare};
use super::{read_stored, send};
use crate::hooked_agents::AgentOptions;
use crate::hooked_server::Hook;

/// A folder of `tests/stored`, and the facts in which it differs from the others.
struct Pack {
    commit: &'static str,
    /// The stored pause lasts an hour.
    during_pause: &'static str,
    after_pause: &'static str,
    /// The jobs that further callers see.
    visible_jobs: &'static [(&'static str, &'static str)],
    /// The generation of each job in the proxy's caches.
    generations: &'static [(&'static str, u64)],
    /// A caller, a further job, and its task for the key `user-17`.
    owners: &'static [(&'static str, &'static str, &'static str)],
}

const PACKS: [Pack; 4] = [
    Pack {
        commit: "45b1b9f7",
        during_pause: "2026-12-29 02:00:00",
        after_pause: "2026-12-29 03:00:00",
        visible_jobs: &[("cluster", "chat full kv ledger"), ("operators", "chat full kv ledger")],
        generations: &[("kv", 4), ("ledger", 3)],
        owners: &[],
    },
    Pack {
        commit: "a80eeecd",
        during_pause: "2026-12-30 23:00:00",
        after_pause: "2026-12-31 00:00:00",
        visible_jobs: &[
            ("agents", "rooms web"),
            ("cluster", "chat full kv ledger rooms web"),
            ("operators", "chat full kv ledger rooms web"),
        ],
        generations: &[("kv", 5), ("ledger", 3), ("rooms", 3), ("web", 12)],
        owners: &[("agents", "rooms", "rooms-0"), ("agents", "web", "web-1")],
    },
    Pack {
        commit: "8b30d465",
        during_pause: "2027-01-02 10:30:00",
        after_pause: "2027-01-02 11:30:00",
        visible_jobs: &[
            ("agents", "counters pages rooms tenants web"),
            ("cluster", "chat counters full kv ledger pages rooms tenants web"),
            ("operators", "chat counters full kv ledger pages rooms tenants web"),
        ],
        generations: &[
            ("kv", 5),
            ("ledger", 3),
            ("rooms", 3),
            ("web", 12),
            ("counters", 74),
            ("pages", 7),
        ],
        owners: &[("agents", "rooms", "rooms-0"), ("agents", "web", "web-0")],
    },
    Pack {
        commit: "faca4e13",
        during_pause: "2027-01-04 22:10:00",
        after_pause: "2027-01-04 23:10:00",
        visible_jobs: &[
            ("agents", "carts counters drafts notes pages rooms shop tenants web"),
            ("cluster", ALL_JOBS_OF_FACA4E13),
            ("operators", ALL_JOBS_OF_FACA4E13),
        ],
        generations: &[
            ("kv", 5),
            ("ledger", 3),
            ("rooms", 3),
            ("web", 11),
            ("counters", 80),
            ("pages", 7),
            ("carts", 68),
            ("notes", 69),
        ],
        owners: &[("agents", "rooms", "rooms-0"), ("agents", "web", "web-0")],
    },
];
const ALL_JOBS_OF_FACA4E13: &str =
    "carts chat counters drafts full kv ledger notes pages rooms shop tenants web";

/// The packs that also have a gate's headers, and a node that has founded a second cluster.
const LATER_PACKS: [&str; 3] = ["a80eeecd", "8b30d465", "faca4e13"];
/// The packs whose log ends in the middle of a drain and of a reload.
const PACKS_WITH_HAND_OFFS: [&str; 2] = ["8b30d465", "faca4e13"];
const AFFINITY_JOBS: [&str; 3] = ["kv", "pages", "web"];

// The ports in the stored files.
pub(super) const ASSIGNER: u16 = 35900;
const PEER: u16 = 35901;
const KV_0: u16 = 35950;
const KV_1: u16 = 35951;
const PROXY: u16 = 35970;
const ADMIN: u16 = 35971;
const DISTRIBUTOR: u16 = 35980;

/// Returns each commit twice: for its data directory, and for a restore.
fn assigner_cases() -> impl Iterator<Item = (&'static str, bool)> {
    PACKS.iter().flat_map(|pack| [(pack.commit, false), (pack.commit, true)])
}

/// Returns the assigner's data directory, or one that is restored from the snapshot.
pub(super) fn assigner_data(commit: &str, is_restored: bool) -> DataCopy {
    let data = DataCopy::new(commit, &[ASSIGNER, PEER]);
    if is_restored {
        std::fs::remove_dir_all(data.path("a")).unwrap();
        let restore = "snapshot restore cluster.snapshot --data-dir a --force";
        assert_success(&data.command(restore).output().unwrap());
    }
    data
}

/// Starts the assigner, and waits until it has recorded the restore or its new address.
pub(super) fn start_assigner(data: &DataCopy, is_restored: bool) -> Process {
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

fn run_json(data: &DataCopy, caller: &str, line: &str) -> Value {
    let output = run_as(data, caller, line);
    assert!(output.status.success(), "{caller}: {line}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn read_stored_list(commit: &str, name: &str) -> Vec<Value> {
    serde_json::from_str(&read_stored(&format!("{commit}/{name}"))).unwrap()
}

#[test]
fn an_assigner_has_all_records_after_a_restore_too() {
    for (commit, is_restored) in assigner_cases() {
        let data = assigner_data(commit, is_restored);
        let _assigner = start_assigner(&data, is_restored);
        let jobs = run_json(&data, "ann", "job list");
        let mut differs = vec![];
        for (index, job) in read_stored_list(commit, "jobs.json").iter().enumerate() {
            compare(&job["spec"], &jobs[index]["spec"], "spec", &mut differs);
            let then = generation_of(job);
            let now = generation_of(&jobs[index]);
            assert!(if is_restored { now > then } else { now >= then }, "{then:?}, {now:?}");
        }
        for entry in read_stored(&format!("{commit}/found.txt")).split("\n$ ").skip(1) {
            let (command_line, then) = entry.split_once('\n').expect("an answer follows");
            // A pause depends on the clock, so it has tests of its own.
            if command_line != "pause list" {
                let now = run_json(&data, "ann", command_line);
                compare(&serde_json::from_str(then).unwrap(), &now, command_line, &mut differs);
            }
        }
        assert!(differs.is_empty(), "{commit}, restored: {is_restored}\n{}", differs.join("\n"));
    }
}

/// Starts only the Raft node, because a whole assigner ends the sessions of absent tasks after
/// three seconds.
async fn start_raft_node(data: &DataCopy) -> Consensus {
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

    Consensus::start(config, Box::new(drop), CancellationToken::new()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_keep_their_labels_and_slices_and_a_restore_ends_only_exclusive_tasks() {
    for (commit, is_restored) in assigner_cases() {
        let data = assigner_data(commit, is_restored);
        let node = start_raft_node(&data).await;
        let then: Vec<Value> = read_stored_list(commit, "tasks.json")
            .iter()
            .filter(|task| !is_restored || AFFINITY_JOBS.iter().any(|job| task["job"] == *job))
            .map(|task| json!([task["name"], task["capacity"], task["labels"], task["slices"]]))
            .collect();
        until(&format!("the tasks {then:?}"), || {
            let state = node.state();
            let now = state.jobs.values().flat_map(|job| task_rows(&job.assignment));
            now.eq(then.iter().cloned()).then_some(())
        });
        node.stop().await;
    }
}

/// Returns the name, the capacity, the labels and the number of slices of each task.
fn task_rows(assignment: &Assignment) -> impl Iterator<Item = Value> {
    assignment.tasks.iter().map(|(session, task)| {
        let info = pb::TaskInfo::from(&task.info);
        let slices = assignment.slices.iter().filter(|(_, it)| it.replicas.of(*session).is_some());
        json!([info.name, f64::from(info.capacity) / 1_000.0, info.labels, slices.count()])
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_hand_offs_and_the_slices_of_an_absent_disk_are_kept() {
    for commit in PACKS_WITH_HAND_OFFS {
        let data = assigner_data(commit, false);
        let node = start_raft_node(&data).await;
        for job in ["counters", "tenants"] {
            let shown = read_stored(&format!("{commit}/{job}.json"));
            let then: Value = serde_json::from_str(&shown).unwrap();
            let name: JobName = job.parse().unwrap();
            let slices = until("the node to apply its log", || {
                let state = node.state();
                let assignment = &state.jobs.get(&name)?.assignment;
                let generation = assignment.generation.to_string();
                (then["generation"] == generation).then(|| slice_rows(assignment))
            });
            assert_eq!(slices, then["slices"], "{commit}: {job}");
        }
        node.stop().await;
    }
}

/// Returns the slices as `assignment show -o json` has recorded them.
fn slice_rows(assignment: &Assignment) -> Value {
    let name = |session: SessionId| assignment.tasks.get(&session).unwrap().info.name.to_string();
    let replica = |it: &Replica| json!({ "task": name(it.session), "session": it.session.0, "since": it.since.to_string() });
    let transit = |it: &Transit| {
        json!({
            "hand_off": it.id.to_string(),
            "step": it.step.to_string(),
            "from": it.from.map(name),
            "to": name(it.to),
        })
    };
    let rows = assignment.slices.iter().map(|(slice, assigned)| {
        json!({
            "slice": slice.to_string(),
            "replicas": assigned.replicas.as_slice().iter().map(replica).collect::<Value>(),
            "load": assigned.load.units(),
            "token": assigned.token.to_string(),
            "transit": assigned.transit.as_deref().map(transit),
        })
    });
    rows.collect()
}

#[test]
fn callers_keep_their_rights() {
    for Pack { commit, visible_jobs, .. } in PACKS {
        let data = assigner_data(commit, false);
        let _assigner = start_assigner(&data, false);
        let common = [("kv-ci", "kv"), ("kv-ci-next", "kv"), ("reader", "ledger")];
        for &(caller, visible) in common.iter().chain(visible_jobs) {
            let jobs = run_json(&data, caller, "job list");
            let names = jobs.as_array().unwrap().iter().map(|job| job["name"].as_str().unwrap());
            assert_eq!(names.collect::<Vec<_>>().join(" "), visible, "{commit}: {caller}");
        }
        let set = "config set a.txt blocked.txt";
        for (caller, line, reason) in
            [("former", "job list", "2020-01-01"), ("cluster", set, "operators")]
        {
            let output = run_as(&data, caller, line);
            let stderr = text(&output.stderr);
            assert!(!output.status.success() && stderr.contains(reason), "{caller}: {stderr}");
        }
        run_json(&data, "operators", set);
        run_json(&data, "kv-ci-next", "config set routes/kv.txt blocked.txt");
        run_json(&data, "kv-ci-next", "purge http://kv.example/a");
        run_json(&data, "kv-ci-next", "assignment freeze kv");
    }
}

#[test]
fn a_proxy_and_tasks_start_from_their_caches() {
    for Pack { commit, generations, .. } in PACKS {
        let data = DataCopy::new(commit, &[KV_0, KV_1, PROXY, ADMIN]);
        let _tasks = [("kv-0", KV_0), ("kv-1", KV_1)]
            .map(|(name, port)| data.start_task(name, port, "--token-file tokens/kv"));
        let _proxy = data.start_proxy();
        assert_metrics(
            data.address(ADMIN),
            &[
                "document_version{document=\"routes/kv.yaml\"} 1",
                "document_version{document=\"shield/list.yaml\"} 1",
            ],
        );
        for (job, number) in generations {
            let line = format!("assignment_generation{{job=\"{job}\"}} {number}");
            assert_metrics(data.address(ADMIN), &[&line]);
        }
        for (request, host, body) in [
            ("GET /kv/user-17", "host: a.example", "no such key"),
            ("GET /team/x", "host: kv.example", "not found: use /kv/KEY"),
        ] {
            let page = send(data.address(PROXY), request, &[host], "");
            assert!(page.status == 404 && page.body.contains(body), "{request}: {page:?}");
        }
    }
}

#[test]
fn a_distributor_names_owners_from_its_caches() {
    for Pack { commit, owners, .. } in PACKS {
        let data = DataCopy::new(commit, &[KV_0, KV_1, DISTRIBUTOR]);
        let _distributor =
            data.start("distributor --config distributor.yaml", "distributor: serving ");
        let common = [
            ("kv", "kv", 200, Some("kv-1")),
            ("reader", "kv", 403, None),
            ("reader", "ledger", 200, Some("ledger-0")),
        ];
        let further = owners.iter().map(|&(caller, job, task)| (caller, job, 200, Some(task)));
        for (caller, job, status, task) in common.into_iter().chain(further) {
            let token = read_stored(&format!("{commit}/tokens/{caller}"));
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
}

#[test]
#[ignore = "needs libfaketime"]
fn a_proxy_has_the_pause_of_its_cache() {
    for Pack { commit, during_pause, .. } in PACKS {
        let data = DataCopy::new(commit, &[KV_0, KV_1, PROXY, ADMIN]).with_clock(during_pause);
        let _proxy = data.start_proxy();
        let proxy = data.address(PROXY);
        let admin = data.address(ADMIN);
        assert_held(proxy, admin, "a.example/kv/held", "pause_held{pause=\"p1\"}");
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn a_restarted_assigner_keeps_a_pause_until_its_original_time() {
    for Pack { commit, during_pause, after_pause, .. } in PACKS {
        let data = assigner_data(commit, false).with_clock(during_pause);
        let assigner = start_assigner(&data, false);
        assert_has_stored_pauses(commit, &run_json(&data, "ann", "pause list"));
        drop(assigner);

        let data = assigner_data(commit, false).with_clock(after_pause);
        let _assigner = start_assigner(&data, false);
        until("the leader to end the pause", || {
            (run_json(&data, "ann", "pause list")[0]["state"] != "holding").then_some(())
        });
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn a_restored_pause_ends_at_its_original_time() {
    for Pack { commit, during_pause, after_pause, .. } in PACKS {
        for (time, pauses) in [(during_pause, 1), (after_pause, 0)] {
            let data = assigner_data(commit, true).with_clock(time);
            let _assigner = start_assigner(&data, true);
            until(&format!("{pauses} pauses at {time}"), || {
                (run_json(&data, "ann", "pause list").as_array()?.len() == pauses).then_some(())
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_gate_fences_out_the_token_that_a_server_has_stored() {
    for commit in LATER_PACKS {
        let headers = read_stored(&format!("{commit}/gate-headers.json"));
        let earlier: Value = serde_json::from_str(&headers).unwrap();
        let data = assigner_data(commit, false);
        let _assigner = start_assigner(&data, false);
        let assigner = data.address(ASSIGNER);
        let token = data.path("tokens/agents");
        let options = AgentOptions {
            program: program(),
            hook: Some(Hook::OnlyPost),
            flags: &format!("--job rooms --assigners {assigner} --token-file {}", token.display()),
            store_url: None,
            log_folder: &data.path("."),
        };
        let (_agent, server) = options.start("rooms-1").await;
        let response = until("the key to be served", || {
            ask(server.address, "GET", "/rooms/notes", "").filter(|it| it.status == 200)
        });
        let later: Value = serde_json::from_str(&response.body).unwrap();
        let tokens = [&earlier, &later].map(|it| it["mandoline-fencing-token"].as_str().unwrap());
        assert!(tokens[1].len() == 32 && tokens[0] < tokens[1], "{tokens:?}");
        assert_ne!(earlier["mandoline-since"], later["mandoline-since"].as_str().unwrap());
    }
}

#[test]
fn a_node_with_the_mark_of_a_second_cluster_does_not_start() {
    for commit in LATER_PACKS {
        let data = assigner_data(commit, false);
        let mut node =
            Process::spawn(data.command("assigner --config assigner.yaml --data-dir second"));
        assert_eq!(node.ended(), Some(2));
        assert!(node.stderr().contains("this node has founded a second cluster"));
    }
}
