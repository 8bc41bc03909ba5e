//! The application that tests send requests to: a task that returns its name, and
//! forwards requests for keys of other tasks. The path chooses the action. The key is in the header
//! `x-shard-key`, unless the caller names another source.
//!
//! | path | action |
//! |---|---|
//! | `/t.Echo/Say` by gRPC | answers any string with the task's name |
//! | `/take` | reads the body to its end, and returns its length |
//! | `/give/N` | answers N bytes |
//! | `/left` | returns how many bodies broke off, in either direction |
//! | any other | answers with the task's name |

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::http::replay::BoxError;
use mandoline::{Clerk, Slicelet};
use mandoline_distributor::accept::Acceptor;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::Status;
use tonic_prost::ProstCodec;
use tower::{Layer, Service, service_fn};

/// The header that has the key by default.
pub const KEY_HEADER: &str = "x-shard-key";
/// Size of the pieces that are sent and read.
const PART_BYTES: usize = 64 * 1_024;

/// A body of any kind.
pub type AnyBody = UnsyncBoxBody<Bytes, BoxError>;

/// The application.
#[derive(Clone, Debug)]
pub struct EchoApp {
    name: Arc<str>,
    broken_bodies: Arc<AtomicU64>,
}

impl EchoApp {
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), broken_bodies: Arc::default() }
    }

    /// Serves the keys of `slicelet`, and forwards requests for the others.
    pub fn forwarding(
        self,
        slicelet: &Arc<Slicelet>,
        clerk: Clerk,
        key: KeyFrom,
    ) -> impl Service<
        Request<Incoming>,
        Response = Response<impl Body<Data = Bytes, Error: Into<BoxError>> + Send + use<>>,
        Error = Infallible,
        Future: Send,
    > + Clone
    + Send
    + use<> {
        let layer = BackhaulLayer::new(&self.name, Arc::clone(slicelet), clerk, key);
        layer.layer(service_fn(move |request| self.clone().respond(request)))
    }

    /// Answers a request.
    async fn respond<B>(self, request: Request<B>) -> Result<Response<AnyBody>, Infallible>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError> + Send,
    {
        let path = request.uri().path();
        if path == "/t.Echo/Say" {
            return Ok(self.echo_grpc(request).await);
        }
        if let Some(bytes) = path.strip_prefix("/give/") {
            let bytes = bytes.parse().unwrap_or(0);
            return Ok(Response::new(any_body(FillerBody {
                left: bytes,
                counter: BrokenBodyCounter(Some(self.broken_bodies)),
            })));
        }
        let text = match path {
            "/take" => self.count_bytes(request.into_body()).await.to_string(),
            "/left" => self.broken_bodies.load(Ordering::Relaxed).to_string(),
            _ => self.name.to_string(),
        };
        Ok(Response::new(any_body(Full::new(Bytes::from(text)))))
    }

    /// Reads a body until it ends or breaks off, and returns the number of bytes read.
    async fn count_bytes<B: Body<Data = Bytes>>(self, body: B) -> usize {
        let mut counter = BrokenBodyCounter(Some(self.broken_bodies));
        let mut body = Box::pin(body);
        let mut bytes = 0;
        loop {
            match body.frame().await {
                Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len),
                Some(Err(_)) => break,
                None => {
                    counter.mark_complete();
                    break;
                }
            }
        }
        bytes
    }

    async fn echo_grpc<B>(self, request: Request<B>) -> Response<AnyBody>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError> + Send,
    {
        let echo_grpc = service_fn(move |_: tonic::Request<String>| {
            let name = self.name.to_string();
            async move { Ok::<_, Status>(tonic::Response::new(name)) }
        });
        let mut grpc = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
        grpc.unary(echo_grpc, request.map(tonic::body::Body::new)).await.map(any_body)
    }
}

/// Counts a body when it is dropped before its end.
struct BrokenBodyCounter(Option<Arc<AtomicU64>>);

impl BrokenBodyCounter {
    /// Records that the body has reached its end, so that it is not counted.
    fn mark_complete(&mut self) {
        self.0 = None;
    }
}

impl Drop for BrokenBodyCounter {
    fn drop(&mut self) {
        if let Some(count) = self.0.take() {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A body of this many bytes.
struct FillerBody {
    left: u64,
    counter: BrokenBodyCounter,
}

/// Returns a body of this many bytes.
pub fn filler_body(bytes: u64) -> AnyBody {
    any_body(FillerBody { left: bytes, counter: BrokenBodyCounter(None) })
}

impl Body for FillerBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.left == 0 {
            self.counter.mark_complete();
            return Poll::Ready(None);
        }
        let bytes = self.left.min(PART_BYTES as u64);
        self.left -= bytes;
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&PART[..bytes as usize])))))
    }
}

/// The content of all bodies.
static PART: [u8; PART_BYTES] = [0; PART_BYTES];

/// Boxes a body of any kind.
pub fn any_body<B>(body: B) -> AnyBody
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    body.map_err(Into::into).boxed_unsync()
}

/// Serves HTTP/1.1 and HTTP/2 for as long as it is polled.
pub async fn serve<S, B>(listener: TcpListener, service: S)
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    // Dropping the set ends the connections.
    let mut connections = JoinSet::new();
    let mut listener = Acceptor::new(listener);
    loop {
        let (stream, _) = listener.accept().await;
        let service = TowerToHyperService::new(service.clone());
        connections.spawn(async move {
            // The server's buffers add as much to the memory for a body as the backhaul layer's.
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder.http1().max_buf_size(PART_BYTES);
            let window = 4 * PART_BYTES as u32;
            builder
                .http2()
                .initial_stream_window_size(window)
                .initial_connection_window_size(2 * window)
                .max_send_buf_size(PART_BYTES);
            // Clients may break a connection in any way.
            drop(builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await);
        });
        while connections.try_join_next().is_some() {}
    }
}
