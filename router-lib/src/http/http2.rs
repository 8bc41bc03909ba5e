//! HTTP/2 connections to other tasks, one for each task and shared by all requests.
//!
//! A request keeps its client's authority. hyper-util's client cannot do this: it selects the
//! connection by the authority, which would have to be the task's address.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use http_body::Body;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;
use tracing::debug;

use crate::http::connect::{DemandsTls, TaskConnector};
use crate::http::replay::BoxError;

/// The time for which an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The buffer of a connection for request data that the task has not accepted: a few reads of a
/// socket.
pub(super) const BUFFER_BYTES: usize = 64 * 1_024;
/// The window of one response: the data that a task may send ahead of a slow client. It bounds the
/// memory for one body, and the speed over a long distance: 12 MiB/s over 40 ms.
const WINDOW_BYTES: u32 = 512 * 1_024;
/// The window of a whole connection: the maximum of the protocol. With less, a few slow clients
/// would block all other responses from the task.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The error for a failed connection: the task has not seen the request.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {to}")]
pub(super) struct NotConnected {
    to: Authority,
    source: BoxError,
}

/// The future of a response.
pub(super) type PendingResponse =
    Pin<Box<dyn Future<Output = Result<Response<Incoming>, BoxError>> + Send>>;

/// The connections to all tasks.
pub(super) struct Http2Connections<B> {
    connector: TaskConnector,
    tasks: Mutex<HashMap<Authority, Arc<TaskConnection<B>>>>,
}

/// The connection to one task.
struct TaskConnection<B> {
    // Locked while the connection opens, so that there is only one.
    open: tokio::sync::Mutex<Option<SendRequest<B>>>,
    last_used: Mutex<Instant>,
}

impl<B> Http2Connections<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    pub(super) fn new(connector: TaskConnector) -> Arc<Self> {
        Arc::new(Self { connector, tasks: Mutex::default() })
    }

    /// Sends a request to the task at an address.
    pub(super) fn send(self: &Arc<Self>, to: Authority, request: Request<B>) -> PendingResponse {
        let connections = Arc::clone(self);
        Box::pin(async move { connections.exchange(to, request).await })
    }

    async fn exchange(
        &self,
        to: Authority,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, BoxError> {
        let connection = self.connection(&to);
        let demands_tls = request.extensions().get::<DemandsTls>().is_some();
        let scheme = if demands_tls { Scheme::HTTPS } else { Scheme::HTTP };
        loop {
            let (mut sender, is_reused) = self.sender(&scheme, &to, &connection).await?;
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            match error.take_message() {
                // The connection had ended before the request was written.
                Some(unsent) if is_reused => request = unsent,
                _ => return Err(error.into_error().into()),
            }
        }
    }

    fn connection(&self, to: &Authority) -> Arc<TaskConnection<B>> {
        let mut tasks = lock(&self.tasks);
        let now = Instant::now();
        if let Some(connection) = tasks.get(to) {
            *lock(&connection.last_used) = now;
            return Arc::clone(connection);
        }
        // Requests in progress keep their connection open by themselves.
        tasks.retain(|_, connection| now < *lock(&connection.last_used) + IDLE_TIMEOUT);
        let open = tokio::sync::Mutex::default();
        let last_used = Mutex::new(now);
        let connection = Arc::new(TaskConnection { open, last_used });
        tasks.insert(to.clone(), Arc::clone(&connection));
        connection
    }

    /// Returns the connection to a task, and true if it was already open.
    async fn sender(
        &self,
        scheme: &Scheme,
        to: &Authority,
        connection: &TaskConnection<B>,
    ) -> Result<(SendRequest<B>, bool), BoxError> {
        let mut open = connection.open.lock().await;
        if let Some(sender) = open.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok((sender.clone(), true));
        }
        let opened = self.connect(scheme, to).await;
        let sender = opened.map_err(|source| NotConnected { to: to.clone(), source })?;
        *open = Some(sender.clone());
        Ok((sender, false))
    }

    async fn connect(&self, scheme: &Scheme, to: &Authority) -> Result<SendRequest<B>, BoxError> {
        let uri = Uri::builder().scheme(scheme.clone()).authority(to.clone()).path_and_query("/");
        let stream = TokioIo::new(self.connector.clone().connect(uri.build()?).await?);
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(BUFFER_BYTES);
        let (sender, connection) = builder.handshake(stream).await?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                debug!(%error, "Connection to a task broke");
            }
        });
        Ok(sender)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::{pause, timeout};

    use super::*;
    use crate::http::connect::connector_http2;

    const HEADERS: u8 = 1;
    const PING: u8 = 6;

    /// Reads a frame and returns its type.
    async fn frame(stream: &mut TcpStream) -> u8 {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.expect("the connection stays open");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        head[3]
    }

    /// Accepts one connection, and reads it up to the head of its first request.
    pub(in crate::http) async fn accept_http2_request(listener: TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_exact(&mut [0; 24]).await.unwrap(); // the preface
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap(); // SETTINGS
        while frame(&mut stream).await != HEADERS {}
        stream
    }

    #[tokio::test]
    async fn a_stream_may_be_silent_without_being_asked_whether_it_lives() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let client = Http2Connections::new(TaskConnector::new(
            connector_http2(Duration::from_secs(10)),
            None,
        ));
        let request = Request::get("http://shop.example/").body(Empty::<Bytes>::new()).unwrap();
        let silence = async {
            let mut stream = accept_http2_request(listener).await;
            pause();
            let pinged = async { while frame(&mut stream).await != PING {} };
            timeout(Duration::from_secs(600), pinged).await
        };
        tokio::select! {
            response = client.send(address.parse().unwrap(), request) => panic!("{response:?}"),
            pinged = silence => assert!(pinged.is_err(), "it was pinged"),
        }
    }
}
