//! Protocol upgrades and tunnels: negotiation, data and the end of a tunnel.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{SinkExt, StreamExt};
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{accept_async, client_async};

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Fixture, Owners, RawConnection, Setup, port_closed, until, within};
use crate::explain::explain_request::ExplainRequest;
use crate::request_record::{RequestObserver, RequestOutcome, RequestRecord};

pub(super) const ASK: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: WebSocket\r\nsec-websocket-key: x\r\n\r\n";
pub(super) const AGREE: &str = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-accept: y\r\n\r\n";

/// A task that accepts every upgrade, and echoes all bytes until the tunnel ends.
pub(super) async fn echo() -> Backend {
    Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send(AGREE).await;
        let ahead = connection.unread();
        connection.send(ahead).await;
        let (mut read, mut write) = connection.stream.split();
        drop(tokio::io::copy(&mut read, &mut write).await);
        drop(write.shutdown().await);
    })
    .await
}

/// Opens a tunnel.
pub(super) async fn open(fixture: &Fixture) -> RawConnection {
    let mut connection = fixture.connect().await;
    connection.send(ASK).await;
    let head = connection.head().await;
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    connection
}

pub(super) async fn assert_echo(connection: &mut RawConnection, text: &str) {
    connection.send(text).await;
    assert_eq!(connection.read_to(text).await, text);
}

/// Collects the records of finished requests.
fn observed(config: &mut Setup) -> Arc<Mutex<Vec<RequestRecord>>> {
    let records = Arc::<Mutex<Vec<RequestRecord>>>::default();
    let noted = Arc::clone(&records);
    let note = move |record: &RequestRecord| noted.lock().unwrap().push(record.clone());
    config.services.observer = Some(RequestObserver::new(note));
    records
}

