//! Tasks with too many requests, and which clients have to wait.

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_config_values::units::HumanDuration;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::task::yield_now;

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Fixture, Owners, RawConnection, text, until, within};
use super::shield::{challenge, decisions};
use crate::config::shield::{OverloadConfig, ShieldConfig};
use crate::config::trusted_proxies::TrustedProxies;
use crate::explain::explain_request::ExplainRequest;

/// A task that responds once it has a permit, behind a proxy that sends it one request at a time.
struct BusyTask {
    _task: Backend,
    fixture: Fixture,
    clock: Clock,
    permits: Arc<Semaphore>,
    /// The paths of the requests that the task has got.
    seen: Arc<Mutex<Vec<String>>>,
}

impl BusyTask {
    async fn start(overload: OverloadConfig) -> Self {
        let permits = Arc::new(Semaphore::new(0));
        let seen = Arc::new(Mutex::new(Vec::new()));
        let opened = Arc::clone(&permits);
        let log = Arc::clone(&seen);
        let task = Backend::serve(move |request| {
            let permits = Arc::clone(&opened);
            log.lock().unwrap().push(request.uri().path().to_owned());
            async move {
                permits.acquire().await.unwrap().forget();
                text("done")
            }
        })
        .await;
        let (fixture, clock) = Clock::fixture(Owners::all(task.address).await, |config| {
            let mut shield = ShieldConfig::new(vec![], vec![], challenge());
            shield.overload = Some(overload);
            config.shield = Some(Arc::new(shield));
            config.forwarded = TrustedProxies {
                trusted: vec!["127.0.0.0/8".parse().unwrap()],
                ..TrustedProxies::default()
            };
        })
        .await;
        Self { _task: task, fixture, clock, permits, seen }
    }

    /// Sends a request of a client, and waits until the proxy has so many in its queue.
    async fn send(&self, client: u8, path: &str, headers: &str, waiting: u64) -> RawConnection {
        let mut connection = self.fixture.connect().await;
        connection.send(format!(
            "GET {path} HTTP/1.1\r\nhost: a.org\r\nx-forwarded-for: 192.0.2.{client}\r\n{headers}connection: close\r\n\r\n"
        ))
        .await;
        let is_there = async {
            while self.counts().await != (1, waiting) {
                yield_now().await;
            }
        };
        within("the request to wait", is_there).await;
        connection
    }

    /// Returns the requests that the task has, and those that wait.
    async fn counts(&self) -> (u64, u64) {
        let request = ExplainRequest::of(&ExplainRequest::query([("url", "http://a.org/k/a")]));
        let request = request.unwrap();
        let explained = self.fixture.proxy.reloader().explain(request.head, request.client).await;
        let stages = explained.unwrap().0["stages"].take();
        let is_it = |step: &&Value| step["stage"] == "overload";
        let overload = stages.as_array().unwrap().iter().find(is_it).unwrap().clone();
        let count = |name: &str| overload[name].as_u64().unwrap_or_default();
        (count("in_flight"), count("waiting"))
    }
}

fn one_at_a_time() -> OverloadConfig {
    OverloadConfig { concurrent: NonZeroU32::new(1), wait: None, is_dry_run: false }
}

#[tokio::test]
async fn a_busy_client_does_not_delay_others() {
    let busy = BusyTask::start(one_at_a_time()).await;
    let mut connections = vec![
        busy.send(1, "/k/a1", "", 0).await,
        busy.send(1, "/k/a2", "", 1).await,
        busy.send(1, "/k/a3", "", 2).await,
        busy.send(2, "/k/b1", "", 3).await,
        // An authenticated client goes before new clients.
        busy.send(3, "/k/c1", "cookie: session=1\r\n", 4).await,
    ];
    busy.permits.add_permits(5);
    for connection in connections.drain(..) {
        assert!(connection.rest().await.ends_with("done"));
    }
    assert_eq!(*busy.seen.lock().unwrap(), ["/k/a1", "/k/c1", "/k/a2", "/k/b1", "/k/a3"]);
    until("all have ended", || busy.fixture.stats().in_flight == 0).await;
    assert_eq!(busy.counts().await, (0, 0));
}

#[tokio::test]
async fn a_request_whose_turn_does_not_come_is_refused() {
    let wait = Some(LIMIT);
    let busy =
        BusyTask::start(OverloadConfig { wait: wait.map(HumanDuration), ..one_at_a_time() }).await;
    let first = busy.send(1, "/k/a", "", 0).await;
    let second = busy.send(2, "/k/b", "", 1).await;
    let refused = busy.clock.run_until(second.rest()).await;
    assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");
    assert!(refused.contains("retry-after: 5\r\n") && refused.contains("overloaded"), "{refused}");
    assert_eq!(decisions(&busy.fixture), ["rule=overload,decision=limited 1"]);
    busy.permits.add_permits(1);
    assert!(first.rest().await.ends_with("done"));
    assert_eq!(*busy.seen.lock().unwrap(), ["/k/a"]);
}

#[tokio::test]
async fn a_client_that_leaves_gives_its_place_away() {
    let busy = BusyTask::start(one_at_a_time()).await;
    let first = busy.send(1, "/k/a", "", 0).await;
    drop(busy.send(2, "/k/gone", "", 1).await);
    let third = busy.send(3, "/k/c", "", 1).await;
    busy.permits.add_permits(2);
    assert!(first.rest().await.ends_with("done"));
    assert!(third.rest().await.ends_with("done"));
    assert_eq!(*busy.seen.lock().unwrap(), ["/k/a", "/k/c"]);
    until("all have ended", || busy.fixture.stats().in_flight == 0).await;
    assert_eq!(busy.counts().await, (0, 0));
}

#[tokio::test]
async fn a_wait_leaves_a_call_the_rest_of_its_time() {
    let busy = BusyTask::start(one_at_a_time()).await;
    let first = busy.send(1, "/k/a", "", 0).await;
    let grpc = "content-type: application/grpc\r\ngrpc-timeout: 2S\r\n";
    let call = busy.send(2, "/k/b", grpc, 1).await;
    // More than half of its time.
    busy.clock.advance(Duration::from_millis(1_100)).await;
    busy.permits.add_permits(2);
    assert!(first.rest().await.ends_with("done"));
    assert!(call.rest().await.ends_with("done"));
}

#[tokio::test]
async fn a_dry_run_lets_all_pass() {
    let busy = BusyTask::start(OverloadConfig { is_dry_run: true, ..one_at_a_time() }).await;
    busy.permits.add_permits(1);
    let head = "GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n\r\n";
    assert!(busy.fixture.talk(head).await.ends_with("done"));
    assert_eq!(decisions(&busy.fixture), Vec::<String>::new());
    let mut first = busy.fixture.connect().await;
    let mut second = busy.fixture.connect().await;
    first.send(head).await;
    second.send(head).await;
    until("both are there", || busy.seen.lock().unwrap().len() == 3).await;
    busy.permits.add_permits(2);
    assert!(first.rest().await.ends_with("done") && second.rest().await.ends_with("done"));
    assert_eq!(decisions(&busy.fixture), ["rule=overload,decision=would-limit 1"]);
}
