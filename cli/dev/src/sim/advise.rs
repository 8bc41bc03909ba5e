//! `mandoline sim advise`: explains in plain words how sharding would work for a user's own load.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::advise::{Advice, LoadSurvey};
use mandoline_sim::cache_service::log_replay::{self, LogReplay, ReplayOutcome};
use mandoline_sim::contest::{Contest, PolicyFactory, PolicyOutcome};
use mandoline_sim::fleet::Fleet;
use mandoline_sim::registry::{self, PolicyName};
use mandoline_sim::scenario::Scenario;
use mandoline_sim::timed_request::TimedRequest;
use serde::Serialize;

use crate::cpu_clock;
use crate::sim::balance::{self, PolicyJson};
use crate::sim::explained_table::ExplainedTable;
use crate::sim::recorded_load::{self, RecordedLoadFile};
use crate::sim::{self, failure};

/// Reads your access log, and shows the effect of sharding it by a key
///
/// Prints how even the load would be with our balancer and with others, how much load would move,
/// the hottest keys, how many tasks are useful, the hit rate of caches, and a job spec to start
/// with.
///
/// Choose the key so that requests with the same key should go to the same task: a user, a tenant,
/// a document. Try several, and compare.
///
/// The hit rate comes from the model of `sim changes`, with the default spec and the times of the
/// log. It covers up to 200 tasks and the first two million requests, and ends after 480 hours
/// divided by the number of tasks. The busiest task is the median of the intervals.
///
/// If the log says how long servers took, the simulated leader gets these times, and a column shows
/// the busiest task by time. If that figure is much higher, some keys are costly: let the servers
/// send `mandoline-cost`. All formats but `common` can have the times.
///
/// Examples:
///   mandoline sim advise --log access.log --key path:1 --tasks 20
///   mandoline sim advise --log access.log --key query:user --tasks 20 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct AdviseArgs {
    /// Access log or trace (`seconds key [weight [bytes]]`), plain, gzip or zstd; - reads standard
    /// input
    #[arg(long, value_name = "FILE")]
    log: PathBuf,
    /// The part of an access log's line that is the key: path, path:N, query:NAME, header:NAME,
    /// cookie:NAME, target, host (the client), site, user, referer, agent [default: path]
    #[arg(long, value_name = "PART")]
    key: Option<KeyPart>,
    /// Format of the access log: common, json, w3c, cloudfront, alb, haproxy, envoy, or the proxy's
    /// access_log.format [default: detected from the first lines]
    #[arg(long, value_name = "FORMAT")]
    format: Option<AccessLogFormat>,
    /// Number of tasks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    tasks: u32,
    /// Length of an interval [default: by the log's length, 10s to 7 days]
    #[arg(long, value_name = "DURATION")]
    interval: Option<HumanDuration>,
    /// Keys in the cache of a task [default: all caches together hold a quarter of the keys]
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    cache: Option<u64>,
    /// Skip malformed lines of a trace, and count them
    #[arg(long)]
    lenient: bool,
    /// The job's name in the suggested spec
    #[arg(long, value_name = "NAME", default_value = "my-service")]
    job: JobName,
    /// Print one JSON object on a line
    #[arg(long)]
    json: bool,
}

