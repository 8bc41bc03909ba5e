//! `mandoline-lab caches`: Mandoline, nginx's ring and HAProxy's bounded ring, each in front of
//! real caches of limited capacity.
//!
//! All trials run at the same time, each with caches of its own and the same keys. A trial warms
//! its caches up, makes the change of its case, and measures the hit rate. Then it raises the rate
//! step by step until a request fails.

mod servers;
mod load;

use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use futures_util::future::try_join_all;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::workload::Workload;
use serde_json::{Value, json};

use crate::caches::load::KeyStream;
use crate::caches::servers::{Balancer, BalancerKind, Server};
use crate::interruptible::{STOPPED, until_stopped};
use crate::programs::{HAPROXY, NGINX};

/// Compares Mandoline with nginx and HAProxy in front of real caches
///
/// Starts caches (nginx) and balancers as separate processes on loopback. They stop with this
/// command, which takes about seven minutes. It measures three cases:
///   steady  six caches
///   grown   two caches, then six
///   slow    four caches at half of their capacity, but one is four times slower
///
/// HITS%, BUSIEST% (relative to the mean) and FAILED% cover the time after the warm-up and the
/// change. HIGHEST-RATE is the highest rate without a failed request, in requests per second.
///
/// Example: mandoline-lab caches --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CachesArgs {
    /// The distribution of the requests' keys
    #[arg(long, default_value = "zipf:0.99,keys=100000")]
    load: Workload,
    /// Requests per second that one cache can serve
    #[arg(long, default_value_t = 50, value_name = "PER_SECOND", value_parser = clap::value_parser!(u16).range(4..=500))]
    capacity: u16,
    /// Length of the warm-up, and of the measurement after it
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = above_zero)]
    phase: HumanDuration,
    /// Length of each step in the search for the highest rate
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = above_zero)]
    step: HumanDuration,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

fn above_zero(text: &str) -> Result<HumanDuration, String> {
    let length: HumanDuration = text.parse()?;
    if length.0.is_zero() { Err("give a time above zero".to_owned()) } else { Ok(length) }
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: CachesArgs, program: &Path) -> Result<ExitCode, UserError> {
    if let Some(missing) = [NGINX, HAPROXY].iter().find(|program| !Path::new(program).exists()) {
        return Err(UserError::new("the benchmark needs nginx and HAProxy")
            .because(format!("there is no {missing}"))
            .try_this("apt-get install --no-install-recommends nginx-light haproxy"));
    }
    eprintln!("warming up for {0}, measuring for {0}, then raising the rate", args.phase);
    let pairs = CASES.iter().flat_map(|case| BalancerKind::ALL.map(|kind| (case, kind)));
    let trials = try_join_all(pairs.map(|(case, kind)| trial(&args, program, case, kind)));
    let Some(rows) = until_stopped(trials).await? else { return Ok(ExitCode::from(STOPPED)) };
    if args.json {
        println!("{}", json!({ "trials": rows }));
    } else {
        print!("{}", TextTable::of(&rows.into(), &COLUMNS));
    }
    Ok(ExitCode::SUCCESS)
}

/// A number of caches, and how it changes.
struct Case {
    name: &'static str,
    /// The caches during the warm-up, and after it.
    caches: [usize; 2],
    /// How many times slower the first cache is.
    slowdown: f64,
    /// The rate before the search for the highest one, as a multiple of a cache's capacity.
    rate: f64,
}

/// Runs one case with one balancer, and returns its figures.
async fn trial(
    args: &CachesArgs,
    program: &Path,
    case: &Case,
    kind: BalancerKind,
) -> anyhow::Result<Value> {
    let capacity = f64::from(args.capacity);
    let [before, after] = case.caches;
    let mut caches = vec![Server::cache(0, capacity / case.slowdown).await?];
    for number in 1..after {
        caches.push(Server::cache(number, capacity).await?);
    }
    let mut balancer = Balancer::start(kind, program, &caches[..before]).await?;
    let mut keys = KeyStream::new(args.load);
    keys.send(balancer.address(), case.rate * capacity, args.phase.0).await;
    if after != before {
        balancer.set_caches(&caches).await?;
    }
    let tally = keys.send(balancer.address(), case.rate * capacity, args.phase.0).await;

    let total_capacity = capacity * (after as f64 - 1.0 + 1.0 / case.slowdown);
    let mut highest = None;
    for rate in STEPS.map(|step| total_capacity * f64::from(step) / 20.0) {
        if keys.send(balancer.address(), rate, args.step.0).await.failed > 0 {
            break;
        }
        highest = Some(rate.round() as u64);
    }
    eprintln!("{}, {}: done", case.name, kind.name());
    Ok(json!({
        "case": case.name,
        "balancer": kind.name(),
        "requests": tally.requests,
        "hit_percent": tally.hit_percent(),
        "failed_percent": tally.failed_percent(),
        "busiest_percent": 100.0 * tally.busiest(after),
        "highest_rate": highest,
    }))
}

/// Two caches can carry 1.2 times the capacity of one, even if a ring gives one of them far more.
const CASES: [Case; 3] = [
    Case { name: "steady", caches: [6, 6], slowdown: 1.0, rate: 1.2 },
    Case { name: "grown", caches: [2, 6], slowdown: 1.0, rate: 1.2 },
    Case { name: "slow", caches: [4, 4], slowdown: 4.0, rate: 2.0 },
];
/// The rates of the search, in twentieths of the capacity of all caches.
const STEPS: Range<u32> = 4..21;
const COLUMNS: [(&str, &str); 6] = [
    ("CASE", "/case"),
    ("BALANCER", "/balancer"),
    ("HITS%", "/hit_percent"),
    ("BUSIEST%", "/busiest_percent"),
    ("FAILED%", "/failed_percent"),
    ("HIGHEST-RATE", "/highest_rate"),
];
