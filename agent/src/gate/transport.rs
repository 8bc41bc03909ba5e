//! The gate's connections to its server.
//!
//! With HTTP/1.1, a request drives its connection itself until the head of its response has come.
//! Most bodies come with their head, so most requests never pass between two tasks.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{HOST, HeaderValue};
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mandoline::http::forwarding::UpstreamSocket;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::dial::{Socket, open_socket};
use mandoline_upstream::transport::Endpoint;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep};
use tower::Service;

/// How long a connection to the server is kept. Some servers close theirs after two seconds, and a
/// request that meets the close could not be repeated.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most bytes that wait for one stream of HTTP/2. Within a data centre this does not limit
/// throughput.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The largest window. All callers share the connection to the server, so slow ones must not fill
/// its window.
const SERVER_WINDOW_BYTES: u32 = u32::MAX >> 1;

/// Sends requests to one address. Their targets are paths.
pub(super) struct Transport<B> {
    host: HeaderValue,
    protocol: Protocol<B>,
}

enum Protocol<B> {
    Http1(Arc<Pool<B>>),
    Http2(Box<Client<Connector, B>>, Authority),
}

/// Whether a connection serves further requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    Always,
    Never,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The server has not seen the request.
    #[error("cannot connect")]
    Connect(#[source] Box<dyn Error + Send + Sync>),
    #[error(transparent)]
    Invalid(hyper::Error),
    #[error(transparent)]
    Broken(Box<dyn Error + Send + Sync>),
}

/// The connections of HTTP/1.1.
struct Pool<B> {
    connector: Connector,
    reuse: Reuse,
    /// The connections without a request, and since when. The oldest comes first.
    idle: Mutex<Vec<(Connection<B>, Instant)>>,
}

struct Connection<B> {
    sender: SendRequest<B>,
    /// Reads and writes, but only while it is polled. `None` once the connection has ended.
    driver: Option<BoxFuture<'static, hyper::Result<()>>>,
}

#[derive(Clone)]
struct Connector(Endpoint);

impl<B> Transport<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    pub(super) fn new(server: &Endpoint, is_http2: bool, reuse: Reuse) -> Self {
        let host = HeaderValue::from_str(server.host()).expect("an address fits a header");
        let connector = Connector(server.clone());
        if !is_http2 {
            let pool = Arc::new(Pool { connector, reuse, idle: Mutex::default() });
            if reuse == Reuse::Always {
                // It ends with the pool.
                drop(tokio::spawn(Pool::close_idle(Arc::downgrade(&pool))));
            }
            return Self { host, protocol: Protocol::Http1(pool) };
        }

        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(usize::from(reuse == Reuse::Always))
            .http2_only(true)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(SERVER_WINDOW_BYTES)
            .build(connector);
        let authority = server.host().parse().expect("an address is an authority");
        Self { host, protocol: Protocol::Http2(Box::new(client), authority) }
    }

    /// Returns once the head of the response has come. To cancel the request, drop the future.
    pub(super) async fn send(
        &self,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, SendError> {
        match &self.protocol {
            Protocol::Http1(pool) => {
                request.headers_mut().entry(HOST).or_insert_with(|| self.host.clone());
                pool.send(request).await
            }
            Protocol::Http2(client, authority) => {
                let mut target = std::mem::take(request.uri_mut()).into_parts();
                target.scheme = Some(Scheme::HTTP);
                target.authority = Some(authority.clone());
                *request.uri_mut() = Uri::from_parts(target).expect("the target is a path");
                Ok(client.request(request).await?)
            }
        }
    }
}

impl<B> Pool<B>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    async fn send(
        self: &Arc<Self>,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, SendError> {
        loop {
            let (mut connection, is_reused) = match self.take_idle() {
                Some(idle) => (idle, true),
                None => (Box::pin(self.connect()).await?, false),
            };
            let mut response = pin!(unconstrained(connection.sender.try_send_request(request)));
            let result = poll_fn(|context| {
                connection.drive(context);
                // Only the driver can end this future, so it needs to wake nobody. That holds only
                // because it does not yield when its task has used up its budget.
                response.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            });
            let mut error = match result.await {
                Ok(response) => {
                    self.finish(connection);
                    return Ok(response);
                }
                Err(error) => error,
            };
            match error.take_message() {
                // The connection had ended before the request was written.
                Some(unsent) if is_reused => request = unsent,
                _ => return Err(error.into_error().into()),
            }
        }
    }

    /// Returns the newest connection that the server has not closed.
    fn take_idle(&self) -> Option<Connection<B>> {
        loop {
            let (mut connection, since) = lock(&self.idle).pop()?;
            // This also takes the waker of the connection's last request away.
            connection.drive(&mut Context::from_waker(Waker::noop()));
            if connection.is_idle() && since.elapsed() < IDLE_TIMEOUT {
                return Some(connection);
            }
        }
    }

    async fn connect(&self) -> Result<Connection<B>, SendError> {
        let socket = self.connector.open().await;
        let socket = socket.map_err(|error| SendError::Connect(error.into()))?;
        let (sender, driver) = http1::handshake(socket).await?;
        Ok(Connection { sender, driver: Some(Box::pin(driver.with_upgrades())) })
    }

    /// Takes a connection after the head of its response. If more is to come, a task of its own
    /// drives the connection until the exchange ends or is given up.
    fn finish(self: &Arc<Self>, mut connection: Connection<B>) {
        if connection.is_idle() || connection.driver.is_none() {
            return self.keep(connection);
        }
        let pool = Arc::clone(self);
        drop(tokio::spawn(async move {
            poll_fn(|context| {
                connection.drive(context);
                let is_over = connection.is_idle() || connection.driver.is_none();
                if is_over { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            pool.keep(connection);
        }));
    }

    fn keep(&self, connection: Connection<B>) {
        if self.reuse == Reuse::Always && connection.is_idle() {
            lock(&self.idle).push((connection, Instant::now()));
        }
    }

    /// A server with a thread for each connection gets those threads back.
    async fn close_idle(pool: Weak<Self>) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            let Some(pool) = pool.upgrade() else { return };
            lock(&pool.idle).retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
        }
    }
}

impl<B> Connection<B> {
    /// A driver that fails gives its error to the request or the body that it was working for.
    fn drive(&mut self, context: &mut Context<'_>) {
        self.driver.take_if(|driver| driver.as_mut().poll(context).is_ready());
    }

    /// Returns true if the last exchange is over in both directions, and another may follow.
    fn is_idle(&self) -> bool {
        self.driver.is_some() && self.sender.is_ready()
    }
}

impl Connector {
    async fn open(&self) -> io::Result<TokioIo<UpstreamSocket<Socket>>> {
        Ok(TokioIo::new(open_socket(&self.0).await?.into()))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<UpstreamSocket<Socket>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.open().await })
    }
}

impl From<hyper::Error> for SendError {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() { Self::Invalid(error) } else { Self::Broken(error.into()) }
    }
}

impl From<legacy::Error> for SendError {
    fn from(error: legacy::Error) -> Self {
        if error.is_connect() { Self::Connect(error.into()) } else { Self::Broken(error.into()) }
    }
}
