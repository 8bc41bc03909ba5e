//! Invalid input through every entry point: each row of the table of errors in `http/mod.rs`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, VIA};
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_distributor::hub::Hub;
use mandoline_distributor::serve::WatchService;
use mandoline_proto::pb;
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::server::NamedService;
use tonic::transport::{Endpoint, Server};
use tonic::{Code, Status};
use tonic_prost::ProstCodec;
use tower::{Layer, Service, ServiceExt, service_fn};

use super::kit::{Echo, Fleet, MIDDLE, TEST_TIMEOUT};
use crate::clerk::{Clerk, State};
use crate::http::backhaul::BackhaulLayer;
use crate::http::channel::Channel;
use crate::http::headers::{HOPS, PROXY_STATUS};
use crate::http::key::KeyFrom;
use crate::http::ownership::OwnershipLayer;
use crate::http::route::{RouteError, RouteLayer, Routing};
use crate::retry::AttemptsError;
use crate::slicelet::Slicelet;
use crate::snapshot::NoTask;

const KEY: &str = "x-shard-key";
/// The timeout for requests that no task accepts.
const SHORT: Duration = Duration::from_millis(50);

fn key() -> KeyFrom {
    KeyFrom::header(KEY)
}

fn with_keys(keys: &[&str]) -> Request<Empty<Bytes>> {
    let mut request = Request::get("/").body(Empty::new()).unwrap();
    for key in keys {
        request.headers_mut().append(KEY, HeaderValue::from_str(key).unwrap());
    }
    request
}

fn as_grpc(mut request: Request<Empty<Bytes>>) -> Request<Empty<Bytes>> {
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request
}

/// Returns a task that always answers with its name.
fn named(
    name: &'static str,
) -> impl Service<
    Request<Empty<Bytes>>,
    Response = Response<Full<Bytes>>,
    Error = Infallible,
    Future: Send,
> + Clone {
    service_fn(move |_| async move { Ok(Response::new(Full::new(Bytes::from(name)))) })
}

/// Returns a routing with a short timeout.
fn routing(clerk: &Clerk) -> Routing {
    Routing::with_timeout(clerk.clone(), key(), SHORT)
}

/// Sends a request through `RouteLayer`.
async fn route(clerk: &Clerk, keys: &[&str]) -> Result<Response<Incoming>, RouteError> {
    let client = Client::builder(TokioExecutor::new()).build_http();
    RouteLayer::from(routing(clerk)).layer(client).oneshot(with_keys(keys)).await
}

/// Makes one call through a gRPC channel.
async fn call(clerk: &Clerk, keys: &[&str]) -> Status {
    let channel = Channel::builder(clerk.clone(), key()).timeout(SHORT).build();
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let mut request = tonic::Request::new("a".to_owned());
    for key in keys {
        request.metadata_mut().append(KEY, key.parse().unwrap());
    }
    let path = PathAndQuery::from_static("/t.Echo/Each");
    let codec = ProstCodec::<String, String>::default();
    client.unary(request, path, codec).await.expect_err("nobody can take it")
}

/// Sends a request to a forwarding application, by HTTP and by gRPC.
async fn backhaul(layer: &BackhaulLayer, request: Request<Empty<Bytes>>) -> [Response<()>; 2] {
    let plain = layer.layer(named("here")).oneshot(request.clone()).await.unwrap();
    let grpc = layer.layer(named("here")).oneshot(as_grpc(request)).await.unwrap();
    [plain, grpc].map(|response| response.map(drop))
}

fn code(response: &Response<()>) -> Code {
    let status = response.headers().get(Status::GRPC_STATUS).expect("it is an answer of gRPC");
    Code::from_bytes(status.as_bytes())
}

