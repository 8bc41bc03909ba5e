//! `mandoline proxy`: runs the proxy, and checks and explains its configuration.

mod transport;
mod remote_texts;
mod named_texts;
pub(crate) mod sections;
mod document_folder;
mod settings;
mod built_config;
mod document_updates;
mod watched_files;
mod documents_in_force;
mod check_command;
mod explain_command;
mod test_command;
pub(crate) mod shield_command;
mod restart_not_reload;
mod config_reload;
mod socket_source;
mod unknown_jobs;
mod config_schema;

use std::net::{SocketAddr, TcpListener};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use mandoline::Hub;
use mandoline::gateways::{Gateway, Region};
use mandoline::http::key::KeyFrom;
use mandoline_core::name::JobName;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_input::text::Text;
use mandoline_input::units::{ByteSize, HumanDuration};
use mandoline_input::yaml_file::log_warning;
use mandoline_proxy::active_config::ActiveConfig;
use mandoline_proxy::config::id::ProxyId;
use mandoline_proxy::descriptors;
use mandoline_proxy::listeners::handover::{self, HandoverOffer};
use mandoline_proxy::listeners::sockets::SocketsError;
use mandoline_proxy::proxy::{Proxy, ProxyStartError};
use mandoline_proxy::services::ProxyServices;
use mandoline_server::access_config::AccessConfig;
use mandoline_server::port::FollowerPort;
use mandoline_terminal::access_args::AccessArgs;
use mandoline_terminal::{ports, shutdown_signal};
use serde::Deserialize;
use tonic::service::Routes;
use tracing::info;

use crate::proxy::config_reload::ConfigReload;
use crate::proxy::config_schema::SCHEMA;
use crate::proxy::documents_in_force::{DocumentsInForce, NextConfig};
use crate::proxy::sections::FileSections;
use crate::proxy::settings::{ProxyFile, ProxySettings};
use crate::proxy::socket_source::SocketSource;
use crate::proxy::unknown_jobs::report_unknown_jobs;
use crate::proxy::watched_files::WatchedFiles;

/// Sends each request to the task that owns its key
///
/// Examples:
///   mandoline proxy --job kv --key path:1
///   mandoline proxy --job carts --key header:x-user --listen 0.0.0.0:8080 --assigners a:7400,b:7400,c:7400
///
/// Every option can also be set in the environment or in a YAML file (--config). In the file, its name has `_` for `-`:
///
///   listen: 127.0.0.1:8080
///   job: kv
///   key: path:1
///   assigners: ['10.0.0.1:7400', '10.0.0.2:7400']
///   cache: /var/lib/mandoline/kv.assignment
///   region: eu
///   gateways: ['us=gw1.us.example:8080', 'us=gw2.us.example:8080']
///
/// Instead of job and key, a file can have routes to several jobs (see docs/proxy.md and `mandoline proxy schema`):
///
///   routes:
///     - {host: shop.example.com, path: /carts/*, job: carts, key: header:x-user}
///     - {job: kv, key: path:1}
///
/// The proxy applies a changed file within seconds, without a restart. SIGHUP reloads the file too.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
pub(crate) struct ProxyCommand {
    #[command(subcommand)]
    verb: Option<ProxySubcommand>,
    #[command(flatten)]
    args: Box<ProxyArgs>,
}

/// The commands below `proxy`.
#[derive(Debug, Subcommand)]
enum ProxySubcommand {
    Check(check_command::CheckArgs),
    Explain(Box<explain_command::ExplainArgs>),
    Test(test_command::TestArgs),
    /// Prints the JSON Schema of the configuration file, for editors
    Schema,
}

