//! The proxy, the stub and backhaul find the same owner for a key, at one generation of a real
//! cluster. `clients::same_owners` compares the libraries of other languages.
//!
//! An assigner runs as a process. 32 tasks in this process register with it, each with its own
//! socket. Once the assignment is frozen, every router gets the same random keys:
//!
//! | router | how it is asked |
//! |---|---|
//! | stub | the route that `clerk.channel` and `RouteLayer` share; a client below it returns the chosen task |
//! | proxy | its own stages up to the point of sending, `DryRun` |
//! | backhaul | the owner's layer has to serve; another task's may not forward, and has to name the owner |
//!
//! For some more keys, real requests are sent: through a proxy process, by the stub over gRPC, and
//! to any task by HTTP and by gRPC. The answering task returns its name.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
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
use mandoline_proto::pb;
use mandoline_proxy::active_config::{ActiveConfig, RunningServices};
use mandoline_proxy::config::ProxyConfig;
use mandoline_proxy::explain::dry_run::DryRun;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::echo::{EchoApp, KEY_HEADER, serve};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;
use tower::util::BoxService;
use tower::{Layer, Service, ServiceExt, service_fn};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_routers_find_the_same_owner() -> anyhow::Result<()> {
    let spec = JobSpec {
        balance_every: Duration::from_millis(100),
        // Long, so that no task counts as lost when many share a processor.
        heartbeat: Duration::from_secs(5),
        ..JobSpec::new("kv".parse()?)
    };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).start()?;
    let mut tasks = start_tasks(&cluster, &clerk).await?;
    cluster.served("kv", TASKS, TEST_TIMEOUT).await?;

    let many = async |_: &Cluster| {
        clerk.assignment().filter(|known| known.slices.count() >= SLICES_MIN).map(drop)
    };
    cluster.until("a thousand slices", TEST_TIMEOUT, many).await?;
    let freeze = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: false };
    cluster.admin(0).freeze_job(freeze).await?;
    let assignment = until_unchanged(&cluster, &clerk, &tasks).await?;
    for task in &mut tasks {
        let known =
            assignment.tasks.iter().find(|(_, known)| known.info.address.as_str() == task.address);
        task.session =
            *known.with_context(|| format!("{} is not a registered task", task.address))?.0;
    }

    compare_routing(&assignment, &clerk, &tasks).await?;
    compare_calls(&cluster, &clerk, &tasks).await?;
    let generation = clerk.assignment().map(|known| known.generation);
    assert_eq!(generation, Some(assignment.generation), "the assignment is frozen");
    Ok(())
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
        let generation = cluster.served("kv", TASKS, TEST_TIMEOUT).await.ok()?.generation?.into();
        let same = |known: mandoline::Generation| known == generation;
        let known = clerk.assignment().filter(|known| same(known.generation))?;
        tasks.iter().all(|task| same(task.slicelet.generation())).then_some(known)
    };
    cluster
        .until("the cluster, the clerk and all tasks to have one generation", TEST_TIMEOUT, poll)
        .await
}

/// Compares the owners that the routers find, without sending requests.
async fn compare_routing(
    assignment: &Assignment,
    clerk: &Clerk,
    tasks: &[LocalTask],
) -> anyhow::Result<()> {
    let mut routers = [
        AllRouters::of(KeyFrom::path(0), clerk, tasks)?,
        AllRouters::of("query:group/path:0".parse()?, clerk, tasks)?,
    ];
    let mut prng = SplitMix64::seed_from_u64(1);
    for nth in 0..KEYS {
        let random_key = RandomKey::draw(&mut prng, nth);
        let owner = owner_of(assignment, &random_key, tasks)?;
        let other =
            (owner + 1 + prng.random_range(0..tasks.len() as u64 - 1) as usize) % tasks.len();
        let AllRouters { stub, proxy, layers } =
            &mut routers[usize::from(random_key.group.is_some())];
        let uri = random_key.uri();
        let request = Request::get(&uri).header("host", "kv").body(Empty::<Bytes>::new())?;
        let session = tasks[owner].session;

        let chosen = stub.call(request.clone()).await?.into_body();
        assert_eq!(chosen, session, "the stub, for {uri}");
        let chosen = proxy.first(request.clone().into_parts().0);
        assert_eq!(chosen, Ok((session, assignment.generation)), "the proxy, for {uri}");
        // Without hops left, a task either serves the request or names the owner.
        let mut request = request;
        request.headers_mut().insert(HOPS, HeaderValue::from_static("0"));
        let owner_response = layers[owner].send(request.clone()).await;
        let other_response = layers[other].send(request).await;
        let named_owner = other_response.headers().get(OWNER).map(HeaderValue::as_bytes);
        assert_eq!(owner_response.status(), StatusCode::OK, "the owner, for {uri}");
        assert_eq!(other_response.status(), StatusCode::MISDIRECTED_REQUEST, "{uri}");
        assert_eq!(named_owner, Some(tasks[owner].address.as_bytes()), "backhaul, for {uri}");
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
    cluster: &Cluster,
    clerk: &Clerk,
    tasks: &[LocalTask],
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
    let mut prng = SplitMix64::seed_from_u64(2);
    for _ in 0..CALLS {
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
        assert_eq!(names, [owner.as_str(); 5], "{}", random_key.uri());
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

/// Number of tasks, and the least number of slices.
const TASKS: usize = 32;
const SLICES_MIN: usize = 1_000;
/// Keys that are only routed: twenty for each slice.
const KEYS: u32 = 20_000;
/// Keys for which real requests are sent, in each of five ways.
const CALLS: u32 = 200;
/// Longest key or group, in bytes.
const LENGTH_MAX: u64 = 64;