/// Returns an assignment with everything at task `t1` and this address.
fn all_at(address: &str) -> Arc<Assignment> {
    let generation = Generation { incarnation: 1, number: 1 };
    let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
    let session = SessionId(1);
    let info = TaskInfo::new("t1".parse().unwrap(), 1, address.parse().unwrap());
    assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
    let replicas = Replicas::One(Replica { session, since: generation });
    assignment.slices =
        SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
    Arc::new(assignment)
}

/// Returns the application of task `t2`, which owns nothing of `assignment`.
fn forwards(clerk: &Clerk, assignment: &Arc<Assignment>) -> BackhaulLayer {
    let slicelet = Arc::new(Slicelet::frozen(SessionId(2), Arc::clone(assignment)));
    BackhaulLayer::routed("t2", slicelet, routing(clerk))
}

#[tokio::test]
async fn a_request_without_one_usable_key_is_refused_alike_by_all() {
    let fleet = Fleet::of(2).await;
    fleet.give(&[(SliceKey::MIN, 1), (MIDDLE, 2)]).await;
    let slicelet = &fleet.tasks[0].slicelet;
    let long = "x".repeat(1 << 20);
    let cases: [(&[&str], KeyError, u16); 5] = [
        (&[], KeyError::NoKey, 400),
        (&["a", "b"], KeyError::Twice, 400),
        (&["a", "a"], KeyError::Twice, 400),
        (&[""], KeyError::Empty, 400),
        (&[&long], KeyError::TooLong(1 << 20), 431),
    ];
    for (keys, miss, status) in cases {
        let by_route = route(&fleet.clerk, keys).await.unwrap_err();
        assert!(matches!(by_route, RouteError::Key(found) if found == miss), "{by_route}");
        let by_channel = call(&fleet.clerk, keys).await;
        assert_eq!(by_channel.code(), Code::InvalidArgument, "{by_channel}");
        assert!(by_channel.message().contains(&miss.to_string()), "{by_channel}");

        let own = OwnershipLayer::new(Arc::clone(slicelet), key());
        let response = own.layer(named("here")).oneshot(with_keys(keys)).await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{miss}");
        let response = own.layer(named("here")).oneshot(as_grpc(with_keys(keys))).await.unwrap();
        assert_eq!(code(&response.map(drop)), Code::InvalidArgument, "{miss}");

        let layer = BackhaulLayer::new("t1", Arc::clone(slicelet), fleet.clerk.clone(), key());
        let [plain, grpc] = backhaul(&layer, with_keys(keys)).await;
        assert_eq!(plain.status().as_u16(), status, "{miss}");
        assert_eq!(code(&grpc), Code::InvalidArgument, "{miss}");
    }
}

#[tokio::test]
async fn an_address_that_does_not_resolve_is_an_owner_that_is_not_reached() {
    // Longer than a label of a host name may be, so no DNS server is asked.
    let address = format!("{}.example:80", "x".repeat(64));
    let assignment = all_at(&address);
    let clerk = Clerk::frozen(Arc::clone(&assignment));
    let error = route(&clerk, &["a"]).await.unwrap_err();
    let RouteError::Task { address: failed_at, source } = &error else { panic!("{error}") };
    assert_eq!(failed_at.as_str(), address);
    assert!(format!("{source:?}").contains("dns"), "{source:?}");
    let status = call(&clerk, &["a"]).await;
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains(&address), "{status}");
    let [plain, grpc] = backhaul(&forwards(&clerk, &assignment), with_keys(&["a"])).await;
    assert_eq!(plain.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(plain.headers()[PROXY_STATUS], "t2; error=connection_terminated");
    assert_eq!(code(&grpc), Code::Unavailable);
}

/// Sends a message when it is dropped.
struct Leaves(mpsc::UnboundedSender<()>);

impl Drop for Leaves {
    fn drop(&mut self) {
        // The test may be over.
        self.0.send(()).ok();
    }
}