/// The options of a proxy, from flags, environment and file.
///
/// In the file, the sections stand beside the options that have flags.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ProxyArgs {
    /// A YAML file with these options; flags and environment variables override it
    #[arg(long, env = "MANDOLINE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Address for requests [default: 127.0.0.1:8080]
    #[arg(long, env = "MANDOLINE_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Address for operators: status page (/), /metrics, /livez, /readyz, /explain and /reload. Anyone who can reach it
    /// can reload the configuration [default: 127.0.0.1:7480]
    #[arg(long, env = "MANDOLINE_ADMIN", value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    /// Name of this proxy in the header Via; proxies that forward to each other need different names [default: random]
    #[arg(long, env = "MANDOLINE_PROXY_ID", value_name = "NAME")]
    id: Option<Text<ProxyId>>,
    /// The job to send requests to [default: kv]
    #[arg(long, env = "MANDOLINE_JOB")]
    job: Option<Text<JobName>>,
    /// Source of a request's key: path:N (from 0) or path(/shops/{key}/*), query:NAME, header:NAME, metadata:NAME,
    /// cookie:NAME, host, client, method, jwt(CLAIM), json(/FIELD), llm-session or 'text'; lower(..), hash(..),
    /// prefix(.., 2KiB), first(.., ..), any(.., ..) and join(.., ..) of these; GROUP/KEY keeps a group together, such as
    /// header:tenant/header:user [default: path:1]
    #[arg(long, env = "MANDOLINE_KEY", value_name = "WHERE")]
    key: Option<Text<KeyFrom>>,
    /// Addresses of the assigners [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_ASSIGNERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    assigners: Option<Vec<Text<Address>>>,
    /// Other proxies and tasks to ask for the assignment while no assigner answers: their --watch-listen addresses
    #[arg(long, env = "MANDOLINE_WATCH_PEERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    watch_peers: Option<Vec<Text<Address>>>,
    /// Address for other processes that watch the assignment [default: none]
    #[arg(long, env = "MANDOLINE_WATCH_LISTEN", value_name = "IP:PORT")]
    watch_listen: Option<SocketAddr>,
    /// Region of this proxy, as in the tasks' label region; required with --gateway [default: none]
    #[arg(long, env = "MANDOLINE_REGION")]
    region: Option<Text<Region>>,
    /// A gateway of another region, such as one of its proxies. It gets the requests for keys of that region. Repeat
    /// the option for more gateways. If a region has no gateway, requests go straight to its tasks
    #[arg(
        long = "gateway",
        env = "MANDOLINE_GATEWAYS",
        value_name = "REGION=HOST:PORT",
        value_delimiter = ','
    )]
    #[serde(rename = "gateways")]
    gateways: Option<Vec<Text<Gateway>>>,
    /// Zone of this proxy, as in the tasks' label zone: replicas in this zone come first, unless they are overloaded
    /// [default: none]
    #[arg(long, env = "MANDOLINE_ZONE")]
    zone: Option<String>,
    /// Maximum age of the assignment: requests get a 503 if no source has sent updates for this long [default: no
    /// limit]
    #[arg(long, env = "MANDOLINE_MAX_STALENESS", value_name = "DURATION")]
    max_staleness: Option<HumanDuration>,
    /// Whether all turns of an LLM session pass this proxy, which may then place sessions away from their owners
    /// [default: a guess, by the servers' metrics]
    #[arg(long, env = "MANDOLINE_LLM_ALONE", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    llm_alone: Option<bool>,
    /// File for the last assignment, to start from if no assigner answers [default: none]
    #[arg(long, env = "MANDOLINE_CACHE", value_name = "FILE")]
    cache: Option<PathBuf>,
    /// Socket file for upgrades without downtime: a new process with the same file takes over the listening sockets,
    /// and the old one finishes its requests [default: none]
    #[arg(long, env = "MANDOLINE_HANDOVER", value_name = "FILE")]
    handover: Option<PathBuf>,
    /// Number of cores to use [default: all]
    #[arg(long, env = "MANDOLINE_WORKERS")]
    workers: Option<NonZeroUsize>,
    /// How long a request may wait while the slice of its key moves to another task [default: 30s]
    #[arg(long, env = "MANDOLINE_HOLD_WAIT", value_name = "DURATION")]
    hold_wait: Option<HumanDuration>,
    /// How many requests may wait at a time; further ones get a 503 [default: 10000]
    #[arg(long, env = "MANDOLINE_HOLD_REQUESTS", value_name = "NUMBER")]
    hold_requests: Option<usize>,
    /// Memory for the heads and bodies of waiting requests [default: 64MiB]
    #[arg(long, env = "MANDOLINE_HOLD_BYTES", value_name = "SIZE")]
    hold_bytes: Option<ByteSize>,
    #[command(flatten)]
    access: AccessArgs,
    #[arg(skip)]
    #[serde(rename = "..")]
    sections: FileSections,
}

/// Runs `proxy` or one of its subcommands.
pub(crate) async fn run(command: ProxyCommand) -> Result<ExitCode, UserError> {
    match command.verb {
        None => Box::pin(serve(*command.args)).await,
        Some(ProxySubcommand::Check(args)) => check_command::run(&args),
        Some(ProxySubcommand::Explain(args)) => explain_command::run(*args).await,
        Some(ProxySubcommand::Test(args)) => test_command::run(&args),
        Some(ProxySubcommand::Schema) => {
            print!("{SCHEMA}");
            Ok(ExitCode::SUCCESS)
        }
    }
}

