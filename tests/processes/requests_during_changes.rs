//! Tasks are added, drained and killed under load, and keys move. Clients behind a proxy, a stub or
//! a layer do not notice.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline::Clerk;
use mandoline::http::channel::Channel;
use mandoline::http::key::KeyFrom;
use mandoline::http::route::{Idempotent, RouteLayer, Routing};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::two_tasks::Scene;
use mandoline_tests::wait::{TEST_TIMEOUT, eventually, until};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tonic::client::Grpc;
use tonic_prost::ProstCodec;
use tower::{Layer, ServiceExt};

const KEY: &str = "x-shard-key";
/// Timeout of a call. A crashed task counts as lost only after some seconds.
const DEADLINE: Duration = TEST_TIMEOUT;
/// Pause between two calls of a caller, which leaves a debug build on two cores idle most of the
/// time.
const CALL_EVERY: Duration = Duration::from_millis(10);

/// The answers that a caller got.
#[derive(Debug, Default)]
struct CallResults {
    /// By the task that answered.
    answers: BTreeMap<String, u64>,
    errors: Vec<String>,
}

/// Ends a caller, and receives its answers meanwhile.
#[derive(Clone, Debug, Default)]
struct CallerHandle {
    stop: CancellationToken,
    answers: Arc<AtomicU64>,
}