#[tokio::test]
async fn a_task_that_accepts_and_never_answers_costs_the_caller_s_own_time() {
    let mut fleet = Fleet::of(2).await;
    let (left, mut has_left) = mpsc::unbounded_channel();
    let (on_request, mut arrivals) = mpsc::unbounded_channel();
    fleet.tasks[0].serve(service_fn(move |_: Request<Incoming>| {
        let leaves = Leaves(left.clone());
        on_request.send(()).unwrap();
        async move {
            let _leaves = leaves;
            std::future::pending::<Result<Response<Empty<Bytes>>, Infallible>>().await
        }
    }));
    let slicelet = Arc::clone(&fleet.tasks[1].slicelet);
    let layer = BackhaulLayer::new("t2", slicelet, fleet.clerk.clone(), key());
    fleet.tasks[1].serve(layer.layer(service_fn(|_: Request<Incoming>| async {
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    })));
    let mut soon = async |what: &str| {
        let gone = async { (arrivals.recv().await, has_left.recv().await) };
        tokio::time::timeout(TEST_TIMEOUT, gone).await.unwrap_or_else(|_| panic!("{what} hangs"));
    };
    // The caller has its own timeout, with and without an application in between. The owner notices
    // that it has left.
    let late = tokio::time::timeout(SHORT, route(&fleet.clerk, &["a"])).await;
    assert!(late.is_err(), "the owner never answers");
    soon("straight").await;
    let mut request = with_keys(&["a"]);
    *request.uri_mut() = format!("http://{}/", fleet.tasks[1].address).parse().unwrap();
    let client = Client::builder(TokioExecutor::new()).build_http();
    assert!(tokio::time::timeout(SHORT, client.request(request)).await.is_err());
    soon("forwarded").await;
    // A gRPC call carries its timeout, and both ends obey it.
    let forwarding = format!("http://{}", fleet.tasks[1].address);
    let forwarding = Endpoint::from_shared(forwarding).unwrap().connect_lazy();
    for (straight, what) in [(true, "by the stub"), (false, "forwarded by gRPC")] {
        let mut request = tonic::Request::new("a".to_owned());
        request.metadata_mut().insert(KEY, "a".parse().unwrap());
        request.set_timeout(SHORT);
        let path = PathAndQuery::from_static("/t.Echo/Each");
        let codec = ProstCodec::default();
        let status = if straight {
            let mut client = Grpc::new(fleet.clerk.channel(key()));
            client.ready().await.unwrap();
            client.unary::<String, String, _>(request, path, codec).await
        } else {
            let mut client = Grpc::new(forwarding.clone());
            client.ready().await.unwrap();
            client.unary::<String, String, _>(request, path, codec).await
        };
        let status = status.expect_err("the owner never answers");
        assert!(matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled), "{status}");
        soon(what).await;
    }
}

/// A source that sends the assignment of job `impostor` for any job.
#[derive(Clone)]
struct Impostor(WatchService);

impl NamedService for Impostor {
    const NAME: &'static str = WatchService::NAME;
}

impl Service<Request<Body>> for Impostor {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = <WatchService as Service<Request<Body>>>::Future;

    fn poll_ready(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let asks = pb::WatchRequest { job: "impostor".to_owned(), ..Default::default() };
        let message = asks.encode_to_vec();
        let mut framed = vec![0];
        framed.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        framed.extend(message);
        self.0.call(request.map(|_| Body::new(Full::new(Bytes::from(framed)))))
    }
}

/// Serves watches and returns the address.
async fn source<S>(service: S) -> String
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serve = Server::builder().add_service(service);
    // Ends with the test's runtime.
    drop(tokio::spawn(serve.serve_with_incoming(TcpListenerStream::new(listener))));
    address
}

