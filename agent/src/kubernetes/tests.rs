//! An API server that misbehaves. tests/processes/endpoint_slices.rs has a real one.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use futures_util::stream::{StreamExt as _, iter, pending};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::{Identity, Server, ServerTlsConfig};

use super::*;

/// The answer to a request.
#[derive(Clone, Debug)]
enum MockResponse {
    Close(u16, String),
    /// The connection stays open after these lines.
    KeepOpen(Vec<Value>),
}

fn tls(file: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tls");
    std::fs::read(folder.join(file)).unwrap()
}

/// Starts a server that gives these answers, one to each request. An agent asks for a list and a
/// watch in turn.
async fn serve(responses: impl IntoIterator<Item = MockResponse>) -> (Address, TempDir) {
    let responses = Arc::new(Mutex::new(VecDeque::from_iter(responses)));
    let mock = move |request: Request| {
        let is_watch = request.uri().query().unwrap().contains("&watch=1&resourceVersion=7");
        assert_eq!(request.headers()["authorization"], "Bearer sesame");
        assert!(request.headers()["user-agent"].as_bytes().starts_with(b"mandoline-agent/"));
        let mock = responses.lock().unwrap().pop_front();
        async move {
            let (status, body) = match mock {
                Some(MockResponse::Close(status, text)) => (status, Body::from(text)),
                Some(MockResponse::KeepOpen(lines)) => {
                    assert!(is_watch);
                    let lines =
                        lines.into_iter().map(|line| Ok::<_, Infallible>(format!("{line}\n")));
                    (200, Body::from_stream(iter(lines).chain(pending())))
                }
                None => std::future::pending().await,
            };
            let head = http::Response::builder().status(status);
            if status == 429 { head.header("retry-after", "20") } else { head }.body(body).unwrap()
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap().to_string().parse().unwrap();
    let identity = Identity::from_pem(tls("node.pem"), tls("node.key"));
    let serving = Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity))
        .unwrap()
        .add_routes(Routes::from(axum::Router::new().fallback(mock)))
        .serve_with_incoming(TcpListenerStream::new(listener));
    drop(tokio::spawn(serving));
    let account = tempfile::tempdir().unwrap();
    std::fs::write(account.path().join("ca.crt"), tls("authority.pem")).unwrap();
    std::fs::write(account.path().join("token"), "sesame\n").unwrap();
    (server, account)
}

/// Follows the service of such a server.
async fn follow(responses: impl IntoIterator<Item = MockResponse>) -> (ServicePods, TempDir) {
    let (server, account) = serve(responses).await;
    let name = "default/kv".parse().unwrap();
    let service = KubernetesService { name, port: None, account: account.path().to_owned() };
    (ServicePods::new(service, server), account)
}

fn slice(name: &str, endpoints: &Value) -> Value {
    json!({
        "metadata": {"name": name}, "addressType": "IPv4", "endpoints": endpoints,
        "ports": [{"name": "", "port": 9000, "protocol": "TCP"}],
    })
}

fn pod(number: usize) -> Value {
    let address = format!("10.0.{}.{}", number / 100, number % 100 + 1);
    json!({"addresses": [address], "targetRef": {"name": format!("kv-{number}")}})
}

fn list(slices: &[Value]) -> MockResponse {
    MockResponse::Close(
        200,
        json!({"metadata": {"resourceVersion": "7"}, "items": slices}).to_string(),
    )
}

fn names(tasks: &[ServerEntry]) -> Vec<&str> {
    tasks.iter().map(|task| task.name.as_str()).collect()
}

