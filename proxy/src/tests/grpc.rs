//! Long gRPC streams between a client and a task that both use HTTP/2. Messages arrive at once, and
//! a disconnect or a timeout on either side ends the call for both.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};

use super::harness::{Backend, Body, Fixture, Owners, status, until, within};
use super::pauses::{Operator, held, in_force, order};

/// Encodes a gRPC message: a flag for compression, the length, and the text.
fn message(payload: &'static str) -> Bytes {
    let mut message = vec![0, 0, 0, 0, u8::try_from(payload.len()).unwrap()];
    message.extend_from_slice(payload.as_bytes());
    message.into()
}

/// Returns a body that stays open until its sender is dropped, and then ends normally.
fn stream() -> (mpsc::Sender<Frame<Bytes>>, Body) {
    let (sender, frames) = mpsc::channel(8);
    let frames = futures_util::stream::unfold(frames, |mut frames| async {
        let frame = frames.recv().await?;
        Some((Ok::<_, Infallible>(frame), frames))
    });
    (sender, StreamBody::new(frames).boxed_unsync())
}

fn trailers(code: &'static str) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static(code));
    Frame::trailers(trailers)
}

fn response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}

async fn before(task: &Backend) -> Fixture {
    Fixture::with(Owners::all(task.address).await, |config| {
        let transport =
            UpstreamTransport { protocol: UpstreamProtocol::Http2, ..UpstreamTransport::default() };
        config.jobs.insert("kv".parse().unwrap(), transport);
    })
}

async fn client(fixture: &Fixture) -> SendRequest<Body> {
    let io = TokioIo::new(TcpStream::connect(fixture.proxy.local_addr()).await.unwrap());
    let (client, connection) = handshake(TokioExecutor::new(), io).await.unwrap();
    drop(tokio::spawn(connection));
    client
}

fn call(timeout: Option<&str>, body: Body) -> Request<Body> {
    let mut call = Request::post("http://shop.example/kv/a")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    if let Some(timeout) = timeout {
        call = call.header("grpc-timeout", timeout);
    }
    call.body(body).unwrap()
}

async fn next(body: &mut Incoming) -> Option<Result<Frame<Bytes>, hyper::Error>> {
    within("a frame", body.frame()).await
}

/// A task that echoes each message at once, and reports calls that broke off.
async fn echo() -> (Backend, Arc<Notify>) {
    let broke = Arc::new(Notify::new());
    let notifier = Arc::clone(&broke);
    let task = Backend::serve_http2(move |request| {
        let broke = Arc::clone(&notifier);
        async move {
            let (sender, body) = stream();
            let mut request_body = request.into_body();
            tokio::spawn(async move {
                loop {
                    let frame = tokio::select! {
                        frame = request_body.frame() => frame,
                        () = sender.closed() => Some(Ok(trailers("1"))),
                    };
                    match frame {
                        Some(Ok(frame)) if frame.is_data() => drop(sender.send(frame).await),
                        None => return drop(sender.send(trailers("0")).await),
                        Some(_) => return broke.notify_one(),
                    }
                }
            });
            response(body)
        }
    })
    .await;
    (task, broke)
}

#[tokio::test]
async fn both_sides_of_a_call_stream_at_the_same_time() {
    let (task, _) = echo().await;
    let fixture = before(&task).await;
    let (sender, body) = stream();
    let pending = client(&fixture).await.send_request(call(None, body)).into_future();
    let response = within("an answer before the call has said anything", pending).await.unwrap();
    let mut response_body = response.into_body();
    for payload in ["one", "two", "three"] {
        sender.send(Frame::data(message(payload))).await.unwrap();
        let frame = next(&mut response_body).await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), message(payload));
    }
    drop(sender);
    let end = next(&mut response_body).await.unwrap().unwrap();
    assert_eq!(end.into_trailers().unwrap()["grpc-status"], "0");
    assert!(next(&mut response_body).await.is_none());
    until("the call to count", || fixture.stats().answered == 1).await;
}

