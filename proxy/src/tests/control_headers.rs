//! Control headers: what a task's response asks of the proxy.

use std::time::Duration;

use super::clock::Clock;
use super::harness::{Backend, Fixture, Owners, text, until};
use crate::response_cache::{CacheLimits, ResponseCache};

/// Starts a proxy in front of a task that answers each request with the header `mandoline-hold`.
async fn start(value: &'static str, is_trusted: bool) -> (Fixture, Clock, Backend) {
    let task = Backend::serve(move |_| async move {
        let mut response = text("done");
        response.headers_mut().insert("mandoline-hold", value.parse().unwrap());
        response
    })
    .await;
    let owners = Owners::all(task.address).await;
    let (fixture, clock) = Clock::fixture(owners, |config| {
        config.routes[0].options.control_headers = is_trusted;
    })
    .await;
    (fixture, clock, task)
}

async fn ask(fixture: &Fixture, path: &str) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n\r\n");
    let response = fixture.talk(&request).await;
    assert!(response.ends_with("done") && !response.contains("mandoline-hold"), "{response}");
}

#[tokio::test]
async fn a_task_holds_the_requests_for_a_key() {
    let (fixture, clock, _task) = start("2.5", true).await;
    ask(&fixture, "/k/a").await;
    ask(&fixture, "/k/b").await;
    assert_eq!(fixture.stats().holds, 0, "another key does not wait");
    let waiting = async {
        until("the request to be held", || fixture.stats().held == 1).await;
        clock.advance(Duration::from_secs(2)).await;
        assert_eq!(fixture.stats().held, 1);
        clock.advance(Duration::from_secs(3)).await;
    };
    tokio::join!(ask(&fixture, "/k/a/next"), waiting);
    let stats = fixture.stats();
    assert_eq!((stats.holds, stats.control_headers_ignored), (1, 0));
}

#[tokio::test]
async fn a_change_elsewhere_makes_stored_responses_invalid() {
    for is_trusted in [true, false] {
        let task = Backend::serve(|request| async move {
            let is_change = request.method() == "POST";
            let mut response = text(if is_change { "changed" } else { "stored" });
            let headers = response.headers_mut();
            headers.insert("cache-control", "max-age=60".parse().unwrap());
            let name = if is_change { "cache-group-invalidation" } else { "cache-groups" };
            headers.insert(name, "\"shop\"".parse().unwrap());
            response
        })
        .await;
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            let mut admin = config.routes[0].clone();
            admin.matches.path = Some("/admin/*".parse().unwrap());
            admin.name = "admin".into();
            admin.options.control_headers = is_trusted;
            config.routes[0].options.cache = true;
            config.routes.push(admin);
            config.services.cache = Some(ResponseCache::new(CacheLimits::default()));
        });
        let ask = async |line: &str| {
            let close = "host: a.org\r\nconnection: close\r\ncontent-length: 0";
            fixture.talk(&format!("{line} HTTP/1.1\r\n{close}\r\n\r\n")).await
        };
        ask("GET /k/a").await;
        assert!(ask("GET /k/a").await.contains("age: "), "it is stored");
        assert!(ask("POST /admin/x").await.ends_with("changed"));
        assert_eq!(ask("GET /k/a").await.contains("age: "), !is_trusted);
        assert_eq!(fixture.stats().control_headers_ignored, u64::from(!is_trusted));
    }
}

#[tokio::test]
async fn control_headers_without_trust_or_sense_do_nothing() {
    for (value, is_trusted) in [("60", false), ("a minute", true), ("-1", true)] {
        let (fixture, _clock, _task) = start(value, is_trusted).await;
        for expected in 1..=2 {
            ask(&fixture, "/k/a").await;
            let stats = fixture.stats();
            assert_eq!((stats.holds, stats.control_headers_ignored), (0, expected), "{value}");
        }
    }
}
