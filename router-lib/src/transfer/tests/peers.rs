//! Peers that break the protocol.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::transfers_client::TransfersClient;
use mandoline_proto::pb::transfers_server::{Transfers, TransfersServer};
use mandoline_proto::transfer::{PassEnd, PassRequest, PullReply, PullRequest, PullStart};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status, Streaming};
use xxhash_rust::xxh3::xxh3_64;

use crate::transfer::pull::{Origin, PullError, PullStats};
use crate::transfer::send_window::SOON;
use crate::transfer::tests::kit::{
    App, MIB, NEW, OLD, Old, block, bulk_fails, hand_off, later, puller, serve, soon,
};
use crate::transfer::{Limits, Party, Pass, PullRefusal, RefusalCode};

/// Answers every pull with the same messages.
struct Liar(Vec<PullReply>);

type Replies = stream::BoxStream<'static, Result<pb::PullReply, Status>>;

#[tonic::async_trait]
impl Transfers for Liar {
    type PullStream = Replies;

    async fn pull(
        &self,
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<Replies>, Status> {
        let replies = self.0.clone().into_iter().map(|reply| Ok(reply.into()));
        // It reads all requests, so that the test judges the end of its own messages.
        let requests = request.into_inner().take(replies.len()).filter_map(async |_| None);
        Ok(Response::new(stream::iter(replies).chain(requests).boxed()))
    }
}

/// Pulls from such a peer, and returns the result.
async fn pull_from(replies: Vec<PullReply>) -> PullError {
    let (address, serving) = serve(Routes::new(TransfersServer::new(Liar(replies)))).await;
    let app = Arc::new(App::new(7, 0));
    let puller = puller(&app);
    let mut import = puller.begin(NEW, Some(Origin { address, party: OLD }), hand_off(7));
    let error = bulk_fails(&mut import).await;
    assert_eq!(puller.pulled(), PullStats { empty_starts: 1, ..PullStats::default() });
    drop(import);
    app.called("discard").await;
    assert!(!app.calls().contains(&"keep".to_owned()));
    serving.abort();
    error
}

#[tokio::test]
async fn streams_that_lie_are_typed_and_nothing_of_them_is_kept() {
    let bytes = block(0, 7);
    let begun = PullReply::Begun { server: OLD, offset: 0 };
    let chunk = PullReply::Chunk { offset: 0, bytes: bytes.clone().into() };
    let end = PassEnd {
        hand_off: hand_off(7).id,
        pass: Pass::Bulk,
        length: 7,
        checksum: xxh3_64(&bytes),
    };
    let ends = |end: PassEnd| vec![begun.clone(), chunk.clone(), PullReply::End(end)];

    // It ends early, every time.
    let early = pull_from(vec![begun.clone(), chunk.clone()]).await;
    assert!(matches!(&early, PullError::Lost { .. } | PullError::Corrupt(_)), "{early:?}");
    let silent = pull_from(vec![begun.clone()]).await;
    assert!(matches!(&silent, PullError::Lost { .. }), "{silent:?}");
    // Another process answers in spite of the wrong name.
    let impostor = Party { incarnation: 0xE, ..OLD };
    let found = pull_from(vec![PullReply::Begun { server: impostor, offset: 0 }]).await;
    assert!(matches!(&found, PullError::Impostor { found, .. } if *found == impostor), "{found:?}");

    let other = hand_off(8).id;
    let corrupt = [
        (ends(PassEnd { length: 8, ..end }), "end: says 1.7/"),
        (ends(PassEnd { length: 6, ..end }), "end: says 1.7/"),
        (ends(PassEnd { checksum: 1, ..end }), "checksum 0000000000000001, but received"),
        (ends(PassEnd { hand_off: other, ..end }), "end: says 1.8/"),
        (ends(PassEnd { pass: Pass::Last, ..end }), "last, 7 bytes"),
        (vec![chunk.clone()], "`begun` must come first"),
        (vec![begun.clone(), begun.clone()], "`begun` must come first"),
        (
            vec![PullReply::Begun { server: OLD, offset: 5 }],
            "begun.offset: is 5, and 0 was asked for",
        ),
        (vec![begun.clone(), chunk.clone(), chunk.clone()], "chunk.offset: is 0, and 7 comes next"),
    ];
    for (replies, expected) in corrupt {
        let error = pull_from(replies).await;
        let PullError::Corrupt(why) = &error else { panic!("{expected}: {error:?}") };
        assert!(why.to_string().contains(expected), "{why} has no {expected}");
    }
}

/// A puller that sends arbitrary messages.
struct Raw(tokio::sync::mpsc::Sender<pb::PullRequest>, Streaming<pb::PullReply>);

impl Raw {
    async fn pull(old: &Old, wanted: PassRequest, attempt: u32, offset: u64) -> Self {
        let job = "kv".parse().unwrap();
        let hand_off = hand_off(7).id;
        let puller = NEW;
        let server = OLD;
        let signature = None;
        let pull = PullStart { job, hand_off, puller, server, wanted, attempt, offset, signature };
        Self::open_with(old, (&PullRequest::Pull(pull)).into()).await.unwrap()
    }

