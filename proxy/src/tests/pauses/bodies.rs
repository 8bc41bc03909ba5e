//! The proxy reads the bodies of held requests, and notices clients that disconnect.

use std::time::Duration;

use crate::tests::harness::{Backend, Owners, until};
use crate::tests::pauses::{GET, LONG, held, in_force, order, paused_fixture, stats};

#[tokio::test]
async fn a_client_that_leaves_is_forgotten_also_behind_its_body() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let post = |length: usize| {
        format!("POST /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n")
    };
    let chunked = "POST /kv/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    let open = GET.replace("connection: close\r\n", "");
    let million = "x".repeat(1_000_000);
    let mebi = "x".repeat(1 << 20);
    let requests = [
        ("without a body", GET.to_owned()),
        ("with another request behind it", open.repeat(2)),
        ("with a line's end behind it", open + "\r\n"),
        ("with a million bytes of body", post(1_000_000) + &million),
        ("with a mebibyte of body", post(1 << 20) + &mebi),
        ("with a million of ten million bytes", post(10_000_000) + &million),
        ("with a body in chunks", format!("{chunked}f4240\r\n{million}\r\n0\r\n\r\n")),
        ("with a body in chunks that is not over", format!("{chunked}f4240\r\n{million}\r\n")),
        ("that waits for leave", post(9).replace("host: a", "host: a\r\nexpect: 100-continue")),
    ];
    for (n, (what, request)) in (1..).zip(&requests) {
        let mut connection = fixture.connect().await;
        // The whole request can be sent, because the body is read while the request is held.
        connection.send(request).await;
        held(&fixture, 1).await;
        drop(connection);
        until(what, || stats(&fixture, 1).unwrap().left == n).await;
        assert_eq!(fixture.stats().held, 0);
    }
    until("all to be forgotten", || fixture.stats().connections == 0).await;
    let stats = fixture.stats();
    assert_eq!((stats.held_bytes, stats.in_flight, stats.failed), (0, 0, 0));
    assert_eq!((stats.abandoned, stats.refused), (stats.requests, 0));
}

#[tokio::test]
async fn what_was_read_of_a_body_while_it_was_held_is_sent_on_whole() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |config| {
        config.limits.held_bytes = 4 << 20;
    })
    .await;
    for (id, length) in (1..).zip([10, 100_000, 1 << 20, 5_000_000]) {
        operator.add(id, order("job=kv", LONG));
        in_force(&fixture, id).await;
        let body: String = (0..length).map(|n| char::from(b'a' + (n % 23) as u8)).collect();
        let head = format!(
            "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
        );
        let mut connection = fixture.connect().await;
        let sends = async {
            connection.send(head + &body).await;
            connection.rest().await
        };
        let ends = async {
            held(&fixture, 1).await;
            // Bodies read on hold use at most half of the capacity.
            assert!(fixture.stats().held_bytes <= 2 << 20);
            operator.end(id, Duration::ZERO);
        };
        let (response, ()) = tokio::join!(sends, ends);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains(&body), "{length}");
    }
    assert_eq!(fixture.stats().held_bytes, 0);
}

#[tokio::test]
async fn a_body_that_is_none_is_refused_while_it_is_held() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let head = "POST /kv/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    let response = fixture.talk(&format!("{head}2\r\nab\r\nnonsense\r\n")).await;
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert_eq!((fixture.stats().held, stats(&fixture, 1).unwrap().left), (0, 1));
}
