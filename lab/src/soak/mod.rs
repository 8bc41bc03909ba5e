//! `mandoline-lab soak`: does a process grow while tasks, callers and settings come and go?
//!
//! Each task, caller, job and route has a new name. So a table that forgets nothing grows with each
//! of them.

mod usage;
mod servers;
mod busy_day;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::shutdown_signal;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_dev::drive::run_stats::RunTotals;
use mandoline_dev::drive::{Driver, DriverLoad, RunLimits};
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::interruptible::{STOPPED, failed};
use crate::soak::busy_day::{BusyDay, EventCounts};
use crate::soak::servers::Servers;
use crate::soak::usage::{GROWTH_MAX_PERCENT, UsageLog};

/// Runs a busy day in an hour, and checks that memory, files, threads and disk stop growing
///
/// Tasks, callers, jobs, routes, pauses and purges come and go, while requests pass through a
/// proxy. The command starts a distributor and that proxy, and three assigners unless you name your
/// own. It compares the end of the run with its middle. After a run of an hour or more, it exits
/// with 1 if something grew by over 5 %, or if the result is inconclusive.
///
/// Two more files or threads do not count as growth. Memory and disk grow in steps of 2 MiB, so a
/// small process can fail without a leak. The samples of --json show whether it was a step or a
/// leak.
///
/// With --assigners, use a test cluster. The run pushes older entries out of `mandoline audit` and
/// out of the list of purges, and makes each proxy with a cache search that cache once a second.
/// The run removes its jobs and its document when it ends, also after Ctrl-C; their names begin
/// with `soak-`. With TLS, it starts no distributor.
///
/// Examples:
///   mandoline-lab soak
///   mandoline-lab soak --for 8h --assigners a:7400 --token-file token --tls-ca ca.pem --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct SoakArgs {
    /// How long to run
    #[arg(long = "for", default_value = "1h", value_name = "DURATION")]
    length: HumanDuration,
    /// The assigners of your own cluster. The token needs all permissions [default: three new
    /// assigners]
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    assigners: Vec<Address>,
    /// Print the results and all samples as one JSON object on a line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AccessArgs,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: SoakArgs, program: &Path) -> Result<ExitCode, UserError> {
    let length = args.length.0;
    if !LENGTHS.contains(&length) {
        let error = UserError::new(format!("--for {} is out of range", args.length));
        return Err(error.try_this("choose from 10s to 168h"));
    }
    let stop = shutdown_signal::on_signal()?;
    let servers = Servers::connect(program, &args.assigners, &args.access).await?;
    let mut day = BusyDay::new(&servers).await?;
    let measurement = stop.run_until_cancelled(Box::pin(measure(length, &servers, &mut day)));
    let measurement = measurement.await;
    let counts = day.counts.clone();
    // The cluster may be the user's, so this also follows a signal or an error.
    let cleanup_result = day.clean_up(&servers).await;
    let code = match measurement.transpose()? {
        Some((log, requests)) => report(&args, &log, &requests, &counts),
        None => ExitCode::from(STOPPED),
    };
    cleanup_result.map(|()| code)
}

/// Prints the results, and returns the exit code.
fn report(args: &SoakArgs, log: &UsageLog, requests: &RunTotals, counts: &EventCounts) -> ExitCode {
    let trends = log.trends();
    let is_long = args.length.0 >= JUDGED_FROM;
    let RunTotals { requests, failed, .. } = *requests;
    let doubt = if failed * 10 >= requests {
        Some("over a tenth of the requests failed".to_owned())
    } else if counts.have_often_failed() {
        Some("over a tenth of the changes failed".to_owned())
    } else {
        log.doubt()
    };
    let too_short = || "histories and buffers take half an hour to fill".to_owned();
    let no_verdict = doubt.or_else(|| (!is_long).then(too_short));
    let growing: Vec<String> =
        trends.iter().filter(|trend| trend.grows).map(ToString::to_string).collect();

    if args.json {
        let results = json!({
            "seconds": args.length.0.as_secs(), "no_verdict": no_verdict, "requests": requests,
            "failed_requests": failed, "events": counts, "usage": trends,
        });
        println!("{results}");
    } else {
        print!("{}", usage::table(&trends));
        println!("{counts}\n{failed} of {requests} requests failed; every fourth task crashed");
        match &no_verdict {
            Some(why) => println!("No verdict: {why}."),
            None if growing.is_empty() => println!("Nothing grew by over {GROWTH_MAX_PERCENT} %."),
            None => println!("Still growing: {}.", growing.join(", ")),
        }
    }
    let is_good = no_verdict.is_none() && growing.is_empty();
    if is_good || !is_long { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the samples, and the totals of the requests.
async fn measure(
    length: Duration,
    servers: &Servers,
    day: &mut BusyDay,
) -> Result<(UsageLog, RunTotals), UserError> {
    let edge = servers.start_edge(&day.job).await.map_err(failed)?;
    let load = DriverLoad::Generated {
        workload: WORKLOAD.parse().expect("the workload is valid"),
        seed: 1,
        rate: RATE.parse().expect("the rate is valid"),
    };
    // Small values, so that the tasks' stores are no growth.
    let limits = RunLimits { value_max_bytes: 16, ..RunLimits::default() };
    let driver = Driver::start(edge.proxy.address, load, limits, &CancellationToken::new()).await;
    let driver = driver.map_err(|error| failed(error.into()))?;

    let mut log = UsageLog::default();
    let began = Instant::now();
    let mut seconds = interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let sample_every = (length.as_secs() / SAMPLES).max(1);
    for second in (0..).take_while(|_| began.elapsed() < length) {
        seconds.tick().await;
        day.step(second, servers, &edge).await?;
        if second.is_multiple_of(sample_every) {
            for (process, page) in servers.metrics(&edge).await {
                log.add(began.elapsed(), &process, &page);
            }
        }
        if second.is_multiple_of(60) {
            eprintln!("minute {}: memory in MiB: {}", second / 60, log.memory_line());
        }
    }
    Ok((log, driver.totals()))
}

/// A shorter run has too few samples. A run of over a week is impractical.
const LENGTHS: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(7 * 24 * 3_600);
/// The slowest history is full after half of this time.
const JUDGED_FROM: Duration = Duration::from_secs(3_600);
/// The samples of each process. In an hour, that is one in ten seconds.
const SAMPLES: u64 = 360;
const WORKLOAD: &str = "zipf:0.99,keys=10000";
/// In requests a second: enough to balance by, and little work beside the changes.
const RATE: &str = "100";
