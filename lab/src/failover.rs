//! `mandoline-lab failover`: how long the cluster has no leader after the leader dies, and
//! whether callers notice.
//!
//! A real cluster runs as child processes, and load goes through its proxy. The leader is killed
//! many times. Measured are the time until another node reports that it leads, and the longest time
//! without an accepted change, for a caller that retries. Then the dead node restarts. A second
//! phase sends SIGTERM instead, so that the leader hands over first. At the end, every accepted
//! change must still be there.
//!
//! Nodes are asked every 5 ms. That costs little, and a figure is at most this much too high.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use mandoline::clerk::Clerk;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::spec::{Band, JobSpec, Ratio};
use mandoline_core::model::user_error::UserError;
use mandoline_dev::drive::{Driver, DriverLoad, Rate, RunLimits};
use mandoline_dev::quantile::nearest_rank;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::interruptible::{STOPPED, until_stopped};

/// Kills the leader repeatedly under load, and measures how long the cluster has no leader
///
/// Starts assigners, tasks and a proxy as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if a request failed or an acknowledged
/// change is lost.
///
/// Example: mandoline-lab failover --kills 20 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct FailoverArgs {
    /// How many times to kill the leader (SIGKILL)
    #[arg(long, default_value_t = 20)]
    kills: u32,
    /// How many times to then stop the leader gracefully (SIGTERM), so that it hands over first
    #[arg(long, default_value_t = 10)]
    polite: u32,
    /// Number of assigner nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    assigners: u8,
    /// Number of tasks
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=50))]
    tasks: u8,
    /// Requests per second through the proxy
    #[arg(long, default_value = "500", value_name = "PER_SECOND")]
    rate: Rate,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: FailoverArgs, program: &Path) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args, program)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", results.json());
    } else {
        print!("{}", results.text());
    }
    let has_passed = results.failed == 0 && results.lost.is_empty();
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

async fn measure(args: &FailoverArgs, program: &Path) -> anyhow::Result<FailoverResults> {
    let mut cluster_under_load = LoadedCluster::start(args, program).await?;
    let mut results = FailoverResults::default();
    for (exit, times) in [(LeaderExit::Kill, args.kills), (LeaderExit::Stop, args.polite)] {
        for round in 1..=times {
            cluster_under_load.measure_round(exit, round, &mut results).await?;
        }
    }
    cluster_under_load.finish(results).await
}

/// A cluster under load. It records the accepted changes and the published assignments.
struct LoadedCluster {
    cluster: Cluster,
    tasks: Vec<TaskProcess>,
    _proxy: ProxyProcess,
    _clerk: Clerk,
    changes: AcceptedChanges,
    generations: GenerationMonitor,
    driver: Driver,
    stop: CancellationToken,
}

impl LoadedCluster {
    async fn start(args: &FailoverArgs, program: &Path) -> anyhow::Result<Self> {
        let cluster = Cluster::start(program, usize::from(args.assigners)).await?;
        let mut changes = AcceptedChanges::default();
        let spec = JobSpec {
            report_every: Duration::from_millis(500),
            balance_every: Duration::from_secs(1),
            ..JobSpec::new("kv".parse()?)
        };
        changes.apply(&cluster, &(&spec).into(), CHANGE_WITHIN).await?;
        let tasks = cluster.start_tasks(args.tasks.into())?;
        cluster.served("kv", tasks.len(), CHANGE_WITHIN).await?;
        // Then the proxy gets this assignment from any node.
        cluster.settled(SETTLE_WITHIN).await?;
        let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await?;
        let clerk = Clerk::builder("kv").sources(cluster.addresses()).named("bench").start()?;
        let generations = GenerationMonitor::begin(&clerk);
        tokio::time::timeout(CHANGE_WITHIN, clerk.ready()).await?;

        let load =
            DriverLoad::Generated { workload: "zipf:0.99".parse()?, seed: 1, rate: args.rate };
        let stop = CancellationToken::new();
        let driver = Driver::start(proxy.address, load, RunLimits::default(), &stop).await?;
        eprintln!(
            "running {} assigners, {} tasks and a proxy, with {} requests/s",
            args.assigners,
            tasks.len(),
            args.rate
        );
        Ok(Self {
            cluster,
            tasks,
            _proxy: proxy,
            _clerk: clerk,
            changes,
            generations,
            driver,
            stop,
        })
    }

