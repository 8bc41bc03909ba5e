//! Limits on size and time. Where possible, the client gets a response.

use std::time::Duration;

use mandoline_config_values::units::ByteSize;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::clock::{Clock, LIMIT, REFUSED_AT_START};
use super::harness::{
    Backend, DEADLINE, Fixture, Owners, RawConnection, key_at, talk, text, until, within,
};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
const SHORT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn a_head_that_is_too_large_is_refused() {
    let backend = Backend::echo("task").await;
    let cases = [
        (
            "one long line",
            format!("GET /kv/a HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "x".repeat(40 << 10)),
            "431",
        ),
        (
            "far too long a line",
            format!("GET /kv/a HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "x".repeat(1 << 20)),
            "431",
        ),
        (
            "far too long a key",
            format!("GET /kv/{} HTTP/1.1\r\nhost: a\r\n\r\n", "x".repeat(1 << 20)),
            "431",
        ),
        (
            "many lines",
            format!("GET /kv/a HTTP/1.1\r\nhost: a\r\n{}\r\n", "x: 1\r\n".repeat(101)),
            "431",
        ),
        (
            "a long target",
            format!("GET /kv/{} HTTP/1.1\r\nhost: a\r\n\r\n", "x".repeat(40 << 10)),
            "431",
        ),
    ];
    for (what, request, wanted) in cases {
        let fixture = Fixture::new(Owners::all(backend.address).await);
        let response = fixture.talk(&request).await;
        // The proxy does not read the rest of a far too large head, so the reset may destroy the
        // response.
        let fine = response.starts_with(&format!("HTTP/1.1 {wanted} "));
        assert!(fine || (what.starts_with("far") && response.is_empty()), "{what}: {response}");
        assert_eq!(fixture.stats().connects, 0, "{what}");
    }
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let largest = format!(
        "GET /kv/a HTTP/1.1\r\nhost: a\r\nx: {}\r\nconnection: close\r\n\r\n",
        "x".repeat(30 << 10)
    );
    assert!(fixture.talk(&largest).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn an_answer_whose_head_is_too_large_is_refused() {
    let backend = Backend::raw(|stream| async {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection
            .send(format!(
                "HTTP/1.1 200 OK\r\nx: {}\r\ncontent-length: 0\r\n\r\n",
                "x".repeat(40 << 10)
            ))
            .await;
        connection.rest().await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk(GET).await;
    assert!(
        response.starts_with("HTTP/1.1 502") && response.contains("error=http_protocol_error"),
        "{response}"
    );
}

#[tokio::test]
async fn a_slow_head_ends_the_connection() {
    let backend = Backend::echo("task").await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.header = LIMIT).await;
    for begun in ["", "GET /kv/a HT", "GET /kv/a HTTP/1.1\r\nhost: a\r\n"] {
        let mut connection = fixture.connect().await;
        connection.send(begun).await;
        assert_eq!(clock.run_until(connection.rest()).await, "", "{begun}");
    }
    until("the connections to be counted", || fixture.stats().connections == 0).await;
    // A connection without any bytes does not count as a malformed head.
    assert_eq!((fixture.stats().requests, fixture.stats().malformed), (REFUSED_AT_START, 2));
}

#[tokio::test]
async fn a_connection_that_is_kept_may_be_idle_for_longer_than_a_head_may_take() {
    let backend = Backend::echo("task").await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.header = LIMIT).await;
    let mut connection = fixture.connect().await;
    for body in ["", "hello"] {
        let length = body.len();
        connection
            .send(format!(
                "PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}"
            ))
            .await;
        connection.read_to(&format!("[{body}]")).await;
        clock.advance(2 * LIMIT).await;
    }
    // An incomplete head still has the shorter timeout.
    connection.send("GET").await;
    assert_eq!(clock.run_until(connection.rest()).await, "");
}

#[tokio::test]
async fn a_connection_that_is_kept_ends_after_its_idle_timeout() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.timeouts.header = 10 * DEADLINE;
        config.timeouts.client_idle = 4 * SHORT;
    });
    let mut connection = fixture.connect().await;
    let before = Instant::now();
    connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    connection.read_to("[]").await;
    assert_eq!(connection.rest().await, "");
    assert!(before.elapsed() >= 3 * SHORT, "{:?}", before.elapsed());
}

#[tokio::test]
async fn a_task_that_accepts_and_never_answers_gets_a_504() {
    let backend = Backend::raw(|stream| async {
        RawConnection::new(stream).rest().await;
    })
    .await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.timeouts.response = SHORT;
    });
    for method in ["GET", "POST"] {
        let response = fixture.talk(&GET.replace("GET", method)).await;
        assert!(response.starts_with("HTTP/1.1 504 Gateway Timeout\r\n"), "{response}");
        assert!(
            response.contains("proxy-status: mandoline; error=http_response_timeout"),
            "{response}"
        );
    }
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.retried, stats.in_flight), (2, 0, 0));
}

