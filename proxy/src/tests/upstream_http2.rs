//! Tasks that use HTTP/2, with clients of any version.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{BoxFuture, join_all};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use mandoline_http2::frame::{self, Flags, FrameHead, FrameKind, HEAD_BYTES, StreamId};
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::tests::harness::{Backend, Body, Fixture, Owners, Setup, show, status, text, within};

const GET: &str = "GET /0/k HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n\r\n";

fn by_http2(config: &mut Setup) {
    let transport =
        UpstreamTransport { protocol: UpstreamProtocol::Http2, ..UpstreamTransport::default() };
    config.jobs.insert("kv".parse().unwrap(), transport);
}

async fn before(task: &Backend) -> Fixture {
    Fixture::with(Owners::all(task.address).await, by_http2)
}

#[tokio::test]
async fn a_request_of_http_1_is_said_in_http_2() {
    let task = Backend::serve_http2(|request| async move { text(show(request).await) }).await;
    let fixture = before(&task).await;
    let response = fixture
        .talk(
            "POST /0/k/x?y=1 HTTP/1.1\r\nhost: a.example:81\r\nte: trailers\r\nconnection: close, te, x-hop\r\nx-hop: 1\r\n\
             cookie: a=1; b=2\r\ntransfer-encoding: chunked\r\ntrailer: x-end\r\n\r\n3\r\nabc\r\n0\r\nx-end: 7\r\n\r\n",
        )
        .await;
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    assert!(response.contains("via: 2 mandoline-p1"), "{response}");
    assert!(response.contains("POST http://a.example:81/0/k/x?y=1 HTTP/2.0"), "{response}");
    for line in ["te: trailers", "cookie: a=1; b=2", "trailer x-end: 7", "[abc]"] {
        assert!(response.contains(line), "{line} in {response}");
    }
    let (_, seen) = response.split_once("HTTP/2.0").unwrap();
    for gone in ["host:", "connection:", "transfer-encoding:", "x-hop"] {
        assert!(!seen.to_lowercase().contains(&format!("\n{gone}")), "{gone} in {seen}");
    }
    // The declared length is forwarded.
    let response = fixture
        .talk("POST /0/k HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi")
        .await;
    assert!(response.contains("content-length: 2") && response.contains("[hi]"), "{response}");
}

#[tokio::test]
async fn many_requests_at_a_time_share_a_connection() {
    let arrived = Arc::new(AtomicUsize::new(0));
    let go = Arc::new(Notify::new());
    let all = Arc::clone(&arrived);
    let start = Arc::clone(&go);
    let task = Backend::serve_http2(move |_| {
        let all = Arc::clone(&all);
        let start = Arc::clone(&start);
        async move {
            let started = start.notified();
            if all.fetch_add(1, Relaxed) + 1 == 50 {
                start.notify_waiters();
            } else {
                started.await;
            }
            text("ok")
        }
    })
    .await;
    let fixture = before(&task).await;
    let responses = join_all((0..50).map(|_| fixture.talk(GET))).await;
    assert!(responses.iter().all(|response| response.ends_with("ok")), "{responses:?}");
    assert_eq!(fixture.stats().connects, 1, "one connection carried fifty");
}

/// A task whose connections the test serves itself.
async fn manual_backend<F>(
    serve: impl Fn(usize, h2::server::Connection<TcpStream, Bytes>) -> F + Send + Sync + 'static,
) -> Backend
where
    F: Future<Output = ()> + Send + 'static,
{
    manual_backend_boxed(Arc::new(move |n, connection| Box::pin(serve(n, connection)))).await
}

type ConnectionHandler = Arc<
    dyn Fn(usize, h2::server::Connection<TcpStream, Bytes>) -> BoxFuture<'static, ()> + Send + Sync,
>;

async fn manual_backend_boxed(serve: ConnectionHandler) -> Backend {
    let count = Arc::new(AtomicUsize::new(0));
    Backend::raw(move |stream| {
        let serve = Arc::clone(&serve);
        let n = count.fetch_add(1, Relaxed);
        async move {
            let connection = h2::server::handshake(stream).await.unwrap();
            serve(n, connection).await;
        }
    })
    .await
}

