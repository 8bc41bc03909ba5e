//! Information about requests: metrics by route, the access log, and the debug header for trusted
//! clients.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use http::Method;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::proxies::pause_flags::{
    AtEnd, Flags, Pause, PauseId, PauseOrder, PausePhase, PauseScope,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::harness::{Backend, Fixture, Owners, Setup, debug, status, talk, until, within};
use crate::access_log::AccessLog;
use crate::access_log::format::LogLineFormat;
use crate::access_log::writer::{LogOutput, LogWriter};
use crate::explain::explain_request::ExplainRequest;
use crate::request_record::RequestOutcome;

fn get(target: &str, more: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nhost: shop.example\r\n{more}connection: close\r\n\r\n")
}

#[tokio::test]
async fn each_route_counts_what_became_of_its_requests() {
    let task = Backend::serve(|request| async move {
        let code = request.uri().path().rsplit('/').next().unwrap().parse().unwrap();
        status(code, &[])
    })
    .await;
    let fixture = Fixture::new(Owners::all(task.address).await);
    for code in [200, 404, 500] {
        fixture.talk(&get(&format!("/kv/{code}"), "")).await;
    }
    // This request has no key.
    fixture.talk(&get("/kv", "")).await;
    let stats = fixture.stats();
    let route = &stats.routes["kv"];
    let ended: Vec<_> = route.ended.iter().map(|(ended, count)| (*ended, *count)).collect();
    let expected = [
        ((RequestOutcome::Answered, 2), 1),
        ((RequestOutcome::Answered, 4), 1),
        ((RequestOutcome::Refused, 4), 1),
        ((RequestOutcome::Failed, 5), 1),
    ];
    assert_eq!(ended, expected);
    assert_eq!(route.in_flight, 0);
    assert!(Duration::ZERO < route.upstream && route.upstream < route.duration, "{route:?}");
}

#[tokio::test]
async fn the_access_log_tells_of_each_request_and_nobody_can_forge_a_line() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("access.log");
    let writer = LogWriter::open(LogOutput::File(path.clone())).unwrap();
    let format =
        "{client} {method} {path} {status} {outcome} {tries} {bytes_out} \"{header:x-a}\" {reason}";
    let format: LogLineFormat = format.parse().unwrap();
    let task = Backend::echo("a").await;
    let owners = Owners::all(task.address).await;
    let fixture = Fixture::with(owners, |config| {
        config.access_log = Some(AccessLog::new(format));
        config.services.log = Some(writer.clone());
    });
    let response =
        fixture.talk(&get("/kv/a?secret=1", "x-a: \"\\\t1\r\nauthorization: x\r\n")).await;
    let length = response.split("\r\n\r\n").nth(1).unwrap().len();
    fixture.talk(&get("/kv", "")).await;
    fixture.talk("GET /kv/b HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n").await;
    // The client does not wait, so hyper drops its request.
    until("the requests to end", || fixture.stats().in_flight == 0).await;
    writer.flush(Duration::from_secs(10));
    let text = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let first = format!("127.0.0.1 GET /kv/a 200 answered 1 {length} \"\\x22\\x5C\\x091\" -");
    assert_eq!(lines[0], first);
    assert!(lines[1].starts_with("127.0.0.1 GET /kv 400 refused 0 "), "{text}");
    assert!(lines[1].contains("\"-\" the request has no key; "), "{text}");
    assert!(lines[2].ends_with("the request has more than one Host header"), "{text}");
    assert_eq!(lines.len(), 3);
}

#[tokio::test]
async fn a_trusted_client_is_told_what_became_of_its_request() {
    let task = Backend::echo("a").await;
    let asks = get("/kv/a", "mandoline-explain: 1\r\n");
    let trusts = |network: &'static str| {
        let address = task.address;
        async move {
            let owners = Owners::all(address).await;
            Fixture::with(owners, |config| config.debug = debug(network))
        }
    };
    let fixture = trusts("127.0.0.0/8").await;
    let response = fixture.talk(&asks).await;
    let key = mandoline_core::model::key_hash::SliceKey::of(b"a").0;
    let explanation = format!(
        "mandoline-explain: route=\"kv\"; key={key:016x}; owner=s1; generation=1.1; tries=1; held=0.000000; upstream_time=0."
    );
    let (head, seen) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&explanation), "{response}");
    // The task does not receive the header.
    assert!(!seen.contains("mandoline-explain"), "{seen}");
    // Errors of the proxy have the header, too.
    let response = fixture.talk(&get("/kv", "mandoline-explain: 1\r\n")).await;
    assert!(response.contains("mandoline-explain: route=\"kv\"; tries=0; held="), "{response}");
    // Clients get the header only on request.
    assert!(!fixture.talk(&get("/kv/a", "")).await.contains("mandoline-explain"));
    // Untrusted clients do not get the header.
    let fixture = trusts("10.0.0.0/8").await;
    assert!(!fixture.talk(&asks).await.contains("mandoline-explain"));
}

