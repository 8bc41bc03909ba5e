//! The gRPC channel: every kind of call, and every kind of failure.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tonic::client::Grpc;
use tonic::transport::ClientTlsConfig;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;
use tower::{Layer, ServiceExt, service_fn};

use super::kit::{Echo, Fleet, MIDDLE, TEST_TIMEOUT, key_in, until};
use crate::clerk::Clerk;
use crate::http::channel::Channel;
use crate::http::key::{Key, KeyFrom};
use crate::http::ownership::OwnershipLayer;
use crate::http::rejection::Rejection;
use crate::http::route::Idempotent;

const KEY: &str = "x-shard-key";

fn codec() -> ProstCodec<String, String> {
    ProstCodec::default()
}

fn request<T>(key: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(KEY, key.parse().unwrap());
    request
}

async fn call_unary(channel: &Channel, request: tonic::Request<String>) -> Result<String, Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let each = PathAndQuery::from_static("/t.Echo/Each");
    Ok(client.unary(request, each, codec()).await?.into_inner())
}

fn channel(fleet: &Fleet) -> Channel {
    fleet.clerk.channel(KeyFrom::metadata(KEY))
}

/// Returns two tasks with half of the keys each. They refuse other requests.
async fn two_halves() -> Fleet {
    let mut fleet = Fleet::of(2).await;
    for task in &mut fleet.tasks {
        let own = OwnershipLayer::new(Arc::clone(&task.slicelet), KeyFrom::metadata(KEY));
        task.serve(own.layer(Echo(task.name())));
    }
    fleet.give(&[(SliceKey::MIN, 1), (MIDDLE, 2)]).await;
    fleet
}

#[tokio::test]
async fn calls_of_all_kinds_go_to_their_keys_owners() {
    let fleet = two_halves().await;
    let channel = channel(&fleet);
    for (upper, name) in [(false, "t1"), (true, "t2")] {
        let key = key_in(upper);
        assert_eq!(
            call_unary(&channel, request(&key, "a".into())).await.unwrap(),
            format!("{name}:a")
        );
        let mut client = Grpc::new(channel.clone());
        let each = "/t.Echo/Each";
        let all = "/t.Echo/All";
        let [each, all] = [each, all].map(PathAndQuery::from_static);
        let words = || stream::iter(["a", "b"].map(String::from));
        client.ready().await.unwrap();
        let streamed = client.client_streaming(request(&key, words()), all, codec()).await.unwrap();
        assert_eq!(streamed.into_inner(), format!("{name}:ab"));
        let answers =
            client.streaming(request(&key, words()), each.clone(), codec()).await.unwrap();
        let answers: Vec<String> = answers.into_inner().map(Result::unwrap).collect().await;
        assert_eq!(answers, [format!("{name}:a"), format!("{name}:b")]);
        let one = request(&key, "a".into());
        let answers = client.server_streaming(one, each, codec()).await.unwrap();
        let answers: Vec<String> = answers.into_inner().map(Result::unwrap).collect().await;
        assert_eq!(answers, [format!("{name}:a")]);
    }
    let typed = fleet.clerk.channel(KeyFrom::typed());
    let mut call = request(&key_in(true), "a".into());
    call.extensions_mut().insert(Key::of(key_in(true).as_bytes()));
    assert_eq!(call_unary(&typed, call).await.unwrap(), "t2:a");
}

#[tokio::test]
async fn a_key_that_has_moved_is_found_before_the_caller_notices() {
    let fleet = two_halves().await;
    let channel = channel(&fleet);
    let assignment = fleet.give_quietly(&[(SliceKey::MIN, 2)]);
    let key = key_in(false);
    // The tasks know the new assignment, and the clerk does not. It learns of it from the refusal.
    let publish = async {
        tokio::task::yield_now().await;
        fleet.hub.publish(assignment, None);
    };
    let (response, ()) = tokio::join!(call_unary(&channel, request(&key, "a".into())), publish);
    assert_eq!(response.unwrap(), "t2:a");
    // A streaming call is sent again with the part streamed so far.
    fleet.give(&[(SliceKey::MIN, 1)]).await;
    let assignment = fleet.give_quietly(&[(SliceKey::MIN, 2)]);
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let words = stream::iter((0..50).map(|n| n.to_string()));
    let all = PathAndQuery::from_static("/t.Echo/All");
    let call = client.client_streaming(request(&key, words), all, codec());
    let (response, ()) = tokio::join!(call, async { fleet.hub.publish(assignment, None) });
    let expected: String = (0..50).map(|n| n.to_string()).collect();
    assert_eq!(response.unwrap().into_inner(), format!("t2:{expected}"));
}

#[tokio::test]
async fn a_slice_on_its_way_is_waited_for() {
    let mut fleet = Fleet::of(2).await;
    let id = HandOffId { began: Generation { incarnation: 1, number: 1 }, first: SliceKey::MIN };
    fleet.tasks[0].serve(service_fn(move |_: Request<Incoming>| async move {
        let refused = Rejection::InTransit { id, generation: id.began };
        Ok::<_, Infallible>(refused.answer(true).map(http_body_util::Full::new))
    }));
    fleet.tasks[1].serve(Echo("t2".to_owned()));
    let channel = channel(&fleet);
    let call = call_unary(&channel, request("a", "a".into()));
    let (response, ()) = tokio::join!(call, async {
        tokio::task::yield_now().await;
        fleet.give(&[(SliceKey::MIN, 2)]).await;
    });
    assert_eq!(response.unwrap(), "t2:a");
}

