//! Updates a cluster of the released version to today's build, one assigner after another, while
//! callers continue. Tasks and proxies of both versions run all the time, under leaders of both
//! versions. Then the cluster goes from one token to names, as `docs/security.md` says.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_tests::cluster::{Cluster, ClusterAccess, ProxyOptions};
use mandoline_tests::command::{assert_success, text};
use mandoline_tests::paths::{path_in, program, released_program, repository_path};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;
use tokio::time::Instant;

use super::{assigners, restart_node, stop};
use crate::callers::{Callers, assert_none};
use crate::hooked_agents::{AgentOptions, Server};
use crate::hooked_server::Hook;

const TASKS: usize = 4;
/// Number of keys.
const KEYS: usize = 120;

/// How a server becomes a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskKind {
    Library,
    Agent,
    Gate,
}

struct Task {
    name: String,
    kind: TaskKind,
    process: Process,
    /// Only agents and gates have one.
    server: Option<Server>,
}

async fn start_task(cluster: &mut Cluster, name: &str, kind: TaskKind, program: &Path) -> Task {
    let (process, server) = if kind == TaskKind::Library {
        program.clone_into(&mut cluster.program);
        (cluster.start_task(name).unwrap().process, None)
    } else {
        let token = cluster.access.task_flags.join(" ");
        let options = AgentOptions {
            program,
            hook: (kind == TaskKind::Gate).then_some(Hook::OnlyPost),
            flags: &format!("--job kv --assigners {} {token}", assigners(cluster)),
            store_url: None,
            log_folder: cluster.dir(),
        };
        let (agent, server) = options.start(name).await;
        (agent, Some(server))
    };
    Task { name: name.to_owned(), kind, process, server }
}

/// Restarts a task with this program, and waits until all keys are served.
async fn restart_task(cluster: &mut Cluster, task: &mut Task, program: &Path) {
    stop(&mut task.process).await;
    *task = start_task(cluster, &task.name, task.kind, program).await;
    cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
}

/// Lets one server after another fail its health checks until it has no keys, and then recover.
async fn fail_health_checks(cluster: &Cluster, tasks: &[Task]) {
    for Task { name, server, .. } in tasks {
        let Some(server) = server else { continue };
        for (is_healthy, what) in [(true, "have"), (false, "lose"), (true, "regain")] {
            server.set_healthy(is_healthy);
            let poll = async |cluster: &Cluster| {
                let jobs = cluster.status(0).await.ok()?.jobs;
                let owners =
                    jobs.into_iter().flat_map(|job| job.tasks).filter(|task| task.slices > 0);
                let has_keys = owners.filter_map(|it| it.task?.info).any(|it| it.name == *name);
                (has_keys == is_healthy).then_some(())
            };
            cluster.until(&format!("{name} to {what} keys"), TEST_TIMEOUT, poll).await.unwrap();
        }
    }
}

/// Runs an operator's command with this program. It must succeed.
fn operate(program: &Path, cluster: &Cluster, words: &str) {
    let token = token_flags(cluster, "operators").join(" ");
    let output = run_command(program, &assigners(cluster), &format!("{words} {token}"));
    assert!(output.status.success(), "{} {words}: {}", program.display(), text(&output.stderr));
}

fn run_command(program: &Path, assigners: &str, words: &str) -> Output {
    let mut command = Command::new(program);
    let output = command.args(words.split(' ')).arg("--assigners").arg(assigners).output();
    output.expect("the binary starts")
}

/// The token that all share at first.
const SHARED: &str = "0123456789abcdef0123456789abcdef";

/// Gives the cluster a token, in one file for each kind of process.
fn share_token(cluster: &mut Cluster) {
    for kind in ["nodes", "kv", "proxies", "operators"] {
        std::fs::write(cluster.dir().join(kind), SHARED).unwrap();
    }
    cluster.access = ClusterAccess {
        node_flags: token_flags(cluster, "nodes"),
        task_flags: token_flags(cluster, "kv"),
        authorization: Some(format!("Bearer {SHARED}").parse().unwrap()),
    };
}

fn token_flags(cluster: &Cluster, kind: &str) -> Vec<String> {
    vec!["--token-file".to_owned(), cluster.dir().join(kind).display().to_string()]
}

