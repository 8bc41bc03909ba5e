//! The counterpart of `server.rs` that links the library, and keeps its state in a `Keyed<T>`.
//!
//! Tests stop and kill this server, so it needs a process of its own. For that, the test program
//! starts itself again with only [`entry_point`]. The test injects faults through a control port.

use std::net::SocketAddr;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use http_body_util::{BodyExt as _, Full};
use mandoline::env::Environment;
use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Entry, Error, Keyed};
use mandoline_tests::command::command_of;
use mandoline_tests::http::try_ask;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::gate::REGISTERED;
use crate::gate::scene::Task;
use crate::gate::server::{CarryMode, HookMode};

/// With this variable, the server forwards the keys of other tasks.
pub(super) const BACKHAUL: &str = "KEYED_SERVER_BACKHAUL";

/// The test's end of the control port.
pub(super) struct KeyedServer(SocketAddr);

impl KeyedServer {
    /// Starts a task of the job `rooms`. The variables have to name the assigners.
    pub(super) fn spawn(name: &'static str, variables: &[(String, String)]) -> Task<Self> {
        let [address, control] = free_addresses();
        let args = ["--exact", "gate::keyed_server::entry_point", "--nocapture"];
        let mut command = command_of(&std::env::current_exe().unwrap(), &args);
        command.env(CONTROL, control.to_string());
        command.env("MANDOLINE_NAME", name);
        command.env("MANDOLINE_LISTEN", address.to_string());
        command.envs(variables.iter().cloned());
        Task { name, address, agent: Process::spawn(command), server: Self(control) }
    }

    /// Calls one of the [`control_routes`].
    pub(super) fn call(&self, path: &str, argument: impl Serialize) -> String {
        let body = serde_json::to_string(&argument).unwrap();
        let response = try_ask(self.0, "POST", path, &body).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        response.body
    }
}

