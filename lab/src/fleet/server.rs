//! The assigner under test: one process, started from a snapshot with one job.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mandoline_core::log::command::Command;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, START_WITHIN};
use mandoline_tests::http::{is_ready, page};
use mandoline_tests::ports::free_port;
use mandoline_tests::process::{Process, memory_kib};
use serde::Serialize;
use tonic_prost::prost::Message as _;

use crate::metrics_page::MetricsPage;
use crate::proxy::cpu;

/// The name of the job.
pub(super) const JOB: &str = "kv";
/// The balancer cuts slices until each task has this many.
pub(super) const SLICES_EACH: u64 = 32;

/// The size of the job.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct JobSize {
    pub(super) tasks: u64,
    pub(super) slices_each: u64,
}

impl JobSize {
    /// Returns the size of a job with the fewest slices.
    pub(super) const fn of(tasks: u64) -> Self {
        Self { tasks, slices_each: SLICES_EACH }
    }

    pub(super) const fn slices(self) -> u64 {
        self.tasks * self.slices_each
    }
}

/// An assigner that leads a cluster of one.
pub(super) struct Server {
    pub(super) cluster: Cluster,
    process: u32,
    pub(super) address: SocketAddr,
    /// The generation of the job at the start.
    pub(super) generation: Generation,
}

impl Server {
    /// Starts an assigner whose job has these tasks already. Task `n` has session `n`, counted
    /// from 1.
    pub(super) async fn start(program: &Path, size: JobSize) -> anyhow::Result<Self> {
        let cluster = Cluster::describe(program, 1)?;
        restore(&cluster, &state(size)?).await?;
        let cluster = cluster.start_nodes().await?;
        let find_job = async |cluster: &Cluster| cluster.status(0).await.ok()?.jobs.pop();
        let job = cluster.until("the job of the snapshot", START_WITHIN, find_job).await?;
        let generation = job.generation.context("the job has no generation")?.into();
        let node = &cluster.nodes[0];
        let process = node.process.as_ref().context("the assigner has ended")?.id();
        Ok(Self { address: node.client, process, generation, cluster })
    }

    /// Lets another assigner join, and returns it with its address.
    pub(super) async fn add_follower(&self, number: u8) -> anyhow::Result<(SocketAddr, Process)> {
        let name = format!("node-{number}");
        let leader = self.cluster.nodes[0].peer;
        let data = self.cluster.dir().join(&name).display().to_string();
        let leader = leader.to_string();
        let peer = free_port()?.to_string();
        let args = ["assigner", "--join", &leader, "--peer-listen", &peer, "--data-dir", &data];
        self.start_beside(&name, &args).await
    }

    /// Starts a distributor for the job, and returns it with its address.
    pub(super) async fn start_distributor(&self) -> anyhow::Result<(SocketAddr, Process)> {
        let args = ["distributor", "--job", JOB, "--upstream", &self.address.to_string()];
        self.start_beside("distributor", &args).await
    }

    async fn start_beside(
        &self,
        name: &str,
        args: &[&str],
    ) -> anyhow::Result<(SocketAddr, Process)> {
        let address = free_port()?;
        let listen = ["--listen".to_owned(), address.to_string()];
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).chain(listen).collect();
        let process =
            Process::start_logged(&self.cluster.program, name, &args, self.cluster.dir())?;
        let ready = async |_: &Cluster| is_ready(address).await.then_some(());
        let started = self.cluster.until(name, START_WITHIN, ready).await;
        started.with_context(|| process.log_tail())?;
        Ok((address, process))
    }

    /// Gives the job the default settings: its tasks must send heartbeats, and rounds begin.
    pub(super) async fn use_defaults(&self) -> anyhow::Result<()> {
        self.cluster.apply(&(&default_spec()).into(), START_WITHIN).await.map(drop)
    }

    /// Returns the CPU time that the assigner has used.
    pub(super) fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu::used_by_all_threads(self.process)
    }

    /// Returns a figure of the assigner's memory, such as `VmRSS:`.
    pub(super) fn memory_kib(&self, line: &str) -> anyhow::Result<u64> {
        memory_kib(self.process, line)
    }

    /// Fetches the assigner's metrics.
    pub(super) async fn metrics(&self) -> anyhow::Result<MetricsPage> {
        let text = page(self.address, "/metrics").await;
        let silent = || format!("the assigner does not show its metrics{}", self.cluster.logs());
        text.map(MetricsPage).with_context(silent)
    }
}

