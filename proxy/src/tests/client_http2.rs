//! HTTP/2 clients without TLS: the requests that tasks receive, floods, slow clients, and the end
//! of connections.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Body, Fixture, Owners, RawConnection, status, text, until, within};
use super::moved_sockets::marked;
use super::tunnels;

/// An HTTP/2 client.
pub(super) struct Client {
    sender: SendRequest<Body>,
    pub(super) connection: JoinHandle<()>,
}

impl Client {
    pub(super) async fn from_io(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let connecting = handshake(TokioExecutor::new(), TokioIo::new(io));
        let (sender, connection) = within("a connection", connecting).await.unwrap();
        // The requests report any error of the connection.
        let connection = tokio::spawn(async move { drop(connection.await) });
        Self { sender, connection }
    }

    pub(super) async fn connect(address: SocketAddr) -> Self {
        Self::from_io(TcpStream::connect(address).await.unwrap()).await
    }

    pub(super) async fn send(&mut self, request: Request<Body>) -> Response<Bytes> {
        let response = within("an answer", self.sender.send_request(request)).await.unwrap();
        let (head, body) = response.into_parts();
        let body = within("the rest", body.collect()).await.unwrap().to_bytes();
        Response::from_parts(head, body)
    }

    pub(super) async fn get(&mut self, path: &str) -> String {
        let response = self.send(request_builder("GET", path).body(empty()).unwrap()).await;
        assert_eq!(response.status(), StatusCode::OK);
        String::from_utf8(response.into_body().to_vec()).unwrap()
    }
}

fn request_builder(method: &str, path: &str) -> http::request::Builder {
    Request::builder().method(method).uri(format!("http://shop.example{path}"))
}

fn empty() -> Body {
    Empty::new().boxed_unsync()
}

#[tokio::test]
async fn both_versions_are_spoken_on_one_port() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let seen = client.get("/k/a").await;
    assert!(seen.starts_with("task GET /k/a HTTP/1.1\n"), "{seen}");
    assert!(seen.contains("host: shop.example\n"), "{seen}");
    assert!(seen.contains("via: 2 mandoline-p1\n"), "{seen}");
    let old = fixture.talk("GET /k/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    assert!(old.contains("via: 1.1 mandoline-p1"), "{old}");
    assert_eq!(fixture.stats().http2_connections, 1);
    // The first bytes may arrive one by one.
    let mut slow = fixture.connect().await;
    for byte in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" {
        slow.send([*byte]).await;
    }
    slow.send(frame(4, 0, 0, &[])).await;
    until("it to count", || fixture.stats().http2_connections == 2).await;
}

#[tokio::test]
async fn what_differs_between_versions_is_translated() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let crumbs = request_builder("GET", "/k/a").header("cookie", "a=1").header("cookie", "b=2");
    let seen = client.send(crumbs.body(empty()).unwrap()).await;
    let seen = String::from_utf8_lossy(seen.body()).into_owned();
    assert!(seen.contains("cookie: a=1; b=2\n"), "{seen}");
    // A body without a length.
    let pieces = [Ok::<_, Infallible>(hyper::body::Frame::data(Bytes::from("hello")))];
    let body = http_body_util::StreamBody::new(futures_util::stream::iter(pieces)).boxed_unsync();
    let seen = client.send(request_builder("GET", "/k/a").body(body).unwrap()).await;
    let seen = String::from_utf8_lossy(seen.body()).into_owned();
    assert!(seen.contains("transfer-encoding: chunked\n") && seen.ends_with("[hello]"), "{seen}");
    let body = Full::from("hello").boxed_unsync();
    let seen = client.send(request_builder("POST", "/k/a").body(body).unwrap()).await;
    let seen = String::from_utf8_lossy(seen.body()).into_owned();
    assert!(seen.contains("content-length: 5\n") && seen.ends_with("[hello]"), "{seen}");
}

#[tokio::test]
async fn trailers_come_through() {
    let backend = Backend::script(
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: grpc-status\r\n\r\n2\r\nhi\r\n0\r\ngrpc-status: 0\r\n\r\n",
    )
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let request = request_builder("GET", "/k/a").header("te", "trailers").body(empty()).unwrap();
    let response = within("an answer", client.sender.send_request(request)).await.unwrap();
    let body = within("the rest", response.into_body().collect()).await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(body.to_bytes(), "hi");
}

