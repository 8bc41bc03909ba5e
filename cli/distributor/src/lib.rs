//! `mandoline distributor`: the fan-out tier as a process of its own.
//!
//! It follows the assigners or another distributor, and passes updates on to any number of clerks,
//! proxies and tasks. So assigners have few watchers, and callers keep working while all assigners
//! are down.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use clap::Args;
use mandoline::Hub;
use mandoline::clerk::{Clerk, State};
use mandoline::documents::{DocumentCache, Documents};
use mandoline::flags::Follower;
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::server_defaults::default_assigners;
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::overlay;
use mandoline_config_values::text::{self, Text};
use mandoline_config_values::units::HumanDuration;
use mandoline_config_values::yaml_file;
use mandoline_control_port::access_config::connector;
use mandoline_control_port::metric_table::{MetricRow, record};
use mandoline_control_port::open_metrics::{self, OpenMetricsRecorder};
use mandoline_control_port::port::FollowerPort;
use mandoline_control_port::process_metrics::with_process_metrics;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use metrics::{LabelSet, labels};
use serde::Deserialize;
use tokio::sync::watch;
use tracing::warn;

/// Runs a relay that passes assignments from the assigners to many callers
///
/// Examples:
///   mandoline distributor --job kv --upstream 127.0.0.1:7400
///   mandoline distributor --job kv,carts --upstream a:7400,b:7400 --listen 0.0.0.0:7600 --cache-dir /var/lib/mandoline
///   mandoline proxy --job kv --assigners 127.0.0.1:7600       # callers use it like an assigner
///
/// A distributor keeps the assignments of its jobs in memory, and sends each change once to every
/// caller that watches them. While all assigners are down, it serves the last assignments, even to
/// new callers. With --cache-dir it can also do so after a restart.
///
/// Only assigners register tasks and accept the load reports of clerks and proxies, so these
/// processes need the assigners' addresses too. If a report arrives by plain HTTP, the distributor
/// forwards it to an assigner in --upstream.
///
/// The same port also serves the assignments as server-sent events, and /livez, /readyz and
/// /metrics. The distributor is ready once it knows the assignment of every job.
#[derive(Debug, Default, Args, Deserialize)]
#[command(verbatim_doc_comment)]
#[serde(deny_unknown_fields, default)]
pub struct DistributorArgs {
    /// A YAML file with these options; flags and environment variables override it
    #[arg(long, env = "MANDOLINE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// The jobs to serve
    #[arg(long = "job", env = "MANDOLINE_JOB", value_name = "JOB,..", value_delimiter = ',')]
    jobs: Option<Vec<Text<JobName>>>,
    /// The assigners or distributors to get assignments from; any one that responds is used
    /// [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_UPSTREAM", value_name = "HOST:PORT,..", value_delimiter = ',')]
    upstream: Option<Vec<Text<Address>>>,
    /// Address for callers [default: 127.0.0.1:7600]
    #[arg(long, env = "MANDOLINE_LISTEN", value_name = "IP:PORT")]
    listen: Option<Text<SocketAddr>>,
    /// A directory in which to save each job's last assignment, so that the distributor can start
    /// while no assigner responds [default: none]
    #[arg(long, env = "MANDOLINE_CACHE_DIR", value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Experimental: also serve the autosharding protocol of gRPC's own clients (gRFC A119)
    #[arg(
        long,
        env = "MANDOLINE_AUTOSHARDING",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    autosharding: Option<bool>,
    #[command(flatten)]
    access: AccessArgs,
}