#[tokio::test]
async fn changes_arrive_as_the_server_reports_them() {
    let mut terminating = pod(0);
    terminating["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    let (mut pods, _account) = follow([
        list(&[slice("x", &json!([pod(0)]))]),
        MockResponse::KeepOpen(vec![
            json!({"type": "ADDED", "object": slice("y", &json!([pod(1)]))}),
            json!({"type": "MODIFIED", "object": slice("x", &json!([terminating]))}),
            json!({"type": "MODIFIED", "object": slice("y", &json!([pod(1), {"addresses": null}]))}),
            json!({"type": "DELETED", "object": slice("x", &Value::Null)}),
        ]),
    ])
    .await;
    for expected in [&["kv-0"][..], &["kv-0", "kv-1"], &["kv-1"], &["kv-1"]] {
        assert_eq!(names(&pods.poll().await), expected);
    }
    assert!(pods.log.last_of_pods.last().unwrap().contains("pod without a name has no address"));
    assert_eq!(names(&pods.poll().await), ["kv-1"]);
    assert_eq!(pods.log.last_of_watch.last(), None);
}

#[tokio::test]
async fn a_server_that_misbehaves_takes_no_task_down() {
    let status = json!({"kind": "Status", "code": 410, "message": "too old resource version"});
    let event = |line: Value| MockResponse::KeepOpen(vec![line]);
    let cases = [
        (
            MockResponse::Close(410, status.to_string()),
            "answers 410 Gone: too old resource version",
        ),
        (
            event(json!({"type": "ERROR", "object": status})),
            "ended the watch: 410 too old resource version",
        ),
        (event(json!({"type": "?"})), "an unknown form"),
        (MockResponse::Close(200, String::new()), "the API server has closed the watch"),
        (
            MockResponse::Close(403, String::new()),
            "{apiGroups: [discovery.k8s.io], resources: [endpointslices]",
        ),
        (
            MockResponse::Close(401, "<html>".to_owned()),
            "401 Unauthorized: <html>; write a valid token to",
        ),
    ];
    let check = async |(bad, expected_error): (MockResponse, &str)| {
        let one = slice("x", &json!([pod(0)]));
        let two = slice("x", &json!([pod(0), pod(1)]));
        let (mut pods, _account) =
            follow([list(&[one]), bad, list(&[two]), MockResponse::KeepOpen(Vec::new())]).await;
        let mut tasks = pods.poll().await;
        while tasks.len() < 2 {
            assert_eq!(names(&tasks), ["kv-0"]);
            tasks = pods.poll().await;
        }
        let problem = pods.log.last_of_watch.last().unwrap();
        assert!(
            problem.starts_with("service default/kv: ") && problem.contains(expected_error),
            "{problem}"
        );
    };
    futures_util::future::join_all(cases.map(check)).await;
}

#[tokio::test]
async fn a_server_that_asks_for_a_pause_gets_it() {
    let (server, account) =
        serve([MockResponse::Close(429, "Too many requests\n".to_owned())]).await;
    let mut client =
        SliceClient::new(server, account.path().into(), &"default/kv".parse().unwrap());
    let started_at = Instant::now();
    let refusal = client.open().await.err().unwrap().line();
    assert!(refusal.ends_with("429 Too Many Requests: Too many requests"), "{refusal}");
    tokio::time::pause();
    // The server has no further answer, so this ends with the timeout of 10 s.
    assert!(client.open().await.is_err());
    assert!(started_at.elapsed() >= Duration::from_secs(20));
}

#[tokio::test]
async fn a_service_may_have_no_slice_or_a_thousand_pods() {
    let all: Vec<Value> = (0..1_000).map(pod).collect();
    let slices = all.chunks(100).enumerate().map(|(n, pods)| slice(&n.to_string(), &json!(pods)));
    let slices: Vec<Value> = slices.collect();
    let (mut pods, _account) = follow([
        MockResponse::Close(200, "{}".to_owned()),
        list(&slices),
        MockResponse::KeepOpen(Vec::new()),
    ])
    .await;
    assert_eq!(pods.poll().await.len(), 1_000);
    let (mut pods, _account) = follow([list(&[]), MockResponse::KeepOpen(Vec::new())]).await;
    assert!(pods.poll().await.is_empty());
    assert!(pods.log.last_of_pods.last().unwrap().starts_with("it does not exist"));
}
