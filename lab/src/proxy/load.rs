//! The load: wrk for HTTP/1.1, h2load for gRPC and for latency.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use crate::proxy::cpu::{LOAD_CORE, on_core};
use crate::proxy::origin::{GRPC, MESSAGE};
use crate::quantile::nearest_index;

/// Number of keep-alive connections.
pub(crate) const CONNECTIONS: u16 = 64;

/// The kind of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadKind {
    /// Responses of 512 bytes, on kept connections.
    Small,
    /// Responses of 512 bytes, on kept connections with TLS.
    Tls,
    /// Responses of 512 bytes, each on a connection of its own.
    New,
    /// Like `Small`, but with a browser's headers, the key in a cookie and some POSTs.
    /// `deploy/counts` must not train on it, since it shows the cost of an unforeseen load.
    Browser,
    /// Responses of 64 KiB.
    Medium,
    /// Responses of 10 MiB.
    Large,
    /// A page of text, which a browser accepts in compressed form.
    Text,
    /// Responses of 512 bytes that may be stored.
    Cached,
    /// Responses of 64 KiB that may be stored.
    CachedMedium,
    /// Unary calls of gRPC, 64 bytes each way.
    Grpc,
}

impl LoadKind {
    /// Returns the arguments of `requests.lua`: the end of the path, and the kind of client.
    const fn requests(self) -> [&'static str; 2] {
        match self {
            Self::Small | Self::Tls | Self::Grpc => ["items/42?x=1", "keep-alive"],
            Self::Browser => ["items/42?x=1", "browser"],
            Self::Text => ["text", "keep-alive"],
            Self::Cached => ["cached/bytes/512", "keep-alive"],
            Self::CachedMedium => ["cached/bytes/65536", "keep-alive"],
            Self::New => ["items/42?x=1", "close"],
            Self::Medium => ["bytes/65536", "keep-alive"],
            Self::Large => ["bytes/10485760", "keep-alive"],
        }
    }

    /// Returns the number of connections. Responses that are incomplete at the end do not count, so
    /// large responses have few.
    const fn connections(self) -> u16 {
        if matches!(self, Self::Large) { 4 } else { CONNECTIONS }
    }
}

/// The outcome of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoadResult {
    pub(crate) requests: u64,
    pub(crate) failed: u64,
}

/// The latency of requests, or the difference of two latencies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latency {
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// Writes the tools' input files.
pub(crate) fn write(dir: &Path) -> anyhow::Result<()> {
    fs::write(dir.join("requests.lua"), include_str!("../../proxy/requests.lua"))?;
    fs::write(dir.join("message"), MESSAGE)?;
    fs::write(dir.join("server.pem"), include_str!("../../proxy/server.pem"))?;
    Ok(())
}

/// Loads an address for some seconds, as fast as it answers.
///
/// On a busy machine the time can end before the first response, for example during the TLS
/// handshakes. The load then starts again for twice as long.
pub(crate) async fn run(
    kind: LoadKind,
    address: SocketAddr,
    dir: &Path,
    mut seconds: u16,
) -> anyhow::Result<LoadResult> {
    loop {
        let load = run_once(kind, address, dir, seconds).await?;
        if load.requests > 0 || load.failed > 0 || seconds >= SILENCE_MAX_SECONDS {
            return Ok(load);
        }
        eprintln!(
            "no response in {seconds} s: the machine is busy, so this round counts too much CPU time"
        );
        seconds *= 2;
    }
}

async fn run_once(
    kind: LoadKind,
    address: SocketAddr,
    dir: &Path,
    seconds: u16,
) -> anyhow::Result<LoadResult> {
    match kind {
        LoadKind::Small
        | LoadKind::Tls
        | LoadKind::New
        | LoadKind::Browser
        | LoadKind::Medium
        | LoadKind::Large
        | LoadKind::Text
        | LoadKind::Cached
        | LoadKind::CachedMedium => run_wrk(kind, address, dir, seconds).await,
        LoadKind::Grpc => run_h2load(address, dir, seconds).await,
    }
}

/// Sends HTTP/1.1 requests.
async fn run_wrk(
    kind: LoadKind,
    address: SocketAddr,
    dir: &Path,
    seconds: u16,
) -> anyhow::Result<LoadResult> {
    let scheme = if kind == LoadKind::Tls { "https" } else { "http" };
    let script = dir.join("requests.lua");
    let url = format!("{scheme}://{address}");
    let script = script.to_str().context("the directory's name is not valid UTF-8")?;
    let connections = format!("-c{}", kind.connections());
    let time = format!("-d{seconds}s");
    let [path, connection] = kind.requests();
    let timeout_flag = format!("--timeout={SILENCE_MAX_SECONDS}s");
    let args =
        ["-t1", &connections, &time, &timeout_flag, "-s", script, &url, "--", path, connection];
    let stdout = output("wrk", &args, seconds).await?;
    let figure = |name| figure(&stdout, name).with_context(|| format!("wrk said: {stdout}"));
    Ok(LoadResult { requests: figure("requests=")?, failed: figure("failed=")? })
}

