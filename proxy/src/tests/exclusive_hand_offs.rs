//! An exclusive slice moves between tasks a thousand times under load. No request is lost or
//! carried out twice, and two tasks never carry out requests at the same moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffPhase;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};

use super::harness::{
    Backend, Fixture, Owners, RawConnection, generation, show, status, text, until,
};

const CLIENTS: usize = 8;
const HAND_OVERS: u64 = 1_000;
const REQUESTS_BETWEEN: u64 = 3;

/// A task's knowledge about the only slice.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    Mine,
    Releasing,
    Anothers,
}

/// A task from the test's point of view.
struct Task {
    backend: Backend,
    view_sender: watch::Sender<(Generation, Ownership)>,
    // The number of requests that the task is carrying out.
    guards: Arc<AtomicU64>,
}

impl Task {
    async fn start(ownership: Ownership, all_guards: Arc<AtomicU64>, done: Arc<AtomicU64>) -> Self {
        let (view_sender, view) = watch::channel((generation(1), ownership));
        let guards = Arc::new(AtomicU64::new(0));
        let own_guards = Arc::clone(&guards);
        let backend = Backend::serve(move |request| {
            let view = view.clone();
            let guards = Arc::clone(&own_guards);
            let all_guards = Arc::clone(&all_guards);
            let done = Arc::clone(&done);
            async move {
                let (known, ownership) = *view.borrow();
                let known = known.to_string();
                match ownership {
                    Ownership::Mine => {
                        guards.fetch_add(1, SeqCst);
                        all_guards.fetch_add(1, SeqCst);
                        let seen = show(request).await;
                        let own = guards.load(SeqCst);
                        let all = all_guards.load(SeqCst);
                        assert_eq!(own, all, "another task carries out requests too");
                        done.fetch_add(1, SeqCst);
                        all_guards.fetch_sub(1, SeqCst);
                        guards.fetch_sub(1, SeqCst);
                        text(seen)
                    }
                    Ownership::Releasing => {
                        let id = format!("{known}/0000000000000000");
                        status(503, &[("mandoline-transit", &id), ("mandoline-generation", &known)])
                    }
                    Ownership::Anothers => status(421, &[("mandoline-generation", &known)]),
                }
            }
        })
        .await;
        Self { backend, view_sender, guards }
    }
}

#[tokio::test]
async fn a_slice_that_is_handed_over_a_thousand_times_under_load_loses_no_request() {
    let all_guards = Arc::new(AtomicU64::new(0));
    let done = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for ownership in [Ownership::Mine, Ownership::Anothers] {
        tasks.push(Task::start(ownership, Arc::clone(&all_guards), Arc::clone(&done)).await);
    }
    let session_of = |task: usize| (task as u64 + 1, tasks[task].backend.address);
    let fixture = Fixture::new(Owners::all(tasks[0].backend.address).await);
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut connection = fixture.connect().await;
        let stop = Arc::clone(&stop);
        clients.spawn(async move { requests(client, &mut connection, &stop).await });
    }
    let mut prng = SplitMix64::seed_from_u64(19);
    for n in 0..HAND_OVERS {
        let old = n as usize % 2;
        let new = (n as usize + 1) % 2;
        let release = 2 * n + 2;
        let finished = 2 * n + 3;
        // Sometimes the proxy learns of the release first, and sometimes only of the result.
        if prng.random_range(0..2_u64) == 0 {
            fixture
                .owners
                .hand_over(release, HandOffPhase::Releasing, session_of(old), session_of(new))
                .await;
        }
        tasks[old].view_sender.send_replace((generation(release), Ownership::Releasing));
        until("a request to be held", || fixture.stats().held > 0).await;
        until("guards to go", || tasks[old].guards.load(SeqCst) == 0).await;
        // The old owner, the new owner and the proxy learn of the end in any order.
        let mut order = [0, 1, 2];
        for last in (1..order.len()).rev() {
            order.swap(last, prng.random_range(0..last as u64 + 1) as usize);
        }
        for party in order {
            match party {
                0 => drop(
                    tasks[old]
                        .view_sender
                        .send_replace((generation(finished), Ownership::Anothers)),
                ),
                1 => drop(
                    tasks[new].view_sender.send_replace((generation(finished), Ownership::Mine)),
                ),
                _ => fixture.owners.assign_all_to(finished, session_of(new), session_of(old)).await,
            }
            yield_now().await;
        }
        let goal = done.load(SeqCst) + REQUESTS_BETWEEN;
        until("requests to go on", || done.load(SeqCst) >= goal).await;
    }
    stop.store(true, SeqCst);
    let mut sent = 0;
    while let Some(count) = clients.join_next().await {
        sent += count.unwrap();
    }
    let stats = fixture.stats();
    assert_eq!((stats.requests, stats.answered, stats.failed, stats.abandoned), (sent, sent, 0, 0));
    assert_eq!(done.load(SeqCst), sent, "each once");
    assert!(stats.holds >= HAND_OVERS, "{stats:?}");
    assert_eq!((stats.holds_released, stats.held, stats.held_bytes), (stats.holds, 0, 0));
}

/// Sends requests with and without a body, one after another, until the test stops it. Returns
/// their number.
async fn requests(client: usize, connection: &mut RawConnection, stop: &AtomicBool) -> u64 {
    let mut count = 0;
    while !stop.load(SeqCst) {
        let body = format!("{client}-{count}").repeat(count as usize % 3);
        let method = if body.is_empty() { "GET" } else { "POST" };
        let length = body.len();
        let head = format!(
            "{method} /kv/{client} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n"
        );
        connection.send(format!("{head}{body}")).await;
        let response = connection.head().await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        connection.read_to(&format!("[{body}]")).await;
        count += 1;
    }
    count
}
