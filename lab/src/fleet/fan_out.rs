//! The cases with watchers: changes that go to all of them, slow ones among them, and many that
//! connect at once.

use std::fmt;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use mandoline_core::model::generation::Generation;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, START_WITHIN};
use mandoline_tests::http::page;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::fleet::server::{JOB, JobSize, Server};
use crate::fleet::sessions::{Session, Traffic};
use crate::fleet::streams::{EventStream, GrpcStream, WINDOW_MAX_BYTES, connect, framed, scratch};
use crate::metrics_page::MetricsPage;

/// The protocol of a watcher.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum WatchKind {
    Grpc,
    Sse,
}

impl fmt::Display for WatchKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Grpc => "gRPC",
            Self::Sse => "server-sent events",
        })
    }
}

/// The cost of changes for watchers.
#[derive(Debug, Serialize)]
pub(super) struct FanOutCost {
    kind: WatchKind,
    watchers: usize,
    /// Further watchers that do not read.
    stalled: usize,
    changes: usize,
    us_per_watcher_and_change: f64,
    kib_per_watcher: f64,
    /// The median time until the last watcher has a change.
    reach_all_ms: f64,
    /// The watchers that the metrics show as lagging. `None`: the program lacks the metric.
    lagging: Option<f64>,
}

/// How many watchers read their updates, and how many more do not.
#[derive(Clone, Copy)]
pub(super) struct WatcherCounts {
    pub(super) reading: usize,
    pub(super) stalled: usize,
}

/// Measures changes of 32 slices each, one at a time.
pub(super) async fn measure_changes(
    program: &Path,
    kind: WatchKind,
    WatcherCounts { reading: watchers, stalled }: WatcherCounts,
    changes: usize,
) -> anyhow::Result<FanOutCost> {
    let server = Server::start(program, JobSize::of(TASKS)).await?;
    let memory_before = server.memory_kib("VmRSS:")?;
    let mut clients = Watchers::default();
    let port = WatchPort { address: server.address, metric: "mandoline_assigner_watchers" };
    clients.connect(&port, kind, server.generation, watchers).await?;
    clients.connect_stalled(&port, kind, stalled).await?;

    let cpu_before = server.cpu_time()?;
    let mut times = time_changes(&server, &mut clients, changes).await?;
    let cpu_time = server.cpu_time()? - cpu_before;
    times.sort_unstable();

    let metrics = metrics_after_sessions_end(&server).await?;
    let memory = server.memory_kib("VmRSS:")?.saturating_sub(memory_before);
    Ok(FanOutCost {
        kind,
        watchers,
        stalled,
        changes,
        us_per_watcher_and_change: cpu_time.as_secs_f64() * 1e6 / (watchers * changes) as f64,
        kib_per_watcher: memory as f64 / watchers as f64,
        reach_all_ms: times[times.len() / 2].as_secs_f64() * 1e3,
        lagging: metrics.value("mandoline_assigner_watchers_lagging"),
    })
}

/// Makes the changes in turn. Returns how long each one took to reach all reading watchers.
async fn time_changes(
    server: &Server,
    clients: &mut Watchers,
    changes: usize,
) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    let mut session = 1;
    for change in 1..=changes {
        let started_at = Instant::now();
        session = restart_task(server, session).await?;
        clients.wait_for_updates(change).await?;
        times.push(started_at.elapsed());
    }
    Ok(times)
}

/// Waits until the assigner has no session, and returns its metrics. Until then, the session of the
/// last change could count as a lagging watcher, because it does not read either.
async fn metrics_after_sessions_end(server: &Server) -> anyhow::Result<MetricsPage> {
    let has_no_session = async |_: &Cluster| {
        let metrics = server.metrics().await.ok()?;
        (metrics.value("mandoline_assigner_sessions") == Some(0.0)).then_some(metrics)
    };
    server.cluster.until("all sessions to end", START_WITHIN, has_no_session).await
}

/// Replaces the session of the first task, and returns the new one. That is one delta with the
/// task's slices.
async fn restart_task(server: &Server, old_session: u64) -> anyhow::Result<u64> {
    let mut session = Session::register(connect(server.address).await?, 1, old_session, None);
    let mut scratch = scratch();
    let deadline = Instant::now() + START_WITHIN;
    loop {
        session.exchange(&mut scratch, &mut Traffic::default())?;
        if let Some(id) = session.id {
            return Ok(id);
        }
        ensure!(Instant::now() < deadline, "a task could not register within {START_WITHIN:?}");
        sleep(VISIT_EVERY).await;
    }
}

