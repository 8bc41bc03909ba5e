//! The cache of responses: hits, misses, and responses that are private to one client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::FutureExt as _;
use http::{HeaderMap, Response};
use mandoline::Generation;
use mandoline::documents::{Document, Documents};
use mandoline_core::proxies::purges::PURGES_DOCUMENT;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use super::harness::{
    Backend, Body, Fixture, Owners, Setup, SetupChange, key_at, talk, text, within,
};
use crate::config::headers::HeaderKey;
use crate::config::script::ScriptConfig;
use crate::response_cache::{CacheLimits, ResponseCache};

/// A task that counts its requests. It answers with the headers that the path names, and with the
/// count.
struct Scene {
    fixture: Fixture,
    request_count: Arc<AtomicUsize>,
    fails: Arc<AtomicBool>,
    /// If the task waits for permits, lets the task answer a POST.
    changes: Arc<Notify>,
    cache: ResponseCache,
    _task: Backend,
}

impl Scene {
    async fn start(headers: &'static str, permits: Option<Arc<Semaphore>>) -> Self {
        Self::with(headers, permits, |_| ()).await
    }

    async fn with(
        headers: &'static str,
        permits: Option<Arc<Semaphore>>,
        change: impl FnOnce(&mut Setup),
    ) -> Self {
        Self::with_boxed(headers, permits, Box::new(change)).await
    }

    async fn with_boxed(
        headers: &'static str,
        permits: Option<Arc<Semaphore>>,
        change: SetupChange<'_>,
    ) -> Self {
        let request_count = Arc::new(AtomicUsize::new(0));
        let fails = Arc::new(AtomicBool::new(false));
        let count = Arc::clone(&request_count);
        let failing = Arc::clone(&fails);
        let changes = Arc::new(Notify::new());
        let post_allowed = Arc::clone(&changes);
        let task = Backend::serve(move |request| {
            let number = count.fetch_add(1, Relaxed) + 1;
            let permits = permits.clone();
            let is_failing = failing.load(Relaxed);
            let post_allowed = Arc::clone(&post_allowed);
            async move {
                match permits {
                    Some(_) if request.method() == http::Method::POST => {
                        post_allowed.notified().await;
                    }
                    Some(permits) => permits.acquire().await.unwrap().forget(),
                    None => {}
                }
                respond(headers, number, request.headers(), is_failing)
            }
        })
        .await;
        let cache = ResponseCache::new(CacheLimits { bytes: 1 << 20, response_bytes: 1 << 10 });
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            config.routes[0].options.cache = true;
            config.services.cache = Some(cache.clone());
            change(config);
        });
        Self { fixture, request_count, fails, changes, cache, _task: task }
    }

    /// Sends a request, and returns the status with the last word of the body.
    async fn ask(&self, request: &str) -> String {
        let (line, headers) = request.split_once('|').unwrap_or((request, ""));
        let headers: String = headers
            .split('|')
            .filter(|line| !line.is_empty())
            .map(|line| format!("{line}\r\n"))
            .collect();
        let mut connection = self.fixture.connect().await;
        connection
            .send(&format!("{line} HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n"))
            .await;
        let response = within("an answer", connection.rest()).await;
        let status = response.split(' ').nth(1).unwrap_or_default();
        format!("{status} {}", response.rsplit("\r\n\r\n").next().unwrap_or_default())
    }

    /// Gives the cache a version of the document with purges.
    async fn purge(&self, version: u64, text: &str) {
        let revision = Generation { incarnation: 1, number: version };
        let document = Document { version, revision, text: text.into() };
        let by_name = [(PURGES_DOCUMENT.parse().unwrap(), document)].into();
        self.cache.follow_purges(&Documents { version: revision, by_name }).await;
    }

    fn request_count(&self) -> usize {
        self.request_count.load(Relaxed)
    }
}

