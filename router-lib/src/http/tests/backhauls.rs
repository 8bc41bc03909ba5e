//! Backhaul over real sockets: streaming, upgrades, loops, and broken connections.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use h2::Reason;
use http::header::{CONNECTION, CONTENT_TYPE, ETAG, UPGRADE, VIA};
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body::{Body, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_core::model::key_hash::SliceKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;
use tower::{Layer, ServiceExt, service_fn};

use super::kit::{Echo, Fleet, MIDDLE, TEST_TIMEOUT, key_in};
use crate::http::backhaul::BackhaulLayer;
use crate::http::connect::{TaskConnector, connector_http2};
use crate::http::headers::{HOPS, PROXY_STATUS};
use crate::http::http2::Http2Connections;
use crate::http::key::KeyFrom;
use crate::http::replay::BoxError;

type Any = UnsyncBoxBody<Bytes, BoxError>;

fn any<B>(body: B) -> Any
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    body.map_err(Into::into).boxed_unsync()
}

/// Answers by path: `/kv/KEY` at once with the task's name, `/host/KEY` with the host, `/echo/KEY`
/// with the body as it comes, `/upgrade/KEY` after an upgrade.
async fn handle(name: String, request: Request<Incoming>) -> Result<Response<Any>, Infallible> {
    let via = request.headers().get(VIA).cloned();
    let path = request.uri().path().to_owned();
    let mut response = if path.starts_with("/upgrade") {
        tokio::spawn(async move {
            let upgraded = hyper::upgrade::on(request).await.unwrap();
            let mut upgraded = TokioIo::new(upgraded);
            let mut message = [0; 5];
            upgraded.read_exact(&mut message).await.unwrap();
            upgraded.write_all(&message).await.unwrap();
            upgraded.shutdown().await.unwrap();
        });
        let response = Response::builder().status(101);
        let response = response.header(CONNECTION, "upgrade").header(UPGRADE, "words");
        response.body(any(Empty::new())).unwrap()
    } else if path.starts_with("/echo") {
        let trailers = HeaderMap::from_iter([(ETAG, "end".parse().unwrap())]);
        let end = stream::once(std::future::ready(Ok(Frame::trailers(trailers))));
        let frames = request.into_body().into_data_stream().map(|data| data.map(Frame::data));
        Response::new(any(StreamBody::new(frames.chain(end))))
    } else if path.starts_with("/host") {
        let host = request.uri().authority().map(ToString::to_string);
        Response::new(any(Full::new(Bytes::from(host.unwrap_or_default()))))
    } else {
        Response::new(any(Full::new(Bytes::from(name))))
    };
    if let Some(via) = via {
        response.headers_mut().insert(VIA, via);
    }
    Ok(response)
}

/// Returns two forwarding tasks, each with half of the keys.
async fn two_halves() -> Fleet {
    let mut fleet = Fleet::of(2).await;
    let clerk = fleet.clerk.clone();
    for task in &mut fleet.tasks {
        let name = task.name();
        let layer =
            BackhaulLayer::new(&name, Arc::clone(&task.slicelet), clerk.clone(), KeyFrom::path(1));
        task.serve(layer.layer(service_fn(move |request| handle(name.clone(), request))));
    }
    fleet.give(&[(SliceKey::MIN, 1), (MIDDLE, 2)]).await;
    fleet
}

fn client() -> Client<HttpConnector, Any> {
    Client::builder(TokioExecutor::new()).build_http()
}

/// Sends a request to task `at`.
async fn ask(fleet: &Fleet, at: usize, path: &str, body: Any) -> Response<Incoming> {
    let uri = format!("http://{}{path}", fleet.tasks[at].address);
    let request = Request::post(uri).body(body).unwrap();
    tokio::time::timeout(TEST_TIMEOUT, client().request(request)).await.unwrap().unwrap()
}