#[tokio::test]
async fn an_error_that_is_nothing_but_trailers_is_passed_on() {
    let task = Backend::serve_http2(|_| async {
        let lines = [("content-type", "application/grpc"), ("grpc-status", "5")];
        status(200, &[&lines[..], &[("grpc-message", "no such cart")]].concat())
    })
    .await;
    let fixture = before(&task).await;
    let (sender, body) = stream();
    drop(sender);
    let response = client(&fixture).await.send_request(call(None, body)).await.unwrap();
    assert_eq!(response.headers()["grpc-status"], "5");
    assert_eq!(response.headers()["grpc-message"], "no such cart");
    assert!(next(&mut response.into_body()).await.is_none());
    // The error is the task's answer, so the proxy counts the request as answered.
    until("the call to count", || fixture.stats().answered == 1).await;
}

#[tokio::test]
async fn a_client_that_cancels_a_call_ends_it_at_the_task_and_no_other() {
    let (task, broke) = echo().await;
    let fixture = before(&task).await;
    let mut client = client(&fixture).await;
    let mut calls = Vec::new();
    for _ in 0..2 {
        let (sender, body) = stream();
        let mut response_body = client.send_request(call(None, body)).await.unwrap().into_body();
        sender.send(Frame::data(message("one"))).await.unwrap();
        next(&mut response_body).await.unwrap().unwrap();
        calls.push((sender, response_body));
    }
    drop(calls.remove(0));
    within("the task to hear", broke.notified()).await;
    until("the call to count", || fixture.stats().in_flight == 1).await;
    assert_eq!(fixture.stats().abandoned, 1);
    let (sender, mut response_body) = calls.remove(0);
    sender.send(Frame::data(message("two"))).await.unwrap();
    assert_eq!(
        next(&mut response_body).await.unwrap().unwrap().into_data().unwrap(),
        message("two")
    );
}

#[tokio::test]
async fn a_call_whose_time_is_over_in_the_middle_ends_for_both() {
    let (task, broke) = echo().await;
    let fixture = before(&task).await;
    let mut client = client(&fixture).await;
    let (sender, body) = stream();
    let pending = client.send_request(call(Some("3S"), body));
    let mut response_body = within("an answer", pending).await.unwrap().into_body();
    // A call without a timeout continues in parallel.
    let (other, body) = stream();
    let mut others = client.send_request(call(None, body)).await.unwrap().into_body();
    sender.send(Frame::data(message("one"))).await.unwrap();
    next(&mut response_body).await.unwrap().unwrap();
    assert!(next(&mut response_body).await.unwrap().is_err(), "half a stream must not seem whole");
    within("the task to hear", broke.notified()).await;
    until("the call to count", || fixture.stats().failed == 1).await;
    other.send(Frame::data(message("two"))).await.unwrap();
    assert_eq!(next(&mut others).await.unwrap().unwrap().into_data().unwrap(), message("two"));
}

#[tokio::test]
async fn a_call_that_a_pause_holds_goes_on_with_its_stream_or_leaves() {
    let (task, _) = echo().await;
    let (operator, flags) = Operator::new();
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        let transport =
            UpstreamTransport { protocol: UpstreamProtocol::Http2, ..UpstreamTransport::default() };
        config.jobs.insert("kv".parse().unwrap(), transport);
        config.services.flags = flags;
    });
    operator.add(1, order("job=kv", Duration::from_secs(600)));
    in_force(&fixture, 1).await;
    let mut client = client(&fixture).await;
    let [(leaves, first), (stays, second)] = [stream(), stream()];
    let leaving = tokio::spawn(client.send_request(call(None, first)));
    let staying = tokio::spawn(client.send_request(call(None, second)));
    leaves.send(Frame::data(message("one"))).await.unwrap();
    stays.send(Frame::data(message("two"))).await.unwrap();
    held(&fixture, 2).await;
    leaving.abort();
    held(&fixture, 1).await;
    assert_eq!(fixture.stats().pauses[0].left, 1);
    operator.end(1, Duration::ZERO);
    let mut response_body = within("an answer", staying).await.unwrap().unwrap().into_body();
    assert_eq!(
        next(&mut response_body).await.unwrap().unwrap().into_data().unwrap(),
        message("two")
    );
    drop(stays);
    let end = next(&mut response_body).await.unwrap().unwrap();
    assert_eq!(end.into_trailers().unwrap()["grpc-status"], "0");
}