    /// Ends the leader once, and adds the times until its successor works.
    async fn measure_round(
        &mut self,
        exit: LeaderExit,
        round: u32,
        results: &mut FailoverResults,
    ) -> anyhow::Result<()> {
        let failed_before = self.driver.totals().failed;
        let (leader, change) =
            replace_leader(&mut self.cluster, exit, round, &mut self.changes).await?;
        let settled = self.cluster.settled(SETTLE_WITHIN).await?;
        // This comes first, because the job may change between the two readings.
        let newest = self.generations.newest();
        let generation = self.changes.generation(&self.cluster, settled.index).await?;
        if Some(generation) < newest {
            results.lost.push(format!("generation {generation} came after {newest:?}"));
        }
        let failed = self.driver.totals().failed - failed_before;
        eprintln!(
            "{} {round}: a new leader after {:.0} ms, no change accepted for {:.0} ms, {failed} requests failed",
            exit.name(),
            millis(leader),
            millis(change)
        );
        let (leaders, changes) = match exit {
            LeaderExit::Kill => (&mut results.new_leader, &mut results.next_change),
            LeaderExit::Stop => (&mut results.handover_leader, &mut results.handover_change),
        };
        leaders.push(leader);
        changes.push(change);
        Ok(())
    }

    /// Ends the load, and adds its results and everything that was lost.
    async fn finish(mut self, mut results: FailoverResults) -> anyhow::Result<FailoverResults> {
        self.stop.cancel();
        let (totals, _) = self.driver.finished().await;
        results.requests = totals.requests;
        results.failed = totals.failed;
        results.errors = totals.errors.clone();
        results.accepted = self.changes.count;
        let settled = self.cluster.settled(SETTLE_WITHIN).await?;
        for index in self.cluster.running() {
            results.lost.extend(self.changes.lost(&self.cluster, index, &self.tasks).await?);
        }
        let generation = self.changes.generation(&self.cluster, settled.index).await?;
        results.generation = generation.to_string();
        let (regressions, newest) = self.generations.end().await;
        results.lost.extend(regressions);
        if newest.is_none_or(|newest| newest > generation) {
            results.lost.push(format!(
                "generation {newest:?} was published, but {generation} is the last one"
            ));
        }
        Ok(results)
    }
}

/// How the leader ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderExit {
    /// SIGKILL.
    Kill,
    /// SIGTERM: the leader hands over first.
    Stop,
}

impl LeaderExit {
    const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Stop => "stop",
        }
    }
}

/// Ends the leader, and restarts it when another leads. Returns the time until then, and the
/// longest time without an accepted change.
async fn replace_leader(
    cluster: &mut Cluster,
    exit: LeaderExit,
    round: u32,
    changes: &mut AcceptedChanges,
) -> anyhow::Result<(Duration, Duration)> {
    let old = cluster.leader(CHANGE_WITHIN).await?;
    let mut old_process = cluster.nodes[old.index].process.take().expect("the leader is running");
    let began = Instant::now();
    match exit {
        LeaderExit::Kill => old_process.kill(),
        LeaderExit::Stop => old_process.terminate()?,
    }
    // Each round has its own job, and all jobs must be there at the end.
    let mut spec = JobSpec::new(format!("{}-{round}", exit.name()).parse()?);
    let has_new_leader = AtomicBool::new(false);
    let (leader, change) = {
        let cluster = &*cluster;
        let leader = async {
            cluster.leader(CHANGE_WITHIN).await?;
            has_new_leader.store(true, Ordering::Relaxed);
            anyhow::Ok(began.elapsed())
        };
        // The old leader may accept some changes before it ends. So changes go on, and the longest
        // gap counts.
        let change = async {
            let mut accepted_at = began;
            let mut longest = Duration::ZERO;
            loop {
                let is_last = has_new_leader.load(Ordering::Relaxed);
                let band = spec.band.ratio().millionths();
                spec.band = Band::Adaptive(Ratio::from_millionths(band + 1));
                changes.apply(cluster, &(&spec).into(), CHANGE_WITHIN).await?;
                let now = Instant::now();
                longest = longest.max(now - accepted_at);
                accepted_at = now;
                if is_last {
                    return anyhow::Ok(longest);
                }
            }
        };
        tokio::try_join!(leader, change)?
    };
    old_process.wait_ended(STOP_WITHIN).await?;
    drop(old_process);
    cluster.start_node(old.index)?;
    Ok((leader, change))
}

