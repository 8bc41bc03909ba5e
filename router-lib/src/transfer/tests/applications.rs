//! Applications that fail, panic or never return.

use tokio::time::Instant;

use crate::transfer::pull::PullError;
use crate::transfer::send_window::SOON;
use crate::transfer::serve::NotSent;
use crate::transfer::tests::kit::{
    App, MIB, NEW, Old, TEST_TIMEOUT, Way, bulk_fails, code, hand_off, later, soon,
};
use crate::transfer::{Limits, Pass, RefusalCode};

#[tokio::test]
async fn an_export_that_panics_fails_or_never_returns_ends_typed() {
    for (way, expected) in [
        (Way::Panics, RefusalCode::ExportPanicked),
        (Way::Fails, RefusalCode::ExportFailed),
        (Way::Hangs, RefusalCode::ExportStalled),
    ] {
        // A panic with a backtrace takes a while, too.
        let stall = if way == Way::Hangs { SOON } else { TEST_TIMEOUT };
        let limits = Limits { stall, ..Limits::default() };
        let old = Old::serve_with(App::new(2 * MIB, 0).exporting(way), limits).await;
        let puller = old.puller();
        let mut import = puller.begin(NEW, Some(old.origin()), hand_off(7));
        let refused = bulk_fails(&mut import).await;
        assert_eq!(code(&refused), expected);
        assert_eq!(puller.pulled().empty_starts, 1);
        drop(import);
        old.app.called("discard").await;
        assert!(!old.app.calls().contains(&"imported bulk".to_owned()));
    }
}

#[tokio::test]
async fn a_last_pass_that_fails_is_not_waited_for() {
    let old = Old::serve(App::new(0, 10).exporting(Way::Stops)).await;
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    old.is_due(Pass::Last);
    // The hand-off is aborted during the last pass.
    let (last, sent) = soon("both ends", async {
        tokio::join!(import.last(later()), async {
            old.end_hand_off();
            old.exports.sent(hand_off(7).id).await
        })
    })
    .await;
    assert_eq!(code(&last.unwrap_err()), RefusalCode::Over);
    assert_eq!(sent, Err(NotSent::Over(hand_off(7).id)));
}

#[tokio::test]
async fn exports_that_never_return_keep_others_waiting_only_so_long() {
    let limits = Limits { stall: SOON, ..Limits::default() };
    let old = Old::serve_with(App::new(10, 0).exporting(Way::Hangs), limits).await;
    let leaving = old.outgoing.borrow().hand_offs[&hand_off(7).id];
    old.outgoing.send_modify(|outgoing| {
        outgoing.hand_offs = (0..=7).map(|n| (hand_off(n).id, leaving)).collect();
        outgoing.hand_offs.insert(hand_off(100).id, leaving);
    });
    for number in 0..=7 {
        let mut import = old.puller().begin(NEW, Some(old.origin()), hand_off(number));
        let refused = bulk_fails(&mut import).await;
        assert_eq!(
            refused.to_string(),
            format!("refused: the export has written nothing for {SOON:?}")
        );
    }
    let mut import = old.puller().begin(NEW, Some(old.origin()), hand_off(100));
    let refused = bulk_fails(&mut import).await;
    assert!(refused.to_string().contains("timed out waiting for other exports"), "{refused}");
}

#[tokio::test]
async fn an_import_that_panics_fails_stops_or_never_returns_ends_typed() {
    type Check = fn(&PullError) -> bool;
    let cases: [(Way, Check); 4] = [
        (Way::Panics, |error| matches!(error, PullError::Panicked)),
        (
            Way::Fails,
            |error| matches!(error, PullError::Import(why) if why.to_string() == "no more ink"),
        ),
        (
            Way::Stops,
            |error| matches!(error, PullError::Import(why) if why.to_string().contains("unread")),
        ),
        (Way::Hangs, |error| matches!(error, PullError::TimedOut(_))),
    ];
    for (way, is_expected) in cases {
        let limits = Limits { resume_within: SOON, ..Limits::default() };
        let old = Old::serve_with(App::new(16 * MIB, 0).importing(way), limits).await;
        let mut import = old.import();
        let until = if way == Way::Hangs { Instant::now() + 4 * SOON } else { later() };
        let error = soon("a pass that fails", import.bulk(until)).await.unwrap_err();
        assert!(is_expected(&error), "{error:?}");
        drop(import);
        old.app.go_on();
        old.app.called("discard").await;
    }
}
