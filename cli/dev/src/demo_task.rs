//! `mandoline demo task`: one task of the sample service as a process. `dev` runs several in one
//! process.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use mandoline::Utilisation;
use mandoline::slicelet::{Claim, CostError, Guard, NotOwner, Shutdown, Slicelet};
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::command_future::CommandFuture;
use mandoline_cli_support::server_defaults::{
    GRACE, LINGER, Label, default_assigners, default_job,
};
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::overlay;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_config_values::yaml_file;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_control_port::access_config::{
    client_authority, client_check, connector, server_tls,
};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::cluster_tls::ClusterTls;
use mandoline_distributor::connect::Connector;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Certificate, ServerTlsConfig};

use crate::demo::server::{DemoServer, KeyOwnership};
use crate::demo::state_transfer::StoreTransfer;
use crate::demo::store::Store;

/// Runs a task of the sample service: an in-memory cache with GET, PUT and DELETE of /kv/KEY
///
/// Examples:
///   mandoline demo task --name kv-0 --listen 127.0.0.1:9000
///   curl -i -X PUT -d hello 127.0.0.1:9000/kv/greeting
///
/// The task responds with 421 to requests for the keys of other tasks, so send requests through
/// `mandoline proxy`. On SIGTERM, the task drains: it serves until its slices have moved away, and
/// then exits.
#[derive(Debug, Default, Args, Deserialize)]
#[command(verbatim_doc_comment)]
#[serde(deny_unknown_fields, default)]
pub struct TaskArgs {
    /// YAML file with these options; flags and environment variables override it
    #[arg(long, env = "MANDOLINE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// The task's name, which should stay the same across restarts
    #[arg(long, env = "MANDOLINE_NAME")]
    name: Option<Text<TaskName>>,
    /// Address to serve at [default: 127.0.0.1:9000]
    #[arg(long, env = "MANDOLINE_LISTEN", value_name = "IP:PORT")]
    listen: Option<Text<SocketAddr>>,
    /// Address that others use to reach this task [default: the address of --listen]
    #[arg(long, env = "MANDOLINE_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<Text<Address>>,
    /// The address at which other tasks fetch the values of slices that they take over, and at
    /// which other processes can watch the assignment. If other machines can reach it, it needs TLS
    /// and a token, or --insecure [default: a free port beside --listen]
    #[arg(long, env = "MANDOLINE_WATCH_LISTEN", value_name = "IP:PORT")]
    watch_listen: Option<Text<SocketAddr>>,
    /// A file in which to save the last assignment, so that the task can restart while no assigner
    /// responds. It does not help an exclusive job [default: a file in ~/.cache/mandoline]
    #[arg(long, env = "MANDOLINE_CACHE", value_name = "FILE")]
    cache: Option<PathBuf>,
    /// Job of this task [default: kv]
    #[arg(long, env = "MANDOLINE_JOB")]
    job: Option<Text<JobName>>,
    /// Addresses of assigners [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_ASSIGNERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    assigners: Option<Vec<Text<Address>>>,
    /// Capacity, as a multiple of an ordinary task's [default: 1]
    #[arg(long, env = "MANDOLINE_CAPACITY", value_name = "TIMES")]
    capacity: Option<f64>,
    /// Labels for placement, such as zone=a,region=eu [default: none]
    #[arg(
        long = "label",
        env = "MANDOLINE_LABELS",
        value_name = "KEY=VALUE,..",
        value_delimiter = ','
    )]
    labels: Option<Vec<Text<Label>>>,
    /// The version of this task. During a rollout, slices move to the tasks with the newest one
    /// [default: none]
    #[arg(long, env = "MANDOLINE_REVISION")]
    revision: Option<String>,
    /// Memory for values [default: 256MiB]
    #[arg(long, env = "MANDOLINE_MEMORY", value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// How long to wait for slices to move away before stopping [default: 25s]
    #[arg(long, env = "MANDOLINE_GRACE", value_name = "DURATION")]
    grace: Option<HumanDuration>,
    /// Crash on a request for this key, to demonstrate quarantine [default: never]
    #[arg(long, hide = true, value_name = "KEY")]
    crash_on: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

