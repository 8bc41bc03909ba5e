//! Requests through the layers of a map.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http_body_util::BodyExt as _;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::kit::{SECOND, assert_drain_loses, get, pair, service, set, until};
use crate::http::headers::ROUTED;
use crate::http::key::KeyFrom;
use crate::http::rejection::Rejection;
use crate::keyed::{Entry, Error, Keyed};
use crate::slicelet::Slicelet;

/// Counts each request for `/KEY/ACTION`, and then does the action. `wait` waits for `go`.
fn counter(map: &Keyed<u64>, go: &Arc<Notify>) -> Router {
    let map = map.clone();
    let go = Arc::clone(go);
    let handler = move |Path((key, action)): Path<(String, String)>, entry: Entry<u64>| async move {
        entry.update(|count| *count += 1).await?;
        let endless = |kind: &'static str| {
            let body = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
            Ok::<_, Error>(([("content-type", kind)], body).into_response())
        };
        match action.as_str() {
            "wait" => go.notified().await,
            "other" => drop(map.entry("bob").await?),
            "events" => return endless("text/event-stream"),
            "call" => return endless("application/grpc"),
            "download" => return endless("text/plain"),
            _ => {}
        }
        Ok(get(&map, &key).await?.to_string().into_response())
    };
    Router::new().route("/{key}/{action}", any(handler))
}

fn owning(map: &Keyed<u64>) -> (Router, Arc<Notify>) {
    let go = Arc::default();
    (counter(map, &go).layer(map.ownership(KeyFrom::path(0))), go)
}

async fn ask(app: &Router, path: &str) -> Response {
    app.clone().oneshot(Request::get(path).body(Body::empty()).unwrap()).await.unwrap()
}

async fn text(response: Response) -> Bytes {
    response.into_body().collect().await.unwrap().to_bytes()
}

#[tokio::test]
async fn only_a_request_that_had_no_effect_is_refused() {
    let (service, old, _) = pair::<u64, u64>().await;
    let [ann, bob] = [b"ann", b"bob"].map(|key| SliceKey::of(key));
    let (low, high) = Slice::FULL.split_at(ann.max(bob)).unwrap();
    let owners = [low, high].map(|half| (half, if half.contains(ann) { "old" } else { "new" }));
    service.set_and_freeze(owners).await.unwrap();

    let (app, go) = owning(&old);
    let bare = counter(&old, &go);
    let typed = bare.clone().layer(old.ownership(KeyFrom::typed()));
    for (app, path, status, words) in [
        (&app, "/ann/add", 200, "1"),
        (&app, "/bob/add", 421, "does not own"),
        (&app, "/ann/other", 502, "may have had an effect"),
        (&app, "/%ff/add", 400, "UTF-8"),
        (&app, "/", 400, "key"),
        (&bare, "/ann/add", 500, "put the layer"),
        (&typed, "/ann/add", 500, "typed"),
    ] {
        let response = ask(app, path).await;
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(Rejection::read(&response).is_some(), status == 421, "{path}");
        assert!(String::from_utf8_lossy(&text(response).await).contains(words), "{path}");
    }
}