#[tokio::test]
async fn websockets_talk_through_the_proxy() {
    let backend = Backend::raw(|stream| async move {
        let mut socket = accept_async(stream).await.unwrap();
        while let Some(Ok(message)) = socket.next().await {
            if message.is_text() || message.is_binary() {
                socket.send(message).await.unwrap();
            }
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let stream = TcpStream::connect(fixture.proxy.local_addr()).await.unwrap();
    let (mut socket, response) =
        within("a WebSocket", client_async("ws://a/kv/a", stream)).await.unwrap();
    assert!(response.headers().contains_key("sec-websocket-accept"), "{response:?}");
    for length in [0, 5, 70_000] {
        let message = Message::text("x".repeat(length));
        within("a message to be taken", socket.send(message.clone())).await.unwrap();
        let back = within("the message back", socket.next()).await.unwrap().unwrap();
        assert_eq!(back, message);
    }
    assert_eq!(fixture.stats().tunnels, 1);
    within("goodbye", socket.close(None)).await.unwrap();
    while within("the end", socket.next()).await.is_some() {}
    drop(socket);
    // The permit is returned before the request counts as answered.
    until("the tunnel to end", || fixture.stats().tunnels + fixture.stats().in_flight == 0).await;
    let stats = fixture.stats();
    assert_eq!((stats.requests, stats.answered, stats.in_flight), (1, 1, 0));
    assert!(stats.tunnel_bytes_up > 70_000 && stats.tunnel_bytes_down > 70_000, "{stats:?}");
}

#[tokio::test]
async fn both_sides_hear_of_one_hop_and_of_nothing_else() {
    let heads = Arc::<Mutex<Vec<String>>>::default();
    let seen = Arc::clone(&heads);
    let backend = Backend::raw(move |stream| {
        let seen = Arc::clone(&seen);
        async move {
            let mut connection = RawConnection::new(stream);
            let head = connection.head().await;
            seen.lock().unwrap().push(head);
            // The first bytes arrive in one piece with the head.
            connection
                .send(format!(
                    "{}welcome\n",
                    AGREE.replace("\r\n\r\n", "\r\ncontent-length: 5\r\n\r\n")
                ))
                .await;
            connection.read_to("early\n").await;
            connection.send("heard\n").await;
        }
    })
    .await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        // Upgrades use HTTP/1.1 even if the job's transport is HTTP/2.
        let transport =
            UpstreamTransport { protocol: UpstreamProtocol::Http2, ..UpstreamTransport::default() };
        config.jobs.insert("kv".parse().unwrap(), transport);
    });
    let mut connection = fixture.connect().await;
    connection
        .send(format!("{}early\n", ASK.replace("\r\n\r\n", "\r\nte: trailers\r\n\r\n")))
        .await;
    let head = connection.head().await;
    for line in [
        "upgrade: websocket",
        "connection: upgrade",
        "sec-websocket-accept: y",
        "via: 1.1 mandoline-p1",
    ] {
        assert!(head.contains(&format!("\r\n{line}\r\n")), "{line}: {head}");
    }
    assert!(!head.contains("content-length") && !head.contains("close"), "{head}");
    assert_eq!(connection.rest().await, "welcome\nheard\n");
    let heads = heads.lock().unwrap();
    let [head] = &heads[..] else { panic!("{heads:?}") };
    for line in [
        "upgrade: websocket",
        "connection: upgrade",
        "sec-websocket-key: x",
        "via: 1.1 mandoline-p1",
    ] {
        assert!(head.contains(&format!("\r\n{line}\r\n")), "{line}: {head}");
    }
    assert!(!head.contains("content-length") && !head.contains("chunked"), "{head}");
}

#[tokio::test]
async fn each_side_ends_its_own_half() {
    let backend = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send(AGREE).await;
        let received = connection.read_to("bye").await;
        let mut rest = [0; 1];
        assert_eq!(connection.stream.read(&mut rest).await.unwrap(), 0);
        connection.send(format!("{received} yourself")).await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = open(&fixture).await;
    connection.send("bye").await;
    connection.stream.shutdown().await.unwrap();
    assert_eq!(connection.rest().await, "bye yourself");
    until("the tunnel to end", || fixture.stats().answered == 1).await;
    assert_eq!(fixture.stats().tunnels, 0);
}

#[tokio::test]
async fn much_goes_through_at_the_pace_of_whoever_takes_it() {
    const BYTES: usize = 8 << 20;
    let backend = echo().await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let connection = open(&fixture).await;
    let sent: Vec<u8> = (0..BYTES).map(|at| (at % 251) as u8).collect();
    let (mut read, mut write) = connection.stream.into_split();
    let sending = tokio::spawn({
        let sent = sent.clone();
        async move {
            write.write_all(&sent).await.unwrap();
            write.shutdown().await.unwrap();
        }
    });
    // Nobody reads until all buffers on the way are full.
    until("the way to be full", || fixture.stats().tunnel_bytes_up > 1 << 20).await;
    let mut got = BytesMut::with_capacity(BYTES);
    while within("more", read.read_buf(&mut got)).await.unwrap() > 0 {}
    within("all to be sent", sending).await.unwrap();
    assert!(got == sent, "{} of {BYTES} bytes came back", got.len());
    let stats = fixture.stats();
    assert_eq!([stats.tunnel_bytes_up, stats.tunnel_bytes_down], [BYTES as u64; 2]);
}

#[tokio::test]
async fn a_task_that_does_not_agree_answers_like_any_other() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    // The next bytes are another request, even if the client believes that it has switched.
    connection.send(format!("{ASK}GET /kv/b HTTP/1.1\r\nhost: a\r\n\r\n")).await;
    let first = connection.read_to("[]").await;
    assert!(first.starts_with("HTTP/1.1 200 ") && first.contains("task GET /kv/a "), "{first}");
    assert!(first.contains("\nupgrade: websocket\n"), "{first}");
    let second = connection.read_to("[]").await;
    assert!(second.contains("task GET /kv/b ") && !second.contains("upgrade"), "{second}");
    connection.send("GET /kv/c HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    assert!(connection.rest().await.contains("task GET /kv/c "));
    let stats = fixture.stats();
    assert_eq!((stats.answered, stats.tunnels, stats.connects), (3, 0, 1));
}

#[tokio::test]
async fn a_task_that_agrees_to_something_else_has_failed() {
    for (requested, agreed) in [
        ("GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n", AGREE.to_owned()),
        (ASK, AGREE.replace("websocket\r", "x-tunnel\r")),
        (ASK, AGREE.replace("websocket\r", "websocket, x-tunnel\r")),
        (ASK, AGREE.replace("upgrade: websocket\r\n", "")),
        (ASK, AGREE.replace("connection: upgrade\r\n", "")),
    ] {
        let text = agreed.clone();
        let backend = Backend::raw(move |stream| {
            let text = text.clone();
            async move {
                let mut connection = RawConnection::new(stream);
                connection.head().await;
                connection.send(text).await;
                // None of the client's bytes get through.
                assert_eq!(connection.rest().await, "");
            }
        })
        .await;
        let fixture = Fixture::new(Owners::all(backend.address).await);
        let mut connection = fixture.connect().await;
        connection.send(requested).await;
        let head = connection.head().await;
        assert!(head.starts_with("HTTP/1.1 502 "), "{requested}{agreed}{head}");
        assert_eq!((fixture.stats().failed, fixture.stats().tunnels), (1, 0), "{agreed}");
    }
}

#[tokio::test]
async fn only_what_a_route_names_is_asked_for() {
    let backend = Backend::echo("task").await;
    let ask = |upgrade: &str| {
        format!(
            "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close, upgrade\r\nupgrade: {upgrade}\r\n\r\n"
        )
    };
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.routes[0].options.upgrades = Some(vec!["x-tunnel/2".parse().unwrap()]);
    });
    for offers in ["X-Tunnel/2", "x-tunnel/2, websocket"] {
        let granted = fixture.talk(&ask(offers)).await;
        assert!(granted.contains("\nupgrade: x-tunnel/2\n"), "{granted}");
    }
    let refused = fixture.talk(&ask("websocket")).await;
    assert!(refused.starts_with("HTTP/1.1 501 ") && refused.contains("upgrades"), "{refused}");
    for other in ["x-tunnel", "web socket", "h2", "h2c", "TLS/1.2"] {
        let passed_over = fixture.talk(&ask(other)).await;
        let is_plain = passed_over.contains("task GET") && !passed_over.contains("upgrade");
        assert!(is_plain, "{other}: {passed_over}");
    }

    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.routes[0].options.upgrades = Some(Vec::new());
    });
    assert!(fixture.talk(&ask("websocket")).await.starts_with("HTTP/1.1 501 "));
    assert_eq!(fixture.stats().refused, 1);
}

