//! The HTTP side of the sample service: `GET`, `PUT` and `DELETE` of `/kv/KEY`, for the keys that
//! this task owns.
//!
//! For a key of another task, it answers 421 and names the owner, as far as it knows, so that the
//! caller can go there. If the job allows spilling, it serves requests with the header
//! `mandoline-spill`, which come here because their owner is overloaded. Each response reports the
//! task's load so far (`mandoline-load`). The header `mandoline-cost` is a request's load; the
//! default is 1.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mandoline::Utilisation;
use mandoline::http::headers::{LOAD, SPILL};
use mandoline::http::rejection::Rejection;
use mandoline::slicelet::{Claim, CostError, Guard, NotOwner, Slicelet};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::{Headers, KeyError, KeySource, RequestParts};
use mandoline_core::model::name::TaskName;
use mandoline_distributor::accept::Acceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::demo::store::Store;

/// Checks requests against the task's slices, and counts their load.
pub(crate) trait KeyOwnership: Send + Sync + 'static {
    /// Proof of ownership during a request.
    type Guard: Send;

    /// Accepts a request for a key of this task, and counts its cost as load on the key's slice.
    fn acquire(&self, key: &[u8], cost: f64) -> Result<Self::Guard, NotOwner>;

    /// Returns true if the task has owned the key without a break. Called just before the response.
    fn still_owned(guard: &Self::Guard) -> bool;

    /// Checks and counts a request that its caller has spilled to this task.
    fn claim_spilled(&self, key: &[u8], cost: f64) -> Result<Claim, CostError>;

    /// Returns the load that this task has served.
    fn utilisation(&self) -> Utilisation;
}

impl KeyOwnership for Slicelet {
    type Guard = Guard;

    fn acquire(&self, key: &[u8], cost: f64) -> Result<Guard, NotOwner> {
        let key_hash = SliceKey::of(key);
        self.name_at(key_hash, key);
        self.acquire_at(key_hash, cost)
    }

    fn still_owned(guard: &Guard) -> bool {
        guard.still_owned()
    }

    fn claim_spilled(&self, key: &[u8], cost: f64) -> Result<Claim, CostError> {
        self.claim_spilled_at(SliceKey::of(key), cost)
    }

    fn utilisation(&self) -> Utilisation {
        Self::utilisation(self)
    }
}

/// A running server. It ends when its token is cancelled.
#[derive(Debug)]
pub(crate) struct DemoServer {
    address: SocketAddr,
    run: JoinHandle<()>,
}

impl DemoServer {
    /// Serves the connections of `listener`.
    pub(crate) fn start<S: KeyOwnership>(
        name: &TaskName,
        listener: TcpListener,
        shard: Arc<S>,
        store: Arc<Store>,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let name = HeaderValue::try_from(name.as_str()).expect("a name is visible ASCII");
        let task = Arc::new(DemoService { name, shard, store });
        Ok(Self { address, run: tokio::spawn(accept(listener, task, stop)) })
    }

    /// Returns the server's address.
    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits until the server has stopped and every connection is closed.
    pub(crate) async fn finished(self) {
        self.run.await.expect("the server does not panic, and nobody aborts it");
    }
}