#[tokio::test]
async fn a_handler_of_tonic_gets_the_entry_and_returns_its_errors() {
    let service = service().await;
    let map = service.add_keyed_with::<u64>("old", |it| it.max_keys(0)).await.unwrap();
    let app = Router::new().fallback(|request: Request| async {
        let entry = Entry::<u64>::of(&tonic::Request::from_http(request)).unwrap();
        Status::from(entry.update(|_| ()).await.unwrap_err()).into_http::<Body>()
    });
    let response = ask(&app.layer(map.ownership(KeyFrom::path(0))), "/ann").await;
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn an_admitted_request_gets_its_entry_while_later_ones_wait() {
    let (service, old, new) = pair::<u64, u64>().await;
    let (app, go) = owning(&old);
    let mut admitted = ask(&app, "/ann/wait").boxed();
    assert!(admitted.as_mut().now_or_never().is_none());
    old.task().begin_drain();
    until(&service, || !old.slicelet().owns(b"ann")).await;
    let mut later = ask(&app, "/ann/add").boxed();
    assert!(later.as_mut().now_or_never().is_none());

    go.notify_one();
    assert_eq!(text(admitted.await).await, "1");
    until(&service, || new.slicelet().owns(b"ann")).await;
    assert_eq!(later.await.status(), 421);
    assert_eq!(get(&new, "ann").await, Ok(1));
}

#[tokio::test]
async fn overdue_work_is_cut_even_if_nobody_polls_it_and_its_values_move() {
    let (service, old, new) = pair::<u64, u64>().await;
    let (app, _go) = owning(&old);
    let mut hanging = ask(&app, "/a/wait").boxed();
    assert!(hanging.as_mut().now_or_never().is_none());
    let download = ask(&app, "/b/download").await;
    let call = ask(&app, "/c/call").await;
    set(&old, "d", 1).await.unwrap();
    let forgotten = old.entry("d").await.unwrap();
    assert_drain_loses(&service, &old, (0, 4), "grace period").await;

    assert_eq!(hanging.await.status(), 502);
    assert!(download.into_body().collect().await.is_err());
    assert_eq!(call.into_body().collect().await.unwrap().trailers().unwrap()["grpc-status"], "14");
    assert_eq!(forgotten.update(|count| *count += 1).await, Err(Error::KeyLeft));
    for key in ["a", "b", "c", "d"] {
        assert_eq!(get(&new, key).await, Ok(1));
    }
}

#[tokio::test]
async fn a_response_after_the_end_of_the_lease_is_a_bad_gateway() {
    let (service, old, new) = pair::<u64, u64>().await;
    let go = Arc::new(Notify::new());
    let late = Arc::clone(&go);
    let app = Router::new().fallback(|| async move { late.notified().await });
    let app = app.layer(old.ownership(KeyFrom::path(0)));
    let mut response = ask(&app, "/ann").boxed();
    assert!(response.as_mut().now_or_never().is_none());
    service.pause("old").unwrap();
    until(&service, || new.slicelet().owns(b"ann")).await;
    go.notify_one();
    assert_eq!(response.await.status(), 502);
    assert_eq!(old.task().losses(), (0, 1));
}

#[tokio::test]
async fn a_move_ends_server_sent_events_without_a_loss() {
    let (service, old, _) = pair::<u64, u64>().await;
    let mut events = text(ask(&owning(&old).0, "/ann/events").await).boxed();
    old.task().begin_drain();
    until(&service, || events.as_mut().now_or_never().is_some()).await;
    service.drain("old").await.unwrap();
    assert_eq!(old.drain().await, Ok(()));
}

#[tokio::test]
async fn a_drain_finishes_forwarded_requests_and_cuts_endless_ones() {
    let service = service().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let task = Slicelet::builder("kv", "new", &listener.local_addr().unwrap().to_string());
    let new = service.add_keyed_with::<u64>("new", |_| Keyed::builder(task)).await.unwrap();
    service.set_and_freeze([(Slice::FULL, "new")]).await.unwrap();
    let (owner, go) = owning(&new);
    let server = tokio::spawn(axum::serve(listener, owner).into_future());

    let old = service.add_keyed::<u64>("old").await.unwrap();
    let app = counter(&old, &go).layer(old.backhaul(KeyFrom::path(0)));
    let events = ask(&app, "/a/events").await;
    let download = ask(&app, "/b/download").await;
    let slow = tokio::spawn(async move { text(ask(&app, "/c/wait").await).await });
    while new.len() < 3 {
        tokio::task::yield_now().await;
    }

    let mut left = old.drained_on(async {}).boxed();
    until(&service, || left.as_mut().now_or_never().is_some()).await;
    assert_eq!(text(events).await, "");
    service.advance(5 * SECOND).await;
    go.notify_one();
    assert_eq!(slow.await.unwrap(), "1");
    assert_drain_loses(&service, &old, (0, 1), "grace period").await;
    assert!(download.into_body().collect().await.is_err());
    server.abort();
}

#[tokio::test]
async fn a_task_without_a_lease_forwards_no_request_of_the_proxy() {
    let service = service().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let task = Slicelet::builder("kv", "new", &listener.local_addr().unwrap().to_string());
    let new = service.add_keyed_with::<u64>("new", |_| Keyed::builder(task)).await.unwrap();
    service.set_and_freeze([(Slice::FULL, "new")]).await.unwrap();
    let (owner, go) = owning(&new);
    let server = tokio::spawn(axum::serve(listener, owner).into_future());

    let old = service.add_keyed::<u64>("old").await.unwrap();
    let app = counter(&old, &go).layer(old.backhaul(KeyFrom::path(0)));
    let by_proxy = async || {
        let request = Request::get("/ann/add").header(ROUTED, "1");
        app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    };
    until(&service, || old.slicelet().lease().is_some()).await;
    assert_eq!(text(by_proxy().await).await, "1");

    service.pause("old").unwrap();
    until(&service, || old.slicelet().lease().is_none()).await;
    assert!(Rejection::read(&by_proxy().await).is_some());
    assert_eq!(text(ask(&app, "/ann/add").await).await, "2", "other callers cannot retry");
    server.abort();
}
