//! How a pause ends: by its timeout, by its source, or after a reload.

use std::time::Duration;

use mandoline_core::proxies::pause_flags::{AtEnd, PauseOrder};

use crate::tests::clock::{LIMIT, STEP};
use crate::tests::harness::{Backend, Owners, until};
use crate::tests::pauses::{
    GET, LONG, Operator, clocked_fixture, held, in_force, order, paused_fixture, send_held, stats,
};

#[tokio::test]
async fn a_pause_ends_by_the_proxys_own_clock_and_does_not_begin_anew() {
    let backend = Backend::echo("task").await;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(7, order("job=kv", LIMIT));
    in_force(&fixture, 7).await;
    let connection = send_held(&fixture).await;
    clock.advance(LIMIT - STEP).await;
    assert_eq!(fixture.stats().held, 1);
    // The pause ends although nobody reports it: the source is gone, or its flags still list the
    // pause.
    let response = clock.run_until(connection.rest()).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    operator.add(8, order("job=other", LONG));
    in_force(&fixture, 8).await;
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    let pause = stats(&fixture, 7).unwrap();
    assert!(pause.ended && !pause.in_force, "{pause:?}");
    assert_eq!((pause.holds, pause.released, pause.held), (1, 1, 0));
    drop(operator);
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_pause_without_anyone_left_to_tell_of_it_has_an_end() {
    let backend = Backend::echo("task").await;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(7, order("job=kv", LIMIT));
    in_force(&fixture, 7).await;
    drop(operator);
    let connection = send_held(&fixture).await;
    assert!(clock.run_until(connection.rest()).await.starts_with("HTTP/1.1 200"));
    assert_eq!(fixture.stats().holds_released, 1);
}

#[tokio::test]
async fn a_pause_that_is_told_of_no_longer_is_over() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    operator.forget(1);
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    // If a pause disappears from the flags during its release, the rest is released at once.
    operator.add(2, order("job=kv", LONG));
    in_force(&fixture, 2).await;
    let mut connections = Vec::new();
    for n in 1..=5 {
        let mut connection = fixture.connect().await;
        connection.send(GET).await;
        connections.push(connection);
        held(&fixture, n).await;
    }
    operator.end(2, LONG);
    until("the release to begin", || stats(&fixture, 2).unwrap().ended).await;
    operator.forget(2);
    for connection in connections {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn a_pause_may_refuse_what_it_holds_in_the_end() {
    let backend = Backend::echo("task").await;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(3, PauseOrder { at_end: AtEnd::Fail, ..order("job=kv", LIMIT) });
    in_force(&fixture, 3).await;
    let connection = send_held(&fixture).await;
    let response = clock.run_until(connection.rest()).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1"),
        "{response}"
    );
    assert!(response.contains("pause p3") && response.contains("rejects"), "{response}");
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    let pause = stats(&fixture, 3).unwrap();
    assert_eq!((pause.failed, pause.released, pause.held), (1, 0, 0));
    assert_eq!((fixture.stats().holds_failed, fixture.stats().held), (1, 0));
    // If an operator ends the pause, its requests are released.
    operator.add(4, PauseOrder { at_end: AtEnd::Fail, ..order("job=kv", LONG) });
    in_force(&fixture, 4).await;
    let connection = send_held(&fixture).await;
    operator.end(4, Duration::ZERO);
    assert!(clock.run_until(connection.rest()).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_reload_may_tell_of_pauses_from_elsewhere() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    let (other, receiver) = Operator::new();
    let mut config =
        crate::tests::harness::config(&fixture.owners, |config| config.services.flags = receiver);
    config.listeners = vec!["127.0.0.1:0".parse::<std::net::SocketAddr>().unwrap().into()];
    fixture.proxy.reloader().reload(config.active()).await;
    // The new source has not reported anything yet, so no pause has ended. Another request uses the
    // new configuration.
    let mut late = fixture.connect().await;
    late.send(GET).await;
    held(&fixture, 2).await;
    // A pause in both sources continues, and the new source can end it.
    other.add(1, order("job=kv", LONG));
    other.add(2, order("path=/elsewhere", LONG));
    in_force(&fixture, 2).await;
    held(&fixture, 2).await;
    other.end(1, Duration::ZERO);
    for connection in [connection, late] {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }

    // A pause that the new source does not list has ended, but only if that source is newer. It
    // might be a week-old file.
    let (third, receiver) = Operator::new();
    let mut config =
        crate::tests::harness::config(&fixture.owners, |config| config.services.flags = receiver);
    config.listeners = vec!["127.0.0.1:0".parse::<std::net::SocketAddr>().unwrap().into()];
    other.add(3, order("job=kv", LONG));
    in_force(&fixture, 3).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    third.add(4, order("path=/elsewhere", LONG));
    fixture.proxy.reloader().reload(config.active()).await;
    in_force(&fixture, 4).await;
    held(&fixture, 1).await;
    // The new source catches up.
    for id in 5..=8 {
        third.add(id, order("path=/elsewhere", LONG));
    }
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
}