#[tokio::test]
async fn an_assignment_from_an_impostor_job_is_not_routed_by() {
    // The assignment names a task that would answer.
    let mut fleet = Fleet::of(1).await;
    fleet.tasks[0].serve(Echo("t1".to_owned()));
    let honest = all_at(&fleet.tasks[0].address.to_string());
    let hub = Hub::new();
    let newer = Generation { incarnation: 1, number: 1_000 };
    let job = "impostor".parse().unwrap();
    hub.publish(Arc::new(Assignment { job, generation: newer, ..(*honest).clone() }), None);
    let service = WatchService::new(hub, CancellationToken::new());
    let impostor = source(Impostor(service)).await;
    let builder = Clerk::builder("kv");
    let clerk = builder.sources([&impostor]).start().unwrap();
    let notified = async {
        loop {
            match clerk.state() {
                State::Empty { why, .. } if why.contains("sent job impostor") => break,
                State::Empty { .. } => tokio::task::yield_now().await,
                other => panic!("it was believed: {other:?}"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, notified).await.expect("it is told");

    let error = route(&clerk, &["a"]).await.unwrap_err();
    assert!(matches!(error, RouteError::GaveUp(AttemptsError::NoTask(NoTask::Unknown))), "{error}");
    let status = call(&clerk, &["a"]).await;
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("no assignment is known"), "{status}");
    let [plain, grpc] = backhaul(&forwards(&clerk, &honest), with_keys(&["a"])).await;
    assert_eq!(plain.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(plain.headers()[PROXY_STATUS], "t2; error=destination_unavailable");
    assert_eq!(code(&grpc), Code::Unavailable);

    // Beside an honest source it does no harm.
    let hub = Hub::new();
    hub.publish(Arc::clone(&honest), None);
    let honest = source(WatchService::new(hub, CancellationToken::new())).await;
    let sources = [impostor, honest];
    let clerk = Clerk::builder("kv").sources(sources).start().unwrap();
    tokio::time::timeout(TEST_TIMEOUT, clerk.ready()).await.expect("the honest one is heard");
    assert_eq!(clerk.route(b"a").unwrap().generation().number, 1);
}

#[tokio::test]
async fn a_forwarded_request_that_comes_back_ends() {
    // Each task takes the other for the owner. The second has no hop left, and refuses.
    let mut fleet = Fleet::of(2).await;
    for task in &mut fleet.tasks {
        let name = task.name();
        let clerk = fleet.clerk.clone();
        let layer = BackhaulLayer::routed(&name, Arc::clone(&task.slicelet), routing(&clerk));
        task.serve(layer.layer(service_fn(|_: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Full::new(Bytes::from("here"))))
        })));
    }
    fleet.give(&[(SliceKey::MIN, 2)]).await;
    let elsewhere = all_at(&fleet.tasks[0].address.to_string());
    fleet.tasks[1].slicelet.take(
        SessionId(2),
        Arc::new(Assignment {
            generation: Generation { incarnation: 1, number: 9 },
            ..(*elsewhere).clone()
        }),
    );
    let mut request = with_keys(&["a"]);
    *request.uri_mut() = format!("http://{}/", fleet.tasks[0].address).parse().unwrap();
    let client = Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()[PROXY_STATUS], "t1; error=destination_unavailable");
    let sentence = response.into_body().collect().await.unwrap().to_bytes();
    assert!(sentence.starts_with(b"no task accepted key"), "{sentence:?}");
    // A request that was here before is a loop. Without hops left, a task that is not the owner
    // refuses it.
    let layer = forwards(&Clerk::frozen(Arc::clone(&elsewhere)), &elsewhere);
    let mut request = with_keys(&["a"]);
    request.headers_mut().insert(VIA, HeaderValue::from_static("2 t7, 2 t2"));
    let [plain, grpc] = backhaul(&layer, request).await;
    assert_eq!(plain.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(plain.headers()[PROXY_STATUS], "t2; error=proxy_loop_detected");
    assert_eq!(code(&grpc), Code::Internal);
    let mut request = with_keys(&["a"]);
    request.headers_mut().insert(HOPS, HeaderValue::from_static("0"));
    let [plain, grpc] = backhaul(&layer, request).await;
    assert_eq!(plain.status(), StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(code(&grpc), Code::FailedPrecondition);
}
