//! Sessions that begin with a client's first request: the proxy makes their cookie or their key.

use std::collections::BTreeSet;

use super::harness::{Backend, Fixture, Owners, key_at, show, status};
use super::keys::{halves, owner};

fn get(headers: &str) -> String {
    format!("GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n")
}

/// Returns the session that a response begins.
fn begun(response: &str) -> Option<&str> {
    response.split("set-cookie: cart=").nth(1)?.split(';').next()
}

#[tokio::test]
async fn the_second_request_of_a_session_reaches_the_task_of_the_first() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        config.routes[0].options.session_cookie = Some("cart; Max-Age=60".parse().unwrap());
        key_at(config, "cookie:cart");
    });
    let mut seen = BTreeSet::new();
    for _ in 0..32 {
        let first = fixture.talk(&get("cookie: theme=dark; cart=\r\n")).await;
        let session = begun(&first).expect("a first request begins a session");
        assert!(seen.insert(session.to_owned()) && session.len() == 32, "{first}");
        let rest = "; Path=/; Max-Age=60; HttpOnly; SameSite=Lax\r\n";
        assert!(first.contains(&format!("cart={session}{rest}")), "{first}");
        assert!(first.contains("\r\ncache-control: private\r\n"), "{first}");
        // The task knows the session, and what else the client has sent.
        let task = owner(session.as_bytes());
        assert!(first.contains(&format!("\r\n\r\n{task} ")), "{first}");
        assert!(first.contains(&format!("cookie: cart={session}; theme=dark; cart=")), "{first}");
        assert!(first.contains("mandoline-new-session: 1"), "{first}");
        let second = fixture.talk(&get(&format!("cookie: cart={session}\r\n"))).await;
        assert!(!second.contains("mandoline-new-session"), "{second}");
        assert!(second.contains(&format!("\r\n\r\n{task} ")), "{second}");
        assert!(begun(&second).is_none() && !second.contains("cache-control"), "{second}");
    }
}

#[tokio::test]
async fn a_request_that_may_hide_a_live_cookie_gets_no_new_one() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        config.routes[0].options.session_cookie = Some("cart".parse().unwrap());
        key_at(config, "cookie:cart");
    });
    let cross_site = "sec-fetch-site: cross-site\r\nsec-fetch-dest:";
    for (method, host, headers, gets_cookie) in [
        ("GET", "a.org", &*format!("{cross_site} document"), true),
        ("GET", "a.org", &format!("{cross_site} iframe"), false),
        ("POST", "a.org", &format!("{cross_site} document"), false),
        ("POST", "a.org", "sec-fetch-site: same-origin\r\norigin: null", true),
        ("POST", "a.org", "user-agent: curl", true),
        ("POST", "a.org:8080", "origin: http://www.a.org", true),
        ("POST", "a.org", "origin: http://pay.example", false),
        ("POST", "a.org", "origin: null", false),
        ("POST", "shop.co.uk", "origin: http://pay.co.uk", false),
        ("POST", "10.0.0.1", "origin: http://10.1.0.1", false),
        ("POST", "[::1]:80", "origin: http://[::1]", true),
    ] {
        let head = format!("{method} / HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n");
        let response = fixture.talk(&format!("{head}connection: close\r\n\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(begun(&response).is_some(), gets_cookie, "{head}");
    }
}

#[tokio::test]
async fn new_sessions_go_to_the_task_with_less_load() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        config.routes[0].options.session_cookie = Some("cart".parse().unwrap());
        key_at(config, "cookie:cart");
    });
    for _ in 0..100 {
        fixture.talk(&get("cookie: cart=busy\r\n")).await;
    }
    for _ in 0..10 {
        let response = fixture.talk(&get("")).await;
        assert_ne!(owner(begun(&response).unwrap().as_bytes()), owner(b"busy"));
    }
}

#[tokio::test]
async fn a_task_that_sets_the_cookie_itself_is_left_alone() {
    let task = Backend::serve(|request| async move {
        let lines = [("set-cookie", "cart=of-the-task"), ("set-cookie", "cartoon=1")];
        let seen = show(request).await;
        status(200, if seen.contains("/k/a") { &lines[..] } else { &lines[1..] })
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.session_cookie = Some("cart".parse().unwrap());
    });
    let response = fixture.talk(&get("")).await;
    assert_eq!(response.matches("set-cookie").count(), 2, "{response}");
    assert!(
        response.contains("cart=of-the-task") && !response.contains("cache-control"),
        "{response}"
    );
    let response = fixture.talk(&get("").replace("/k/a", "/k/b")).await;
    assert_eq!(response.matches("set-cookie").count(), 2, "{response}");
}

#[tokio::test]
async fn only_a_request_without_a_key_gets_a_new_one_and_its_task_owns_that() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        config.routes[0].options.new_key = true;
        key_at(config, "header:x-id");
    });
    let forged =
        "mandoline-new-key: mine\r\nMandoline_New_Key: mine\r\nmandoline-new-key-seed: mine\r\n";
    let mut seen = BTreeSet::new();
    for _ in 0..32 {
        let first = fixture.talk(&get(forged)).await;
        let id = &first.split("mandoline-new-key: ").nth(1).expect("it has a new key")[..32];
        assert!(seen.insert(id.to_owned()) && !first.contains("mine"), "{first}");
        assert!(first.contains(&format!("\r\n\r\n{} ", owner(id.as_bytes()))), "{first}");
    }
    let chosen = fixture.talk(&get(&format!("x-id: a\r\n{forged}"))).await;
    assert!(chosen.starts_with("HTTP/1.1 200") && !chosen.contains("mine"), "{chosen}");
    assert!(!chosen.contains("mandoline-new-key"), "{chosen}");
    let twice = fixture.talk(&get("x-id: a\r\nx-id: b\r\n")).await;
    assert!(twice.starts_with("HTTP/1.1 400"), "{twice}");
}
