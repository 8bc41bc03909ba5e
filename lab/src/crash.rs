//! `mandoline-lab crash`: how long the slices of an exclusive job have no owner after their task
//! is killed.
//!
//! No other task may serve them before the dead owner's lease ends, because only the lease proves
//! that the owner has stopped. Each heartbeat renews the lease. So when the owner dies, the rest of
//! its lease is at most one heartbeat shorter than a whole lease. The benchmark kills each owner at
//! another moment of the heartbeat. It measures the time from the kill to the first response of
//! another task, for keys in all of the owner's slices. The first response must not come too early,
//! and the last one ends the outage.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Args;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, START_WITHIN, TaskProcess};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::interruptible::{STOPPED, failed, until_stopped};
use crate::quantile::nearest_index;
use crate::raw_client::RawClient;

/// Kills owners of an exclusive job, and measures how long their slices have no owner
///
/// Starts three assigners and two tasks as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. The lease is 2 s, the heartbeat 500 ms. Exits with 1 if
/// another task served a slice before its dead owner's lease could be over.
///
/// Example: mandoline-lab crash --kills 20 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CrashArgs {
    /// How many times to kill an owner (SIGKILL)
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    kills: u16,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: CrashArgs, program: &Path) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args, program)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let CrashResults { mut outages, under_new_leader } = results;
    outages.sort_unstable_by_key(|outage| outage.last);
    let first = outages.iter().chain(&under_new_leader).map(|outage| outage.first);
    let early = first.clone().filter(|first| *first < EARLIEST).count();
    let first = first.min().unwrap_or_default().as_secs_f64();
    let others = under_new_leader.len();
    let kills = outages.len();
    if kills == 0 {
        return Err(failed(anyhow!(
            "the leader changed during each outage: the machine is too busy"
        )));
    }
    let at = |share: f64| nearest_index(&outages, share).last.as_secs_f64();
    let p50 = at(0.5);
    let p99 = at(0.99);
    let max = at(1.0);
    if args.json {
        println!(
            "{}",
            json!({
                "kills": kills,
                "kills_under_new_leader": others,
                "lease_s": LEASE.as_secs_f64(),
                "heartbeat_s": HEARTBEAT.as_secs_f64(),
                "first_s": first,
                "all_s": { "p50": p50, "p99": p99, "max": max },
                "early": early,
            })
        );
    } else {
        println!(
            "{kills} kills, lease {LEASE:?}: all keys served elsewhere after {p50:.2} s (median), {p99:.2} s (p99), {max:.2} s at most; \
             the first of any after {first:.2} s; too early: {early}; not counted because the leader changed: {others}"
        );
    }
    Ok(if early == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// The time after a kill in which no task answered.
#[derive(Clone, Copy, Debug)]
struct Outage {
    /// Until another task served the first key.
    first: Duration,
    /// Until it had served all keys.
    last: Duration,
}

/// The results.
#[derive(Debug, Default)]
struct CrashResults {
    outages: Vec<Outage>,
    /// Outages during which the leader changed, as it may on a busy machine. A new leader first
    /// waits for owners that it has not heard of, so these outages do not count.
    under_new_leader: Vec<Outage>,
}

async fn measure(args: &CrashArgs, program: &Path) -> anyhow::Result<CrashResults> {
    let cluster = Cluster::start(program, 3).await?;
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        lease: LEASE,
        heartbeat: HEARTBEAT,
        balance_every: Duration::from_secs(1),
        // Otherwise the assigner would take these kills for a crash on a key, and quarantine it.
        confine_after: 0,
        ..JobSpec::new("kv".parse()?)
    };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let mut tasks = [cluster.start_task("kv-0")?, cluster.start_task("kv-1")?];
    let mut results = CrashResults::default();
    for kill in 0..args.kills {
        let (mut callers, keys) = freeze_with_both_owners(&cluster, &tasks).await?;
        // The golden ratio spreads the moments evenly over the heartbeat, for any number of kills.
        sleep(HEARTBEAT.mul_f64(f64::from(kill) * 0.618_034 % 1.0)).await;
        let victim = usize::from(kill % 2);
        let other = &mut callers[1 - victim];
        for key in &keys[victim] {
            if other.is_served(key).await {
                bail!("both tasks serve {key}");
            }
        }
        let leader = cluster.leader(START_WITHIN).await?;
        let killed_at = Instant::now();
        tasks[victim].process.kill();
        let outage = outage(other, keys[victim].clone(), killed_at).await?;
        eprintln!(
            "kill {}: {} keys served elsewhere after {:.2} s, the first after {:.2} s",
            kill + 1,
            keys[victim].len(),
            outage.last.as_secs_f64(),
            outage.first.as_secs_f64()
        );
        if cluster.leader(START_WITHIN).await? == leader {
            results.outages.push(outage);
        } else {
            results.under_new_leader.push(outage);
        }
        set_frozen(&cluster, false).await?;
        let name = tasks[victim].name.clone();
        tasks[victim] = cluster.start_task(&name)?;
    }
    Ok(results)
}

