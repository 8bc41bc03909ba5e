//! A flood costs the proxy little memory, and its other clients are served meanwhile.

mod kinds;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::http::try_ask;
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::process::memory_kib;
use mandoline_tests::wait::TEST_TIMEOUT;
use mandoline_upstream::descriptors;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::callers::{ask, kv};
use crate::floods::kinds::{FloodKind, KINDS};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_flood_takes_much_memory_or_fails_a_request_of_another_client() {
    descriptors::raise();
    let (cluster, _task) = cluster_with_task(&kv()).await;
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let put = try_ask(proxy.address, "PUT", "/kv/flood", &"x".repeat(VALUE_BYTES)).unwrap();
    assert_eq!(put.status, 204, "{put:?}");
    // The whole resident size would include the pages of the binary. The kernel maps tens of MiB of
    // those as soon as new code runs, and how many depends on its page cache.
    let allocated_kib = || memory_kib(proxy.process.id(), "RssAnon:").unwrap();
    let rest_kib = allocated_kib();

    let mut connection = None;
    for kind in KINDS {
        let flood = Flood::start(proxy.address, kind);
        let mut responses = 0;
        while responses < RESPONSES_MIN || !flood.has_run() {
            let request = ask(&mut connection, proxy.address, "GET", 0);
            let response = timeout(TEST_TIMEOUT, request).await;
            // The other client's key has no value.
            let is_served = matches!(&response, Ok(Ok(response)) if response.status == 404);
            assert!(is_served, "{}: {response:?}", kind.name);
            responses += 1;

            let extra_kib = allocated_kib().saturating_sub(rest_kib);
            assert!(extra_kib <= EXTRA_KIB_MAX, "{}: {extra_kib} KiB", kind.name);
        }
        if kind.name == "h1_bad_heads" {
            let poll = async |_: &Cluster| (flood.counts.closed.load(Relaxed) > 0).then_some(());
            cluster.until("the proxy to close a connection", TEST_TIMEOUT, poll).await.unwrap();
        }
    }
}

/// A running flood. Dropping it ends it.
struct Flood {
    connections: JoinSet<()>,
    counts: Arc<FloodCounts>,
}

#[derive(Default)]
struct FloodCounts {
    /// The pieces of data that all connections have sent.
    pieces: AtomicUsize,
    /// The connections that the proxy has closed.
    closed: AtomicUsize,
}

impl Flood {
    fn start(proxy: SocketAddr, kind: FloodKind) -> Self {
        let counts = Arc::<FloodCounts>::default();
        let mut connections = JoinSet::new();
        for _ in 0..kind.connections {
            let counts = Arc::clone(&counts);
            connections.spawn(async move {
                let mut reopen = interval(TICK);
                reopen.set_missed_tick_behavior(MissedTickBehavior::Delay);
                loop {
                    reopen.tick().await;
                    // The proxy may end a connection in any way.
                    drop(send(proxy, &kind, &counts).await);
                    counts.closed.fetch_add(1, Relaxed);
                }
            });
        }
        Self { connections, counts }
    }

    /// Returns true when the connections have sent `PIECES_EACH` on average. A closed connection
    /// counts as a piece, because the proxy may close it before it sends one.
    fn has_run(&self) -> bool {
        let FloodCounts { pieces, closed } = &*self.counts;
        pieces.load(Relaxed) + closed.load(Relaxed) >= self.connections.len() * PIECES_EACH
    }
}

/// Sends a flood's data until the proxy closes the connection.
async fn send(proxy: SocketAddr, kind: &FloodKind, counts: &FloodCounts) -> io::Result<()> {
    let mut stream = TcpStream::connect(proxy).await?;
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();
    let writing = async {
        writer.write_all(&(kind.first_bytes)()).await?;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for tick in 0.. {
            ticks.tick().await;
            writer.write_all(&(kind.next_bytes)(tick)).await?;
            counts.pieces.fetch_add(1, Relaxed);
        }
        Ok(())
    };
    let reading = async {
        let mut buffer = vec![0; 16 << 10];
        if !kind.reads {
            std::future::pending::<()>().await;
        }
        while reader.read(&mut buffer).await? > 0 {}
        Ok(())
    };
    tokio::select! {
        written = writing => written,
        read = reading => read,
    }
}

/// The most memory that a flood may add. All floods in a row take about half of this.
const EXTRA_KIB_MAX: u64 = 64 << 10;
/// Pause of a flood's connection between two pieces. A hundred pieces a second make some ten
/// thousand frames.
const TICK: Duration = Duration::from_millis(10);
/// So few pieces fit into the buffers of a socket, even if the proxy stops reading.
const PIECES_EACH: usize = 15;
/// A flood lasts until the other client has had at least this many responses.
const RESPONSES_MIN: usize = 10;
/// Size of the requested value. A hundred responses on each connection exceed any window.
const VALUE_BYTES: usize = 64 << 10;
