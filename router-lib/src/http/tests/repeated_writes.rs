//! Which requests run a second time after their task may have carried them out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use http::request::Builder;
use http::{Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::key_hash::SliceKey;
use tokio::time::timeout;
use tower::{Layer, ServiceExt, service_fn};

use super::kit::{Fleet, TEST_TIMEOUT};
use crate::http::backhaul::BackhaulLayer;
use crate::http::headers::{BROKEN, STORE_ERROR};
use crate::http::key::KeyFrom;
use crate::http::route::{Idempotent, RouteLayer, Routing, ToTask};

type Outcome = Result<Response<Empty<Bytes>>, &'static str>;

#[derive(Clone, Copy, Debug)]
enum Caller {
    Layer,
    Channel,
    Backhaul,
    /// A layer with [`Routing::idempotency_keys`].
    TrustingLayer,
    TrustingBackhaul,
}

fn close_connection() -> Outcome {
    Err("it breaks off")
}

/// The response of a gate whose server has closed the connection.
fn report_break() -> Outcome {
    let response = Response::builder().status(StatusCode::BAD_GATEWAY).header(BROKEN, "1");
    Ok(response.body(Empty::new()).unwrap())
}

/// The response of a task that cannot tell whether it has saved the change.
fn report_unsaved() -> Outcome {
    let response = Response::builder().status(StatusCode::BAD_GATEWAY).header(STORE_ERROR, "1");
    Ok(response.body(Empty::new()).unwrap())
}

/// Sends a request to an owner that fails the first time. Returns how often the owner got it.
async fn runs(mut fleet: Fleet, caller: Caller, fail: fn() -> Outcome, request: Builder) -> u32 {
    let count = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&count);
    fleet.tasks[0].serve(service_fn(move |_: Request<Incoming>| {
        let is_first = counted.fetch_add(1, Ordering::SeqCst) == 0;
        std::future::ready(if is_first { fail() } else { Ok(Response::default()) })
    }));

    let clerk = fleet.clerk.clone();
    let key = KeyFrom::path(1);
    let request = request.uri("/kv/a").body(tonic::body::Body::empty()).unwrap();
    let routing = Routing::new(clerk.clone(), key.clone());
    let is_trusting = matches!(caller, Caller::TrustingLayer | Caller::TrustingBackhaul);
    let routing = if is_trusting { routing.idempotency_keys() } else { routing };
    let send = async {
        match caller {
            Caller::Layer | Caller::TrustingLayer => {
                let client = Client::builder(TokioExecutor::new()).build_http();
                let client = RouteLayer::from(routing).layer(client);
                client.oneshot(request).await.ok().map(|response| response.status())
            }
            Caller::Channel => {
                clerk.channel(key).oneshot(request).await.ok().map(|response| response.status())
            }
            Caller::Backhaul | Caller::TrustingBackhaul => {
                let slicelet = Arc::clone(&fleet.tasks[1].slicelet);
                let no_owner = service_fn(|_| std::future::ready(close_connection()));
                let service = BackhaulLayer::routed("t2", slicelet, routing).layer(no_owner);
                Some(service.oneshot(request).await.unwrap().status())
            }
        }
    };
    let status = timeout(TEST_TIMEOUT, send).await.expect("it ends");

    let runs = count.load(Ordering::SeqCst);
    assert_eq!(status == Some(StatusCode::OK), runs == 2, "{caller:?}: {status:?}");
    runs
}

/// Its `Idempotency-Key` is no consent, because the server may not know that header.
fn request(method: &str, is_marked: bool) -> Builder {
    let request = Request::builder().method(method).header("idempotency-key", "7");
    if is_marked { request.extension(Idempotent) } else { request }
}

#[tokio::test]
async fn after_a_break_an_exclusive_job_gets_only_reads_and_marked_requests_again() {
    // The method, whether the request has `Idempotent`, and its runs in an exclusive job and in an
    // affinity job.
    let cases = [
        ("GET", false, [2, 2]),
        ("PUT", false, [1, 2]),
        ("DELETE", false, [1, 2]),
        ("POST", false, [1, 1]),
        ("PUT", true, [2, 2]),
    ];
    for caller in [Caller::Layer, Caller::Channel, Caller::Backhaul] {
        for fail in [close_connection, report_break] {
            for (method, is_marked, wanted) in cases {
                let run = |fleet| runs(fleet, caller, fail, request(method, is_marked));
                let found = [run(Fleet::exclusive(2).await).await, run(Fleet::of(2).await).await];
                assert_eq!(found, wanted, "{caller:?}: {method}, marked: {is_marked}");
            }
        }
    }
}

#[tokio::test]
async fn a_caller_can_repeat_the_requests_that_have_an_id() {
    for fail in [close_connection, report_break, report_unsaved] {
        for (caller, post, wanted) in [
            (Caller::TrustingLayer, request("POST", false), 2),
            (Caller::TrustingBackhaul, request("POST", false), 2),
            (Caller::TrustingLayer, Request::builder().method("POST"), 1),
            (Caller::Layer, request("POST", false), 1),
        ] {
            assert_eq!(runs(Fleet::exclusive(2).await, caller, fail, post).await, wanted);
        }
    }
}

#[tokio::test]
async fn a_write_to_an_exclusive_job_stays_with_its_lost_task() {
    for (is_marked, wanted) in [(false, 1), (true, 2)] {
        let fleet = Fleet::exclusive(2).await;
        // This client needs no sockets, so the clock can skip the wait for the first task.
        let client = service_fn(|request: Request<_>| {
            let session = request.extensions().get::<ToTask>().unwrap().session.0;
            async move {
                if session == 1 {
                    tokio::time::sleep(TEST_TIMEOUT).await;
                }
                Ok::<_, &str>(Response::new(session))
            }
        });
        let client = RouteLayer::new(fleet.clerk.clone(), KeyFrom::path(1)).layer(client);
        let request = request("PUT", is_marked).uri("/kv/a").body(Empty::<Bytes>::new()).unwrap();
        let mut response = client.oneshot(request);
        assert!((&mut response).now_or_never().is_none(), "the first task has the request");

        fleet.give(&[(SliceKey::MIN, 2)]).await;
        tokio::time::pause();
        assert_eq!(response.await.unwrap().into_body(), wanted);
        tokio::time::resume();
    }
}
