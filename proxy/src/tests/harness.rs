//! Tasks, clients and assignments for the tests. Each wait has a deadline and names its purpose.
//!
//! A generic function is compiled again for each test's closure. To keep the build short, such
//! functions only box or call the closure, and leave the work to a function that all tests share.

use std::convert::Infallible;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::HeaderName;
use http::{Request, Response, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline::{Clerk, Hub};
use mandoline_core::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::name::JobName;
use mandoline_core::slice_map::SliceMap;
use mandoline_core::spec::Ratio;
use mandoline_core::task::{SessionId, Task, TaskInfo};
use mandoline_upstream::transport::UpstreamTransport;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::active_config::{ActiveConfig, RunningServices};
use crate::config::auth::AcceptedAuth;
use crate::config::error::ProxyConfigError;
use crate::config::route::RouteDestination;
use crate::config::timeouts::TIMEOUT_MAX;
use crate::config::{CheckedConfig, DebugHeader, ProxyConfig};
use crate::identity::auth_method::AuthMethod;
use crate::lookup::Lookup;
use crate::metrics::stats::ProxyStats;
use crate::proxy::{Proxy, ProxyStartError};

/// Longer than any step takes, and short enough that a hang fails with its name.
pub(super) const DEADLINE: Duration = Duration::from_secs(120);

/// Waits for a future until the deadline.
pub(super) fn within<'a, T>(
    what: &'a str,
    future: impl Future<Output = T> + Send + 'a,
) -> impl Future<Output = T> {
    let future: BoxFuture<'a, T> = Box::pin(future);
    within_boxed(what, future)
}

async fn within_boxed<T>(what: &str, future: BoxFuture<'_, T>) -> T {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(done) => done,
        Err(_) => panic!("waited {DEADLINE:?} for {what}"),
    }
}

/// Polls until a condition is true.
pub(super) fn until<'a>(
    what: &'a str,
    condition: impl FnMut() -> bool + Send + 'a,
) -> impl Future<Output = ()> {
    let condition: Condition<'a> = Box::new(condition);
    until_boxed(what, condition)
}

type Condition<'a> = Box<dyn FnMut() -> bool + Send + 'a>;

async fn until_boxed(what: &str, mut condition: Condition<'_>) {
    let mut again = tokio::time::interval(Duration::from_millis(1));
    within(what, async {
        while !condition() {
            again.tick().await;
        }
    })
    .await;
}

/// Waits until a proxy that stops has closed its port.
pub(super) async fn port_closed(address: SocketAddr) {
    until("the port to be closed", || std::net::TcpStream::connect(address).is_err()).await;
}