#[tokio::test]
async fn an_answer_that_stops_coming_breaks_off() {
    let (backend, mut accept) = Backend::manual().await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.stall = LIMIT).await;
    let mut client = fixture.connect().await;
    client.send(GET).await;
    let mut task = accept().await;
    task.head().await;
    task.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
    // Each piece arrives in time, although the total exceeds the limit.
    for _ in 0..6 {
        clock.advance(LIMIT / 2).await;
        task.send("1\r\nx\r\n").await;
        client.read_to("x\r\n").await;
    }
    assert_eq!(clock.run_until(client.rest()).await, "", "the last chunk must not come");
    assert_eq!((fixture.stats().failed, fixture.stats().answered), (1, 0));
}

#[tokio::test]
async fn a_client_that_takes_nothing_is_given_up() {
    let backend = Backend::serve(|_| async { text(vec![0; 64 << 20]) }).await;
    let owners = Owners::all(backend.address).await;
    // The kernel times the client. The same timeout must not fire for the task.
    let (fixture, _clock) =
        Clock::fixture(owners, |config| config.timeouts.stall = 2 * SHORT).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    until("the client to be given up", || fixture.stats().abandoned == 1).await;
}

#[tokio::test]
async fn a_body_that_keeps_coming_is_not_late() {
    let (backend, mut accept) = Backend::manual().await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.response = LIMIT).await;
    // One piece in a quarter of the limit is twice the lowest rate.
    let piece = "x".repeat(7999) + "\n";
    let mut client = fixture.connect().await;
    client.send(format!("{PUT}content-length: {}\r\n\r\n{piece}", 10 * piece.len())).await;
    let mut task = accept().await;
    task.head().await;
    assert_eq!(task.read_to("\n").await, piece);
    for _ in 1..10 {
        clock.advance(LIMIT / 4).await;
        client.send(&piece).await;
        assert_eq!(task.read_to("\n").await, piece);
    }
    task.send(OK).await;
    let response = client.rest().await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn a_body_that_stops_coming_gets_a_408() {
    let (backend, mut accept) = Backend::manual().await;
    for rate in [256, 0] {
        let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, |config| {
            config.timeouts.response = LIMIT;
            config.limits.body_rate = rate;
        })
        .await;
        let mut connection = fixture.connect().await;
        connection.send("PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc").await;
        let mut task = accept().await;
        task.read_to("abc").await;
        let response = clock.run_until(connection.rest()).await;
        assert!(response.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{rate}: {response}");
        assert_eq!((fixture.stats().refused, fixture.stats().failed), (REFUSED_AT_START + 1, 0));
        assert_eq!(fixture.stats().slow_bodies, 1);
    }
}

