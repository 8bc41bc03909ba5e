//! `mandoline bench same`: checks that the proxy, the stub, backhaul and Python find the same owner
//! for a key, at one generation of a real cluster.
//!
//! An assigner runs as a process. 32 tasks in this process register with it, each with its own
//! socket. Once the assignment is frozen, every router gets the same random keys:
//!
//! | router | how it is asked |
//! |---|---|
//! | stub | the route that `clerk.channel` and `RouteLayer` share; a client below it returns the chosen task |
//! | proxy | its own stages up to the point of sending, `DryRun` |
//! | backhaul | the owner's layer has to serve; another task's may not forward, and has to name the owner |
//! | Python | by the files of `--write`, which its test reads: the assignment, the keys, their owners |
//!
//! For some more keys, real requests are sent: through a proxy process, by the stub over gRPC, and
//! to any task by HTTP and by gRPC. The answering task returns its name.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::headers::{HOPS, OWNER};
use mandoline::http::key::KeyFrom;
use mandoline::http::replay::{BoxError, ReplayBody};
use mandoline::http::route::{RouteError, RouteLayer, ToTask};
use mandoline::{Assignment, Clerk, SessionId, SliceKey, Slicelet};
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proxy::active_config::{ActiveConfig, RunningServices};
use mandoline_proxy::config::ProxyConfig;
use mandoline_proxy::explain::dry_run::DryRun;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;
use tower::util::BoxService;
use tower::{Layer, Service, ServiceExt, service_fn};

use crate::bench::echo::{EchoApp, KEY_HEADER, serve};
use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, ProxyOptions};

