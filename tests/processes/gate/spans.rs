//! An operator follows a request and a move through the debug logs.

use mandoline::SliceKey;
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::{Value, json};

use crate::gate::scene::{Caller, Scene};
use crate::gate::{CLOSE, EXCLUSIVE};

#[test]
fn a_request_and_its_move_have_the_same_fields_in_all_processes() {
    let scene = Scene::with_node(SingleNode::start_logging("debug"), EXCLUSIVE, "debug");
    let (a, b) = scene.two_gates();
    let mut long_request = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(long_request.status(), 200);
    scene.pin(&b);
    until("the move to wait", || {
        scene.run("explain rooms ann").contains("waits for 1").then_some(())
    });

    let (proxy, front) = scene.proxy();
    assert_eq!(Caller::send(front, "/ann", &format!("x-request-id: r1\r\n{CLOSE}")).status(), 200);
    let request = until_span(&proxy, "Task chosen", |span| span["request_id"] == "r1");
    assert_eq!(request["key"], SliceKey::of(b"ann").to_string());
    assert_eq!(
        request,
        until_span(&a.agent, "Request admitted", |span| span["request_id"] == "r1")
    );

    let its_move = json!({"name": "move", "job": "rooms", "hand_off": request["hand_off"]});
    until_span(&scene.node.process, "Phase committed", |span| *span == its_move);
    until_span(&b.agent, "Task prepares for a slice", |span| *span == its_move);
    a.server.finish_slow_request();
    until_span(&a.agent, "Task releases a slice", |span| *span == its_move);
}

/// Waits for an event with this message in a matching span, and returns the span.
fn until_span(process: &Process, message: &str, matches: impl Fn(&Value) -> bool) -> Value {
    until(message, || {
        let log = process.stderr();
        let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let events = events.filter(|event| event["fields"]["message"] == message);
        events.map(|mut event| event["span"].take()).find(&matches)
    })
}