#[tokio::test]
async fn a_body_that_trickles_gets_a_408_and_a_call_of_grpc_does_not() {
    let (backend, mut accept) = Backend::manual().await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.response = LIMIT).await;
    // The body takes longer than two limits, and is never idle for a whole one.
    let bytes = 12;
    for (kind, status) in [("text/plain", "408"), ("application/grpc", "200")] {
        let mut client = fixture.connect().await;
        client.send(format!("{PUT}content-type: {kind}\r\ncontent-length: {bytes}\r\n\r\n!")).await;
        let mut task = accept().await;
        task.read_to("\r\n\r\n!").await;
        let mut arrived = 1;
        while arrived < bytes {
            clock.advance(LIMIT / 4).await;
            // The proxy may have closed both connections.
            drop(client.stream.write_all(b"!").await);
            if within("a byte or the end", task.stream.read_u8()).await.is_err() {
                break;
            }
            arrived += 1;
        }
        if arrived == bytes {
            task.send(OK).await;
        }
        let response = client.rest().await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{kind}: {response}");
    }
    assert_eq!((fixture.stats().slow_bodies, fixture.stats().refused), (1, REFUSED_AT_START + 1));
}

#[tokio::test]
async fn a_task_that_does_not_accept_is_given_up() {
    // A socket with a full queue holds one more connection than configured, and ignores the rest.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&"127.0.0.1:0".parse::<std::net::SocketAddr>().unwrap().into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let mut fill = Vec::new();
    while let Ok(Ok(stream)) = tokio::time::timeout(SHORT, TcpStream::connect(address)).await {
        fill.push(stream);
    }
    let fixture = Fixture::with(Owners::all(address).await, |config| {
        config.timeouts.connect = SHORT;
        config.timeouts.hold = SHORT;
    });
    let response = fixture.talk(GET).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("cannot be reached"),
        "{response}"
    );
}

#[tokio::test]
async fn one_connection_too_many_is_told_so() {
    let backend = Backend::echo("task").await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.limits.connections = 2);
    let mut one = fixture.connect().await;
    let two = fixture.connect().await;
    until("both to be accepted", || fixture.stats().connections == 2).await;
    let response = talk(fixture.proxy.local_addr(), b"").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("error=connection_limit_reached"),
        "{response}"
    );
    assert!(response.contains("retry-after: 1\r\n"), "{response}");
    one.send(GET).await;
    assert!(one.rest().await.starts_with("HTTP/1.1 200"));
    until("a place", || fixture.stats().connections == 1).await;
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    drop(two);
    until("no connection to be left", || fixture.stats().connections == 0).await;
}

#[tokio::test]
async fn a_connection_to_a_task_that_has_nothing_to_do_is_closed() {
    let (sender, mut closed) = tokio::sync::mpsc::unbounded_channel();
    let backend = Backend::raw(move |stream| {
        let sender = sender.clone();
        async move {
            let mut connection = RawConnection::new(stream);
            connection.head().await;
            connection.send("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            let mut nothing = [0];
            sender.send(connection.stream.read(&mut nothing).await.unwrap()).unwrap();
        }
    })
    .await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.timeouts.idle = SHORT);
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    assert_eq!(within("the connection to be closed", closed.recv()).await, Some(0));
}

const PUT: &str = "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n";

/// Returns a body of this size without a declared length.
fn chunked(bytes: usize) -> String {
    let chunk = format!("400\r\n{}\r\n", "x".repeat(1024));
    format!("{PUT}transfer-encoding: chunked\r\n\r\n{}0\r\n\r\n", chunk.repeat(bytes / 1024))
}

#[tokio::test]
async fn a_body_that_says_that_it_is_too_long_is_refused_before_it_is_asked_for() {
    let backend = Backend::echo("task").await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.limits.body_bytes = 10);
    let put = |length: usize, more: &str, body: &str| {
        format!("{PUT}content-length: {length}\r\n{more}\r\n{body}")
    };
    let refused = [put(11, "", "0123456789x"), put(1 << 40, "expect: 100-continue\r\n", "")];
    for (n, request) in refused.into_iter().enumerate() {
        let response = fixture.talk(&request).await;
        assert!(
            response.starts_with("HTTP/1.1 413 ") && response.contains("10 bytes"),
            "{response}"
        );
        assert!(response.contains("\r\nconnection: close\r\n"), "{response}");
        assert_eq!((fixture.stats().connects, fixture.stats().long_bodies), (0, n as u64 + 1));
    }
    let response = fixture.talk(&put(10, "", "0123456789")).await;
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.ends_with("[0123456789]"),
        "{response}"
    );
    let stats = fixture.stats();
    assert_eq!((stats.long_bodies, stats.refused, stats.answered), (2, 2, 1));
}

