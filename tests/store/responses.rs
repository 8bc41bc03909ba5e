//! Responses through the layer of a `Keyed<T>` with a store, which must show no unsaved change.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use http::HeaderMap;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Entry, Error, Keyed};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tower::ServiceExt as _;

use crate::kit::{Scene, set, until};

type Frames = UnboundedSender<Frame<Bytes>>;

#[tokio::test]
async fn frames_trailers_and_the_end_wait_for_the_save() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    let entry = old.entry("ann").await.unwrap();
    let trailers = Frame::trailers(HeaderMap::new());
    for last in [Some(data("bid")), Some(trailers), None] {
        let (frames, mut body) = watch(old, "text/plain").await;
        frames.send(data("saved")).unwrap();
        assert!(body.frame().now_or_never().is_some(), "a saved key delays nothing");

        let slow_save = link.state.save_lock.write().await;
        let expected = format!("{last:?}");
        let announce = move |bid: &mut u64| {
            *bid += 1;
            last.into_iter().for_each(|frame| frames.send(frame).unwrap());
        };
        assert_eq!(entry.update(announce).now_or_never(), None);
        assert!(body.frame().now_or_never().is_none() && !body.is_end_stream(), "{expected}");

        drop(slow_save);
        assert_eq!(format!("{:?}", body.frame().await.map(Result::unwrap)), expected);
        assert!(body.frame().await.is_none());
    }
}

#[tokio::test]
async fn frames_share_a_save_and_do_not_wait_for_later_changes() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    let entry = old.entry("ann").await.unwrap();
    let (frames, mut body) = watch(old, "text/event-stream").await;
    let bid = |text| {
        let announce = |bid: &mut u64| {
            *bid += 1;
            frames.send(data(text)).unwrap();
        };
        assert_eq!(entry.update(announce).now_or_never(), None);
    };

    let slow_save = link.state.save_lock.write().await;
    bid("1");
    bid("2");
    assert!(body.frame().now_or_never().is_none());
    drop(slow_save);
    entry.read(|_| ()).await.unwrap();

    let _slow_save = link.state.save_lock.write().await;
    bid("3");
    let mut next = || Some(body.frame().now_or_never()?.unwrap().unwrap().into_data().unwrap());
    assert_eq!([next(), next(), next()], [Some("1".into()), Some("2".into()), None]);
}

#[tokio::test]
async fn a_stream_ends_without_the_frames_of_a_change_that_is_undone() {
    for (content_type, end) in [
        ("text/event-stream", "None"),
        ("application/grpc", r#""grpc-status": "14""#),
        ("text/plain", "Some(Err("),
    ] {
        let Scene { old, .. } = &Scene::<u64>::start().await;
        let (frames, mut body) = watch(old, content_type).await;
        let announce = |_: &mut u64| {
            frames.send(data("undone")).unwrap();
            panic!("on purpose");
        };
        let entry = old.entry("ann").await.unwrap();
        assert_eq!(entry.update::<()>(announce).await, Err(Error::Panicked));

        let last = format!("{:?}", body.frame().await);
        assert!(last.contains(end) && !last.contains("undone"), "{last}");
        assert!(body.frame().await.is_none());
    }
}

#[tokio::test]
async fn a_whole_response_waits_for_the_save_and_keeps_its_length() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    set(old, "ann", 1).await.unwrap();
    let impatient = Router::new().fallback(async |entry: Entry<u64>| {
        assert_eq!(entry.update(|bid| *bid = 2).now_or_never(), None);
        "bid 2"
    });

    let slow_save = link.state.save_lock.write().await;
    let mut response = pin!(ask(old, impatient));
    assert!(response.as_mut().now_or_never().is_none());
    until("the save", async || link.counts().1 == 2).await;
    assert!(response.as_mut().now_or_never().is_none());

    drop(slow_save);
    let body = response.await.into_body();
    assert_eq!(body.size_hint().exact(), Some(5));
    assert_eq!(body.collect().await.unwrap().to_bytes(), "bid 2");
}

#[tokio::test]
async fn only_an_error_is_sent_after_a_change_that_is_undone() {
    for (returns_error, status) in [(true, 500), (false, 502)] {
        let Scene { old, .. } = &Scene::<u64>::start().await;
        let app = Router::new().fallback(move |entry: Entry<u64>| async move {
            let result = entry.update::<()>(|_| panic!("on purpose")).await;
            if returns_error { result } else { Ok(()) }
        });
        assert_eq!(ask(old, app).await.status(), status);
    }
}

/// Opens a response for the key `ann`, whose handler passes on the frames of a channel.
async fn watch(map: &Keyed<u64>, content_type: &'static str) -> (Frames, Body) {
    let (frames, receiver) = unbounded_channel();
    let stream = UnboundedReceiverStream::new(receiver).map(Ok::<_, Infallible>);
    let body = Arc::new(Mutex::new(Some(Body::new(StreamBody::new(stream)))));
    let handler = move || {
        let body = body.lock().unwrap().take().unwrap();
        async move { ([("content-type", content_type)], body) }
    };
    (frames, ask(map, Router::new().fallback(handler)).await.into_body())
}

async fn ask(map: &Keyed<u64>, app: Router) -> Response {
    let request = Request::get("/ann").body(Body::empty()).unwrap();
    app.layer(map.ownership(KeyFrom::path(0))).oneshot(request).await.unwrap()
}

fn data(text: &'static str) -> Frame<Bytes> {
    Frame::data(text.into())
}
