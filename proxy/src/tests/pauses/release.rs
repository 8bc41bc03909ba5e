//! The gradual release of held requests, in order and to the current owners.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::tests::clock::LIMIT;
use crate::tests::harness::{Backend, Owners, talk, until, within};
use crate::tests::pauses::{
    GET, LONG, OK, SHORT, clocked_fixture, get, held, in_force, order, paused_fixture, recorder,
    stats,
};

#[tokio::test]
async fn those_held_go_slowly_in_order_and_others_come_behind_them() {
    let (backend, mut accept) = Backend::manual().await;
    let (fixture, operator, clock) =
        clocked_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connections = Vec::new();
    for n in 0..40 {
        let mut connection = fixture.connect().await;
        connection.send(get(&format!("/kv/{}?{n}", n % 4))).await;
        connections.push(connection);
        held(&fixture, n + 1).await;
    }
    let released = || stats(&fixture, 1).unwrap().released;
    operator.end(1, LIMIT);
    until("the release to begin", || stats(&fixture, 1).unwrap().ended).await;
    clock.advance(LIMIT / 10).await;
    until("the first to go", || released() > 0).await;
    // Another request joins the end, which lets one more continue at once.
    let mut late = fixture.connect().await;
    late.send(get("/kv/0?40")).await;
    connections.push(late);
    until("it to be held", || fixture.stats().holds == 41).await;
    clock.advance(LIMIT * 4 / 10).await;
    until("about half to go in half of the time", || released() >= 15).await;
    assert!(released() <= 24, "{}", released());
    // The last request is due in the last fortieth of the time.
    clock.advance(LIMIT * 43 / 100).await;
    assert!(released() < 41);
    clock.run_until(until("all to go", || released() == 41)).await;
    // No request has a response yet, so each has opened a connection, and they are accepted in
    // order.
    for (n, connection) in connections.into_iter().enumerate() {
        let mut task = accept().await;
        let head = task.head().await;
        assert!(head.contains(&format!("?{n} ")), "{n}: {head}");
        task.send(OK).await;
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
    let pause = stats(&fixture, 1).unwrap();
    assert_eq!((pause.holds, pause.released), (41, 41));
    until("the pause to be over", || !stats(&fixture, 1).unwrap().in_force).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    let mut task = accept().await;
    task.head().await;
    task.send(OK).await;
    assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    assert_eq!(fixture.stats().holds, 41);
}

#[tokio::test]
async fn a_release_may_be_made_faster_while_it_goes_on() {
    let backend = Backend::echo("task").await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connections = Vec::new();
    for n in 1..=20 {
        let mut connection = fixture.connect().await;
        connection.send(GET).await;
        connections.push(connection);
        held(&fixture, n).await;
    }
    operator.end(1, LONG);
    until("the release to begin", || stats(&fixture, 1).unwrap().ended).await;
    assert!(stats(&fixture, 1).unwrap().lasts_yet > LONG / 2);
    operator.end(1, SHORT);
    for connection in connections {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn those_held_go_to_whoever_serves_them_then() {
    let old = Backend::raw(|_| async {}).await;
    let new = Backend::echo("new").await;
    let (fixture, operator) = paused_fixture(Owners::all(old.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    held(&fixture, 1).await;
    fixture.owners.assign(2, &[]).await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    operator.end(1, Duration::ZERO);
    assert!(connection.rest().await.contains("new "));
    assert_eq!((fixture.stats().retried, fixture.stats().first_try_right), (0, 1));
}

#[tokio::test]
async fn several_workers_hold_and_let_go_as_one() {
    let (backend, arrivals) = recorder().await;
    let (fixture, operator) = paused_fixture(Owners::all(backend.address).await, |config| {
        config.workers = 3.try_into().unwrap();
        config.limits.paused_requests = 60;
    })
    .await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut clients = JoinSet::new();
    for n in 0..60 {
        let address = fixture.proxy.local_addr();
        clients.spawn(async move { talk(address, get(&format!("/kv/{n}")).as_bytes()).await });
    }
    held(&fixture, 60).await;
    // All workers share the limit.
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 503"));
    let ramp = Duration::from_secs(1);
    let began = Instant::now();
    operator.end(1, ramp);
    while let Some(response) = within("an answer", clients.join_next()).await {
        assert!(response.unwrap().starts_with("HTTP/1.1 200"));
    }
    let arrivals = arrivals.lock().unwrap();
    // No request is released early.
    let half = arrivals.iter().filter(|at| **at < began + ramp / 2).count();
    assert!(half <= 40, "{half}");
    assert!(began.elapsed() >= ramp.mul_f64(0.8));
}

#[tokio::test]
async fn a_hand_off_in_a_pause_keeps_the_order_of_both() {
    // If the slice is moving when the pause releases its requests, they wait for that too.
    let old = Backend::raw(|_| async {}).await;
    let (new, arrivals) = recorder().await;
    let (fixture, operator) = paused_fixture(Owners::all(old.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&fixture, 1).await;
    let mut connections = Vec::new();
    for n in 1..=9 {
        let mut connection = fixture.connect().await;
        connection.send(get(&format!("/kv/a?{n}"))).await;
        connections.push(connection);
        held(&fixture, n).await;
    }
    let from = (1, old.address);
    let to = (2, new.address);
    fixture
        .owners
        .hand_over(2, mandoline_core::model::hand_off::HandOffPhase::Releasing, from, to)
        .await;
    operator.end(1, Duration::ZERO);
    until("all to wait for their slice", || {
        fixture.stats().held == 9 && stats(&fixture, 1).unwrap().released == 9
    })
    .await;
    fixture.owners.assign(3, &[(0, 2, new.address)]).await;
    for connection in connections {
        assert!(connection.rest().await.starts_with("HTTP/1.1 200"));
    }
    assert_eq!(arrivals.lock().unwrap().len(), 9);
}