/// The configuration of a task.
#[derive(Debug)]
pub struct DemoTaskConfig {
    pub(crate) name: TaskName,
    pub(crate) job: JobName,
    pub(crate) listener: TcpListener,
    /// The address for others, if it differs from the listener's.
    pub(crate) advertise: Option<Address>,
    pub(crate) watch: Option<SocketAddr>,
    pub(crate) assigners: Vec<Address>,
    pub(crate) capacity: f64,
    pub(crate) labels: Vec<Label>,
    pub(crate) revision: String,
    pub(crate) memory: ByteSize,
    pub(crate) grace: HumanDuration,
    pub(crate) crash_on: Option<String>,
    pub(crate) cache: Option<PathBuf>,
    pub(crate) connector: Connector,
    pub(crate) peering: TransferAccess,
}

/// How other tasks reach this one to fetch the values of moved slices.
#[derive(Debug, Default)]
pub(crate) struct TransferAccess {
    tls: Option<ServerTlsConfig>,
    client_authority: Option<Certificate>,
    /// This task's certificate with its files, to check those of clients.
    own: Option<ClusterTls>,
    /// Allows plain text without a token on any address.
    insecure: bool,
    /// The missing protection for an address that others can reach.
    missing: Option<&'static str>,
}

impl TransferAccess {
    fn new(access: &AccessConfig) -> Self {
        // A process that only calls others has an authority, but no certificate.
        let own = access.tls.as_ref().filter(|tls| !tls.certificate.is_empty());
        let missing = match (own, &access.token) {
            (None, _) => Some("a certificate (--tls-cert, --tls-key, --tls-ca)"),
            (_, None) => Some("a token (--token-file)"),
            _ => None,
        };
        let client_authority = own.and_then(client_authority);
        let tls = own.map(server_tls);
        let own = own.cloned();
        Self { tls, client_authority, own, insecure: access.insecure, missing }
    }

    /// Checks that only authorized callers can fetch values at this address.
    fn check(&self, address: IpAddr) -> Result<(), &'static str> {
        match self.missing {
            Some(missing) if !self.insecure && !address.is_loopback() => Err(missing),
            _ => Ok(()),
        }
    }
}

impl DemoTaskConfig {
    /// Returns the configuration of an ordinary task on loopback.
    pub fn new(
        name: TaskName,
        job: JobName,
        listener: TcpListener,
        assigners: Vec<Address>,
    ) -> Self {
        Self {
            name,
            job,
            listener,
            advertise: None,
            watch: None,
            assigners,
            capacity: 1.0,
            labels: Vec::new(),
            revision: String::new(),
            memory: MEMORY,
            grace: GRACE,
            crash_on: None,
            cache: None,
            connector: Connector::default(),
            peering: TransferAccess { missing: Some("TLS"), ..TransferAccess::default() },
        }
    }

    /// Makes the task reach the assigners through this connector.
    pub fn with_connector(self, connector: Connector) -> Self {
        Self { connector, ..self }
    }
}

/// Crashes on a request for one key, like a bug would.
struct CrashOnKey {
    slicelet: Arc<Slicelet>,
    crash_on: Option<SliceKey>,
}

impl CrashOnKey {
    /// Called for each request with a key of this task.
    fn crash_if_asked(&self, key: &[u8]) {
        if self.crash_on == Some(SliceKey::of(key)) {
            eprintln!("crashing: got a request for the key of --crash-on");
            std::process::abort();
        }
    }
}

impl KeyOwnership for CrashOnKey {
    type Guard = Guard;

    fn acquire(&self, key: &[u8], cost: f64) -> Result<Guard, NotOwner> {
        let guard = KeyOwnership::acquire(self.slicelet.as_ref(), key, cost)?;
        self.crash_if_asked(key);
        Ok(guard)
    }

    fn still_owned(guard: &Guard) -> bool {
        guard.still_owned()
    }

    fn claim_spilled(&self, key: &[u8], cost: f64) -> Result<Claim, CostError> {
        let claim = KeyOwnership::claim_spilled(self.slicelet.as_ref(), key, cost)?;
        if claim == Claim::Mine {
            self.crash_if_asked(key);
        }
        Ok(claim)
    }

