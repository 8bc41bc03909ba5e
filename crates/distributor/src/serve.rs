//! A hub over gRPC: the services `mandoline.v1.Assignments`, `FlagsWatch` and `DocumentsWatch`.
//! They are written by hand, so that all streams share the same bytes.
//!
//! Generated code would encode or copy each update for every watcher. Measured at 64 KiB and 10,000
//! streams, a stream costs 794 us and 137 KiB with a new encoding, 50 us and 70 KiB with a copy,
//! and 29 us and 3.5 KiB with shared bytes. The price is the gRPC framing below: a request of one
//! message, status in trailers, no compression.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http_body::Frame as BodyFrame;
use http_body_util::{BodyExt, Limited, StreamBody};
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::model::generation::Generation;
use mandoline_proto::assignment::job_name;
use mandoline_proto::documents::revisions;
use mandoline_proto::error::{WireError, decode};
use mandoline_proto::metadata::LEADERLESS;
use mandoline_proto::pb;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::server::NamedService;
use tower::Service;
use tracing::debug;

use crate::hub::documents::DocumentsSubscription;
use crate::hub::{FlagsSubscription, Frame, Hub, Subscription, leader_contact};

/// The most bytes of a request: a job name, a generation and the name of the watcher.
const REQUEST_MAX_BYTES: usize = 4 * 1024;
/// The most bytes of a request with the revision of each document. A thousand documents need 160
/// KB.
const REVISIONS_MAX_BYTES: usize = 256 * 1024;

/// Defines a gRPC service over a hub. Its method `respond` handles each request.
macro_rules! grpc_service {
    ($(#[$doc:meta])* $type:ident, $name:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $type {
            hub: Hub,
            stop: CancellationToken,
        }

        impl $type {
            /// Serves the hub until `stop`.
            pub fn new(hub: Hub, stop: CancellationToken) -> Self {
                Self { hub, stop }
            }
        }

        impl NamedService for $type {
            const NAME: &'static str = $name;
        }

        impl Service<http::Request<Body>> for $type {
            type Response = http::Response<Body>;
            type Error = Infallible;
            type Future =
                Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<Body>) -> Self::Future {
                let service = self.clone();
                Box::pin(async move {
                    let response = async {
                        check_method(&request, Self::NAME)?;
                        let caller = Caller::of(request.extensions());
                        service.respond(request.into_body(), caller).await
                    }
                    .await;
                    Ok(response.unwrap_or_else(Status::into_http))
                })
            }
        }
    };
}

grpc_service! {
    /// Serves `mandoline.v1.Assignments` from a hub until `stop`. Then each stream ends with
    /// `UNAVAILABLE`, so that its watcher tries another node.
    WatchService, "mandoline.v1.Assignments"
}
grpc_service! {
    /// Serves `mandoline.v1.FlagsWatch` from a hub, like `WatchService` for assignments.
    FlagsService, "mandoline.v1.FlagsWatch"
}
grpc_service! {
    /// Serves `mandoline.v1.DocumentsWatch` from a hub, like `WatchService` for assignments.
    DocumentsService, "mandoline.v1.DocumentsWatch"
}

impl WatchService {
    async fn respond(self, body: Body, caller: Caller) -> Result<http::Response<Body>, Status> {
        let pb::WatchRequest { job, known, watcher } = read(body, REQUEST_MAX_BYTES).await?;
        let job = job_name(&job)?;
        let known = known.map(Generation::from);
        caller.require(Need::Call(job.as_str()))?;
        debug!(%job, ?known, watcher, "Watch began");
        let subscription = self.hub.subscribe_as(&watcher, &job, known)?;
        Ok(streaming(AnySubscription::Assignment(subscription), &self.hub, self.stop))
    }
}

impl FlagsService {
    async fn respond(self, body: Body, caller: Caller) -> Result<http::Response<Body>, Status> {
        let request: pb::WatchFlagsRequest = read(body, REQUEST_MAX_BYTES).await?;
        caller.require(Need::Proxy)?;
        debug!(watcher = request.watcher, "Watch of the flags began");
        Ok(streaming(AnySubscription::Flags(self.hub.subscribe_flags()?), &self.hub, self.stop))
    }
}

