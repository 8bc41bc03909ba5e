//! Pulls by or from the wrong process, or at the wrong time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mandoline_core::model::task::SessionId;
use mandoline_distributor::connect::Connector;
use mandoline_proto::task_secret::TaskSecret;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::transfer::pull::{Origin, PullError, Puller};
use crate::transfer::send_window::SOON;
use crate::transfer::serve::{Exports, NotSent, PendingExports};
use crate::transfer::tests::kit::{
    App, MIB, NEW, OLD, Old, Way, bulk_fails, code, hand_off, later, puller, serve, soon,
};
use crate::transfer::{Limits, Party, Pass, RefusalCode, State};

#[tokio::test]
async fn whoever_is_not_meant_is_refused() {
    let old = Old::serve(App::new(10, 0)).await;
    let other = |party: Party| Party { incarnation: 0xFF, ..party };
    // Another process has taken the address over.
    let origin = Origin { party: other(OLD), ..old.origin() };
    let mut import = old.puller().begin(NEW, Some(origin), hand_off(7));
    let refused = bulk_fails(&mut import).await;
    assert_eq!(code(&refused), RefusalCode::WrongServer);
    let meant = "session s1 of process 00000000000000ff of job kv";
    let found = "but this is session s1";
    let message = refused.to_string();
    assert!(message.contains(meant) && message.contains(found), "{message}");
    // An ended session of the same process.
    let party = Party { session: SessionId(9), ..OLD };
    let origin = Origin { party, ..old.origin() };
    let mut import = old.puller().begin(NEW, Some(origin), hand_off(7));
    assert_eq!(code(&bulk_fails(&mut import).await), RefusalCode::WrongServer);
    // The puller is another process with the same session, or another session.
    for party in [other(NEW), Party { session: SessionId(3), ..NEW }] {
        let mut import = old.puller().begin(party, Some(old.origin()), hand_off(7));
        assert_eq!(code(&bulk_fails(&mut import).await), RefusalCode::NotThePeer);
    }
    // Another job.
    let state: Arc<dyn State> = Arc::<App>::clone(&old.app);
    let elsewhere = Puller::new("other".parse().unwrap(), state, Connector::default());
    let mut import = elsewhere.begin(NEW, Some(old.origin()), hand_off(7));
    assert_eq!(code(&bulk_fails(&mut import).await), RefusalCode::WrongServer);
    // A task without a session answers no pull.
    old.outgoing.send_modify(|outgoing| outgoing.me = None);
    let refused = bulk_fails(&mut old.import()).await;
    assert_eq!(code(&refused), RefusalCode::WrongServer);
    assert!(!old.app.calls().contains(&"export bulk".to_owned()));
}

#[tokio::test]
async fn a_task_proves_that_the_hand_off_names_it() {
    let secrets = [TaskSecret::random(), TaskSecret::random()];
    let key = |nth: usize| secrets[nth].pull_key_pair();
    let with = |token: &str| Connector::default().with_token(token).unwrap();
    let no_signature = "lacks the signature of session s2";
    let no_token = "requires its cluster's token";
    // Whether the labels have the first key, the token and the key of the puller, and the refusal.
    for (has_key, token, signs, refused) in [
        (true, "other", Some(0), ""),
        (true, "same", Some(0), ""),
        (true, "same", None, no_signature),
        (true, "same", Some(1), no_signature),
        (true, "other", None, no_token),
        // A task of 0.1.1 has no key if its labels left no room.
        (false, "same", None, ""),
        (false, "same", Some(0), ""),
        (false, "other", None, no_token),
        (false, "other", Some(0), "has no key to sign its pulls: give it the token"),
    ] {
        let limits = Limits { tries: 1, ..Limits::default() };
        let old = Old::serve_to(App::new(10, 0), limits, with("same").admit()).await;
        old.outgoing.send_modify(|outgoing| {
            let leaving = outgoing.hand_offs.get_mut(&hand_off(7).id).unwrap();
            leaving.key = has_key.then(|| key(0).public());
        });
        let state: Arc<dyn State> = Arc::<App>::clone(&old.app);
        let puller = Puller::with_limits("kv".parse().unwrap(), state, with(token), limits);
        let puller = match signs {
            Some(nth) => puller.with_key(key(nth)),
            None => puller,
        };
        let mut import = puller.begin(NEW, Some(old.origin()), hand_off(7));
        let pulled = soon("the pass", import.bulk(later())).await;
        let why = pulled.err().map(|error| error.to_string()).unwrap_or_default();
        assert_eq!(why.is_empty(), refused.is_empty(), "{why}");
        assert!(why.contains(refused), "{why} has no {refused}");
        assert_eq!(old.app.calls().contains(&"export bulk".to_owned()), refused.is_empty());
    }
}