/// Calls for one key after another until told to stop.
async fn keep_calling(
    handle: CallerHandle,
    call: impl AsyncFn(String) -> Result<String, String>,
) -> CallResults {
    let mut results = CallResults::default();
    let mut tick = interval(CALL_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for n in 0_u64.. {
        tokio::select! {
            () = handle.stop.cancelled() => break,
            _ = tick.tick() => {}
        }
        match timeout(DEADLINE, call(format!("key-{}", n % 997))).await {
            Ok(Ok(name)) => {
                handle.answers.fetch_add(1, Ordering::Relaxed);
                *results.answers.entry(name).or_default() += 1;
            }
            Ok(Err(error)) => results.errors.push(error),
            Err(_) => results.errors.push(format!("no answer within {DEADLINE:?}")),
        }
    }
    results
}

fn get(uri: String, key: &str) -> Request<Empty<Bytes>> {
    Request::get(uri).header(KEY, key).body(Empty::new()).unwrap()
}

async fn text(
    response: Result<Response<Incoming>, impl std::fmt::Debug>,
) -> Result<String, String> {
    let response = response.map_err(|error| format!("{error:?}"))?;
    let status = response.status();
    let body = response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes();
    let text = String::from_utf8_lossy(&body).into_owned();
    if status == StatusCode::OK { Ok(text) } else { Err(format!("{status}: {text}")) }
}

/// Calls through a gRPC stub.
async fn by_stub(handle: CallerHandle, channel: Channel) -> CallResults {
    keep_calling(handle, async move |key| {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.map_err(|status| status.to_string())?;
        let mut request = tonic::Request::new(String::new());
        request.metadata_mut().insert(KEY, key.parse().unwrap());
        request.extensions_mut().insert(Idempotent);
        let path = PathAndQuery::from_static("/t.Echo/Say");
        let codec = ProstCodec::<String, String>::default();
        let response = client.unary(request, path, codec).await;
        Ok(response.map_err(|status| status.to_string())?.into_inner())
    })
    .await
}

/// Calls through an HTTP client with the routing layer.
async fn by_layer(handle: CallerHandle, clerk: Clerk) -> CallResults {
    let client = Client::builder(TokioExecutor::new()).build_http();
    let routing = Routing::with_timeout(clerk, KeyFrom::header(KEY), DEADLINE);
    let client = RouteLayer::from(routing).layer(client);
    let call = async move |key: String| {
        text(client.clone().oneshot(get("/".to_owned(), &key)).await).await
    };
    keep_calling(handle, call).await
}

/// Calls one address through a plain HTTP client, which retries if the answer asks for it.
async fn at(handle: CallerHandle, address: SocketAddr) -> CallResults {
    let client = Client::builder(TokioExecutor::new()).build_http();
    keep_calling(handle, async move |key| {
        loop {
            let uri = format!("http://{address}/kv/{key}");
            let response = client.request(get(uri, &key)).await;
            let again = response.as_ref().is_ok_and(|response| {
                response.status() == StatusCode::SERVICE_UNAVAILABLE
                    && response.headers().contains_key("retry-after")
            });
            if !again {
                return text(response).await;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_come_leave_and_crash_and_no_caller_sees_an_error() {
    let spec = JobSpec {
        heartbeat: Duration::from_millis(500),
        balance_every: Duration::from_millis(200),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let entrance = cluster.start_echo("kv-0").unwrap();
    let mut leaves = cluster.start_echo("kv-1").unwrap();
    let mut crashes = cluster.start_echo("kv-2").unwrap();
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
    clerk.ready().await;
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();

    let mut handles = Vec::new();
    let mut callers = JoinSet::new();
    for _ in 0..2 {
        let channel = Channel::builder(clerk.clone(), KeyFrom::metadata(KEY)).timeout(DEADLINE);
        let [a, b, c, d] = std::array::from_fn(|_| CallerHandle::default());
        handles.extend([&a, &b, &c, &d].map(CallerHandle::clone));
        let stub = by_stub(a, channel.build());
        let layer = by_layer(b, clerk.clone());
        let backhaul = at(c, entrance.address);
        let proxy = at(d, proxy.address);
        callers.spawn(async move { ("stub", stub.await) });
        callers.spawn(async move { ("layer", layer.await) });
        callers.spawn(async move { ("backhaul", backhaul.await) });
        callers.spawn(async move { ("proxy", proxy.await) });
    }
    let answered = |handle: &CallerHandle| handle.answers.load(Ordering::Relaxed);
    // Waits until every caller has more good answers.
    let go_on = async || {
        let before: Vec<u64> = handles.iter().map(answered).collect();
        let all = async |_: &Cluster| {
            let mut each = handles.iter().map(answered).zip(&before);
            each.all(|(now, before)| now >= before + 40).then_some(())
        };
        cluster.until("every caller to be answered", TEST_TIMEOUT, all).await.unwrap();
    };
    go_on().await;
    let _added = cluster.start_echo("kv-3").unwrap();
    cluster.served("kv", 4, TEST_TIMEOUT).await.unwrap();
    go_on().await;
    leaves.process.terminate().unwrap();
    leaves.process.wait_ended(TEST_TIMEOUT).await.unwrap();
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    go_on().await;
    crashes.process.kill();
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    go_on().await;
    handles.iter().for_each(|handle| handle.stop.cancel());
    while let Some(caller) = callers.join_next().await {
        let (which, results) = caller.unwrap();
        assert!(results.errors.is_empty(), "{which}: {:?} of {results:?}", results.errors.first());
        assert!(results.answers.len() >= 3, "{which}: {results:?}");
    }
}

/// The moves of all keys from one task to the other.
const MOVES: usize = 12;

/// Reads from the sample service through the routing layer, and returns the task that responds.
async fn read_by_layer(handle: CallerHandle, clerk: Clerk) -> CallResults {
    let client = Client::builder(TokioExecutor::new()).build_http();
    let routing = Routing::with_timeout(clerk, KeyFrom::header(KEY), DEADLINE);
    let client = RouteLayer::from(routing).layer(client);
    keep_calling(handle, async move |key| {
        let response = client.clone().oneshot(get(format!("/kv/{key}"), &key)).await;
        let response = response.map_err(|error| format!("{error:?}"))?;
        // Nothing is written, so the owner responds with a cache miss.
        match response.status() {
            StatusCode::NOT_FOUND => Ok(format!("{:?}", response.headers().get("mandoline-task"))),
            status => Err(status.to_string()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_an_exclusive_job_move_to_and_fro_and_no_caller_sees_an_error() {
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        // The next round applies a pin.
        balance_every: Duration::from_millis(500),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let tasks = cluster.start_tasks(2).unwrap();
    cluster.served("kv", tasks.len(), TEST_TIMEOUT).await.unwrap();
    let clerk = Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
    clerk.ready().await;
    let handle = CallerHandle::default();
    let caller = tokio::spawn(read_by_layer(handle.clone(), clerk.clone()));

    for task in tasks.iter().cycle().take(MOVES) {
        let slice = Some(Slice::FULL.into());
        let pin = pb::PinSliceRequest { job: "kv".to_owned(), slice, task: task.name.clone() };
        cluster.admin(0).pin_slice(pin).await.unwrap();
        let has_all_keys = async |_: &Cluster| {
            let assignment = clerk.assignment()?;
            let mut tasks = assignment.tasks.iter();
            let (session, _) = tasks.find(|(_, known)| known.info.name.as_str() == task.name)?;
            let mut slices = assignment.slices.iter().map(|(_, slice)| slice);
            slices
                .all(|it| it.transit.is_none() && it.replicas.of(*session).is_some())
                .then_some(())
        };
        cluster.until("all keys to move", TEST_TIMEOUT, has_all_keys).await.unwrap();

        let answers = || handle.answers.load(Ordering::Relaxed);
        let before = answers();
        eventually("a response of the new owner", || (answers() > before + 1).then_some(())).await;
    }
    handle.stop.cancel();
    let results = caller.await.unwrap();
    assert!(results.errors.is_empty(), "{results:?}");
    assert_eq!(results.answers.len(), tasks.len(), "{results:?}");
}

/// Writes growing numbers to a key, and reads after each write. Returns the reads of an older
/// number than the last acknowledged one. A cache miss does not count.
fn old_reads(proxy: SocketAddr, key: &str, stop: &CancellationToken) -> Vec<String> {
    let target = format!("/kv/{key}");
    let mut written = 0;
    let mut old = Vec::new();
    for number in 1_u64.. {
        if stop.is_cancelled() {
            break;
        }
        let put = ask(proxy, "PUT", &target, &number.to_string());
        if put.is_some_and(|response| response.status == 204) {
            written = number;
        }
        let got = ask(proxy, "GET", &target, "").filter(|response| response.status == 200);
        if let Some(got) = got
            && got.body.parse::<u64>().unwrap() < written
        {
            old.push(format!("{key} was {written}, and a read gave {}", got.body));
        }
    }
    old
}

#[test]
fn keys_of_an_affinity_job_that_move_to_and_fro_never_show_an_old_value() {
    let scene = Scene::start();
    let ports = free_ports(2);
    let proxy = local(ports[0]);
    let admin = local(ports[1]).to_string();
    let listen = proxy.to_string();
    let _proxy = Process::start(&scene.to(&["proxy", "--listen", &listen, "--admin", &admin]));
    let write = |target: &str| {
        until("a write", || {
            ask(proxy, "PUT", target, "1").filter(|response| response.status == 204)
        })
    };
    write("/kv/first");
    let stop = &CancellationToken::new();
    let mut values_moved = 0;
    let old: Vec<String> = std::thread::scope(|scope| {
        let clients =
            ["a", "b", "c", "d"].map(|key| scope.spawn(move || old_reads(proxy, key, stop)));
        let moving = stop.clone().drop_guard();
        for number in 0..MOVES {
            let quiet = format!("/kv/quiet-{number}");
            write(&quiet);
            let [to, from] = [number, number + 1].map(|task| format!("kv-{}", task % 2));
            let all = "0000000000000000..ffffffffffffffff";
            scene.run_with(&["assignment", "pin", "kv", all, &to], "");
            until("all keys to move", || {
                let tasks = scene.json(&["task", "list"]);
                let former = tasks.as_array()?.iter().find(|task| task["name"] == *from)?;
                (former["slices"] == 0).then_some(())
            });
            let read = ask(proxy, "GET", &quiet, "");
            values_moved += usize::from(read.is_some_and(|response| response.status == 200));
        }
        drop(moving);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert!(old.is_empty(), "{} old values, such as {:?}", old.len(), old.first());
    assert!(values_moved > 0, "no value came along in {MOVES} moves");
}
