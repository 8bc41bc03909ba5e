//! Which requests a pause holds, and which it counts as in flight.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::proxies::pause_flags::{PauseCounts, PauseId, PauseReport};
use tokio::sync::{Notify, watch};

use crate::config::PauseExemptions;
use crate::tests::harness::{Backend, Owners, Setup, text, until, within};
use crate::tests::pauses::{GET, LONG, get, held, in_force, order, paused_fixture, stats};
use crate::tests::tunnels;

#[tokio::test]
async fn a_pause_holds_what_is_in_its_scope_and_nothing_else() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    let b = SliceKey::of(b"b");
    let slice = format!("slice={b}..{b}");
    let cases = [
        ("path=/kv/a", get("/kv/a"), get("/kv/ab")),
        ("path=/kv/a", get("/kv/%61"), get("/kv/b")),
        ("path=/kv/a", get("/kv/a/b?c"), get("/kv/a%2fb")),
        ("host=a.b", GET.replace("host: a", "host: A.B:80"), GET.to_owned()),
        ("method=POST", GET.replace("GET", "POST"), GET.to_owned()),
        (&slice, get("/kv/b"), get("/kv/a")),
        ("job=kv method=PUT", GET.replace("GET", "PUT"), GET.to_owned()),
        ("job=kv path=/kv/a method=GET", get("/kv/a"), GET.replace("GET", "PUT")),
    ];
    for (id, (scope, inside, outside)) in (1..).zip(cases) {
        operator.add(id, order(scope, LONG));
        in_force(&fixture, id).await;
        let mut connection = fixture.connect().await;
        connection.send(&inside).await;
        held(&fixture, 1).await;
        let response = fixture.talk(&outside).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{scope}: {response}");
        operator.end(id, Duration::ZERO);
        let response = connection.rest().await;
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("task "), "{scope}");
        until("the pause to be over", || !stats(&fixture, id).unwrap().in_force).await;
    }
    operator.add(99, order("job=other", LONG));
    in_force(&fixture, 99).await;
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    let stats = fixture.stats();
    assert_eq!((stats.holds, stats.holds_released, stats.failed), (8, 8, 0));
}

#[tokio::test]
async fn a_request_that_two_pauses_hold_waits_for_both() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    operator.add(2, order("path=/kv/a", LONG));
    in_force(&fixture, 2).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    assert_eq!(stats(&fixture, 1).unwrap().held, 1);
    operator.end(1, Duration::ZERO);
    until("the other to hold it", || stats(&fixture, 2).unwrap().held == 1).await;
    assert!(fixture.talk(&get("/kv/b")).await.starts_with("HTTP/1.1 200"));
    operator.end(2, Duration::ZERO);
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    assert_eq!((fixture.stats().holds, fixture.stats().holds_released), (2, 2));
}

#[tokio::test]
async fn probes_and_those_who_show_a_secret_are_not_held() {
    let backend = Backend::echo("task").await;
    let exempt = |config: &mut Setup| {
        let header = ("x-pass".parse().unwrap(), "secret".parse().unwrap());
        let paths = vec!["/kv/health".into()];
        config.exempt = PauseExemptions { paths, header: Some(header) };
    };
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, exempt).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let shows = |secret: &str| GET.replace("host: a", &format!("host: a\r\nx-pass: {secret}"));
    for request in [get("/kv/health"), get("/kv/health?deep"), shows("secret")] {
        let response = fixture.talk(&request).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(!response.contains("x-pass"), "{response}");
    }
    let mut connections = Vec::new();
    for (n, request) in (1..).zip([get("/kv/health/x"), shows("secre"), shows("secrets")]) {
        let mut connection = fixture.connect().await;
        connection.send(&request).await;
        connections.push(connection);
        held(&fixture, n).await;
    }
    operator.end(1, Duration::ZERO);
    for connection in connections {
        let response = connection.rest().await;
        assert!(response.starts_with("HTTP/1.1 200") && !response.contains("x-pass"), "{response}");
    }
}

#[tokio::test]
async fn a_pause_knows_what_began_before_it_and_has_not_ended() {
    let go = Arc::new(Notify::new());
    let wait = Arc::clone(&go);
    let backend = Backend::serve(move |request| {
        let wait = Arc::clone(&wait);
        async move {
            if request.uri().path() != "/kv/quick" {
                wait.notified().await;
            }
            text("ok")
        }
    })
    .await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    let mut connections = Vec::new();
    for (n, target) in (1..).zip(["/kv/a", "/kv/b", "/kv/a"]) {
        let mut connection = fixture.connect().await;
        connection.send(get(target)).await;
        connections.push(connection);
        until("the task to be asked", || {
            fixture.stats().tasks.values().map(|task| task.tried).sum::<u64>() == n
        })
        .await;
    }
    assert!(fixture.talk(&get("/kv/quick")).await.starts_with("HTTP/1.1 200"));
    operator.add(1, order("path=/kv/a", LONG));
    in_force(&fixture, 1).await;
    assert_eq!(stats(&fixture, 1).unwrap().in_flight, 2);
    // Held requests do not count as in flight.
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    assert_eq!(stats(&fixture, 1).unwrap().in_flight, 2);
    // One request ends because its client disconnects, the other with its response.
    drop(connections.remove(0));
    until("the one to be gone", || stats(&fixture, 1).unwrap().in_flight == 1).await;
    go.notify_waiters();
    for connection in connections {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
    let mut pauses = fixture.proxy.pauses();
    within("all to be gone", async {
        while pauses.stats()[0].in_flight > 0 {
            pauses.changed().await;
        }
    })
    .await;
    assert_eq!(pauses.version().number, 1);
    let (sender, mut reports) = watch::channel(PauseReport::default());
    let reporter = tokio::spawn(pauses.report_to(sender));
    let report =
        within("what is told", reports.wait_for(|report| report.version.number == 1)).await;
    assert_eq!(
        report.unwrap().counts,
        [(PauseId(1), PauseCounts { in_flight: 0, held: 1 })].into()
    );
    reporter.abort();
    operator.end(1, Duration::ZERO);
    until("the last to go on", || stats(&fixture, 1).unwrap().released == 1).await;
    go.notify_one();
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_pause_holds_those_who_want_a_tunnel_and_leaves_alone_those_who_have_one() {
    let backend = tunnels::echo().await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    let mut open = tunnels::open(&fixture).await;
    operator.add(7, order("job=kv", LONG));
    in_force(&fixture, 7).await;
    assert_eq!(stats(&fixture, 7).unwrap().in_flight, 0);
    let mut waiting = fixture.connect().await;
    waiting.send(tunnels::ASK).await;
    held(&fixture, 1).await;
    tunnels::assert_echo(&mut open, "still here").await;
    operator.end(7, Duration::ZERO);
    assert!(waiting.head().await.starts_with("HTTP/1.1 101 "));
    tunnels::assert_echo(&mut waiting, "here at last").await;
    assert_eq!((fixture.stats().tunnels, fixture.stats().in_flight), (2, 2));
}