/// Returns the job with the default settings, but a task that restarts keeps its slices.
pub(super) fn default_spec() -> JobSpec {
    JobSpec {
        grace: Duration::from_secs(60),
        ..JobSpec::new(JOB.parse().expect("the name is valid"))
    }
}

/// Describes a task. Nothing connects to its address.
pub(super) fn task_info(task: u64) -> TaskInfo {
    let name = format!("kv-{task}").parse().expect("the name is valid");
    let address = format!("127.1.{}.{}:80", task >> 8, task & 255);
    TaskInfo::new(name, task, address.parse().expect("the address is valid"))
}

/// Returns the first key of one of `slices` equal slices.
pub(super) const fn first_key(slice: u64, slices: u64) -> SliceKey {
    SliceKey(slice * (u64::MAX / slices))
}

/// Gives the node a state, as an operator would.
async fn restore(cluster: &Cluster, state: &ClusterState) -> anyhow::Result<()> {
    let file = cluster.dir().join("fleet.snapshot");
    std::fs::write(&file, snapshot_file(state))?;
    let file = file.display().to_string();
    let data = cluster.nodes[0].data.display().to_string();
    let args = ["snapshot", "restore", &file, "--data-dir", &data].map(str::to_owned);
    let mut process = Process::start_logged(&cluster.program, "restore", &args, cluster.dir())?;
    let status = process.wait_ended(START_WITHIN).await?;
    ensure!(status.success(), "cannot restore a snapshot:\n{}", process.log_tail());
    Ok(())
}

/// Encodes a snapshot in format 1 (`assigner/src/raft/record.rs`), which every program under test
/// reads.
fn snapshot_file(state: &ClusterState) -> Vec<u8> {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let backup = pb::Backup { saved_at_ms: 0, version, latest: true, state: Some(state.into()) };
    let format_and_kind = &[1, 8, 0, 0][..];
    let payload = backup.encode_to_vec();
    // The checksum is the hash of keys: XXH3-64 with seed 0.
    let checksum = SliceKey::of(&[format_and_kind, &payload].concat()).0.to_le_bytes();
    [&b"mandoline snapshot\n"[..], format_and_kind, &checksum, &payload].concat()
}

/// Returns a state in which the tasks have the slices in turns.
fn state(size: JobSize) -> anyhow::Result<ClusterState> {
    let tasks = size.tasks;
    // Tasks have minutes to attach, and no round moves slices.
    let spec = JobSpec {
        heartbeat: Duration::from_secs(60),
        balance_every: Duration::from_secs(3_600),
        ..default_spec()
    };
    let mut state = ClusterState { last_session: tasks, ..ClusterState::default() };
    state.apply(Command::ApplyJob { spec, if_version: None })?;
    let job = state.jobs.values_mut().next().expect("the job was just applied");
    let assignment = Arc::make_mut(&mut job.assignment);
    for session in (1..=tasks).map(SessionId) {
        assignment.tasks.insert(session, Arc::new(Task::new(session, task_info(session.0))));
    }
    let slices = size.slices();
    let since = assignment.generation;
    let run = |slice| {
        let replicas = Replicas::One(Replica { session: SessionId(1 + slice % tasks), since });
        (first_key(slice, slices), SliceAssignment { replicas, ..SliceAssignment::default() })
    };
    if tasks > 0 {
        assignment.slices = SliceMap::from_runs((0..slices).map(run).collect())?;
    }
    Ok(state)
}