#[tokio::test]
async fn a_body_that_turns_out_too_long_is_cut_off_and_its_task_sees_that() {
    let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let backend = Backend::raw(move |stream| {
        let sender = sender.clone();
        async move {
            let mut connection = RawConnection::new(stream);
            connection.head().await;
            sender.send(connection.rest().await).unwrap();
        }
    })
    .await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.limits.body_bytes = 128 << 10;
    });
    let response = fixture.talk(&chunked(256 << 10)).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    let body = within("the task to see the end", seen.recv()).await.unwrap();
    assert!(!body.ends_with("0\r\n\r\n"), "the task takes it for whole");
    assert!(body.matches('x').count() <= 128 << 10);
    assert_eq!((fixture.stats().long_bodies, fixture.stats().refused), (1, 1));
}

#[tokio::test]
async fn a_body_as_long_as_may_be_is_passed_on_and_a_route_may_take_more_or_less() {
    let backend = Backend::echo("task").await;
    for (usual, own, bytes, status) in [
        (64 << 10, None, 64 << 10, 200),
        (64 << 10, None, 65 << 10, 413),
        (64 << 10, Some(128 << 10), 128 << 10, 200),
        (64 << 10, Some(1024), 2048, 413),
        (64 << 10, Some(0), 1024, 413),
    ] {
        let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
            config.limits.body_bytes = usual;
            config.routes[0].options.body_bytes = own.map(ByteSize);
        });
        let response = fixture.talk(&chunked(bytes)).await;
        let case = format!("{usual} {own:?} {bytes}: {response:.200}");
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{case}");
    }
}

#[tokio::test]
async fn an_answer_that_has_begun_breaks_off_where_its_request_is_too_long() {
    let backend = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n").await;
        connection.rest().await;
    })
    .await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.limits.body_bytes = 2048);
    let mut connection = fixture.connect().await;
    let request = chunked(4096);
    connection.send(&request[..1200]).await;
    connection.read_to("hi\r\n").await;
    connection.send(&request[1200..]).await;
    let rest = connection.rest().await;
    assert!(!rest.ends_with("0\r\n\r\n"), "{rest}");
    until("the request to end", || fixture.stats().in_flight == 0).await;
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.long_bodies), (1, 1));
}

#[tokio::test]
async fn streams_of_grpc_are_as_long_as_they_like_unless_their_route_says_so() {
    let backend = Backend::echo("task").await;
    for (own, status) in [(None, None), (Some(1024), Some("grpc-status: 8"))] {
        let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
            config.limits.body_bytes = 1024;
            config.routes[0].options.body_bytes = own.map(ByteSize);
        });
        let request = chunked(4096).replace("host: a", "host: a\r\ncontent-type: application/grpc");
        let response = fixture.talk(&request).await;
        match status {
            None => assert!(response.contains("task PUT"), "{response}"),
            Some(status) => assert!(response.contains(status), "{response}"),
        }
    }
}

#[tokio::test]
async fn a_body_that_holds_the_key_or_waits_is_bounded_too() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.limits.body_bytes = 1024;
        key_at(config, "json(/user)");
    });
    let response = fixture.talk(&chunked(2048)).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    let short = "{\"user\": \"bob\"}";
    let response =
        fixture.talk(&format!("{PUT}content-length: {}\r\n\r\n{short}", short.len())).await;
    assert!(response.contains(short), "{response}");

    // No task serves the key yet, so the request waits.
    let other = Backend::echo("other").await;
    let owners = Owners::none();
    let step = mandoline_core::model::hand_off::HandOffPhase::Releasing;
    owners.hand_over(1, step, (1, backend.address), (2, other.address)).await;
    let fixture = Fixture::with(owners, |config| config.limits.body_bytes = 1024);
    let response = fixture.talk(&chunked(2048)).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    assert_eq!((fixture.stats().connects, fixture.stats().long_bodies), (0, 1));
}

