//! Requests that take effect once.
#![expect(clippy::result_large_err, reason = "the error of axum's handlers is a whole response")]

use std::collections::HashMap;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::routing::post;
use futures_util::TryStreamExt as _;
use http::Request;
use tower::ServiceExt as _;

use super::kit::{SECOND, get, service};
use crate::http::key::KeyFrom;
use crate::keyed::{Builder, Entry, Error, Keyed};
use crate::testing::TestService;

const REMEMBER_FOR: Duration = Duration::from_secs(300);

fn remembering(builder: Builder<u64>) -> Builder<u64> {
    builder.remember_requests(REMEMBER_FOR)
}

/// Adds the body to the value. `0` deletes it, and anything but a number is refused.
async fn add(entry: Entry<u64>, body: String) -> axum::response::Result<String> {
    let change = |value: &mut Option<u64>| -> axum::response::Result<String> {
        let amount: u64 = body.parse().map_err(|_| http::StatusCode::CONFLICT)?;
        *value = (amount > 0).then(|| value.unwrap_or(0) + amount);
        Ok(format!("{value:?}"))
    };
    entry.once(&body, change).await
}

/// Returns the response's body, or its status after an error.
async fn send(map: &Keyed<u64>, path: &str, headers: &[(&str, &str)], body: &str) -> String {
    let app = Router::new().route("/{key}", post(add)).layer(map.ownership(KeyFrom::path(0)));
    let request =
        headers.iter().fold(Request::post(path), |it, (name, value)| it.header(*name, *value));
    let response = app.oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap();
    if !response.status().is_success() {
        return response.status().as_str().to_owned();
    }
    String::from_utf8(to_bytes(response.into_body(), 99).await.unwrap().into()).unwrap()
}

const fn id(text: &str) -> (&str, &str) {
    ("idempotency-key", text)
}

#[tokio::test]
async fn only_the_same_request_of_the_same_caller_gets_the_first_result() {
    let service = service().await;
    let map = service.add_keyed_with("old", remembering).await.unwrap();
    let (ann, bob) = (("mandoline-subject", "ann"), ("mandoline-subject", "bob"));
    let (long, huge) = ("x".repeat(255), "x".repeat(1 << 20));
    for (path, headers, body, expected) in [
        ("/a", &[id("1")][..], "5", "Some(5)"),
        ("/a", &[], "1", "Some(6)"),
        ("/a", &[], "1", "Some(7)"),
        ("/a", &[id("1")], "5", "Some(5)"),
        ("/a", &[id("1")], "6", "422"),
        ("/a?x", &[id("1")], "5", "422"),
        ("/a", &[id("1"), ("cookie", "a=1")], "5", "422"),
        ("/a", &[id("1"), ("authorization", "Bearer x")], "5", "422"),
        ("/b", &[id("1"), ann, ("authorization", "Bearer old")], "2", "Some(2)"),
        ("/b", &[id("1"), ann, ("authorization", "Bearer new")], "2", "Some(2)"),
        ("/b", &[id("1"), bob], "2", "422"),
        ("/c", &[id("1"), ("cookie", "a=1"), ("cookie", "b=2")], "3", "Some(3)"),
        ("/c", &[id("1"), ("cookie", "a=1; b=2")], "3", "Some(3)"),
        // A refusal does not use its id up.
        ("/d", &[id("1")], "no", "409"),
        ("/d", &[id("1")], "4", "Some(4)"),
        ("/d", &[id(&long)], "4", "Some(8)"),
        ("/d", &[id(&huge)], "4", "400"),
        ("/d", &[id("")], "4", "400"),
        ("/d", &[id("a b")], "4", "400"),
        ("/d", &[id("2"), id("3")], "4", "400"),
    ] {
        assert_eq!(send(&map, path, headers, body).await, expected, "{path} {body}");
    }
    assert_eq!([get(&map, "a").await, get(&map, "d").await], [Ok(7), Ok(8)]);
}