async fn accept<S: KeyOwnership>(
    listener: TcpListener,
    task: Arc<DemoService<S>>,
    stop: CancellationToken,
) {
    let connections = TaskTracker::new();
    // Above this limit, callers wait in the kernel's backlog. When that is full, the kernel refuses
    // them.
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut listener = Acceptor::new(listener);
    let serve_all = async {
        loop {
            let permit =
                Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            let (stream, _) = listener.accept().await;
            let task = Arc::clone(&task);
            let stop = stop.clone();
            connections.spawn(async move {
                serve(stream, task, stop).await;
                drop(permit);
            });
        }
    };
    tokio::select! {
        () = serve_all => {}
        () = stop.cancelled() => {}
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// Serves one connection. After a stop, the current request may still end.
async fn serve<S: KeyOwnership>(
    stream: TcpStream,
    task: Arc<DemoService<S>>,
    stop: CancellationToken,
) {
    let service = service_fn(move |request| {
        let task = Arc::clone(&task);
        async move { Ok::<_, Infallible>(task.respond(request).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        // Callers may break a connection in any way.
        _ = connection.as_mut() => {}
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            drop(timeout(STOP_TIMEOUT, connection).await);
        }
    }
}

struct DemoService<S> {
    name: HeaderValue,
    shard: Arc<S>,
    store: Arc<Store>,
}

type DemoResponse = Response<Full<Bytes>>;

impl<S: KeyOwnership> DemoService<S> {
    async fn respond(&self, request: Request<Incoming>) -> DemoResponse {
        let reply = self.route(request).await;
        let mut reply = reply.unwrap_or_else(|DemoRefusal(status, why)| text(status, why));
        reply.headers_mut().insert(&TASK, self.name.clone());
        let load = HeaderValue::try_from(self.shard.utilisation().to_string());
        reply.headers_mut().insert(LOAD, load.expect("numbers fit a header"));
        reply
    }

    async fn route(&self, request: Request<Incoming>) -> Result<DemoResponse, DemoRefusal> {
        let path = request.uri().path();
        if path == "/livez" {
            return Ok(text(StatusCode::OK, "ok\n"));
        }
        if path == "/" {
            let (values, bytes) = self.store.size();
            let name = self.name.to_str().expect("a name is visible ASCII");
            return Ok(text(
                StatusCode::OK,
                format!("task {name} holds {values} values in {bytes} bytes\n"),
            ));
        }
        if !path.starts_with("/kv/") || path.matches('/').count() > 2 {
            let why = "not found: use /kv/KEY\n";
            return Err(DemoRefusal(StatusCode::NOT_FOUND, why.to_owned()));
        }

        let (parts, body) = request.into_parts();
        // The proxy finds the key with the same code, so both get the same one.
        let target =
            RequestParts { path: parts.uri.path(), query: None, host: None, headers: &NoHeaders };
        let key = KeySource::Path(1).key(&target)?;
        let cost = cost_of(&parts.headers)?;

        if parts.headers.contains_key(SPILL) && self.shard.claim_spilled(&key, cost)? == Claim::Mine
        {
            return self.act(&key, parts.method, body).await;
        }
        if parts.method == Method::PUT {
            return self.put(&key, cost, body).await;
        }
        match self.shard.acquire(&key, cost) {
            Ok(guard) => {
                let reply = self.act(&key, parts.method, body).await?;
                self.reply(&key, &guard, reply)
            }
            Err(why) => not_owner(why),
        }
    }

    /// Stores a value if the task owns its key.
    async fn put(
        &self,
        key: &[u8],
        cost: f64,
        body: Incoming,
    ) -> Result<DemoResponse, DemoRefusal> {
        // A slow sender must not delay a hand-off, so the guard is taken again after the body.
        if let Err(why) = self.shard.acquire(key, cost) {
            return not_owner(why);
        }
        let value = read_value(body).await?;
        match self.shard.acquire(key, 0.0) {
            Ok(guard) => {
                self.store.write_if(|| S::still_owned(&guard), key, &value);
                self.reply(key, &guard, empty(StatusCode::NO_CONTENT))
            }
            Err(why) => not_owner(why),
        }
    }

    /// Returns the response if the task has owned the key all the time. Otherwise a read value may
    /// be old, and a written one stays behind when the slice moves. Then the caller has to ask the
    /// new owner.
    fn reply(
        &self,
        key: &[u8],
        guard: &S::Guard,
        reply: DemoResponse,
    ) -> Result<DemoResponse, DemoRefusal> {
        if S::still_owned(guard) {
            return Ok(reply);
        }
        match self.shard.acquire(key, 0.0) {
            Err(why) => not_owner(why),
            Ok(_) => {
                let why = "the key left this task and came back during the request: try again\n";
                let mut reply = text(StatusCode::SERVICE_UNAVAILABLE, why);
                reply.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
                Ok(reply)
            }
        }
    }

    async fn act(
        &self,
        key: &[u8],
        method: Method,
        body: Incoming,
    ) -> Result<DemoResponse, DemoRefusal> {
        match method {
            Method::GET => Ok(match self.store.read(key) {
                Some(value) => Response::new(Full::new(value)),
                None => text(StatusCode::NOT_FOUND, "no such key\n"),
            }),
            Method::PUT => {
                let value = read_value(body).await?;
                self.store.write(key, &value);
                Ok(empty(StatusCode::NO_CONTENT))
            }
            Method::DELETE => Ok(if self.store.delete(key) {
                empty(StatusCode::NO_CONTENT)
            } else {
                text(StatusCode::NOT_FOUND, "no such key\n")
            }),
            _ => {
                let mut reply = text(StatusCode::METHOD_NOT_ALLOWED, "use GET, PUT or DELETE\n");
                let allowed = HeaderValue::from_static("GET, PUT, DELETE");
                reply.headers_mut().insert(ALLOW, allowed);
                Ok(reply)
            }
        }
    }
}

/// Answers a request for a key of another task. The response says where to go, and when.
fn not_owner(why: NotOwner) -> Result<DemoResponse, DemoRefusal> {
    match why {
        NotOwner::Cost(error) => Err(error.into()),
        why => Ok(Rejection::from(why).answer(false).map(Full::new)),
    }
}

/// A refused request: a status, and a sentence for the caller.
struct DemoRefusal(StatusCode, String);

impl From<KeyError> for DemoRefusal {
    fn from(miss: KeyError) -> Self {
        let status = match miss {
            KeyError::TooLong(_) => StatusCode::URI_TOO_LONG,
            // The key is in the path, so no body can be too long here.
            KeyError::NoKey
            | KeyError::Empty
            | KeyError::Twice
            | KeyError::Encoding(_)
            | KeyError::Unreadable
            | KeyError::LongBody(_) => StatusCode::BAD_REQUEST,
        };
        Self(status, format!("{miss}\n"))
    }
}

impl From<CostError> for DemoRefusal {
    fn from(error: CostError) -> Self {
        Self(StatusCode::BAD_REQUEST, format!("{COST}: {error}\n"))
    }
}

/// The key is in the path, so headers do not matter.
struct NoHeaders;

impl Headers for NoHeaders {
    fn values<'a>(&'a self, _: &str) -> impl Iterator<Item = &'a [u8]> {
        std::iter::empty()
    }
}

fn cost_of(headers: &HeaderMap) -> Result<f64, DemoRefusal> {
    let Some(value) = headers.get(&COST) else { return Ok(1.0) };
    value.to_str().ok().and_then(|text| text.parse().ok()).ok_or_else(|| {
        DemoRefusal(StatusCode::BAD_REQUEST, format!("{COST}: {value:?} is not a number\n"))
    })
}

async fn read_value(body: Incoming) -> Result<Bytes, DemoRefusal> {
    let too_large = || {
        let why = format!("the value is too large: the limit is {VALUE_MAX_BYTES} bytes\n");
        DemoRefusal(StatusCode::PAYLOAD_TOO_LARGE, why)
    };
    // Refuses a body by its announced length, before it is sent.
    if body.size_hint().lower() > VALUE_MAX_BYTES as u64 {
        return Err(too_large());
    }
    match Limited::new(body, VALUE_MAX_BYTES).collect().await {
        Ok(value) => Ok(value.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        // The caller disconnected or broke the protocol. Nothing was written.
        Err(error) => Err(DemoRefusal(
            StatusCode::BAD_REQUEST,
            format!("the request's body ended too early: {error}\n"),
        )),
    }
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> DemoResponse {
    let mut reply = Response::new(Full::new(text.into()));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    reply
}

fn empty(status: StatusCode) -> DemoResponse {
    let mut reply = Response::new(Full::default());
    *reply.status_mut() = status;
    reply
}

/// The load of a request.
pub(crate) const COST: HeaderName = HeaderName::from_static("mandoline-cost");
/// The name of the task that answered.
pub(crate) const TASK: HeaderName = HeaderName::from_static("mandoline-task");
/// With at most `CONNECTIONS_MAX` values of 1 MiB on their way, memory stays within some gigabytes.
pub(crate) const VALUE_MAX_BYTES: usize = 1024 * 1024;
/// Eight times the driver's default, to leave room for other callers.
const CONNECTIONS_MAX: usize = 4_096;
/// How long a request may still take after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use mandoline_core::model::slice::Slice;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::demo::testing::Part;

    /// After this time something hangs, even on a busy machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(120);

    async fn serve(part: Slice) -> (DemoServer, Arc<Part>, CancellationToken) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let part = Arc::new(Part::new(part));
        let stop = CancellationToken::new();
        let store = Arc::new(Store::new(2 << 20));
        let name = "task-1".parse().unwrap();
        (
            DemoServer::start(&name, listener, Arc::clone(&part), store, stop.clone()).unwrap(),
            part,
            stop,
        )
    }

    /// Sends a request, and returns the reply without its date and other parts that vary.
    async fn send_raw(server: &DemoServer, request: &str) -> String {
        let exchange = async {
            let mut stream = TcpStream::connect(server.address()).await.unwrap();
            let request =
                request.replacen('\n', " HTTP/1.1\r\nhost: t\r\nconnection: close\r\n", 1);
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut reply = Vec::new();
            // A server that refuses a large body may reset the connection after its reply.
            while let Ok(1..) = stream.read_buf(&mut reply).await {}
            String::from_utf8(reply).unwrap()
        };
        let reply = timeout(TEST_TIMEOUT, exchange).await.expect("an answer in time");
        let lines = reply
            .lines()
            .filter(|line| !line.starts_with("date: ") && *line != "connection: close")
            .filter(|line| !line.starts_with("mandoline-load: requests="));
        lines.collect::<Vec<_>>().join("|")
    }

    async fn check(server: &DemoServer, request: &str, reply: &str) {
        assert_eq!(send_raw(server, request).await, reply, "{request:?}");
    }

    #[tokio::test]
    async fn a_value_is_written_read_and_deleted() {
        let (server, part, stop) = serve(Slice::FULL).await;
        let put = "PUT /kv/a%20b\ncontent-length: 5\r\nmandoline-cost: 2.5\r\n\r\nhello";
        let none = "HTTP/1.1 404 Not Found|content-type: text/plain; charset=utf-8|mandoline-task: task-1|content-length: 12||no such key";
        let done = "HTTP/1.1 204 No Content|mandoline-task: task-1|";
        check(&server, "GET /kv/a%20b\n\r\n", none).await;
        check(&server, put, done).await;
        check(
            &server,
            "GET /kv/%61%20b\n\r\n",
            "HTTP/1.1 200 OK|mandoline-task: task-1|content-length: 5||hello",
        )
        .await;
        check(&server, "DELETE /kv/a%20b\n\r\n", done).await;
        check(&server, "DELETE /kv/a%20b\n\r\n", none).await;
        assert_eq!(part.counted(), 6.5, "four at 1 and one at 2.5");
        stop.cancel();
        timeout(TEST_TIMEOUT, server.finished()).await.expect("it stops in time");
    }

    #[tokio::test]
    async fn anothers_key_is_answered_with_what_is_known_of_its_owner() {
        // "a" lies at e6c632b61e964e1f, "abc" at 78af5f94892f3950.
        let lower = Slice::new("0".parse().unwrap(), "7fffffffffffffff".parse().unwrap()).unwrap();
        let (server, part, _stop) = serve(lower).await;
        let reply = "HTTP/1.1 421 Misdirected Request|mandoline-generation: 1.42|mandoline-owner: 10.0.0.7:9000|\
                     content-type: text/plain; charset=utf-8|mandoline-task: task-1|content-length: 71||\
                     this task does not own the key; as far as it knows, 10.0.0.7:9000 does";
        check(&server, "GET /kv/a\n\r\n", reply).await;
        assert!(
            send_raw(&server, "PUT /kv/a\ncontent-length: 1\r\n\r\nx")
                .await
                .starts_with("HTTP/1.1 421")
        );
        assert!(send_raw(&server, "GET /kv/abc\n\r\n").await.starts_with("HTTP/1.1 404"));
        assert_eq!(part.counted(), 3.0, "what came to the wrong task costs it too");
    }

    #[tokio::test]
    async fn a_key_that_goes_while_a_request_is_under_way_is_not_answered_for() {
        for request in ["GET /kv/a\n\r\n", "PUT /kv/a\ncontent-length: 1\r\n\r\nx"] {
            let (server, part, _stop) = serve(Slice::FULL).await;
            let entries = if request.starts_with("PUT") { 2 } else { 1 };
            part.goes_after(entries);
            let reply = send_raw(&server, request).await;
            assert!(reply.starts_with("HTTP/1.1 421"), "{reply}");
            // The key is back, but another task may have changed its value meanwhile.
            part.goes_after(entries);
            part.comes_back();
            let reply = send_raw(&server, request).await;
            assert!(
                reply.starts_with("HTTP/1.1 503") && reply.contains("retry-after: 1"),
                "{reply}"
            );
        }
    }

    #[tokio::test]
    async fn what_a_task_cannot_take_is_refused_by_name() {
        let (server, part, _stop) = serve(Slice::FULL).await;
        let chunked = format!(
            "PUT /kv/a\ntransfer-encoding: chunked\r\n\r\n100001\r\n{}\r\n0\r\n\r\n",
            "x".repeat(0x10_0001)
        );
        let largest =
            format!("PUT /kv/a\ncontent-length: 1048576\r\n\r\n{}", "x".repeat(0x10_0000));
        let long = format!("GET /kv/{}\n\r\n", "k".repeat(8_193));
        for (request, status, text) in [
            (
                "PUT /kv/a\ncontent-length: 1048577\r\n\r\n",
                "413",
                "the value is too large: the limit is 1048576 bytes",
            ),
            (&chunked, "413", "the value is too large"),
            (&largest, "204", ""),
            (&long, "414", "the key is 8193 bytes long"),
            ("GET /kv/\n\r\n", "400", "the key is empty"),
            ("GET /kv/%zz\n\r\n", "400", "a % at byte 0"),
            ("GET /kv/a/b\n\r\n", "404", "use /kv/KEY"),
            ("GET /k\n\r\n", "404", "use /kv/KEY"),
            ("GET /\n\r\n", "200", "task task-1 holds 1 values"),
            ("POST /kv/a\n\r\n", "405", "use GET, PUT or DELETE"),
            ("GET /kv/a\nmandoline-cost: NaN\r\n\r\n", "400", "mandoline-cost: "),
            ("GET /kv/a\nmandoline-cost: -1\r\n\r\n", "400", "mandoline-cost: "),
            ("GET /livez\n\r\n", "200", "ok"),
        ] {
            let reply = send_raw(&server, request).await;
            let shown: String = request.chars().take(60).collect();
            assert!(
                reply.starts_with(&format!("HTTP/1.1 {status} ")) && reply.contains(text),
                "{shown:?}: {reply}"
            );
        }
        assert!(part.counted() < 10.0);
    }
}
