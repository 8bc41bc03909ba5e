//! `mandoline dev`: a whole cluster in one process on loopback: assigner nodes, a job, tasks of the
//! sample service, a proxy, and optionally load. All parts talk over sockets, as they do on many
//! machines. With a command, the tasks are the user's own servers instead (`own_server`).

mod nodes;
mod newest_assignment;
mod first_attempts;
mod data_dir;
mod control_plane;
mod tasks;
mod proxy;
mod cluster;
mod report;
mod own_server;

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::ArgPredicate::IsPresent;
use clap::{ArgGroup, Args};
use mandoline_cli_support::command_future::CommandFuture;
use mandoline_cli_support::{job_file, shutdown_signal};
use mandoline_config_values::units::HumanDuration;
use mandoline_config_values::yaml_file;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::access_log::AccessLogFormat;
use mandoline_sim::workload::Workload;
use mandoline_upstream::descriptors;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::dev::cluster::DevCluster;
use crate::dev::own_server::options::{OWN_SERVER_HEADING, OwnServerArgs};
use crate::dev::report::RunReport;
use crate::drive::{Driver, DriverLoad, Rate, ReplayPace, RunLimits, Speed};

/// Runs your own server, or a sample cache, as a sharded service on this machine
///
/// Give the command that starts your server, and say where a request has its key. `dev` starts
/// three copies, each behind a gate: a sidecar that forwards only the requests for the keys of its
/// copy. The job is exclusive, so each key has one owner at a time. Your server has to listen at
/// the address in the environment variables HOST and PORT, or at {port} in its command:
///   mandoline dev --key path:0 -- npm start
///   mandoline dev --key header:x-user --hook /_keys --shuffle -- uvicorn main:app --port {port}
///   mandoline dev --session-cookie server -- php -S 127.0.0.1:{port}    # browser sessions
///   mandoline dev --service service.yaml
///
/// A Rust service that links the library runs without gates:
///   mandoline dev --linked --shuffle -- cargo run
///
/// Without a command, `dev` runs a sample cache in one process with the assigners and the proxy:
///   mandoline dev                                        # then try the commands that it prints
///   mandoline dev --load zipf:0.99 --rate 2000           # a skewed load, and how evenly it is spread
///   mandoline dev --replay access.log --key path --speed 60 --for 2m --json
///   mandoline dev --data-dir ./dev                       # keeps its data, so a restart continues
///
/// Under load, `dev` prints a line every second. The line shows the requests per second, the share
/// of them that reached the right task at the first try, and the busiest task's load divided by the
/// mean. Then come the numbers of slices and moves, the shares of load and keys that have moved so
/// far, and the generation (the version of the assignment).
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
#[command(group = ArgGroup::new("has_keys").args(["replay", "command", "service"]).multiple(true))]
pub struct DevArgs {
    /// Where a request has its key, such as path:0, query:NAME, header:NAME or cookie:NAME
    ///
    /// With --replay, this option names a part of each line of the access log. That is one of the
    /// above, or path, target, host (the client), site, user, referer or agent.
    #[arg(long, value_name = "PART", requires = "has_keys")]
    #[arg(help_heading = OWN_SERVER_HEADING)]
    key: Option<String>,
    #[command(flatten)]
    own_server: OwnServerArgs,
    /// The number of tasks; with your own server, the default is 3
    #[arg(default_value_ifs = [("command", IsPresent, "3"), ("service", IsPresent, "3")])]
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=200))]
    #[arg(help_heading = CLUSTER_HEADING)]
    tasks: u16,
    /// The number of assigner nodes; with your own server, the default is 1. Three nodes tolerate
    /// the loss of one, and five the loss of two
    #[arg(default_value_ifs = [("command", IsPresent, "1"), ("service", IsPresent, "1")])]
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    #[arg(help_heading = CLUSTER_HEADING)]
    assigners: u16,
    /// The directory for the assigners' data. A restart with the same directory continues where it
    /// stopped [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    #[arg(help_heading = CLUSTER_HEADING)]
    data_dir: Option<PathBuf>,
    /// Address of the proxy [default: 127.0.0.1:8080, or a free port with --port-base 0]
    #[arg(long, value_name = "IP:PORT")]
    #[arg(help_heading = CLUSTER_HEADING)]
    listen: Option<SocketAddr>,
    /// The first assigner's port for callers. Its port for peers is the next one, and each further
    /// assigner adds ten. 0 picks free ports
    #[arg(long, default_value_t = 7400, value_name = "PORT")]
    #[arg(help_heading = CLUSTER_HEADING)]
    port_base: u16,
    /// Stop after this time. A recording of --replay is repeated until then
    #[arg(long = "for", value_name = "DURATION")]
    #[arg(help_heading = CLUSTER_HEADING)]
    length: Option<HumanDuration>,
    #[command(flatten, next_help_heading = CLUSTER_HEADING)]
    job: JobArgs,
    #[command(flatten, next_help_heading = SAMPLE_HEADING)]
    load: LoadArgs,
    /// Add a task after this time
    #[arg(long, value_name = "DURATION")]
    #[arg(help_heading = SAMPLE_HEADING)]
    add_task_at: Option<HumanDuration>,
    /// Drain and stop a task after this time
    #[arg(long, value_name = "DURATION")]
    #[arg(help_heading = SAMPLE_HEADING)]
    drain_task_at: Option<HumanDuration>,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    #[arg(help_heading = SAMPLE_HEADING)]
    json: bool,
}