fn respond(lines: &str, number: usize, request: &HeaderMap, fails: bool) -> Response<Body> {
    let tag = "\"v\"";
    let mut response = text(number.to_string());
    if fails {
        *response.status_mut() = http::StatusCode::BAD_GATEWAY;
        return response;
    }
    if request.get("if-none-match").is_some_and(|known| known == tag) {
        response = text("");
        *response.status_mut() = http::StatusCode::NOT_MODIFIED;
    }
    for line in lines.split('|') {
        let (name, value) = line.split_once(": ").unwrap();
        response
            .headers_mut()
            .append(http::HeaderName::try_from(name).unwrap(), value.parse().unwrap());
    }
    response
}

#[tokio::test]
async fn a_fresh_response_is_fetched_once() {
    let scene = Scene::start("cache-control: max-age=60|etag: \"v\"|vary: accept", None).await;
    for (request, expected) in [
        ("GET /k/a", "200 1"),
        ("GET /k/a", "200 1"),
        ("HEAD /k/a", "200 "),
        ("GET /k/a|if-none-match: \"v\"", "304 "),
        ("GET /k/a|range: bytes=0-0", "206 1"),
        ("GET /k/a|range: bytes=5-", "416 "),
        ("GET /k/a?b", "200 2"),
        ("GET /k/a|accept: text/html", "200 3"),
        ("GET /k/a", "200 1"),
        ("GET /k/a|authorization: Bearer x", "200 1"),
        ("GET /k/b|authorization: Bearer x", "200 4"),
        ("GET /k/b", "200 5"),
        ("POST /k/a|content-length: 0", "200 6"),
        ("GET /k/a", "200 7"),
    ] {
        assert_eq!(scene.ask(request).await, expected, "{request}");
    }
}

#[tokio::test]
async fn a_response_belongs_to_its_key_unless_it_is_public() {
    let by_header: fn(&mut Setup) = |config| key_at(config, "header:x-user");
    let by_script: fn(&mut Setup) = |config| {
        let source = "function key(request) return request:find('header:x-user') end";
        config.routes[0].script =
            Some(ScriptConfig { name: "key.lua".into(), text: source.into() });
    };
    for change in [by_header, by_script] {
        for (headers, expected) in [
            ("cache-control: max-age=60", ["200 1", "200 2", "200 1", "200 2"]),
            ("cache-control: max-age=60, public", ["200 1"; 4]),
        ] {
            let scene = Scene::with(headers, None, change).await;
            for (user, expected) in ["ann", "bob", "ann", "bob"].into_iter().zip(expected) {
                let response = scene.ask(&format!("GET /cart|x-user: {user}")).await;
                assert_eq!(response, expected, "{user}, with {headers}");
            }
        }
    }
}

#[tokio::test]
async fn a_response_for_a_drawn_key_or_an_unnamed_cookie_is_not_stored() {
    for request in ["GET /cart", "GET /cart|x-user: ann|cookie: id=1"] {
        let scene = Scene::with("cache-control: max-age=60", None, |config| {
            config.routes[0].options.new_key = true;
            key_at(config, "header:x-user");
        });
        let scene = scene.await;
        assert_eq!([scene.ask(request).await, scene.ask(request).await], ["200 1", "200 2"]);
    }
}

#[tokio::test]
async fn one_request_of_many_reaches_the_task() {
    let permits = Arc::new(Semaphore::new(0));
    let scene =
        Arc::new(Scene::start("cache-control: max-age=60", Some(Arc::clone(&permits))).await);
    let mut clients = JoinSet::new();
    for _ in 0..100 {
        let scene = Arc::clone(&scene);
        clients.spawn(async move { scene.ask("GET /k/a").await });
    }
    permits.add_permits(100);
    while let Some(response) = clients.join_next().await {
        assert_eq!(response.unwrap(), "200 1");
    }
    assert_eq!(scene.request_count(), 1);
}

#[tokio::test]
async fn a_response_for_one_client_makes_nobody_wait() {
    for headers in [
        "cache-control: private",
        "cache-control: max-age=60|set-cookie: a=b",
        "cache-control: max-age=60|vary: x-forwarded-for",
        "x-a: b",
    ] {
        let scene = Scene::start(headers, None).await;
        for number in 1..4 {
            assert_eq!(scene.ask("GET /k/a").await, format!("200 {number}"), "{headers}");
        }
    }
}

