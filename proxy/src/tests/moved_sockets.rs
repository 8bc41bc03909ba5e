//! Which tunnels a move closes.

use std::net::SocketAddr;
use std::sync::Arc;

use mandoline_core::model::abilities;
use mandoline_core::model::assignment::{Assignment, Replica};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use tokio::io::AsyncReadExt as _;

use super::harness::{
    Backend, Fixture, Owners, RawConnection, build_assignment, generation, until, within,
};
use super::tunnels::{AGREE, ASK, assert_echo, echo, open};
use crate::config::upgrade::OnMove;

/// A text frame that is not final. Its bytes are text, too.
const FRAME: &str = "\x01\x05hello";

/// Returns an assignment whose tasks have the mark of an agent.
pub(super) fn marked(number: u64, runs: &[(u64, u64, SocketAddr)]) -> Assignment {
    let mut assignment = build_assignment(number, runs);
    for task in assignment.tasks.values_mut() {
        Arc::make_mut(task).info.abilities.on_move = abilities::OnMove::CloseSockets;
    }
    assignment
}

async fn assert_closed(mut connection: RawConnection, case: &str) {
    let mut rest = connection.unread();
    within(case, connection.stream.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(rest, CLOSE_FOR_CLIENT, "{case}");
}

/// The proxy looks for a move before it copies, so an echo shows that it has found none.
async fn assert_open(connection: &mut RawConnection) {
    assert_echo(connection, FRAME).await;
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
        let new = Backend::unused_address().await;
        let owners = Owners::none();
        let make = if is_marked { marked } else { build_assignment };
        owners.publish(Assignment { spill, ..make(1, &[(0, 1, old.address)]) }).await;
        let fixture = Fixture::with(owners, |config| {
            config.routes[0].options.on_move = on_move;
            config.routes[0].options.llm = Some(is_llm);
        });
        let mut connection = open(&fixture).await;
        assert_open(&mut connection).await;
        fixture.owners.publish(Assignment { spill, ..make(2, &[(0, 2, new)]) }).await;
        if is_closed {
            assert_closed(connection, case).await;
            until(case, || fixture.stats().tunnels_moved == 1).await;
        } else {
            assert_open(&mut connection).await;
        }
    }
}

#[tokio::test]
async fn only_the_loss_of_its_own_key_closes_a_websocket() {
    let server = echo().await;
    let other = Backend::unused_address().await;
    let owners = Owners::none();
    let at = server.address;
    let key = SliceKey::of(b"a").0;
    owners.publish(marked(1, &[(0, 1, at)])).await;
    let fixture = Fixture::new(owners);
    let mut connections = [open(&fixture).await, open(&fixture).await];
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
        fixture.owners.publish(assignment).await;
        assert_open(&mut connections[0]).await;
    }
    fixture.owners.publish(marked(7, &[(0, 3, at), (key, 2, other), (key + 1, 3, at)])).await;
    for connection in connections {
        assert_closed(connection, "the move").await;
    }
}

#[tokio::test]
async fn a_key_that_moves_during_the_handshake_closes_the_new_websocket() {
    let (server, mut accept) = Backend::manual().await;
    let owners = Owners::none();
    owners.publish(marked(1, &[(0, 1, server.address)])).await;
    let fixture = Fixture::new(owners);
    let mut client = fixture.connect().await;
    client.send(ASK).await;
    let mut task = accept().await;
    task.head().await;
    // The task stays in the job, so the proxy waits for its answer.
    let other = Backend::unused_address().await;
    fixture.owners.publish(marked(2, &[(0, 2, other), (u64::MAX, 1, server.address)])).await;
    task.send(AGREE).await;
    assert!(client.head().await.starts_with("HTTP/1.1 101 "));
    assert_closed(client, "the close frame").await;
}
