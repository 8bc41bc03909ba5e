//! Held requests of a proxy that shuts down.

use std::time::Duration;

use crate::tests::clock::{LIMIT, STEP};
use crate::tests::harness::{Backend, Owners, Setup, Stage, Wire, port_closed, until};
use crate::tests::pauses::{GET, LONG, clocked_stage, in_force, order, paused_stage, send_held};

#[tokio::test]
async fn a_proxy_that_stops_lets_those_go_on_whose_pause_ends_in_time() {
    let backend = Backend::echo("task").await;
    let (Stage { proxy, owners: _owners }, operator) =
        paused_stage(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    let tally = proxy.totals();
    until("the pause", || tally.stats().pauses.iter().any(|pause| pause.in_force)).await;
    let mut wire = Wire::connect(proxy.local_addr()).await;
    wire.send(GET).await;
    until("the request to be held", || tally.stats().held == 1).await;
    let ends = async {
        port_closed(wire.stream.peer_addr().unwrap()).await;
        operator.end(1, Duration::ZERO);
        wire.rest().await
    };
    let ((), answer) = tokio::join!(proxy.stop(), ends);
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn a_proxy_that_was_taken_over_from_holds_its_requests_until_their_pause_is_over() {
    let backend = Backend::echo("task").await;
    let grace = |config: &mut Setup| config.timeouts.grace = LIMIT / 3;
    let (stage, operator, clock) = clocked_stage(Owners::all(backend.address).await, grace).await;
    // The pause ends long after the grace period.
    operator.add(1, order("job=kv", LIMIT));
    in_force(&stage, 1).await;
    let wire = send_held(&stage).await;
    let address = stage.proxy.local_addr();
    let ends = async {
        port_closed(address).await;
        clock.advance(LIMIT + 2 * STEP).await;
        wire.rest().await
    };
    let ((), answer) = tokio::join!(stage.proxy.stop_after_handover(), ends);
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn a_proxy_that_stops_tells_those_whose_pause_does_not_end_in_time() {
    let backend = Backend::echo("task").await;
    let grace = |config: &mut Setup| config.timeouts.grace = LIMIT;
    let (stage, operator, clock) = clocked_stage(Owners::all(backend.address).await, grace).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&stage, 1).await;
    let wire = send_held(&stage).await;
    let address = stage.proxy.local_addr();
    let ends = async {
        port_closed(address).await;
        clock.advance(LIMIT / 2 + 2 * STEP).await;
        wire.rest().await
    };
    let ((), answer) = tokio::join!(stage.proxy.stop(), ends);
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(
        answer.contains("this proxy is shutting down") && answer.contains("retry-after: "),
        "{answer}"
    );
}
