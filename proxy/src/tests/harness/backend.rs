//! Servers that act as tasks, and their responses.

use std::convert::Infallible;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::tests::harness::client::RawConnection;
use crate::tests::harness::waits::within;

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

pub(crate) fn text(text: impl Into<Bytes>) -> Response<Body> {
    Response::new(Full::new(text.into()).boxed_unsync())
}

pub(crate) fn status(status: u16, lines: &[(&str, &str)]) -> Response<Body> {
    let mut response = Response::builder().status(status);
    for (name, value) in lines {
        response = response.header(*name, *value);
    }
    response.body(Full::default().boxed_unsync()).unwrap()
}

/// A task: a real HTTP server with the behaviour of the test.
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    // Ends with the test.
    _tasks: JoinSet<()>,
}

impl Backend {
    /// A task that serves HTTP/1.1.
    pub(crate) fn serve<F>(
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        Self::serve_boxed(Version::HTTP_11, handler_factory(handler))
    }

    /// Does the same with HTTP/2 without TLS.
    pub(crate) fn serve_http2<F>(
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
    pub(crate) async fn echo(name: &'static str) -> Self {
        Self::serve(move |request| async move { text(format!("{name} {}", show(request).await)) })
            .await
    }

    /// A task that handles its raw connections.
    pub(crate) fn raw<F>(
        handle: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> impl Future<Output = Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::at(ANY_PORT, handle)
    }

    /// Does the same at a given address.
    pub(crate) fn at<F>(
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

    /// A task whose connections the test serves itself, and a function that returns its next
    /// connection.
    pub(crate) async fn manual() -> (Self, impl AsyncFnMut() -> RawConnection) {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let backend = Self::raw(move |stream| {
            // The test may have ended.
            drop(sender.send(RawConnection::new(stream)));
            async {}
        });
        (backend.await, async move || within("a connection", receiver.recv()).await.unwrap())
    }

    /// A task that reads the head of a request, sends these bytes and closes the connection.
    pub(crate) async fn script(bytes: &'static str) -> Self {
        Self::raw(move |stream| async move {
            let mut connection = RawConnection::new(stream);
            connection.head().await;
            connection.send(bytes).await;
        })
        .await
    }

    /// Returns an address without a listener. Only an explicit bind can take its port.
    pub(crate) async fn unused_address() -> SocketAddr {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // While the socket lives, a bind to port 0 never gets its port.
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
pub(crate) async fn show(request: Request<Incoming>) -> String {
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