impl DocumentsService {
    async fn respond(self, body: Body, caller: Caller) -> Result<http::Response<Body>, Status> {
        let request: pb::WatchDocumentsRequest = read(body, REVISIONS_MAX_BYTES).await?;
        caller.require(Need::Proxy)?;
        debug!(watcher = request.watcher, "Watch of the documents began");
        let version = request.version.map(Generation::from).unwrap_or_default();
        let subscription = self.hub.subscribe_documents(revisions(request.known)?, version)?;
        Ok(streaming(AnySubscription::Documents(subscription), &self.hub, self.stop))
    }
}

/// Each service has only the method `Watch`.
fn check_method(request: &http::Request<Body>, service: &str) -> Result<(), Status> {
    let path = request.uri().path();
    if path.strip_prefix('/').and_then(|path| path.strip_prefix(service)) == Some("/Watch") {
        return Ok(());
    }
    Err(Status::unimplemented(format!("unknown method {path}: this service has only Watch")))
}

/// Reads a request of one message.
async fn read<M: prost::Message + Default>(body: Body, max_bytes: usize) -> Result<M, Status> {
    let body = Limited::new(body, max_bytes).collect().await.map_err(|error| {
        let problem = format!("{error}; the limit is {max_bytes} bytes");
        WireError::new("request", problem)
    })?;
    Ok(decode(message(body.to_bytes())?, "request")?)
}

/// Returns the one message of a request, without its frame.
fn message(mut body: Bytes) -> Result<Bytes, Status> {
    if body.len() < 5 {
        return Err(WireError::new("request", "is truncated").into());
    }
    if body.get_u8() != 0 {
        return Err(Status::unimplemented(
            "compressed requests are not supported: send the request uncompressed",
        ));
    }
    let len = body.get_u32() as usize;
    if len != body.len() {
        let problem = format!("declares {len} bytes, but has {}", body.len());
        return Err(WireError::new("request", problem).into());
    }
    Ok(body)
}

/// The subscription behind a stream.
enum AnySubscription {
    Assignment(Subscription),
    Flags(FlagsSubscription),
    Documents(DocumentsSubscription),
}

impl AnySubscription {
    async fn next(&mut self) -> Frame {
        match self {
            Self::Assignment(subscription) => subscription.next().await,
            Self::Flags(subscription) => subscription.next().await,
            Self::Documents(subscription) => subscription.next().await,
        }
    }
}