/// Makes gRPC calls.
async fn run_h2load(address: SocketAddr, dir: &Path, seconds: u16) -> anyhow::Result<LoadResult> {
    let message = dir.join("message");
    let message = message.to_str().context("the directory's name is not valid UTF-8")?;
    let time = format!("-D{seconds}");
    let kind = format!("content-type: {GRPC}");
    let urls = urls(address);
    let mut args = vec!["-c8", "-m8", &time, "-d", message, "-H", &kind, "-H", "te: trailers"];
    args.extend(urls.iter().map(String::as_str));
    let stdout = output("h2load", &args, seconds).await?;

    let line = stdout.lines().find(|line| line.starts_with("requests: "));
    let line = line.with_context(|| format!("h2load said: {stdout}"))?;
    let number = |what| {
        let part = line.split(", ").find(|part| part.ends_with(what));
        part.and_then(|part| part.split(' ').next()?.parse::<u64>().ok()).unwrap_or(0)
    };
    let [done, failed, errored, late] = ["succeeded", "failed", "errored", "timeout"].map(number);
    Ok(LoadResult { requests: done, failed: failed + errored + late })
}

/// Measures the latency of requests: one after another from one client, or at half of the proxy's
/// capacity from several.
pub(crate) async fn latency(
    address: SocketAddr,
    connections: u16,
    dir: &Path,
    seconds: u16,
) -> anyhow::Result<Latency> {
    let log = dir.join("latency.tsv");
    let text = log.to_str().context("the directory's name is not valid UTF-8")?;
    // h2load appends to its log.
    drop(fs::remove_file(&log));
    let clients = format!("-c{connections}");
    let log_to = format!("--log-file={text}");
    let time = format!("-D{seconds}");
    let requests = u32::from(connections) * REQUESTS_PER_SECOND * u32::from(seconds);
    let requests = format!("-n{requests}");
    let pace = format!("--rps={REQUESTS_PER_SECOND}");
    let mut args = vec!["--h1", &clients, &log_to];
    if connections == 1 {
        args.push(&time);
    } else {
        // The clients begin one after the other. Otherwise all would send at the same moments, and
        // wait for each other.
        args.extend([&requests, &pace, "-r1", "--rate-period=1ms"]);
    }
    let urls = urls(address);
    args.extend(urls.iter().map(String::as_str));
    output("h2load", &args, seconds).await?;

    let lines = fs::read_to_string(&log).context("h2load wrote no log")?;
    let parse_micros = |line: &str| line.split('\t').nth(2)?.parse::<u64>().ok();
    let mut micros: Vec<u64> = lines.lines().filter_map(parse_micros).collect();
    ensure!(!micros.is_empty(), "h2load logged no request");
    micros.sort_unstable();
    let at = |share: f64| nearest_index(&micros, share) as f64;
    Ok(Latency { p50_us: at(0.5), p99_us: at(0.99) })
}

/// Returns URLs with keys of every task.
fn urls(address: SocketAddr) -> Vec<String> {
    (0..64)
        .map(|n| format!("http://{address}/k/{:012x}/items/42?x=1", n * 0x9e37_79b9_u64))
        .collect()
}

/// Runs a tool to its end, and returns its output.
async fn output(tool: &str, args: &[&str], seconds: u16) -> anyhow::Result<String> {
    let command = on_core(LOAD_CORE, Path::new(tool), args.iter().copied());
    let mut command = Command::from(command);
    command.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let within = Duration::from_secs(u64::from(seconds)) + HANG_MARGIN;
    let tool_output = timeout(within, command.output()).await;
    let tool_output = tool_output.with_context(|| format!("{tool} took more than {within:?}"))?;
    let tool_output = tool_output.with_context(|| format!("cannot start {tool}"))?;
    let stdout = String::from_utf8_lossy(&tool_output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&tool_output.stderr);
    ensure!(
        tool_output.status.success(),
        "{tool} ended with {}: {stdout}{stderr}",
        tool_output.status
    );
    Ok(stdout)
}

/// Finds the number after a word.
fn figure(text: &str, after: &str) -> Option<u64> {
    let (_, rest) = text.split_once(after)?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// The requests of each of several clients. With 64 of them this is half of what one core takes.
const REQUESTS_PER_SECOND: u32 = 200;
/// A proxy that gives no response for this long is broken, however busy the machine is.
const SILENCE_MAX_SECONDS: u16 = 16;
/// A tool hangs if it runs this much longer than its load.
const HANG_MARGIN: Duration = Duration::from_secs(120);