/// Acknowledged changes. None of them may be lost.
#[derive(Debug, Default)]
struct AcceptedChanges {
    count: u64,
    versions: BTreeMap<String, (u64, pb::JobSpec)>,
}

impl AcceptedChanges {
    /// Makes a change, and records it once it is accepted.
    async fn apply(
        &mut self,
        cluster: &Cluster,
        spec: &pb::JobSpec,
        within: Duration,
    ) -> anyhow::Result<()> {
        let version = cluster.apply(spec, within).await?;
        self.count += 1;
        self.versions.insert(spec.name.clone(), (version, spec.clone()));
        Ok(())
    }

    /// Lists the changes and tasks that a node has lost.
    async fn lost(
        &self,
        cluster: &Cluster,
        index: usize,
        tasks: &[TaskProcess],
    ) -> anyhow::Result<Vec<String>> {
        let status = cluster.status(index).await?;
        let mut lost = vec![];
        for (name, (version, spec)) in &self.versions {
            let stored_job =
                status.jobs.iter().find(|job| job.spec.as_ref().is_some_and(|s| s.name == *name));
            // A retried change may have been applied twice, so the version may be higher.
            let is_intact = stored_job
                .is_some_and(|job| job.version >= *version && job.spec.as_ref() == Some(spec));
            if !is_intact {
                lost.push(format!("job {name} at version {version}, on node {}", index + 1));
            }
        }
        let registered = status.jobs.iter().flat_map(|job| &job.tasks);
        let names: Vec<&str> = registered
            .filter_map(|task| task.task.as_ref()?.info.as_ref())
            .map(|info| info.name.as_str())
            .collect();
        let missing = tasks.iter().filter(|task| !names.contains(&task.name.as_str()));
        lost.extend(missing.map(|task| format!("task {}, on node {}", task.name, index + 1)));
        Ok(lost)
    }

    /// Returns a node's generation of job `kv`.
    async fn generation(&self, cluster: &Cluster, index: usize) -> anyhow::Result<Generation> {
        let status = cluster.status(index).await?;
        let kv = status.jobs.iter().find(|job| job.spec.as_ref().is_some_and(|s| s.name == "kv"));
        let generation = kv.and_then(|job| job.generation);
        generation
            .map(Generation::from)
            .ok_or_else(|| anyhow::anyhow!("node {} does not know job kv", index + 1))
    }
}

/// Follows the assignments as a caller does, and reports each one that is older than an earlier
/// one.
#[derive(Debug)]
struct GenerationMonitor {
    changes: watch::Receiver<Option<Arc<Assignment>>>,
    stop: CancellationToken,
    watcher: JoinHandle<Vec<String>>,
}

impl GenerationMonitor {
    fn begin(clerk: &Clerk) -> Self {
        let changes = clerk.changes();
        let stop = CancellationToken::new();
        let mut receiver = changes.clone();
        let watcher_stop = stop.clone();
        let watcher = tokio::spawn(async move {
            let mut newest = None;
            let mut regressions = vec![];
            loop {
                let generation = receiver.borrow_and_update().as_ref().map(|a| a.generation);
                if generation < newest {
                    regressions.push(format!("generation {generation:?} came after {newest:?}"));
                }
                newest = newest.max(generation);
                tokio::select! {
                    changed = receiver.changed() => if changed.is_err() { return regressions },
                    () = watcher_stop.cancelled() => return regressions,
                }
            }
        });
        Self { changes, stop, watcher }
    }