/// Sends a request to the admin address.
async fn admin(fixture: &Fixture, target: &str) -> String {
    let address = fixture.proxy.admin_addr().unwrap();
    let request = format!("GET {target} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    talk(address, request.as_bytes()).await
}

async fn explained(fixture: &Fixture, target: &str) -> Value {
    let response = admin(fixture, &format!("/explain?{target}")).await;
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

fn with_admin(config: &mut Setup) {
    config.admin = Some("127.0.0.1:0".parse().unwrap());
}

#[tokio::test]
async fn an_explanation_says_what_then_happens() {
    let low = Backend::echo("low").await;
    let high = Backend::echo("high").await;
    let owners = Owners::none();
    owners.assign(1, &[(0, 1, low.address), (1 << 63, 2, high.address)]).await;
    let fixture = Fixture::with(owners, |config| {
        with_admin(config);
        let mut other = config.routes[0].clone();
        other.name = "posts".into();
        other.matches.methods = vec![Method::POST];
        other.matches.path = Some("/posts/*".parse().unwrap());
        other.options.response_timeout = Some(HumanDuration(Duration::from_secs(7)));
        other.options.total_timeout = Some(HumanDuration(Duration::from_secs(9)));
        config.routes[0].matches.path = Some("/kv/*".parse().unwrap());
        config.routes.push(other);
    });
    for target in [
        "/kv/a", "/kv/b", "/kv/c", "/kv/d", "/kv", "/kv/", "/kv/../a", "/other", "/posts/1",
        "/kv/%61",
    ] {
        let explanation =
            explained(&fixture, &ExplainRequest::query([("url", &*format!("http://a{target}"))]))
                .await;
        let response = fixture.talk(&get(target, "")).await;
        let happened: u64 = response.split(' ').nth(1).unwrap().parse().unwrap();
        match explanation["end"]["sent_to"]["session"].as_str() {
            Some(session) => {
                let task = if session == "s1" { "low" } else { "high" };
                assert!(
                    response.contains(&format!("\r\n\r\n{task} GET ")),
                    "{target}: {explanation} {response}"
                );
            }
            None => {
                let responses = &explanation["end"]["answers"];
                assert_eq!(responses["status"], happened, "{target}: {explanation}");
                let text = responses["text"].as_str().unwrap();
                assert!(
                    response.ends_with(&format!("mandoline: {text}\n")),
                    "{target}: {explanation} {response}"
                );
            }
        }
    }
    let explanation = explained(&fixture, "url=http://a/posts/1").await;
    assert_eq!(explanation["stages"][1]["others"][0]["why"], "it takes POST");
    let explanation = explained(&fixture, "url=http://a/posts/1&method=POST").await;
    assert_eq!(explanation["stages"][1]["route"], "posts");
    let timeouts = &explanation["stages"][5]["timeouts"];
    assert_eq!(
        (&timeouts["response"], &timeouts["total"]),
        (&json!(7.0), &json!(9.0)),
        "{explanation}"
    );
    // The admin requests do not count.
    assert_eq!(fixture.stats().requests, 10);
    let bad = admin(&fixture, "/explain?url=here").await;
    assert!(
        bad.starts_with("HTTP/1.1 400 ") && bad.contains("\"here\" is not an HTTP URL"),
        "{bad}"
    );
}

#[tokio::test]
async fn whoever_asks_for_a_reload_that_others_wait_for_is_told_so_at_once() {
    let fixture = Fixture::with(Owners::none(), with_admin);
    let address = fixture.proxy.admin_addr().unwrap();
    let ask = || talk(address, b"POST /reload HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    assert!(ask().await.starts_with("HTTP/1.1 501 "));
    let mut reloads = fixture.proxy.reloader().reload_requests();
    // Nobody reads the first response, so the second does not fit.
    let both = select(Box::pin(ask()), Box::pin(ask()));
    let (refused, other) = within("a refusal", both).await.factor_first();
    assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");
    within("a question", reloads.recv()).await.unwrap().answer(Ok(()));
    assert!(other.await.starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn an_explanation_names_the_pause_that_holds() {
    let task = Backend::echo("a").await;
    let owners = Owners::all(task.address).await;
    let flags = watch::Sender::new(Arc::new(Flags::default()));
    let fixture = Fixture::with(owners, |config| {
        with_admin(config);
        config.services.flags = flags.subscribe();
    });
    let order = PauseOrder {
        scope: PauseScope { host: Some("a".into()), ..PauseScope::default() },
        why: "maintenance".into(),
        lasts: Duration::from_secs(600),
        at_end: AtEnd::GoOn,
        release_over: Duration::ZERO,
    };
    flags.send_modify(|flags| {
        let flags = Arc::make_mut(flags);
        flags.version = flags.version.next();
        let id = PauseId(1);
        flags.pauses.insert(id, Pause { id, order, phase: PausePhase::Holding });
    });
    until("the pause to be in force", || fixture.stats().pauses.iter().any(|pause| pause.in_force))
        .await;
    let explanation = explained(&fixture, "url=http://a/kv/a").await;
    let pause = &explanation["stages"][3]["pauses"][0];
    assert_eq!(pause["pause"], "p1", "{explanation}");
    assert!(
        explanation["stages"][3]["says"][0].as_str().unwrap().starts_with("the pause p1 ("),
        "{explanation}"
    );
}

#[tokio::test]
async fn the_page_shows_how_things_are() {
    let task = Backend::echo("a").await;
    let fixture = Fixture::with(Owners::all(task.address).await, with_admin);
    fixture.talk(&get("/kv/a", "")).await;
    until("the request to end", || fixture.stats().answered == 1).await;
    let response = admin(&fixture, "/api/state").await;
    let state: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(state["routes"][0]["route"], "kv");
    assert_eq!(state["routes"][0]["answered"], 1);
    assert_eq!(state["jobs"][0]["generation"], "1.1");
    assert_eq!(state["tasks"][0]["requests"], 1);
    assert_eq!(state["configuration"]["last_refused"], false);
    let page = admin(&fixture, "/").await;
    assert!(page.contains("content-type: text/html"), "{page}");
    for part in ["<h2>routes</h2>", "<td>kv</td>", "<td>1.1</td>", env!("CARGO_PKG_VERSION")] {
        assert!(page.contains(part), "{part} in {page}");
    }
}
