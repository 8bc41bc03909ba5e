//! `mandoline sim llm`: compares ways to route LLM requests, on a user's trace and simulated model
//! servers.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::job_file;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::fleet::Fleet;
use mandoline_sim::llm::engine::EngineModel;
use mandoline_sim::llm::experiment::{LlmExperiment, LlmOutcome, LlmPolicy};
use mandoline_sim::llm::formats;
use mandoline_sim::llm::trace::LlmTrace;
use serde_json::{Value, json};

use crate::sim::explained_table::ExplainedTable;
use crate::sim::{self, failure};

/// Reads a trace of LLM requests, and shows the effect of routing them by session
///
/// Replays the trace on simulated model servers, once for each policy and number of routers. Prints
/// the cache hits, the time to the first token, and the balance.
///
/// Policies:
///   round-robin  each router takes the servers in turn
///   ring         consistent hashing of the session
///   cache-aware  that of vLLM's and SGLang's routers, with their defaults; each router has its own
///                table of prompts
///   mandoline    the proxy's own choice, on assignments of the real planner; routers read the
///                servers' metrics every second
///
/// A server has one queue, and computes one prompt at a time, apart from its cached beginning. Then
/// comes the first token. Each further one takes 6 ms, plus 0.35 ms for each running request. The
/// cache evicts the least recently used block, and the end of a prompt first. Prompts share blocks
/// of 512 tokens in Mooncake, blocks of 16 in Qwen-Bailian, and their beginning within a session in
/// BurstGPT, whose rows without response tokens are left out.
///
/// Rows may be in any order, and the first invalid one ends the run. The largest trace needs
/// 350 MB. With blocks of 16 tokens, cache-aware adds up to 40 MB for each pair of a router and a
/// server. The work grows with the requests times the servers.
///
/// Examples:
///   mandoline sim llm conversation_trace.jsonl
///   mandoline sim llm conversation_trace.jsonl --heavy --servers 16 --routers 3
///   head -n 500000 BurstGPT_3.csv | mandoline sim llm - --spec job.yaml --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct LlmArgs {
    /// Trace in the format of Mooncake, Qwen-Bailian or BurstGPT; plain, gzip or zstd; - reads
    /// standard input
    trace: PathBuf,
    /// Number of model servers
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    servers: u32,
    /// Numbers of routers to compare; each request goes to a random one
    #[arg(long, default_value = "1,5", value_name = "N,...", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=100))]
    routers: Vec<u32>,
    /// Size of a server's prefix cache
    #[arg(long, default_value_t = 524_288, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..))]
    cache_tokens: u32,
    /// Tokens of prompts that a server computes in a second
    #[arg(long, default_value_t = 8_000, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..))]
    prefill_rate: u32,
    /// Let one session in a hundred send 50 times as many requests
    #[arg(long)]
    heavy: bool,
    /// Policy to compare: round-robin, ring, cache-aware or mandoline; may be given several times
    /// [default: all]
    #[arg(long = "policy", value_name = "NAME", value_parser = policy)]
    policies: Vec<LlmPolicy>,
    /// Job spec for the policy mandoline [default: that of examples/llm/job.yaml]
    ///
    /// The default suits servers with about 50 requests in a round. If yours have fewer, chance
    /// moves slices and MOVED% rises, so give a longer `balance_every`. Each round has the load
    /// since the round before, whatever `report_every` says.
    #[arg(long, value_name = "FILE")]
    spec: Option<PathBuf>,
    /// Seed for random choices
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Print one JSON object on a line
    #[arg(long)]
    json: bool,
}

fn policy(name: &str) -> Result<LlmPolicy, String> {
    let found = LlmPolicy::ALL.into_iter().find(|policy| policy.name() == name);
    found.ok_or_else(|| format!("give one of {}", LlmPolicy::ALL.map(LlmPolicy::name).join(", ")))
}

