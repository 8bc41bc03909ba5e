//! `mandoline-lab reaction`: how long a real cluster takes to balance the load of a suddenly hot
//! key.
//!
//! The cluster runs as child processes, and even load goes through its proxy. Then a new key draws
//! a large part of all requests. The figure is the time from its first request until every task has
//! served at most 1.2 times the mean. It includes a load report, a round, a commit, and the new
//! assignment's way to tasks and the proxy. Two jobs are measured. In one, the key is too much for
//! one task and may have as many replicas as there are tasks. In the other, slices have one
//! replica, so the key's neighbours must move.
//!
//! The responses name their task, which gives the load of each task over a sliding window. The time
//! includes the whole first balanced window, so it is rather too high than too low. The key appears
//! at another moment of the round each time.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::spec::{JobSpec, ReplicaBounds};
use mandoline_core::model::user_error::UserError;
use mandoline_dev::drive::run_stats::RunTotals;
use mandoline_dev::drive::{Driver, DriverLoad, ReplayPace, RunLimits};
use mandoline_tests::cluster::{Cluster, ProxyOptions, START_WITHIN};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::interruptible::{STOPPED, until_stopped};

/// Makes a new key hot again and again, and measures how long the load stays uneven
///
/// Starts assigners, tasks and a proxy as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if the load stayed uneven for twelve
/// rounds.
///
/// Example: mandoline-lab reaction --runs 5 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ReactionArgs {
    /// Number of hot keys for each of the two jobs
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    runs: u16,
    /// How often tasks report their load
    #[arg(long, default_value = "5s", value_name = "DURATION")]
    report_every: HumanDuration,
    /// How often to balance the load
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    balance_every: HumanDuration,
    /// Number of tasks
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(2..=50))]
    tasks: u8,
    /// Requests per second for all other keys together
    #[arg(long, default_value_t = 400, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    rate: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: ReactionArgs, program: &Path) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args, program)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", results.json());
    } else {
        print!("{}", results.text());
    }
    Ok(if results.uneven_runs == 0 && results.failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

/// A job's remedy for a hot key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    /// Gives the key to more tasks.
    Replicate,
    /// Moves the key's neighbours away.
    Clear,
}

impl Remedy {
    const ALL: [Self; 2] = [Self::Replicate, Self::Clear];

    const fn name(self) -> &'static str {
        match self {
            Self::Replicate => "more replicas of the key",
            Self::Clear => "its neighbours move",
        }
    }

    fn spec(self, args: &ReactionArgs) -> anyhow::Result<JobSpec> {
        let max = match self {
            Self::Replicate => ReplicaBounds::ALL,
            Self::Clear => 1,
        };
        let HumanDuration(report_every) = args.report_every;
        let HumanDuration(balance_every) = args.balance_every;
        let replicas = ReplicaBounds { min: 1, max };
        let spec = JobSpec { report_every, balance_every, replicas, ..JobSpec::new("kv".parse()?) };
        spec.check()?;
        Ok(spec)
    }

    /// Returns the hot key's requests per second, as a multiple of a task's mean load. Twice the
    /// mean is too much for one task; three quarters leave room for other keys.
    fn hot_rate(self, args: &ReactionArgs) -> f64 {
        let of_mean = match self {
            Self::Replicate => 2.0_f64.min(f64::from(args.tasks) / 2.0),
            Self::Clear => 0.75,
        };
        let share = of_mean / f64::from(args.tasks);
        f64::from(args.rate) * share / (1.0 - share)
    }
}