/// Reads the log, compares policies, and prints the advice.
pub(crate) fn run(args: &AdviseArgs) -> Result<ExitCode, UserError> {
    let mut survey = LoadSurvey::default();
    let mut replay = LogReplay::new(args.tasks);
    let mut take = |request: &TimedRequest| {
        survey.take(request);
        if let Some(replay) = &mut replay {
            replay.take(request);
        }
    };
    let log_file = RecordedLoadFile {
        path: &args.log,
        key: args.key.as_ref(),
        format: args.format.as_ref(),
        lenient: args.lenient,
    };
    let (intervals, interval, remarks) = match args.interval {
        Some(HumanDuration(interval)) => {
            let read = log_file.intervals(interval, None, &mut take)?;
            (read.intervals, interval, read.remarks)
        }
        None => {
            let mut gathered = LoadSurvey::gather();
            let remarks = log_file.events(&mut |event| {
                take(event);
                gathered.take(event);
            })?;
            let (intervals, interval) = survey.cut(gathered, args.tasks);
            (intervals, interval, remarks)
        }
    };
    recorded_load::remark(remarks);
    let advice = Advice::new(&survey, &intervals, interval, args.tasks);

    let fleet = Fleet::steady(args.tasks).map_err(|error| failure(&error))?;
    let scenario = Scenario::recorded("log", intervals, fleet);
    let outcomes = contest(&scenario, advice.replicas > 1);
    let caches = replay.map(|replay| simulate_caches(args, &replay, interval));
    if args.json {
        sim::print_json(&to_json(args, &survey, &advice, &outcomes, caches))?;
    } else {
        sim::print(&text(args, &survey, &advice, &outcomes, caches.as_ref()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The results of single requests to tasks with caches.
#[derive(Serialize)]
struct CacheResults {
    requests: u64,
    keys_per_task: u64,
    policies: [ReplayOutcome; 3],
}

fn simulate_caches(args: &AdviseArgs, replay: &LogReplay, interval: Duration) -> CacheResults {
    let requests = replay.requests() as u64;
    let keys_per_task = args.cache.unwrap_or_else(|| replay.default_cache_keys());
    let progress = ProgressLine::new("requests", Some(3 * requests));
    let spec = JobSpec::new(args.job.clone());
    let policies = replay.run(&spec, keys_per_task, interval, &|| progress.add(1));
    CacheResults { requests, keys_per_task, policies }
}

fn cache_text(caches: Option<&CacheResults>, survey: &LoadSurvey) -> String {
    let Some(CacheResults { requests, keys_per_task, policies }) = caches else {
        return format!("Caches are simulated for up to {} tasks.\n", log_replay::TASKS_MAX);
    };
    let mut columns = vec![
        (
            "POLICY",
            "Mandoline, a hash ring, or a ring that passes over busy tasks. These rings have\n160 points a task, like nginx's, so their luck differs from that of the ring above",
        ),
        ("HITS%", "the requests that found their key in the task's cache"),
        ("BUSIEST", "the busiest task's requests over the mean, in a typical interval"),
    ];
    if policies[0].busiest_by_time.is_some() {
        columns.push(("BUSIEST BY TIME", "the same for the time that requests took in the log"));
    }
    let mut table = ExplainedTable::new(&columns);
    for ReplayOutcome { policy, hit_rate, busiest, busiest_by_time } in policies {
        let hits = format!("{:.1}", 100.0 * hit_rate);
        let ratios = [busiest].into_iter().chain(busiest_by_time).map(|it| format!("{it:.2}"));
        table.row([(*policy).to_owned(), hits].into_iter().chain(ratios));
    }
    let which = if *requests < survey.requests { "The first" } else { "All" };
    format!(
        "{which} {requests} requests, sent one by one to tasks that cache {keys_per_task} keys each (--cache).\n\
         Mandoline has the default spec, and knows only what load reports tell it:\n\n{table}"
    )
}

/// Runs the policies that a user might choose. Returns nothing if the log has no intervals after
/// the warm-up.
fn contest(scenario: &Scenario, adds_single_replica_run: bool) -> Vec<PolicyOutcome> {
    if scenario.count() <= scenario.warmup() {
        return vec![];
    }
    let name = |text: &str| -> PolicyName { text.parse().expect("it is a policy's name") };
    let mut entries = vec![("mandoline", name("mandoline"), None)];
    if adds_single_replica_run {
        entries.push(("mandoline, one task a key", name("mandoline"), Some(1)));
    }
    let others = ["mandoline+spill", "slicer+band", "dicer", "ring", "bounded-ring", "static"];
    entries.extend(others.map(|other| (other, name(other), None)));
    let policies: Vec<PolicyFactory<'_>> =
        entries.iter().map(|(_, name, replicas_max)| name.factory(*replicas_max)).collect();
    let progress = ProgressLine::new("intervals", Some((policies.len() * scenario.count()) as u64));
    let mut outcomes = Contest {
        scenario,
        policies: &policies,
        seeds: &[1],
        threads: std::thread::available_parallelism().map_or(1, usize::from),
        clock: &cpu_clock::cpu_time,
        progress: &|| progress.add(1),
    }
    .run();
    for (outcome, (name, ..)) in outcomes.iter_mut().zip(&entries) {
        outcome.policy = (*name).to_owned();
    }
    outcomes
}

fn text(
    args: &AdviseArgs,
    survey: &LoadSurvey,
    advice: &Advice,
    outcomes: &[PolicyOutcome],
    caches: Option<&CacheResults>,
) -> String {
    let replayed = caches.map_or(&[][..], |caches| &caches.policies);
    let mut parts = vec![advice.verdict(survey, outcomes, replayed)];
    if !advice.warnings.is_empty() {
        parts.push(format!("Beware:\n- {}\n", advice.warnings.join("\n- ")));
    }
    parts.push(advice.describe(survey));
    if !outcomes.is_empty() {
        let tasks = args.tasks;
        let is_shown = |name: &PolicyName| outcomes.iter().any(|it| it.policy == name.to_string());
        let policies = registry::ALL.iter().filter(|(name, _)| is_shown(name));
        let policies: String =
            policies.map(|(name, what)| format!("{:<16} {what}\n", name.to_string())).collect();
        parts.push(format!("With {tasks} tasks:\n\n{}\n{policies}", balance::table(outcomes)));
        parts.push(advice.compare(outcomes));
    }
    parts.push(cache_text(caches, survey));
    let spec = advice.spec(args.job.as_str(), outcomes);
    parts.push(format!("A job spec to start with (`mandoline job apply FILE`):\n\n{spec}"));
    parts.join("\n")
}

/// The JSON form.
#[derive(Serialize)]
struct AdviceJson<'a> {
    requests: u64,
    keys: usize,
    seconds: f64,
    interval_seconds: f64,
    intervals: usize,
    tasks: u32,
    hottest: Vec<HotKeyJson<'a>>,
    /// Share of the hottest key in an interval's load.
    hottest_share: ShareJson,
    tasks_bound: u64,
    replicas_needed: u32,
    imbalance_floor: f64,
    policies: Vec<PolicyJson<'a>>,
    caches: Option<CacheResults>,
    warnings: &'a [String],
    spec: String,
}

#[derive(Serialize)]
struct HotKeyJson<'a> {
    key: &'a str,
    share: f64,
}

#[derive(Serialize)]
struct ShareJson {
    p50: f64,
    p99: f64,
}

fn to_json<'a>(
    args: &AdviseArgs,
    survey: &'a LoadSurvey,
    advice: &'a Advice,
    outcomes: &'a [PolicyOutcome],
    caches: Option<CacheResults>,
) -> AdviceJson<'a> {
    let (intervals, length) = advice.intervals;
    let hottest = survey.hottest(20).into_iter().map(|(key, share)| HotKeyJson { key, share });
    AdviceJson {
        requests: survey.requests,
        keys: survey.keys(),
        seconds: survey.span.as_secs_f64(),
        interval_seconds: length.as_secs_f64(),
        intervals,
        tasks: advice.tasks,
        hottest: hottest.collect(),
        hottest_share: ShareJson { p50: advice.hottest_share.p50, p99: advice.hottest_share.p99 },
        tasks_bound: advice.tasks_bound,
        replicas_needed: advice.replicas,
        imbalance_floor: advice.floor,
        policies: outcomes.iter().map(PolicyJson::from).collect(),
        caches,
        warnings: &advice.warnings,
        spec: advice.spec(args.job.as_str(), outcomes),
    }
}

