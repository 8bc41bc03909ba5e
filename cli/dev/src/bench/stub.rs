//! `mandoline bench stub`: the CPU time that the sharded channel adds to a gRPC call,
//! compared with tonic's own channel.
//!
//! One task runs as a process. Both channels call it from one thread, which also runs everything
//! that they spawn. They take turns in short blocks, and the thread's CPU time counts. Each
//! pair of neighbouring blocks gives one difference. The result is the median of these, so drift
//! and interruptions affect both channels alike.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use http::uri::PathAndQuery;
use mandoline::http::key::KeyFrom;
use mandoline::{Assignment, Clerk};
use mandoline_core::model::assignment::{Replica, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_core::model::user_error::UserError;
use serde_json::json;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::bench::echo::KEY_HEADER;
use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Process, free_port};
use crate::cpu_clock::cpu_time;

/// Measures the CPU time that the sharded channel adds to a call
///
/// Starts a task as a separate process on loopback. It stops with this command.
///
/// Example: mandoline bench stub --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct StubArgs {
    /// Number of pairs of blocks
    #[arg(long, default_value_t = 101, value_parser = clap::value_parser!(u16).range(3..=10_000))]
    pairs: u16,
    /// Number of calls in a block
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    calls: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: StubArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let StubResults { plain, sharded, added } = results;
    let [q1, median, q3] = added;
    if args.json {
        println!(
            "{}",
            json!({
                "pairs": args.pairs, "calls": args.calls,
                "plain_us": plain[1], "sharded_us": sharded[1],
                "added_us": { "q1": q1, "median": median, "q3": q3 },
            })
        );
    } else {
        println!(
            "{:.2} us for a call by tonic's channel, {:.2} us by the sharded one; {median:.2} us more (quartiles {q1:.2} and {q3:.2})",
            plain[1], sharded[1]
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// CPU time of a call in microseconds, as quartiles.
struct StubResults {
    plain: [f64; 3],
    sharded: [f64; 3],
    added: [f64; 3],
}

async fn measure(args: &StubArgs) -> anyhow::Result<StubResults> {
    let dir = tempfile::tempdir()?;
    let address = free_port()?;
    let task_args = ["bench", "echo", "--name", "kv-0", "--listen"].map(str::to_owned);
    let task_args = [task_args.as_slice(), &[address.to_string()]].concat();
    let mut task = Process::start(&std::env::current_exe()?, "kv-0", &task_args, dir.path())?;
    let is_listening = task.wait_listening(address, WITHIN).await;
    ensure!(is_listening, "the task has ended, or did not listen within {WITHIN:?}");
    let pairs = args.pairs;
    let calls = args.calls;
    // One thread runs the channels and everything that they spawn.
    let measured = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(blocks(address, pairs, calls))
    });
    measured.await?
}

async fn blocks(address: SocketAddr, pairs: u16, calls: u32) -> anyhow::Result<StubResults> {
    // The same keep-alive settings as in the sharded channel.
    let mut plain = Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        .connect_lazy();
    let clerk = Clerk::frozen(Arc::new(one_task(address)?));
    let mut sharded = clerk.channel(KeyFrom::metadata(KEY_HEADER));
    block(&mut plain, calls).await?;
    block(&mut sharded, calls).await?;
    let mut by_plain = Vec::new();
    let mut by_sharded = Vec::new();
    let mut added = Vec::new();
    for pair in 0..pairs {
        // The second block finds warmer caches, so the order alternates.
        let (one, other) = if pair % 2 == 0 {
            let one = block(&mut plain, calls).await?;
            (one, block(&mut sharded, calls).await?)
        } else {
            let other = block(&mut sharded, calls).await?;
            (block(&mut plain, calls).await?, other)
        };
        by_plain.push(one);
        by_sharded.push(other);
        added.push(other - one);
    }
    Ok(StubResults {
        plain: quartiles(by_plain),
        sharded: quartiles(by_sharded),
        added: quartiles(added),
    })
}

/// Makes a block of calls, each with another key, and returns this thread's CPU time for one
/// call.
async fn block<S>(channel: &mut S, calls: u32) -> anyhow::Result<f64>
where
    S: GrpcService<Body> + Clone,
    S::ResponseBody: http_body::Body<Data = bytes::Bytes, Error: Into<mandoline::http::replay::BoxError>>
        + Send
        + 'static,
    S::Error: std::error::Error + Send + Sync + 'static,
{
    let keys: Vec<MetadataValue<Ascii>> =
        (0..calls).map(|n| format!("user-{n:011}").parse()).collect::<Result<_, _>>()?;
    let mut client = Grpc::new(channel.clone());
    let began = cpu_micros();
    for key in keys {
        let mut request = tonic::Request::new(String::new());
        request.metadata_mut().insert(KEY_HEADER, key);
        client.ready().await?;
        let path = PathAndQuery::from_static("/t.Echo/Say");
        let codec = ProstCodec::<String, String>::default();
        let response = client.unary(request, path, codec).await?;
        ensure!(response.get_ref() == "kv-0", "another task answered");
    }
    Ok((cpu_micros() - began) / f64::from(calls))
}

/// Returns this thread's CPU time.
fn cpu_micros() -> f64 {
    let used = cpu_time();
    used.as_secs() as f64 * 1e6 + f64::from(used.subsec_nanos()) / 1e3
}

fn quartiles(mut of: Vec<f64>) -> [f64; 3] {
    of.sort_unstable_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| of[(of.len() - 1) * quarter / 4])
}

/// Builds an assignment with many slices for one task.
fn one_task(address: SocketAddr) -> anyhow::Result<Assignment> {
    let generation = Generation { incarnation: 1, number: 1 };
    let mut assignment = Assignment::new("kv".parse()?, generation);
    let session = SessionId(1);
    let info = TaskInfo::new("kv-0".parse()?, 1, address.to_string().parse()?);
    assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
    let step = u64::MAX / SLICES;
    let run = |n: u64| {
        let replicas = [Replica { session, since: generation }].into_iter().collect();
        (SliceKey(n * step), SliceAssignment { replicas, ..SliceAssignment::default() })
    };
    assignment.slices =
        SliceMap::from_runs((0..SLICES).map(run).collect()).context("slices in order")?;
    Ok(assignment)
}

/// As many as a large job has.
const SLICES: u64 = 10_000;
/// How long a process may take to start on a busy machine.
const WITHIN: Duration = Duration::from_secs(30);
