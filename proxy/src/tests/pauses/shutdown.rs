//! Held requests of a proxy that shuts down.

use std::time::Duration;

use crate::tests::clock::{LIMIT, STEP};
use crate::tests::harness::{Backend, Fixture, Owners, RawConnection, Setup, port_closed, until};
use crate::tests::pauses::{
    GET, LONG, clocked_fixture, in_force, order, paused_fixture, send_held,
};

#[tokio::test]
async fn a_proxy_that_stops_lets_those_go_on_whose_pause_ends_in_time() {
    let backend = Backend::echo("task").await;
    let (Fixture { proxy, owners: _owners }, operator) =
        paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    let tally = proxy.totals();
    until("the pause", || tally.stats().pauses.iter().any(|pause| pause.in_force)).await;
    let mut connection = RawConnection::connect(proxy.local_addr()).await;
    connection.send(GET).await;
    until("the request to be held", || tally.stats().held == 1).await;
    let ends = async {
        port_closed(connection.stream.peer_addr().unwrap()).await;
        operator.end(1, Duration::ZERO);
        connection.rest().await
    };
    let ((), response) = tokio::join!(proxy.stop(), ends);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn a_proxy_that_was_taken_over_from_holds_its_requests_until_their_pause_is_over() {
    let backend = Backend::echo("task").await;
    let grace = |config: &mut Setup| config.timeouts.grace = LIMIT / 3;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, grace).await;
    // The pause ends long after the grace period.
    operator.add(1, order("job=kv", LIMIT));
    in_force(&fixture, 1).await;
    let connection = send_held(&fixture).await;
    let address = fixture.proxy.local_addr();
    let ends = async {
        port_closed(address).await;
        clock.advance(LIMIT + 2 * STEP).await;
        connection.rest().await
    };
    let ((), response) = tokio::join!(fixture.proxy.stop_after_handover(), ends);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn a_proxy_that_stops_tells_those_whose_pause_does_not_end_in_time() {
    let backend = Backend::echo("task").await;
    let grace = |config: &mut Setup| config.timeouts.grace = LIMIT;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, grace).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let connection = send_held(&fixture).await;
    let address = fixture.proxy.local_addr();
    let ends = async {
        port_closed(address).await;
        clock.advance(LIMIT / 2 + 2 * STEP).await;
        connection.rest().await
    };
    let ((), response) = tokio::join!(fixture.proxy.stop(), ends);
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(
        response.contains("this proxy is shutting down") && response.contains("retry-after: "),
        "{response}"
    );
}