async fn serve(mut args: ProxyArgs) -> Result<ExitCode, UserError> {
    // This must come first, because it removes variables from the environment.
    let held = handover::from_service_manager().map_err(|error| {
        UserError::new("cannot use the sockets of the service manager").because(error)
    })?;
    let files = descriptors::raise();
    let clients = descriptors::for_clients();
    info!(files, clients, "Limits on open files and client connections");
    // The stamps are older than the texts, so a change during the start causes a reload.
    let mut watched = WatchedFiles::new(args.config.as_deref());
    let file = ProxyFile::read(args.clone())?;
    let settings = ProxySettings::new(&file, &Arc::default())?;
    // A random name stays the same after a reload.
    args.id.get_or_insert_with(|| Text(settings.id()));
    let access = settings.args.access.load()?;
    let stop = shutdown_signal::on_signal()?;
    let hub = Hub::new();
    let watch = bind_watch_port(&settings, &access)?;
    let passes_on = watch.is_some().then(|| hub.clone());
    let peers_at = watch.as_ref().and_then(|watch| watch.local_addr().ok());
    let mut kept =
        ProxyServices::new(access.clone(), passes_on, settings.id()).with_peers(peers_at, &stop);
    let lender = Routes::new(kept.limit_lender());
    let mut documents = DocumentsInForce::start(&settings, &mut kept).await?;
    let NextConfig { settings, built, documents: chosen } =
        documents.build(&file, FIRST_TEXTS_WITHIN, &mut watched).await?;
    settings.warnings().iter().for_each(log_warning);
    check_command::misspelt_stages(&built.config).iter().for_each(log_warning);
    let (started, services) = kept.start(&built.plan)?;
    kept.adopt(started);
    let config = ActiveConfig { config: built.config, services };
    documents.adopt(chosen, &mut kept).await;
    file.remote.adopt();
    kept.wait_for_flags().await;
    let mut standby = SocketSource::new(held, &settings, &kept).await?;
    let sockets = standby.sockets(&config)?;
    let offer = sockets.share().map_err(|error| {
        UserError::new("cannot share the sockets with the next process").because(error)
    })?;
    let proxy = Proxy::start_on(sockets, config, &stop).map_err(not_started)?;
    // The admin address answers already.
    let requests = proxy.reloader().reload_requests();
    kept.report_pauses(proxy.pauses());
    let offer = standby.finish_takeover(offer, proxy.handed_over(), &stop)?;
    let places: Vec<String> = proxy.addresses().iter().map(ToString::to_string).collect();
    eprintln!("proxy: requests for {} at {}", settings.jobs(), places.join(", "));
    // This task ends by itself after a second.
    drop(tokio::spawn(report_unknown_jobs(kept.clerks())));
    let port =
        FollowerPort { hub, assigners: settings.assigners(), calls: lender, ..Default::default() };
    let reload = ConfigReload {
        args,
        pending: None,
        started: settings,
        file,
        watched,
        documents,
        services: kept,
        reloader: proxy.reloader(),
        requests,
    };
    let reloading = tokio::spawn(reload.run(stop.clone()));
    match watch {
        Some(listener) => port
            .serve(listener, &access, stop.clone())
            .await
            .map_err(|error| UserError::new("the server for watchers failed").caused_by(&error))?,
        None => stop.cancelled().await,
    }
    // If a new process took over, it also serves the admin address.
    let is_taken = offer.as_ref().is_some_and(HandoverOffer::is_taken);
    drop(offer);
    if is_taken {
        proxy.stop_after_handover().await;
    } else {
        proxy.stop().await;
    }
    // Requests need the services until the last one has ended.
    if let Ok(kept) = reloading.await {
        kept.stop().await;
    }
    eprintln!("proxy: stopped");
    Ok(ExitCode::SUCCESS)
}

/// The time to fetch the texts that the configuration names by URL, before the proxy starts without them.
const FIRST_TEXTS_WITHIN: Duration = Duration::from_secs(10);

/// Binds the port for processes that watch the assignment, if the settings have one.
fn bind_watch_port(
    settings: &ProxySettings,
    access: &AccessConfig,
) -> Result<Option<TcpListener>, UserError> {
    let Some(address) = settings.args.watch_listen else { return Ok(None) };
    access
        .check(address)
        .map_err(|error| UserError::new("the watch address is open to strangers").because(error))?;
    ports::bind(address, "watchers", "--watch-listen").map(Some)
}

fn not_started(error: ProxyStartError) -> UserError {
    match error {
        ProxyStartError::Sockets(error) => no_sockets(error),
        error => UserError::new("the proxy did not start").caused_by(&error),
    }
}

fn no_sockets(error: SocketsError) -> UserError {
    match error {
        SocketsError::Bind(address, source) => {
            ports::explain_taken(address, "the proxy", "--listen", &source)
        }
        SocketsError::BindAdmin(address, source) => {
            ports::explain_taken(address, "the proxy's operators", "--admin", &source)
        }
        error => UserError::new("the proxy has no sockets to listen on").caused_by(&error),
    }
}
