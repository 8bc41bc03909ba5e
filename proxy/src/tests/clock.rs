//! A proxy whose clock moves only when the test says so. Its sockets are real, but a busy machine
//! cannot make a timeout fire.

use std::future::{Future, pending};
use std::sync::Mutex;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::harness::{Fixture, Owners, Setup, SetupChange, until, within};
use crate::config::timeouts::{TIMEOUT_MAX, Timeouts};
use crate::request_record::RequestObserver;

/// The length of the timeout under test. It is many steps, so sockets have their turn before it
/// fires.
pub(super) const LIMIT: Duration = Duration::from_secs(60);
/// The most time that passes at once. The worker polls its sockets and timers after each step.
/// It is less than the second after which a held request asks its task again.
pub(super) const STEP: Duration = Duration::from_millis(500);
/// The number of requests that the proxy has refused before the test begins.
pub(super) const REFUSED_AT_START: u64 = 1;

/// The clock of a proxy's only worker. The test and its tasks keep the real clock.
pub(super) struct Clock {
    worker: Handle,
}

impl Clock {
    /// Starts a proxy and stops its clock. Only the timeouts that `change` sets can fire.
    pub(super) async fn fixture(
        owners: Owners,
        change: impl FnOnce(&mut Setup),
    ) -> (Fixture, Self) {
        Self::fixture_boxed(owners, Box::new(change)).await
    }

    async fn fixture_boxed(owners: Owners, change: SetupChange<'_>) -> (Fixture, Self) {
        let (sender, receiver) = oneshot::channel();
        let fixture = Fixture::with(owners, |config| {
            config.timeouts = NO_TIMEOUTS;
            change(config);
            reveal_runtime(config, sender);
        });
        // This request has no key, so it reaches no task.
        fixture.talk("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
        let worker = within("the worker's runtime", receiver).await.unwrap();
        until("the first connection to end", || fixture.stats().connections == 0).await;
        within("the clock to stop", worker.spawn(async { stop_clock() })).await.unwrap();
        (fixture, Self { worker })
    }

    /// Lets this much time pass.
    pub(super) async fn advance(&self, mut left: Duration) {
        while !left.is_zero() {
            let step = left.min(STEP);
            left -= step;
            let advancing = self.worker.spawn(tokio::time::advance(step));
            // A proxy that has stopped cancels the task.
            if let Err(error) = within("the clock to advance", advancing).await {
                assert!(error.is_cancelled(), "{error}");
            }
        }
    }

    /// Lets time pass until a future is ready. The future needs a deadline of its own.
    pub(super) async fn run_until<T>(&self, future: impl Future<Output = T>) -> T {
        let running = async {
            loop {
                // At this pace the harness's deadline comes before any of `NO_TIMEOUTS`.
                tokio::time::sleep(Duration::from_millis(1)).await;
                self.advance(STEP).await;
            }
        };
        tokio::select! {
            biased;
            done = future => done,
            never = running => never,
        }
    }
}

/// Sends the worker's runtime when the first request ends, since an observer runs on the worker's
/// thread. The test's own observer gets all later requests.
fn reveal_runtime(config: &mut Setup, sender: oneshot::Sender<Handle>) {
    let sender = Mutex::new(Some(sender));
    let own = config.services.observer.take();
    config.services.observer = Some(RequestObserver::new(move |record| {
        if let Some(sender) = sender.lock().unwrap().take() {
            sender.send(Handle::current()).unwrap();
        } else if let Some(own) = &own {
            own.observe(record);
        }
    }));
}

/// Stops the clock of the current runtime for as long as the runtime lives.
fn stop_clock() {
    // An idle runtime advances a paused clock by itself, unless a blocking task runs.
    let (alive, ended) = oneshot::channel::<()>();
    tokio::task::spawn_blocking(move || ended.blocking_recv());
    tokio::spawn(async move {
        let _alive = alive;
        pending::<()>().await;
    });
    tokio::time::pause();
}

const NO_TIMEOUTS: Timeouts = Timeouts {
    connect: TIMEOUT_MAX,
    header: TIMEOUT_MAX,
    client_idle: TIMEOUT_MAX,
    response: TIMEOUT_MAX,
    stall: TIMEOUT_MAX,
    idle: TIMEOUT_MAX,
    hold: TIMEOUT_MAX,
    pause: TIMEOUT_MAX,
    tunnel: TIMEOUT_MAX,
    grace: TIMEOUT_MAX,
};
