//! Limits on the number, the size and the waiting time of held requests.

use std::time::Duration;

use mandoline_core::pause_flags::PauseOrder;
use tokio::time::Instant;

use crate::tests::harness::{Backend, Owners, Setup};
use crate::tests::pauses::{GET, LONG, SHORT, get, held, in_force, order, paused_stage, stats};

#[tokio::test]
async fn past_its_bounds_a_pause_holds_nobody_more_and_says_for_how_long() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| {
        config.limits.paused_requests = 2;
        config.limits.held_requests = 3;
    };
    let (stage, operator) = paused_stage(Owners::all(backend.address).await, bounds).await;
    let lasts = Duration::from_secs(100);
    let began = Instant::now();
    operator.add(1, PauseOrder { release_over: lasts, ..order("path=/kv/a", lasts) });
    operator.add(2, order("path=/kv/b", LONG));
    in_force(&stage, 2).await;
    let mut wires = Vec::new();
    for n in 1..=2 {
        let mut wire = stage.connect().await;
        wire.send(GET).await;
        wires.push(wire);
        held(&stage, n).await;
    }
    let answer = stage.talk(GET).await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    let (_, after) = answer.split_once("retry-after: ").unwrap();
    let seconds: u64 = after.split_once("\r\n").unwrap().0.parse().unwrap();
    let least = 199_u64.saturating_sub(began.elapsed().as_secs());
    assert!((least..=200).contains(&seconds), "{answer}");
    assert!(
        answer.contains("pause p1 is holding these requests and the queue is full (2)"),
        "{answer}"
    );
    assert!(answer.contains("`mandoline pause end p1`"), "{answer}");
    // A request outside of one pause may be in the scope of another.
    let mut wire = stage.connect().await;
    wire.send(get("/kv/b")).await;
    wires.push(wire);
    held(&stage, 3).await;
    let answer = stage.talk(&get("/kv/b")).await;
    assert!(
        answer.contains("pause p2 is holding these requests and the queue is full (3)"),
        "{answer}"
    );
    assert_eq!((stats(&stage, 1).unwrap().refused, stats(&stage, 2).unwrap().refused), (1, 1));
    assert_eq!(stage.stats().holds_refused, 2);
    // A client that disconnects makes space for another.
    drop(wires.remove(0));
    held(&stage, 2).await;
    let mut wire = stage.connect().await;
    wire.send(GET).await;
    wires.push(wire);
    held(&stage, 3).await;
    operator.end(1, Duration::ZERO);
    operator.end(2, Duration::ZERO);
    for wire in wires {
        assert!(wire.rest().await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn past_its_bytes_a_pause_holds_nobody_more() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| config.limits.paused_bytes = 10_000;
    let (stage, operator) = paused_stage(Owners::all(backend.address).await, bounds).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&stage, 1).await;
    let long = GET.replace("host: a", &format!("host: a\r\nx-long: {}", "x".repeat(9_000)));
    let mut wire = stage.connect().await;
    wire.send(&long).await;
    held(&stage, 1).await;
    let answer = stage.talk(&long).await;
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("(10000 bytes)"), "{answer}");
    operator.end(1, Duration::ZERO);
    assert!(wire.rest().await.starts_with("HTTP/1.1 200"));
    assert_eq!((stage.stats().held_bytes, stats(&stage, 1).unwrap().held_bytes), (0, 0));
}

#[tokio::test]
async fn no_request_is_held_for_longer_than_it_may_be() {
    let backend = Backend::echo("task").await;
    let bounds = |config: &mut Setup| config.timeouts.pause = SHORT;
    let (stage, operator) = paused_stage(Owners::all(backend.address).await, bounds).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&stage, 1).await;
    let before = Instant::now();
    let answer = stage.talk(GET).await;
    assert!(before.elapsed() >= SHORT);
    assert!(
        answer.starts_with("HTTP/1.1 503") && answer.contains("the longest allowed"),
        "{answer}"
    );
    let pause = stats(&stage, 1).unwrap();
    assert_eq!((pause.late, pause.held, pause.held_bytes), (1, 0, 0));
}

#[tokio::test]
async fn a_client_of_grpc_is_held_for_as_long_as_it_waits() {
    let backend = Backend::echo("task").await;
    let (stage, operator) = paused_stage(Owners::all(backend.address).await, |_| {}).await;
    operator.add(1, order("job=kv", LONG));
    in_force(&stage, 1).await;
    let call = |timeout: &str| {
        GET.replace("GET", "POST").replace(
            "host: a",
            &format!("host: a\r\ncontent-type: application/grpc\r\ngrpc-timeout: {timeout}"),
        )
    };
    let answer = stage.talk(&call("200m")).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("grpc-status: 4"), "{answer}");
    assert!(answer.contains("content-type: application/grpc"), "{answer}");
    assert_eq!((stats(&stage, 1).unwrap().late, stage.stats().failed), (1, 1));
    // If the client's timeout is longer, its request is released, and the task gets the remaining
    // time.
    let mut wire = stage.connect().await;
    let began = Instant::now();
    wire.send(call("50S")).await;
    held(&stage, 1).await;
    operator.end(1, Duration::ZERO);
    let answer = wire.rest().await;
    let (_, left) = answer.split_once("grpc-timeout: ").unwrap();
    let left: u64 = left.split_once("u\n").unwrap().0.parse().unwrap();
    let used = Duration::from_secs(50).saturating_sub(Duration::from_micros(left));
    assert!(!used.is_zero() && used <= began.elapsed(), "{left}");
}
