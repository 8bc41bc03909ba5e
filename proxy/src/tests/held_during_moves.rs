//! Requests for a moving slice: they wait in order, within limits, until the move ends or their
//! client disconnects.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::Response;
use mandoline_core::model::hand_off::HandOffPhase;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::SessionId;
use socket2::SockRef;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::clock::{Clock, LIMIT};
use super::harness::{
    Backend, Body, Fixture, Owners, RawConnection, config, generation, port_closed, show, status,
    talk, text, until, within,
};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const SHORT: Duration = Duration::from_millis(200);

fn post(body: &str) -> String {
    format!(
        "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Returns the response of a task during the release of its slice, with a generation.
fn in_transit(number: u64) -> Response<Body> {
    let known = generation(number).to_string();
    let id = "1.1/0000000000000000";
    status(503, &[("mandoline-transit", id), ("mandoline-generation", &known)])
}

/// A task that is releasing all its slices, and the number of its requests.
async fn releasing(number: u64) -> (Backend, Arc<AtomicUsize>) {
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&request_count);
    let backend = Backend::serve(move |request| {
        let count = Arc::clone(&count);
        async move {
            drop(show(request).await);
            count.fetch_add(1, SeqCst);
            in_transit(number)
        }
    })
    .await;
    (backend, request_count)
}

/// Waits until this many requests are held.
async fn held(fixture: &Fixture, number: u64) {
    until("requests to be held", || fixture.stats().held == number).await;
}

#[tokio::test]
async fn a_request_that_meets_a_slice_in_transit_goes_to_the_new_owner_once_it_is_there() {
    let chunked = post("hello")
        .replace("content-length: 5", "transfer-encoding: chunked")
        .replace("hello", "2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n");
    for request in [GET.to_owned(), post("hello"), chunked] {
        let (old, request_count) = releasing(2).await;
        let new = Backend::echo("new").await;
        let fixture = Fixture::new(Owners::all(old.address).await);
        let moves = async {
            held(&fixture, 1).await;
            // The release alone changes nothing, because the old owner still has the slice.
            fixture.owners.assign(2, &[(0, 1, old.address)]).await;
            assert_eq!(fixture.stats().held, 1);
            fixture.owners.assign(3, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(&request), moves);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
        assert_eq!(response.contains("[hello]"), request.starts_with("POST"), "{response}");
        assert!(!response.contains("mandoline-transit"), "{response}");
        assert_eq!(request_count.load(SeqCst), 1);
        let stats = fixture.stats();
        assert_eq!((stats.holds, stats.holds_released, stats.held), (1, 1, 0));
        assert_eq!((stats.answered, stats.failed, stats.retried, stats.held_bytes), (1, 0, 1, 0));
        let task = &stats.tasks[&SessionId(1)];
        assert_eq!((task.releasing, task.misdirected, task.failed), (1, 0, 0));
    }
}

#[tokio::test]
async fn a_request_that_meets_one_after_a_reload_is_held_by_what_it_began_with() {
    let go = Arc::new(Notify::new());
    let new = Backend::echo("new").await;
    let wait = Arc::clone(&go);
    let old = Backend::serve(move |_| {
        let wait = Arc::clone(&wait);
        async move {
            wait.notified().await;
            in_transit(2)
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    until("the request to be under way", || fixture.stats().in_flight == 1).await;
    // By then the job has another clerk, and no request is waiting.
    let config = config(&fixture.owners, |_| {});
    fixture.proxy.reloader().reload(config.active()).await;
    go.notify_one();
    held(&fixture, 1).await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    let response = connection.rest().await;
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
}

#[tokio::test]
async fn where_the_assignment_says_so_the_old_owner_is_not_asked() {
    let (old, request_count) = releasing(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let from = (1, old.address);
    let to = (2, new.address);
    fixture.owners.hand_over(2, HandOffPhase::Releasing, from, to).await;
    let moves = async {
        held(&fixture, 1).await;
        fixture.owners.hand_over(3, HandOffPhase::Releasing, from, to).await;
        assert_eq!(fixture.stats().holds_released, 0);
        fixture.owners.assign(4, &[(0, 2, new.address)]).await;
    };
    let request = post(&"x".repeat(100_000));
    let (response, ()) = tokio::join!(fixture.talk(&request), moves);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
    assert_eq!(request_count.load(SeqCst), 0);
    let stats = fixture.stats();
    assert_eq!((stats.holds, stats.retried, stats.first_try_right), (1, 0, 1));
}

#[tokio::test]
async fn while_the_next_owner_prepares_the_old_one_serves() {
    let old = Backend::echo("old").await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    fixture.owners.hand_over(2, HandOffPhase::Preparing, (1, old.address), (2, new.address)).await;
    assert!(fixture.talk(GET).await.contains("old "));
    assert_eq!(fixture.stats().holds, 0);
}

#[tokio::test]
async fn an_owner_that_stops_while_it_lets_go_leaves_its_requests_held() {
    let old = Backend::raw(|_| async {}).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    fixture.owners.hand_over(2, HandOffPhase::Preparing, (1, old.address), (2, new.address)).await;
    let moves = async {
        let failures =
            || fixture.stats().tasks.get(&SessionId(1)).is_some_and(|task| task.failed > 0);
        until("the old owner to break off", failures).await;
        fixture
            .owners
            .hand_over(3, HandOffPhase::Releasing, (1, old.address), (2, new.address))
            .await;
        held(&fixture, 1).await;
        fixture.owners.assign(4, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
}

#[tokio::test]
async fn a_slice_that_has_settled_meanwhile_holds_nobody_up() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    // The old owner answers by generation 1.2, although everyone else knows 1.3.
    let go = Arc::new(Notify::new());
    let wait = Arc::new(Notify::new());
    let notifier = Arc::clone(&go);
    let met = Arc::clone(&wait);
    let slow = Backend::serve(move |_| {
        let notifier = Arc::clone(&notifier);
        let met = Arc::clone(&met);
        async move {
            notifier.notify_one();
            met.notified().await;
            in_transit(2)
        }
    })
    .await;
    drop(old);
    let fixture = Fixture::new(Owners::all(slow.address).await);
    let moves = async {
        within("the old owner to be asked", go.notified()).await;
        fixture.owners.assign(3, &[(0, 2, new.address)]).await;
        wait.notify_one();
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
}

#[tokio::test]
async fn a_hand_off_that_is_called_off_leaves_requests_with_the_old_owner() {
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&request_count);
    let backend = Backend::serve(move |_| {
        // The task learns of the end a moment after the proxy.
        let response = match count.fetch_add(1, SeqCst) {
            0..3 => in_transit(2),
            _ => text("mine again"),
        };
        async move { response }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let aborts = async {
        held(&fixture, 1).await;
        fixture.owners.assign(3, &[(0, 1, backend.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), aborts);
    assert!(response.ends_with("mine again"), "{response}");
    assert_eq!((request_count.load(SeqCst), fixture.stats().holds), (4, 1));
}

#[tokio::test]
async fn a_new_owner_that_has_not_heard_yet_is_asked_again() {
    let (old, _) = releasing(2).await;
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&request_count);
    let new = Backend::serve(move |_| {
        let lags = count.fetch_add(1, SeqCst) < 4;
        async move {
            if lags { status(421, &[("mandoline-generation", "1.2")]) } else { text("mine now") }
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let moves = async {
        held(&fixture, 1).await;
        fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.ends_with("mine now"), "{response}");
    assert_eq!((request_count.load(SeqCst), fixture.stats().failed), (5, 0));
}

#[tokio::test]
async fn a_new_owner_that_lags_is_waited_for_while_a_hundred_assignments_come() {
    let is_ready = Arc::new(AtomicBool::new(false));
    let has_slice = Arc::clone(&is_ready);
    let new = Backend::serve(move |_| {
        let lags = !has_slice.load(SeqCst);
        async move {
            if lags { status(421, &[("mandoline-generation", "1.1")]) } else { text("mine now") }
        }
    })
    .await;
    let (fixture, clock) = Clock::fixture(Owners::all(new.address).await, |_| {}).await;
    fixture.owners.assign(2, &[(0, 1, new.address)]).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    for number in 3..=102 {
        clock.advance(Duration::from_millis(10)).await;
        fixture.owners.assign(number, &[(0, 1, new.address)]).await;
    }
    is_ready.store(true, SeqCst);
    let response = clock.run_until(connection.rest()).await;
    assert!(response.ends_with("mine now"), "{response}");
}

#[tokio::test]
async fn requests_go_on_in_the_order_in_which_they_came() {
    const CLIENTS: u64 = 100;
    let (old, request_count) = releasing(2).await;
    // Connections are accepted in the order in which they were opened, and each has one request.
    let (sender, mut arrived) = mpsc::unbounded_channel();
    let nth = AtomicUsize::new(0);
    let new = Backend::raw(move |stream| {
        let sender = sender.clone();
        let nth = nth.fetch_add(1, SeqCst);
        async move {
            let mut connection = RawConnection::new(stream);
            sender.send((nth, connection.head().await)).unwrap();
            connection
                .send("HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
                .await;
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let mut clients = JoinSet::new();
    for n in 0..CLIENTS {
        let request = GET.replace("\r\n\r\n", &format!("\r\nx-nth: {n}.\r\n\r\n"));
        let address = fixture.proxy.local_addr();
        clients.spawn(async move { talk(address, request.as_bytes()).await });
        held(&fixture, n + 1).await;
    }
    // Later requests wait behind the first one without asking the task.
    assert_eq!(request_count.load(SeqCst), 1);
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    while let Some(response) = clients.join_next().await {
        assert!(response.unwrap().starts_with("HTTP/1.1 200"));
    }
    for _ in 0..CLIENTS {
        let (nth, head) = within("a request", arrived.recv()).await.unwrap();
        assert!(head.contains(&format!("x-nth: {nth}.\r\n")), "{nth}: {head}");
    }
}

#[tokio::test]
async fn other_keys_are_not_held_up() {
    let (old, _) = releasing(2).await;
    let other = Backend::echo("other").await;
    let key = SliceKey::of(b"a").0;
    let fixture = Fixture::new(Owners::none());
    let runs = [(0, 2, other.address), (key, 1, old.address), (key + 1, 2, other.address)];
    fixture.owners.assign(1, &runs).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    assert!(fixture.talk(&GET.replace("/a ", "/b ")).await.contains("other "));
    // An update of other slices does not release it either.
    fixture.owners.assign(2, &runs).await;
    assert!(fixture.talk(&GET.replace("/a ", "/c ")).await.contains("other "));
    assert_eq!(fixture.stats().held, 1);
}

#[tokio::test]
async fn a_client_that_leaves_is_forgotten() {
    let (old, _) = releasing(2).await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let mut first = fixture.connect().await;
    first.send(GET).await;
    held(&fixture, 1).await;
    let began = "POST /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 10000000\r\n\r\n";
    let requests = [
        ("without a body", GET.to_owned()),
        ("with a body that was read", post("hello")),
        ("with the next request behind it", format!("{}{}", post("hello"), post("hello"))),
        ("with a body of which nothing has come", began.to_owned()),
        ("with a body of which some is unread", format!("{began}{}", "x".repeat(1000))),
    ];
    for (n, (what, request)) in requests.iter().enumerate() {
        let mut connection = fixture.connect().await;
        connection.send(request).await;
        held(&fixture, 2).await;
        drop(connection);
        until(what, || fixture.stats().holds_left == n as u64 + 1).await;
        assert_eq!(fixture.stats().held, 1);
    }
    // This client's unread body fills the socket. A normal close would wait behind it in the
    // client's kernel.
    let mut connection = fixture.connect().await;
    connection.send(began).await;
    held(&fixture, 2).await;
    let full = async { while connection.stream.write_all(&[b'x'; 1 << 16]).await.is_ok() {} };
    assert!(tokio::time::timeout(SHORT, full).await.is_err());
    SockRef::from(&connection.stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(connection);
    until("the last to be forgotten", || fixture.stats().held == 1).await;

    drop(first);
    until("all to be forgotten", || fixture.stats().connections == 0).await;
    let stats = fixture.stats();
    assert_eq!((stats.held, stats.held_bytes, stats.in_flight), (0, 0, 0));
    assert_eq!((stats.failed, stats.abandoned), (0, stats.requests));
}

#[tokio::test]
async fn past_its_number_a_queue_takes_nobody_more() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::with(Owners::all(old.address).await, |config| {
        config.limits.held_requests = 2;
    });
    let mut one = fixture.connect().await;
    let mut two = fixture.connect().await;
    one.send(GET).await;
    held(&fixture, 1).await;
    two.send(GET).await;
    held(&fixture, 2).await;
    let response = fixture.talk(GET).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert!(response.contains("error=destination_unavailable"), "{response}");
    assert!(response.contains("the queue for moving keys is full"), "{response}");
    assert_eq!((fixture.stats().holds_refused, fixture.stats().held), (1, 2));
    // A client that disconnects makes space for another.
    drop(two);
    held(&fixture, 1).await;
    let mut three = fixture.connect().await;
    three.send(GET).await;
    held(&fixture, 2).await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    for connection in [one, three] {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn with_no_room_at_all_nobody_is_held() {
    let (old, _) = releasing(2).await;
    let fixture = Fixture::with(Owners::all(old.address).await, |config| {
        config.limits.held_requests = 0;
    });
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 503"));
    assert_eq!((fixture.stats().holds, fixture.stats().holds_refused), (0, 1));
}

#[tokio::test]
async fn past_its_bytes_a_queue_takes_nobody_more() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::with(Owners::all(old.address).await, |config| {
        config.limits.held_bytes = 20_000;
    });
    let mut one = fixture.connect().await;
    one.send(post(&"x".repeat(12_000))).await;
    held(&fixture, 1).await;
    assert!((12_000..13_000).contains(&fixture.stats().held_bytes), "{:?}", fixture.stats());
    let long = GET.replace("host: a", &format!("host: a\r\nx-long: {}", "x".repeat(9_000)));
    assert!(fixture.talk(&long).await.starts_with("HTTP/1.1 503"));
    let mut two = fixture.connect().await;
    two.send(GET).await;
    held(&fixture, 2).await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    for connection in [one, two] {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
    assert_eq!(fixture.stats().held_bytes, 0);
}

#[tokio::test]
async fn holding_a_request_has_an_end() {
    let (old, request_count) = releasing(2).await;
    let fixture =
        Fixture::with(Owners::all(old.address).await, |config| config.timeouts.hold = SHORT);
    let before = tokio::time::Instant::now();
    let response = fixture.talk(GET).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert!(response.contains("for too long"), "{response}");
    assert!(before.elapsed() >= SHORT, "{:?}", before.elapsed());
    let stats = fixture.stats();
    assert_eq!((stats.holds_late, stats.failed, stats.held), (1, 1, 0));
    assert_eq!(request_count.load(SeqCst), 1);
}

#[tokio::test]
async fn the_time_in_which_a_request_is_held_is_not_the_tasks() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    let owners = Owners::all(old.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.response = LIMIT).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    clock.advance(2 * LIMIT).await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    let response = clock.run_until(connection.rest()).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn a_body_that_cannot_be_sent_again_is_not_held() {
    let (old, request_count) = releasing(2).await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let response = fixture.talk(&post(&"x".repeat(100_000))).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert_eq!((request_count.load(SeqCst), fixture.stats().holds), (1, 0));
}

#[tokio::test]
async fn a_body_that_has_not_been_sent_yet_is_held_however_long() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let mut one = fixture.connect().await;
    let mut two = fixture.connect().await;
    one.send(GET).await;
    held(&fixture, 1).await;
    let body = "x".repeat(1_000_000);
    let sends = async {
        two.send(post(&body)).await;
        two.rest().await
    };
    let moves = async {
        held(&fixture, 2).await;
        // The body is read while the request is held, so that a disconnect is noticed.
        assert!(fixture.stats().held_bytes <= 1_010_000, "{:?}", fixture.stats());
        fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(sends, moves);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains(&body), "{}", response.len());
    assert!(one.rest().await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn tasks_that_give_a_slice_away_for_ever_do_not_keep_a_request_for_ever() {
    let now = Arc::new(Mutex::new(2));
    let request_count = Arc::new(AtomicUsize::new(0));
    let shared_now = Arc::clone(&now);
    let count = Arc::clone(&request_count);
    let backend = Backend::serve(move |_| {
        count.fetch_add(1, SeqCst);
        let number = *shared_now.lock().unwrap();
        async move { in_transit(number) }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let moves = async {
        for round in 1_u64.. {
            until("the request to be held again", || {
                let stats = fixture.stats();
                stats.holds == round || stats.failed == 1
            })
            .await;
            if fixture.stats().failed == 1 {
                return;
            }
            let number = 2 + round;
            *now.lock().unwrap() = number;
            fixture.owners.assign(number, &[(0, 1 + round % 2, backend.address)]).await;
        }
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("moving"), "{response}");
    // Each attempt except the last was followed by another hold.
    assert_eq!((request_count.load(SeqCst), fixture.stats().holds), (60, 59));
}

#[tokio::test]
async fn a_503_that_names_no_hand_off_is_passed_on() {
    for line in ["", "1.1", "1.1/zz", "nonsense"] {
        let backend = Backend::serve(move |_| async move {
            status(503, &[("mandoline-transit", line), ("x-own", "1")])
        })
        .await;
        let fixture = Fixture::new(Owners::all(backend.address).await);
        let response = fixture.talk(GET).await;
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("x-own: 1"),
            "{response}"
        );
        assert_eq!((fixture.stats().holds, fixture.stats().retried), (0, 0));
    }
}

#[tokio::test]
async fn a_proxy_that_stops_lets_those_it_holds_go_on() {
    let (old, _) = releasing(2).await;
    let new = Backend::echo("new").await;
    let Fixture { proxy, owners } = Fixture::new(Owners::all(old.address).await);
    let mut connection = RawConnection::connect(proxy.local_addr()).await;
    connection.send(GET).await;
    let tally = proxy.totals();
    until("the request to be held", || tally.stats().held == 1).await;
    let moves = async {
        port_closed(connection.stream.peer_addr().unwrap()).await;
        owners.assign(3, &[(0, 2, new.address)]).await;
        connection.rest().await
    };
    let ((), response) = tokio::join!(proxy.stop(), moves);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}