#[tokio::test]
async fn a_tunnel_in_which_nobody_says_anything_ends() {
    let backend = echo().await;
    let mut records = None;
    let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, |config| {
        config.timeouts.tunnel = LIMIT;
        records = Some(observed(config));
    })
    .await;
    let mut connection = open(&fixture).await;
    // A tunnel with traffic lives longer than the timeout.
    for _ in 0..6 {
        clock.advance(LIMIT / 2).await;
        assert_echo(&mut connection, "x").await;
    }
    assert_eq!(fixture.stats().tunnels, 1);
    assert_eq!(clock.run_until(connection.rest()).await, "");
    until("the tunnel to end", || fixture.stats().answered == 1).await;
    assert_eq!(fixture.stats().tunnels_silent, 1);
    let records = records.unwrap();
    let records = records.lock().unwrap();
    assert_eq!((records[0].status, records[0].bytes_out), (Some(101), 6));
}

#[tokio::test]
async fn a_proxy_that_stops_lets_tunnels_end_and_cuts_those_that_do_not() {
    let backend = echo().await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.grace = LIMIT).await;
    let mut ends = open(&fixture).await;
    let mut stays = open(&fixture).await;
    let tally = fixture.proxy.totals();
    let address = fixture.proxy.local_addr();
    let stopping = tokio::spawn(fixture.proxy.stop());
    port_closed(address).await;
    clock.advance(LIMIT / 2).await;
    assert_echo(&mut ends, "still here").await;
    ends.stream.shutdown().await.unwrap();
    assert_eq!(ends.rest().await, "");
    assert_echo(&mut stays, "still here").await;
    assert_eq!(clock.run_until(stays.rest()).await, "");
    within("the proxy to stop", stopping).await.unwrap();
    let stats = tally.stats();
    assert_eq!((stats.answered, stats.tunnels, stats.tunnels_cut), (2, 0, 1));
}