/// Answers with a stream of shared frames. It ends after `stop`, or if the hub has no leader.
fn streaming(
    subscription: AnySubscription,
    hub: &Hub,
    stop: CancellationToken,
) -> http::Response<Body> {
    let is_leaderless = hub.leader_contact().is_lost();
    let ends = Box::pin(hub.leader_contact().clone().until_stream_ends(is_leaderless));
    let frames = stream::unfold((subscription, ends), |(mut subscription, mut ends)| async move {
        // The watcher gets all pending updates before its stream ends.
        let frame = tokio::select! {
            biased;
            frame = subscription.next() => frame,
            () = &mut ends => return None,
        };
        Some((Ok(frame.framed()), (subscription, ends)))
    });
    let frames = frames.take_until(stop.clone().cancelled_owned());
    let why = async move {
        if stop.is_cancelled() {
            return Err(Status::unavailable("this node is stopping: use another node"));
        }
        let mut status = Status::unavailable(leader_contact::LEADERLESS);
        status.metadata_mut().insert(LEADERLESS, MetadataValue::from_static("1"));
        Err(status)
    };
    let mut response = http::Response::new(grpc_body(frames.chain(stream::once(why))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if is_leaderless {
        response.headers_mut().insert(LEADERLESS, HeaderValue::from_static("1"));
    }
    response
}

/// Returns the body of a gRPC response from messages that have their frames already. An error must
/// be the last item, and becomes the status.
pub fn grpc_body(pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let ok = stream::once(async { Err(Status::ok("")) });
    let mut has_status = false;
    let frames = pieces.chain(ok).filter_map(move |piece| {
        let frame = match piece {
            Ok(bytes) => Some(BodyFrame::data(bytes)),
            Err(_) if std::mem::replace(&mut has_status, true) => None,
            Err(status) => Some(BodyFrame::trailers(trailers(&status))),
        };
        std::future::ready(frame.map(Ok::<_, Status>))
    });
    Body::new(StreamBody::new(frames))
}

fn trailers(status: &Status) -> http::HeaderMap {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers).expect("the message is plain text");
    trailers
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use http_body_util::Full;
    use mandoline_proto::pb::assignments_client::AssignmentsClient;
    use mandoline_proto::update::{Assembler, PART_MAX_BYTES, Update};
    use prost::Message;
    use tonic::transport::Channel;
    use tonic::{Code, Streaming};
    use tower::ServiceExt;

    use super::*;
    use crate::connect::Connector;
    use crate::tests::{TestNode, advance, empty, generation, large, soon};

    async fn client(node: &TestNode) -> Channel {
        soon("a connection", Connector::default().connect(&node.address)).await.unwrap()
    }

    async fn watch(
        channel: Channel,
        known: Option<Generation>,
    ) -> Result<Streaming<pb::Update>, Status> {
        let known = known.map(Into::into);
        let request = pb::WatchRequest { job: "kv".into(), known, watcher: "test".into() };
        let mut client = AssignmentsClient::new(channel);
        Ok(soon("an answer", client.watch(request)).await?.into_inner())
    }

    async fn next_update(stream: &mut Streaming<pb::Update>) -> Update {
        let mut assembler = Assembler::default();
        loop {
            let message = soon("a message", stream.message()).await.unwrap().unwrap();
            if let Some(update) = assembler.take(message).unwrap() {
                return update;
            }
        }
    }

    #[tokio::test]
    async fn a_watch_says_everything_and_then_what_changes() {
        let hub = Hub::new();
        let node = TestNode::serve(&hub);
        let mut stream = watch(client(&node).await, None).await.unwrap();
        assert_eq!(next_update(&mut stream).await, Update::Unknown("kv".parse().unwrap()));
        hub.publish(empty("kv", 1), None);
        assert_eq!(next_update(&mut stream).await, Update::Full(empty("kv", 1).as_ref().clone()));
        let next = advance(&hub, "kv");
        let Update::Delta(delta) = next_update(&mut stream).await else { panic!("no delta") };
        assert_eq!(delta.apply_to(&empty("kv", 1)).as_ref(), Ok(next.as_ref()));
        drop(stream);
        soon("the place of a watcher that left", async {
            while hub.watchers() > 0 {
                tokio::task::yield_now().await;
            }
        })
        .await;
    }

    #[tokio::test]
    async fn an_assignment_larger_than_a_message_comes_in_parts() {
        let hub = Hub::new();
        let large = large("kv", 3);
        assert!(large.slices.count() * 12 > PART_MAX_BYTES);
        hub.publish(std::sync::Arc::clone(&large), None);
        let node = TestNode::serve(&hub);
        let mut stream = watch(client(&node).await, None).await.unwrap();
        assert_eq!(next_update(&mut stream).await, Update::Full(large.as_ref().clone()));
        // After the job is known, there is no second message.
        let mut stream = watch(client(&node).await, Some(generation(3))).await.unwrap();
        let next = advance(&hub, "kv");
        let Update::Delta(delta) = next_update(&mut stream).await else { panic!("no delta") };
        assert_eq!(delta.to, next.generation);
    }

    #[tokio::test]
    async fn a_watcher_that_does_not_read_gets_the_latest_when_it_does() {
        let hub = Hub::new();
        hub.publish(large("kv", 1), None);
        let node = TestNode::serve(&hub);
        // Its window holds a fraction of the first part. Then there are far more changes than the
        // hub stores.
        let narrow = Connector::default().endpoint(&node.address).unwrap();
        let narrow = narrow.initial_stream_window_size(65_535);
        let narrow = soon("a connection", narrow.connect()).await.unwrap();
        let mut slow = watch(narrow, None).await.unwrap();
        let mut quick = watch(client(&node).await, Some(generation(1))).await.unwrap();
        for _ in 0..80 {
            advance(&hub, "kv");
        }
        let newest = hub.get(&"kv".parse().unwrap()).unwrap();
        let Update::Full(first) = next_update(&mut slow).await else {
            panic!("no full assignment")
        };
        assert_eq!(first.generation, generation(1));
        let mut received = 0;
        let mut known = first;
        while known.generation < newest.generation {
            known = match next_update(&mut slow).await {
                Update::Full(full) => full,
                Update::Delta(delta) => delta.apply_to(&known).unwrap(),
                Update::Unknown(_) => panic!("the job is known"),
            };
            received += 1;
        }
        assert_eq!(&known, newest.as_ref());
        assert!(received < 80, "it heard all {received} steps");
        next_update(&mut quick).await;
    }

    #[tokio::test]
    async fn hundreds_of_watchers_on_one_connection_hear_the_same() {
        let hub = Hub::new();
        hub.publish(empty("kv", 1), None);
        let node = TestNode::serve(&hub);
        let channel = client(&node).await;
        let mut streams = Vec::new();
        for _ in 0..500 {
            streams.push(watch(channel.clone(), None).await.unwrap());
        }
        assert_eq!(hub.watchers(), 500);
        for stream in &mut streams {
            assert_eq!(next_update(stream).await, Update::Full(empty("kv", 1).as_ref().clone()));
        }
        let next = advance(&hub, "kv");
        for stream in &mut streams {
            let Update::Delta(delta) = next_update(stream).await else { panic!("no delta") };
            assert_eq!(delta.to, next.generation);
        }
    }

    #[tokio::test]
    async fn a_node_that_stops_says_so() {
        let hub = Hub::new();
        hub.publish(empty("kv", 1), None);
        let node = TestNode::serve(&hub);
        let mut stream = watch(client(&node).await, None).await.unwrap();
        next_update(&mut stream).await;
        node.stop();
        let status = soon("the end", stream.message()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "this node is stopping: use another node");
    }

    #[tokio::test]
    async fn past_the_last_place_a_watcher_is_refused() {
        let hub = Hub::with_watchers_max(1);
        let node = TestNode::serve(&hub);
        let channel = client(&node).await;
        let _first = watch(channel.clone(), None).await.unwrap();
        let status = watch(channel, None).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(
            status.message(),
            "this node has reached its limit of 1 watchers: use another node"
        );
    }

    fn framed(flag: u8, len: usize, message: &[u8]) -> Bytes {
        let mut bytes = BytesMut::from(&[flag][..]);
        bytes.extend_from_slice(&(len as u32).to_be_bytes());
        bytes.extend_from_slice(message);
        bytes.freeze()
    }

    #[tokio::test]
    async fn requests_that_make_no_sense_are_refused_by_name() {
        let node = TestNode::serve(&Hub::new());
        let channel = client(&node).await;
        let named = |job: &str| {
            let request = pb::WatchRequest { job: job.into(), ..Default::default() };
            request.encode_to_vec()
        };
        let sent = |message: Vec<u8>| framed(0, message.len(), &message);
        let good = named("kv");
        let cases = [
            (sent(named("")), "3", "job: the name is empty"),
            (sent(named("a/b")), "3", "job: the name \\\"a/b\\\" has '/' at byte 1"),
            (sent(named(&"x".repeat(64))), "3", "job: the name is 64 bytes long"),
            (sent(vec![0xFF; 9]), "3", "request: "),
            (sent(named(&"x".repeat(9_000))), "3", "the limit is 4096 bytes"),
            (Bytes::new(), "3", "request: is truncated"),
            (Bytes::from_static(b"\0\0\0"), "3", "request: is truncated"),
            (framed(0, good.len() + 1, &good), "3", "request: declares"),
            (framed(0, 0, &good), "3", "request: declares 0 bytes"),
            (framed(1, good.len(), &good), "12", "compressed requests are not supported"),
        ];
        for (body, code, message) in cases {
            let (found, text) = post(&channel, "/mandoline.v1.Assignments/Watch", body).await;
            assert_eq!(found, code, "{text}");
            assert!(text.contains(&message.replace("\\\"", "\"")), "{text} has no {message}");
        }
        let (code, text) = post(&channel, "/mandoline.v1.Assignments/Listen", sent(good)).await;
        assert_eq!((&*code, text.contains("Listen")), ("12", true), "{text}");
    }

    async fn post(channel: &Channel, path: &str, body: Bytes) -> (String, String) {
        let request = http::Request::post(format!("http://node{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(Full::new(body)))
            .unwrap();
        let response = soon("an answer", channel.clone().oneshot(request)).await.unwrap();
        let status = Status::from_header_map(response.headers()).expect("a status");
        ((status.code() as i32).to_string(), status.message().to_owned())
    }
}