#[tokio::test]
async fn requests_that_say_two_things_are_refused() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let other =
        request_builder("GET", "/k/a").header("host", "bank.example").body(empty()).unwrap();
    assert_eq!(client.send(other).await.status(), StatusCode::BAD_REQUEST);
    for same in ["Shop.Example", "shop.example:80", "shop.example:"] {
        let same = request_builder("GET", "/k/a").header("host", same).body(empty()).unwrap();
        assert_eq!(client.send(same).await.status(), StatusCode::OK);
    }
    let trace = request_builder("TRACE", "/k/a").body(empty()).unwrap();
    assert_eq!(client.send(trace).await.status(), StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn a_head_may_have_as_many_fields_as_in_http_1() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    // The task has the same limit, and the proxy adds a few headers.
    for (fields, status) in [(90, 200), (100, 431)] {
        // HTTP/1.1 joins cookies into one header.
        let mut request =
            request_builder("GET", "/k/a").header("cookie", "a=1").header("cookie", "b=2");
        for _ in 1..fields {
            request = request.header("x", "y");
        }
        let response = client.send(request.body(empty()).unwrap()).await;
        assert_eq!(response.status().as_u16(), status, "{fields}");
    }
}

#[tokio::test]
async fn letters_beyond_ascii_in_a_target_are_percent_encoded() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let seen = client.get("/k/caf\u{e9}?q=\u{fc}").await;
    assert!(seen.starts_with("task GET /k/caf%C3%A9?q=%C3%BC HTTP/1.1\n"), "{seen}");
}

#[tokio::test]
async fn an_answer_to_head_has_no_body() {
    let fixture = Fixture::new(Owners::none());
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let response = client.send(request_builder("HEAD", "/k/a").body(empty()).unwrap()).await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(response.body().is_empty());
}

#[tokio::test]
async fn a_request_under_way_is_answered_before_the_proxy_ends() {
    let request_arrived = Arc::new(Notify::new());
    let go = Arc::new(Notify::new());
    let notifier = Arc::clone(&request_arrived);
    let wait = Arc::clone(&go);
    let backend = Backend::serve(move |_| {
        let notifier = Arc::clone(&notifier);
        let wait = Arc::clone(&wait);
        async move {
            notifier.notify_one();
            wait.notified().await;
            text("done")
        }
    })
    .await;
    let Fixture { proxy, owners: _owners } = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(proxy.local_addr()).await;
    let mut other = Client { sender: client.sender.clone(), connection: tokio::spawn(async {}) };
    let response = tokio::spawn(async move { other.get("/k/a").await });
    within("the request", request_arrived.notified()).await;
    let stopping = tokio::spawn(proxy.stop());
    go.notify_one();
    assert_eq!(within("the answer", response).await.unwrap(), "done");
    within("the proxy's end", stopping).await.unwrap();
    within("the connection's end", &mut client.connection).await.unwrap();
}

#[tokio::test]
async fn floods_end_their_connection_and_no_other() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    client.get("/k/a").await;
    // :method GET, :scheme http, :path /, :authority a
    let head = [0x82, 0x86, 0x84, 0x41, 1, b'a'];
    let resets = (0..2000).map(|n| 2 * n + 1).flat_map(|stream| {
        [frame(1, 0x5, stream, &head), frame(3, 0, stream, &[0, 0, 0, 8])].concat()
    });
    let pieces = (0..20_000).flat_map(|_| frame(9, 0, 1, &[]));
    let continuations = frame(1, 0x1, 1, &head[..1]).into_iter().chain(pieces);
    let priorities = (0..40_000).flat_map(|_| frame(2, 0, 1, &[0; 5]));
    let floods: [Vec<u8>; 3] = [resets.collect(), continuations.collect(), priorities.collect()];
    for (n, flood) in floods.into_iter().enumerate() {
        let mut stream = TcpStream::connect(fixture.proxy.local_addr()).await.unwrap();
        let begin = [PREFACE, &frame(4, 0, 0, &[])].concat();
        stream.write_all(&begin).await.unwrap();
        // The proxy may close the connection before everything is sent.
        drop(within("the flood", stream.write_all(&flood)).await);
        let connection = RawConnection::new(stream);
        connection.rest().await;
        let ended = || fixture.stats().floods > n as u64;
        until(&format!("flood {n} to end"), ended).await;
    }
    client.get("/k/a").await;
}

