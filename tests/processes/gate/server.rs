//! A server that knows nothing of Mandoline but the hook. It records what it sees.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Path, RawQuery, Request, State};
use axum::middleware::{Next, from_fn_with_state, map_request};
use axum::response::Response;
use axum::routing::{any, post};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use hyper_util::rt::TokioIo;
use mandoline_tests::wait::until;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};

pub(super) const HOOK: &str = "/_unload";
pub(super) const HEALTH: &str = "/_health";
const MARK: &str = "mandoline-mark";

/// What the hook does with keys that have moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HookMode {
    Works,
    /// It answers when its mode changes.
    Hangs,
    Fails,
    /// It calls all keys busy.
    Busy,
    /// It answers 404, whatever the call says.
    Missing,
    /// It works, and does not check that a call comes from the gate.
    Unguarded,
}

/// What the handlers of `--carry` do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CarryMode {
    Works,
    /// A PUT gets 422.
    Refuses,
    /// A PUT gets 413.
    TooLarge,
    /// A PUT is answered when the mode changes.
    Hangs,
    /// A GET gets 500 for each key with memory.
    ExportFails,
    /// A GET calls each key with memory busy.
    Busy,
    /// A GET gets 200 for every key, as from a route for all paths.
    Missing,
    /// A GET gets 200 and no bytes for each key with memory, as after an error of a serialiser.
    ExportsNothing,
    /// A GET gets 405, as from a hook that only takes POST.
    OnlyPost,
    /// No response has a mark but that to a GET, as from a server for 0.1.1.
    Unmarked,
}

/// The running server.
pub(super) struct Server {
    shared: Arc<Shared>,
    _runtime: Runtime,
}

struct Shared {
    events: Mutex<Vec<String>>,
    hook: watch::Sender<HookMode>,
    carry: watch::Sender<CarryMode>,
    memory: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The marks of a gate that carries state.
    marks: Mutex<BTreeMap<String, HeaderValue>>,
    exports: AtomicU64,
    /// The gate's headers of the last PUT, without the marker.
    put_headers: Mutex<String>,
    slow_requests: Semaphore,
    is_healthy: AtomicBool,
    checks: AtomicU64,
    talks: AtomicU64,
}

impl Shared {
    fn note(&self, event: String) {
        self.events.lock().unwrap().push(event);
    }

    /// Records a call of the hook, unless it belongs to the gate's check at its start.
    fn note_call(&self, call: &str, key: &str) {
        if !is_probe(key) {
            self.note(format!("{call} {key}"));
        }
    }

    fn forget(&self, key: &str) {
        self.marks.lock().unwrap().remove(key);
        self.memory.lock().unwrap().remove(key);
    }
}

impl Server {
    pub(super) fn start(address: SocketAddr, hook: HookMode) -> Self {
        let requires_marker = hook != HookMode::Unguarded;
        let hook = watch::Sender::new(hook);
        let slow_requests = Semaphore::new(0);
        let shared = Arc::new(Shared {
            events: Mutex::default(),
            hook,
            carry: watch::Sender::new(CarryMode::Works),
            memory: Mutex::default(),
            marks: Mutex::default(),
            exports: 0.into(),
            put_headers: Mutex::default(),
            slow_requests,
            is_healthy: true.into(),
            checks: 0.into(),
            talks: 0.into(),
        });
        let mut handlers = post(unload).get(give).put(take);
        if requires_marker {
            handlers = handlers.layer(map_request(require_marker));
        }
        let routes = Router::new()
            .route("/", post(create))
            .route("/{key}/add", post(add).layer(DefaultBodyLimit::disable()))
            .route("/{key}/slow-add", post(slow_add))
            .route("/{key}/remove", post(remove))
            .route(HEALTH, any(health))
            .route("/metrics", any(model_metrics))
            .route("/{key}", any(headers))
            .route("/{key}/checked", post(|shared, _: Bytes| health(shared)))
            .route("/{key}/slow", any(slow))
            .route("/{key}/upload", any(upload))
            // More than the buffers of the sockets take.
            .route("/{key}/large", any(async || vec![0; 32 << 20]))
            .route("/{key}/talk", any(talk))
            .route("/{key}/events", any(events))
            .route("/{key}/lobby", any(lobby))
            .route("/{key}/flood", any(flood))
            .route("/{key}/poll", any(poll))
            .route("/{key}/room", any(room))
            .route("/{key}/slow-room", any(slow_room))
            .route("/{key}/socket", any(socket))
            .layer(from_fn_with_state(Arc::clone(&shared), add_mark))
            .route(HOOK, handlers.layer(DefaultBodyLimit::disable()));
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind(address)).unwrap();
        runtime.spawn(axum::serve(listener, routes.with_state(Arc::clone(&shared))).into_future());
        Self { shared, _runtime: runtime }
    }

    pub(super) fn set_hook(&self, mode: HookMode) {
        self.shared.hook.send_replace(mode);
    }

    pub(super) fn set_carry(&self, mode: CarryMode) {
        self.shared.carry.send_replace(mode);
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.shared.memory.lock().unwrap()
    }

    /// Evicts a key without the gate's knowledge.
    pub(super) fn forget(&self, key: &str) {
        self.shared.forget(key);
    }

    /// Waits for this many further GETs of the gate.
    pub(super) fn until_exported(&self, times: u64) {
        let exports = || self.shared.exports.load(Ordering::Relaxed);
        let goal = exports() + times;
        until("exports", || (exports() >= goal).then_some(()));
    }

    pub(super) fn put_headers(&self) -> String {
        self.shared.put_headers.lock().unwrap().clone()
    }

    pub(super) fn set_healthy(&self, is_healthy: bool) {
        self.shared.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    /// Waits for this many further health checks.
    pub(super) fn until_checked(&self, times: u64) {
        let checks = || self.shared.checks.load(Ordering::Relaxed);
        let goal = checks() + times;
        until("health checks", || (checks() >= goal).then_some(()));
    }

    pub(super) fn finish_slow_request(&self) {
        self.shared.slow_requests.add_permits(1);
    }

    pub(super) fn events(&self) -> Vec<String> {
        self.shared.events.lock().unwrap().clone()
    }

    pub(super) fn until_seen(&self, event: &str) {
        until(event, || self.events().iter().any(|seen| seen == event).then_some(()));
    }
}

