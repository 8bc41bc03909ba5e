//! Keys that move under load. Whichever party learns of a move first, no request fails and none is
//! carried out by two tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::{KeySource, RequestParts};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::harness::{
    Backend, Fixture, Owners, RawConnection, generation, show, status, text, until,
};

const TASKS: usize = 3;
const CLIENTS: usize = 8;
const MOVES: u64 = 30;
const REQUESTS_BETWEEN_MOVES: u64 = 60;
/// This is small because all parties must learn of a move before waiting requests time out.
const REQUESTS_BETWEEN_NEWS: u64 = 4;

/// A task's knowledge: the generation, and its parts of the key space by their first key.
type View = (Generation, BTreeMap<u64, bool>);

/// A task that serves its own parts by its current knowledge, and counts the requests it carried
/// out.
async fn task(view: watch::Receiver<View>, done: Arc<AtomicU64>) -> Backend {
    Backend::serve(move |request| {
        let view = view.clone();
        let done = Arc::clone(&done);
        async move {
            let headers: &[(&str, &str)] = &[];
            let path = request.uri().path().to_owned();
            let key = KeySource::Path(1)
                .key(&RequestParts { path: &path, query: None, host: None, headers })
                .unwrap();
            let key = SliceKey::of(&key).0;
            let (generation, own) = view.borrow().clone();
            if !own.range(..=key).next_back().unwrap().1 {
                return status(421, &[("mandoline-generation", &generation.to_string())]);
            }
            done.fetch_add(1, SeqCst);
            text(show(request).await)
        }
    })
    .await
}

#[tokio::test]
async fn keys_that_move_under_load_fail_no_request() {
    let mut views = Vec::new();
    let mut tasks = Vec::new();
    let done = Arc::new(AtomicU64::new(0));
    for _ in 0..TASKS {
        let (sender, view) = watch::channel((Generation::ZERO, BTreeMap::new()));
        views.push(sender);
        tasks.push(task(view, Arc::clone(&done)).await);
    }
    // Each eighth of the key space has its own owner.
    let mut owners = [0, 1, 2, 0, 1, 2, 0, 1];
    let first = |eighth: usize| (eighth as u64) << 61;
    let view = |number: u64, owners: &[usize; 8], task: usize| {
        (generation(number), (0..8).map(|eighth| (first(eighth), owners[eighth] == task)).collect())
    };
    let runs = |owners: &[usize; 8]| -> Vec<_> {
        (0..8)
            .map(|eighth| (first(eighth), owners[eighth] as u64, tasks[owners[eighth]].address))
            .collect()
    };
    for (task, sender) in views.iter().enumerate() {
        sender.send_replace(view(1, &owners, task));
    }
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign(1, &runs(&owners)).await;

    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut connection = fixture.connect().await;
        let stop = Arc::clone(&stop);
        clients.spawn(async move { requests(client, &mut connection, &stop).await });
    }
    let mut prng = SplitMix64::seed_from_u64(17);
    for number in 2..2 + MOVES {
        // Never move the same keys twice in a row, because waiting requests try only one new owner.
        let eighth = &mut owners[number as usize % 8];
        *eighth = (*eighth + 1) % TASKS;
        // The proxy, the old owner and the new owner learn of the move in any order.
        let mut order = [0, 1, 2, 3];
        for last in (1..order.len()).rev() {
            order.swap(last, prng.random_range(0..last as u64 + 1) as usize);
        }
        for party in order {
            match views.get(party) {
                Some(sender) => drop(sender.send_replace(view(number, &owners, party))),
                None => fixture.owners.assign(number, &runs(&owners)).await,
            }
            // Continue anyway if all clients are waiting for this move.
            let some = go_on(&done, REQUESTS_BETWEEN_NEWS);
            drop(tokio::time::timeout(Duration::from_millis(5), some).await);
        }
        go_on(&done, REQUESTS_BETWEEN_MOVES).await;
    }
    stop.store(true, SeqCst);
    let mut sent = 0;
    while let Some(count) = clients.join_next().await {
        sent += count.unwrap();
    }
    let stats = fixture.stats();
    assert_eq!((stats.requests, stats.answered, stats.failed, stats.abandoned), (sent, sent, 0, 0));
    // Each request was carried out exactly once, so no retry followed a successful attempt.
    assert_eq!(done.load(SeqCst), sent);
    assert!(stats.retried > 0 && stats.first_try_right == sent - stats.retried, "{stats:?}");
}

/// Waits until this many more requests were carried out.
async fn go_on(done: &AtomicU64, more: u64) {
    let goal = done.load(SeqCst) + more;
    until("requests to go on", || done.load(SeqCst) >= goal).await;
}

/// Sends requests with and without a body, one after another, until the test stops it. Returns
/// their number.
async fn requests(client: usize, connection: &mut RawConnection, stop: &AtomicBool) -> u64 {
    let mut count = 0;
    while !stop.load(SeqCst) {
        let body = format!("{client}-{count}").repeat(count as usize % 3 * 100);
        let method = if body.is_empty() { "GET" } else { "POST" };
        let length = body.len();
        let head = format!(
            "{method} /kv/{client}-{count} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n"
        );
        let began = tokio::time::Instant::now();
        connection.send(format!("{head}{body}")).await;
        let response = connection.head().await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response} after {:?}", began.elapsed());
        connection.read_to(&format!("[{body}]")).await;
        count += 1;
    }
    count
}
