//! Requests that a pause holds: scopes, timeouts, limits, clients that disconnect, and the slow
//! release in order to the current owners.

mod scopes;
mod ends;
mod release;
mod limits;
mod bodies;
mod shutdown;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::proxies::pause_flags::{
    AtEnd, Flags, Pause, PauseId, PauseOrder, PausePhase, PauseScope,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::metrics::stats::PauseStats;
use crate::tests::clock::Clock;
use crate::tests::harness::{Backend, Fixture, Owners, RawConnection, Setup, text, until};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
const SHORT: Duration = Duration::from_millis(200);
/// Longer than any test.
const LONG: Duration = Duration::from_secs(600);

/// Parses a scope such as `path=/kv host=a method=GET slice=0..ff job=kv`.
fn scope(text: &str) -> PauseScope {
    let mut scope = PauseScope::default();
    for part in text.split(' ') {
        let (name, value) = part.split_once('=').unwrap();
        match name {
            "job" => scope.job = Some(value.parse().unwrap()),
            "slice" => scope.slice = Some(value.parse().unwrap()),
            "host" => scope.host = Some(value.into()),
            "path" => scope.path = Some(value.into()),
            "method" => scope.methods = vec![value.into()],
            _ => panic!("{name}"),
        }
    }
    scope
}

pub(super) fn order(text: &str, lasts: Duration) -> PauseOrder {
    let why = "maintenance".into();
    let release_over = Duration::ZERO;
    PauseOrder { scope: scope(text), why, lasts, at_end: AtEnd::GoOn, release_over }
}

/// The source of pauses for a proxy.
pub(super) struct Operator {
    flags: watch::Sender<Arc<Flags>>,
}

impl Operator {
    pub(super) fn new() -> (Self, watch::Receiver<Arc<Flags>>) {
        let (flags, receiver) = watch::channel(Arc::default());
        (Self { flags }, receiver)
    }

    fn change(&self, change: impl FnOnce(&mut Flags)) {
        self.flags.send_modify(|flags| {
            let flags = Arc::make_mut(flags);
            flags.version = flags.version.next();
            change(flags);
        });
    }

    pub(super) fn add(&self, id: u64, order: PauseOrder) {
        let id = PauseId(id);
        let phase = PausePhase::Holding;
        self.change(|flags| drop(flags.pauses.insert(id, Pause { id, order, phase })));
    }

    pub(super) fn end(&self, id: u64, over: Duration) {
        self.change(|flags| {
            flags.pauses.get_mut(&PauseId(id)).unwrap().phase = PausePhase::Releasing { over };
        });
    }

    fn forget(&self, id: u64) {
        self.change(|flags| drop(flags.pauses.remove(&PauseId(id))));
    }
}

/// Creates a proxy with a source of pauses.
async fn paused_fixture(owners: Owners, change: impl FnOnce(&mut Setup)) -> (Fixture, Operator) {
    let (operator, receiver) = Operator::new();
    let fixture = Fixture::with(owners, |config| {
        config.services.flags = receiver;
        change(config);
    });
    (fixture, operator)
}

/// Does the same with a clock that the test moves.
async fn clocked_fixture(
    owners: Owners,
    change: impl FnOnce(&mut Setup),
) -> (Fixture, Operator, Clock) {
    let (operator, receiver) = Operator::new();
    let (fixture, clock) = Clock::fixture(owners, |config| {
        config.services.flags = receiver;
        change(config);
    })
    .await;
    (fixture, operator, clock)
}

/// Sends a request, and waits until it is the only one held.
async fn send_held(fixture: &Fixture) -> RawConnection {
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(fixture, 1).await;
    connection
}

fn stats(fixture: &Fixture, id: u64) -> Option<PauseStats> {
    fixture.stats().pauses.into_iter().find(|pause| pause.id == PauseId(id))
}

/// Waits until every worker applies a pause.
pub(super) async fn in_force(fixture: &Fixture, id: u64) {
    until("the pause to be in force", || stats(fixture, id).is_some_and(|pause| pause.in_force))
        .await;
}

pub(super) async fn held(fixture: &Fixture, number: u64) {
    until("requests to be held", || fixture.stats().held == number).await;
}

fn get(target: &str) -> String {
    GET.replace("/kv/a", target)
}

/// A task that records the times of its requests.
async fn recorder() -> (Backend, Arc<Mutex<Vec<Instant>>>) {
    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let shared_arrivals = Arc::clone(&arrivals);
    let backend = Backend::serve(move |_| {
        let shared_arrivals = Arc::clone(&shared_arrivals);
        async move {
            shared_arrivals.lock().unwrap().push(Instant::now());
            text("ok")
        }
    })
    .await;
    (backend, arrivals)
}