/// Runs the policies, and prints the results.
pub(crate) fn run(args: &LlmArgs) -> Result<ExitCode, UserError> {
    let spec = match &args.spec {
        Some(path) => job_file::parse(&yaml_file::read_text(path)?, &path.display().to_string())?,
        None => job_file::parse(DEFAULT_SPEC, "the default spec")?,
    };
    let mut trace = formats::read(&args.trace).map_err(|error| failure(&error))?;
    if args.heavy {
        let too_large = |error| UserError::new(format!("with --heavy, {error}"));
        trace.add_heavy_sessions(args.seed).map_err(too_large)?;
    }
    let fleet = Fleet::steady(args.servers).map_err(|error| failure(&error))?;
    let cache_tokens = args.cache_tokens.into();
    let prefill_rate = args.prefill_rate.into();
    let model = EngineModel { cache_tokens, prefill_rate };
    let experiment =
        LlmExperiment { trace: &trace, fleet: &fleet, model, spec: &spec, seed: args.seed };
    let outcomes = compare(args, &experiment);
    if args.json {
        sim::print_json(&to_json(args, &trace, &outcomes))?;
    } else {
        sim::print(&text(args, &trace, &outcomes))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn compare(args: &LlmArgs, experiment: &LlmExperiment<'_>) -> Vec<LlmOutcome> {
    let mut policies = LlmPolicy::ALL.to_vec();
    policies.retain(|policy| args.policies.is_empty() || args.policies.contains(policy));
    let progress = ProgressLine::new("runs", Some((args.routers.len() * policies.len()) as u64));
    let mut outcomes = Vec::new();
    for routers in &args.routers {
        for policy in &policies {
            outcomes.push(experiment.run(*policy, *routers));
            progress.add(1);
        }
    }
    outcomes
}

fn text(args: &LlmArgs, trace: &LlmTrace, outcomes: &[LlmOutcome]) -> String {
    let requests = trace.request_count();
    let sessions = trace.session_count();
    let format = trace.format;
    let minutes = trace.span().as_secs_f64() / 60.0;
    let mut text = format!(
        "{format}: {requests} requests of {sessions} sessions in {minutes:.0} min, on {} servers\n\n{}\n",
        args.servers,
        table(outcomes)
    );
    text.extend(advice(outcomes).map(|advice| format!("{advice}\n")));
    text.extend(warnings(args, trace, outcomes).iter().map(|it| format!("Beware: {it}\n")));
    text
}

fn table(outcomes: &[LlmOutcome]) -> ExplainedTable {
    let mut table = ExplainedTable::new(&[
        ("POLICY", "the way of assigning keys to tasks; --help describes each"),
        ("ROUTERS", "the number of routers that share the requests"),
        ("HITS%", "the share of all prompt tokens that a server had in its cache"),
        ("FIRST-TOKEN-P50", "the seconds from a typical request to its first token"),
        ("P99", "the same, exceeded by one request of a hundred"),
        ("BUSIEST/MEAN", "the prompt tokens that the busiest server has computed, over the mean"),
        ("SPILLED%", "the requests that went to another server than the owner of their slice"),
        ("MOVED%", "the share of the load that a balancing round moves, on average"),
    ]);
    let percent = |share: f64| format!("{:.1}", share * 100.0);
    for outcome in outcomes {
        table.row([
            outcome.policy.name().to_owned(),
            outcome.routers.to_string(),
            percent(outcome.hits),
            format!("{:.2}", outcome.first_token.p50),
            format!("{:.2}", outcome.first_token.p99),
            format!("{:.2}", outcome.imbalance),
            outcome.spilled.map(percent).unwrap_or_default(),
            outcome.load_churn.map(percent).unwrap_or_default(),
        ]);
    }
    table
}

/// Compares Mandoline with round robin at the most routers, if both have run.
fn advice(outcomes: &[LlmOutcome]) -> Option<String> {
    let of = |policy| outcomes.iter().filter(|it| it.policy == policy).max_by_key(|it| it.routers);
    let ours = of(LlmPolicy::Mandoline)?;
    let plain = of(LlmPolicy::RoundRobin)?;
    let verdict = if ours.hits - plain.hits >= HITS_WORTH_ROUTING {
        "Session routing saves work here"
    } else {
        "Session routing saves little work here"
    };
    let [hits, plain_hits] = [ours, plain].map(|outcome| outcome.hits * 100.0);
    let [p99, plain_p99] = [ours, plain].map(|outcome| outcome.first_token.p99);
    Some(format!(
        "{verdict}: {hits:.1} % of the prompt tokens are cached, against {plain_hits:.1} % with round robin.\n\
         99 % of the answers begin within {p99:.1} s, against {plain_p99:.1} s."
    ))
}

fn warnings(args: &LlmArgs, trace: &LlmTrace, outcomes: &[LlmOutcome]) -> Vec<String> {
    let mut warnings = Vec::new();
    let utilization = outcomes.iter().map(|it| it.utilization).fold(f64::INFINITY, f64::min);
    if utilization > OVERLOADED {
        let needed = (f64::from(args.servers) * utilization / UTILIZATION_ADVISED).ceil();
        warnings.push(format!(
            "the servers are overloaded with every policy: at the peak, prompts need {:.0} % of their time. Try --servers {needed}, or check --prefill-rate.",
            utilization * 100.0
        ));
    }
    if trace.session_count() == trace.request_count() {
        warnings.push("no session has a second request. Give a trace with sessions.".to_owned());
    }
    let largest = trace.largest_session();
    if largest >= HUGE_SESSION_MIN && largest * 4 > trace.request_count() && !args.heavy {
        warnings.push(format!(
            "one session has {largest} of the requests. If they only share a system prompt, give each line a `session_id`."
        ));
    }
    if trace.failed > 0 {
        warnings.push(format!("{} failed request(s) of the trace are left out.", trace.failed));
    }
    warnings
}

fn to_json(args: &LlmArgs, trace: &LlmTrace, outcomes: &[LlmOutcome]) -> Value {
    let policy = |outcome: &LlmOutcome| {
        json!({
            "policy": outcome.policy.name(),
            "routers": outcome.routers,
            "hits": outcome.hits,
            "first_token_seconds": {"p50": outcome.first_token.p50, "p99": outcome.first_token.p99},
            "imbalance": outcome.imbalance,
            "utilization": outcome.utilization,
            "spilled": outcome.spilled,
            "load_churn": outcome.load_churn,
        })
    };
    json!({
        "format": trace.format,
        "requests": trace.request_count(),
        "sessions": trace.session_count(),
        "seconds": trace.span().as_secs_f64(),
        "servers": args.servers,
        "policies": outcomes.iter().map(policy).collect::<Value>(),
        "warnings": warnings(args, trace, outcomes),
    })
}

const DEFAULT_SPEC: &str = include_str!("../../../../examples/llm/job.yaml");
/// A smaller gain in hits is hardly more than the difference between two seeds.
const HITS_WORTH_ROUTING: f64 = 0.02;
/// Above this utilization, random arrivals wait for about ten prefills even in a perfect balance.
const OVERLOADED: f64 = 0.9;
/// Leaves room for bursts.
const UTILIZATION_ADVISED: f64 = 0.6;
/// A real conversation seldom has more turns.
const HUGE_SESSION_MIN: usize = 100;
