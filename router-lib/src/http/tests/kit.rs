//! Tasks of a job in this process, each with its own socket, and a gRPC service with all four kinds
//! of calls.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use http::{Request, Response};
use http_body::Body;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_distributor::hub::Hub;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::util::{BoxCloneService, MapResult};
use tower::{Service, service_fn};

use crate::clerk::Clerk;
use crate::http::replay::BoxError;
use crate::slicelet::Slicelet;

/// Longer than any test takes; only a hang reaches it.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Tasks of one job: session n is task `t<n>`.
pub(super) struct Fleet {
    pub(super) hub: Hub,
    pub(super) clerk: Clerk,
    pub(super) tasks: Vec<Member>,
    exclusive: bool,
    generation: AtomicU64,
}

pub(super) struct Member {
    pub(super) session: SessionId,
    pub(super) slicelet: Arc<Slicelet>,
    pub(super) address: SocketAddr,
    /// The task's region label, from the next assignment on.
    pub(super) region: Option<&'static str>,
    listener: Option<TcpListener>,
    server: Option<JoinHandle<()>>,
}

impl Member {
    pub(super) fn name(&self) -> String {
        format!("t{}", self.session.0)
    }

    /// Starts the task's server with this service.
    pub(super) fn serve<S, B>(&mut self, service: S)
    where
        S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Send,
        BoxError: From<S::Error>,
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let service = MapResult::new(service, box_result::<B, S::Error>);
        self.serve_boxed(BoxCloneService::new(service));
    }

    fn serve_boxed(&mut self, service: BoxedService) {
        self.server = Some(tokio::spawn(accept(self.take_listener(), service)));
    }

    /// Returns the task's listener, for a test that plays the server itself.
    pub(super) fn take_listener(&mut self) -> TcpListener {
        self.listener.take().expect("it serves once")
    }

    /// Stops the server and breaks its connections.
    pub(super) fn stop(&mut self) {
        drop(self.listener.take());
        self.server.take().inspect(JoinHandle::abort);
    }

    /// Returns true if no server listens at the address.
    pub(super) fn is_stopped(&self) -> bool {
        std::net::TcpStream::connect(self.address).is_err()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.stop();
    }
}

/// One type for the services of all tests, so that hyper's server is compiled only once.
type BoxedService = BoxCloneService<Request<Incoming>, BoxedResponse, BoxError>;
type BoxedResponse = Response<UnsyncBoxBody<Bytes, BoxError>>;

fn box_result<B, E>(result: Result<Response<B>, E>) -> Result<BoxedResponse, BoxError>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    E: Into<BoxError>,
{
    match result {
        Ok(response) => {
            Ok(response.map(|body| UnsyncBoxBody::new(body.map_err(Into::<BoxError>::into))))
        }
        Err(error) => Err(error.into()),
    }
}

async fn accept(listener: TcpListener, service: BoxedService) {
    // Dropped together with its connections.
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let service = TowerToHyperService::new(service.clone());
        let builder = auto::Builder::new(TokioExecutor::new());
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        // Connection errors are ignored here, because the client sees them.
        connections.spawn(connection.into_owned().map(drop));
    }
}

impl Fleet {
    /// Starts with this number of tasks; the first owns everything.
    pub(super) async fn of(tasks: u64) -> Self {
        Self::new(tasks, false).await
    }

    /// Does the same for an exclusive job.
    pub(super) async fn exclusive(tasks: u64) -> Self {
        Self::new(tasks, true).await
    }

    async fn new(tasks: u64, exclusive: bool) -> Self {
        let hub = Hub::new();
        let clerk = Clerk::follow_hub(&hub, "kv".parse().unwrap()).unwrap();
        let mut fleet =
            Self { hub, clerk, tasks: Vec::new(), exclusive, generation: AtomicU64::new(0) };
        for n in 1..=tasks {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let session = SessionId(n);
            let start = Arc::new(fleet.assignment(&[], 0));
            let slicelet = Arc::new(Slicelet::frozen(session, start));
            let listener = Some(listener);
            fleet.tasks.push(Member {
                session,
                slicelet,
                address,
                region: None,
                listener,
                server: None,
            });
        }
        fleet.give(&[(SliceKey::MIN, 1)]).await;
        fleet
    }