fn ok() -> Response<()> {
    Response::new(())
}

#[tokio::test]
async fn a_stream_that_was_refused_is_tried_again() {
    let task = manual_backend(|_, mut connection| async move {
        let mut refused = false;
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            if std::mem::replace(&mut refused, true) {
                respond.send_response(ok(), true).unwrap();
            } else {
                // The very first request is accepted, so that the connection counts as used.
                respond.send_reset(h2::Reason::REFUSED_STREAM);
            }
        }
    })
    .await;
    let fixture = before(&task).await;
    // The request may be repeated although POST is not idempotent, because the task has not
    // processed it.
    let post = GET.replace("GET", "POST");
    let first = fixture.talk(&post).await;
    let second = fixture.talk(&post).await;
    assert!(first.starts_with("HTTP/1.1 503") || first.starts_with("HTTP/1.1 200"), "{first}");
    assert!(second.starts_with("HTTP/1.1 200"), "{second}");
}

#[tokio::test]
async fn a_connection_that_goes_away_is_left_and_nothing_is_lost() {
    let task = manual_backend(|_, mut connection| async move {
        let mut served = 0;
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_response(ok(), true).unwrap();
            served += 1;
            if served == 3 {
                connection.graceful_shutdown();
            }
        }
    })
    .await;
    let fixture = before(&task).await;
    for n in 0..20 {
        let response = fixture.talk(&GET.replace("GET", "POST")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{n}: {response}");
    }
    assert!((6..=7).contains(&fixture.stats().connects), "{}", fixture.stats().connects);
    assert_eq!(fixture.stats().failed, 0);
}

#[tokio::test]
async fn a_stream_that_is_reset_is_not_repeated_unless_that_does_no_harm() {
    let task = manual_backend(|_, mut connection| async move {
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_reset(h2::Reason::INTERNAL_ERROR);
        }
    })
    .await;
    let fixture = before(&task).await;
    let response = fixture.talk(&GET.replace("GET", "POST")).await;
    assert!(
        response.starts_with("HTTP/1.1 502") && response.contains("carried out or not"),
        "{response}"
    );
    let response = fixture.talk(GET).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry in a second"),
        "{response}"
    );
}

/// A server that answers its second request with a malformed head, and then the first one.
async fn answer_badly(mut stream: TcpStream) {
    stream.read_exact(&mut [0; frame::PREFACE.len()]).await.unwrap();
    let mut received = BytesMut::new();
    let mut requests = 0;
    let mut responses = BytesMut::new();
    frame::settings(&[], &mut responses);
    loop {
        while let Some(head) = FrameHead::read(&received)
            && received.len() >= HEAD_BYTES + head.length
        {
            received.advance(HEAD_BYTES + head.length);
            requests += usize::from(head.kind == FrameKind::HEADERS);
            if requests == 2 && head.kind == FrameKind::HEADERS {
                let flags = Flags::END_HEADERS | Flags::END_STREAM;
                // `:status: 200`, and a header in capitals that is kept for later.
                frame::write(
                    FrameKind::HEADERS,
                    flags,
                    StreamId(3),
                    b"\x88\x40\x01X\x01y",
                    &mut responses,
                );
                frame::write(
                    FrameKind::HEADERS,
                    flags,
                    StreamId(1),
                    b"\x88\x40\x01x\x01y",
                    &mut responses,
                );
            }
        }
        stream.write_all_buf(&mut responses).await.unwrap();
        if stream.read_buf(&mut received).await.unwrap_or(0) == 0 {
            return;
        }
    }
}

#[tokio::test]
async fn a_malformed_answer_fails_alone() {
    let task = Backend::raw(answer_badly).await;
    let fixture = before(&task).await;
    let mut first = fixture.connect().await;
    first.send("POST /0/k HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").await;
    while fixture.stats().connects == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    let response = within("an answer beside it", first.head()).await;
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("x: y"), "{response}");
    assert_eq!(fixture.stats().connects, 1);
}

