//! The driver's HTTP/1.1 client. It keeps its connections alive, and uses the most recent one
//! first.
//!
//! It sends a request again only if hyper reports that no byte went out. Any other error counts as
//! a failure, since failures are measured here.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};

use bytes::{Buf, Bytes};
use http::header::{HOST, HeaderValue};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mandoline_plumbing::lock::lock;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::demo::server::{COST, TASK};

/// A response.
#[derive(Clone, Debug)]
pub struct DriverReply {
    /// The status code.
    pub status: StatusCode,
    /// The task that answered, if the reply names it.
    pub task: Option<Box<str>>,
    // The beginning of an error's body.
    excerpt: String,
}

impl fmt::Display for DriverReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, self.excerpt.trim())
    }
}

/// A client for one address.
#[derive(Debug)]
pub struct DriverClient {
    target: SocketAddr,
    host: HeaderValue,
    // At most as many as were in use at once.
    idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
    connections: TaskTracker,
    dials: Semaphore,
    stop: CancellationToken,
}

impl DriverClient {
    /// Creates a client, which connects when it is needed.
    pub fn new(target: SocketAddr) -> Self {
        let host = HeaderValue::try_from(target.to_string()).expect("an address is visible ASCII");
        let idle = Mutex::default();
        let dials = Semaphore::new(DIALS_MAX);
        let connections = TaskTracker::new();
        let stop = CancellationToken::new();
        Self { target, host, idle, connections, dials, stop }
    }

    /// Sends a request and reads the whole response. The error text says why there is none.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        cost: u64,
        body: Bytes,
    ) -> Result<DriverReply, String> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.host)
            .header(&COST, cost)
            .body(Full::new(body))
            .expect("a percent-encoded path of at most 24 KiB and numbers make a request");
        let (mut sender, response) = self.send_on_any_connection(request).await?;
        let status = response.status();
        let task = response.headers().get(&TASK).and_then(|name| name.to_str().ok()).map(Box::from);
        let excerpt = drain_body(response.into_body(), status)
            .await
            .map_err(|error| format!("the answer ended too early: {error}"))?;
        // The server may have closed the connection after its response.
        if sender.ready().await.is_ok() {
            self.lock().push(sender);
        }
        Ok(DriverReply { status, task, excerpt })
    }

    async fn send_on_any_connection(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<(SendRequest<Full<Bytes>>, http::Response<Incoming>), String> {
        loop {
            let (mut sender, is_fresh) = self.connection().await?;
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok((sender, response)),
                Err(error) => error,
            };
            // An idle connection had been closed. Try another one.
            match error.take_message() {
                Some(unsent) if !is_fresh => request = unsent,
                _ => return Err(format!("no answer: {}", with_source(&error.into_error()))),
            }
        }
    }

    /// Takes the most recently used connection, or opens one. Returns true with it if it is new.
    async fn connection(&self) -> Result<(SendRequest<Full<Bytes>>, bool), String> {
        if let Some(sender) = self.pop() {
            return Ok((sender, false));
        }
        let _turn = self.dials.acquire().await.expect("the semaphore is never closed");
        // Another request may have returned a connection meanwhile.
        if let Some(sender) = self.pop() {
            return Ok((sender, false));
        }
        let dialled = self.dial().await;
        let sender =
            dialled.map_err(|error| format!("cannot connect to {}: {error}", self.target))?;
        Ok((sender, true))
    }

    async fn dial(&self) -> Result<SendRequest<Full<Bytes>>, String> {
        let stream = TcpStream::connect(self.target).await.map_err(|error| error.to_string())?;
        // Small requests must not wait for acknowledgements.
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| with_source(&error))?;
        let stop = self.stop.clone();
        self.connections.spawn(async move {
            tokio::select! {
                // The request on this connection gets the error.
                _ = connection => {}
                () = stop.cancelled() => {}
            }
        });
        Ok(sender)
    }

    fn pop(&self) -> Option<SendRequest<Full<Bytes>>> {
        let mut idle = self.lock();
        while let Some(sender) = idle.pop() {
            if sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    /// Closes every connection.
    pub async fn close(&self) {
        self.stop.cancel();
        self.lock().clear();
        self.connections.close();
        self.connections.wait().await;
    }

    fn lock(&self) -> MutexGuard<'_, Vec<SendRequest<Full<Bytes>>>> {
        lock(&self.idle)
    }
}

/// Reads a body to its end, and returns the beginning of an error's text.
async fn drain_body(mut body: Incoming, status: StatusCode) -> Result<String, hyper::Error> {
    let mut excerpt = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(mut data) = frame?.into_data() else { continue };
        if status.is_server_error() {
            let length = EXCERPT_BYTES.saturating_sub(excerpt.len()).min(data.remaining());
            excerpt.extend_from_slice(&data.copy_to_bytes(length));
        }
    }
    Ok(String::from_utf8_lossy(&excerpt).into_owned())
}

/// hyper's errors name the step, and their source names the reason.
fn with_source(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

/// Limits connections that are being opened. A burst of hundreds overruns a server's backlog, and
/// TCP retries a dropped one only after a second.
const DIALS_MAX: usize = 32;
/// Length of an error's text that is kept: a line or two.
const EXCERPT_BYTES: usize = 200;