/// Runs the server in a process of [`KeyedServer::spawn`], and does nothing in any other.
#[test]
fn entry_point() {
    let Ok(control) = std::env::var(CONTROL) else { return };
    let filter = "info,mandoline::slicelet=debug";
    tracing_subscriber::fmt().json().with_env_filter(filter).with_writer(std::io::stderr).init();
    if let Err(error) = tokio::runtime::Runtime::new().unwrap().block_on(serve(&control)) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

async fn serve(control: &str) -> Result<(), Box<dyn std::error::Error>> {
    let control = TcpListener::bind(control).await?;
    // Like a server behind a gate, this one takes writes that cannot be exported.
    let mut builder =
        Keyed::<Text>::from_env("rooms")?.memory_only().unchecked_updates().on_call(add);
    if let Ok(seconds) = std::env::var(GRACE_SECONDS) {
        let grace = Duration::from_secs(seconds.parse()?);
        builder = builder.slicelet(|slicelet| slicelet.grace(grace));
    }
    let texts = builder.start()?;
    let listener = TcpListener::bind(texts.address()).await?;
    tokio::spawn(axum::serve(control, control_routes(texts.clone())).into_future());

    // This listens for SIGTERM, which a test may send as soon as it has seen the event.
    let drained = tokio::spawn(texts.drained_on_signal());
    texts.ready().await?;
    eprintln!("{}", serde_json::json!({"fields": {"message": REGISTERED}}));

    let routes = Router::new()
        .route("/{key}", get(async || ()))
        .route("/{key}/add", post(add).layer(DefaultBodyLimit::disable()))
        .route("/{key}/remove", post(async |entry: Entry<Text>| entry.remove().await.map(drop)))
        .route("/{key}/slow", post(slow))
        .route("/{key}/slow-add", post(slow_add));
    let routes = match std::env::var(BACKHAUL) {
        Ok(_) => routes.layer(texts.backhaul(KeyFrom::path(0))),
        Err(_) => routes.layer(texts.ownership(KeyFrom::path(0))),
    };
    axum::serve(listener, routes).with_graceful_shutdown(async { drained.await.unwrap() }).await?;
    Ok(texts.drain().await?)
}

fn control_routes(texts: Keyed<Text>) -> Router {
    let set_carry = async |mode: String| {
        shared().carry = serde_json::from_str(&mode).unwrap();
        MODE_CHANGED.notify_all();
    };
    let set_hook = async |mode: String| {
        shared().hook = serde_json::from_str(&mode).unwrap();
        MODE_CHANGED.notify_all();
    };
    let caller = texts.clone();
    let call = async move |key: String| {
        caller.call::<_, String>(key.trim_matches('"'), &"x".to_owned()).await
    };
    Router::new()
        .route("/carry", post(set_carry))
        .route("/hook", post(set_hook))
        .route("/finish", post(async |_: String| SLOW_REQUESTS.add_permits(1)))
        .route("/events", post(async |_: String| shared().events.join("\n")))
        .route("/call", post(call))
        .route("/client", post(add_by_client))
        .route("/keys", post(async move |_: String| texts.len().to_string()))
}

/// Adds to a key as a task of another service would.
async fn add_by_client(key: String) -> bytes::Bytes {
    let client = Environment::read_for("other").unwrap().client("rooms", KeyFrom::path(0)).unwrap();
    let request = http::Request::post(format!("/{}/add", key.trim_matches('"')));
    let response = client.send(request.body(Full::from("y")).unwrap()).await.unwrap();
    response.collect().await.unwrap().to_bytes()
}

async fn add(entry: Entry<Text>, more: String) -> Result<String, Error> {
    let append = |text: &mut Text| {
        text.key = entry.key().to_owned();
        text.content.push_str(&more);
        text.content.clone()
    };
    entry.update(append).await
}

async fn slow(entry: Entry<Text>) {
    shared().events.push(format!("slow {}", entry.key()));
    SLOW_REQUESTS.acquire().await.unwrap().forget();
}

async fn slow_add(entry: Entry<Text>) -> Result<String, Error> {
    slow(entry.clone()).await;
    add(entry, "+".to_owned()).await
}

/// A key's state. Serialising, deserialising and dropping it correspond to the GET, PUT and POST of
/// a server behind a gate, so they record the same events and have the same faults.
#[derive(Default)]
struct Text {
    key: String,
    content: String,
    /// Whether this process has read back its own bytes, as each export does. That is no event.
    is_copy: bool,
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if shared().carry == CarryMode::ExportFails {
            return Err(ser::Error::custom(EXPORT_ERROR));
        }
        (&self.key, &self.content, std::process::id()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (key, content, writer) = <(String, String, u32)>::deserialize(deserializer)?;
        if writer == std::process::id() {
            return Ok(Self { key, content, is_copy: true });
        }
        shared().events.push(format!("put {key}"));
        block_while(|shared| shared.carry == CarryMode::Hangs);
        if shared().carry == CarryMode::Refuses {
            return Err(de::Error::custom(IMPORT_ERROR));
        }
        Ok(Self { key, content, is_copy: false })
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        if self.is_copy {
            return;
        }
        shared().events.push(format!("moved {}", self.key));
        block_while(|shared| shared.hook == HookMode::Hangs);
    }
}

/// The faults and events of this process. They are global, because serde passes no context.
struct Shared {
    carry: CarryMode,
    hook: HookMode,
    events: Vec<String>,
}

fn shared() -> MutexGuard<'static, Shared> {
    SHARED.lock().unwrap()
}

fn block_while(hangs: impl FnMut(&mut Shared) -> bool) {
    drop(MODE_CHANGED.wait_while(shared(), hangs).unwrap());
}

static SHARED: Mutex<Shared> =
    Mutex::new(Shared { carry: CarryMode::Works, hook: HookMode::Works, events: Vec::new() });
static MODE_CHANGED: Condvar = Condvar::new();
static SLOW_REQUESTS: Semaphore = Semaphore::const_new(0);

/// The variable with the address of the control port.
const CONTROL: &str = "KEYED_SERVER_CONTROL";
/// The variable that shortens the grace period of a shutdown.
pub(super) const GRACE_SECONDS: &str = "KEYED_SERVER_GRACE_SECONDS";

pub(super) const EXPORT_ERROR: &str = "this text has no encoding";
pub(super) const IMPORT_ERROR: &str = "this version reads another format";
