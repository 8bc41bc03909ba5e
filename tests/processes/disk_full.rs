//! The leader's disk is full. The node says so and stops, the others continue, and no acknowledged
//! change is lost. The node comes back once there is room.
//!
//! The disk is a small tmpfs. Where tests may not mount one, the kernel limits the size of the
//! node's file instead (`ulimit -f`). That is another errno on the same path.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mandoline_core::model::spec::{Band, JobSpec, Ratio};
use mandoline_proto::pb;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::http::metrics_page;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;

use crate::alarms::raised;

/// A small disk, mounted at a directory. Dropping it unmounts it, even if it is in use.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: &Path) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=16m", "mandoline-test"]).arg(at);
        let done = mount.output().is_ok_and(|output| output.status.success());
        done.then(|| Self(at.to_owned()))
    }

    /// Fills the disk to the last byte.
    fn fill(&self) {
        use std::io::Write as _;
        let mut file = std::fs::File::create(self.0.join("filler")).unwrap();
        while file.write_all(&[0; 4_096]).is_ok() {}
    }

    fn make_room(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

pub(crate) fn job(number: u32) -> pb::JobSpec {
    let spec = JobSpec {
        band: Band::Adaptive(Ratio::from_millionths(100_000 + number)),
        ..JobSpec::new(format!("j-{number}").parse().unwrap())
    };
    pb::JobSpec::from(&spec)
}

/// Checks that every acknowledged job is on every node.
async fn check(cluster: &Cluster, jobs: u32) {
    for index in cluster.running() {
        let status = cluster.status(index).await.unwrap();
        for number in 0..jobs {
            let there = status.jobs.iter().any(|status| status.spec == Some(job(number)));
            assert!(there, "node {} does not have job j-{number} of {jobs}", index + 1);
        }
    }
}

#[tokio::test]
async fn the_metrics_show_the_space_that_the_file_takes_and_not_its_length() {
    let cluster = cluster_with_job(1, &job(1)).await;
    let node = &cluster.nodes[0];
    // The database lengthens a full file in the same way, without writing to the new part.
    let file = std::fs::File::options().write(true).open(node.data.join("raft.redb")).unwrap();
    file.set_len(64 << 20).unwrap();
    let page = metrics_page(node.client);
    let shown = page.lines().find_map(|line| line.strip_prefix("mandoline_assigner_disk_bytes "));
    let shown: u64 = shown.unwrap().parse().unwrap();
    let file = file.metadata().unwrap();
    // The node may write a few pages in between.
    assert!(shown.abs_diff(file.blocks() * 512) < 128 << 10, "{shown} for {file:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_the_node_by_name_and_loses_nothing() {
    let mut cluster = Cluster::describe(program(), 3).unwrap();
    let data: Vec<PathBuf> = cluster.nodes.iter().map(|node| node.data.clone()).collect();
    let disks: Vec<SmallDisk> = data.iter().filter_map(|at| SmallDisk::mount(at)).collect();
    if disks.len() < 3 {
        println!("a tmpfs may not be mounted here: the node's file may not grow instead");
        drop(disks);
        return file_may_not_grow().await;
    }
    for index in 0..3 {
        cluster.start_node(index).unwrap();
    }
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap();
    let mut jobs = 0;
    while jobs < 20 {
        cluster.apply(&job(jobs), TEST_TIMEOUT).await.unwrap();
        jobs += 1;
    }

    disks[leader.index].fill();
    raised(&cluster.nodes[leader.index].client.to_string(), "disk_nearly_full");
    // The file has some free space left. The leader ends when it needs more.
    let mut gone = cluster.nodes[leader.index].process.take().unwrap();
    while gone.exit_status().is_none() {
        assert!(jobs < 900, "900 changes fit onto a full disk");
        cluster.apply(&job(jobs), TEST_TIMEOUT).await.unwrap();
        jobs += 1;
    }
    assert_named(&mut gone, &data[leader.index]);
    drop(gone);
    // The leader may have ended after its last answer. Another change reaches the other nodes in
    // any case.
    cluster.apply(&job(jobs), TEST_TIMEOUT).await.unwrap();
    jobs += 1;
    check(&cluster, jobs).await;

    // Without room, the node does not come back. It either reports that again, or waits until it
    // has to write.
    disks[leader.index].make_room();
    cluster.start_node(leader.index).unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    cluster.apply(&job(jobs), TEST_TIMEOUT).await.unwrap();
    jobs += 1;
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    check(&cluster, jobs).await;
    println!(
        "the leader's disk was full: it stopped by name, {jobs} changes are there, and it is back"
    );
    drop(cluster);
    drop(disks);
}

/// Tests one node with a limit on the size of its file.
async fn file_may_not_grow() {
    let mut cluster = cluster_with_job(1, &job(0)).await;
    let mut jobs = 1;
    let bytes: u64 = std::fs::read_dir(&cluster.nodes[0].data)
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .max()
        .unwrap();
    cluster.kill_node(0);
    // The limit is in blocks of 512 bytes. The shell's process becomes the node, and ignored
    // signals stay ignored.
    let mut limited = Command::new("sh");
    let script = format!("trap '' XFSZ; ulimit -f {}; exec \"$0\" \"$@\"", bytes / 512);
    limited.args(["-c", &script]).arg(program()).args(cluster.node_args(0));
    let process = Process::spawn_logged(limited, "limited", cluster.dir()).unwrap();
    cluster.nodes[0].process = Some(process);
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    while cluster.apply(&job(jobs), Duration::from_secs(5)).await.is_ok() {
        jobs += 1;
        assert!(jobs < 900, "900 changes fit into a file that may not grow");
    }
    let mut gone = cluster.nodes[0].process.take().unwrap();
    gone.wait_ended(TEST_TIMEOUT).await.unwrap();
    assert_named(&mut gone, &cluster.nodes[0].data);
    cluster.start_node(0).unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    check(&cluster, jobs).await;
    cluster.apply(&job(jobs), TEST_TIMEOUT).await.unwrap();
    println!("the node's file could not grow: it stopped by name, {jobs} changes are there");
}

/// Checks that the node's last error names the disk and the next step.
fn assert_named(gone: &mut Process, data: &Path) {
    let status = gone.exit_status().unwrap();
    let log = gone.log_tail();
    assert_eq!(status.code(), Some(2), "{log}");
    let name = data.display().to_string();
    assert!(
        log.contains("disk") && log.contains(&name),
        "it does not name its disk {name}:\n{log}"
    );
    assert!(
        log.contains("try:") || log.contains("free some space"),
        "it does not say what to do:\n{log}"
    );
}