/// Checks that all routers find the same owner for a key
///
/// Starts an assigner and a proxy as separate processes on loopback, and 32 tasks in this one. They
/// stop with this command. Exits with 1 if any two answers differ.
///
/// Example: mandoline bench same --keys 1000000 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct SameArgs {
    /// Number of random keys, of 1 to 64 bytes; a quarter of them are grouped
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Number of further keys to send real requests for, in each of five ways
    #[arg(long, default_value_t = 2_000)]
    calls: u32,
    /// Seed of the random keys
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Write the assignment, the keys and their owners to this directory, for tests in other
    /// languages
    #[arg(long, value_name = "DIR")]
    write: Option<PathBuf>,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: SameArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(measure(&args)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    let SameOwnerResults { keys, calls, slices, tasks, generation, ref mismatches } = results;
    let total = mismatches.total();
    if args.json {
        println!(
            "{}",
            json!({
                "keys": keys, "calls": calls, "slices": slices, "tasks": tasks, "generation": generation,
                "differ": {
                    "stub": mismatches.stub, "proxy": mismatches.proxy, "backhaul": mismatches.backhaul,
                    "called": mismatches.called,
                },
                "differ_total": total,
            })
        );
    } else {
        println!(
            "{keys} keys and {calls} calls over {slices} slices of {tasks} tasks at generation {generation}: {total} answers differ"
        );
    }
    Ok(if total == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

struct SameOwnerResults {
    keys: u32,
    calls: u32,
    slices: usize,
    tasks: usize,
    generation: String,
    mismatches: OwnerMismatches,
}

/// How many answers differed from the clerk's, by router.
#[derive(Default)]
struct OwnerMismatches {
    stub: u64,
    proxy: u64,
    backhaul: u64,
    called: u64,
}

impl OwnerMismatches {
    /// Counts a different answer, and prints the first few.
    fn note(
        &mut self,
        counter: impl Fn(&mut Self) -> &mut u64,
        is_same: bool,
        random_key: &RandomKey,
    ) {
        if !is_same {
            *counter(self) += 1;
            if self.total() <= SHOWN {
                eprintln!(
                    "different owners for {:?} (slice key {})",
                    random_key.uri(),
                    random_key.slice_key()
                );
            }
        }
    }

    const fn total(&self) -> u64 {
        self.stub + self.proxy + self.backhaul + self.called
    }
}

/// A key, with its group if it has one.
struct RandomKey {
    group: Option<Vec<u8>>,
    key: Vec<u8>,
}

impl RandomKey {
    /// Draws random bytes. Every fourth key gets a group.
    fn draw(prng: &mut SplitMix64, nth: u32) -> Self {
        let mut bytes = |min_bytes: u64| -> Vec<u8> {
            let length = min_bytes + prng.random_range(0..LENGTH_MAX + 1 - min_bytes);
            (0..length).map(|_| prng.random_range(0..256_u64) as u8).collect()
        };
        let key = bytes(1);
        let group = nth.is_multiple_of(4).then(|| bytes(1));
        Self { group, key }
    }

    fn slice_key(&self) -> SliceKey {
        match &self.group {
            None => SliceKey::of(&self.key),
            Some(group) => SliceKey::grouped(group, &self.key),
        }
    }

    /// Returns `/KEY` or `/KEY?group=GROUP`, percent-encoded.
    fn uri(&self) -> String {
        let mut uri = format!("/{}", percent(&self.key));
        if let Some(group) = &self.group {
            write!(uri, "?group={}", percent(group)).expect("a string takes it");
        }
        uri
    }

    /// Writes the lengths of the group (65535: no group) and the key, then both.
    fn write(&self, into: &mut Vec<u8>) {
        let lengths = [
            self.group.as_ref().map_or(u16::MAX, |group| group.len() as u16),
            self.key.len() as u16,
        ];
        into.extend(lengths.map(u16::to_le_bytes).as_flattened());
        into.extend(self.group.iter().flatten());
        into.extend(&self.key);
    }
}

fn percent(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}

/// A task in this process.
struct LocalTask {
    session: SessionId,
    address: String,
    slicelet: Arc<Slicelet>,
    serving: JoinHandle<()>,
}

impl Drop for LocalTask {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

async fn measure(args: &SameArgs) -> anyhow::Result<SameOwnerResults> {
    let cluster = Cluster::start(&std::env::current_exe()?, 1).await?;
    let spec = JobSpec {
        balance_every: Duration::from_millis(100),
        // Long, so that no task counts as lost when many share a processor.
        heartbeat: Duration::from_secs(5),
        ..JobSpec::new("kv".parse()?)
    };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).start()?;
    let mut tasks = start_tasks(&cluster, &clerk).await?;
    cluster.served("kv", TASKS, START_WITHIN).await?;

    let many = async |_: &Cluster| {
        clerk.assignment().filter(|known| known.slices.count() >= SLICES_MIN).map(drop)
    };
    cluster.until("a thousand slices", START_WITHIN, many).await?;
    let freeze = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: false };
    cluster.admin(0).freeze_job(freeze).await?;
    let assignment = until_unchanged(&cluster, &clerk, &tasks).await?;
    for task in &mut tasks {
        let known =
            assignment.tasks.iter().find(|(_, known)| known.info.address.as_str() == task.address);
        task.session =
            *known.with_context(|| format!("{} is not a registered task", task.address))?.0;
    }

    let mut mismatches = OwnerMismatches::default();
    compare_routing(args, &assignment, &clerk, &tasks, &mut mismatches).await?;
    compare_calls(args, &cluster, &clerk, &tasks, &mut mismatches).await?;
    ensure!(
        clerk.assignment().is_some_and(|known| known.generation == assignment.generation),
        "the assignment changed during the comparison"
    );

    if let Some(dir) = &args.write {
        write_fixtures(dir, args, &cluster, &assignment, &tasks).await?;
    }
    Ok(SameOwnerResults {
        keys: args.keys,
        calls: args.calls,
        slices: assignment.slices.count(),
        tasks: tasks.len(),
        generation: assignment.generation.to_string(),
        mismatches,
    })
}

/// Starts the tasks. Their `session` is a placeholder until the caller has the assignment.
async fn start_tasks(cluster: &Cluster, clerk: &Clerk) -> anyhow::Result<Vec<LocalTask>> {
    let mut tasks = Vec::new();
    for n in 0..TASKS {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let name = format!("kv-{n}");
        let address = listener.local_addr()?.to_string();
        let assigners = cluster.addresses().into_iter().map(|address| address.to_string());
        let slicelet = Slicelet::builder("kv", &name, &address).assigners(assigners);
        let slicelet = Arc::new(slicelet.start()?);
        let app =
            EchoApp::new(&name).forwarding(&slicelet, clerk.clone(), KeyFrom::header(KEY_HEADER));
        let serving = tokio::spawn(serve(listener, app));
        tasks.push(LocalTask { session: SessionId(0), address, slicelet, serving });
    }
    Ok(tasks)
}

/// Waits until the cluster, the clerk and all tasks have the same generation. A round that began
/// before the freeze may still change the assignment.
async fn until_unchanged(
    cluster: &Cluster,
    clerk: &Clerk,
    tasks: &[LocalTask],
) -> anyhow::Result<Arc<Assignment>> {
    let poll = async |cluster: &Cluster| {
        let generation = cluster.served("kv", TASKS, START_WITHIN).await.ok()?.generation?.into();
        let same = |known: mandoline::Generation| known == generation;
        let known = clerk.assignment().filter(|known| same(known.generation))?;
        tasks.iter().all(|task| same(task.slicelet.generation())).then_some(known)
    };
    cluster
        .until("the cluster, the clerk and all tasks to have one generation", START_WITHIN, poll)
        .await
}

/// Compares the owners that the routers find, without sending requests.
async fn compare_routing(
    args: &SameArgs,
    assignment: &Assignment,
    clerk: &Clerk,
    tasks: &[LocalTask],
    mismatches: &mut OwnerMismatches,
) -> anyhow::Result<()> {
    let mut routers = [
        AllRouters::of(KeyFrom::path(0), clerk, tasks)?,
        AllRouters::of("query:group/path:0".parse()?, clerk, tasks)?,
    ];
    let mut prng = SplitMix64::seed_from_u64(args.seed);
    let mut task_prng = SplitMix64::seed_from_u64(!args.seed);
    for nth in 0..args.keys {
        let random_key = RandomKey::draw(&mut prng, nth);
        let owner = owner_of(assignment, &random_key, tasks)?;
        let other =
            (owner + 1 + task_prng.random_range(0..tasks.len() as u64 - 1) as usize) % tasks.len();
        let AllRouters { stub, proxy, layers } =
            &mut routers[usize::from(random_key.group.is_some())];
        let request =
            Request::get(random_key.uri()).header("host", "kv").body(Empty::<Bytes>::new())?;
        let session = tasks[owner].session;

        let chosen = stub.call(request.clone()).await?.into_body();
        mismatches.note(|mismatches| &mut mismatches.stub, chosen == session, &random_key);
        let chosen = proxy.first(request.clone().into_parts().0);
        let is_same = chosen == Ok((session, assignment.generation));
        mismatches.note(|mismatches| &mut mismatches.proxy, is_same, &random_key);
        // Without hops left, a task either serves the request or names the owner.
        let mut request = request;
        request.headers_mut().insert(HOPS, HeaderValue::from_static("0"));
        let owner_response = layers[owner].send(request.clone()).await;
        let other_response = layers[other].send(request).await;
        let named_owner = other_response.headers().get(OWNER).map(HeaderValue::as_bytes);
        let is_same = owner_response.status() == StatusCode::OK
            && other_response.status() == StatusCode::MISDIRECTED_REQUEST
            && named_owner == Some(tasks[owner].address.as_bytes());
        mismatches.note(|mismatches| &mut mismatches.backhaul, is_same, &random_key);
        if (nth + 1).is_multiple_of(100_000) {
            eprintln!("{} of {} keys", nth + 1, args.keys);
        }
    }
    Ok(())
}

/// Returns the index of a key's owner.
fn owner_of(
    assignment: &Assignment,
    random_key: &RandomKey,
    tasks: &[LocalTask],
) -> anyhow::Result<usize> {
    let (slice, assigned) = assignment.get(random_key.slice_key());
    let Some(replica) = assigned.replicas.as_slice().first() else {
        bail!("no task serves {slice}")
    };
    let index = tasks.iter().position(|task| task.session == replica.session);
    index.with_context(|| format!("{} is not a registered task", replica.session))
}

/// All routers, for one kind of key.
struct AllRouters {
    stub: StubRoute,
    proxy: DryRun,
    layers: Vec<LayeredTask>,
}

type NoBody = Empty<Bytes>;
type StubRoute = BoxService<Request<NoBody>, Response<SessionId>, RouteError>;

impl AllRouters {
    fn of(key: KeyFrom, clerk: &Clerk, tasks: &[LocalTask]) -> anyhow::Result<Self> {
        let return_session = service_fn(|request: Request<ReplayBody<NoBody>>| {
            let to: &ToTask = request.extensions().get().expect("each request is addressed");
            std::future::ready(Ok::<_, Infallible>(Response::new(to.session)))
        });
        let stub =
            BoxService::new(RouteLayer::new(clerk.clone(), key.clone()).layer(return_session));
        let job = clerk.job().clone();
        let config = ProxyConfig::new("127.0.0.1:0".parse()?, key.clone(), job).check()?;
        let services = RunningServices::new([clerk.clone()]);
        let proxy = DryRun::new(ActiveConfig { config, services });
        let layer = |task: &LocalTask| {
            let slicelet = Arc::clone(&task.slicelet);
            LayeredTask(BackhaulLayer::new(&task.address, slicelet, clerk.clone(), key.clone()))
        };
        Ok(Self { stub, proxy, layers: tasks.iter().map(layer).collect() })
    }
}

/// A task's backhaul layer.
struct LayeredTask(BackhaulLayer);

impl LayeredTask {
    async fn send(&self, request: Request<NoBody>) -> Response<()> {
        let served = service_fn(|_: Request<NoBody>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(NoBody::new())))
        });
        match self.0.layer(served).oneshot(request).await {
            Ok(response) => response.map(drop),
            Err(never) => match never {},
        }
    }
}

