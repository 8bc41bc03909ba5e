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
use mandoline_core::spec::JobSpec;
use mandoline_core::user_error::UserError;
use mandoline_sim::access_log::AccessLogFormat;
use mandoline_sim::workload::Workload;
use mandoline_upstream::descriptors;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::dev::cluster::DevCluster;
use crate::dev::own_server::options::OwnServerArgs;
use crate::dev::report::RunReport;
use crate::drive::{Driver, DriverLoad, Rate, ReplayPace, RunLimits, Speed};

/// Runs your own server, or a sample cache, as a sharded service on this machine
///
/// Your own server runs three times behind gates, in an exclusive job. It listens at the address in
/// its variables HOST and PORT, or at {port} in its command:
///   mandoline dev --key path:0 -- npm start
///   mandoline dev --key header:x-user --hook /_keys --shuffle -- uvicorn main:app --port {port}
///   mandoline dev --session-cookie server -- php -S 127.0.0.1:{port}    # browser sessions
///   mandoline dev --service service.yaml
///
/// A Rust program that links the library runs without gates:
///   mandoline dev --linked --shuffle -- cargo run
///
/// The sample cache runs in one process with the assigners and the proxy:
///   mandoline dev                                        # then try the commands that it prints
///   mandoline dev --load zipf:0.99 --rate 2000           # a skewed load, and how evenly it is spread
///   mandoline dev --replay access.log --key path --speed 60 --for 2m --json
///   mandoline dev --data-dir ./dev                       # keeps its data, so a restart continues
///
/// With load, it prints a line every second: requests per second, the share that reached the right
/// task at the first try, the busiest task's load over the mean, slices, moves, the share of load
/// and keys moved so far, and the generation.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
#[command(group = ArgGroup::new("has_keys").args(["replay", "command", "service"]).multiple(true))]
pub struct DevArgs {
    /// Where a request has its key, such as path:0, query:NAME, header:NAME or cookie:NAME
    ///
    /// With --replay it is a part of an access log's line: one of these, or path, target, host (the
    /// client), site, user, referer or agent.
    #[arg(long, value_name = "PART", requires = "has_keys")]
    key: Option<String>,
    /// Number of tasks; 3 for your own server
    #[arg(default_value_ifs = [("command", IsPresent, "3"), ("service", IsPresent, "3")])]
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=200))]
    tasks: u16,
    /// Number of assigner nodes; 3 tolerate the loss of one, 5 the loss of two; 1 for your own
    /// server
    #[arg(default_value_ifs = [("command", IsPresent, "1"), ("service", IsPresent, "1")])]
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    assigners: u16,
    /// Directory for the assigners' logs; a restart with the same directory continues [default: a
    /// temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    load: LoadArgs,
    /// Stop after this time; a recording is repeated until then
    #[arg(long = "for", value_name = "DURATION")]
    length: Option<HumanDuration>,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
    /// The first node's port for callers; its peer port is the next one, and each further node adds
    /// ten; 0 picks free ports
    #[arg(long, default_value_t = 7400, value_name = "PORT")]
    port_base: u16,
    /// Address of the proxy [default: 127.0.0.1:8080, or a free port with --port-base 0]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    job: JobArgs,
    /// Add a task after this time
    #[arg(long, value_name = "DURATION")]
    add_task_at: Option<HumanDuration>,
    /// Drain and stop a task after this time
    #[arg(long, value_name = "DURATION")]
    drain_task_at: Option<HumanDuration>,
    #[command(flatten)]
    own_server: OwnServerArgs,
}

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
    /// Requests per second [default: 1000]. A miss in the cache costs one more, which fills it
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<Rate>,
    /// Replay by the recorded times, this many times faster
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
    /// Job spec, in the format of `job apply`; fields that the file omits get the defaults of a
    /// job, not those of dev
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
