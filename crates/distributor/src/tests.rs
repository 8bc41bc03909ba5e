//! Assignments for tests, and nodes that serve them on real sockets and can die.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::model::delta::{Delta, TaskChange};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Address, SessionId, Task, TaskInfo};
use mandoline_core::proxies::documents::{Document, Documents};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Request, Status};

use crate::hub::Hub;
use crate::serve::{DocumentsService, FlagsService, WatchService};

/// The timeout for every wait in these tests.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for a future. After a timeout, fails the test with the text `what`.
pub(crate) async fn soon<T>(what: &str, wait: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TEST_TIMEOUT, wait).await {
        Ok(it) => it,
        Err(_) => panic!("waited {TEST_TIMEOUT:?} in vain for {what}"),
    }
}

pub(crate) fn generation(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

pub(crate) fn empty(job: &str, number: u64) -> Arc<Assignment> {
    Arc::new(Assignment::new(job.parse().unwrap(), generation(number)))
}

/// Returns the next generation of an assignment: a task joins and takes a slice.
pub(crate) fn step(old: &Assignment) -> (Arc<Assignment>, Delta) {
    let to = old.generation.next();
    let id = to.number;
    let address = format!("127.0.0.1:{}", 1 + id % 65_000).parse().unwrap();
    let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, address);
    let task = Task::new(SessionId(id), info);
    let first = SliceKey(id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 1);
    let slice = Slice::new(first, SliceKey(first.0 + 0xFFFF)).unwrap();
    let replica = Replica { session: SessionId(id), since: to };
    let assigned =
        SliceAssignment { replicas: [replica].into_iter().collect(), ..SliceAssignment::default() };
    let delta = Delta {
        job: old.job.clone(),
        from: old.generation,
        to,
        tasks: vec![TaskChange::Set(Arc::new(task))],
        slices: vec![(slice, assigned)],
        spill: old.spill,
    };
    (Arc::new(delta.apply_to(old).unwrap()), delta)
}

/// Publishes the next generation of a job in a hub.
pub(crate) fn advance(hub: &Hub, job: &str) -> Arc<Assignment> {
    let old = hub.get(&job.parse().unwrap()).expect("the job was published before");
    let (new, delta) = step(&old);
    hub.publish(Arc::clone(&new), Some(&delta));
    new
}

/// Returns an assignment of several parts.
pub(crate) fn large(job: &str, number: u64) -> Arc<Assignment> {
    let mut assignment = Assignment::clone(&empty(job, number));
    for n in 1..100_000_u64 {
        assignment.slices.split(SliceKey(n << 44));
    }
    Arc::new(assignment)
}

/// A server on a runtime of its own, so that it can die with all its connections at once.
pub(crate) struct TestNode {
    pub(crate) address: Address,
    stop: CancellationToken,
    runtime: Option<tokio::runtime::Runtime>,
}

impl TestNode {
    pub(crate) fn serve(hub: &Hub) -> Self {
        Self::serve_on(std::net::TcpListener::bind("127.0.0.1:0").unwrap(), hub)
    }

    /// Serves at the address of a dead node, as soon as its socket is closed.
    pub(crate) async fn serve_at(address: &Address, hub: &Hub) -> Self {
        let bound = async {
            loop {
                match std::net::TcpListener::bind(address.as_str()) {
                    Ok(listener) => return listener,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        };
        Self::serve_on(soon("the address of a dead node", bound).await, hub)
    }

    fn serve_on(listener: std::net::TcpListener, hub: &Hub) -> Self {
        let stop = CancellationToken::new();
        let routes = Routes::new(WatchService::new(hub.clone(), stop.clone()))
            .add_service(FlagsService::new(hub.clone(), stop.clone()))
            .add_service(DocumentsService::new(hub.clone(), stop.clone()));
        Self::serve_with(listener, routes, stop)
    }

    /// Sends these bytes to every watcher, and then stays silent.
    pub(crate) fn scripted(frames: Vec<Bytes>) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Self::serve_with(listener, Routes::new(ScriptedWatch(frames)), CancellationToken::new())
    }

    /// Serves only callers with this token.
    pub(crate) fn guarded(hub: &Hub, token: &'static str) -> Self {
        let stop = CancellationToken::new();
        let guard = move |request: Request<()>| match request.metadata().get("authorization") {
            Some(shown) if shown == format!("Bearer {token}").as_str() => Ok(request),
            _ => Err(Status::unauthenticated("the token is not this cluster's")),
        };
        let service = WatchService::new(hub.clone(), stop.clone());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Self::serve_with(listener, Routes::new(InterceptedService::new(service, guard)), stop)
    }

    fn serve_with(
        listener: std::net::TcpListener,
        routes: Routes,
        stop: CancellationToken,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let stopped = stop.clone();
        // This task ends with the runtime, which the node holds.
        runtime.spawn(async move {
            let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
            let server = Server::builder().add_routes(routes);
            server.serve_with_incoming_shutdown(incoming, stopped.cancelled()).await.unwrap();
        });
        Self { address, stop, runtime: Some(runtime) }
    }

    /// Stops properly: streams end with a status.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }
}

/// Closes all connections at once.
impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Relays bytes to a node until it is silenced.
pub(crate) struct SilencingRelay {
    pub(crate) address: Address,
    silent: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl SilencingRelay {
    pub(crate) async fn to(node: &TestNode) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let silent = CancellationToken::new();
        let target = node.address.clone();
        let silenced = silent.clone();
        let task = tokio::spawn(async move {
            let mut held = Vec::new();
            loop {
                let (mut near, _) = listener.accept().await.unwrap();
                let mut far = tokio::net::TcpStream::connect(target.as_str()).await.unwrap();
                // Both connections stay open in silence: neither end sees a close.
                let both = tokio::io::copy_bidirectional(&mut near, &mut far);
                tokio::select! {
                    _ = both => {}
                    () = silenced.cancelled() => {}
                }
                held.push((near, far));
            }
        });
        Self { address, silent, task }
    }

    pub(crate) fn go_silent(&self) {
        self.silent.cancel();
    }
}

impl Drop for SilencingRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Clone)]
struct ScriptedWatch(Vec<Bytes>);

impl NamedService for ScriptedWatch {
    const NAME: &'static str = "mandoline.v1.Assignments";
}

impl tower::Service<http::Request<Body>> for ScriptedWatch {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        let messages = stream::iter(self.0.clone()).chain(stream::pending());
        let frames = messages.map(|bytes| Ok::<_, Status>(http_body::Frame::data(bytes)));
        let body = Body::new(http_body_util::StreamBody::new(frames));
        let head = http::Response::builder().header("content-type", "application/grpc");
        std::future::ready(Ok(head.body(body).unwrap()))
    }
}

/// Returns documents at a version. Each has the version that last changed it.
pub(crate) fn documents(number: u64, all: &[(&str, u64)]) -> Arc<Documents> {
    let document = |&(name, changed): &(&str, u64)| {
        let text = format!("{name} {changed}").into();
        (name.parse().unwrap(), Document { version: changed, revision: generation(changed), text })
    };
    let by_name = all.iter().map(document).collect();
    Arc::new(Documents { version: generation(number), by_name })
}
