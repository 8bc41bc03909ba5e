//! Rolling updates from the released version, whose program these tests need.

mod writer;
mod cluster;
mod state;
mod gate_tls;
mod keyed;

use std::path::Path;
use std::time::Duration;

use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{assert_success, command_of};
use mandoline_tests::paths::{path_in, released_program};
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;

/// Starts three released assigners with an exclusive job.
async fn released_cluster(job: &str) -> Cluster {
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(2),
        ..JobSpec::new(job.parse().unwrap())
    };
    let cluster = Cluster::start(&released_program(), 3).await.unwrap();
    cluster.apply(&(&spec).into(), TEST_TIMEOUT).await.unwrap();
    cluster
}

/// Binds a job to a new SQLite file with the released program, and returns the file's URL.
fn bind_released_store(cluster: &Cluster, job: &str) -> String {
    let url = format!("sqlite:{}", path_in(cluster.dir(), "store"));
    let mut bind = command_of(&released_program(), &["store", "bind", job]);
    bind.args(["--assigners", &assigners(cluster)]).env("MANDOLINE_STORE", &url);
    assert_success(&bind.output().unwrap());
    url
}

/// Stops an assigner, and restarts it with this program and its old data.
async fn restart_node(cluster: &mut Cluster, index: usize, program: &Path) {
    stop(&mut cluster.nodes[index].process.take().expect("it runs")).await;
    program.clone_into(&mut cluster.program);
    cluster.start_node(index).unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
}

/// Sends SIGTERM, and waits for an exit without an error.
async fn stop(process: &mut Process) {
    process.terminate().unwrap();
    let ended = process.wait_ended(TEST_TIMEOUT).await.unwrap();
    assert!(ended.success(), "{ended}: {}", process.log_tail());
}

/// Returns the value of `--assigners`.
fn assigners(cluster: &Cluster) -> String {
    let clients: Vec<String> = cluster.nodes.iter().map(|node| node.client.to_string()).collect();
    clients.join(",")
}
