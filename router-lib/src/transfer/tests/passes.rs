//! Transfers that succeed, at once or after a wait.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mandoline_distributor::connect::Connector;
use mandoline_proto::transfer::CHUNK_MAX_BYTES;
use tonic::transport::ClientTlsConfig;

use crate::transfer::pull::{Origin, PullError, PullStats, Puller};
use crate::transfer::tests::kit::{App, MIB, NEW, Old, Way, hand_off, later, soon};
use crate::transfer::{AHEAD_MAX_BYTES, Pass, PassStats};

async fn moves(size: u64) {
    let old = Old::serve(App::new(size, 1_000)).await;
    let puller = old.puller();
    let mut import = puller.begin(NEW, Some(old.origin()), hand_off(7));
    let moved = soon("the bulk pass", import.bulk(later())).await.unwrap();
    assert_eq!(moved, PassStats { bytes: size, resumed: 0 });
    assert!(old.app.ahead.load(Ordering::SeqCst) <= AHEAD_MAX_BYTES as u64);
    old.is_due(Pass::Last);
    let (last, sent) = soon("the last pass", async {
        tokio::join!(import.last(later()), old.exports.sent(hand_off(7).id))
    })
    .await;
    assert_eq!((last.unwrap().bytes, sent.unwrap().bytes), (1_000, 1_000));
    old.end_hand_off();
    import.keep().await.unwrap();
    old.app.called("exported").await;
    let mut calls = old.app.calls();
    calls.retain(|call| call != "exported");
    let expected =
        "export bulk,import bulk,imported bulk,export last,import last,imported last,keep";
    let mut expected: Vec<_> = expected.split(',').collect();
    // The two sides begin at the same time.
    calls.sort();
    expected.sort_unstable();
    assert_eq!(calls, expected);
    let pulled = PullStats { passes: 2, bytes: size + 1_000, resumed: 0, empty_starts: 0 };
    assert_eq!(puller.pulled(), pulled);
}

#[tokio::test]
async fn a_mebibyte_moves() {
    moves(MIB).await;
}

#[tokio::test]
async fn a_task_with_tls_pulls_from_a_plain_port_on_loopback() {
    for host in ["127.0.0.1", "localhost"] {
        let old = Old::serve(App::new(1_000, 0)).await;
        let address = old.address.as_str().replace("127.0.0.1", host).parse().unwrap();
        let connector = Connector::default().with_tls(ClientTlsConfig::new());
        let puller = Puller::new("kv".parse().unwrap(), Arc::<App>::clone(&old.app), connector);
        let mut import = puller.begin(NEW, Some(Origin { address, ..old.origin() }), hand_off(7));
        let moved = soon("the bulk pass", import.bulk(later())).await.expect(host);
        assert_eq!(moved.bytes, 1_000, "{host}");
    }
}

#[tokio::test]
async fn sixty_four_mebibytes_move_and_the_export_is_never_far_ahead() {
    moves(64 * MIB).await;
}

#[tokio::test]
async fn nothing_moves_too() {
    moves(0).await;
}

#[tokio::test]
async fn an_import_that_is_slow_makes_the_export_wait() {
    let old = Old::serve(App::new(8 * MIB, 0).importing(Way::Hangs)).await;
    let mut import = old.import();
    let bulk = import.bulk(later());
    let hangs = async {
        // The import hangs after half. The export continues up to its limit. One chunk is not being
        // read, since the import hangs between two.
        let bound = 4 * MIB + (AHEAD_MAX_BYTES - CHUNK_MAX_BYTES) as u64;
        while old.app.written.load(Ordering::SeqCst) < bound {
            tokio::task::yield_now().await;
        }
        assert!(old.app.ahead.load(Ordering::SeqCst) <= AHEAD_MAX_BYTES as u64);
        old.app.go_on();
    };
    let (moved, ()) = soon("a slow import", async { tokio::join!(bulk, hangs) }).await;
    assert_eq!(moved.unwrap().bytes, 8 * MIB);
    assert!(old.app.ahead.load(Ordering::SeqCst) <= AHEAD_MAX_BYTES as u64);
}

#[tokio::test]
async fn a_last_pass_that_is_asked_for_too_early_waits_for_its_time() {
    let old = Old::serve(App::new(10, 20)).await;
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    let (last, ()) = soon("the last pass", async {
        tokio::join!(import.last(later()), async {
            tokio::task::yield_now().await;
            old.is_due(Pass::Last);
        })
    })
    .await;
    assert_eq!(last.unwrap().bytes, 20);
}

#[tokio::test]
async fn a_hand_off_that_is_not_known_yet_is_waited_for() {
    let old = Old::serve(App::new(10, 20)).await;
    let leaving = old.outgoing.borrow().hand_offs[&hand_off(7).id];
    let mut import = old.puller().begin(NEW, Some(old.origin()), hand_off(8));
    let (bulk, ()) = soon("the bulk pass", async {
        tokio::join!(import.bulk(later()), async {
            tokio::task::yield_now().await;
            old.outgoing.send_modify(|outgoing| {
                outgoing.known.number = 8;
                outgoing.hand_offs.insert(hand_off(8).id, leaving);
            });
        })
    })
    .await;
    assert_eq!(bulk.unwrap().bytes, 10);
}

#[tokio::test]
async fn after_the_bulk_pass_alone_an_affinity_slice_is_kept_and_an_exclusive_one_is_not() {
    let old = Old::serve(App::new(10, 20)).await;
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    assert!(matches!(import.keep().await, Err(PullError::NoBulk)));
    old.app.called("discard").await;
    let old = Old::serve(App::new(10, 20)).await;
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    import.keep_bulk().await.unwrap();
    assert_eq!(old.app.calls().last().unwrap(), "keep");
    assert!(matches!(old.import().keep_bulk().await, Err(PullError::NoBulk)));
}