#[tokio::test]
async fn a_task_confirms_or_renews_a_stale_response() {
    let scene = Scene::start("cache-control: max-age=0|etag: \"v\"", None).await;
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    assert_eq!(scene.ask("GET /k/a").await, "200 1", "the task has confirmed it");
    assert_eq!(scene.ask("GET /k/a|if-none-match: \"v\"").await, "304 ");
    assert_eq!(scene.request_count(), 3);

    // The client has the stale response at once, and the proxy renews it by itself.
    let scene = Scene::start("cache-control: max-age=0, stale-while-revalidate=60", None).await;
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    within("a renewed response", async {
        while scene.ask("GET /k/a").await == "200 1" {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_stale_response_stands_in_for_a_failed_task() {
    let scene = Scene::start("cache-control: max-age=0, stale-if-error=60", None).await;
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    assert_eq!(scene.ask("GET /k/a").await, "200 2");
    scene.fails.store(true, Relaxed);
    assert_eq!(scene.ask("GET /k/a").await, "200 2");
    assert_eq!(scene.ask("GET /k/b").await, "502 4");
}

#[tokio::test]
async fn headers_beside_the_key_do_not_reach_the_task() {
    let task = Backend::serve(|request| async move {
        let headers = request.headers();
        let shown = ["x-original-url", "x-http-method-override", "x-forwarded-scheme", "x-user"]
            .map(|name| headers.contains_key(name).to_string());
        let mut response = text(shown.join(" "));
        response.headers_mut().insert("cache-control", "max-age=60".parse().unwrap());
        response
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.cache = true;
        config.services.cache = Some(ResponseCache::new(CacheLimits::default()));
    });
    let mut connection = fixture.connect().await;
    let headers = "X-Original-URL: /admin\r\nx-http-method-override: PUT\r\nx-forwarded-scheme: http\r\nx-user: a\r\n";
    connection
        .send(&format!("GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n"))
        .await;
    let response = within("an answer", connection.rest()).await;
    assert!(response.ends_with("false false false true"), "{response}");
}

#[tokio::test]
async fn routes_have_responses_of_their_own() {
    let count = Arc::new(AtomicUsize::new(0));
    let task = Backend::serve(move |_| {
        let number = count.fetch_add(1, Relaxed) + 1;
        async move { respond("cache-control: max-age=60", number, &HeaderMap::new(), false) }
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.cache = true;
        config.services.cache = Some(ResponseCache::new(CacheLimits::default()));
        let mut canary = config.routes[0].clone();
        let name = HeaderKey(http::HeaderName::from_static("x-canary"));
        canary.matches.headers.insert(name, "1".parse().unwrap());
        canary.name = "canary".into();
        config.routes.push(canary);
    });
    for (header, expected) in
        [("a: b", "1"), ("x-canary: 1", "2"), ("a: b", "1"), ("x-canary: 1", "2")]
    {
        let request =
            format!("GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{header}\r\n\r\n");
        let response = talk(fixture.proxy.local_addr(), request.as_bytes()).await;
        assert!(response.ends_with(&format!("\r\n\r\n{expected}")), "{header}: {response}");
    }
}

#[tokio::test]
async fn a_stored_response_is_compressed_once_for_all() {
    let long_text: String = (0..20_000).map(|n| format!("line {n}\n")).collect();
    let length = long_text.len();
    let task = Backend::serve(move |_| {
        let mut response = text(long_text.clone());
        response.headers_mut().insert("cache-control", "max-age=60".parse().unwrap());
        response.headers_mut().insert("content-type", "text/plain".parse().unwrap());
        async move { response }
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.cache = true;
        config.routes[0].options.compress = vec!["gzip".parse().unwrap()];
        config.services.cache = Some(ResponseCache::new(CacheLimits::default()));
    });
    let request =
        b"GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\naccept-encoding: gzip\r\n\r\n";
    within("a compressed response from memory", async {
        loop {
            let response = talk(fixture.proxy.local_addr(), request).await;
            assert!(response.contains("vary: accept-encoding\r\n"), "{response}");
            if response.contains("age: ") && response.contains("content-encoding: gzip") {
                assert!(response.len() < length / 2);
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_response_from_before_a_change_is_not_stored() {
    let permits = Arc::new(Semaphore::new(0));
    let scene =
        Arc::new(Scene::start("cache-control: max-age=60", Some(Arc::clone(&permits))).await);
    let ask = |request: &'static str| {
        let scene = Arc::clone(&scene);
        tokio::spawn(async move { scene.ask(request).await })
    };
    let reach_the_task = async |count| {
        within("a request at the task", async {
            while scene.request_count() < count {
                tokio::task::yield_now().await;
            }
        })
        .await;
    };
    let before = ask("GET /k/a");
    reach_the_task(1).await;
    let change = ask("POST /k/a|content-length: 0");
    reach_the_task(2).await;
    // The task first answers the change, and then with what it read before.
    scene.changes.notify_one();
    assert_eq!(change.await.unwrap(), "200 2");
    permits.add_permits(100);
    assert_eq!(before.await.unwrap(), "200 1");
    assert_eq!(scene.ask("GET /k/a").await, "200 3");
}

#[tokio::test]
async fn purged_responses_are_fetched_again() {
    let headers =
        "cache-control: max-age=60|cache-groups: \"shop\"|cache-group-invalidation: \"shop\"";
    let scene = Scene::start(headers, None).await;
    let responses = async |expected: [&str; 3]| {
        for (path, expected) in ["/k/a", "/k/a?b", "/k/b"].into_iter().zip(expected) {
            let response = scene.ask(&format!("GET {path}")).await;
            assert_eq!(response, format!("200 {expected}"), "{path}");
        }
    };
    responses(["1", "2", "3"]).await;
    scene.purge(1, "1 * path /k/a\n").await;
    responses(["4", "5", "3"]).await;
    scene.purge(2, "1 * path /k/a\n2 b.org group shop\n2 * group shops\n").await;
    responses(["4", "5", "3"]).await;
    let log = "1 * path /k/a\n2 * group shops\n3 a.org group shop\n";
    scene.purge(3, log).await;
    responses(["6", "7", "8"]).await;
    scene.purge(3, log).await;
    responses(["6", "7", "8"]).await;
    // The purges of version 4 are missing, and then the document is no log of purges.
    scene.purge(5, "5 * path /x\n").await;
    responses(["9", "10", "11"]).await;
    scene.purge(6, "nonsense").await;
    responses(["12", "13", "14"]).await;
    // A change of something else makes the group invalid, and other proxies learn of it.
    let mut own = scene.cache.own_purges();
    assert_eq!(scene.ask("POST /k/c|content-length: 0").await, "200 15");
    responses(["16", "17", "18"]).await;
    assert_eq!(own.recv().await.unwrap().to_string(), "a.org group shop");
    assert!(own.try_recv().is_err(), "a GET makes nothing invalid");
}

#[tokio::test]
async fn a_url_is_forgotten_in_all_its_spellings() {
    let scene = Scene::start("cache-control: max-age=60", None).await;
    let check = async |requests: &[(&str, &str)]| {
        for (request, expected) in requests {
            assert_eq!(scene.ask(request).await, format!("200 {expected}"), "{request}");
        }
    };
    check(&[
        ("GET /k/%d9%81", "1"),
        ("GET /k/%D9%81", "1"),
        ("GET /k/%D9%81a", "2"),
        // A task may not know that this is the same URL, and its 404 is not for the others.
        ("GET /k/%D9%81%61", "3"),
        ("GET /k/%D9%81a", "2"),
        ("POST /k/%D9%81|content-length: 0", "4"),
        ("GET /k/%d9%81", "5"),
        ("POST /k/%d9%81a|content-length: 0", "6"),
        ("GET /k/%D9%81%61", "7"),
        ("GET /k/%D9%81a", "8"),
    ])
    .await;
    scene.purge(1, "1 * path /k/\u{641}\n").await;
    check(&[("GET /k/%d9%81", "9"), ("GET /k/%D9%81a", "8")]).await;
    scene.purge(2, "1 * path /k/\u{641}\n2 * path /k/%d9%81*\n").await;
    check(&[("GET /k/%D9%81", "10"), ("GET /k/%D9%81a", "11"), ("GET /k/%D9%81%61", "12")]).await;
}

#[tokio::test]
async fn a_purge_outlives_the_client_that_asked_for_it() {
    let headers = "cache-control: max-age=60|cache-groups: \"shop\"";
    let scene = Scene::start(headers, None).await;
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    // The first holds up the second, and both clients leave.
    let mut purges = ["other", "shop"]
        .map(|group| Box::pin(scene.cache.purge_groups("a.org", vec![group.to_owned()])));
    for purge in &mut purges {
        assert!(purge.now_or_never().is_none(), "it is under way");
    }
    drop(purges);
    within("the purge", async { while scene.ask("GET /k/a").await == "200 1" {} }).await;
}

#[tokio::test]
async fn a_response_from_before_a_purge_is_not_stored() {
    let permits = Arc::new(Semaphore::new(0));
    let headers = "cache-control: max-age=60|cache-groups: \"shop\"";
    let scene = Arc::new(Scene::start(headers, Some(Arc::clone(&permits))).await);
    for (version, purge) in [(1, "1 * group shop"), (2, "2 * path /k/*"), (3, "")] {
        let asking = Arc::clone(&scene);
        let before = tokio::spawn(async move { asking.ask("GET /k/a").await });
        within("a request at the task", async {
            while scene.request_count() < 2 * version - 1 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        scene.purge(version as u64, purge).await;
        permits.add_permits(1);
        assert_eq!(before.await.unwrap(), format!("200 {}", 2 * version - 1));
        permits.add_permits(1);
        assert_eq!(scene.ask("GET /k/a").await, format!("200 {}", 2 * version), "{purge}");
        scene.cache.remove(b"pa.org  /k/a");
    }
}

#[tokio::test]
async fn a_response_depends_on_the_cookies_that_it_names() {
    let headers = "cache-control: max-age=60, vary-cookie=\"lang\"|vary: cookie";
    let scene = Scene::start(headers, None).await;
    assert_eq!(scene.ask("GET /k/a|cookie: id=1; lang=de").await, "200 1");
    assert_eq!(scene.ask("GET /k/a|cookie: id=2; lang=de").await, "200 1");
    assert_eq!(scene.ask("GET /k/a|cookie: id=2; lang=fr").await, "200 2");
    let raw = "GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n\r\n";
    let response = scene.fixture.talk(raw).await;
    assert!(response.contains("cache-control: max-age=60\r\n"), "{response}");
}

#[tokio::test]
async fn a_script_chooses_the_key_and_what_is_stored() {
    let script = r#"
        function admit(request)
          request.cache_key = request.path .. " " .. (request:find("header:x-device") or "desktop")
        end
        function store(request, response)
          if response.headers["x-secret"] then response.headers["cache-control"] = "max-age=60" end
          response.headers["x-secret"] = nil
        end
    "#;
    let scene = Scene::with("x-secret: 1", None, |config| {
        config.routes[0].script =
            Some(ScriptConfig { name: "shop.lua".into(), text: script.into() });
    })
    .await;
    for (request, expected) in [
        ("GET /k/a?session=1", "200 1"),
        ("GET /k/a?session=2", "200 1"),
        ("GET /k/a|x-device: phone", "200 2"),
        ("GET /k/a?b|x-device: phone", "200 2"),
    ] {
        assert_eq!(scene.ask(request).await, expected, "{request}");
    }
    scene.purge(1, "1 * path /k/a phone").await;
    assert_eq!(scene.ask("GET /k/a").await, "200 1");
    assert_eq!(scene.ask("GET /k/a|x-device: phone").await, "200 3");
    assert_eq!(scene.fixture.stats().script_faults, 0);
}