impl fmt::Display for FanOutCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, watchers, stalled, kib_per_watcher, reach_all_ms, .. } = self;
        write!(
            f,
            "{watchers} watchers by {kind}: {:.1} us for each watcher and change, {kib_per_watcher:.0} KiB each; \
             a change reaches all in {reach_all_ms:.0} ms",
            self.us_per_watcher_and_change
        )?;
        if *stalled > 0 {
            let lagging = self.lagging.map_or_else(|| "unknown".to_owned(), |it| it.to_string());
            write!(f, "; {stalled} more do not read, lagging by the metrics: {lagging}")?;
        }
        Ok(())
    }
}

/// The cost of watchers that connect at the same moment, without an assignment.
#[derive(Debug, Serialize)]
pub(super) struct ConnectCost {
    kind: WatchKind,
    watchers: usize,
    /// A second or more means that the listen queue overflowed.
    connected_ms: f64,
    served_ms: f64,
    us_per_watcher: f64,
    peak_mib: u64,
    /// The new watchers, as the metrics show them. `None`: the program lacks the metric.
    opened: Option<f64>,
}

/// Measures watchers from their connects until each has the full assignment.
pub(super) async fn measure_connects(
    program: &Path,
    kind: WatchKind,
    watchers: usize,
) -> anyhow::Result<ConnectCost> {
    let server = Server::start(program, JobSize::of(TASKS)).await?;
    let opened = |page: MetricsPage| page.value("mandoline_assigner_watchers_opened_total");
    let opened_before = opened(server.metrics().await?);
    let cpu_before = server.cpu_time()?;

    let started_at = Instant::now();
    let sockets = try_join_all((0..watchers).map(|_| connect(server.address))).await?;
    let connect_time = started_at.elapsed();
    let open = |socket| Watcher::open(socket, kind, None, WINDOW_MAX_BYTES);
    let reading = sockets.into_iter().map(open).collect::<Result<_, _>>()?;
    let mut clients = Watchers { reading, ..Watchers::default() };
    clients.wait_for_updates(1).await?;
    let cpu_time = server.cpu_time()? - cpu_before;

    Ok(ConnectCost {
        kind,
        watchers,
        connected_ms: connect_time.as_secs_f64() * 1e3,
        served_ms: started_at.elapsed().as_secs_f64() * 1e3,
        us_per_watcher: cpu_time.as_secs_f64() * 1e6 / watchers as f64,
        peak_mib: server.memory_kib("VmHWM:")? >> 10,
        opened: opened(server.metrics().await?)
            .zip(opened_before)
            .map(|(after, before)| after - before),
    })
}

impl fmt::Display for ConnectCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, watchers, connected_ms, served_ms, us_per_watcher, peak_mib, opened } =
            self;
        write!(
            f,
            "{watchers} watchers by {kind} at once: connected after {connected_ms:.0} ms, served after \
             {served_ms:.0} ms; {us_per_watcher:.0} us each, {peak_mib} MiB at most"
        )?;
        opened.map_or(Ok(()), |opened| write!(f, "; opened by the metrics: {opened}"))
    }
}

/// A server, and the metric that counts its watchers.
pub(super) struct WatchPort {
    pub(super) address: SocketAddr,
    pub(super) metric: &'static str,
}

/// The watchers of one server.
#[derive(Default)]
pub(super) struct Watchers {
    reading: Vec<Watcher>,
    stalled: Vec<Watcher>,
    /// When `read_now_and_then` last read from all watchers.
    all_read_at: Option<Instant>,
}

impl Watchers {
    /// Adds watchers that have the assignment `known`, a few at a time.
    pub(super) async fn connect(
        &mut self,
        port: &WatchPort,
        kind: WatchKind,
        known: Generation,
        count: usize,
    ) -> anyhow::Result<()> {
        while self.reading.len() < count {
            for _ in 0..AT_ONCE.min(count - self.reading.len()) {
                let socket = connect(port.address).await?;
                self.reading.push(Watcher::open(socket, kind, Some(known), WINDOW_MAX_BYTES)?);
            }
            self.wait_until_counted(port).await?;
        }
        Ok(())
    }

    /// Adds watchers that never read their updates.
    async fn connect_stalled(
        &mut self,
        port: &WatchPort,
        kind: WatchKind,
        count: usize,
    ) -> anyhow::Result<()> {
        for _ in 0..count {
            let socket = connect(port.address).await?;
            self.stalled.push(Watcher::open(socket, kind, None, STALLED_WINDOW_BYTES)?);
        }
        self.wait_until_counted(port).await
    }