#[cfg(test)]
mod tests {
    use mandoline_cli_support::job_file;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::spec::ReplicaBounds;
    use mandoline_sim::interval::Interval;

    use super::*;

    #[test]
    fn the_suggested_spec_is_one() {
        let mut survey = LoadSurvey::default();
        survey.take(&TimedRequest {
            at: Duration::ZERO,
            key: "k".into(),
            weight: 1,
            bytes: None,
            took: None,
        });
        let hot = Interval::new(vec![(SliceKey(1), 9), (SliceKey(2), 1)]);
        let intervals = vec![hot; 5];
        let advice = Advice::new(&survey, &intervals, Duration::from_secs(10), 4);
        let scenario = Scenario::recorded("t", intervals, Fleet::steady(4).unwrap());
        let mut outcomes = contest(&scenario, true);
        assert_eq!(outcomes[1].policy, "mandoline, one task a key");
        let spec = job_file::parse(&advice.spec("kv", &outcomes), "advice").unwrap();
        assert_eq!(spec.replicas, ReplicaBounds { min: 1, max: 4 });
        outcomes[0].imbalance.as_mut().unwrap().p99 = 2.0;
        let spec = job_file::parse(&advice.spec("kv", &outcomes), "advice").unwrap();
        assert!(spec.spill.is_some(), "{spec:?}");
    }
}
