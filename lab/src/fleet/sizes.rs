//! The case `sizes`: a whole cluster at work, and the usage of each process.
//! `docs/limits.md#formulas` rests on it.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use mandoline_core::model::generation::Generation;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_tests::cluster::ProxyOptions;
use mandoline_tests::http::page;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

use crate::fleet::fan_out::{WatchKind, WatchPort, Watchers};
use crate::fleet::leader::{attach, pause};
use crate::fleet::server::{JOB, JobSize, Server, default_spec};
use crate::fleet::sessions::{Fleet, nth_slice};
use crate::fleet::streams::{connect, wire_bytes};
use crate::metrics_page::MetricsPage;
use crate::quantile::upper_median;

/// The work of a cluster with one job.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct ClusterSize {
    #[serde(flatten)]
    pub(super) job: JobSize,
    /// The callers watch at the distributor. One in ten reports its load to the leader.
    pub(super) callers: usize,
    /// Each change gives one task a new session, and so rewrites its slices.
    pub(super) changes_per_second: f64,
}

/// The usage of a cluster's processes.
#[derive(Debug, Serialize)]
pub(super) struct ClusterUsage {
    #[serde(flatten)]
    size: ClusterSize,
    leader: ProcessUsage,
    follower: ProcessUsage,
    distributor: ProcessUsage,
    /// Without requests.
    proxy: ProcessUsage,
    /// If this exceeds the rate of changes, the balancer has moved slices, too.
    updates_per_second: f64,
    /// The slices that the balancer moved. They go to each task and watcher, beside those of the
    /// changes.
    moves_per_second: f64,
    disk_mib: f64,
    /// The traffic of tasks and watchers, without the headers of TCP.
    sent_kib_per_second: f64,
    received_kib_per_second: f64,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct ProcessUsage {
    core_percent: f64,
    /// The median.
    memory_mib: f64,
}

/// Measures three assigners, a distributor and a proxy.
pub(super) async fn measure(
    program: &Path,
    size: ClusterSize,
    window: Duration,
) -> anyhow::Result<ClusterUsage> {
    let server = Server::start(program, size.job).await?;
    let followers = [server.add_follower(2).await?, server.add_follower(3).await?];
    let (distributor, _process) = server.start_distributor().await?;
    let proxy = server.cluster.start_proxy("proxy", ProxyOptions::default()).await?;

    let mut fleet = attach(&server, size.job).await?;
    fleet.during(pause(default_spec().heartbeat * 2)).await?;
    fleet.during(server.use_defaults()).await?;

    let mut watchers = Watchers::default();
    let port = WatchPort { address: distributor, metric: "mandoline_distributor_watchers" };
    let connected = watchers.connect(&port, WatchKind::Grpc, server.generation, size.callers);
    fleet.during(connected).await?;
    let mut reporters = JoinSet::new();
    reporters.spawn(report_load(server.address, size));

    let [(follower, _), _] = &followers;
    let addresses = [server.address, *follower, distributor, proxy.admin];
    let mut work = Work { server: &server, fleet, watchers, size, addresses, changes: 0 };
    // The first round stores the loads.
    work.run(window.min(default_spec().balance_every * 3 / 2)).await?;

    eprintln!("  measuring for {window:?}");
    let bytes_before = wire_bytes();
    let began = Instant::now();
    let samples = work.run(window).await?;
    let bytes = wire_bytes();
    let seconds = began.elapsed().as_secs_f64();
    if let Some(ended) = reporters.try_join_next() {
        ended??;
    }

    let usage = |process: usize| ProcessUsage::of(&samples, process);
    let disk = server.metrics().await?.value("mandoline_assigner_disk_bytes");
    Ok(ClusterUsage {
        size,
        leader: usage(LEADER)?,
        follower: usage(FOLLOWER)?,
        distributor: usage(DISTRIBUTOR)?,
        proxy: usage(PROXY)?,
        updates_per_second: rate(&samples, LEADER, "mandoline_assigner_job_generation")?,
        moves_per_second: rate(&samples, LEADER, "mandoline_assigner_job_moves")?,
        disk_mib: disk.unwrap_or_default() / MIB,
        sent_kib_per_second: (bytes.sent - bytes_before.sent) as f64 / 1_024.0 / seconds,
        received_kib_per_second: (bytes.received - bytes_before.received) as f64
            / 1_024.0
            / seconds,
    })
}

/// The tasks and watchers that keep the cluster busy.
struct Work<'a> {
    server: &'a Server,
    fleet: Fleet,
    watchers: Watchers,
    size: ClusterSize,
    /// The leader, a follower, the distributor and the proxy.
    addresses: [SocketAddr; 4],
    changes: usize,
}

/// The metrics of all processes at one moment.
struct Sample {
    at: Instant,
    pages: Vec<MetricsPage>,
}