const CLUSTER_HEADING: &str = "The cluster and the job";
const SAMPLE_HEADING: &str = "The sample cache and its load";

impl DevArgs {
    /// Returns false for a linked program without a key, because a proxy could not route for it.
    const fn has_proxy(&self) -> bool {
        let OwnServerArgs { service, session_cookie, .. } = &self.own_server;
        let has_key = self.key.is_some() || session_cookie.is_some() || service.is_some();
        has_key || !self.own_server.is_given()
    }
}

/// The load. Without any of these options, there is none.
#[derive(Debug, Args)]
struct LoadArgs {
    /// Generate load, with keys drawn by Zipf's law, such as zipf:0.99 or zipf:1.2,keys=1000
    #[arg(long, value_name = "LAW", conflicts_with = "replay")]
    load: Option<Workload>,
    /// Replay recorded load: a trace (`seconds key [weight [bytes]]`) or an access log, plain, gzip
    /// or zstd; - reads standard input
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// Format of the access log: common, json, w3c, cloudfront, alb, haproxy, envoy, or the proxy's
    /// access_log.format [default: detected from the first lines]
    #[arg(long, value_name = "FORMAT", requires = "replay")]
    format: Option<AccessLogFormat>,
    /// Requests per second. Each cache miss causes one more request, which fills the cache
    /// [default: 1000]
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<Rate>,
    /// Replay the requests at their recorded times, sped up by this factor
    #[arg(long, value_name = "TIMES", requires = "replay", conflicts_with = "rate")]
    speed: Option<Speed>,
    /// Seed of the generated load: the same seed draws the same keys
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl LoadArgs {
    /// Returns the load, if one was asked for.
    fn driver_load(&self, key: Option<&str>) -> Result<Option<DriverLoad>, UserError> {
        if let Some(path) = &self.replay {
            let pace = match (self.rate, self.speed) {
                (Some(rate), _) => ReplayPace::Rate(rate),
                (None, Some(speed)) => ReplayPace::Speed(speed),
                (None, None) => ReplayPace::Rate(usual_rate()),
            };
            let path = path.clone();
            let key = key.map(parse_key).transpose()?;
            let format = self.format.clone();
            return Ok(Some(DriverLoad::Recorded { path, key, format, pace }));
        }
        let rate = self.rate.unwrap_or_else(usual_rate);
        Ok(self.load.map(|workload| DriverLoad::Generated { workload, seed: self.seed, rate }))
    }
}

/// The job.
#[derive(Debug, Args)]
struct JobArgs {
    /// A file with the job spec, as for `job apply`. Fields that the file omits get the usual
    /// defaults of a job, not those of `dev`
    #[arg(long, value_name = "FILE")]
    spec: Option<PathBuf>,
    /// How often tasks report their load [default: 500ms, or as in the spec]
    #[arg(long, value_name = "DURATION")]
    report_every: Option<HumanDuration>,
    /// How often to balance the load [default: 1s, or as in the spec]
    #[arg(long, value_name = "DURATION")]
    balance_every: Option<HumanDuration>,
}

impl JobArgs {
    /// Builds the job's spec from the file, or from `default`, and from the flags.
    fn spec(&self, default: JobSpec) -> Result<JobSpec, UserError> {
        let mut spec = match &self.spec {
            Some(path) => {
                job_file::parse(&yaml_file::read_text(path)?, &path.display().to_string())?
            }
            None => default,
        };
        if let Some(HumanDuration(length)) = self.report_every {
            spec.report_every = length;
        }
        if let Some(HumanDuration(length)) = self.balance_every {
            spec.balance_every = length;
        }
        spec.check().map_err(UserError::new)?;
        Ok(spec)
    }
}

/// Shortens the rounds, since a person is watching.
fn with_short_rounds(spec: JobSpec) -> JobSpec {
    JobSpec { report_every: SECOND / 2, balance_every: SECOND, ..spec }
}

/// Reads `--key`. Requests and the lines of a log have different parts.
fn parse_key<T: FromStr<Err: Display>>(text: &str) -> Result<T, UserError> {
    let invalid = UserError::new(format!("invalid value {text:?} for --key"));
    text.parse().map_err(|error| invalid.because(error))
}

/// Returns this program as the user has called it.
fn program_name() -> String {
    std::env::args().next().unwrap_or_else(|| "mandoline".to_owned())
}

fn usual_rate() -> Rate {
    "1000".parse().expect("a thousand is a rate")
}

/// Runs the cluster until a signal or the end of `--for`.
pub fn run(args: DevArgs) -> CommandFuture {
    // macOS starts a process with 256 open files, and this one holds both ends of most connections.
    if cfg!(target_os = "macos") {
        descriptors::raise();
    }
    if args.own_server.is_given() {
        return Box::pin(own_server::run(args));
    }
    Box::pin(run_cluster(args))
}

async fn run_cluster(args: DevArgs) -> Result<ExitCode, UserError> {
    let load = args.load.driver_load(args.key.as_deref())?;
    let stop = shutdown_signal::on_signal()?;
    let print_line =
        |text: String| if args.json { eprintln!("{text}") } else { println!("{text}") };
    let began = Instant::now();
    let mut cluster = tokio::select! {
        cluster = DevCluster::start(&args) => cluster?,
        () = stop.cancelled() => return Ok(ExitCode::SUCCESS),
    };
    print_line(cluster.describe(began.elapsed()));

    let driver = match load {
        Some(load) => {
            let length = args.length.map(|HumanDuration(length)| length);
            let limits = RunLimits { length, ..RunLimits::default() };
            let started = Driver::start(cluster.proxy_address(), load, limits, &stop).await;
            match started {
                Ok(driver) => Some(driver),
                Err(error) => {
                    cluster.stop().await;
                    return Err(UserError::new("cannot read the load").caused_by(&error));
                }
            }
        }
        None => None,
    };

    let mut report = RunReport::new(&cluster);
    let run_result = watch(&args, &mut cluster, driver, &mut report, &stop, &print_line).await;
    if stop.is_cancelled() {
        print_line("stopping".to_owned());
    }

    let summary = report.finish(&cluster);
    let stop_began_at = Instant::now();
    cluster.stop().await;
    print_line(format!("stopped in {:.1} s", stop_began_at.elapsed().as_secs_f64()));
    run_result?;
    if args.json {
        println!("{summary}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs until the end of the load. Prints a line every second, and adds or drains a task at its
/// time.
async fn watch(
    args: &DevArgs,
    cluster: &mut DevCluster,
    mut driver: Option<Driver>,
    report: &mut RunReport,
    stop: &CancellationToken,
    print_line: &impl Fn(String),
) -> Result<(), UserError> {
    let start = Instant::now();
    let at = |span: Option<HumanDuration>| {
        span.map_or(start + FOREVER, |HumanDuration(after)| start + after)
    };
    let mut add_at = at(args.add_task_at);
    let mut drain_at = at(args.drain_task_at);
    let end = at(args.length);
    let mut seconds = tokio::time::interval_at(start + SECOND, SECOND);
    let has_load = driver.is_some();
    let error = loop {
        let ended = ended(driver.as_mut(), end);
        let next = tokio::select! {
            error = ended => break error,
            () = stop.cancelled(), if !has_load => break None,
            _ = seconds.tick() => DevEvent::Second,
            () = tokio::time::sleep_until(add_at) => DevEvent::Add,
            () = tokio::time::sleep_until(drain_at) => DevEvent::Drain,
        };
        match (next, &driver) {
            (DevEvent::Second, Some(driver)) => print_line(report.add_second(cluster, driver)),
            (DevEvent::Second, None) => {}
            (DevEvent::Add, _) => {
                add_at = start + FOREVER;
                print_line(cluster.add_task()?);
            }
            (DevEvent::Drain, _) => {
                drain_at = start + FOREVER;
                print_line(cluster.drain_task());
            }
        }
    };
    if let Some(driver) = &driver {
        report.end(driver);
        print_line(driver.totals().to_string());
    }
    error.map_or(Ok(()), Err)
}

/// The next thing that happens in a run.
enum DevEvent {
    Second,
    Add,
    Drain,
}

/// Waits for the end of the load; without load, until `end`. Returns an error if the load could not
/// be read.
async fn ended(driver: Option<&mut Driver>, end: Instant) -> Option<UserError> {
    let Some(driver) = driver else {
        tokio::time::sleep_until(end).await;
        return None;
    };
    let (_, error) = driver.finished().await;
    error.map(|error| UserError::new("cannot read the rest of the load").caused_by(error))
}

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any run, and short enough to be added to any `Instant`.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3_600);