#[tokio::test]
async fn a_hand_off_that_is_over_moves_nothing_and_is_no_empty_start() {
    let old = Old::serve(App::new(16 * MIB, 0).importing(Way::Hangs)).await;
    let puller = old.puller();
    let mut before = puller.begin(NEW, Some(old.origin()), hand_off(6));
    assert_eq!(code(&bulk_fails(&mut before).await), RefusalCode::Over);
    let mut import = puller.begin(NEW, Some(old.origin()), hand_off(7));
    let abort = async {
        while old.app.read.load(Ordering::SeqCst) < 8 * MIB {
            tokio::task::yield_now().await;
        }
        old.end_hand_off();
        // The export ends even without a reader.
        old.app.called("nobody wants it").await;
        old.app.called("exported").await;
        old.app.go_on();
    };
    let (result, ()) = soon("the end", async { tokio::join!(import.bulk(later()), abort) }).await;
    assert_eq!(code(&result.unwrap_err()), RefusalCode::Over);
    drop(import);
    old.app.called("discard").await;
    assert_eq!(puller.pulled().empty_starts, 0);
    assert_eq!(old.exports.sent(hand_off(7).id).await, Err(NotSent::Over(hand_off(7).id)));
}

#[tokio::test]
async fn a_bulk_pass_comes_no_more_once_the_slice_is_released() {
    let old = Old::serve(App::new(10, 20)).await;
    old.is_due(Pass::Last);
    let refused = bulk_fails(&mut old.import()).await;
    assert_eq!(code(&refused), RefusalCode::Over);
    assert!(refused.to_string().contains("the bulk pass of hand-off 1.7/0000000000000000 is over"));
    // So the release does not wait.
    assert_eq!(old.exports.sent(hand_off(7).id).await, Err(NotSent::NoBulk(hand_off(7).id)));
}

#[tokio::test]
async fn a_last_pass_that_does_not_become_due_is_given_up() {
    let limits = Limits { due_within: SOON, ..Limits::default() };
    let old = Old::serve_with(App::new(10, 20), limits).await;
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    let late = soon("the last pass", import.last(later())).await.unwrap_err();
    let PullError::Lost { problem, .. } = &late else { panic!("{late:?}") };
    assert_eq!(problem, "the last pass is not due yet");
    // The bulk pass is useless without it.
    assert!(matches!(import.keep_bulk().await, Err(PullError::NoBulk)));
}

#[tokio::test]
async fn a_last_pass_under_a_lease_waits_until_its_timeout() {
    let limits = Limits { due_within: SOON, tries: 1, ..Limits::default() };
    let old = Old::serve_with(App::new(10, 20), limits).await;
    let state = Arc::<App>::clone(&old.app);
    let puller = Puller::with_limits("kv".parse().unwrap(), state, Connector::default(), limits);
    let mut import = puller.begin(NEW, Some(old.origin()), hand_off(7)).under_lease();
    import.bulk(later()).await.unwrap();
    let late = import.last(Instant::now() + 4 * SOON).await.unwrap_err();
    assert!(matches!(late, PullError::TimedOut(_)), "{late:?}");
}

#[tokio::test]
async fn a_task_without_an_exporter_says_so() {
    let (_, watched) = watch::channel(PendingExports::default());
    let exports = Exports::new("kv".parse().unwrap(), None, watched);
    let (address, serving) = serve(Routes::new(exports.service())).await;
    let app = Arc::new(App::new(10, 0));
    let begin =
        |address| puller(&app).begin(NEW, Some(Origin { address, party: OLD }), hand_off(7));
    let refused = bulk_fails(&mut begin(address)).await;
    assert_eq!(code(&refused), RefusalCode::NoExporter);
    serving.abort();
    // A task of a version without transfers.
    let hub = mandoline_distributor::hub::Hub::new();
    let watch = mandoline_distributor::serve::WatchService::new(hub, CancellationToken::new());
    let (address, serving) = serve(Routes::new(watch)).await;
    let refused = bulk_fails(&mut begin(address)).await;
    assert_eq!(code(&refused), RefusalCode::NoExporter);
    serving.abort();
}