/// Runs until a signal stops the process.
pub async fn run(mut args: DistributorArgs) -> Result<ExitCode, UserError> {
    if let Some(path) = &args.config {
        let from_file: DistributorArgs = yaml_file::read(path)?;
        overlay!(args, from_file; jobs, upstream, listen, cache_dir, autosharding);
        args.access.overlay(from_file.access);
    }
    let jobs = jobs(args.jobs)?;
    let listen = args.listen.map_or_else(|| SocketAddr::from(([127, 0, 0, 1], 7600)), |t| t.0);
    let access = args.access.load()?;
    access.check(listen).map_err(|error| {
        UserError::new("the distributor's address is open to strangers").because(error)
    })?;
    if let Some(dir) = &args.cache_dir {
        std::fs::create_dir_all(dir).map_err(|error| {
            UserError::new(format!("cannot create the cache directory {}", dir.display()))
                .because(error)
        })?;
    }
    let stop = shutdown_signal::on_signal()?;
    let listener = ports::bind(listen, "callers", "--listen")?;
    let listen = listener.local_addr().unwrap_or(listen);
    let hub = Hub::new();
    let upstream = args.upstream.map_or_else(default_assigners, text::unwrap_texts);
    // All jobs share its connections.
    let connector = connector(&access);
    let follow = |job: &JobName| {
        let mut builder = Clerk::builder(job.clone())
            .sources(upstream.iter().cloned())
            .connector(connector.clone())
            .named(format!("distributor {listen}"))
            .publish_to(hub.clone());
        if let Some(dir) = &args.cache_dir {
            builder = builder.cache(dir.join(format!("{job}.assignment")));
        }
        builder
            .start()
            .map_err(|error| UserError::new(format!("cannot follow job {job}")).caused_by(&error))
    };
    let document_cache =
        args.cache_dir.as_ref().map(|dir| DocumentCache::new(dir.join("documents")));
    let known_documents = document_cache.as_ref().map(DocumentCache::load).unwrap_or_default();
    let mut flags = Follower::builder()
        .sources(upstream.iter().cloned())
        .connector(connector.clone())
        .named(format!("distributor {listen}"))
        .publish_to(hub.clone())
        .documents(Arc::new(known_documents))
        .silent();
    if let Some(dir) = &args.cache_dir {
        flags = flags.cache(dir.join("flags"));
    }
    let flags =
        flags.start().map_err(|error| UserError::new("cannot follow pauses").caused_by(&error))?;
    if let Some(cache) = document_cache {
        // Ends with the process.
        drop(tokio::spawn(cache_documents(cache, flags.documents())));
    }
    let followed = jobs.iter().map(follow).collect::<Result<Vec<Clerk>, _>>()?;
    let names: Vec<&str> = jobs.iter().map(JobName::as_str).collect();
    eprintln!("distributor: serving {} at {listen}", names.join(", "));
    let pages = pages(Arc::new(FollowedJobs { jobs: followed, hub: hub.clone() }));
    let autosharding = args.autosharding == Some(true);
    FollowerPort { hub, assigners: upstream, pages, autosharding, ..FollowerPort::default() }
        .serve(listener, &access, stop)
        .await
        .map_err(|error| UserError::new("the server for callers failed").caused_by(&error))?;
    eprintln!("distributor: stopped");
    Ok(ExitCode::SUCCESS)
}

/// Keeps each version of the documents on disk.
async fn cache_documents(cache: DocumentCache, mut documents: watch::Receiver<Arc<Documents>>) {
    while documents.changed().await.is_ok() {
        let newest = Arc::clone(&documents.borrow_and_update());
        if let Err(error) = cache.save(newest).await {
            warn!(%error, "Could not cache the documents; will retry with the next version");
        }
    }
}

fn jobs(given: Option<Vec<Text<JobName>>>) -> Result<Vec<JobName>, UserError> {
    let mut jobs = given.map_or_else(Vec::new, text::unwrap_texts);
    jobs.sort();
    jobs.dedup();
    if jobs.is_empty() {
        return Err(UserError::new("the distributor has no job to serve").try_this(
            "--job kv, or several: --job kv,carts (`mandoline job list` shows all jobs)",
        ));
    }
    Ok(jobs)
}

/// The jobs that the distributor serves.
struct FollowedJobs {
    jobs: Vec<Clerk>,
    hub: Hub,
}

fn pages(followed: Arc<FollowedJobs>) -> Router {
    let ready = Arc::clone(&followed);
    let counted = followed;
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(async move || ready.readiness()))
        .route("/metrics", get(async move || counted.metrics()))
}

impl FollowedJobs {
    /// Answers `/readyz`. The distributor is ready once it knows every job's assignment. A stale
    /// assignment is good enough, and the page says how old it is.
    fn readiness(&self) -> Response {
        let mut all_ready = true;
        let mut text = String::new();
        for clerk in &self.jobs {
            let (is_ready, detail) = match (clerk.assignment(), clerk.state()) {
                (None, State::Empty { why, .. }) => (false, format!("no assignment yet: {why}")),
                (None, _) => (false, "no assignment yet".to_owned()),
                (Some(known), State::Stale { lasting, why }) => {
                    let at = known.generation;
                    let lasting = HumanDuration(lasting);
                    (true, format!("at {at}, without updates for {lasting}: {why}"))
                }
                (Some(known), _) => (true, format!("at {}", known.generation)),
            };
            all_ready &= is_ready;
            let mark = if is_ready { "ok" } else { "failed" };
            text.push_str(&format!("[{mark}] {}: {detail}\n", clerk.job()));
        }
        text.push_str(if all_ready { "ok\n" } else { "not ready\n" });
        let status = if all_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, text).into_response()
    }

    fn metrics(&self) -> Response {
        let reading = |clerk: &Clerk| {
            (labels!("job" => clerk.job().to_string()), (clerk.assignment(), clerk.state()))
        };
        let jobs: Vec<_> = self.jobs.iter().map(reading).collect();
        let page = with_process_metrics(&metrics_page(&self.hub, &jobs));
        ([(CONTENT_TYPE, open_metrics::CONTENT_TYPE)], page).into_response()
    }
}