pub(super) fn generation(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

/// The assignment of a test.
pub(super) struct Owners {
    hub: Hub,
    clerk: Clerk,
}

impl Owners {
    /// Creates a job without an assignment.
    pub(super) fn none() -> Self {
        Self::none_of("kv")
    }

    /// Creates a job with this name, without an assignment.
    pub(super) fn none_of(job: &str) -> Self {
        let hub = Hub::new();
        let clerk = Clerk::follow_hub(&hub, job.parse().unwrap()).unwrap();
        Self { hub, clerk }
    }

    pub(super) async fn all(address: SocketAddr) -> Self {
        let owners = Self::none();
        owners.give(1, &[(0, 1, address)]).await;
        owners
    }

    /// Assigns everything to one task, at an address that need not be a socket's.
    pub(super) async fn all_at(address: &str) -> Self {
        let owners = Self::none();
        let mut assignment = made(1, &[(0, 1, SocketAddr::from(([127, 0, 0, 1], 1)))]);
        let info = TaskInfo::new("t1".parse().unwrap(), 1, address.parse().unwrap());
        assignment.tasks.insert(SessionId(1), Arc::new(Task::new(SessionId(1), info)));
        owners.tell(assignment).await;
        owners
    }

    /// Assigns the keys from each position up to the next one to a session with an address.
    pub(super) async fn give(&self, number: u64, runs: &[(u64, u64, SocketAddr)]) {
        self.publish(number, runs, None).await;
    }

    /// Does the same for a job with spill.
    pub(super) async fn give_with_spill(&self, number: u64, runs: &[(u64, u64, SocketAddr)]) {
        self.publish(number, runs, Some(Ratio::percent(115))).await;
    }

    /// Does the same, with a region for each session.
    pub(super) async fn give_in(&self, number: u64, runs: &[(u64, u64, SocketAddr, &str)]) {
        self.tell(made_in(number, runs)).await;
    }

    /// Assigns every key to all of these sessions, each in a region.
    pub(super) async fn give_all<'a>(&self, number: u64, tasks: &[(u64, SocketAddr, &'a str)]) {
        let place = |(at, (id, address, region)): (usize, &(u64, SocketAddr, &'a str))| {
            (at as u64, *id, *address, *region)
        };
        let runs: Vec<_> = tasks.iter().enumerate().map(place).collect();
        let mut assignment = made_in(number, &runs);
        let since = assignment.generation;
        let replica =
            |(id, ..): &(u64, SocketAddr, &'a str)| Replica { session: SessionId(*id), since };
        let replicas: Replicas = tasks.iter().map(replica).collect();
        assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        self.tell(assignment).await;
    }

    /// Assigns everything to one session. Another one has no slices.
    pub(super) async fn give_all_to(
        &self,
        number: u64,
        (session, address): (u64, SocketAddr),
        (idle, there): (u64, SocketAddr),
    ) {
        let mut assignment = made(number, &[(0, session, address)]);
        assignment.tasks.extend(made(number, &[(0, idle, there)]).tasks);
        self.tell(assignment).await;
    }

    /// Assigns every key of an exclusive job to one session.
    pub(super) async fn give_exclusively(&self, number: u64, session: u64, address: SocketAddr) {
        let mut assignment = made(number, &[(0, session, address)]);
        let owner = Replica { session: SessionId(session), since: assignment.generation };
        let replicas = Replicas::Owner(Some(owner));
        assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        self.tell(assignment).await;
    }

    /// Publishes a task without any slices.
    pub(super) async fn give_nobody(&self, number: u64, session: u64, address: SocketAddr) {
        let mut assignment = made(number, &[(0, session, address)]);
        assignment.slices = SliceMap::uniform(SliceAssignment::default());
        self.tell(assignment).await;
    }

    /// Begins to move all slices of one session to another.
    pub(super) async fn hand_over(
        &self,
        number: u64,
        step: HandOffPhase,
        (from, at): (u64, SocketAddr),
        (to, there): (u64, SocketAddr),
    ) {
        let mut assignment = made(number, &[(0, to, there)]);
        let [from, to] = [from, to].map(SessionId);
        let task = TaskInfo::new("old".parse().unwrap(), 1, at.to_string().parse().unwrap());
        assignment.tasks.insert(from, Arc::new(Task::new(from, task)));
        let id = HandOffId { began: generation(number), first: SliceKey(0) };
        let since = assignment.generation;
        assignment.slices = SliceMap::uniform(SliceAssignment {
            replicas: Replicas::One(Replica { session: from, since }),
            transit: Some(Arc::new(Transit { id, from: Some(from), to, step })),
            ..SliceAssignment::default()
        });
        self.tell(assignment).await;
    }

    async fn publish(&self, number: u64, runs: &[(u64, u64, SocketAddr)], spill: Option<Ratio>) {
        self.tell(Assignment { spill, ..made(number, runs) }).await;
    }

    pub(super) async fn tell(&self, mut assignment: Assignment) {
        assignment.job = self.clerk.job().clone();
        let generation = assignment.generation;
        self.hub.publish(Arc::new(assignment), None);
        self.clerk.wait_for(generation, DEADLINE).await.unwrap();
    }

    pub(super) fn router(&self) -> Clerk {
        self.clerk.clone()
    }
}

pub(super) fn made(number: u64, runs: &[(u64, u64, SocketAddr)]) -> Assignment {
    let mut assignment = Assignment::new(job(), generation(number));
    let mut slices = Vec::new();
    for &(first, session, address) in runs {
        let name = format!("t{session}").parse().unwrap();
        let address = address.to_string().parse().unwrap();
        let session = SessionId(session);
        let info = TaskInfo::new(name, 1, address);
        assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
        let replicas = Replicas::One(Replica { session, since: assignment.generation });
        slices.push((SliceKey(first), SliceAssignment { replicas, ..SliceAssignment::default() }));
    }
    if !slices.is_empty() {
        assignment.slices = SliceMap::from_runs(slices).unwrap();
    }
    assignment
}

fn made_in(number: u64, runs: &[(u64, u64, SocketAddr, &str)]) -> Assignment {
    let plain: Vec<_> = runs.iter().map(|(first, id, at, _)| (*first, *id, *at)).collect();
    let mut assignment = made(number, &plain);
    for (_, session, _, region) in runs {
        let task = assignment.tasks.get_mut(&SessionId(*session)).unwrap();
        let labels = &mut Arc::make_mut(task).info.labels;
        labels.insert("region".to_owned(), (*region).to_owned());
    }
    assignment
}

fn job() -> JobName {
    "kv".parse().unwrap()
}

/// A proxy with its assignment.
pub(super) struct Stage {
    pub(super) proxy: Proxy,
    pub(super) owners: Owners,
}

impl Stage {
    pub(super) fn new(owners: Owners) -> Self {
        Self::with(owners, |_| {})
    }

    pub(super) fn with(owners: Owners, change: impl FnOnce(&mut Setup)) -> Self {
        let mut setup = default_config(&owners);
        change(&mut setup);
        Self::start(owners, setup)
    }

    fn start(owners: Owners, setup: Setup) -> Self {
        let proxy = setup.start().unwrap();
        Self { proxy, owners }
    }

    pub(super) fn stats(&self) -> ProxyStats {
        self.proxy.totals().stats()
    }

    /// Sends bytes, and reads until the proxy closes the connection.
    pub(super) async fn talk(&self, request: &str) -> String {
        talk(self.proxy.local_addr(), request.as_bytes()).await
    }

    pub(super) async fn connect(&self) -> Wire {
        Wire::connect(self.proxy.local_addr()).await
    }
}

/// A configuration, and what a test runs for it.
#[derive(Clone)]
pub(super) struct Setup {
    config: ProxyConfig,
    pub(super) services: RunningServices,
}

impl Setup {
    pub(super) fn start(self) -> Result<Proxy, ProxyStartError> {
        Proxy::start(self.config, self.services, &CancellationToken::new())
    }

    pub(super) fn check(self) -> Result<CheckedConfig, ProxyConfigError> {
        self.config.check()
    }

    pub(super) fn active(self) -> ActiveConfig {
        ActiveConfig { config: self.config.check().unwrap(), services: self.services }
    }

    /// Adds a job, and its router.
    pub(super) fn add_job(&mut self, owners: &Owners) {
        let router = owners.router();
        self.jobs.insert(router.job().clone(), UpstreamTransport::default());
        self.services.clerks.insert(router.job().clone(), router);
    }

    /// Lets the first route translate its keys.
    pub(super) fn translate(&mut self, lookup: Lookup) {
        self.routes[0].lookup = Some(lookup.name().into());
        self.services.lookups.insert(lookup.name().into(), lookup);
    }

    /// Lets the first route accept these auth methods.
    pub(super) fn accept(&mut self, methods: impl IntoIterator<Item = AuthMethod>, anyone: bool) {
        let methods: Vec<AuthMethod> = methods.into_iter().collect();
        let names = methods.iter().map(|method| Arc::clone(&method.name)).collect();
        self.routes[0].auth = Some(AcceptedAuth { methods: names, allows_anonymous: anyone });
        let methods = methods.into_iter().map(|method| (Arc::clone(&method.name), method.into()));
        self.services.auth.extend(methods);
    }
}

impl Deref for Setup {
    type Target = ProxyConfig;

    fn deref(&self) -> &ProxyConfig {
        &self.config
    }
}

impl DerefMut for Setup {
    fn deref_mut(&mut self) -> &mut ProxyConfig {
        &mut self.config
    }
}

/// A test's change to the default configuration.
pub(super) type SetupChange<'a> = Box<dyn FnOnce(&mut Setup) + 'a>;

pub(super) fn config(owners: &Owners, change: impl FnOnce(&mut Setup)) -> Setup {
    let mut setup = default_config(owners);
    change(&mut setup);
    setup
}

fn default_config(owners: &Owners) -> Setup {
    let listen = "127.0.0.1:0".parse().unwrap();
    let key = "path:1".parse().unwrap();
    let router = owners.router();
    let config = ProxyConfig::new(listen, key, router.job().clone());
    let mut config = Setup { config, services: RunningServices::new([router]) };
    config.workers = NonZeroUsize::MIN;
    config.id = "p1".parse().unwrap();
    // These defaults are so short that a stall of the machine could reach them.
    config.timeouts.connect = TIMEOUT_MAX;
    config.timeouts.idle = TIMEOUT_MAX;
    config
}

/// Changes the place of the key in the only route.
pub(super) fn key_at(config: &mut Setup, place: &str) {
    let RouteDestination::Job { key, .. } = &mut config.routes[0].to else { unreachable!() };
    *key = place.parse().unwrap();
}

/// Lets clients of a network ask what became of their requests.
pub(super) fn debug(network: &str) -> Option<DebugHeader> {
    let header = HeaderName::from_static("mandoline-explain");
    Some(DebugHeader { networks: vec![network.parse().unwrap()], header })
}

pub(super) async fn talk(address: SocketAddr, request: &[u8]) -> String {
    let mut wire = Wire::connect(address).await;
    wire.send(request).await;
    wire.rest().await
}

/// A client that sends and reads raw bytes.
pub(super) struct Wire {
    pub(super) stream: TcpStream,
    read: Vec<u8>,
}

impl Wire {
    pub(super) async fn connect(address: SocketAddr) -> Self {
        let stream = within("a connection", TcpStream::connect(address)).await.unwrap();
        Self { stream, read: Vec::new() }
    }

    pub(super) fn of(stream: TcpStream) -> Self {
        Self { stream, read: Vec::new() }
    }

    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        within("the other side to read", self.stream.write_all(bytes.as_ref())).await.unwrap();
    }

    /// Reads up to and including `end`.
    pub(super) async fn read_to(&mut self, end: &str) -> String {
        let mut searched = 0;
        loop {
            let mut windows = self.read[searched..].windows(end.len());
            if let Some(at) = windows.position(|window| window == end.as_bytes()) {
                let rest = self.read.split_off(searched + at + end.len());
                return String::from_utf8(std::mem::replace(&mut self.read, rest)).unwrap();
            }
            searched = self.read.len().saturating_sub(end.len());
            let mut buffer = [0; 4096];
            let got = within(&format!("{end:?}"), self.stream.read(&mut buffer)).await.unwrap();
            assert!(got > 0, "closed before {end:?}: {}", String::from_utf8_lossy(&self.read));
            self.read.extend_from_slice(&buffer[..got]);
        }
    }

    /// Returns the received but unused bytes.
    pub(super) fn unread(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.read)
    }

    /// Reads the head of a message.
    pub(super) async fn head(&mut self) -> String {
        self.read_to("\r\n\r\n").await
    }

    /// Reads until the other side closes or resets the connection.
    pub(super) async fn rest(mut self) -> String {
        let mut read = std::mem::take(&mut self.read);
        // The bytes before a reset count as well.
        drop(within("the end", self.stream.read_to_end(&mut read)).await);
        String::from_utf8_lossy(&read).into_owned()
    }
}