#[tokio::test]
async fn a_client_that_reads_no_answers_gets_no_more_of_them() {
    let backend = Backend::serve(async |_| status(200, &[("x", &"x".repeat(8000))])).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(fixture.proxy.local_addr()).await.unwrap();
    stream.write_all(&[PREFACE, &frame(4, 0, 0, &[])].concat()).await.unwrap();
    let answered = async |stream: &mut TcpStream, n: u32| {
        // :method HEAD, :scheme http, :path /k/a, :authority a
        let head = b"\x02\x04HEAD\x86\x04\x04/k/a\x41\x01a";
        let head = frame(1, 0x5, 2 * n + 1, head);
        stream.write_all(&head).await.unwrap();
        while fixture.stats().requests <= u64::from(n) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let mut count = 0;
    while count < 2000
        && timeout(Duration::from_secs(2), answered(&mut stream, count)).await.is_ok()
    {
        count += 1;
    }
    assert!((10..2000).contains(&count), "{count} answers wait for the client");
}

#[tokio::test]
async fn streams_that_are_reset_as_they_are_opened_cost_no_task_a_request() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send([PREFACE, &frame(4, 0, 0, &[])].concat()).await;
    // :method GET, :scheme http, :path /k/a, :authority a
    let head = b"\x82\x86\x04\x04/k/a\x41\x01a";
    for batch in 0..16_u32 {
        let pair = |n| {
            let stream = 2 * (10 * batch + n) + 1;
            [frame(1, 0x5, stream, head), frame(3, 0, stream, &[0, 0, 0, 8])].concat()
        };
        connection.send((0..10).flat_map(pair).collect::<Vec<u8>>()).await;
        let ended = || fixture.stats().abandoned >= 10 * (u64::from(batch) + 1);
        until("the streams to end", ended).await;
    }
    let tried = fixture.stats().tasks.values().map(|task| task.tried).sum::<u64>();
    assert!(tried <= 20, "{tried} of 160");
}

#[tokio::test]
async fn slow_and_idle_clients_are_let_go() {
    let backend = Backend::echo("task").await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) =
        Clock::fixture(owners, |config| config.timeouts.client_idle = LIMIT).await;
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    client.get("/k/a").await;
    clock.run_until(within("the idle connection's end", &mut client.connection)).await.unwrap();
    assert_eq!(fixture.stats().malformed, 0);

    let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, |config| {
        config.timeouts.header = LIMIT / 4;
        config.timeouts.client_idle = LIMIT;
    })
    .await;
    // The last frame claims to contain the whole head, but ends within it.
    let cut = frame(1, 4, 1, &[0x82; 20]);
    for begun in [
        PREFACE.to_vec(),
        [PREFACE, &frame(1, 0, 1, &[0x82])].concat(),
        [PREFACE, &frame(4, 0, 0, &[]), &cut[..12]].concat(),
    ] {
        let mut connection = fixture.connect().await;
        connection.send(begun).await;
        clock.run_until(connection.rest()).await;
    }
    assert_eq!(fixture.stats().malformed, 3);
}

#[tokio::test]
async fn http2_can_be_left_out() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.listeners[0].http2 = None;
    });
    let response = fixture.talk("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 400 "), "{response}");
    assert_eq!(fixture.stats().malformed, 1);
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test]
async fn a_body_without_a_length_is_cut_off_where_it_gets_too_long() {
    let backend = Backend::echo("task").await;
    let fixture =
        Fixture::with(Owners::all(backend.address).await, |config| config.limits.body_bytes = 9000);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    for (pieces, status) in [(3, 200), (4, 413), (2, 200)] {
        let piece = || Ok(http_body::Frame::data(Bytes::from_static(&[b'x'; 3000])));
        let body = futures_util::stream::iter((0..pieces).map(move |_| piece()));
        let body: Body = http_body_util::StreamBody::new(body).boxed_unsync();
        let response = client.send(request_builder("PUT", "/k/a").body(body).unwrap()).await;
        assert_eq!(response.status().as_u16(), status, "{pieces}");
    }
    assert_eq!(fixture.stats().long_bodies, 1);
}

/// Returns a request for a tunnel.
fn connects(protocol: &'static str) -> Request<Body> {
    let request = request_builder("CONNECT", "/k/a").header("sec-websocket-version", "13");
    request.extension(hyper::ext::Protocol::from_static(protocol)).body(empty()).unwrap()
}