#[tokio::test]
async fn a_client_that_takes_nothing_holds_up_nobody_else() {
    let task = Backend::serve_http2(|request| async move {
        let bytes = if request.uri().path() == "/0/large" { 4 << 20 } else { 3 };
        text(vec![b'x'; bytes])
    })
    .await;
    let fixture = before(&task).await;
    // One less than the limit of a shared connection. These clients read only the head.
    let mut slow = Vec::new();
    for _ in 0..99 {
        let mut connection = fixture.connect().await;
        connection.send("GET /0/large HTTP/1.1\r\nhost: a\r\n\r\n").await;
        connection.head().await;
        slow.push(connection);
    }
    let response = within("an answer beside them", fixture.talk(GET)).await;
    assert!(response.ends_with("xxx"), "{response}");
    assert_eq!(fixture.stats().connects, 1);
}

#[tokio::test]
async fn a_task_that_speaks_http_1_alone_is_no_task_of_http_2() {
    let task = Backend::script("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
    let fixture = before(&task).await;
    let response = within("an end", fixture.talk(GET)).await;
    assert!(response.starts_with("HTTP/1.1 50"), "{response}");
}

fn grpc(extra: &str) -> String {
    format!(
        "POST /pkg.Service/Call HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\nte: trailers\r\n\
         connection: close, te\r\ncontent-length: 5\r\n{extra}\r\n\0\0\0\0\0"
    )
}

fn ended(code: &'static str) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static(code));
    let frames = [
        Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"\0\0\0\0\0"))),
        Ok(Frame::trailers(trailers)),
    ];
    let mut response =
        Response::new(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync());
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response.headers_mut().insert("trailer", HeaderValue::from_static("grpc-status"));
    response
}

#[tokio::test]
async fn the_end_of_a_call_says_how_it_went() {
    let task = Backend::serve_http2(|request| async move {
        let code = if request.headers().contains_key("x-fail") { "13" } else { "0" };
        ended(code)
    })
    .await;
    let fixture = before(&task).await;
    let response = fixture.talk(&grpc("")).await;
    assert!(response.contains("grpc-status: 0"), "trailers: {response}");
    let response = fixture.talk(&grpc("x-fail: 1\r\n")).await;
    assert!(response.contains("grpc-status: 13"), "trailers: {response}");
    let stats = fixture.stats();
    let task = stats.tasks.values().next().unwrap();
    assert_eq!((task.tried, task.answered, task.failed), (2, 1, 1));
}

#[tokio::test]
async fn what_the_proxy_says_to_a_client_of_grpc_is_a_status_of_grpc() {
    let fixture = Fixture::with(Owners::all(Backend::unused_address().await).await, |config| {
        by_http2(config);
        config.timeouts.hold = Duration::from_millis(20);
    });
    let response = fixture.talk(&grpc("")).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("grpc-status: 14"),
        "{response}"
    );
    assert!(
        response.contains("grpc-message: mandoline: the server for this request"),
        "{response}"
    );
    assert!(response.contains("content-type: application/grpc"), "{response}");
    assert_eq!(fixture.stats().failed, 1);
}

#[tokio::test]
async fn a_call_that_waits_too_long_ends_when_its_client_says() {
    let task = Backend::serve_http2(|_| std::future::pending()).await;
    let fixture = before(&task).await;
    let response = fixture.talk(&grpc("grpc-timeout: 50m\r\n")).await;
    assert!(response.contains("grpc-status: 4"), "{response}");
}

#[tokio::test]
async fn a_refusal_in_words_of_grpc_leads_to_the_owner() {
    let old = Backend::serve_http2(|_| async {
        status(
            200,
            &[
                ("content-type", "application/grpc"),
                ("grpc-status", "9"),
                ("mandoline-generation", "1.2"),
            ],
        )
    })
    .await;
    let new = Backend::serve_http2(|_| async { ended("0") }).await;
    let owners = Owners::none();
    owners.assign(1, &[(0, 1, old.address)]).await;
    let fixture = Fixture::with(owners, by_http2);
    let call = grpc("");
    let (response, ()) = tokio::join!(fixture.talk(&call), async {
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    });
    assert!(response.contains("grpc-status: 0"), "{response}");
    assert_eq!(fixture.stats().answered, 1);
}