    fn utilisation(&self) -> Utilisation {
        KeyOwnership::utilisation(self.slicelet.as_ref())
    }
}

/// A running task of the sample service.
#[derive(Debug)]
pub struct DemoTask {
    slicelet: Arc<Slicelet>,
    server: DemoServer,
    // Stops only the server.
    stop: CancellationToken,
}

impl DemoTask {
    /// Starts serving, and asks for slices.
    pub fn start(setup: DemoTaskConfig) -> Result<Self, UserError> {
        let name = setup.name;
        let failed = |error: &dyn std::error::Error| {
            UserError::new(format!("task {name} did not start")).caused_by(error)
        };
        let listener = tokio::net::TcpListener::from_std(setup.listener).map_err(|e| failed(&e))?;
        let local_address = listener.local_addr().map_err(|e| failed(&e))?;
        let address =
            setup.advertise.as_ref().map_or_else(|| local_address.to_string(), Address::to_string);

        let ByteSize(bytes) = setup.memory;
        let store = Arc::new(Store::new(usize::try_from(bytes).unwrap_or(usize::MAX)));
        let shared_store = Arc::clone(&store);
        let mut builder = Slicelet::builder(setup.job.as_str(), name.as_str(), &address)
            .assigners(setup.assigners.iter().map(Address::as_str))
            .capacity(setup.capacity)
            .revision(&setup.revision)
            .grace(setup.grace.0)
            .probe(tokio::runtime::Handle::current())
            .connector(setup.connector)
            .keep_memory()
            .on_removed(move |slices| {
                for slice in slices {
                    shared_store.forget(*slice);
                }
            });
        if let Some(cache) = &setup.cache {
            builder = builder.cache(cache);
        }
        for Label { key, value } in &setup.labels {
            builder = builder.label(key, value);
        }

        // When slices move, the new owner fetches their values here.
        let TransferAccess { tls, client_authority, own, insecure, .. } = &setup.peering;
        let watch = setup.watch.or_else(|| {
            let is_protected = setup.peering.check(local_address.ip()).is_ok();
            is_protected.then(|| SocketAddr::new(local_address.ip(), 0))
        });
        if let Some(watch) = watch {
            builder = builder
                .watch_address(&watch.to_string())
                .cached_state(StoreTransfer::new(Arc::clone(&store)));
        } else {
            // The library refuses state without a port. The sample is only a cache, so it runs
            // all the same, and the callback tells the leader that a drain loses something.
            tracing::warn!(
                "Other tasks cannot fetch this task's state, so a drain loses it. Give the task \
                 --tls-cert, --tls-key, --tls-ca and a token, or --insecure"
            );
            builder = builder.on_prepare(|_| ());
        }
        if let Some(tls) = tls {
            builder = builder.peer_tls(tls.clone());
        }
        if let Some(authority) = client_authority {
            builder = builder.client_authority(authority.clone());
        }
        if let Some(check) = own.as_ref().and_then(client_check) {
            builder = builder.client_check(check);
        }
        if *insecure {
            builder = builder.peer_plain();
        }
        if watch.is_some_and(is_wildcard)
            && let Some(address) = &setup.advertise
            && let Some((host, _)) = address.as_str().rsplit_once(':')
        {
            builder = builder.watch_host(host);
        }

        let slicelet = Arc::new(builder.start().map_err(|e| failed(&e))?);
        let stop = CancellationToken::new();
        let crash_on = setup.crash_on.map(|key| SliceKey::of(key.as_bytes()));
        let shard = Arc::new(CrashOnKey { slicelet: Arc::clone(&slicelet), crash_on });
        let server = DemoServer::start(&name, listener, shard, store, stop.clone())
            .map_err(|e| failed(&e))?;
        Ok(Self { slicelet, server, stop })
    }

    /// Returns the task's address.
    pub(crate) const fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Returns the task's slicelet.
    pub(crate) fn slicelet(&self) -> &Slicelet {
        &self.slicelet
    }

    /// Serves until the slices have moved away, then stops.
    pub async fn drain(self) -> Shutdown {
        let how = self.slicelet.shutdown().await;
        // Callers with an old assignment get a 421, rather than a refused connection.
        tokio::time::sleep(LINGER).await;
        self.end().await;
        how
    }