/// The newest assignment of a job, and the state of its clerk.
type JobReading = (Option<Arc<Assignment>>, State);

/// Returns all metrics as OpenMetrics text. They are named `mandoline_distributor_<noun>_<unit>`.
fn metrics_page(hub: &Hub, jobs: &[(LabelSet, JobReading)]) -> String {
    let recorder = OpenMetricsRecorder::default();
    record(&recorder, &STREAMS, &[(LabelSet::default(), hub)]);
    record(&recorder, &JOBS, jobs);
    recorder.text()
}

const STREAMS: [MetricRow<Hub>; 3] = [
    MetricRow::gauge(
        "mandoline_distributor_leaderless_seconds",
        "Time since a source last heard a leader, 0 while one does.",
        |hub| hub.leader_contact().lost_for().as_secs() as i64,
    ),
    MetricRow::gauge("mandoline_distributor_watchers", "Open streams of watchers.", |hub| {
        hub.watchers() as i64
    }),
    MetricRow::counter(
        "mandoline_distributor_watchers_opened",
        "Streams of watchers that the distributor has accepted.",
        Hub::watchers_opened,
    ),
];

const JOBS: [MetricRow<JobReading>; 3] = [
    MetricRow::gauge(
        "mandoline_distributor_job_generation",
        "Number of the latest generation.",
        |(known, _)| known.as_ref().map_or(0, |known| known.generation.number as i64),
    ),
    MetricRow::gauge(
        "mandoline_distributor_job_known",
        "1 once the distributor knows the assignment of the job.",
        |(known, _)| known.is_some() as i64,
    ),
    MetricRow::float_gauge(
        "mandoline_distributor_job_stale_seconds",
        "Time since a source last confirmed the assignment.",
        |(_, state)| match state {
            State::Live { .. } => 0.0,
            State::Stale { lasting, .. } | State::Empty { lasting, .. } => lasting.as_secs_f64(),
        },
    ),
];

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_core::model::generation::Generation;

    use super::*;

    #[test]
    fn the_page_has_every_metric() {
        let generation = Generation { incarnation: 1, number: 42 };
        let known = Assignment::new("kv".parse().unwrap(), generation);
        let state = State::Stale { lasting: Duration::from_millis(1_500), why: "down".to_owned() };
        let hub = Hub::new();
        let mut watchers: Vec<_> = (0..4).map(|_| hub.subscribe(&known.job, None)).collect();
        watchers.pop();
        let text = metrics_page(&hub, &[(labels!("job" => "kv"), (Some(Arc::new(known)), state))]);
        assert!(text == include_str!("metrics.txt"), "{text}");
    }

    #[test]
    fn a_distributor_needs_a_job() {
        let none = jobs(None).unwrap_err().to_string();
        assert!(none.contains("no job to serve") && none.contains("--job kv"), "{none}");
        let some = vec!["kv".parse().unwrap(), "a".parse().unwrap(), "kv".parse().unwrap()];
        assert_eq!(jobs(Some(some)).unwrap(), ["a", "kv"].map(|name| name.parse().unwrap()));
    }

    #[test]
    fn a_distributor_is_described_by_a_file() {
        let yaml = "jobs: [kv, carts]\nupstream: ['a:7400']\nlisten: 127.0.0.1:1\ncache_dir: c\n";
        let args: DistributorArgs = yaml_file::parse(yaml, "d.yaml").unwrap();
        assert_eq!(args.jobs.unwrap().len(), 2);
        let slip = yaml_file::parse::<DistributorArgs>("upstreem: []\n", "d.yaml").unwrap_err();
        assert!(slip.to_string().contains("did you mean \"upstream\""), "{slip}");
    }
}