#[tokio::test]
async fn a_side_that_breaks_off_ends_the_tunnel_for_the_other() {
    let breaks = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send(AGREE).await;
        connection.read_to("break").await;
        SockRef::from(&connection.stream).set_linger(Some(Duration::ZERO)).unwrap();
    })
    .await;
    let mut records = None;
    let fixture = Fixture::with(Owners::all(breaks.address).await, |config| {
        records = Some(observed(config));
    });
    let records = records.unwrap();
    let mut connection = open(&fixture).await;
    connection.send("break").await;
    assert_eq!(connection.rest().await, "");
    let outcomes = || records.lock().unwrap().iter().map(|r| r.outcome).collect::<Vec<_>>();
    until("the tunnel to end", || outcomes() == [RequestOutcome::Failed]).await;

    let connection = open(&fixture).await;
    SockRef::from(&connection.stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(connection);
    until("the tunnel to end", || {
        outcomes() == [RequestOutcome::Failed, RequestOutcome::Abandoned]
    })
    .await;
    let stats = fixture.stats();
    assert_eq!((stats.tunnels, stats.failed, stats.abandoned), (0, 1, 1));
}

#[tokio::test]
async fn a_connection_that_has_switched_is_used_for_nothing_else() {
    let backend = echo().await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    for number in 1..=3 {
        let mut connection = open(&fixture).await;
        assert_echo(&mut connection, "hello").await;
        connection.stream.shutdown().await.unwrap();
        assert_eq!(connection.rest().await, "");
        until("the tunnel to end", || fixture.stats().answered == number).await;
        assert_eq!(fixture.stats().connects, number);
    }
}

#[tokio::test]
async fn there_are_as_many_tunnels_as_there_may_be() {
    let backend = echo().await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.limits.tunnels = 2);
    let first = open(&fixture).await;
    let mut second = open(&fixture).await;
    let refused = fixture.talk(&ASK.replace("connection: ", "connection: close, ")).await;
    assert!(refused.starts_with("HTTP/1.1 503 ") && refused.contains("retry-after"), "{refused}");
    assert_eq!(fixture.stats().tunnels_refused, 1);
    drop(first);
    until("the tunnel to end", || fixture.stats().tunnels == 1).await;
    assert_echo(&mut second, "still here").await;
    let mut third = open(&fixture).await;
    assert_echo(&mut third, "hello").await;
}

#[tokio::test]
async fn an_explanation_says_what_may_be_switched_to_and_how_long_a_body_may_be() {
    let backend = echo().await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let explained = async |upgrade: &str| {
        let upgrade = format!("upgrade: {upgrade}");
        let headers = [("header", "connection: upgrade"), ("header", &*upgrade)];
        let query = ExplainRequest::query([("url", "http://a/kv/a")].into_iter().chain(headers));
        let ExplainRequest { head, client } = ExplainRequest::of(&query).unwrap();
        fixture.proxy.reloader().explain(head, client).await.unwrap().0.to_string()
    };
    let granted = explained("WebSocket").await;
    assert!(granted.contains("may switch to websocket"), "{granted}");
    assert!(granted.contains("may have 104857600 bytes"), "{granted}");
    let passed_over = explained("x-tunnel").await;
    assert!(
        !passed_over.contains("may switch") && passed_over.contains("sent_to"),
        "{passed_over}"
    );
}
