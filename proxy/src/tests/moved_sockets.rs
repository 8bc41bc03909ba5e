//! Which tunnels a move closes.

use std::net::SocketAddr;
use std::sync::Arc;

use mandoline_core::assignment::{Assignment, Replica};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::sockets::CLOSE_ON_MOVE;
use mandoline_core::spec::Ratio;
use mandoline_core::task::SessionId;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use tokio::io::AsyncReadExt as _;

use super::harness::{Backend, Owners, Stage, Wire, generation, made, until, within};
use super::tunnels::{AGREE, ASK, echo, open, says};
use crate::config::upgrade::OnMove;

/// A text frame that is not final. Its bytes are text, too.
const FRAME: &str = "\x01\x05hello";

/// Returns an assignment whose tasks have the mark of an agent.
pub(super) fn marked(number: u64, runs: &[(u64, u64, SocketAddr)]) -> Assignment {
    let mut assignment = made(number, runs);
    let (label, value) = CLOSE_ON_MOVE;
    for task in assignment.tasks.values_mut() {
        Arc::make_mut(task).info.labels.insert(label.to_owned(), value.to_owned());
    }
    assignment
}

async fn assert_closed(mut wire: Wire, case: &str) {
    let mut rest = wire.unread();
    within(case, wire.stream.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(rest, CLOSE_FOR_CLIENT, "{case}");
}

/// The proxy looks for a move before it copies, so an echo shows that it has found none.
async fn assert_open(wire: &mut Wire) {
    says(wire, FRAME).await;
}

#[tokio::test]
async fn the_mark_and_the_route_decide_whether_a_move_closes_a_websocket() {
    let close = Some(OnMove::Close);
    let keep = Some(OnMove::Keep);
    let spill = Some(Ratio::percent(115));
    let cases = [
        ("a marked task", true, None, None, false, true),
        ("another task", false, None, None, false, false),
        ("a job with spill", true, None, spill, false, false),
        ("an llm route", true, None, None, true, false),
        ("a route that keeps", true, keep, None, false, false),
        ("a route that closes", false, close, None, false, true),
        ("a route that closes, with spill", false, close, spill, false, true),
        ("an llm route that closes", false, close, None, true, true),
    ];
    for (case, is_marked, on_move, spill, is_llm, is_closed) in cases {
        let old = echo().await;
        let new = Backend::nobody().await;
        let owners = Owners::none();
        let make = if is_marked { marked } else { made };
        owners.tell(Assignment { spill, ..make(1, &[(0, 1, old.address)]) }).await;
        let stage = Stage::with(owners, |config| {
            config.routes[0].options.on_move = on_move;
            config.routes[0].options.llm = Some(is_llm);
        });
        let mut wire = open(&stage).await;
        assert_open(&mut wire).await;
        stage.owners.tell(Assignment { spill, ..make(2, &[(0, 2, new)]) }).await;
        if is_closed {
            assert_closed(wire, case).await;
            until(case, || stage.stats().tunnels_moved == 1).await;
        } else {
            assert_open(&mut wire).await;
        }
    }
}

#[tokio::test]
async fn only_the_loss_of_its_own_key_closes_a_websocket() {
    let server = echo().await;
    let other = Backend::nobody().await;
    let owners = Owners::none();
    let at = server.address;
    let key = SliceKey::of(b"a").0;
    owners.tell(marked(1, &[(0, 1, at)])).await;
    let stage = Stage::new(owners);
    let mut wires = [open(&stage).await, open(&stage).await];
    let mut replicated = marked(5, &[(0, 1, at), (key + 1, 2, other)]);
    let replica = |session| Replica { session: SessionId(session), since: generation(5) };
    replicated.slices.value_at_mut(0).replicas = [2, 1].map(replica).into_iter().collect();
    let harmless = [
        marked(2, &[(0, 1, at), (key, 1, at), (key + 1, 1, at)]),
        marked(3, &[(0, 2, other), (key, 1, at), (key + 1, 2, other)]),
        marked(4, &[(0, 1, at)]),
        replicated,
        // The next agent of the same server.
        marked(6, &[(0, 3, at)]),
    ];
    for assignment in harmless {
        stage.owners.tell(assignment).await;
        assert_open(&mut wires[0]).await;
    }
    stage.owners.tell(marked(7, &[(0, 3, at), (key, 2, other), (key + 1, 3, at)])).await;
    for wire in wires {
        assert_closed(wire, "the move").await;
    }
}

#[tokio::test]
async fn a_key_that_moves_during_the_handshake_closes_the_new_websocket() {
    let (server, mut accept) = Backend::played().await;
    let owners = Owners::none();
    owners.tell(marked(1, &[(0, 1, server.address)])).await;
    let stage = Stage::new(owners);
    let mut client = stage.connect().await;
    client.send(ASK).await;
    let mut task = accept().await;
    task.head().await;
    // The task stays in the job, so the proxy waits for its answer.
    let other = Backend::nobody().await;
    stage.owners.tell(marked(2, &[(0, 2, other), (u64::MAX, 1, server.address)])).await;
    task.send(AGREE).await;
    assert!(client.head().await.starts_with("HTTP/1.1 101 "));
    assert_closed(client, "the close frame").await;
}
