//! `mandoline bench backhaul`: how much memory an application needs to forward a large body, and
//! how soon each side notices that the other one has left.
//!
//! An assigner and two tasks run as processes. All requests go to the task that does not own the
//! key: the *near* task. The owner is the *far* task. The kernel reports the near task's memory:
//! before the large body, after a small one of the same kind, and the peak until the end.

use std::fs;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::bench::echo::{AnyBody, KEY_HEADER, any_body, filler_body};
use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, EchoProcess, memory_kib};

/// Measures how much memory an application needs to forward large bodies
///
/// Starts an assigner and two tasks as separate processes on loopback. They stop with this command.
/// Exits with 1 if a body cost more than 1 MiB of memory, or arrived incomplete.
///
/// Example: mandoline bench backhaul --mib 1024 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct BackhaulArgs {
    /// Size of each body, in MiB
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    mib: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: BackhaulArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(Box::pin(measure(&args))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let worst = results.costs.iter().map(|cost| cost.more_kib).max().unwrap_or(0);
    if args.json {
        print_json(&args, &results, worst);
    } else {
        print_text(&args, &results);
    }
    Ok(if worst <= 1_024 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn print_json(args: &BackhaulArgs, results: &BackhaulResults, worst: u64) {
    let mut page = Map::new();
    for ForwardingCost { what, more_kib, seconds } in &results.costs {
        let mib_s = f64::from(args.mib) / seconds;
        page.insert((*what).to_owned(), json!({ "more_kib": more_kib, "mib_s": mib_s.round() }));
    }
    let ms = |delays: &[(&'static str, Duration)]| -> Map<String, Value> {
        let ms = |took: &Duration| json!((took.as_secs_f64() * 1e4).round() / 10.0);
        delays.iter().map(|(what, took)| ((*what).to_owned(), ms(took))).collect()
    };
    println!(
        "{}",
        json!({
            "mib": args.mib, "bodies": page, "more_kib_max": worst,
            "owner_hears_ms": ms(&results.owner_delays), "client_hears_ms": ms(&results.client_delays),
        })
    );
}

fn print_text(args: &BackhaulArgs, results: &BackhaulResults) {
    for ForwardingCost { what, more_kib, seconds } in &results.costs {
        let mib_s = f64::from(args.mib) / seconds;
        println!("{what}: {} MiB at {mib_s:.0} MiB/s took {more_kib} KiB of memory", args.mib);
    }
    for (delays, event) in [
        (&results.owner_delays, "the client disconnected, and the owner noticed"),
        (&results.client_delays, "the owner died, and the client noticed"),
    ] {
        for (what, took) in delays {
            println!("{what}: {event} after {:.1} ms", took.as_secs_f64() * 1e3);
        }
    }
}

#[derive(Default)]
struct BackhaulResults {
    costs: Vec<ForwardingCost>,
    /// Time from the client's disconnect until the owner noticed.
    owner_delays: Vec<(&'static str, Duration)>,
    /// Time from the owner's death until the client noticed.
    client_delays: Vec<(&'static str, Duration)>,
}

/// The cost of a forwarded body.
struct ForwardingCost {
    what: &'static str,
    more_kib: u64,
    seconds: f64,
}

/// A client for one version of HTTP.
struct VersionedClient {
    client: Client<HttpConnector, AnyBody>,
    upload: &'static str,
    download: &'static str,
}

fn clients() -> [VersionedClient; 2] {
    let builder = || Client::builder(TokioExecutor::new());
    [
        VersionedClient {
            client: builder().build_http(),
            upload: "http1_request",
            download: "http1_response",
        },
        VersionedClient {
            client: builder().http2_only(true).build_http(),
            upload: "http2_request",
            download: "http2_response",
        },
    ]
}

/// Two tasks, and a key of the second one.
struct BackhaulCluster {
    cluster: Cluster,
    near: EchoProcess,
    far: EchoProcess,
    key: String,
}

impl BackhaulCluster {
    async fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start(&std::env::current_exe()?, 1).await?;
        let spec =
            JobSpec { balance_every: Duration::from_millis(100), ..JobSpec::new("kv".parse()?) };
        cluster.apply(&(&spec).into(), WITHIN).await?;
        let near = cluster.start_echo("kv-0")?;
        let far = cluster.start_echo("kv-1")?;
        cluster.served("kv", 2, WITHIN).await?;
        let mut setup = Self { cluster, near, far, key: String::new() };
        setup.key = setup.find_far_key().await?;
        // Otherwise the benchmark's own load could move the key to the near task. Then the far
        // task's death would not affect the client.
        let freeze = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: false };
        setup.cluster.admin(0).freeze_job(freeze).await?;
        // A move that began before the freeze has ended by now.
        setup.key = setup.find_far_key().await?;
        Ok(setup)
    }

    /// Finds a key of the far task. Waits until both tasks agree on its owner.
    async fn find_far_key(&self) -> anyhow::Result<String> {
        let [client, _] = clients();
        let poll = async |_: &Cluster| {
            for n in 0..KEYS {
                let key = format!("key-{n}");
                let fetch_text = |task| self.fetch_text(&client, task, "/", &key);
                let near = fetch_text(&self.near).await.ok()?;
                let far = fetch_text(&self.far).await.ok()?;
                if near == self.far.name && far == self.far.name {
                    return Some(key);
                }
            }
            None
        };
        self.cluster.until("the far task to own a key", WITHIN, poll).await
    }

    async fn send(
        &self,
        client: &VersionedClient,
        task: &EchoProcess,
        path: &str,
        key: &str,
        body: AnyBody,
    ) -> anyhow::Result<Response<Incoming>> {
        let uri = format!("http://{}{path}", task.address);
        let request = Request::post(uri).header(KEY_HEADER, key).body(body)?;
        Ok(client.client.request(request).await?)
    }

    /// Sends a request without a body, and returns the response's text.
    async fn fetch_text(
        &self,
        client: &VersionedClient,
        task: &EchoProcess,
        path: &str,
        key: &str,
    ) -> anyhow::Result<String> {
        text(self.send(client, task, path, key, filler_body(0)).await?).await
    }

    /// Sends a body to the owner, and returns the number of bytes that it read.
    async fn upload(&self, client: &VersionedClient, bytes: u64) -> anyhow::Result<u64> {
        let response =
            self.send(client, &self.near, "/take", &self.key, filler_body(bytes)).await?;
        Ok(text(response).await?.parse()?)
    }

    /// Requests a body from the owner, and returns its length.
    async fn download(&self, client: &VersionedClient, bytes: u64) -> anyhow::Result<u64> {
        let path = format!("/give/{bytes}");
        let mut body =
            self.send(client, &self.near, &path, &self.key, filler_body(0)).await?.into_body();
        let mut read = 0;
        while let Some(frame) = body.frame().await {
            read += frame?.data_ref().map_or(0, Bytes::len) as u64;
        }
        Ok(read)
    }

    /// Returns how many bodies broke off at the owner.
    async fn broken_bodies(&self, client: &VersionedClient) -> anyhow::Result<u64> {
        Ok(self.fetch_text(client, &self.far, "/left", &self.key).await?.parse()?)
    }

    async fn until_broken(
        &self,
        client: &VersionedClient,
        before: u64,
    ) -> anyhow::Result<Duration> {
        let since = Instant::now();
        let poll = async {
            while self.broken_bodies(client).await? == before {
                tokio::task::yield_now().await;
            }
            anyhow::Ok(since.elapsed())
        };
        timeout(WITHIN, poll)
            .await
            .context("the owner did not notice that the client disconnected")?
    }
}

async fn text(response: Response<Incoming>) -> anyhow::Result<String> {
    let status = response.status();
    let bytes = response.into_body().collect().await?.to_bytes();
    let text = String::from_utf8(bytes.to_vec())?;
    ensure!(status.is_success(), "{status}: {text}");
    Ok(text)
}

async fn measure(args: &BackhaulArgs) -> anyhow::Result<BackhaulResults> {
    let mut setup = BackhaulCluster::start().await?;
    let bytes = u64::from(args.mib) << 20;
    let mut results = BackhaulResults::default();
    for client in clients() {
        setup.upload(&client, 1).await?;
        let (more_kib, seconds) = setup.cost(setup.upload(&client, bytes), bytes).await?;
        eprintln!("{} {more_kib} KiB {seconds:.2} s", client.upload);
        results.costs.push(ForwardingCost { what: client.upload, more_kib, seconds });
        setup.download(&client, 1).await?;
        let (more_kib, seconds) = setup.cost(setup.download(&client, bytes), bytes).await?;
        eprintln!("{} {more_kib} KiB {seconds:.2} s", client.download);
        results.costs.push(ForwardingCost { what: client.download, more_kib, seconds });
    }
    for client in clients() {
        disconnect_client(&setup, &client, &mut results).await?;
    }
    for client in clients() {
        for is_upload in [true, false] {
            let took = kill_owner(&mut setup, &client, is_upload).await?;
            let what = if is_upload { client.upload } else { client.download };
            results.client_delays.push((what, took));
        }
    }
    Ok(results)
}

impl BackhaulCluster {
    /// Forwards a body. Returns the near task's additional peak memory in KiB, and the seconds.
    async fn cost(
        &self,
        transfer: impl Future<Output = anyhow::Result<u64>>,
        bytes: u64,
    ) -> anyhow::Result<(u64, f64)> {
        let id = self.near.process.id();
        // Resets the peak to the current memory (proc(5)).
        fs::write(format!("/proc/{id}/clear_refs"), "5")
            .context("cannot reset the peak memory of a process")?;
        let before = memory_kib(id, "VmRSS:")?;
        let began = Instant::now();
        let received = transfer.await?;
        let seconds = began.elapsed().as_secs_f64();
        ensure!(received == bytes, "{received} of {bytes} bytes arrived");
        Ok((memory_kib(id, "VmHWM:")?.saturating_sub(before), seconds))
    }
}

/// Disconnects the client in the middle of a body.
async fn disconnect_client(
    setup: &BackhaulCluster,
    client: &VersionedClient,
    results: &mut BackhaulResults,
) -> anyhow::Result<()> {
    let before = setup.broken_bodies(client).await?;
    let (body, parts) = endless();
    let upload = setup.send(client, &setup.near, "/take", &setup.key, body);
    tokio::select! {
        response = upload => bail!("the task answered {:?} in the middle of a body", response?.status()),
        sent = parts.sent(PARTS) => sent?,
    }
    results.owner_delays.push((client.upload, setup.until_broken(client, before).await?));
    let before = setup.broken_bodies(client).await?;
    let path = format!("/give/{}", 1_u64 << 40);
    let mut response = setup.send(client, &setup.near, &path, &setup.key, filler_body(0)).await?;
    response.body_mut().frame().await.context("the body ended")??;
    drop(response);
    results.owner_delays.push((client.download, setup.until_broken(client, before).await?));
    Ok(())
}

/// Kills the owner in the middle of a body, then starts a new cluster.
async fn kill_owner(
    setup: &mut BackhaulCluster,
    client: &VersionedClient,
    is_upload: bool,
) -> anyhow::Result<Duration> {
    eprintln!("{}: killing the owner", if is_upload { client.upload } else { client.download });
    let took = if is_upload {
        kill_during_upload(setup, client).await?
    } else {
        kill_during_download(setup, client).await?
    };
    // Starts afresh: the restarted owner would have a new session.
    *setup = BackhaulCluster::start().await?;
    Ok(took)
}

/// Kills the owner while it reads a body. Returns the time until the client noticed.
async fn kill_during_upload(
    setup: &mut BackhaulCluster,
    client: &VersionedClient,
) -> anyhow::Result<Duration> {
    let (body, parts) = endless();
    let uri = format!("http://{}/take", setup.near.address);
    let request = Request::post(uri).header(KEY_HEADER, &setup.key).body(body)?;
    let mut upload = std::pin::pin!(client.client.request(request));
    tokio::select! {
        response = &mut upload => bail!("the task answered {:?} in the middle of a body", response?.status()),
        sent = parts.sent(PARTS) => sent?,
    }
    setup.far.process.kill();
    let since = Instant::now();
    // Either the near task answers with a failure, or the request fails. It must not hang or
    // succeed.
    let response =
        timeout(WITHIN, upload).await.context("the client did not notice that the owner died")?;
    ensure!(
        !response.is_ok_and(|response| response.status().is_success()),
        "an incomplete body was accepted"
    );
    Ok(since.elapsed())
}

/// Kills the owner while it sends a body. Returns the time until the client noticed.
async fn kill_during_download(
    setup: &mut BackhaulCluster,
    client: &VersionedClient,
) -> anyhow::Result<Duration> {
    let path = format!("/give/{}", 1_u64 << 40);
    let mut response = setup.send(client, &setup.near, &path, &setup.key, filler_body(0)).await?;
    response.body_mut().frame().await.context("the body ended")??;
    setup.far.process.kill();
    let since = Instant::now();
    let ends = async {
        loop {
            match response.body_mut().frame().await {
                None => bail!("an incomplete body ended without an error"),
                Some(Err(_)) => return Ok(since.elapsed()),
                Some(Ok(_)) => {}
            }
        }
    };
    timeout(WITHIN, ends).await.context("the client did not notice that the owner died")?
}

/// Returns an endless body, and a counter of its parts.
fn endless() -> (AnyBody, SentParts) {
    let (count, counted) = mpsc::channel(1);
    let parts = futures_util::stream::unfold(count, |count| async move {
        // The counter may be gone already.
        count.send(()).await.ok();
        let part = http_body::Frame::data(Bytes::from_static(&[0; 16 * 1_024]));
        Some((Ok::<_, std::convert::Infallible>(part), count))
    });
    (any_body(StreamBody::new(parts)), SentParts(counted))
}

struct SentParts(mpsc::Receiver<()>);

impl SentParts {
    /// Waits until this many parts were sent.
    async fn sent(mut self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            self.0.recv().await.context("the body was dropped")?;
        }
        Ok(())
    }
}

/// 64 MiB exceed all buffers on the way, so the body is still being forwarded when one side leaves.
const PARTS: usize = 4_096;
/// How many keys to try. The far task owns half of them.
const KEYS: usize = 100;
/// How long anything but a large body may take on a busy machine.
const WITHIN: Duration = Duration::from_secs(60);