#[tokio::test]
async fn ids_outlast_a_deletion_and_their_task_and_then_go_away() {
    for has_store in [false, true] {
        let builder = TestService::builder("kv").exclusive();
        let service = if has_store { builder.store() } else { builder }.start().await.unwrap();
        let old = service.add_keyed_with("old", remembering).await.unwrap();
        for path in ["/a", "/b"] {
            assert_eq!(send(&old, path, &[id("1")], "5").await, "Some(5)");
        }
        assert_eq!(old.entry("a").await.unwrap().remove().await, Ok(Some(5)));
        assert_eq!(send(&old, "/b", &[id("2")], "0").await, "None");

        if has_store {
            service.kill("old").await.unwrap();
        } else {
            // The version in between remembers no requests.
            service.add_keyed::<u64>("between").await.unwrap();
            service.drain("old").await.unwrap();
        }
        let new = service.add_keyed_with("new", remembering).await.unwrap();
        if !has_store {
            service.drain("between").await.unwrap();
        }
        for key in ["a", "b"] {
            assert_eq!(send(&new, &format!("/{key}"), &[id("1")], "5").await, "Some(5)");
            assert_eq!(new.entry(key).await.unwrap().get().await, Ok(None));
        }

        assert_eq!(new.len(), 2);
        service.advance(REMEMBER_FOR + SECOND).await;
        assert_eq!(new.len(), 0);
    }
}

#[tokio::test]
async fn a_full_key_refuses_new_ids_until_old_ones_are_forgotten() {
    let service = service().await;
    let answer = async |entry: Entry<u64>, map: HashMap<u8, u8>| {
        let count = |count: &mut Option<u64>| {
            *count.get_or_insert(0) += 1;
            Ok("x".repeat(600_000))
        };
        entry.once(&map, count).await
    };
    let map = service.add_keyed_with("old", |it| remembering(it).on_call(answer)).await.unwrap();
    let call = async |id| {
        // Each map has another order.
        let message: HashMap<u8, u8> = (0..50).zip(0..).collect();
        map.call_once::<_, String>("a", id, &message).await.map(drop)
    };
    assert_eq!([call("1").await, call("2").await, call("1").await], [Ok(()), Ok(()), Ok(())]);
    let full = Error::CallFailed(Error::TooManyRequestIds.to_string());
    assert_eq!(call("3").await, Err(full));
    assert_eq!(get(&map, "a").await, Ok(2));

    service.advance(REMEMBER_FOR).await;
    assert_eq!(call("3").await, Ok(()));
}

#[tokio::test]
async fn a_kind_that_remembers_nothing_refuses_to_promise_it() {
    let service = service().await;
    let map = service.add_keyed::<u64>("old").await.unwrap();
    assert_eq!(send(&map, "/a", &[id("1")], "5").await, "500");
    let called = map.call_once::<_, ()>("a", "1", &()).await;
    assert!(matches!(called, Err(Error::Misconfigured(why)) if why.contains("remember_requests")));
    assert!(map.is_empty());
}

#[tokio::test]
async fn a_change_that_no_id_would_protect_is_refused() {
    let service = service().await;
    let add = async |entry: &Entry<u64>| {
        entry.once(&(), |it| Ok::<_, Error>(*it.insert(it.unwrap_or(0) + 1))).await
    };
    let twice =
        move |entry: Entry<u64>, (): ()| async move { add(&entry).await.and(add(&entry).await) };
    let map = service.add_keyed_with("old", |it| remembering(it).on_call(twice)).await.unwrap();
    for (result, cause) in [
        (map.call_once("a", "1", &()).await, "twice"),
        (map.call_once("a", "", &()).await, "not empty"),
        (add(&map.entry("a").await.unwrap()).await, "use call_once"),
    ] {
        assert!(result.unwrap_err().to_string().contains(cause), "{cause}");
    }
    assert_eq!(get(&map, "a").await, Ok(1));
}

#[tokio::test]
async fn a_key_that_returns_after_its_deletion_has_no_alarm() {
    let service = TestService::builder("kv").store().start().await.unwrap();
    let map = service.add_keyed_with("old", remembering).await.unwrap();
    for (request_id, body, has_alarm) in [("1", "0", true), ("2", "5", false)] {
        send(&map, "/a", &[id(request_id)], body).await;
        let listed: Vec<_> = map.keys("").try_collect().await.unwrap();
        assert_eq!(listed[0].alarm.is_some(), has_alarm);
    }
}