async fn text(response: Response<Incoming>) -> String {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn whoever_is_asked_the_owner_answers() {
    let fleet = two_halves().await;
    for at in [0, 1] {
        for (upper, owner) in [(false, "t1"), (true, "t2")] {
            let path = format!("/kv/{}", key_in(upper));
            let response = ask(&fleet, at, &path, any(Empty::new())).await;
            let via = response.headers().get(VIA).map(|via| via.to_str().unwrap().to_owned());
            let is_forwarded = fleet.tasks[at].name() != owner;
            assert_eq!(via, is_forwarded.then(|| format!("1.1 t{}", at + 1)));
            assert_eq!(text(response).await, owner);
        }
    }
    // The key has moved, and the clerk does not know yet. The old owner refuses, and the clerk
    // learns the news meanwhile.
    let assignment = fleet.give_quietly(&[(SliceKey::MIN, 1)]);
    let path = format!("/kv/{}", key_in(true));
    let (response, ()) = tokio::join!(ask(&fleet, 1, &path, any(Empty::new())), async {
        fleet.hub.publish(assignment, None);
    });
    assert_eq!(text(response).await, "t1");
}

#[tokio::test]
async fn the_owner_is_told_for_which_host_a_request_by_http2_is() {
    let fleet = two_halves().await;
    let client = Http2Connections::new(TaskConnector::new(connector_http2(TEST_TIMEOUT), None));
    for upper in [false, true] {
        let uri = format!("http://shop.example:8080/host/{}", key_in(upper));
        let request = Request::get(uri).body(any(Empty::new())).unwrap();
        let first = fleet.tasks[0].address.to_string().parse().unwrap();
        let response = client.send(first, request).await.unwrap();
        assert_eq!(response.headers().contains_key(VIA), upper, "the second half is forwarded");
        assert_eq!(text(response).await, "shop.example:8080");
    }
}

#[tokio::test]
async fn bodies_stream_both_ways_with_their_trailers() {
    const PARTS: usize = 256;
    let fleet = two_halves().await;
    let part = Bytes::from(vec![7; 64 * 1024]);
    let parts = stream::iter((0..PARTS).map(move |_| Ok::<_, BoxError>(Frame::data(part.clone()))));
    let path = format!("/echo/{}", key_in(true));
    let mut response = ask(&fleet, 0, &path, any(StreamBody::new(parts))).await;
    let mut bytes = 0;
    let mut trailers = None;
    while let Some(frame) = response.body_mut().frame().await {
        match frame.unwrap().into_data() {
            Ok(data) => bytes += data.len(),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    assert_eq!(bytes, PARTS * 64 * 1024);
    // HTTP/1.1 sends trailers only if they were announced. HTTP/2, below, always does.
    assert!(trailers.is_none_or(|trailers| trailers[ETAG] == "end"));
}

#[tokio::test]
async fn who_reads_slowly_slows_the_sender_down() {
    let fleet = two_halves().await;
    let (send, receive) = mpsc::channel::<Result<Frame<Bytes>, BoxError>>(1);
    let receive = stream::unfold(receive, |mut receive| async {
        receive.recv().await.map(|frame| (frame, receive))
    });
    let path = format!("/echo/{}", key_in(true));
    let mut response = ask(&fleet, 0, &path, any(StreamBody::new(receive))).await;
    // The client does not read the answer. Only the buffers of the kernel and of HTTP fill, on each
    // hop.
    let part = Bytes::from(vec![7; 64 * 1024]);
    let mut sent = 0;
    while let Ok(Ok(())) =
        tokio::time::timeout(Duration::from_millis(500), send.send(Ok(Frame::data(part.clone()))))
            .await
    {
        sent += part.len();
        assert!(sent < 64 << 20, "nothing holds the sender back");
    }
    // When the client reads, the transfer continues.
    let mut read = 0;
    let first = send.send(Ok(Frame::data(part.clone())));
    let reading = async {
        while read < sent {
            read += response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap().len();
        }
    };
    let (sent_on, ()) =
        tokio::time::timeout(TEST_TIMEOUT, async { tokio::join!(first, reading) }).await.unwrap();
    sent_on.unwrap();
    // When the client leaves, the sender notices.
    drop(response);
    let gone = async { while send.send(Ok(Frame::data(part.clone()))).await.is_ok() {} };
    tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("it is told to stop");
}

#[tokio::test]
async fn grpc_is_forwarded_with_its_trailers() {
    let mut fleet = Fleet::of(2).await;
    let clerk = fleet.clerk.clone();
    for task in &mut fleet.tasks {
        let name = task.name();
        let key = KeyFrom::metadata("x-shard-key");
        let layer = BackhaulLayer::new(&name, Arc::clone(&task.slicelet), clerk.clone(), key);
        task.serve(layer.layer(Echo(name)));
    }
    fleet.give(&[(SliceKey::MIN, 2)]).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", fleet.tasks[0].address)).unwrap();
    let mut client = Grpc::new(endpoint.connect_lazy());
    let codec = || ProstCodec::<String, String>::default();
    let words = stream::iter(["a", "b"].map(String::from));
    let mut request = tonic::Request::new(words);
    request.metadata_mut().insert("x-shard-key", "k".parse().unwrap());
    client.ready().await.unwrap();
    let answers =
        client.streaming(request, "/t.Echo/Each".parse().unwrap(), codec()).await.unwrap();
    // Without the trailers, tonic would report a missing status.
    let answers: Vec<_> = answers.into_inner().collect().await;
    let answers: Vec<String> = answers.into_iter().map(Result::unwrap).collect();
    assert_eq!(answers, ["t2:a", "t2:b"]);
    // An unreachable task gives a gRPC status.
    fleet.tasks[1].stop();
    let mut request = tonic::Request::new("a".to_owned());
    request.metadata_mut().insert("x-shard-key", "k".parse().unwrap());
    client.ready().await.unwrap();
    let call = client.unary(request, "/t.Echo/Each".parse().unwrap(), codec());
    let (status, ()) = tokio::join!(call, async {
        // Before the timeout.
        fleet.hub.publish(fleet.give_quietly(&[(SliceKey::MIN, 1)]), None);
    });
    let response = status.unwrap().into_inner();
    assert_eq!(response, "t1:a", "and the task that was asked has it by now");
}

#[tokio::test]
async fn an_upgraded_connection_is_joined_to_the_owner_s() {
    let fleet = two_halves().await;
    let uri = format!("http://{}/upgrade/{}", fleet.tasks[0].address, key_in(true));
    let request = Request::get(uri).header(CONNECTION, "Upgrade").header(UPGRADE, "words");
    let response = client().request(request.body(any(Empty::new())).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()[UPGRADE], "words");
    let mut upgraded = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    upgraded.write_all(b"hello").await.unwrap();
    let mut echoed = Vec::new();
    upgraded.read_to_end(&mut echoed).await.unwrap();
    assert_eq!(echoed, b"hello");
}

#[tokio::test]
async fn what_was_forwarded_is_not_forwarded_again_nor_round_in_circles() {
    let fleet = two_halves().await;
    let uri = format!("http://{}/kv/{}", fleet.tasks[0].address, key_in(true));
    let send = |request: http::request::Builder| {
        let request = request.uri(&uri).body(any(Empty::new())).unwrap();
        client().request(request)
    };
    let response = send(Request::builder().header(HOPS, "0")).await.unwrap();
    assert_eq!(response.status(), StatusCode::MISDIRECTED_REQUEST);
    let response = send(Request::builder().header(VIA, "1.1 edge, 1.1 t1")).await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(response.headers()[PROXY_STATUS], "t1; error=proxy_loop_detected");
    // An invalid number counts as 0, and 1 is enough for one hop.
    let response = send(Request::builder().header(HOPS, "many")).await.unwrap();
    assert_eq!(response.status(), StatusCode::MISDIRECTED_REQUEST);
    let response = send(Request::builder().header(HOPS, "1")).await.unwrap();
    assert_eq!((response.status(), text(response).await.as_str()), (StatusCode::OK, "t2"));
}

#[tokio::test]
async fn a_client_that_came_by_tls_is_forwarded_and_its_host_goes_on() {
    let fleet = two_halves().await;
    let clerk = fleet.clerk.clone();
    let slicelet = Arc::clone(&fleet.tasks[0].slicelet);
    let layer = BackhaulLayer::new("t1", slicelet, clerk, KeyFrom::path(1));
    let here = layer.layer(service_fn(|_: Request<Any>| async {
        Ok::<_, Infallible>(Response::new(any(Full::new(Bytes::from_static(b"here")))))
    }));
    // The URI as hyper's server has it from HTTP/2 behind TLS.
    let uri = format!("https://kv.example/kv/{}", key_in(true));
    let request = Request::get(uri).version(Version::HTTP_2).body(any(Empty::new())).unwrap();
    let response =
        tokio::time::timeout(TEST_TIMEOUT, here.oneshot(request)).await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "t2");
}

#[tokio::test]
async fn half_a_response_does_not_look_whole() {
    const GRPC: &str = "application/grpc";
    for (is_http2, kind, reason) in [
        (false, "text/plain", Reason::INTERNAL_ERROR),
        (true, "text/plain", Reason::INTERNAL_ERROR),
        (true, "text/plain", Reason::NO_ERROR),
        (true, GRPC, Reason::INTERNAL_ERROR),
    ] {
        let mut fleet = Fleet::of(2).await;
        let slicelet = Arc::clone(&fleet.tasks[0].slicelet);
        let layer = BackhaulLayer::new("t1", slicelet, fleet.clerk.clone(), KeyFrom::path(1));
        fleet.tasks[0].serve(layer.layer(service_fn(|request| handle("t1".into(), request))));
        let cut = Arc::new(Notify::new());
        let is_cut = Arc::clone(&cut);
        fleet.tasks[1].serve(service_fn(move |_: Request<Incoming>| {
            let is_cut = Arc::clone(&is_cut);
            let failure = stream::once(async move {
                is_cut.notified().await;
                Err(h2::Error::from(reason))
            });
            let frames = stream::iter([Ok(Frame::data(Bytes::from("half")))]).chain(failure);
            let response = Response::builder().header(CONTENT_TYPE, kind);
            std::future::ready(response.body(any(StreamBody::new(frames))))
        }));
        fleet.give(&[(SliceKey::MIN, 2)]).await;
        let client = Client::builder(TokioExecutor::new()).http2_only(is_http2).build_http();
        for dies in [false, true] {
            let request = Request::post(format!("http://{}/kv/a", fleet.tasks[0].address));
            let request = request.header(CONTENT_TYPE, kind).body(any(Empty::new())).unwrap();
            let mut body = client.request(request).await.unwrap().into_body();
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "half");
            match dies {
                true => fleet.tasks[1].stop(),
                false => cut.notify_one(),
            }
            let rest = tokio::time::timeout(TEST_TIMEOUT, body.collect()).await.unwrap();
            match kind {
                GRPC => assert_eq!(rest.unwrap().trailers().unwrap()["grpc-status"], "14"),
                _ => assert!(rest.is_err(), "HTTP/2: {is_http2}, {reason:?}, dies: {dies}"),
            }
        }
    }
}
