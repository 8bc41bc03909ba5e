//! One table of HTTP cases for all that forward requests. `docs/internals/gate.md#forwarding`
//! explains the differences.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::stream;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::{Assignment, Clerk, Generation, SessionId, Slicelet};
use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::gate::scene::Scene;
use crate::gate::server::HOOK;
use crate::gate::{EXCLUSIVE, REGISTERED};

const PROXY: &str = "the proxy";
const GATE: &str = "a gate";
const BOTH: &str = "the proxy and a gate";
const TWO_GATES: &str = "a gate that forwards to another";
const BACKHAUL: &str = "the backhaul";

/// A name, a check against a forwarder's address, and the forwarders that fail it.
type Case = (&'static str, fn(SocketAddr) -> bool, &'static [&'static str]);

const CASES: [Case; 16] = [
    ("the host stays", |to| send(to, "GET /k", "", "").contains("host: a.example\n"), &[]),
    (
        "fields for one hop end there",
        |to| {
            let seen = send(to, "GET /k", "connection: x-hop\r\nx-hop: 1\r\nx-end: 1\r\n", "");
            seen.contains("x-end: 1") && !seen.contains("x-hop")
        },
        &[],
    ),
    (
        "a client cannot pose as the caller of a hook",
        |to| !send(to, "GET /k", "Mandoline_Hook: forged\r\n", "").contains("forged"),
        &[BACKHAUL],
    ),
    (
        "SCRIPT_NAME is removed, though the server has no hook",
        |to| !send(to, "GET /k", "SCRIPT_NAME: /k\r\n", "").contains("script_name"),
        &[GATE, TWO_GATES, BACKHAUL],
    ),
    (
        "TE offers only trailers",
        |to| send(to, "GET /k", "te: gzip, trailers\r\n", "").contains("te: trailers\n"),
        &[],
    ),
    (
        "a GET keeps a body with a length",
        |to| send(to, "GET /k", "content-length: 5\r\n", "hello").contains("body: hello"),
        &[],
    ),
    (
        "a GET keeps a chunked body",
        |to| {
            send(to, "GET /k", "transfer-encoding: chunked\r\n", "5\r\nhello\r\n0\r\n\r\n")
                .contains("body: hello")
        },
        &[],
    ),
    ("a GET keeps a body of HTTP/2", |to| send_http2(to).contains("body: hello"), &[]),
    ("cookies of HTTP/2 are joined", |to| send_http2(to).contains("cookie: a=1; b=2\n"), &[]),
    (
        "X-Forwarded-For has one line",
        |to| {
            send(to, "GET /k", "x-forwarded-for: 192.0.2.1\r\n", "")
                .matches("x-forwarded-for")
                .count()
                == 1
        },
        &[],
    ),
    (
        "X-Forwarded-For names the caller",
        |to| send(to, "GET /k", "", "").contains("x-forwarded-for: 127.0.0.1"),
        &[BACKHAUL],
    ),
    (
        "a server can refuse an upload before it is sent",
        |to| first_status(to, "PUT /k/refuse") == "413",
        &[],
    ),
    ("a server can ask for an upload", |to| first_status(to, "PUT /k") == "100", &[]),
    (
        "an early answer outlasts the server's close",
        |to| {
            let body = "x".repeat(5_000_000);
            (0..20).all(|_| {
                send(to, "POST /k/refuse", "content-length: 5000000\r\n", &body)
                    .starts_with("HTTP/1.1 413")
            })
        },
        &[],
    ),
    (
        "103 passes",
        |to| send(to, "GET /k/hints", "", "").starts_with("HTTP/1.1 103"),
        &[GATE, BOTH, TWO_GATES, BACKHAUL],
    ),
    (
        "after a break a GET is repeated, and a POST is not",
        |to| {
            let status = |method| {
                send(to, &format!("{method} /k/break/{}", to.port()), "", "")[9..12].to_owned()
            };
            status("POST") == "502" && status("GET") == "200"
        },
        &[GATE],
    ),
];

#[test]
fn the_proxy_a_gate_and_the_backhaul_forward_alike() {
    let runtime = Runtime::new().unwrap();
    let [gated, plain] = [EXCLUSIVE, ""].map(Scene::start);
    let [gate, server, backhaul] = free_addresses();
    let address_flags = [
        "--gate",
        &gate.to_string(),
        "--for",
        &server.to_string(),
        "--key",
        "path:0",
        "--state=own",
    ];
    let mut agent = gated.process("agent", &[&address_flags[..], &["--", "sleep", "600"]].concat());
    agent.event("Health check failed", &[]);
    runtime.spawn(mirror(runtime.block_on(TcpListener::bind(server)).unwrap()));
    let _task = plain.process("agent", &["--for", &server.to_string()]);
    let [(_first, both), (_second, proxy)] = [&gated, &plain].map(Scene::proxy);
    runtime.block_on(start_backhaul(backhaul, &plain.assigner));

    until(GATE, || ask(gate, "GET", "/k", "").filter(|it| it.status == 200));
    let (_third, near) =
        start_forwarding_gate(&gated, &runtime, &["--key", "path:0", "--state=own"]);

    let mut wrong = Vec::new();
    for (name, address) in
        [(PROXY, proxy), (GATE, gate), (BOTH, both), (TWO_GATES, near), (BACKHAUL, backhaul)]
    {
        until(name, || ask(address, "GET", "/k", "").filter(|it| it.status == 200));
        for (case, passes, failing) in CASES {
            if passes(address) == failing.contains(&name) {
                wrong.push(format!("{name}: {case}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Starts a gate and drains it, so that it forwards all requests. Returns it with its address.
pub(super) fn start_forwarding_gate(
    scene: &Scene,
    runtime: &Runtime,
    options: &[&str],
) -> (Process, SocketAddr) {
    let started = start_mirror_gate(scene, runtime, "near", options);
    assert!(scene.run("task drain near --wait").contains("is drained"));
    started
}

/// Starts a gate with `--backhaul` before a [`mirror`].
pub(super) fn start_mirror_gate(
    scene: &Scene,
    runtime: &Runtime,
    name: &str,
    options: &[&str],
) -> (Process, SocketAddr) {
    let [gate, server] = free_addresses();
    let line =
        format!("--name {name} --backhaul --gate {gate} --for {server} --every 100ms -- sleep 600");
    let args: Vec<&str> = options.iter().copied().chain(line.split(' ')).collect();
    let mut agent = scene.process("agent", &args);
    agent.event("Health check failed", &[]);
    runtime.spawn(mirror(runtime.block_on(TcpListener::bind(server)).unwrap()));
    agent.event(REGISTERED, &[]);
    (agent, gate)
}

/// Starts a task without keys, which forwards all requests.
async fn start_backhaul(address: SocketAddr, assigner: &str) {
    let nothing = Assignment::new("rooms".parse().unwrap(), Generation::ZERO);
    let slicelet = Arc::new(Slicelet::frozen(SessionId(u64::MAX), Arc::new(nothing)));
    let clerk = Clerk::builder("rooms").sources([assigner]).start().unwrap();
    let layer = BackhaulLayer::new("near", slicelet, clerk, KeyFrom::path(0));
    let app = axum::Router::new().fallback(async || "served here").layer(layer);
    tokio::spawn(axum::serve(TcpListener::bind(address).await.unwrap(), app).into_future());
}

/// Serves one request on each connection. hyper cannot misbehave, so the faults come before hyper
/// gets the connection.
pub(super) async fn mirror(listener: TcpListener) {
    let broken = Arc::<Mutex<BTreeSet<String>>>::default();
    while let Ok((mut stream, _)) = listener.accept().await {
        let broken = Arc::clone(&broken);
        tokio::spawn(async move {
            let mut head = [0; 1_024];
            let length = stream.peek(&mut head).await?;
            let line = text(&head[..length]).lines().next().unwrap_or_default().to_owned();
            if line.contains("/refuse") {
                stream.read_exact(&mut head[..length]).await?;
                return stream
                    .write_all(b"HTTP/1.1 413 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                    .await;
            } else if line.contains("/hints") {
                stream.write_all(b"HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n").await?;
            } else if line.contains("/break") && broken.lock().unwrap().insert(line) {
                return Ok(());
            }
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder.http1().keep_alive(false);
            builder
                .serve_connection(TokioIo::new(stream), service_fn(describe))
                .await
                .map_err(std::io::Error::other)
        });
    }
}

async fn describe(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (mut head, body) = request.into_parts();
    let body = body.collect().await?;
    if head.uri.path() == HOOK && !head.headers.contains_key("mandoline-hook") {
        return Ok(Response::builder().status(403).body(Full::default()).unwrap());
    }
    head.headers.extend(body.trailers().cloned().unwrap_or_default());
    let body = body.to_bytes();
    let fields =
        head.headers.iter().map(|(name, value)| format!("{name}: {}\n", text(value.as_bytes())));
    Ok(Response::new(fields.chain([format!("body: {}", text(&body))]).collect::<String>().into()))
}

fn open(to: SocketAddr, start: &str, fields: &str) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let head = format!("{start} HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n{fields}\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream
}

/// Returns all that a forwarder answers. It may close before it has read the body.
pub(super) fn send(to: SocketAddr, start: &str, fields: &str, body: &str) -> String {
    let mut stream = &open(to, start, fields);
    let mut response = Vec::new();
    std::thread::scope(|threads| {
        threads.spawn(move || stream.write_all(body.as_bytes()));
        stream.read_to_end(&mut response).ok();
    });
    text(&response)
}

/// Announces a long upload, and returns the first status.
fn first_status(to: SocketAddr, start: &str) -> String {
    let mut line = [0; 12];
    let fields = "expect: 100-continue\r\ncontent-length: 5000000\r\n";
    open(to, start, fields).read_exact(&mut line).unwrap();
    text(&line[9..])
}

/// Sends a GET with two cookie fields, and a body without a length. Returns the answer's body.
fn send_http2(to: SocketAddr) -> String {
    let exchange = async {
        let stream = TokioIo::new(tokio::net::TcpStream::connect(to).await.unwrap());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let body =
            StreamBody::new(stream::iter([Ok::<_, hyper::Error>(Frame::data(&b"hello"[..]))]));
        let request =
            Request::get("http://a.example/k").header("cookie", "a=1").header("cookie", "b=2");
        let response = sender.send_request(request.body(body).unwrap()).await.unwrap();
        text(&response.collect().await.unwrap().to_bytes())
    };
    Runtime::new().unwrap().block_on(exchange)
}
