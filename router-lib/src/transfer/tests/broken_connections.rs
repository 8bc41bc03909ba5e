//! Connections that break, and peers that stay away.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mandoline_core::model::task::Address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::transfer::Limits;
use crate::transfer::pull::{Origin, PullError, PullStats};
use crate::transfer::send_window::SOON;
use crate::transfer::tests::kit::{
    App, MIB, NEW, OLD, Old, Way, bulk_fails, hand_off, later, puller, soon,
};

/// Relays bytes, and breaks each connection after a set number of bytes to the puller. After the
/// last number it stays open. After a break it can refuse connections until the test allows them.
struct Relay {
    address: Address,
    passed: watch::Sender<u32>,
    pass: CancellationToken,
    task: JoinHandle<()>,
}

impl Relay {
    async fn to(target: &Address, breaks: &'static [u64], waits: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let passed = watch::Sender::new(0);
        let pass = CancellationToken::new();
        let target = target.clone();
        let passing = pass.clone();
        let counted = passed.clone();
        let task = tokio::spawn(async move {
            let mut breaks = breaks.iter();
            loop {
                let (near, _) = listener.accept().await.unwrap();
                if waits && *counted.borrow() > 0 {
                    passing.cancelled().await;
                }
                let far = TcpStream::connect(target.as_str()).await.unwrap();
                let max_bytes = breaks.next().copied().unwrap_or(u64::MAX);
                relay(near, far, max_bytes).await;
                counted.send_modify(|passed| *passed += 1);
            }
        });
        Self { address, passed, pass, task }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(near: TcpStream, far: TcpStream, max_bytes: u64) {
    let (mut near_read, mut near_write) = near.into_split();
    let (far_read, mut far_write) = far.into_split();
    let down = async {
        let mut far_read = far_read.take(max_bytes);
        tokio::io::copy(&mut far_read, &mut near_write).await
    };
    tokio::select! {
        _ = tokio::io::copy(&mut near_read, &mut far_write) => {}
        _ = down => {}
    }
    // The rest may be lost, as on a broken connection.
    far_write.shutdown().await.ok();
}

#[tokio::test]
async fn broken_connections_in_the_middle_cost_what_was_under_way_and_no_more() {
    let old = Old::serve(App::new(16 * MIB, 0)).await;
    let relay = Relay::to(&old.address, &[5_000_000, 400_000, 3_000_000], false).await;
    let puller = old.puller();
    let origin = Origin { address: relay.address.clone(), party: OLD };
    let mut import = puller.begin(NEW, Some(origin), hand_off(7));
    let moved = soon("the bulk pass", import.bulk(later())).await.unwrap();
    assert_eq!(moved.bytes, 16 * MIB);
    assert!((1..=3).contains(&moved.resumed), "{moved:?}");
    assert_eq!(*relay.passed.borrow(), 3);
    // Once each: no pass started again.
    let mut calls = old.app.calls();
    calls.sort();
    assert_eq!(calls, ["export bulk", "import bulk", "imported bulk"]);
}

#[tokio::test]
async fn a_puller_that_was_away_for_too_long_begins_anew() {
    let limits = Limits { resume_within: SOON, ..Limits::default() };
    let old = Old::serve_with(App::new(16 * MIB, 0), limits).await;
    let relay = Relay::to(&old.address, &[3_000_000], true).await;
    let origin = Origin { address: relay.address.clone(), party: OLD };
    let mut import = old.puller().begin(NEW, Some(origin), hand_off(7));
    // The relay counts bytes that were read twice.
    let back = async {
        old.app.called("nobody wants it").await;
        old.app.written.store(0, Ordering::SeqCst);
        old.app.read.store(0, Ordering::SeqCst);
        relay.pass.cancel();
    };
    let (moved, ()) =
        soon("the bulk pass", async { tokio::join!(import.bulk(later()), back) }).await;
    assert_eq!(moved.unwrap().bytes, 16 * MIB);
    let calls = old.app.calls();
    let count = |call: &str| calls.iter().filter(|recorded| *recorded == call).count();
    assert_eq!((count("export bulk"), count("import bulk"), count("broken bulk")), (2, 2, 1));
    assert_eq!((count("imported bulk"), count("discard")), (1, 0));
}

#[tokio::test]
async fn a_peer_that_is_lost_means_an_empty_start_and_is_counted() {
    let app = Arc::new(App::new(10, 0));
    // Bound, so that no other process takes the port, but not listening.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string().parse().unwrap();
    let puller = puller(&app);
    let mut import = puller.begin(NEW, Some(Origin { address, party: OLD }), hand_off(7));
    let lost = bulk_fails(&mut import).await;
    assert!(matches!(lost, PullError::Lost { tries: 8, .. }), "{lost:?}");
    assert!(lost.to_string().contains("refused"), "{lost}");
    assert_eq!(puller.pulled(), PullStats { empty_starts: 1, ..PullStats::default() });
    assert!(matches!(import.last(later()).await, Err(PullError::NoBulk)));
    assert!(matches!(import.keep().await, Err(PullError::NoBulk)));
    app.called("discard").await;
    let mut import = puller.begin(NEW, None, hand_off(7));
    assert!(matches!(bulk_fails(&mut import).await, PullError::NoAddress));
}

#[tokio::test]
async fn a_puller_that_leaves_ends_the_export_and_what_it_had_is_discarded() {
    let limits = Limits { resume_within: SOON, ..Limits::default() };
    let app = App::new(16 * MIB, 0).importing(Way::Hangs);
    let old = Old::serve_with(app, limits).await;
    let mut import = old.import();
    let leave = async {
        while old.app.read.load(Ordering::SeqCst) < 8 * MIB {
            tokio::task::yield_now().await;
        }
    };
    soon("half of it", async {
        tokio::select! {
            moved = import.bulk(later()) => panic!("it hangs: {moved:?}"),
            () = leave => {}
        }
    })
    .await;
    drop(import);
    old.app.called("nobody wants it").await;
    // Not before the import has returned.
    assert!(!old.app.calls().contains(&"discard".to_owned()));
    old.app.go_on();
    old.app.called("discard").await;
    let calls = old.app.calls();
    let at = |call: &str| calls.iter().position(|recorded| recorded == call).unwrap();
    assert!(at("broken bulk") < at("discard"), "{calls:?}");
}
