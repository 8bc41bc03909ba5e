//! `mandoline sim queues`: shows what slow and failing servers cost, beside a ring.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::queues::case::QueueCase;
use mandoline_sim::queues::experiment::{QueueExperiment, QueueFigures, QueueRound};
use serde::Serialize;

use crate::sim;
use crate::sim::changes::{job_spec, keep_named};
use crate::sim::explained_table::ExplainedTable;

/// Shows what slow and failing servers cost, with Mandoline and with a ring
///
/// Sends 10 to 36 requests a second to four servers, for 300 keys or 20 tenants. A server has two
/// workers, a cache and a queue of 12, beyond which requests fail. The real leader gets the
/// responses. A run lasts 11 simulated minutes, and its trouble begins after 5. The policy `counts`
/// is Mandoline with `balance_by: counts`.
///
/// Cases in which moves help:
///   half, half-tenants, slow     the first server has half or a quarter of the speed
///   slow-polls, slow-passes      a third of it, beside long polls or for two minutes
///   errors, errors-tenants       the first server responds only with 500
///   errors-pass                  the same for two minutes
///   costly                       6 of 100 keys cost 20 times as much
///   hot-key                      a new key gets a quarter of the requests
///   slow-start                   the first server restarts with a third of the speed
///   autoscale                    the load doubles twice, and 3, 6, 3 and 5 tasks follow it
///   deploy                       the tasks restart in turn, each away for 8 s in 25 s
///
/// Cases in which they do not:
///   steady, full, overload       all servers are 47 %, 85 % or 112 % busy
///   zipf, quiet                  3,000 keys on five servers; one request in two seconds
///   huge-key, big-key            one key has a half or a third of the requests
///   poll-keys, poll-rooms        three keys, or all, are long polls
///   database, all-fail           all servers are 2.5 times slower, or fail, for two minutes
///   cold, small-caches           a task joins and misses cost 10 times; misses cost 80 times
///   pauses, stalls               the servers in turn stand still for 2 s, or crawl for 30 s
///   heavy-tail                   a few requests are very long
///   bad-tenant, slow-tenant      one tenant fails, or waits for its own database
///   slow-link                    the first proxy has a slow link to the first server
///   chosen-errors, chosen-waits  the keys of the first task fail, or wait, wherever they go
///
/// Examples:
///   mandoline sim queues --case slow --case errors
///   mandoline sim queues --case slow --rounds
///   mandoline sim queues --scale 10 --proxies 3 --spec job.yaml --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct QueuesArgs {
    /// Case to run, such as slow or errors; may be given several times [default: all]
    #[arg(long = "case", value_name = "NAME")]
    cases: Vec<String>,
    /// Factor for the requests, the workers and the queues
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    scale: u32,
    /// Number of proxies
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    proxies: u8,
    /// Runs of each case; the figures are their means
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    seeds: u32,
    /// Job spec; in an exclusive job each server has a gate [default: the default spec]
    #[arg(long, value_name = "FILE")]
    spec: Option<PathBuf>,
    /// Show the rounds of one run that move keys, each with the leader's evidence
    #[arg(long, conflicts_with = "seeds")]
    rounds: bool,
    /// Print one JSON object on a line
    #[arg(long)]
    json: bool,
}

/// The figures of one case.
#[derive(Serialize)]
struct CaseJson {
    case: &'static str,
    policies: [QueueFigures; 3],
}

/// The rounds of one case.
#[derive(Serialize)]
struct RoundsJson {
    case: &'static str,
    rounds: Vec<QueueRound>,
}

/// Runs the cases, and prints their figures.
pub(crate) fn run(args: &QueuesArgs) -> Result<ExitCode, UserError> {
    let experiment = QueueExperiment {
        spec: job_spec(args.spec.as_deref())?,
        proxies: args.proxies.into(),
        scale: args.scale,
        seeds: 0..args.seeds,
    };
    let mut cases = QueueCase::all();
    keep_named(&mut cases, &args.cases, |case| case.name)?;
    let progress = ProgressLine::new("cases", Some(cases.len() as u64));
    let cases = cases.iter().inspect(|_| progress.add(1));
    let (json, text) = if args.rounds {
        let run =
            |case: &QueueCase| RoundsJson { case: case.name, rounds: experiment.rounds(case) };
        let results: Vec<RoundsJson> = cases.map(run).collect();
        (serde_json::json!({ "cases": results }), results.iter().map(timeline).collect())
    } else {
        let run = |case: &QueueCase| CaseJson { case: case.name, policies: experiment.run(case) };
        let results: Vec<CaseJson> = cases.map(run).collect();
        (serde_json::json!({ "cases": results }), table(&results).to_string())
    };
    drop(progress);
    if args.json {
        sim::print_json(&json)?;
    } else {
        sim::print(&text)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn timeline(RoundsJson { case, rounds }: &RoundsJson) -> String {
    let mut lines = vec![match rounds.len() {
        0 => format!("{case}: no key moves after the change"),
        _ => format!("{case}: the seconds since the change, and each task's share of the load"),
    }];
    for QueueRound { second, shares, evidence } in rounds {
        let share = |(task, share): (&u32, &f64)| format!("t{task} {:.0} %", 100.0 * share);
        lines.push(format!(
            "{second:5} s  {}",
            shares.iter().map(share).collect::<Vec<_>>().join(", ")
        ));
        lines.extend(evidence.iter().map(|finding| format!("         {finding}")));
    }
    lines.join("\n") + "\n"
}

fn table(results: &[CaseJson]) -> ExplainedTable {
    let mut table = ExplainedTable::new(&[
        ("CASE", "what happens in the run; --help describes each"),
        ("POLICY", "Mandoline, Mandoline with `balance_by: counts`, or a hash ring"),
        (
            "FAILED%",
            "failed requests, from a minute after the change, or at once if tasks come or go",
        ),
        ("EARLY%", "failed requests in the first two minutes after the change"),
        ("RELIEF", "the seconds until the task in trouble has lost a third of its load"),
        ("HITS%", "the requests that found their key in a cache, in the period of FAILED%"),
        ("MOVES", "how often a key has changed its task since the change, on average"),
        ("SHARE", "the requests of the first task over the mean, in the last minute"),
    ]);
    for CaseJson { case, policies } in results {
        for figures in policies {
            table.row([
                (*case).to_owned(),
                figures.policy.to_owned(),
                format!("{:.1}", 100.0 * figures.failed),
                format!("{:.1}", 100.0 * figures.failed_early),
                figures.relief_seconds.map_or_else(|| "-".to_owned(), |it| format!("{it:.0}")),
                format!("{:.1}", 100.0 * figures.hit_rate),
                format!("{:.2}", figures.moves),
                format!("{:.2}", figures.last_share),
            ]);
        }
    }
    table
}