#[tokio::test]
async fn a_move_closes_a_websocket_on_a_stream_after_its_frame() {
    let backend = tunnels::echo().await;
    let owners = Owners::none();
    owners.publish(marked(1, &[(0, 1, backend.address)])).await;
    // The frame has to end within a second of the move.
    let (fixture, _clock) = Clock::fixture(owners, |_| ()).await;
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let mut response = client.sender.send_request(connects("websocket")).await.unwrap();
    let mut tunnel = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
    tunnel.write_all(b"\x81\x05he").await.unwrap();
    within("the echo", tunnel.read_exact(&mut [0; 4])).await.unwrap();
    fixture.owners.publish(marked(2, &[(0, 2, Backend::unused_address().await)])).await;
    tunnel.write_all(b"llo\x81\x04late").await.unwrap();
    let mut rest = Vec::new();
    within("the end of the stream", tunnel.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(rest, [b"llo", CLOSE_FOR_CLIENT].concat());
}

#[tokio::test]
async fn a_stream_becomes_a_websocket_beside_other_requests() {
    let backend = tunnels::echo().await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    let mut tunnels = Vec::new();
    for number in 1..=3 {
        let asking = client.sender.send_request(connects("websocket"));
        let mut response = within("an answer", asking).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert!(!response.headers().contains_key("sec-websocket-accept"), "{response:?}");
        let stream = within("a stream", hyper::upgrade::on(&mut response)).await.unwrap();
        tunnels.push(TokioIo::new(stream));
        until("the tunnel to be open", || fixture.stats().tunnels == number).await;
    }
    assert_eq!(fixture.stats().connections, 1);
    let long = "x".repeat(300_000);
    for (number, tunnel) in tunnels.iter_mut().enumerate() {
        let text = format!("hello {number} {long}");
        let (mut read, mut write) = tokio::io::split(&mut *tunnel);
        let mut back = vec![0; text.len()];
        let (sent, got) = within("bytes there and back", async {
            tokio::join!(write.write_all(text.as_bytes()), read.read_exact(&mut back))
        })
        .await;
        sent.unwrap();
        got.unwrap();
        assert!(back == text.as_bytes());
    }
    // One tunnel ends normally, one is dropped, and one lasts until the proxy stops.
    let mut rest = String::new();
    tunnels[0].shutdown().await.unwrap();
    within("the end", tunnels[0].read_to_string(&mut rest)).await.unwrap();
    until("the tunnel to end", || fixture.stats().tunnels == 2).await;
    drop(tunnels.remove(1));
    until("the tunnel to end", || fixture.stats().tunnels == 1).await;
    let tally = fixture.proxy.totals();
    let stopping = tokio::spawn(fixture.proxy.stop());
    within("the end", tunnels[1].read_to_string(&mut rest)).await.unwrap();
    within("the proxy to stop", stopping).await.unwrap();
    assert_eq!(rest, "");
    let stats = tally.stats();
    assert_eq!((stats.tunnels, stats.tunnels_cut, stats.in_flight), (0, 1, 0));
}

#[tokio::test]
async fn a_stream_that_is_refused_is_an_answer_like_any_other() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.routes[0].options.upgrades = Some(Vec::new());
    });
    let mut client = Client::connect(fixture.proxy.local_addr()).await;
    for (protocol, status) in [("websocket", 501), ("connect-udp", 405)] {
        let response = client.send(connects(protocol)).await;
        assert_eq!(response.status().as_u16(), status, "{protocol}");
    }
    // The task's status is forwarded, unless the client would take it for a tunnel.
    for (task_status, client_status) in [(426, 426), (503, 503), (302, 302), (200, 502), (204, 502)]
    {
        let backend = Backend::serve(move |_| async move { status(task_status, &[]) }).await;
        let fixture = Fixture::new(Owners::all(backend.address).await);
        let mut client = Client::connect(fixture.proxy.local_addr()).await;
        assert_eq!(
            client.send(connects("websocket")).await.status().as_u16(),
            client_status,
            "{task_status}"
        );
        let next = request_builder("GET", "/k/b").body(empty()).unwrap();
        assert_eq!(client.send(next).await.status().as_u16(), task_status);
        assert_eq!(fixture.stats().tunnels, 0);
    }
}
