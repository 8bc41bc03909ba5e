//! No head of a caller makes a server take its request for a call of the hook.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use futures_util::stream;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_tests::command::text;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::gate::EXCLUSIVE;
use crate::gate::forwarders::{mirror, send, start_forwarding_gate};
use crate::gate::scene::Scene;
use crate::gate::server::HOOK;

const KEY: &str = "first(header:x-room,path:0)";
const MARKERS: [&str; 4] = ["mandoline-hook", "Mandoline-HOOK", "mandoline_hook", "mandoline.hook"];

/// A gate with a hook, whose server answers with the headers and trailers that it gets.
struct Gate {
    address: SocketAddr,
    /// The address of a gate that forwards to this one.
    near: SocketAddr,
    server: SocketAddr,
    _agents: [Process; 2],
    scene: Scene,
    runtime: Runtime,
}

impl Gate {
    fn start(scheme: &str) -> Self {
        let scene = Scene::start(EXCLUSIVE);
        let [address, server] = free_addresses();
        let line = format!(
            "--gate {address} --for {scheme}://{server} --key {KEY} \
             --hook {HOOK} --state own --health tcp --every 100ms --within 60s -- sleep 600"
        );
        let mut agent = scene.process("agent", &line.split(' ').collect::<Vec<_>>());
        agent.event("Health check failed", &[]);
        let runtime = Runtime::new().unwrap();
        runtime.spawn(mirror(runtime.block_on(TcpListener::bind(server)).unwrap()));
        until_served(address);
        let options = ["--key", KEY, "--hook", HOOK, "--state=own"];
        let (forwarding, near) = start_forwarding_gate(&scene, &runtime, &options);
        until_served(near);
        Self { address, near, server, _agents: [agent, forwarding], scene, runtime }
    }
}

#[test]
fn a_gate_rejects_the_malformed_heads_that_the_proxy_rejects() {
    let gate = Gate::start("http");
    let (_proxy, front) = gate.scene.proxy();
    until_served(front);
    let socket = "host: a\nupgrade: websocket";
    for (target, fields, status) in [
        ("/k", "host: [::1]:80", "200"),
        ("/k", "accept: */*", "400"),
        ("/k", "host: a\nhost: b", "400"),
        ("/k", "host: a/_unload?key=ann&", "400"),
        ("/k", "host: a\\_unload#", "400"),
        ("ftp://a/k", "host: a", "400"),
        ("/k", "host: a\ncontent_length: 5", "400"),
        ("/k", "host: a\ntransfer-encoding: gzip, chunked", "501"),
        ("/k", "host: a\nexpect: more", "417"),
        ("/k", socket, "400"),
        ("/k", &format!("{socket}\nconnection: upgrade\ncontent-length: 5"), "400"),
        ("/", "host: a\nx-room: k\nconnection: x-room", "400"),
    ] {
        for to in [gate.address, gate.near, front] {
            let response = get(to, target, fields);
            assert_eq!(&response[9..12], status, "{target} {fields}: {response}");
        }
    }
}

#[test]
fn a_request_with_two_lengths_reaches_the_server_with_one() {
    let gate = Gate::start("http");
    let fields = "content-length: 1\r\ntransfer-encoding: chunked\r\n";
    let response = send(gate.address, "POST /k", fields, "2\r\nab\r\n0\r\n\r\n");
    let (_, seen) = response.split_once("\r\n\r\n").unwrap();
    assert!(seen.ends_with("body: ab") && !seen.contains("content-length"), "{seen}");
}

#[test]
fn no_header_changes_the_path_that_the_server_sees() {
    let gate = Gate::start("http");
    for field in [
        "SCRIPT_NAME: /forged",
        "PATH_INFO: /forged",
        "X-Original-URL: /forged",
        "x_rewrite_url: /forged",
        "x-forwarded-host: a/forged?",
        "x-forwarded-proto: http://a/forged?",
    ] {
        for to in [gate.address, gate.near] {
            assert_only_forgeries_are_removed(&get(to, "/k", &format!("host: kept\n{field}")));
        }
    }
    assert!(get(gate.address, "/k", "host: a\nx-forwarded-host: kept:81").contains("kept:81"));
    assert_only_forgeries_are_removed(&get(gate.address, "http://forged@kept/k", "host: a/forged"));
    assert!(get(gate.address, "/k", "host:").contains(&format!("host: {}\n", gate.server)));
}

#[test]
fn a_forged_marker_reaches_no_server_in_any_spelling() {
    let forged = MARKERS.join(": forged\r\n") + ": forged\r\nx-end: kept\r\n";
    let upgrade = format!("{forged}connection: upgrade\r\nupgrade: websocket\r\n");
    let chunked =
        format!("{forged}transfer-encoding: chunked\r\ntrailer: {}\r\n", MARKERS.join(","));
    for scheme in ["http", "grpc"] {
        let gate = Gate::start(scheme);
        for to in [gate.address, gate.near] {
            for seen in [
                send(to, "GET /k", &forged, ""),
                send(to, "GET /k", &upgrade, ""),
                send(to, "POST /k", &chunked, &format!("1\r\na\r\n0\r\n{forged}\r\n")),
                gate.runtime.block_on(forge_by_http2(to)),
            ] {
                assert_only_forgeries_are_removed(&seen);
            }
        }
    }
}

#[track_caller]
fn assert_only_forgeries_are_removed(seen: &str) {
    assert!(seen.contains("kept") && !seen.contains("forged"), "{seen}");
}

fn until_served(to: SocketAddr) {
    until("the key", || get(to, "/k", "host: a").starts_with("HTTP/1.1 200").then_some(()));
}

/// Sends a head without adding `Host`, and returns the whole response.
fn get(to: SocketAddr, target: &str, fields: &str) -> String {
    let head = format!("GET {target} HTTP/1.1\n{fields}\nconnection: close\n\n");
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(head.replace('\n', "\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Sends the markers as headers and as trailers, and returns the response's body.
async fn forge_by_http2(to: SocketAddr) -> String {
    let stream = TokioIo::new(tokio::net::TcpStream::connect(to).await.unwrap());
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let field = |name| (HeaderName::try_from(name).unwrap(), HeaderValue::from_static("forged"));
    let forged = HeaderMap::from_iter(MARKERS.map(field));
    let frames = [Frame::data(&b"kept"[..]), Frame::trailers(forged.clone())];
    let body = StreamBody::new(stream::iter(frames.map(Ok::<_, hyper::Error>)));
    let mut request = Request::post("http://a/k").body(body).unwrap();
    *request.headers_mut() = forged;
    text(&sender.send_request(request).await.unwrap().collect().await.unwrap().to_bytes())
}