#[tokio::test]
async fn a_task_that_is_gone_is_waited_out() {
    let mut fleet = Fleet::of(2).await;
    fleet.tasks[0].stop();
    fleet.tasks[1].serve(Echo("t2".to_owned()));
    let channel = channel(&fleet);
    let call = call_unary(&channel, request("a", "a".into()));
    let (response, ()) = tokio::join!(call, async {
        tokio::task::yield_now().await;
        fleet.give(&[(SliceKey::MIN, 2)]).await;
    });
    assert_eq!(response.unwrap(), "t2:a");
    // Without an owner, the error names the last task.
    fleet.give(&[(SliceKey::MIN, 1)]).await;
    let short = Channel::builder(fleet.clerk.clone(), KeyFrom::metadata(KEY));
    let short = short.timeout(Duration::from_millis(30)).build();
    let status = call_unary(&short, request("a", "a".into())).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    let address = fleet.tasks[0].address.to_string();
    assert!(status.message().contains(&address), "{status}");
}

#[tokio::test]
async fn what_may_have_had_an_effect_is_not_done_again_unasked() {
    let mut fleet = Fleet::of(1).await;
    let count = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&count);
    fleet.tasks[0].serve(service_fn(move |_: Request<Incoming>| {
        counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Err::<Response<Empty<Bytes>>, _>("it breaks off"))
    }));
    let channel = channel(&fleet);
    let status = call_unary(&channel, request("a", "a".into())).await.unwrap_err();
    assert!(status.message().contains(&fleet.tasks[0].address.to_string()), "{status}");
    assert_eq!(count.load(Ordering::Relaxed), 1, "{status}");
    let mut idempotent = request("a", "a".into());
    idempotent.extensions_mut().insert(Idempotent);
    call_unary(&channel, idempotent).await.unwrap_err();
    assert_eq!(count.load(Ordering::Relaxed), 1 + 2, "the second break is the last");
}

#[tokio::test]
async fn a_task_that_never_answers_costs_the_call_s_own_time() {
    let mut fleet = Fleet::of(1).await;
    fleet.tasks[0].serve(service_fn(|_: Request<Incoming>| {
        std::future::pending::<Result<Response<Empty<Bytes>>, Infallible>>()
    }));
    let mut call = request("a", "a".into());
    call.set_timeout(Duration::from_millis(50));
    let response = tokio::time::timeout(TEST_TIMEOUT, call_unary(&channel(&fleet), call)).await;
    let status = response.expect("the call has a deadline").unwrap_err();
    assert!(matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled), "{status}");
}

#[tokio::test]
async fn connections_go_with_their_tasks() {
    let fleet = two_halves().await;
    let channel = channel(&fleet);
    for upper in [false, true] {
        call_unary(&channel, request(&key_in(upper), "a".into())).await.unwrap();
    }
    assert_eq!(channel.connected(), 2);
    fleet.give(&[(SliceKey::MIN, 2)]).await;
    until("the connection to be closed", || channel.connected() == 1).await;
    call_unary(&channel, request(&key_in(false), "a".into())).await.unwrap();
    fleet.give(&[(SliceKey::MIN, 1)]).await;
    until("the other to be closed", || channel.connected() == 0).await;
    assert_eq!(call_unary(&channel, request(&key_in(true), "a".into())).await.unwrap(), "t1:a");
    fleet.give(&[(SliceKey::MIN, 2)]).await;
    until("the follower to have begun anew", || channel.connected() == 0).await;
}

#[tokio::test]
async fn a_call_without_a_usable_key_is_refused_by_stub_and_server_alike() {
    let fleet = two_halves().await;
    let channel = channel(&fleet);
    let unkeyed = call_unary(&channel, tonic::Request::new("a".to_owned())).await.unwrap_err();
    let empty = call_unary(&channel, request("", "a".into())).await.unwrap_err();
    let mut twice = request("a", "a".to_owned());
    twice.metadata_mut().append(KEY, "b".parse().unwrap());
    let twice = call_unary(&channel, twice).await.unwrap_err();
    for (status, why) in [(unkeyed, "no key"), (empty, "empty"), (twice, "more than one")] {
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(why), "{status}");
    }
    // Straight to a server: it also answers with a gRPC status.
    let plain = Request::post("/t.Echo/Each").header("content-type", "application/grpc");
    let own = OwnershipLayer::new(Arc::clone(&fleet.tasks[0].slicelet), KeyFrom::metadata(KEY));
    let response = own.layer(Echo(String::new())).oneshot(plain.body(Empty::new()).unwrap()).await;
    let response = response.unwrap();
    assert_eq!(response.headers()["grpc-status"], (Code::InvalidArgument as i32).to_string());
    assert!(response.into_body().collect().await.is_ok());
}

#[tokio::test]
async fn a_channel_that_is_to_speak_tls_does() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let generation = Generation { incarnation: 1, number: 1 };
    let info = TaskInfo::new("t1".parse().unwrap(), 1, address.parse().unwrap());
    let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
    assignment.tasks.insert(SessionId(1), Arc::new(Task::new(SessionId(1), info)));
    let replicas = Replicas::One(Replica { session: SessionId(1), since: generation });
    assignment.slices =
        SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
    let clerk = Clerk::frozen(Arc::new(assignment));
    let tls = ClientTlsConfig::new();
    let timeout = Duration::from_millis(50);
    let builder = Channel::builder(clerk, KeyFrom::metadata(KEY)).tls(tls).timeout(timeout);
    let channel = builder.build();
    // Another connection is refused.
    let first_byte = async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap()
    };
    let (result, first) = tokio::join!(call_unary(&channel, request("k", "a".into())), first_byte);
    assert_eq!(first, 22, "TLS begins with a handshake record, HTTP/2 with P");
    assert_eq!(result.unwrap_err().code(), Code::Unavailable);
}