    /// Lets all watchers read, often enough to answer pings.
    pub(super) fn read_now_and_then(&mut self) -> anyhow::Result<()> {
        if self.all_read_at.is_some_and(|at| at.elapsed() < READ_ALL_EVERY) {
            return Ok(());
        }
        let mut scratch = scratch();
        self.all_read_at = Some(Instant::now());
        self.reading.iter_mut().try_for_each(|watcher| watcher.read(&mut scratch))
    }

    /// Waits until the server's metrics count all watchers.
    async fn wait_until_counted(&mut self, port: &WatchPort) -> anyhow::Result<()> {
        let count = self.reading.len() + self.stalled.len();
        let mut scratch = scratch();
        let deadline = Instant::now() + START_WITHIN;
        loop {
            self.read_now_and_then()?;
            let newest = self.reading.len().saturating_sub(AT_ONCE);
            self.reading[newest..].iter_mut().try_for_each(|watcher| watcher.read(&mut scratch))?;
            let metrics = MetricsPage(page(port.address, "/metrics").await.unwrap_or_default());
            if metrics.value(port.metric).is_some_and(|watchers| watchers >= count as f64) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{} does not accept {count} watchers", port.address);
            sleep(VISIT_EVERY).await;
        }
    }

    /// Waits until each reading watcher has this number of updates.
    async fn wait_for_updates(&mut self, updates: usize) -> anyhow::Result<()> {
        let mut scratch = scratch();
        let deadline = Instant::now() + START_WITHIN;
        for watcher in &mut self.stalled {
            watcher.answer_pings(&mut scratch)?;
        }
        let mut waiting: Vec<&mut Watcher> = self.reading.iter_mut().collect();
        while !waiting.is_empty() {
            let left = waiting.len();
            ensure!(
                Instant::now() < deadline,
                "{left} watchers lack an update after {START_WITHIN:?}"
            );
            sleep(VISIT_EVERY).await;
            waiting.iter_mut().try_for_each(|watcher| watcher.read(&mut scratch))?;
            waiting.retain(|watcher| watcher.updates < updates);
        }
        Ok(())
    }
}

struct Watcher {
    stream: WatchStream,
    /// The complete deltas and full assignments so far.
    updates: usize,
}

enum WatchStream {
    Grpc(GrpcStream),
    Sse(EventStream),
}

impl Watcher {
    fn open(
        socket: TcpStream,
        kind: WatchKind,
        known: Option<Generation>,
        window_bytes: u32,
    ) -> anyhow::Result<Self> {
        let stream = match kind {
            WatchKind::Grpc => {
                let path = "/mandoline.v1.Assignments/Watch";
                let mut stream = GrpcStream::open(socket, path, window_bytes);
                let job = JOB.into();
                let known = known.map(Into::into);
                let watcher = "bench".into();
                stream.queue_only(&framed(&pb::WatchRequest { job, known, watcher }));
                stream.flush()?;
                WatchStream::Grpc(stream)
            }
            WatchKind::Sse => WatchStream::Sse(EventStream::open(socket, JOB, known)?),
        };
        Ok(Self { stream, updates: 0 })
    }

    fn read(&mut self, scratch: &mut [u8]) -> anyhow::Result<()> {
        match &mut self.stream {
            WatchStream::Grpc(stream) => stream.exchange(scratch, |message| {
                let is_complete =
                    message.starts_with(DELTA_START) || message.ends_with(LAST_PART_END);
                self.updates += usize::from(is_complete);
            }),
            WatchStream::Sse(stream) => stream.read(scratch).map(|events| self.updates += events),
        }
    }

    /// Behaves like an application that hangs, while its gRPC library keeps the connection open.
    fn answer_pings(&mut self, scratch: &mut [u8]) -> anyhow::Result<()> {
        match &mut self.stream {
            WatchStream::Grpc(stream) => stream.exchange(scratch, |_| ()),
            WatchStream::Sse(_) => Ok(()),
        }
    }
}

/// The tasks of the watched job. They have 3,200 slices.
const TASKS: u64 = 100;
/// Fewer connections than any listen queue holds.
const AT_ONCE: usize = 100;
const VISIT_EVERY: Duration = Duration::from_millis(5);
/// The assigner closes a connection that does not answer a ping within five seconds.
const READ_ALL_EVERY: Duration = Duration::from_secs(1);
/// Less than one update.
const STALLED_WINDOW_BYTES: u32 = 1_024;
// An encoded `Update` begins with the tag of `delta`, or ends with `last: true`.
const DELTA_START: &[u8] = &[2 << 3 | 2];
const LAST_PART_END: &[u8] = &[2 << 3, 1];