impl Work<'_> {
    /// Makes the changes that are due, and lets the watchers read.
    async fn run(&mut self, length: Duration) -> anyhow::Result<Vec<Sample>> {
        let began = Instant::now();
        let changes_before = self.changes;
        let mut samples = Vec::new();
        loop {
            let elapsed = began.elapsed();
            if elapsed >= length * samples.len() as u32 / INTERVALS {
                samples.push(self.fleet.during(sample(self.addresses)).await?);
            }
            if elapsed >= length {
                return Ok(samples);
            }
            let due = elapsed.as_secs_f64() * self.size.changes_per_second;
            if self.changes - changes_before < due.round() as usize {
                self.renew_next_session().await?;
            }
            self.watchers.read_now_and_then()?;
            self.fleet.during(pause(STEP_EVERY)).await?;
        }
    }

    /// Makes one change: gives the next task in turn a new session.
    async fn renew_next_session(&mut self) -> anyhow::Result<()> {
        let socket = connect(self.server.address).await?;
        let index = self.changes % self.size.job.tasks as usize;
        let first = self.server.generation;
        // The previous change may be on its way. Then the task gets one delta more.
        let number = first.number + self.changes.saturating_sub(1) as u64;
        self.fleet.renew(index, socket, Generation { number, ..first })?;
        self.changes += 1;
        Ok(())
    }
}

async fn sample(addresses: [SocketAddr; 4]) -> anyhow::Result<Sample> {
    let mut pages = Vec::new();
    for address in addresses {
        let text = page(address, "/metrics").await;
        pages.push(MetricsPage(text.with_context(|| format!("{address} shows no metrics"))?));
    }
    Ok(Sample { at: Instant::now(), pages })
}

/// Sends the load reports of one caller in ten, until an error. They name little load, so nothing
/// moves.
async fn report_load(leader: SocketAddr, size: ClusterSize) -> anyhow::Result<()> {
    let callers = size.callers.div_ceil(10);
    let every = default_spec().report_every;
    let mut client = TasksClient::connect(format!("http://{leader}")).await?;
    let each = REPORTED_SLICES.min(ALL_REPORTED_SLICES / callers as u64);
    let all = size.job.slices();
    let slice_count = size.job.slices().min(each);
    let slice = |nth| Some(nth_slice(nth * all / slice_count, all));
    let slices =
        (0..slice_count).map(|nth| pb::SliceOffer { slice: slice(nth), load: 0.01, failed: 0.0 });
    let job = JOB.to_owned();
    let window_ms = millis(every);
    let offer = pb::Offer { job, window_ms, slices: slices.collect(), ..pb::Offer::default() };
    let mut turns = interval(every / callers as u32);
    for caller in (1..=callers as u64).cycle() {
        turns.tick().await;
        client.offer(pb::Offer { caller, ..offer.clone() }).await?;
    }
    Ok(())
}

impl ProcessUsage {
    fn of(samples: &[Sample], process: usize) -> anyhow::Result<Self> {
        let memory = samples.iter().map(|sample| read(sample, process, MEMORY));
        let mut memory: Vec<f64> = memory.collect::<Result<_, _>>()?;
        Ok(Self {
            core_percent: rate(samples, process, CPU_SECONDS)? * 100.0,
            memory_mib: upper_median(&mut memory) / MIB,
        })
    }
}

/// Returns how much a metric of a process has grown in a second.
fn rate(samples: &[Sample], process: usize, metric: &str) -> anyhow::Result<f64> {
    let first = &samples[0];
    let last = &samples[samples.len() - 1];
    let growth = read(last, process, metric)? - read(first, process, metric)?;
    Ok(growth / (last.at - first.at).as_secs_f64())
}

fn read(sample: &Sample, process: usize, metric: &str) -> anyhow::Result<f64> {
    sample.pages[process]
        .value(metric)
        .with_context(|| format!("the program has no metric {metric}"))
}

impl fmt::Display for ClusterUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClusterSize { job, callers, changes_per_second } = self.size;
        let tasks = job.tasks;
        let slices = job.slices();
        writeln!(
            f,
            "{tasks} tasks, {slices} slices, {callers} callers, {changes_per_second} changes a second"
        )?;
        let processes = [self.leader, self.follower, self.distributor, self.proxy];
        for (name, it) in ["leader", "follower", "distributor", "proxy"].iter().zip(processes) {
            writeln!(
                f,
                "  {name:12} {:5.1} % of a core, {:4.0} MiB",
                it.core_percent, it.memory_mib
            )?;
        }
        writeln!(f, "  the balancer moves {:.1} slices a second", self.moves_per_second)?;
        write!(
            f,
            "  {:.0} MiB on the leader's disk; tasks and watchers send {:.0} KiB/s, and receive {:.0} KiB/s",
            self.disk_mib, self.sent_kib_per_second, self.received_kib_per_second
        )
    }
}

// The index of each process in `Work::addresses` and `Sample::pages`.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const DISTRIBUTOR: usize = 2;
const PROXY: usize = 3;

const CPU_SECONDS: &str = "process_cpu_seconds_total";
const MEMORY: &str = "process_resident_memory_bytes";
const MIB: f64 = (1 << 20) as f64;
/// The number of intervals between the samples of a measurement. Each page costs its process a
/// little.
const INTERVALS: u32 = 6;
/// A caller with 200 requests a second names about so many slices in a report.
const REPORTED_SLICES: u64 = 1_000;
/// A leader refuses more for one job.
const ALL_REPORTED_SLICES: u64 = 1_500_000;
const STEP_EVERY: Duration = Duration::from_millis(10);