/// Sends real requests in each way, and compares the names of the answering tasks.
async fn compare_calls(
    args: &SameArgs,
    cluster: &Cluster,
    clerk: &Clerk,
    tasks: &[LocalTask],
    mismatches: &mut OwnerMismatches,
) -> anyhow::Result<()> {
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await?;
    let client = Client::builder(TokioExecutor::new()).build_http::<NoBody>();
    let routed = Client::builder(TokioExecutor::new()).build_http();
    let routed = RouteLayer::new(clerk.clone(), KeyFrom::header(KEY_HEADER)).layer(routed);
    let channel = clerk.channel(KeyFrom::metadata(KEY_HEADER));
    let plain = |task: &LocalTask| {
        Ok(Endpoint::from_shared(format!("http://{}", task.address))?.connect_lazy())
    };
    let plain = tasks.iter().map(plain).collect::<anyhow::Result<Vec<_>>>()?;
    let mut prng = SplitMix64::seed_from_u64(args.seed ^ CALLS_SEED_MASK);
    for _ in 0..args.calls {
        let length = 1 + prng.random_range(0..LENGTH_MAX);
        // Visible ASCII, which fits a header, and percent-encoded a path.
        let key: Vec<u8> =
            (0..length).map(|_| 0x21 + prng.random_range(0..0x7f_u64 - 0x21) as u8).collect();
        let random_key = RandomKey { group: None, key };
        let owner = clerk.route(&random_key.key)?.name().to_string();
        let header = HeaderValue::from_bytes(&random_key.key)?;
        let request =
            |uri: String| Request::get(uri).header(KEY_HEADER, header.clone()).body(NoBody::new());
        let at = prng.random_range(0..tasks.len() as u64) as usize;
        let by_proxy = format!("http://{}/kv{}", proxy.address, random_key.uri());
        let names = [
            text(client.request(request(by_proxy)?).await?).await?,
            text(client.request(request(format!("http://{}/", tasks[at].address))?).await?).await?,
            text(routed.clone().oneshot(request("/".to_owned())?).await?).await?,
            call_grpc(channel.clone(), &header).await?,
            call_grpc(plain[at].clone(), &header).await?,
        ];
        mismatches.note(
            |mismatches| &mut mismatches.called,
            names.iter().all(|name| *name == owner),
            &random_key,
        );
    }
    Ok(())
}

