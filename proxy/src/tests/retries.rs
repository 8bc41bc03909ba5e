//! Retries: their conditions, their targets, and the cases in which there must be none.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use http::StatusCode;
use mandoline_core::model::task::SessionId;
use tokio::sync::{Notify, mpsc};

use super::clock::{Clock, REFUSED_AT_START};
use super::harness::{
    Backend, Fixture, Owners, RawConnection, Setup, generation, show, status, text, until, within,
};
use crate::request_record::{RequestObserver, RequestRecord};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

fn post(body: &str) -> String {
    format!(
        "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Shortens the wait for the next owner, because none will come.
fn wait_short(config: &mut Setup) {
    config.timeouts.hold = Duration::from_millis(20);
}

/// Assigns everything to one task, by a generation that is newer than those of lagging tasks.
async fn ahead(task: &Backend) -> Owners {
    let owners = Owners::none();
    owners.assign(5, &[(0, 1, task.address)]).await;
    owners
}

/// A task that rejects all keys, with a generation, and the number of its requests.
async fn misdirecting(number: u64) -> (Backend, Arc<AtomicUsize>, Arc<Notify>) {
    let request_count = Arc::new(AtomicUsize::new(0));
    let request_arrived = Arc::new(Notify::new());
    let count = Arc::clone(&request_count);
    let notifier = Arc::clone(&request_arrived);
    let backend = Backend::serve(move |request| {
        let count = Arc::clone(&count);
        let notifier = Arc::clone(&notifier);
        async move {
            drop(show(request).await);
            count.fetch_add(1, SeqCst);
            notifier.notify_one();
            status(421, &[("mandoline-generation", &generation(number).to_string())])
        }
    })
    .await;
    (backend, request_count, request_arrived)
}

#[tokio::test]
async fn a_misdirected_request_goes_to_the_owner_that_the_newer_assignment_names() {
    for request in [
        GET.to_owned(),
        post("hello"),
        post("hello")
            .replace("content-length: 5", "transfer-encoding: chunked")
            .replace("hello", "2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"),
    ] {
        let (old, request_count, request_arrived) = misdirecting(2).await;
        let new = Backend::echo("new").await;
        let (send, mut records) = mpsc::unbounded_channel::<RequestRecord>();
        // The proxy waits only a moment for the newer assignment, so its clock stands still.
        let (fixture, _clock) = Clock::fixture(Owners::all(old.address).await, |config| {
            config.services.observer =
                Some(RequestObserver::new(move |record| send.send(record.clone()).unwrap()));
        })
        .await;
        let moves = async {
            within("the old owner to be asked", request_arrived.notified()).await;
            fixture.owners.assign(2, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(&request), moves);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("\r\n\r\nnew ") || response.contains("\nnew "), "{response}");
        assert_eq!(response.contains("[hello]"), request.starts_with("POST"), "{response}");
        assert_eq!(request_count.load(SeqCst), 1);
        let record = within("the record", records.recv()).await.unwrap();
        assert_eq!((record.first, record.last), (Some(SessionId(1)), Some(SessionId(2))));
        assert_eq!(
            (record.generation, record.retried(), record.first_try_right),
            (generation(1), true, false)
        );
        let stats = fixture.stats();
        assert_eq!(
            (stats.retried, stats.first_try_right, stats.answered, stats.failed),
            (1, 0, 1, 0)
        );
        assert_eq!(
            (stats.tasks[&SessionId(1)].misdirected, stats.tasks[&SessionId(2)].answered),
            (1, 1)
        );
    }
}

#[tokio::test]
async fn a_421_of_a_server_that_names_no_assignment_is_passed_on_with_its_body() {
    let backend = Backend::serve(|_| async {
        let mut response = text("wrong certificate for this host");
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
        response
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 421 "), "{response}");
    assert!(response.ends_with("wrong certificate for this host"), "{response}");
    assert_eq!((fixture.stats().answered, fixture.stats().retried), (1, 0));
}

#[tokio::test]
async fn a_task_that_lags_behind_is_asked_again() {
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&request_count);
    let backend = Backend::serve(move |_| {
        let first = count.fetch_add(1, SeqCst) == 0;
        async move {
            if first { status(421, &[("mandoline-generation", "1.1")]) } else { text("mine now") }
        }
    })
    .await;
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign(5, &[(0, 1, backend.address)]).await;
    assert!(fixture.talk(GET).await.ends_with("mine now"));
    assert_eq!(request_count.load(SeqCst), 2);
}

#[tokio::test]
async fn a_refusal_keeps_its_connection_unless_it_is_long() {
    // The size of the response, and the number of connections for ten attempts.
    for (body_bytes, connects) in [(0, 1), (1_000, 1), (1 << 20, 10)] {
        let backend = Backend::serve(move |_| async move {
            let mut refusal = text("x".repeat(body_bytes));
            *refusal.status_mut() = StatusCode::MISDIRECTED_REQUEST;
            refusal.headers_mut().insert("mandoline-generation", "1.1".parse().unwrap());
            refusal
        })
        .await;
        let (fixture, clock) = Clock::fixture(ahead(&backend).await, wait_short).await;
        assert!(clock.run_until(fixture.talk(GET)).await.starts_with("HTTP/1.1 503"));
        assert_eq!(fixture.stats().connects, connects, "{body_bytes} bytes");
    }
}

#[tokio::test]
async fn a_task_that_never_catches_up_ends_in_a_503() {
    let (backend, request_count, _) = misdirecting(1).await;
    let (fixture, clock) = Clock::fixture(ahead(&backend).await, wait_short).await;
    let response = clock.run_until(fixture.talk(GET)).await;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("moving"), "{response}");
    // One attempt at first, and one more after each of nine pauses.
    assert_eq!(request_count.load(SeqCst), 10);
    let stats = fixture.stats();
    assert_eq!((stats.requests, stats.failed, stats.retried), (REFUSED_AT_START + 1, 1, 1));
}

#[tokio::test]
async fn a_fresh_owner_that_lags_behind_is_asked_again() {
    let (old, _, request_arrived) = misdirecting(2).await;
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&request_count);
    let new = Backend::serve(move |_| {
        let lags = count.fetch_add(1, SeqCst) < 2;
        async move {
            if lags { status(421, &[("mandoline-generation", "1.1")]) } else { text("mine now") }
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let moves = async {
        within("the old owner to be asked", request_arrived.notified()).await;
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.ends_with("mine now"), "{response}");
    assert_eq!((request_count.load(SeqCst), fixture.stats().retried), (3, 1));
}

#[tokio::test]
async fn two_tasks_that_both_refuse_end_in_a_503_and_not_in_a_loop() {
    let (old, old_asked, _) = misdirecting(2).await;
    let (new, new_asked, _) = misdirecting(2).await;
    let (fixture, clock) = Clock::fixture(Owners::all(old.address).await, wait_short).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    until("the old owner to be asked", || old_asked.load(SeqCst) == 1).await;
    fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    until("the new owner to be asked", || new_asked.load(SeqCst) > 0).await;
    let response = clock.run_until(connection.rest()).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert!(
        response.contains("error=destination_unavailable") && response.contains("moving"),
        "{response}"
    );
    assert_eq!(old_asked.load(SeqCst), 1);
    // If the assignment comes before the old owner's refusal, the new owner is asked twice.
    assert!((1..=2).contains(&new_asked.load(SeqCst)));
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.retried, stats.first_try_right), (1, 1, 0));
}

#[tokio::test]
async fn a_body_that_is_too_long_to_keep_is_not_sent_twice() {
    let (backend, request_count, _) = misdirecting(1).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk(&post(&"x".repeat(100_000))).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert_eq!(request_count.load(SeqCst), 1);
    assert_eq!(fixture.stats().retried, 0);
}

#[tokio::test]
async fn a_body_for_which_there_is_no_room_is_not_sent_twice() {
    let (backend, request_count, _) = misdirecting(1).await;
    let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, |config| {
        config.limits.replay_bytes = 10;
        wait_short(config);
    })
    .await;
    for (body, wanted) in [("0123456789", 2), ("0123456789x", 3), ("0123456789", 5)] {
        assert!(clock.run_until(fixture.talk(&post(body))).await.starts_with("HTTP/1.1 503"));
        // The memory must be released, or the third request could not be repeated.
        assert_eq!(request_count.load(SeqCst), wanted);
    }
}

#[tokio::test]
async fn a_task_that_cannot_be_reached_is_replaced_by_the_fresh_owner() {
    let gone = Backend::unused_address().await;
    let new = Backend::echo("new").await;
    for request in [GET.to_owned(), post("hello")] {
        let fixture = Fixture::new(Owners::all(gone).await);
        let moves = async {
            let failures =
                || fixture.stats().tasks.get(&SessionId(1)).is_some_and(|task| task.failed > 0);
            until("the old owner to refuse", failures).await;
            fixture.owners.assign(2, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(&request), moves);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
        let stats = fixture.stats();
        assert_eq!((stats.retried, stats.first_try_right, stats.failed), (1, 0, 0));
    }
}

#[tokio::test]
async fn a_task_that_cannot_be_reached_and_has_no_successor_gets_a_503() {
    let (fixture, clock) =
        Clock::fixture(Owners::all(Backend::unused_address().await).await, wait_short).await;
    let response = clock.run_until(fixture.talk(GET)).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert!(response.contains("proxy-status: mandoline; error=connection_refused"), "{response}");
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.retried, stats.first_try_right), (1, 0, 0));
}