/// Goes from one token to names.
async fn name_callers(cluster: &mut Cluster) {
    let folder = cluster.dir().join("access");
    let creation = Command::new(program())
        .args(["access", "init", "--job", "kv", "--dir"])
        .arg(&folder)
        .output()
        .unwrap();
    assert_success(&creation);
    let token = |kind: &str| std::fs::read_to_string(folder.join(format!("{kind}.token"))).unwrap();
    let write = |cluster: &Cluster, kind: &str, text: String| {
        std::fs::write(cluster.dir().join(kind), text).unwrap();
    };
    write(cluster, "nodes", token("nodes") + SHARED);
    let file = folder.join("access.yaml").display().to_string();
    cluster.access.node_flags.extend(["--access-file".to_owned(), file]);
    for node in 0..3 {
        restart_node(cluster, node, program()).await;
    }
    for kind in ["kv", "proxies", "operators"] {
        write(cluster, kind, token(kind));
    }
    operate(program(), cluster, "assignment freeze kv");
    operate(program(), cluster, "assignment unfreeze kv");
    let output = run_command(
        program(),
        &cluster.nodes[0].client.to_string(),
        &format!("audit --json --token-file {}", cluster.dir().join("operators").display()),
    );
    let changes: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut all = changes.as_array().unwrap().iter().map(|change| change["by"].as_str().unwrap());
    assert!(all.any(|by| by.starts_with("[operators] ")), "{changes}");
}

async fn update(consistency: Consistency, kind: TaskKind) {
    let old = &*released_program();
    let new = program();
    let spec = JobSpec {
        consistency,
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(2),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let mut cluster = Cluster::describe(old, 3).unwrap();
    share_token(&mut cluster);
    let mut cluster = cluster.start_nodes().await.unwrap();
    cluster.apply(&(&spec).into(), TEST_TIMEOUT).await.unwrap();

    // Tasks of both versions begin with assigners of the old version.
    let mut tasks = vec![];
    for index in 0..TASKS {
        let version = [old, new][index % 2];
        tasks.push(start_task(&mut cluster, &format!("kv-{index}"), kind, version).await);
    }
    cluster.served("kv", TASKS, TEST_TIMEOUT).await.unwrap();
    let mut proxies = vec![];
    for (name, program) in [("old-proxy", old), ("new-proxy", new)] {
        program.clone_into(&mut cluster.program);
        let config = path_in(&repository_path("tests/update"), "limits.yaml");
        let mut flags =
            [vec!["--config".to_owned(), config], token_flags(&cluster, "proxies")].concat();
        // The callers' PUTs may run twice, which the released proxy assumes by itself.
        if name == "new-proxy" {
            flags.push("--idempotent-methods=PUT".to_owned());
        }
        let options = ProxyOptions { flags, ..ProxyOptions::default() };
        proxies.push(cluster.start_proxy(name, options).await.unwrap());
    }
    let callers: Vec<Callers> =
        proxies.iter().map(|proxy| Callers::start(proxy.address, KEYS)).collect();
    // The first two tasks differ in their versions, both here and after the update.
    fail_health_checks(&cluster, &tasks[..2]).await;

    // The leader comes last. One node returns to the old version meanwhile, as in a cancelled
    // update. The leader first restarts as it is, so that an old node follows a new one.
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    let first = (leader + 1) % 3;
    let second = (leader + 2) % 3;
    let steps =
        [(first, new), (first, old), (first, new), (second, new), (leader, old), (leader, new)];
    for (step, (node, version)) in steps.into_iter().enumerate() {
        restart_node(&mut cluster, node, version).await;
        let by = [new, old][step % 2];
        operate(by, &cluster, "assignment freeze kv");
        operate(by, &cluster, "assignment unfreeze kv");
        operate(by, &cluster, "config set a.yaml Cargo.toml");
        restart_task(&mut cluster, &mut tasks[step % TASKS], by).await;
    }
    fail_health_checks(&cluster, &tasks[..2]).await;
    operate(new, &cluster, "config set a.yaml Cargo.toml");
    for program in [old, new] {
        for command in [
            "status",
            "job get kv",
            "assignment show kv",
            "moves kv",
            "pause list",
            "config list",
            "job history kv",
            "audit",
            "explain kv 1",
            "hot kv",
        ] {
            operate(program, &cluster, command);
        }
    }
    // These are the last tasks of the old version.
    for task in [1, 3] {
        restart_task(&mut cluster, &mut tasks[task], new).await;
    }
    name_callers(&mut cluster).await;
    restart_task(&mut cluster, &mut tasks[0], new).await;

    let updated = Instant::now();
    let keys = (0..KEYS).collect::<Vec<_>>();
    for (callers, version) in callers.into_iter().zip(["old", "new"]) {
        until("an answer for every key", || callers.answered(&keys, updated).then_some(()));
        let outcomes = callers.stop().await;
        let failed = outcomes.iter().filter(|outcome| !outcome.is_good());
        assert_none(&format!("requests by the {version} proxy failed"), failed);
        if kind != TaskKind::Library {
            let refused =
                outcomes.iter().filter(|it| it.response.as_ref().is_ok_and(|it| it.status != 200));
            assert_none(&format!("requests by the {version} proxy reached no server"), refused);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn callers_of_an_affinity_job_go_on() {
    update(Consistency::Affinity, TaskKind::Library).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn callers_of_an_exclusive_job_go_on() {
    update(Consistency::Exclusive, TaskKind::Library).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn agents_go_on() {
    update(Consistency::Affinity, TaskKind::Agent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn gates_go_on() {
    update(Consistency::Exclusive, TaskKind::Gate).await;
}
