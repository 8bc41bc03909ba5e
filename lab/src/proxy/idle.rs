//! The memory that a proxy keeps for a connection on which nothing happens.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mandoline_tests::process::memory_kib;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::proxy::contenders::{ProxyContender, RunningContender};

/// The memory of one idle connection.
pub(crate) struct IdleMemory {
    pub(crate) by: ProxyContender,
    pub(crate) kib: f64,
}

/// Opens connections, sends one request on each, and measures the proxy's additional memory some
/// seconds later.
pub(crate) async fn measure(proxy: &RunningContender) -> anyhow::Result<IdleMemory> {
    let resident = || memory_kib(proxy.process.id(), "VmRSS:");
    let warm = open(proxy, WARM).await?;
    sleep(QUIET).await;
    let before = resident()?;
    let idle = open(proxy, CONNECTIONS).await?;
    sleep(QUIET).await;
    let after = resident()?;
    drop((warm, idle));
    Ok(IdleMemory { by: proxy.contender, kib: (after as f64 - before as f64) / CONNECTIONS as f64 })
}

async fn open(proxy: &RunningContender, count: usize) -> anyhow::Result<Vec<TcpStream>> {
    let one = async || {
        let mut stream = TcpStream::connect(proxy.address).await?;
        stream.write_all(b"GET /k/a/items/1 HTTP/1.1\r\nhost: idle\r\n\r\n").await?;
        let read = stream.read(&mut [0; 4096]).await?;
        ensure!(read > 0, "{} closed a connection", proxy.contender);
        anyhow::Ok(stream)
    };
    let opened = stream::iter(0..count).map(|_| one()).buffer_unordered(AT_ONCE).try_collect();
    opened.await.context("cannot open idle connections; is `ulimit -Hn` below 8,000?")
}

/// HAProxy's configuration takes 8,192.
const CONNECTIONS: usize = 6_000;
/// Connections that are opened first, so that a proxy's one-time allocations do not count.
const WARM: usize = 200;
const AT_ONCE: usize = 8;
/// Time for a proxy to free the buffers of idle connections.
const QUIET: Duration = Duration::from_secs(7);
