//! `mandoline-lab handoff`: how long a slice of an exclusive job has no owner while it moves in a
//! real cluster.
//!
//! The cluster runs as child processes. An operator's pin moves a slice to and fro between two
//! tasks. Each move is a planned hand-off, with state. One caller keeps asking for a key of the
//! slice, and after a refusal it asks the other task. A move's dark time is from the old owner's
//! last response to the new owner's first one, including the caller's own time. Then both tasks are
//! asked for a while, and the old owner must not answer again.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, START_WITHIN};
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::interruptible::{STOPPED, until_stopped};
use crate::quantile::nearest_index;
use crate::raw_client::RawClient;

/// Moves a slice of an exclusive job back and forth, and measures how long no task serves it
///
/// Starts three assigners and two tasks as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if both tasks ever served the key at the
/// same time.
///
/// Example: mandoline-lab handoff --moves 100 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct HandoffArgs {
    /// Number of moves
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    moves: u16,
    /// Size of the state that moves with the slice, in KiB
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(0..=65_536))]
    state_kib: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: HandoffArgs, program: &Path) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args, program)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let HandOffResults { mut dark, double_responses, requests } = results;
    dark.sort_unstable();
    let ms = |share| nearest_index(&dark, share).as_secs_f64() * 1e3;
    let p50 = ms(0.5);
    let p99 = ms(0.99);
    let max = ms(1.0);
    if args.json {
        let dark_ms = json!({ "p50": p50, "p99": p99, "max": max });
        println!(
            "{}",
            json!({ "moves": dark.len(), "both": double_responses, "asked": requests, "dark_ms": dark_ms })
        );
    } else {
        println!(
            "{} moves: no owner for {p50:.1} ms (median), {p99:.1} ms (p99), {max:.1} ms at most; answers of two owners at once: {double_responses}",
            dark.len()
        );
    }
    Ok(if double_responses == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

struct HandOffResults {
    /// The dark time of each move.
    dark: Vec<Duration>,
    /// Responses of an old owner to requests that were sent after the new owner's first response.
    double_responses: u64,
    requests: u64,
}

async fn measure(args: &HandoffArgs, program: &Path) -> anyhow::Result<HandOffResults> {
    let cluster = Cluster::start(program, 3).await?;
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        balance_every: Duration::from_millis(100),
        ..JobSpec::new("kv".parse()?)
    };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let tasks = [cluster.start_task("kv-0")?, cluster.start_task("kv-1")?];
    cluster.served("kv", tasks.len(), START_WITHIN).await?;

    // All keys lie in one slice, narrower than any other. The first one is asked for, and the
    // others hold the state.
    let block = SliceKey::of(b"key-0").0 & !(WIDTH - 1);
    let slice = Slice::new(SliceKey(block), SliceKey(block + (WIDTH - 1))).context("a slice")?;
    let mut keys = (0..)
        .map(|n| format!("key-{n}"))
        .filter(|key| slice.contains(SliceKey::of(key.as_bytes())));
    let key = keys.next().context("a key")?;
    let state: Vec<String> = keys.take(args.state_kib.div_ceil(VALUE_KIB) as usize).collect();

    let mut callers = [RawClient::new(tasks[0].address), RawClient::new(tasks[1].address)];
    let leader = cluster.leader(START_WITHIN).await?;
    let mut results = HandOffResults { dark: Vec::new(), double_responses: 0, requests: 0 };
    let mut owner = 0;
    pin(&cluster, leader.index, slice, &tasks[owner].name).await?;
    until_served(&mut callers[owner], &key).await?;
    write_state(&mut callers[owner], &state, args.state_kib).await?;

    for nth in 0..args.moves {
        let next = 1 - owner;
        let pinned = pin(&cluster, leader.index, slice, &tasks[next].name);
        let moved = measure_dark_time(&mut callers, owner, &key, &mut results);
        let hand_off = async { tokio::try_join!(pinned, moved) };
        timeout(START_WITHIN, hand_off)
            .await
            .with_context(|| format!("move {nth} took longer than {START_WITHIN:?}"))??;

        for _ in 0..CHECKS_AFTER_MOVE {
            results.double_responses +=
                u64::from(callers[owner].send("GET", &key, &[]).await?.is_served());
            if !callers[next].send("GET", &key, &[]).await?.is_served() {
                bail!("move {nth}: the new owner stopped serving the key");
            }
            results.requests += 2;
        }

        owner = next;
        for state_key in &state {
            let response = callers[owner].send("GET", state_key, &[]).await?;
            if response.status != 200 {
                bail!("move {nth} lost a part of the state: {response:?}");
            }
        }
        if (nth + 1) % 50 == 0 {
            eprintln!("{} of {} moves", nth + 1, args.moves);
        }
    }
    Ok(results)
}

/// Stores `state_kib` of values under these keys.
async fn write_state(owner: &mut RawClient, keys: &[String], state_kib: u32) -> anyhow::Result<()> {
    let mut left = state_kib;
    for key in keys {
        let value = vec![b'x'; left.min(VALUE_KIB) as usize * 1_024];
        let put = owner.send("PUT", key, &value).await?;
        if put.status != 204 {
            bail!("the task did not store the state: {put:?}");
        }
        left -= left.min(VALUE_KIB);
    }
    Ok(())
}

/// Asks for the key until the other task serves it, and records the dark time.
async fn measure_dark_time(
    callers: &mut [RawClient; 2],
    owner: usize,
    key: &str,
    results: &mut HandOffResults,
) -> anyhow::Result<()> {
    let mut last = None;
    let mut task_index = owner;
    loop {
        results.requests += 1;
        let is_served = callers[task_index].send("GET", key, &[]).await?.is_served();
        match (is_served, task_index == owner) {
            (true, true) => last = Some(Instant::now()),
            (true, false) => break,
            // After a refusal, ask the other task.
            (false, _) => task_index = 1 - task_index,
        }
    }
    let last = last.context("the old owner never served the key")?;
    results.dark.push(last.elapsed());
    Ok(())
}

async fn pin(cluster: &Cluster, leader: usize, slice: Slice, task: &str) -> anyhow::Result<()> {
    let request = pb::PinSliceRequest {
        job: "kv".to_owned(),
        slice: Some(slice.into()),
        task: task.to_owned(),
    };
    cluster.admin(leader).pin_slice(request).await.context("the assigner refused the pin")?;
    Ok(())
}

async fn until_served(caller: &mut RawClient, key: &str) -> anyhow::Result<()> {
    let served = async {
        while !caller.send("GET", key, &[]).await?.is_served() {}
        anyhow::Ok(())
    };
    timeout(START_WITHIN, served).await.context("no task serves the key")?
}

/// Width of the slice: one in 4,096 of all keys.
const WIDTH: u64 = 1 << 52;

/// The state consists of values of this size, like that of a real service.
const VALUE_KIB: u32 = 64;
/// How often to ask both tasks after a move. This takes some 20 ms, many times as long as an
/// assignment takes to spread.
const CHECKS_AFTER_MOVE: u32 = 50;