async fn measure(args: &ReactionArgs, program: &Path) -> anyhow::Result<ReactionResults> {
    let cluster = Cluster::start(program, 1).await?;
    let stop = CancellationToken::new();
    cluster.apply(&(&Remedy::Replicate.spec(args)?).into(), START_WITHIN).await?;
    let tasks = cluster.start_tasks(args.tasks.into())?;
    cluster.served("kv", tasks.len(), START_WITHIN).await?;
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await?;
    let rate = args.rate.to_string().parse()?;
    let even = DriverLoad::Generated { workload: "zipf:0,keys=100000".parse()?, seed: 1, rate };
    let even = Driver::start(proxy.address, even, RunLimits::default(), &stop).await?;
    let mut watch = BalanceWatch::new(tasks.len());

    let mut results = ReactionResults::default();
    for remedy in Remedy::ALL {
        cluster.apply(&(&remedy.spec(args)?).into(), START_WITHIN).await?;
        for run in 1..=args.runs {
            watch.settle(&even, args, run).await;
            let began = Instant::now();
            let hot =
                hot_key(remedy, run, args, proxy.address, &stop).await.context("the hot key")?;
            let limit = args.balance_every.0 * ROUNDS_MAX;
            let took = watch.until_even(&[&even, &hot.driver], limit, began).await;
            match took {
                Some(took) => {
                    eprintln!("{}, {run}: even after {:.1} s", remedy.name(), took.as_secs_f64());
                    results.took.entry(remedy).or_default().push(took);
                }
                None => {
                    eprintln!("{}, {run}: still uneven after {limit:?}", remedy.name());
                    results.uneven_runs += 1;
                }
            }
            let totals = hot.end().await;
            results.add(&totals);
        }
    }
    let totals = even.totals();
    results.add(&totals);
    Ok(results)
}

/// Starts requests for a new key.
async fn hot_key(
    remedy: Remedy,
    run: u16,
    args: &ReactionArgs,
    target: std::net::SocketAddr,
    stop: &CancellationToken,
) -> anyhow::Result<HotKeyLoad> {
    let mut file = tempfile::NamedTempFile::new()?;
    let key = format!("hot-{remedy:?}-{run}");
    file.write_all(format!("0 {key} 1 100\n").repeat(1_000).as_bytes())?;
    let pace = ReplayPace::Rate(format!("{}", remedy.hot_rate(args)).parse()?);
    let load = DriverLoad::Recorded { path: file.path().to_owned(), key: None, format: None, pace };
    // The driver repeats a recording only if the run has a length.
    let limits = RunLimits { length: Some(FOREVER), ..RunLimits::default() };
    let stop = stop.child_token();
    let driver = Driver::start(target, load, limits, &stop).await?;
    Ok(HotKeyLoad { driver, stop, _file: file })
}

/// A driver, and the file that it reads.
struct HotKeyLoad {
    driver: Driver,
    stop: CancellationToken,
    _file: tempfile::NamedTempFile,
}

/// The load of each task over the last samples.
struct BalanceWatch {
    tasks: usize,
    recent: VecDeque<BTreeMap<Box<str>, u64>>,
}

impl BalanceWatch {
    fn new(tasks: usize) -> Self {
        Self { tasks, recent: VecDeque::new() }
    }

    /// Waits until the load without the last hot key is even again.
    async fn settle(&mut self, even: &Driver, args: &ReactionArgs, run: u16) {
        let round = args.balance_every.0;
        // The golden ratio spreads the moments evenly over the round, for any number of runs.
        let phase = round.mul_f64(f64::from(run) * 0.618_034 % 1.0);
        sleep(round * 2 + args.report_every.0 + phase).await;
        let rest = self.until_even(&[even], round * ROUNDS_MAX, Instant::now()).await;
        if rest.is_none() {
            eprintln!("the load was still uneven before the next hot key");
        }
    }

    /// Waits until every task's load is at most `EVEN`, and returns the time since `began`.
    async fn until_even(
        &mut self,
        drivers: &[&Driver],
        limit: Duration,
        began: Instant,
    ) -> Option<Duration> {
        // Drops the responses from before.
        for driver in drivers {
            drop(driver.take_window());
        }
        self.recent.clear();
        while began.elapsed() < limit {
            sleep(SAMPLE_EVERY).await;
            let mut served: BTreeMap<Box<str>, u64> = BTreeMap::new();
            for (task, cost) in drivers.iter().flat_map(|driver| driver.take_window().by_task) {
                *served.entry(task).or_default() += cost;
            }
            self.recent.push_back(served);
            if self.recent.len() > WINDOW_SAMPLES {
                self.recent.pop_front();
            }
            if self.recent.len() == WINDOW_SAMPLES && over_mean(&self.recent, self.tasks) <= EVEN {
                return Some(began.elapsed());
            }
        }
        None
    }
}