    fn newest(&self) -> Option<Generation> {
        self.changes.borrow().as_ref().map(|assignment| assignment.generation)
    }

    /// Returns the problems, and the newest generation.
    async fn end(self) -> (Vec<String>, Option<Generation>) {
        self.stop.cancel();
        let regressions =
            self.watcher.await.expect("the monitor does not panic, and nobody aborts it");
        let newest = self.changes.borrow().as_ref().map(|assignment| assignment.generation);
        (regressions, newest)
    }
}

/// The results.
#[derive(Debug, Default)]
struct FailoverResults {
    new_leader: Vec<Duration>,
    next_change: Vec<Duration>,
    handover_leader: Vec<Duration>,
    handover_change: Vec<Duration>,
    requests: u64,
    failed: u64,
    errors: Vec<String>,
    accepted: u64,
    lost: Vec<String>,
    generation: String,
}

impl FailoverResults {
    fn json(&self) -> Value {
        json!({
            "kills": self.new_leader.len(),
            "polite": self.handover_leader.len(),
            "new_leader_ms": spread(&self.new_leader),
            "next_change_ms": spread(&self.next_change),
            "polite_new_leader_ms": spread(&self.handover_leader),
            "polite_next_change_ms": spread(&self.handover_change),
            "requests": self.requests,
            "failed": self.failed,
            "errors": self.errors,
            "accepted": self.accepted,
            "lost": self.lost.len(),
            "lost_what": self.lost,
            "generation": self.generation,
        })
    }

    fn text(&self) -> String {
        let line = |what: &str, times: &[Duration]| {
            let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| millis(quantile(times, share)));
            format!(
                "{what:<34} {:>3} times  p50 {p50:>6.0} ms  p99 {p99:>6.0} ms  max {max:>6.0} ms\n",
                times.len()
            )
        };
        let mut text = line("killed: a new leader after", &self.new_leader);
        text.push_str(&line("killed: no change accepted for", &self.next_change));
        text.push_str(&line("stopped: a new leader after", &self.handover_leader));
        text.push_str(&line("stopped: no change accepted for", &self.handover_change));
        text.push_str(&format!(
            "{} requests, {} failed; {} changes accepted, {} lost; generation {}\n",
            self.requests,
            self.failed,
            self.accepted,
            self.lost.len(),
            self.generation
        ));
        for what in self.lost.iter().chain(&self.errors) {
            text.push_str(&format!("  {what}\n"));
        }
        text
    }
}

fn spread(times: &[Duration]) -> Value {
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| tenths(millis(quantile(times, share))));
    json!({ "p50": p50, "p99": p99, "max": max })
}

/// Returns the nearest-rank quantile, or zero without values.
fn quantile(times: &[Duration], share: f64) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    nearest_rank(&sorted, share).unwrap_or_default()
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn tenths(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

/// A change may need an election, and on a busy machine that takes a second or two.
const CHANGE_WITHIN: Duration = Duration::from_secs(120);
/// A restarted node replays its log and hears from the leader.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);
/// A hand-over takes milliseconds. After that, open connections are cut off within two seconds.
const STOP_WITHIN: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_that_were_measured() {
        let times: Vec<Duration> = (1..=20).rev().map(Duration::from_millis).collect();
        assert_eq!(spread(&times), json!({ "p50": 10.0, "p99": 20.0, "max": 20.0 }));
        assert_eq!(spread(&[]), json!({ "p50": 0.0, "p99": 0.0, "max": 0.0 }));
    }

    #[test]
    fn findings_are_told_in_json_and_text() {
        let times = vec![Duration::from_micros(1_250)];
        let results = FailoverResults {
            new_leader: times,
            lost: vec!["job a".into()],
            ..FailoverResults::default()
        };
        assert_eq!(results.json()["new_leader_ms"]["p50"], 1.3);
        assert_eq!(results.json()["lost"], 1);
        assert!(results.text().ends_with("1 lost; generation \n  job a\n"), "{}", results.text());
    }
}