pub(super) type Body = UnsyncBoxBody<Bytes, Infallible>;

pub(super) fn text(text: impl Into<Bytes>) -> Response<Body> {
    Response::new(Full::new(text.into()).boxed_unsync())
}

pub(super) fn status(status: u16, lines: &[(&str, &str)]) -> Response<Body> {
    let mut response = Response::builder().status(status);
    for (name, value) in lines {
        response = response.header(*name, *value);
    }
    response.body(Full::default().boxed_unsync()).unwrap()
}

/// A task: a real HTTP server with the behaviour of the test.
pub(super) struct Backend {
    pub(super) address: SocketAddr,
    // Ends with the test.
    _tasks: JoinSet<()>,
}

impl Backend {
    /// A task that serves HTTP/1.1.
    pub(super) fn serve<F>(
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        Self::serve_boxed(Version::HTTP_11, handler_factory(handler))
    }

    /// Does the same with HTTP/2 without TLS.
    pub(super) fn serve_http2<F>(
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        Self::serve_boxed(Version::HTTP_2, handler_factory(handler))
    }

    async fn serve_boxed(version: Version, new_handler: HandlerFactory) -> Self {
        Self::listen(
            ANY_PORT,
            Box::new(move |stream| serve_connection(version, stream, new_handler())),
        )
        .await
    }

