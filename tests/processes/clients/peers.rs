//! The sources and tasks of a recording. They decide nothing: each hands its calls to the player.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::mpsc::Sender;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::get;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use mandoline_core::model::generation::Generation;
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_server::{Assignments, AssignmentsServer};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tower::{BoxError, Service, service_fn};

use crate::clients::event::Event;

/// A watch that a client has opened. Dropping it ends it.
pub(super) struct Watch {
    pub(super) source: SocketAddr,
    pub(super) known: Option<Generation>,
    pub(super) events: UnboundedSender<Event>,
}

/// A request at a task. Without a response, its connection breaks.
pub(super) struct TaskRequest {
    pub(super) task: &'static str,
    pub(super) method: http::Method,
    pub(super) response: oneshot::Sender<Response>,
}

/// A server on a free port. Dropping it closes its port and connections.
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    _server: AbortOnDropHandle<()>,
}

impl Peer {
    /// Starts a source for watches of both kinds.
    pub(super) async fn source(watches: Sender<Watch>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let source = Source { address: listener.local_addr().unwrap(), watches };
        let grpc = AssignmentsServer::new(source.clone());
        let routes = axum::Router::new()
            .route("/api/v1/jobs/kv/watch", get(async move |request| source.events(&request)))
            .route_service("/mandoline.v1.Assignments/Watch", grpc);
        Self::serve(listener, routes)
    }

    pub(super) async fn task(task: &'static str, requests: Sender<TaskRequest>) -> Self {
        let service = service_fn(move |request: Request<Incoming>| {
            let (response, responded) = oneshot::channel();
            drop(requests.send(TaskRequest { task, method: request.method().clone(), response }));
            responded
        });
        Self::serve(TcpListener::bind("127.0.0.1:0").await.unwrap(), service)
    }

    fn serve<S>(listener: TcpListener, service: S) -> Self
    where
        S: Service<Request<Incoming>, Response = Response> + Clone + Send + 'static,
        S::Error: Into<BoxError>,
        S::Future: Send,
    {
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            // Locals drop in reverse order, so the port closes before its connections.
            let port = listener;
            while let Ok((stream, _)) = port.accept().await {
                let service = TowerToHyperService::new(service.clone());
                connections.spawn(async move {
                    let server = auto::Builder::new(TokioExecutor::new());
                    drop(server.serve_connection(TokioIo::new(stream), service).await);
                });
            }
        });
        Self { address, _server: AbortOnDropHandle::new(server) }
    }
}

#[derive(Clone)]
struct Source {
    address: SocketAddr,
    watches: Sender<Watch>,
}

impl Source {
    fn open(&self, known: Option<Generation>) -> UnboundedReceiver<Event> {
        let (events, stream) = unbounded_channel();
        drop(self.watches.send(Watch { source: self.address, known, events }));
        stream
    }

    fn events(&self, request: &Request) -> Response {
        let header = request.headers().get("last-event-id").map(|id| id.to_str().unwrap());
        let known = header.or_else(|| request.uri().query()?.strip_prefix("known="));
        let events = self.open(known.map(|known| known.parse().unwrap()));
        let texts = stream::unfold(events, async |mut events| {
            // A comment shows that the source lives.
            let text = match timeout(Duration::from_secs(1), events.recv()).await {
                Ok(event) => event?.text,
                Err(_) => ":\n\n".to_owned(),
            };
            Some((Ok::<_, Infallible>(text), events))
        });
        let response = Response::builder().header("content-type", "text/event-stream");
        response.body(Body::from_stream(texts)).unwrap()
    }
}

#[tonic::async_trait]
impl Assignments for Source {
    type WatchStream = BoxStream<'static, tonic::Result<pb::Update>>;

    async fn watch(
        &self,
        request: tonic::Request<pb::WatchRequest>,
    ) -> tonic::Result<tonic::Response<Self::WatchStream>> {
        let events = self.open(request.get_ref().known.map(Generation::from));
        let messages = UnboundedReceiverStream::new(events).map(|event| event.message).map(Ok);
        Ok(tonic::Response::new(messages.boxed()))
    }
}