    async fn open_with(old: &Old, first: pb::PullRequest) -> Result<Self, Status> {
        let (asks, queue) = tokio::sync::mpsc::channel(8);
        asks.send(first).await.unwrap();
        let channel = Connector::default().connect(&old.address).await.unwrap();
        let queue = tokio_stream::wrappers::ReceiverStream::new(queue);
        let replies = soon("an answer", TransfersClient::new(channel).pull(queue)).await?;
        Ok(Self(asks, replies.into_inner()))
    }

    async fn next_reply(&mut self) -> Result<PullReply, Status> {
        let reply = soon("a reply", self.1.message()).await?;
        Ok(reply.expect("the stream goes on").try_into().unwrap())
    }

    async fn refused(&mut self) -> PullRefusal {
        loop {
            match self.next_reply().await.unwrap() {
                PullReply::Refused(refusal) => return refusal,
                PullReply::Begun { .. } | PullReply::Chunk { .. } => {}
                PullReply::End(end) => panic!("{end:?}"),
            }
        }
    }
}

#[tokio::test]
async fn the_newer_of_two_pulls_replaces_the_older() {
    let limits = Limits { resume_within: 10 * SOON, ..Limits::default() };
    let old = Old::serve_with(App::new(16 * MIB, 0), limits).await;
    let mut first = Raw::pull(&old, PassRequest::Bulk, 1, 0).await;
    assert!(matches!(first.next_reply().await, Ok(PullReply::Begun { .. })));
    // The same attempt over another connection.
    let mut second = Raw::pull(&old, PassRequest::Bulk, 1, 0).await;
    assert!(matches!(second.next_reply().await, Ok(PullReply::Begun { .. })));
    assert_eq!(first.refused().await.code, RefusalCode::Superseded);
    // A new attempt: the export starts again.
    let mut third = Raw::pull(&old, PassRequest::Bulk, 2, 0).await;
    assert!(matches!(third.next_reply().await, Ok(PullReply::Begun { .. })));
    assert!(matches!(third.next_reply().await, Ok(PullReply::Chunk { .. })));
    assert_eq!(second.refused().await.code, RefusalCode::Superseded);
    let calls = old.app.calls();
    assert_eq!(calls, ["export bulk", "nobody wants it", "export bulk"]);
    // An old attempt comes too late.
    let mut late = Raw::pull(&old, PassRequest::Bulk, 1, 0).await;
    assert_eq!(late.refused().await.code, RefusalCode::Superseded);
    assert!(matches!(third.next_reply().await, Ok(PullReply::Chunk { .. })));
}

#[tokio::test]
async fn pulls_out_of_order_are_refused() {
    let old = Old::serve(App::new(10, 20)).await;
    let mut ahead = Raw::pull(&old, PassRequest::Bulk, 1, 5).await;
    assert_eq!(ahead.refused().await.code, RefusalCode::CannotResume);
    let mut import = old.import();
    import.bulk(later()).await.unwrap();
    old.is_due(Pass::Last);
    let mut other = Raw::pull(&old, PassRequest::Last { after: 2 }, 3, 0).await;
    let refused = other.refused().await;
    assert_eq!(refused.code, RefusalCode::NoBulk);
    assert_eq!(refused.message, "bulk pass 2 of hand-off 1.7/0000000000000000 has not arrived");
    import.last(later()).await.unwrap();
}

#[tokio::test]
async fn requests_that_make_no_sense_are_refused_by_name() {
    let limits = Limits { resume_within: 10 * SOON, ..Limits::default() };
    let old = Old::serve_with(App::new(4 * MIB, 0), limits).await;
    let nothing = pb::PullRequest::default();
    for first in
        [nothing.clone(), (&PullRequest::Consumed(1)).into(), (&PullRequest::Imported).into()]
    {
        let Err(status) = Raw::open_with(&old, first).await else { panic!("it was taken") };
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    for second in
        [nothing, (&PullRequest::Consumed(u64::MAX)).into(), (&PullRequest::Imported).into()]
    {
        let mut raw = Raw::pull(&old, PassRequest::Bulk, 1, 0).await;
        raw.0.send(second).await.unwrap();
        let status = soon("a refusal", async {
            loop {
                match raw.next_reply().await {
                    Ok(PullReply::Begun { .. } | PullReply::Chunk { .. }) => {}
                    Ok(other) => panic!("{other:?}"),
                    Err(status) => return status,
                }
            }
        })
        .await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    // The transfer still works.
    let mut import = old.import();
    assert_eq!(soon("the bulk pass", import.bulk(later())).await.unwrap().bytes, 4 * MIB);
}