    /// A task that answers with its name, a space, and the request as received.
    pub(super) async fn echo(name: &'static str) -> Self {
        Self::serve(move |request| async move { text(format!("{name} {}", show(request).await)) })
            .await
    }

    /// A task that handles its raw connections.
    pub(super) fn raw<F>(
        handle: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::at(ANY_PORT, handle)
    }

    /// Does the same at a given address.
    pub(super) fn at<F>(
        address: SocketAddr,
        handle: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::listen(address, Box::new(move |stream| Box::pin(handle(stream))))
    }

    async fn listen(address: SocketAddr, handle: ConnectionHandler) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(handle(stream));
            }
        });
        Self { address, _tasks: tasks }
    }

    /// A task that the test plays itself, and a function that returns its next connection.
    pub(super) async fn played() -> (Self, impl AsyncFnMut() -> Wire) {
        let (hand, mut handed) = mpsc::unbounded_channel();
        let backend = Self::raw(move |stream| {
            // The test may have ended.
            drop(hand.send(Wire::of(stream)));
            async {}
        });
        (backend.await, async move || within("a connection", handed.recv()).await.unwrap())
    }

    /// A task that reads the head of a request, sends these bytes and closes the connection.
    pub(super) async fn script(bytes: &'static str) -> Self {
        Self::raw(move |stream| async move {
            let mut wire = Wire::of(stream);
            wire.head().await;
            wire.send(bytes).await;
        })
        .await
    }

    /// Returns an address without a listener. Only who binds it by name gets it.
    pub(super) async fn nobody() -> SocketAddr {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // While the socket lives, the system gives its port to nobody who asks for any port.
        Box::leak(Box::new(socket)).local_addr().unwrap()
    }
}

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

