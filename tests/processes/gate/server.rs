//! A server that knows nothing of Mandoline but the hook. It records what it sees.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::response::Response;
use axum::routing::{any, post};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use mandoline_tests::wait::until;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};

pub(super) const HOOK: &str = "/_unload";
pub(super) const HEALTH: &str = "/_health";

/// What the hook does with keys that have moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HookMode {
    Works,
    /// It answers when its mode changes.
    Hangs,
    Fails,
    /// It calls all keys busy.
    Busy,
    /// It answers 404, whatever the call says.
    Missing,
}

/// The running server.
pub(super) struct Server {
    shared: Arc<Shared>,
    _runtime: Runtime,
}

struct Shared {
    events: Mutex<Vec<String>>,
    hook: watch::Sender<HookMode>,
    slow_requests: Semaphore,
    is_healthy: AtomicBool,
    checks: AtomicU64,
}

impl Shared {
    fn note(&self, event: String) {
        self.events.lock().unwrap().push(event);
    }
}

impl Server {
    pub(super) fn start(address: SocketAddr, hook: HookMode) -> Self {
        let hook = watch::Sender::new(hook);
        let slow_requests = Semaphore::new(0);
        let shared = Arc::new(Shared {
            events: Mutex::default(),
            hook,
            slow_requests,
            is_healthy: true.into(),
            checks: 0.into(),
        });
        let routes = Router::new()
            .route(HOOK, post(unload))
            .route(HEALTH, any(health))
            .route("/{key}", any(headers))
            .route("/{key}/checked", post(|shared, _: Bytes| health(shared)))
            .route("/{key}/slow", any(slow))
            .route("/{key}/upload", any(upload))
            // More than the buffers of the sockets take.
            .route("/{key}/large", any(async || vec![0; 32 << 20]))
            .route("/{key}/talk", any(talk))
            .route("/{key}/events", any(events))
            .route("/{key}/socket", any(socket));
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind(address)).unwrap();
        runtime.spawn(axum::serve(listener, routes.with_state(Arc::clone(&shared))).into_future());
        Self { shared, _runtime: runtime }
    }

    pub(super) fn set_hook(&self, mode: HookMode) {
        self.shared.hook.send_replace(mode);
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

async fn unload(State(shared): State<Arc<Shared>>, body: Bytes) -> (StatusCode, String) {
    let call: Value = serde_json::from_slice(&body).unwrap();
    let reason = call["reason"].as_str().unwrap();
    for key in call["keys"].as_array().unwrap() {
        shared.note(format!("{reason} {}", key.as_str().unwrap()));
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
    (status, json!({"busy": call["keys"]}).to_string())
}

/// Answers with the headers whose names begin with `mandoline`.
async fn headers(
    State(shared): State<Arc<Shared>>,
    Path(key): Path<String>,
    all: HeaderMap,
) -> String {
    shared.note(format!("request {key}"));
    let ours = all.iter().filter(|(name, _)| name.as_str().starts_with("mandoline"));
    ours.map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap())).collect()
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
    event_stream(async move { shared.slow_requests.acquire().await.unwrap().forget() })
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
    let response = Response::builder().status(101).header("connection", "upgrade");
    response.header("upgrade", "websocket").body(Body::empty()).unwrap()
}