fn holds_key(body: &str) -> String {
    let length = body.len();
    format!(
        "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

fn json_of(length: usize) -> String {
    format!("{{\"user\": \"bob\", \"x\": \"{}\"}}", "x".repeat(length - 24))
}

#[tokio::test]
async fn a_body_that_holds_the_key_has_a_room_of_its_own() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        key_at(config, "json(/user)");
        config.limits.replay_bytes = 0;
        config.limits.key_body_bytes = 64 << 10;
    });
    for length in [24, 60_000] {
        let body = json_of(length);
        let response = fixture.talk(&holds_key(&body)).await;
        assert!(response.contains(&body), "{response}");
    }
    let long = fixture.talk(&holds_key(&json_of(65_537))).await;
    assert!(long.starts_with("HTTP/1.1 400 ") && long.contains("65536"), "{long}");
}

#[tokio::test]
async fn a_long_prompt_may_hold_the_key_or_begin_with_it() {
    let backend = Backend::echo("task").await;
    for key in ["json(/user)", "prefix(json(/x), 2KiB)"] {
        let fixture =
            Fixture::with(Owners::all(backend.address).await, |config| key_at(config, key));
        for (length, status) in [(100_000, "200"), (1 << 20, "200"), ((1 << 20) + 1, "400")] {
            let body = json_of(length);
            let chunked =
                format!("{PUT}transfer-encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n");
            for request in [holds_key(&body), chunked] {
                let response = fixture.talk(&request).await;
                assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{key} {length}");
                assert_eq!(response.contains(&body), status == "200", "{key} {length}");
            }
        }
    }
}

#[tokio::test]
async fn a_body_that_holds_the_key_may_come_in_single_bytes() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        key_at(config, "json(/user)");
        config.limits.key_body_bytes = 64 << 10;
    });
    for (length, status) in [(5000, "200"), (65_536, "200"), (65_537, "400")] {
        let chunks: String = json_of(length).chars().map(|c| format!("1\r\n{c}\r\n")).collect();
        let request = format!("{PUT}transfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n");
        let response = fixture.talk(&request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{length}: {response}");
        assert_eq!(response.contains(&json_of(length)), status == "200");
    }
}

#[tokio::test]
async fn without_room_for_a_body_that_holds_the_key_there_is_a_503() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        key_at(config, "json(/user)");
        config.limits.key_bytes = 64 << 10;
    });
    let mut first = fixture.connect().await;
    let body = json_of(60_000);
    let request = holds_key(&body);
    let (begin, end) = request.split_at(request.len() - 10);
    first.send(begin).await;
    until("its bytes to be kept", || fixture.stats().requests == 1).await;
    let ask = || async { fixture.talk(&holds_key(&json_of(60_000))).await };
    let mut response = ask().await;
    while response.starts_with("HTTP/1.1 200 ") {
        // The first request's body is not read yet.
        response = ask().await;
    }
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.contains("\r\nretry-after: 1\r\n"),
        "{response}"
    );
    let stats = fixture.stats();
    assert_eq!((stats.key_bodies_refused, stats.failed), (1, 1));
    // A short body still fits, and accepted requests succeed.
    assert!(fixture.talk(&holds_key(&json_of(30))).await.starts_with("HTTP/1.1 200 "));
    first.send(end).await;
    assert!(first.rest().await.contains(&body));
    until("the room to be free again", || fixture.stats().answered >= 2).await;
    assert!(ask().await.starts_with("HTTP/1.1 200 "));
}
