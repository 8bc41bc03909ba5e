//! Bodies stream in both directions at the pace of the slower side, and break off if the other side
//! does.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Body, Fixture, Owners, RawConnection, until, within};
use crate::request_record::RequestOutcome;

/// Returns a response whose body the test writes piece by piece.
fn piecewise() -> (mpsc::Sender<Bytes>, Response<Body>) {
    let (pieces, mut next) = mpsc::channel::<Bytes>(1);
    let stream = futures_util::stream::poll_fn(move |context| {
        next.poll_recv(context).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    });
    (pieces, Response::new(StreamBody::new(stream).boxed_unsync()))
}

#[tokio::test]
async fn each_piece_goes_through_before_the_next_is_sent() {
    let backend = Backend::serve(|request| async {
        let (pieces, response) = piecewise();
        let mut body = request.into_body();
        tokio::spawn(async move {
            while let Some(Ok(frame)) = body.frame().await {
                pieces.send(frame.into_data().unwrap()).await.unwrap();
            }
        });
        response
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("POST /kv/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n").await;
    assert!(connection.head().await.contains("\r\ntransfer-encoding: chunked\r\n"));
    for n in 0..100 {
        connection.send(format!("3\r\n{n:03}\r\n")).await;
        assert_eq!(connection.read_to(&format!("{n:03}\r\n")).await, format!("3\r\n{n:03}\r\n"));
    }
    connection.send("0\r\n\r\n").await;
    assert_eq!(connection.read_to("\r\n\r\n").await, "0\r\n\r\n");
    until("the request to be counted", || fixture.stats().answered == 1).await;
}

#[tokio::test]
async fn a_long_body_goes_through_whole_in_both_directions() {
    let backend = Backend::serve(|request| async {
        let length = request.headers()["content-length"].clone();
        let body = request.into_body().collect().await.unwrap();
        let mut response = Response::new(body.map_err(|never| match never {}).boxed_unsync());
        response.headers_mut().insert("content-length", length);
        response
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let sent: Vec<u8> = (0..8_000_000_u32).map(|n| (n % 251) as u8).collect();
    let mut connection = fixture.connect().await;
    let head = format!("PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", sent.len());
    connection.send(head).await;
    connection.send(&sent).await;
    let head = connection.head().await;
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("content-length: 8000000"), "{head}");
    let mut got = connection.unread();
    let from = got.len();
    got.resize(sent.len(), 0);
    within("the whole answer", connection.stream.read_exact(&mut got[from..])).await.unwrap();
    assert!(got == sent);
}

#[tokio::test]
async fn a_task_that_does_not_read_holds_the_client_back() {
    let forever = CancellationToken::new();
    let hold = forever.clone();
    let backend = Backend::raw(move |stream| {
        let hold = hold.clone();
        async move {
            hold.cancelled().await;
            drop(stream);
        }
    })
    .await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.limits.body_bytes = u64::MAX;
    });
    let mut connection = fixture.connect().await;
    connection.send("PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000000\r\n\r\n").await;
    // The kernel's buffers hold a few megabytes. The proxy itself holds far less.
    let chunk = vec![0; 1 << 20];
    let mut taken = 0;
    while tokio::time::timeout(Duration::from_millis(300), connection.stream.write_all(&chunk))
        .await
        .is_ok()
    {
        taken += chunk.len();
        assert!(taken < 100 << 20, "the proxy took {taken} bytes that nobody read");
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_holds_the_task_back() {
    let (sender, mut sent) = mpsc::unbounded_channel();
    let backend = Backend::serve(move |_| {
        let sender = sender.clone();
        async move {
            let (pieces, response) = piecewise();
            tokio::spawn(async move {
                while pieces.send(Bytes::from_static(&[0; 1 << 16])).await.is_ok() {
                    sender.send(1 << 16).unwrap();
                }
            });
            response
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut total = 0_usize;
    while let Ok(Some(bytes)) = tokio::time::timeout(Duration::from_millis(300), sent.recv()).await
    {
        total += bytes;
        assert!(total < 100 << 20, "the proxy took {total} bytes that nobody read");
    }
}

/// Notifies the test when it is dropped.
struct Dropped(Arc<Notify>);

impl Drop for Dropped {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[tokio::test]
async fn a_client_that_leaves_takes_its_request_with_it() {
    let began = Arc::new(Notify::new());
    let left = Arc::new(Notify::new());
    let begun = Arc::clone(&began);
    let gone = Arc::clone(&left);
    let backend = Backend::serve(move |_| {
        let begun = Arc::clone(&begun);
        let gone = Dropped(Arc::clone(&gone));
        async move {
            begun.notify_one();
            pending::<()>().await;
            drop(gone);
            unreachable!("the task never answers")
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    within("the task to begin", began.notified()).await;
    drop(connection);
    within("the task to see that the client left", left.notified()).await;
    until("the request to be counted", || fixture.stats().abandoned == 1).await;
    assert_eq!(fixture.stats().failed, 0);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_request_reaches_its_task_though_the_client_does_not_wait() {
    let (head_sender, mut heads) = mpsc::unbounded_channel();
    let backend = Backend::raw(move |stream| {
        let head_sender = head_sender.clone();
        let mut connection = RawConnection::new(stream);
        async move {
            connection.head().await;
            connection.send("HTTP/1.1 204 No Content\r\n\r\n").await;
            head_sender.send(connection.head().await).unwrap();
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = fixture.connect().await;
    client.send("GET /k/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    client.head().await;
    // The request and the end of the connection arrive in one segment.
    socket2::SockRef::from(&client.stream).set_tcp_cork(true).unwrap();
    client.send("POST /k/a/beacon HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").await;
    drop(client);
    let head = within("the request", heads.recv()).await.unwrap();
    assert!(head.starts_with("POST /k/a/beacon "), "{head}");
}

#[tokio::test]
async fn a_client_that_leaves_in_the_middle_of_an_answer_ends_it() {
    let (pieces, response) = piecewise();
    let response = Arc::new(std::sync::Mutex::new(Some(response)));
    let backend = Backend::serve(move |_| {
        let response = response.lock().unwrap().take().unwrap();
        async move { response }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    within("room", pieces.send(Bytes::from_static(b"hi"))).await.unwrap();
    connection.read_to("hi\r\n").await;
    drop(connection);
    within("the task to see that the client left", pieces.closed()).await;
    until("the request to be counted", || fixture.stats().abandoned == 1).await;
}

#[tokio::test]
async fn an_answer_that_breaks_off_does_not_seem_whole() {
    let cases = [
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\nx\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhi",
    ];
    for script in cases {
        let backend = Backend::script(script).await;
        let (sender, mut records) = mpsc::unbounded_channel();
        let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
            config.services.observer =
                Some(crate::request_record::RequestObserver::new(move |record| {
                    sender.send(record.clone()).unwrap();
                }));
        });
        let response = fixture.talk("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.1 200"), "{script}: {response}");
        assert!(!response.ends_with("0\r\n\r\n"), "{script}: {response}");
        assert!(response.ends_with("hi") || response.ends_with("hi\r\n"), "{script}: {response}");
        let record = within("the record", records.recv()).await.unwrap();
        assert_eq!(
            (record.outcome, record.status),
            (RequestOutcome::Failed, Some(200)),
            "{script}"
        );
        assert_eq!(fixture.stats().failed, 1, "{script}");
    }
}

#[tokio::test]
async fn an_answer_that_breaks_off_does_not_seem_whole_to_http_1_0_either() {
    let backend =
        Backend::script("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("GET /kv/a HTTP/1.0\r\n\r\n").await;
    let end = within("the end", connection.stream.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_task_that_answers_before_the_body_is_there_is_heard() {
    let backend = Backend::raw(|stream| async {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send(
            "HTTP/1.1 413 Content Too Large\r\ncontent-length: 4\r\nconnection: close\r\n\r\nlong",
        )
        .await;
        connection.rest().await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection.send("PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 1000\r\n\r\nabc").await;
    assert!(connection.head().await.starts_with("HTTP/1.1 413"));
    assert_eq!(connection.read_to("long").await, "long");
}

#[tokio::test]
async fn a_task_that_has_answered_does_not_hold_its_client_back_for_ever() {
    let backend = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
        // It reads nothing more and keeps the connection.
        pending::<()>().await;
    })
    .await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| config.timeouts.stall = LIMIT).await;
    let mut connection = fixture.connect().await;
    connection.send("PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 50000000\r\n\r\n").await;
    connection.read_to("hi").await;
    let body = vec![b'x'; 50_000_000];
    let sent = clock.run_until(within("the end", connection.stream.write_all(&body))).await;
    assert!(sent.is_err());
}

#[tokio::test]
async fn a_refusal_reaches_a_client_that_is_still_sending() {
    let fixture = Fixture::new(Owners::none());
    let body = "x".repeat(900_000);
    let head = format!(
        "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let response = fixture.talk(&format!("{head}{body}")).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
}
