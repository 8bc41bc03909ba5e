//! Creates jobs, and starts tasks of the sample service. `assigners` is the value of `--assigners`.

use mandoline_proto::pb;

use crate::cluster::{Cluster, TaskProcess};
use crate::command::{assert_success, run_with};
use crate::paths::program;
use crate::process::Process;
use crate::wait::{TEST_TIMEOUT, until};

/// Starts a cluster of this many nodes, and creates a job.
pub async fn cluster_with_job(nodes: usize, spec: &pb::JobSpec) -> Cluster {
    let cluster = Cluster::start(program(), nodes).await.unwrap();
    cluster.apply(spec, TEST_TIMEOUT).await.unwrap();
    cluster
}

/// Starts one node, the job `kv` with this spec, and its task `kv-0`. Returns when the task serves
/// all keys.
pub async fn cluster_with_task(spec: &pb::JobSpec) -> (Cluster, TaskProcess) {
    let cluster = cluster_with_job(1, spec).await;
    let task = cluster.start_task("kv-0").unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    (cluster, task)
}

/// Applies a spec in YAML. The first attempt must succeed.
#[track_caller]
pub fn apply_job(assigners: &str, spec: &str) {
    assert_success(&run_with(&["job", "apply", "-", "--assigners", assigners], spec));
}

/// Applies a spec in YAML, and retries while the nodes start.
pub fn until_job_applied(assigners: &str, spec: &str) {
    let args = ["job", "apply", "-", "--assigners", assigners];
    until("the job to be applied", || run_with(&args, spec).status.success().then_some(()));
}

/// Starts a task of the job `kv` on any port.
pub fn demo_task(name: &str, assigners: &str) -> Process {
    let task = ["demo", "task", "--name", name, "--listen", "127.0.0.1:0"];
    Process::start(&[&task[..], &["--assigners", assigners]].concat())
}