/// Returns the busiest task's load over the mean.
fn over_mean(recent: &VecDeque<BTreeMap<Box<str>, u64>>, tasks: usize) -> f64 {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for (task, cost) in recent.iter().flatten() {
        *sums.entry(task).or_default() += cost;
    }
    let total = sums.values().sum::<u64>();
    let max = sums.values().max().copied().unwrap_or(0);
    if total == 0 { f64::INFINITY } else { max as f64 * tasks as f64 / total as f64 }
}

impl HotKeyLoad {
    /// Ends the requests, and returns their totals.
    async fn end(mut self) -> RunTotals {
        self.stop.cancel();
        self.driver.finished().await.0
    }
}

/// The results.
#[derive(Debug, Default)]
struct ReactionResults {
    took: BTreeMap<Remedy, Vec<Duration>>,
    uneven_runs: u32,
    requests: u64,
    failed: u64,
    errors: Vec<String>,
}

impl ReactionResults {
    fn add(&mut self, totals: &RunTotals) {
        self.requests += totals.requests;
        self.failed += totals.failed;
        self.errors.extend(totals.errors.iter().cloned());
    }

    /// Returns the median and the maximum, in seconds.
    fn spread(&self, remedy: Remedy) -> Option<(f64, f64)> {
        let mut took = self.took.get(&remedy)?.clone();
        took.sort_unstable();
        let p50 = took[(took.len() - 1) / 2];
        Some((p50.as_secs_f64(), took.last()?.as_secs_f64()))
    }

    fn json(&self) -> Value {
        let spread = |remedy| {
            let results = self.spread(remedy);
            results.map(
                |(p50, max)| json!({ "runs": self.took[&remedy].len(), "p50": p50, "max": max }),
            )
        };
        json!({
            "replicate_s": spread(Remedy::Replicate),
            "clear_s": spread(Remedy::Clear),
            "never": self.uneven_runs,
            "requests": self.requests,
            "failed": self.failed,
            "errors": self.errors,
        })
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for remedy in Remedy::ALL {
            if let Some((p50, max)) = self.spread(remedy) {
                let name = remedy.name();
                let runs = self.took[&remedy].len();
                text.push_str(&format!(
                    "{name:<22} {runs:>3} times  p50 {p50:>6.1} s  max {max:>6.1} s\n"
                ));
            }
        }
        text.push_str(&format!(
            "{} requests, {} failed; runs that stayed uneven: {}\n",
            self.requests, self.failed, self.uneven_runs
        ));
        for error in &self.errors {
            text.push_str(&format!("{error}\n"));
        }
        text
    }
}

/// The load counts as even if the busiest task has at most this multiple of the mean.
const EVEN: f64 = 1.2;
/// Interval of samples, and so the error of a figure, beside the window.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// Samples in a window. It is 2 s long: at a hundred requests a second for each task, chance then
/// changes a task's load by a tenth.
const WINDOW_SAMPLES: usize = 20;
/// A run gives up after this many rounds.
const ROUNDS_MAX: u32 = 12;
/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(24 * 3_600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_served_nothing_counts() {
        let sample = |costs: &[(&str, u64)]| -> BTreeMap<Box<str>, u64> {
            costs.iter().map(|(task, cost)| (Box::from(*task), *cost)).collect()
        };
        let recent = VecDeque::from([sample(&[("a", 10), ("b", 5)]), sample(&[("b", 5)])]);
        assert_eq!(over_mean(&recent, 2), 1.0);
        assert_eq!(over_mean(&recent, 4), 2.0);
        assert_eq!(over_mean(&VecDeque::new(), 2), f64::INFINITY);
    }
}