    fn assignment(&self, runs: &[(SliceKey, u64)], number: u64) -> Assignment {
        let job = "kv".parse().unwrap();
        let generation = Generation { incarnation: 1, number };
        let mut assignment = match self.exclusive {
            true => Assignment::exclusive(job, generation),
            false => Assignment::new(job, generation),
        };
        for Member { session, address, region, .. } in &self.tasks {
            if runs.iter().any(|(_, owner)| *owner == session.0) {
                let name = format!("t{}", session.0).parse().unwrap();
                let mut info = TaskInfo::new(name, session.0, address.to_string().parse().unwrap());
                let region = region.map(|region| ("region".to_owned(), region.to_owned()));
                info.labels.extend(region);
                assignment.tasks.insert(*session, Arc::new(Task::new(*session, info)));
            }
        }
        let run = |(first, owner): &(SliceKey, u64)| {
            let owner = Replica { session: SessionId(*owner), since: generation };
            let replicas = match self.exclusive {
                true => Replicas::Owner(Some(owner)),
                false => Replicas::One(owner),
            };
            (*first, SliceAssignment { replicas, token: generation, ..SliceAssignment::default() })
        };
        if !runs.is_empty() {
            assignment.slices = SliceMap::from_runs(runs.iter().map(run).collect()).unwrap();
        }
        assignment
    }

    /// Assigns each run to a task, and informs the tasks but no caller.
    pub(super) fn give_quietly(&self, runs: &[(SliceKey, u64)]) -> Arc<Assignment> {
        let number = self.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let assignment = Arc::new(self.assignment(runs, number));
        for task in &self.tasks {
            task.slicelet.take(task.session, Arc::clone(&assignment));
        }
        assignment
    }

    /// Assigns each run to a task, and informs tasks and callers.
    pub(super) async fn give(&self, runs: &[(SliceKey, u64)]) {
        let assignment = self.give_quietly(runs);
        self.hub.publish(Arc::clone(&assignment), None);
        self.clerk.wait_for(assignment.generation, TEST_TIMEOUT).await.unwrap();
    }
}

/// The start of the upper half of all keys.
pub(super) const MIDDLE: SliceKey = SliceKey(1 << 63);

/// Returns a key in one half.
pub(super) fn key_in(upper: bool) -> String {
    let mut keys = (0..).map(|n| format!("key-{n}"));
    keys.find(|key| (SliceKey::of(key.as_bytes()) >= MIDDLE) == upper).unwrap()
}

/// Waits until a condition holds.
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.unwrap_or_else(|_| panic!("waited for {what}"));
}

type Strings = Pin<Box<dyn Stream<Item = Result<String, Status>> + Send>>;

/// A gRPC service that puts its name before each message. It answers each message, or by
/// `/t.Echo/All` all of them at once.
#[derive(Clone)]
pub(super) struct Echo(pub(super) String);

impl<B> Service<Request<B>> for Echo
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
{
    type Response = Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let name = self.0.clone();
        let request = request.map(tonic::body::Body::new);
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
            if request.uri().path() == "/t.Echo/All" {
                let all = service_fn(move |request: tonic::Request<Streaming<String>>| {
                    let name = name.clone();
                    async move {
                        let all: Vec<String> =
                            request.into_inner().map(Result::unwrap).collect().await;
                        Ok::<_, Status>(tonic::Response::new(format!("{name}:{}", all.concat())))
                    }
                });
                return Ok(grpc.client_streaming(all, request).await);
            }
            let each = service_fn(move |request: tonic::Request<Streaming<String>>| {
                let name = name.clone();
                async move {
                    let each = request.into_inner();
                    let each = each.map(move |text| text.map(|text| format!("{name}:{text}")));
                    Ok::<_, Status>(tonic::Response::new(Box::pin(each) as Strings))
                }
            });
            Ok(grpc.streaming(each, request).await)
        })
    }
}
