//! Callers of the sample service. Each requests one key after another on its own connection, and
//! records the answers.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mandoline::{Assignment, Clerk, Generation};
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

/// The outcome of a request.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) key: usize,
    pub(crate) began: Instant,
    pub(crate) took: Duration,
    pub(crate) response: Result<HttpResponse, String>,
}

/// A response of the sample service, or of the proxy.
#[derive(Clone, Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// The task that answered.
    pub(crate) task: Option<String>,
    #[allow(dead_code)] // shown when a test fails
    pub(crate) body: String,
}

impl Outcome {
    /// Returns true if the application answered.
    pub(crate) fn is_good(&self) -> bool {
        self.response.as_ref().is_ok_and(|response| response.status < 500)
    }
}

/// Running callers. Dropping them ends them.
#[derive(Debug)]
pub(crate) struct Callers {
    outcomes: Arc<Mutex<Vec<Outcome>>>,
    stop: CancellationToken,
    calling: JoinSet<()>,
}

impl Callers {
    /// Starts callers that keep requesting all `keys` through the proxy at `target`.
    pub(crate) fn start(target: SocketAddr, keys: usize) -> Self {
        let outcomes = Arc::<Mutex<Vec<Outcome>>>::default();
        let stop = CancellationToken::new();
        let mut calling = JoinSet::new();
        for caller in 0..CALLERS {
            let outcomes = Arc::clone(&outcomes);
            let stop = stop.clone();
            calling.spawn(async move {
                let mut tick = interval(CALL_EVERY);
                tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
                let mut connection = None;
                for number in 0.. {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        _ = tick.tick() => {}
                    }
                    let key = (caller + number * CALLERS) % keys;
                    let method = if number % 4 == 0 { "PUT" } else { "GET" };
                    let began = Instant::now();
                    let request = ask(&mut connection, target, method, key);
                    let response = timeout(HANGS_AFTER, request)
                        .await
                        .unwrap_or_else(|_| Err(format!("no answer within {HANGS_AFTER:?}")));
                    if response.is_err() {
                        connection = None;
                    }
                    let outcome = Outcome { key, began, took: began.elapsed(), response };
                    outcomes.lock().unwrap().push(outcome);
                }
            });
        }
        Self { outcomes, stop, calling }
    }

    /// Returns the outcomes of requests that began after this time.
    pub(crate) fn since(&self, when: Instant) -> Vec<Outcome> {
        let outcomes = self.outcomes.lock().unwrap();
        outcomes.iter().filter(|outcome| outcome.began >= when).cloned().collect()
    }

    /// Returns true if each of these keys got a good answer to a request that began after this
    /// time.
    pub(crate) fn answered(&self, keys: &[usize], when: Instant) -> bool {
        let good: Vec<usize> =
            self.since(when).iter().filter(|o| o.is_good()).map(|o| o.key).collect();
        keys.iter().all(|key| good.contains(key))
    }

    /// Ends the callers, and returns all outcomes.
    pub(crate) async fn stop(mut self) -> Vec<Outcome> {
        self.stop.cancel();
        while let Some(ended) = self.calling.join_next().await {
            ended.unwrap();
        }
        std::mem::take(&mut *self.outcomes.lock().unwrap())
    }
}

/// Sends a request on the open connection, or on a new one if there is none or it has been closed.
pub(crate) async fn ask(
    connection: &mut Option<SendRequest<Full<Bytes>>>,
    target: SocketAddr,
    method: &str,
    key: usize,
) -> Result<HttpResponse, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    if connection.as_ref().is_none_or(SendRequest::is_closed) {
        let stream = TcpStream::connect(target).await.map_err(|error| text(&error))?;
        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
        // Ends when either side closes the connection.
        drop(tokio::spawn(async move { drop(driver.await) }));
        *connection = Some(sender);
    }
    let sender = connection.as_mut().expect("it is there or has just been made");
    sender.ready().await.map_err(|error| text(&error))?;
    let body = if method == "PUT" { Bytes::from_static(b"value") } else { Bytes::new() };
    let request = http::Request::builder()
        .method(method)
        .uri(format!("/kv/key-{key}"))
        .header("host", target.to_string())
        .body(Full::new(body))
        .expect("numbers make a path");
    let reply = sender.send_request(request).await.map_err(|error| text(&error))?;
    let (head, body) = reply.into_parts();
    let body = body.collect().await.map_err(|error| text(&error))?.to_bytes();
    let task = head.headers.get("mandoline-task").and_then(|task| task.to_str().ok());
    Ok(HttpResponse {
        status: head.status.as_u16(),
        task: task.map(str::to_owned),
        body: String::from_utf8_lossy(&body).trim().to_owned(),
    })
}

/// Returns a key's bytes, as the proxy reads them from the path.
pub(crate) fn bytes_of(key: usize) -> Vec<u8> {
    format!("key-{key}").into_bytes()
}

/// Panics with the first few outcomes, if there are any.
pub(crate) fn assert_none<'a>(what: &str, outcomes: impl IntoIterator<Item = &'a Outcome>) {
    let bad: Vec<&Outcome> = outcomes.into_iter().collect();
    let first: Vec<String> = bad.iter().take(5).map(|outcome| format!("{outcome:?}")).collect();
    assert!(bad.is_empty(), "{}: {what}, such as\n  {}", bad.len(), first.join("\n  "));
}

/// Returns the spec of the sample job, with a heartbeat of one second. Balancing is rare, so no key
/// moves by itself.
pub(crate) fn kv() -> pb::JobSpec {
    let spec = JobSpec {
        balance_every: Duration::from_secs(3_600),
        ..JobSpec::new("kv".parse().unwrap())
    };
    pb::JobSpec::from(&spec)
}

/// Waits until every task has keys and no hand-off is running, and returns the generation. With the
/// spec of [`kv`], nothing changes afterwards.
pub(crate) async fn at_rest(clerk: &Clerk, tasks: usize) -> Generation {
    let rests = |known: &Option<Arc<Assignment>>| {
        let Some(known) = known else { return false };
        let all = || known.slices.iter().map(|(_, assigned)| assigned);
        known.tasks.len() == tasks
            && known.tasks.keys().all(|task| all().any(|slice| slice.replicas.of(*task).is_some()))
            && all().all(|slice| slice.transit.is_none())
    };
    let mut changes = clerk.changes();
    let known = timeout(TEST_TIMEOUT, changes.wait_for(rests)).await;
    let known = known.unwrap_or_else(|_| panic!("slices still move: {:?}", clerk.assignment()));
    known.unwrap().as_ref().expect("it rests").generation
}

/// Returns a number from the environment, for longer runs by hand.
pub(crate) fn number(variable: &str, default: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable}={text:?}")))
}

/// Callers at the same time: enough for answers while one of them waits.
const CALLERS: usize = 6;
/// Pause between a caller's requests. All callers send 300 requests/s, which leaves a debug build
/// on two cores idle most of the time.
const CALL_EVERY: Duration = Duration::from_millis(20);
/// Timeout of a request. A crashed task holds a request for some seconds, and three times as long
/// on a slow machine. A proxy gives up only after 30 s, so a request that it holds in vain still
/// counts as failed.
const HANGS_AFTER: Duration = Duration::from_secs(20);
