//! Tasks that leave, or hang until the leader declares them lost, and the fate of their requests.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use h2::Reason;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::key_hash::SliceKey;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tower::{Layer, ServiceExt, service_fn};

use super::kit::{Fleet, TEST_TIMEOUT};
use crate::http::http2::tests::accept_http2_request;
use crate::http::key::KeyFrom;
use crate::http::route::RouteLayer;
use crate::http::stall::{STALL_TIMEOUT, StallLayer};

#[tokio::test]
async fn what_may_be_repeated_goes_to_the_next_owner_once_its_task_is_lost() {
    for (method, wanted) in [("GET", "t2"), ("PUT", "t2"), ("POST", "t1")] {
        let mut fleet = Fleet::of(2).await;
        let [request_arrived, go] = [(); 2].map(|()| Arc::new(Notify::new()));
        let on_request = Arc::clone(&request_arrived);
        let wait = Arc::clone(&go);
        fleet.tasks[0].serve(service_fn(move |_: Request<Incoming>| {
            let on_request = Arc::clone(&on_request);
            let wait = Arc::clone(&wait);
            async move {
                on_request.notify_one();
                wait.notified().await;
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from("t1"))))
            }
        }));
        fleet.tasks[1].serve(service_fn(|_: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Full::new(Bytes::from("t2"))))
        }));
        let client = Client::builder(TokioExecutor::new()).build_http();
        let client = RouteLayer::new(fleet.clerk.clone(), KeyFrom::path(1)).layer(client);
        let request = Request::builder().method(method).uri("/kv/a");
        let response = client.oneshot(request.body(Full::new(Bytes::from("body"))).unwrap());
        let loss = async {
            request_arrived.notified().await;
            fleet.give(&[(SliceKey::MIN, 2)]).await;
            if wanted == "t1" {
                go.notify_one();
            }
        };
        let both = async { tokio::join!(response, loss).0 };
        let response = tokio::time::timeout(TEST_TIMEOUT, both).await.expect("somebody answers");
        let body = response.unwrap().into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, wanted, "{method}");
    }
}

#[tokio::test]
async fn a_request_fails_when_its_second_task_is_lost() {
    let mut fleet = Fleet::of(3).await;
    let request_arrived = Arc::new(Notify::new());
    for task in &mut fleet.tasks {
        let request_arrived = Arc::clone(&request_arrived);
        task.serve(service_fn(move |_: Request<Incoming>| {
            request_arrived.notify_one();
            std::future::pending::<Result<Response<Full<Bytes>>, Infallible>>()
        }));
    }
    let client = Client::builder(TokioExecutor::new()).build_http();
    let client = RouteLayer::new(fleet.clerk.clone(), KeyFrom::path(1)).layer(client);
    let response = client.oneshot(Request::get("/kv/a").body(Full::<Bytes>::default()).unwrap());
    let losses = async {
        for next in [2, 3] {
            request_arrived.notified().await;
            fleet.give(&[(SliceKey::MIN, next)]).await;
        }
    };
    let both = async { tokio::join!(response, losses).0 };
    let error = tokio::time::timeout(TEST_TIMEOUT, both).await.expect("it ends").unwrap_err();
    assert!(error.to_string().ends_with(&fleet.tasks[1].address.to_string()), "{error}");
}

#[tokio::test]
async fn a_silent_body_fails_only_after_its_task_has_left() {
    for is_grpc in [false, true] {
        let mut fleet = Fleet::of(2).await;
        fleet.tasks[0].serve(service_fn(|_: Request<Incoming>| async {
            let silent = stream::pending::<Result<Frame<Bytes>, Infallible>>();
            Ok::<_, Infallible>(Response::new(StreamBody::new(silent)))
        }));
        let request = Request::post("/kv/a").body(tonic::body::Body::empty()).unwrap();
        let mut body = if is_grpc {
            let channel = fleet.clerk.channel(KeyFrom::path(1));
            channel.oneshot(request).await.unwrap().into_body()
        } else {
            let client = Client::builder(TokioExecutor::new()).build_http();
            let client = StallLayer::new(fleet.clerk.clone()).layer(client);
            let client = RouteLayer::new(fleet.clerk.clone(), KeyFrom::path(1)).layer(client);
            tonic::body::Body::new(client.oneshot(request).await.unwrap().into_body())
        };

        // Only this wait skips time, because the fleet has real sockets.
        tokio::time::pause();
        let frame = tokio::time::timeout(STALL_TIMEOUT * 2, body.frame()).await;
        assert!(frame.is_err(), "a task of the job may be silent");
        tokio::time::resume();

        // The clerk's thread wakes its watchers one after another, so `give` may return before the
        // body is woken. A paused clock would jump to the timeout in that gap.
        fleet.give(&[(SliceKey::MIN, 2)]).await;
        let frame = tokio::time::timeout(STALL_TIMEOUT, body.frame()).await;
        let error = frame.expect("it ends").unwrap().unwrap_err();
        assert!(error.message().contains("the task left the job"), "{error}");
        assert!(!is_grpc || error.code() == tonic::Code::Unavailable, "{error}");
    }
}

#[tokio::test]
async fn a_post_is_repeated_only_if_an_http2_server_has_not_processed_it() {
    const RST_STREAM: u8 = 3;
    const GOAWAY: u8 = 7;
    // A GOAWAY names the last stream that the server took. The request is stream 1.
    for (kind, stream, words, is_repeated) in [
        (GOAWAY, 0, vec![0, Reason::NO_ERROR.into()], true),
        (GOAWAY, 0, vec![1, Reason::NO_ERROR.into()], false),
        (RST_STREAM, 1, vec![Reason::NO_ERROR.into()], false),
    ] {
        let mut fleet = Fleet::of(2).await;
        let listener = fleet.tasks[0].take_listener();
        fleet.tasks[1].serve(service_fn(|_: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Full::new(Bytes::from("t2"))))
        }));
        let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
        let client = RouteLayer::new(fleet.clerk.clone(), KeyFrom::path(1)).layer(client);
        let response =
            client.oneshot(Request::post("/kv/a").body(Full::<Bytes>::default()).unwrap());

        let leave = async {
            let mut socket = accept_http2_request(listener).await;
            let payload: Vec<u8> = words.iter().copied().flat_map(u32::to_be_bytes).collect();
            let head = [0, 0, payload.len() as u8, kind, 0, 0, 0, 0, stream];
            socket.write_all(&[&head[..], &payload].concat()).await.unwrap();
            socket.shutdown().await.unwrap();
            fleet.give(&[(SliceKey::MIN, 2)]).await;
            // Closing it with unread bytes would reset the connection before the frame is read.
            socket
        };
        let both = async { tokio::join!(response, leave).0 };
        let response = tokio::time::timeout(TEST_TIMEOUT, both).await.expect("it ends");
        assert_eq!(response.is_ok(), is_repeated, "frame {kind} with {words:?}: {response:?}");
    }
}