async fn text(response: Response<Incoming>) -> anyhow::Result<String> {
    let bytes = response.into_body().collect().await?.to_bytes();
    Ok(String::from_utf8(bytes.to_vec())?)
}

/// Calls a task by gRPC.
async fn call_grpc<S>(channel: S, key: &HeaderValue) -> anyhow::Result<String>
where
    S: GrpcService<Body>,
    S::ResponseBody: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    S::Error: std::error::Error + Send + Sync + 'static,
{
    let mut client = Grpc::new(channel);
    client.ready().await?;
    let mut request = tonic::Request::new(String::new());
    request.metadata_mut().insert(KEY_HEADER, MetadataValue::try_from(key.as_bytes())?);
    let path = PathAndQuery::from_static("/t.Echo/Say");
    let codec = ProstCodec::<String, String>::default();
    Ok(client.unary(request, path, codec).await?.into_inner())
}

/// Writes the files for tests in other languages.
async fn write_fixtures(
    dir: &Path,
    args: &SameArgs,
    cluster: &Cluster,
    assignment: &Assignment,
    tasks: &[LocalTask],
) -> anyhow::Result<()> {
    let mut keys = Vec::new();
    let mut owners = String::new();
    let mut prng = SplitMix64::seed_from_u64(args.seed);
    for nth in 0..args.keys {
        let random_key = RandomKey::draw(&mut prng, nth);
        random_key.write(&mut keys);
        writeln!(owners, "{}", tasks[owner_of(assignment, &random_key, tasks)?].address)?;
    }
    fs::write(dir.join("keys"), keys)?;
    fs::write(dir.join("owners"), owners)?;
    // The format of a clerk's cache, from which it can start without an assigner.
    let path = dir.join("assignment");
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).cache(&path).start()?;
    let is_cached = async |_: &Cluster| {
        let same =
            clerk.assignment().is_some_and(|known| known.generation == assignment.generation);
        (same && path.exists()).then_some(())
    };
    cluster.until("the clerk to cache the assignment", START_WITHIN, is_cached).await
}

/// Number of tasks, and the least number of slices.
const TASKS: usize = 32;
const SLICES_MIN: usize = 1_000;
/// How many differences are printed.
const SHOWN: u64 = 10;
/// Longest key or group, in bytes.
const LENGTH_MAX: u64 = 64;
/// Gives real requests other keys than the comparison without requests.
const CALLS_SEED_MASK: u64 = 1 << 32;

/// How long anything may take to start on a busy machine.
const START_WITHIN: Duration = Duration::from_secs(60);