async fn health(State(shared): State<Arc<Shared>>) -> StatusCode {
    shared.checks.fetch_add(1, Ordering::Relaxed);
    match shared.is_healthy.load(Ordering::Relaxed) {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Marks each response by the copy that the key has when its request arrives. A key that ends in
/// `.json` stands for the key without that ending, as in some frameworks' routes.
async fn add_mark(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    let key = request.headers().get("mandoline-gate-key").map(|key| key.to_str().unwrap());
    let key = percent_decode_str(key.unwrap_or_default()).decode_utf8_lossy();
    let mark = shared.marks.lock().unwrap().get(key.trim_end_matches(".json")).cloned();
    let mark = mark.filter(|_| *shared.carry.borrow() != CarryMode::Unmarked);
    let mut response = next.run(request).await;
    response.headers_mut().extend(mark.map(|mark| (HeaderName::from_static(MARK), mark)));
    response
}

async fn require_marker(request: Request) -> Result<Request, StatusCode> {
    let is_marked = request.headers().get("mandoline-hook").is_some_and(|value| value == "1");
    if is_marked { Ok(request) } else { Err(StatusCode::FORBIDDEN) }
}

async fn unload(State(shared): State<Arc<Shared>>, body: Bytes) -> (StatusCode, String) {
    let call: Value = serde_json::from_slice(&body).unwrap();
    let reason = call["reason"].as_str().unwrap();
    for key in call["keys"].as_array().unwrap() {
        shared.note_call(reason, key.as_str().unwrap());
    }
    let mut mode = shared.hook.subscribe();
    let is_due = |mode: &HookMode| *mode != HookMode::Hangs || reason != "moved";
    let mode = *mode.wait_for(is_due).await.unwrap();
    let status = match mode {
        HookMode::Busy if reason == "moved" => StatusCode::CONFLICT,
        HookMode::Missing => StatusCode::NOT_FOUND,
        HookMode::Fails if reason == "moved" => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::OK,
    };
    // A hook that fails may have forgotten its keys.
    for key in call["keys"].as_array().unwrap().iter().filter(|_| status != StatusCode::CONFLICT) {
        shared.forget(key.as_str().unwrap());
    }
    (status, json!({"busy": call["keys"]}).to_string())
}

async fn give(
    State(shared): State<Arc<Shared>>,
    query: RawQuery,
) -> (StatusCode, HeaderMap, Vec<u8>) {
    let key = key_of(query);
    shared.exports.fetch_add(1, Ordering::Relaxed);
    let memory = shared.memory.lock().unwrap().get(&key).cloned();
    let mut headers = HeaderMap::new();
    if let Some(mark) = shared.marks.lock().unwrap().get(&key) {
        headers.insert(MARK, mark.clone());
    }
    if *shared.carry.borrow() == CarryMode::Busy && memory.is_some() {
        headers.insert("mandoline-busy", HeaderValue::from_static("1"));
    }
    let (status, body) = match (*shared.carry.borrow(), memory) {
        (CarryMode::Missing, _) => (StatusCode::OK, Vec::new()),
        (CarryMode::OnlyPost, _) => (StatusCode::METHOD_NOT_ALLOWED, Vec::new()),
        (_, None) => (StatusCode::NO_CONTENT, Vec::new()),
        (CarryMode::ExportFails, Some(_)) => (StatusCode::INTERNAL_SERVER_ERROR, Vec::new()),
        (CarryMode::ExportsNothing, Some(_)) => (StatusCode::OK, Vec::new()),
        (_, Some(memory)) => (StatusCode::OK, memory),
    };
    (status, headers, body)
}

async fn take(
    State(shared): State<Arc<Shared>>,
    query: RawQuery,
    mut all: HeaderMap,
    body: Bytes,
) -> (StatusCode, HeaderMap) {
    let key = key_of(query);
    // A new key has no bytes that the server could refuse.
    if !body.is_empty() {
        shared.note_call("put", &key);
        let mut mode = shared.carry.subscribe();
        match *mode.wait_for(|mode| *mode != CarryMode::Hangs).await.unwrap() {
            CarryMode::Refuses => return (StatusCode::UNPROCESSABLE_ENTITY, HeaderMap::new()),
            CarryMode::TooLarge => return (StatusCode::PAYLOAD_TOO_LARGE, HeaderMap::new()),
            _ => {}
        }
    }
    all.remove("mandoline-hook");
    let mark = all.remove(MARK);
    shared.marks.lock().unwrap().extend(mark.clone().map(|mark| (key.clone(), mark)));
    if !body.is_empty() {
        *shared.put_headers.lock().unwrap() = gate_headers(&all);
        shared.memory.lock().unwrap().insert(key, body.into());
    } else {
        shared.memory.lock().unwrap().remove(&key);
    }
    let mark = mark.filter(|_| *shared.carry.borrow() != CarryMode::Unmarked);
    (
        StatusCode::NO_CONTENT,
        mark.map(|it| (HeaderName::from_static(MARK), it)).into_iter().collect(),
    )
}

fn is_probe(key: &str) -> bool {
    key.starts_with("mandoline-probe-")
}

fn key_of(RawQuery(query): RawQuery) -> String {
    let query = query.unwrap();
    percent_decode_str(query.strip_prefix("key=").unwrap()).decode_utf8().unwrap().into()
}

/// Appends the body to a key's memory, and answers with all of it.
async fn add(State(shared): State<Arc<Shared>>, Path(key): Path<String>, body: Bytes) -> Vec<u8> {
    let mut all = shared.memory.lock().unwrap();
    let memory = all.entry(key).or_default();
    memory.extend(body);
    memory.clone()
}

/// Appends `+` once the test ends the work.
async fn slow_add(shared: State<Arc<Shared>>, Path(key): Path<String>) -> Vec<u8> {
    slow(shared.clone(), Path(key.clone())).await;
    add(shared, Path(key), "+".into()).await
}

async fn remove(State(shared): State<Arc<Shared>>, Path(key): Path<String>) {
    shared.memory.lock().unwrap().remove(&key);
}

/// Makes the memory of a new key, and answers with that key.
async fn create(State(shared): State<Arc<Shared>>, all: HeaderMap) -> String {
    let key = all["mandoline-new-key"].to_str().unwrap().to_owned();
    shared.memory.lock().unwrap().insert(key.clone(), b"new".into());
    key
}

/// Answers with the headers whose names begin with `mandoline`.
async fn headers(
    State(shared): State<Arc<Shared>>,
    Path(key): Path<String>,
    all: HeaderMap,
) -> String {
    shared.note(format!("request {key}"));
    gate_headers(&all)
}

fn gate_headers(all: &HeaderMap) -> String {
    let ours = all.iter().filter(|(name, _)| name.as_str().starts_with("mandoline"));
    let lines = ours.map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
    BTreeSet::from_iter(lines).into_iter().collect()
}

/// Works until the test ends the work, even if the caller has left.
async fn slow(State(shared): State<Arc<Shared>>, Path(key): Path<String>) {
    let work = async move {
        shared.note(format!("slow {key}"));
        shared.slow_requests.acquire().await.unwrap().forget();
        shared.note(format!("done {key}"));
    };
    tokio::spawn(work).await.unwrap();
}

async fn upload(State(shared): State<Arc<Shared>>, Path(key): Path<String>, body: Body) {
    shared.note(format!("upload {key}"));
    drop(axum::body::to_bytes(body, usize::MAX).await);
}

/// Streams an event, and another one when it is `done`.
fn event_stream(done: impl Future<Output = ()> + Send + 'static) -> Response {
    let last = stream::once(done).map(|()| "data: done\n\n");
    let body =
        Body::from_stream(stream::iter(["data: hello\n\n"]).chain(last).map(Ok::<_, Infallible>));
    Response::builder().header("content-type", "text/event-stream").body(body).unwrap()
}

async fn events() -> Response {
    event_stream(std::future::pending())
}

/// Streams an answer until the test ends the work.
async fn talk(State(shared): State<Arc<Shared>>) -> Response {
    shared.talks.fetch_add(1, Ordering::Relaxed);
    event_stream(async move {
        shared.slow_requests.acquire().await.unwrap().forget();
        shared.talks.fetch_sub(1, Ordering::Relaxed);
    })
}

/// Counts the answers of [`talk`], as llama.cpp counts its own.
async fn model_metrics(State(shared): State<Arc<Shared>>) -> String {
    let running = shared.talks.load(Ordering::Relaxed);
    format!("llamacpp:requests_processing {running}\nllamacpp:requests_deferred 0\n")
}

/// Accepts a WebSocket, and sends its bytes back.
async fn socket(
    State(shared): State<Arc<Shared>>,
    Path(key): Path<String>,
    request: Request,
) -> Response {
    tokio::spawn(async move {
        let socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
        let (mut read, mut write) = tokio::io::split(socket);
        drop(tokio::io::copy(&mut read, &mut write).await);
        shared.note(format!("closed {key}"));
    });
    switch_protocols()
}

/// A connection to a room. The server drops the room's memory when the connection ends.
struct Occupant {
    shared: Arc<Shared>,
    key: String,
}

impl Drop for Occupant {
    fn drop(&mut self) {
        self.shared.memory.lock().unwrap().remove(&self.key);
        self.shared.note(format!("closed {}", self.key));
    }
}

/// Streams events to an [`Occupant`] as fast as they are taken.
async fn flood(State(shared): State<Arc<Shared>>, Path(key): Path<String>) -> Response {
    let occupant = Occupant { shared, key };
    let events = stream::iter(0_u64..).map(move |number| {
        let Occupant { shared, key } = &occupant;
        if number == 16 {
            shared.note(format!("flooded {key}"));
        }
        Ok::<_, Infallible>(format!("data: {}\n\n", "x".repeat(64 << 10)))
    });
    let response = Response::builder().header("content-type", "text/event-stream");
    response.body(Body::from_stream(events)).unwrap()
}

/// Streams events to an [`Occupant`].
async fn lobby(State(shared): State<Arc<Shared>>, Path(key): Path<String>) -> Response {
    let occupant = Occupant { shared, key };
    event_stream(async move {
        let _occupant = occupant;
        std::future::pending::<()>().await;
    })
}

/// Never answers the long poll of an [`Occupant`].
async fn poll(State(shared): State<Arc<Shared>>, Path(key): Path<String>) {
    shared.note(format!("poll {key}"));
    let _occupant = Occupant { shared, key };
    std::future::pending::<()>().await;
}

/// Accepts the WebSocket of an [`Occupant`]. Appends each message of one byte to the key's memory,
/// and acknowledges it.
async fn room(
    State(shared): State<Arc<Shared>>,
    Path(key): Path<String>,
    request: Request,
) -> Response {
    tokio::spawn(async move {
        let mut socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
        let occupant = Occupant { shared, key };
        let Occupant { shared, key } = &occupant;
        let mut frame = [0; 7];
        while socket.read_exact(&mut frame).await.is_ok() && frame[0] == 0x81 {
            shared.memory.lock().unwrap().entry(key.clone()).or_default().push(frame[6]);
            socket.write_all(&[0x81, 1, frame[6]]).await.ok();
        }
    });
    switch_protocols()
}

/// Accepts that WebSocket once the test ends the work.
async fn slow_room(
    shared: State<Arc<Shared>>,
    Path(key): Path<String>,
    request: Request,
) -> Response {
    slow(shared.clone(), Path(key.clone())).await;
    room(shared, Path(key), request).await
}

fn switch_protocols() -> Response {
    let response = Response::builder().status(101).header("connection", "upgrade");
    response.header("upgrade", "websocket").body(Body::empty()).unwrap()
}