type ConnectionHandler = Box<dyn Fn(TcpStream) -> BoxFuture<'static, ()> + Send>;
type RequestHandler = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send>;
/// Clones a test's handler for each connection, so the handler need not be `Sync`.
type HandlerFactory = Box<dyn Fn() -> RequestHandler + Send>;

fn handler_factory<F>(
    handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) -> HandlerFactory
where
    F: Future<Output = Response<Body>> + Send + 'static,
{
    Box::new(move || -> RequestHandler {
        let handler = handler.clone();
        Box::new(move |request| Box::pin(handler(request)))
    })
}

/// Serves a connection. Errors are ignored, because the proxy may close it at any time.
fn serve_connection(
    version: Version,
    stream: TcpStream,
    handler: RequestHandler,
) -> BoxFuture<'static, ()> {
    let io = TokioIo::new(stream);
    let service = service_fn(move |request| handler(request).map(Ok::<_, Infallible>));
    if version == Version::HTTP_2 {
        Box::pin(http2::Builder::new(TokioExecutor::new()).serve_connection(io, service).map(drop))
    } else {
        Box::pin(http1::Builder::new().serve_connection(io, service).map(drop))
    }
}

/// Formats a request as received.
pub(super) async fn show(request: Request<Incoming>) -> String {
    let (head, body) = request.into_parts();
    let mut lines = vec![format!("{} {} {:?}", head.method, head.uri, head.version)];
    for (name, value) in &head.headers {
        lines.push(format!("{name}: {}", value.to_str().unwrap()));
    }
    let body = body.collect().await.unwrap();
    if let Some(trailers) = body.trailers() {
        lines.extend(
            trailers
                .iter()
                .map(|(name, value)| format!("trailer {name}: {}", value.to_str().unwrap())),
        );
    }
    lines.push(format!("[{}]", String::from_utf8_lossy(&body.to_bytes())));
    lines.join("\n")
}