    /// Stops at once.
    pub async fn end(self) {
        self.stop.cancel();
        self.server.finished().await;
    }
}

/// Runs until a signal, then drains.
pub fn run(args: TaskArgs) -> CommandFuture {
    Box::pin(run_task(args))
}

async fn run_task(mut args: TaskArgs) -> Result<ExitCode, UserError> {
    if let Some(path) = &args.config {
        let from_file: TaskArgs = yaml_file::read(path)?;
        overlay!(args, from_file; name, listen, advertise, watch_listen, cache, job, assigners, capacity, labels, revision, memory, grace, crash_on);
        args.access.overlay(from_file.access);
    }
    let Some(Text(name)) = args.name else {
        return Err(UserError::new("the task has no name").try_this("--name kv-0"));
    };
    let listen = args.listen.map_or_else(|| SocketAddr::from(([127, 0, 0, 1], 9000)), |t| t.0);
    let access = args.access.load()?;
    let peering = TransferAccess::new(&access);
    if let Some(Text(address)) = args.watch_listen {
        check_watch(address, &peering)?;
    }

    let token = shutdown_signal::on_signal()?;
    let job = args.job.map_or_else(default_job, |Text(job)| job);
    let setup = DemoTaskConfig {
        cache: args.cache.or_else(|| default_cache(&job, &name)),
        name,
        job,
        listener: ports::bind(listen, "requests", "--listen")?,
        advertise: args.advertise.map(|Text(address)| address),
        watch: args.watch_listen.map(|Text(address)| address),
        assigners: args
            .assigners
            .map_or_else(default_assigners, mandoline_config_values::text::unwrap_texts),
        capacity: args.capacity.unwrap_or(1.0),
        labels: args.labels.map_or_else(Vec::new, mandoline_config_values::text::unwrap_texts),
        revision: args.revision.unwrap_or_default(),
        memory: args.memory.unwrap_or(MEMORY),
        grace: args.grace.unwrap_or(GRACE),
        crash_on: args.crash_on,
        connector: connector(&access),
        peering,
    };

    let name = setup.name.clone();
    let job = setup.job.clone();
    let task = DemoTask::start(setup)?;
    eprintln!("task {name} of job {job} listens at {}", task.address());
    tokio::select! {
        () = token.cancelled() => {}
        ready = task.slicelet().ready() => {
            match ready {
                Ok(()) => eprintln!("task {name} of job {job} serves at {}", task.address()),
                Err(error) => tracing::warn!(task = %name, %error, "No slices yet; the task keeps asking"),
            }
            token.cancelled().await;
        }
    }

    match task.drain().await {
        Shutdown::Drained => eprintln!("task {name} is drained and stops"),
        Shutdown::GraceOver { slices } => {
            eprintln!("task {name} stops with {slices} slices that no other task took over");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks that only authorized callers can use the watch port.
fn check_watch(address: SocketAddr, peering: &TransferAccess) -> Result<(), UserError> {
    if let Err(missing) = peering.check(address.ip()) {
        return Err(UserError::new(format!("--watch-listen {address} is not protected"))
            .because(format!("others can reach this address, and the task lacks {missing}"))
            .try_this("add it, listen on 127.0.0.1, or use --insecure"));
    }
    if peering.insecure && !address.ip().is_loopback() {
        eprintln!(
            "warning: --insecure: anyone who can reach {address} can read the addresses of the job's tasks"
        );
    }
    Ok(())
}

fn is_wildcard(address: SocketAddr) -> bool {
    address.ip().is_unspecified()
}

/// Returns a file for this task in the user's cache directory, if that exists or can be created.
fn default_cache(job: &JobName, task: &TaskName) -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|path| !path.is_empty());
    let caches = set("XDG_CACHE_HOME").map(PathBuf::from);
    let folder = caches.or_else(|| Some(Path::new(&set("HOME")?).join(".cache")))?;
    let folder = folder.join("mandoline");
    std::fs::create_dir_all(&folder).ok()?;
    Some(folder.join(format!("task-{job}-{task}")))
}

/// Enough for a demonstration, and fine for a laptop.
const MEMORY: ByteSize = ByteSize(256 << 20);