/// Freezes the job once each task serves some of the keys, and returns the keys of each. A key that
/// the balancer moved later would look like one with two owners.
async fn freeze_with_both_owners(
    cluster: &Cluster,
    tasks: &[TaskProcess; 2],
) -> anyhow::Result<([RawClient; 2], [Vec<String>; 2])> {
    let status = || cluster.served("kv", tasks.len(), START_WITHIN);
    status().await?;
    until_both_own(tasks).await?;
    set_frozen(cluster, true).await?;
    // Moves that began before the freeze still end.
    loop {
        let before = status().await?.generation;
        let owned = until_both_own(tasks).await?;
        if status().await?.generation == before {
            return Ok(owned);
        }
    }
}

async fn set_frozen(cluster: &Cluster, frozen: bool) -> anyhow::Result<()> {
    let attempt = async |cluster: &Cluster| {
        let request = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: !frozen };
        cluster.admin(0).freeze_job(request).await.ok().map(drop)
    };
    cluster.until("a leader to freeze or unfreeze the job", START_WITHIN, attempt).await
}

/// Waits until each task serves some of the keys, and returns the keys of each.
async fn until_both_own(
    tasks: &[TaskProcess; 2],
) -> anyhow::Result<([RawClient; 2], [Vec<String>; 2])> {
    let mut callers = [RawClient::new(tasks[0].address), RawClient::new(tasks[1].address)];
    let deadline = Instant::now() + START_WITHIN;
    loop {
        let mut keys = [Vec::new(), Vec::new()];
        for key in (0..KEYS).map(|key| format!("key-{key}")) {
            for (caller, keys) in callers.iter_mut().zip(&mut keys) {
                if caller.is_served(&key).await {
                    keys.push(key.clone());
                }
            }
        }
        let all = keys.iter().map(Vec::len).sum::<usize>() == KEYS;
        if all && keys.iter().all(|keys| keys.len() >= KEYS_MIN) {
            return Ok((callers, keys));
        }
        if Instant::now() > deadline {
            bail!("a task has no slices after {START_WITHIN:?}");
        }
        sleep(REQUEST_EVERY).await;
    }
}

/// Asks the other task for the keys of a dead one until it has served them all.
async fn outage(
    other: &mut RawClient,
    mut keys: Vec<String>,
    killed_at: Instant,
) -> anyhow::Result<Outage> {
    let mut first = None;
    loop {
        let mut unserved = Vec::new();
        for key in keys {
            if other.is_served(&key).await {
                first = first.or_else(|| Some(killed_at.elapsed()));
            } else {
                unserved.push(key);
            }
        }
        keys = unserved;
        if keys.is_empty() {
            let last = killed_at.elapsed();
            return Ok(Outage { first: first.unwrap_or(last), last });
        }
        if killed_at.elapsed() > START_WITHIN {
            bail!("{} keys have no owner {START_WITHIN:?} after the kill", keys.len());
        }
        sleep(REQUEST_EVERY).await;
    }
}

/// As short as in the tests. The goal is one second beyond the lease, for a lease of any length.
const LEASE: Duration = Duration::from_secs(2);
const HEARTBEAT: Duration = Duration::from_millis(500);
/// The earliest possible end of a lease. The last heartbeat was at most 500 ms before the kill, and
/// on a busy machine it may have been sent 100 ms late.
const EARLIEST: Duration = Duration::from_millis(1_400);
/// Number of requested keys, spread over the whole key space.
const KEYS: usize = 64;
/// Enough keys for each task to notice when some of its slices come back later than others.
const KEYS_MIN: usize = 4;
/// Interval of requests, and so the error of a figure.
const REQUEST_EVERY: Duration = Duration::from_millis(2);