#[tokio::test]
async fn a_task_whose_address_does_not_resolve_gets_a_503() {
    // The name is longer than a DNS label may be, so no DNS server is asked.
    let owners = Owners::all_at(&format!("{}.example:80", "x".repeat(64))).await;
    let (fixture, clock) = Clock::fixture(owners, wait_short).await;
    for request in [GET.to_owned(), post("hello")] {
        let response = clock.run_until(fixture.talk(&request)).await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        assert!(response.contains("\r\nretry-after: 1\r\n"), "{response}");
        assert!(
            response.contains("proxy-status: mandoline; error=connection_refused"),
            "{response}"
        );
    }
    assert_eq!((fixture.stats().failed, fixture.stats().retried), (2, 0));
}

#[tokio::test]
async fn a_request_whose_task_left_without_a_successor_waits_for_one() {
    let (old, _, request_arrived) = misdirecting(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let moves = async {
        within("the old owner to be asked", request_arrived.notified()).await;
        fixture.owners.assign(2, &[]).await;
        until("the request to be held", || fixture.stats().held == 1).await;
        fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), moves);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
}

#[tokio::test]
async fn a_task_that_breaks_off_is_replaced_only_if_twice_is_as_good_as_once() {
    let new = Backend::echo("new").await;
    let put = post("hello").replace("POST", "PUT");
    let cases =
        [(GET.to_owned(), "HTTP/1.1 200"), (put, "HTTP/1.1 200"), (post("hello"), "HTTP/1.1 502")];
    for (request, wanted) in cases {
        let request_arrived = Arc::new(Notify::new());
        let notifier = Arc::clone(&request_arrived);
        let old = Backend::raw(move |stream| {
            let notifier = Arc::clone(&notifier);
            async move {
                RawConnection::new(stream).head().await;
                notifier.notify_one();
            }
        })
        .await;
        // With a clock that stands still, the proxy does not ask the old owner again.
        let (fixture, _clock) = Clock::fixture(Owners::all(old.address).await, |_| {}).await;
        let moves = async {
            within("the old owner to be asked", request_arrived.notified()).await;
            fixture.owners.assign(2, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(&request), moves);
        assert!(response.starts_with(wanted), "{request}: {response}");
        if wanted.ends_with("502") {
            assert!(
                response.contains("proxy-status: mandoline; error=connection_terminated"),
                "{response}"
            );
            assert_eq!(fixture.stats().retried, 0);
        }
    }
}

#[tokio::test]
async fn a_task_that_breaks_off_and_has_no_successor_gets_a_503_if_asking_again_does_no_harm() {
    let backend = Backend::script("").await;
    for (request, wanted) in [(GET.to_owned(), "HTTP/1.1 503"), (post("hello"), "HTTP/1.1 502")] {
        let fixture = Fixture::with(Owners::all(backend.address).await, wait_short);
        let response = fixture.talk(&request).await;
        assert!(response.starts_with(wanted), "{response}");
        assert!(
            response.contains("proxy-status: mandoline; error=connection_terminated"),
            "{response}"
        );
        assert_eq!(response.contains("retry-after: 1"), wanted.ends_with("503"), "{response}");
    }
}

#[tokio::test]
async fn a_connection_is_used_again_and_a_closed_one_is_not() {
    let ports = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = Arc::clone(&ports);
    // Answers two requests on each connection, and then closes it without notice.
    let backend = Backend::raw(move |stream| {
        let seen = Arc::clone(&seen);
        async move {
            let port = stream.peer_addr().unwrap().port();
            let mut connection = RawConnection::new(stream);
            for _ in 0..2 {
                connection.head().await;
                seen.lock().unwrap().push(port);
                connection.send("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
            }
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    for _ in 0..10 {
        let response = fixture.talk(GET).await;
        assert!(response.ends_with("hi"), "{response}");
    }
    let ports = ports.lock().unwrap().clone();
    assert_eq!((ports.len(), ports.iter().collect::<BTreeSet<_>>().len()), (10, 5));
    assert_eq!(fixture.stats().connects, 5);
}

#[tokio::test]
async fn a_kept_connection_that_breaks_when_used_costs_a_repeatable_request_nothing() {
    // Answers the first request on a connection, reads the second and closes. This is what happens
    // if a task closes an idle connection at the moment of its next use.
    let backend = Backend::raw(|stream| async {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
        connection.head().await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    for _ in 0..5 {
        assert!(fixture.talk(GET).await.ends_with("hi"));
    }
    let stats = fixture.stats();
    assert_eq!((stats.retried, stats.failed, stats.first_try_right), (0, 0, 5));
    // A request that cannot be repeated safely is not retried.
    assert!(fixture.talk(&post("")).await.starts_with("HTTP/1.1 502"));
}

#[tokio::test]
async fn a_session_that_comes_back_elsewhere_gets_no_old_connection() {
    let one = Backend::echo("one").await;
    let two = Backend::echo("two").await;
    let fixture = Fixture::new(Owners::all(one.address).await);
    assert!(fixture.talk(GET).await.contains("one "));
    fixture.owners.assign(2, &[(0, 1, two.address)]).await;
    assert!(fixture.talk(GET).await.contains("two "));
    fixture.owners.assign(3, &[(0, 2, one.address)]).await;
    assert!(fixture.talk(GET).await.contains("one "));
    assert_eq!(fixture.stats().connects, 3);
}

#[tokio::test]
async fn an_answer_of_503_is_passed_on_and_was_not_right_at_first_try() {
    let backend = Backend::serve(|_| async { status(503, &[("x-own", "1")]) }).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("x-own: 1"), "{response}");
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.retried, stats.first_try_right), (1, 0, 0));
}

#[tokio::test]
async fn a_second_task_may_answer_before_it_has_the_body() {
    let (old, _, request_arrived) = misdirecting(2).await;
    let new = Backend::serve(|_| async { status(413, &[]) }).await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let moves = async {
        within("the old owner to be asked", request_arrived.notified()).await;
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    };
    let request = post(&"x".repeat(60_000));
    let (response, ()) = tokio::join!(fixture.talk(&request), moves);
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
    assert_eq!(fixture.stats().retried, 1);
}

#[tokio::test]
async fn trailers_are_sent_again_too() {
    let (old, _, request_arrived) = misdirecting(2).await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.address).await);
    let moves = async {
        within("the old owner to be asked", request_arrived.notified()).await;
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    };
    let request = "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntrailer: x-sum\r\n\
                   transfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n";
    let (response, ()) = tokio::join!(fixture.talk(request), moves);
    assert!(response.contains("\ntrailer x-sum: 7\n[hi]"), "{response}");
}

#[tokio::test]
async fn waiting_for_a_newer_assignment_has_an_end() {
    // The task names a generation that never arrives.
    let (backend, request_count, _) = misdirecting(99).await;
    let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, wait_short).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    until("the task to be asked", || request_count.load(SeqCst) == 1).await;
    clock.advance(Duration::from_millis(190)).await;
    assert_eq!((request_count.load(SeqCst), fixture.stats().failed), (1, 0));
    assert!(clock.run_until(connection.rest()).await.starts_with("HTTP/1.1 503"));
    assert_eq!(request_count.load(SeqCst), 2);
}
