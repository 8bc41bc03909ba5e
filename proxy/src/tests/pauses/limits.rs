//! Limits on the number, the size and the waiting time of held requests.

use std::time::Duration;

use mandoline_core::proxies::pause_flags::PauseOrder;
use tokio::time::Instant;

use crate::tests::harness::{Backend, Owners, Setup};
use crate::tests::pauses::{GET, LONG, SHORT, get, held, in_force, order, paused_fixture, stats};

#[tokio::test]
async fn past_its_bounds_a_pause_holds_nobody_more_and_says_for_how_long() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| {
        config.limits.paused_requests = 2;
        config.limits.held_requests = 3;
    };
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, bounds).await;
    let lasts = Duration::from_secs(100);
    let began = Instant::now();
    operator.add(1, PauseOrder { release_over: lasts, ..order("path=/kv/a", lasts) });
    operator.add(2, order("path=/kv/b", LONG));
    in_force(&fixture, 2).await;
    let mut connections = Vec::new();
    for n in 1..=2 {
        let mut connection = fixture.connect().await;
        connection.send(GET).await;
        connections.push(connection);
        held(&fixture, n).await;
    }
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    let (_, after) = response.split_once("retry-after: ").unwrap();
    let seconds: u64 = after.split_once("\r\n").unwrap().0.parse().unwrap();
    let least = 199_u64.saturating_sub(began.elapsed().as_secs());
    assert!((least..=200).contains(&seconds), "{response}");
    assert!(
        response.contains("pause p1 is holding these requests and the queue is full (2)"),
        "{response}"
    );
    assert!(response.contains("`mandoline pause end p1`"), "{response}");
    // A request outside of one pause may be in the scope of another.
    let mut connection = fixture.connect().await;
    connection.send(get("/kv/b")).await;
    connections.push(connection);
    held(&fixture, 3).await;
    let response = fixture.talk(&get("/kv/b")).await;
    assert!(
        response.contains("pause p2 is holding these requests and the queue is full (3)"),
        "{response}"
    );
    assert_eq!((stats(&fixture, 1).unwrap().refused, stats(&fixture, 2).unwrap().refused), (1, 1));
    assert_eq!(fixture.stats().holds_refused, 2);
    // A client that disconnects makes space for another.
    drop(connections.remove(0));
    held(&fixture, 2).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    connections.push(connection);
    held(&fixture, 3).await;
    operator.end(1, Duration::ZERO);
    operator.end(2, Duration::ZERO);
    for connection in connections {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn past_its_bytes_a_pause_holds_nobody_more() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| config.limits.paused_bytes = 10_000;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, bounds).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let long = GET.replace("host: a", &format!("host: a\r\nx-long: {}", "x".repeat(9_000)));
    let mut connection = fixture.connect().await;
    connection.send(&long).await;
    held(&fixture, 1).await;
    let response = fixture.talk(&long).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("(10000 bytes)"),
        "{response}"
    );
    operator.end(1, Duration::ZERO);
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    assert_eq!((fixture.stats().held_bytes, stats(&fixture, 1).unwrap().held_bytes), (0, 0));
}

#[tokio::test]
async fn no_request_is_held_for_longer_than_it_may_be() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| config.timeouts.pause = SHORT;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, bounds).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let before = Instant::now();
    let response = fixture.talk(GET).await;
    assert!(before.elapsed() >= SHORT);
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("the longest allowed"),
        "{response}"
    );
    let pause = stats(&fixture, 1).unwrap();
    assert_eq!((pause.late, pause.held, pause.held_bytes), (1, 0, 0));
}

#[tokio::test]
async fn a_client_of_grpc_is_held_for_as_long_as_it_waits() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let call = |timeout: &str| {
        GET.replace("GET", "POST").replace(
            "host: a",
            &format!("host: a\r\ncontent-type: application/grpc\r\ngrpc-timeout: {timeout}"),
        )
    };
    let response = fixture.talk(&call("200m")).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("grpc-status: 4"),
        "{response}"
    );
    assert!(response.contains("content-type: application/grpc"), "{response}");
    assert_eq!((stats(&fixture, 1).unwrap().late, fixture.stats().failed), (1, 1));
    // If the client's timeout is longer, its request is released, and the task gets the remaining
    // time.
    let mut connection = fixture.connect().await;
    let began = Instant::now();
    connection.send(call("50S")).await;
    held(&fixture, 1).await;
    operator.end(1, Duration::ZERO);
    let response = connection.rest().await;
    let (_, left) = response.split_once("grpc-timeout: ").unwrap();
    let left: u64 = left.split_once("u\n").unwrap().0.parse().unwrap();
    let used = Duration::from_secs(50).saturating_sub(Duration::from_micros(left));
    assert!(!used.is_zero() && used <= began.elapsed(), "{left}");
}
