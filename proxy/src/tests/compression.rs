//! Compressed responses: who gets them, what their heads say, and that streams are not held back.

use std::io::Read;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::Response;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::io::AsyncReadExt as _;

use super::harness::{Backend, Fixture, Owners, status, text, within};

/// Some text, long enough to be compressed.
fn long_text() -> String {
    (0..2000).map(|n| format!("line {n} of {}\n", n * n)).collect()
}

/// Starts a proxy that compresses, in front of a task that answers text with these headers.
async fn compressing(
    codings: &[&str],
    lines: &'static [(&'static str, &'static str)],
) -> (Fixture, Backend) {
    let task = Backend::serve(move |request| async move {
        let code = request.uri().path().rsplit('/').next().unwrap_or_default().parse();
        let mut response = text(long_text());
        *response.status_mut() = code.unwrap_or_default();
        for (name, value) in lines {
            response.headers_mut().append(*name, value.parse().unwrap());
        }
        response
    })
    .await;
    let codings = codings.iter().map(|coding| coding.parse().unwrap()).collect();
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.compress = codings;
    });
    (fixture, task)
}

fn get(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n")
}

/// Sends a request, and returns the head and the bytes of the body.
async fn ask(fixture: &Fixture, request: &str) -> (String, Vec<u8>) {
    let mut connection = fixture.connect().await;
    connection.send(request).await;
    let head = connection.head().await;
    let mut body = connection.unread();
    within("the end", connection.stream.read_to_end(&mut body)).await.unwrap();
    let is_chunked = head.contains("transfer-encoding: chunked");
    (head, if is_chunked { joined(&body) } else { body })
}

/// Joins the chunks that are whole.
fn joined(mut chunks: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = chunks.windows(2).position(|two| two == b"\r\n") {
        let size = str::from_utf8(&chunks[..end]).unwrap();
        let chunk = end + 2..end + 2 + usize::from_str_radix(size, 16).unwrap();
        let Some(rest) = chunks.get(chunk.end + 2..) else { break };
        body.extend_from_slice(&chunks[chunk]);
        chunks = rest;
    }
    body
}

/// Reads as much as can be read.
fn decoded(coding: &str, body: &[u8]) -> String {
    let mut decoder: Box<dyn Read + '_> = match coding {
        "gzip" => Box::new(flate2::read::GzDecoder::new(body)),
        "br" => Box::new(brotli::Decompressor::new(body, 4096)),
        _ => Box::new(zstd::stream::read::Decoder::new(body).unwrap()),
    };
    let mut plain = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = decoder.read(&mut buffer) {
        plain.extend_from_slice(&buffer[..read]);
    }
    String::from_utf8(plain).unwrap()
}

const PLAIN: &[(&str, &str)] = &[
    ("content-type", "text/plain; charset=utf-8"),
    ("etag", "\"7\""),
    ("accept-ranges", "bytes"),
    ("content-digest", "sha-256=:AA==:"),
];

#[tokio::test]
async fn a_client_gets_what_it_accepts() {
    let (fixture, _task) = compressing(&["zstd", "br:5", "gzip"], PLAIN).await;
    for (accepted, coding) in [("gzip, br, zstd", "zstd"), ("gzip, br", "br"), ("gzip", "gzip")] {
        let request = format!("accept-encoding: {accepted}\r\n");
        let (head, body) = ask(&fixture, &get("/k/200", &request)).await;
        assert!(head.contains(&format!("content-encoding: {coding}\r\n")), "{head}");
        assert!(head.contains("vary: accept-encoding\r\n") && head.contains("etag: W/\"7\"\r\n"));
        for gone in ["content-length", "accept-ranges", "content-digest"] {
            assert!(!head.contains(gone), "{head}");
        }
        assert!(body.len() < long_text().len() / 3, "{} bytes", body.len());
        assert_eq!(decoded(coding, &body), long_text());
    }
    let (head, body) = ask(&fixture, &get("/k/200", "accept-encoding: identity\r\n")).await;
    assert!(
        head.contains("vary: accept-encoding\r\n") && head.contains("etag: \"7\"\r\n"),
        "{head}"
    );
    assert!(!head.contains("content-encoding") && body == long_text().as_bytes(), "{head}");
    // The response to HEAD has the same head as the response to GET.
    let request = get("/k/200", "accept-encoding: gzip\r\n").replace("GET", "HEAD");
    let (head, body) = ask(&fixture, &request).await;
    assert!(head.contains("content-encoding: gzip") && !head.contains("content-length"), "{head}");
    assert!(body.is_empty());
}

#[tokio::test]
async fn some_responses_stay_as_they_are() {
    const CASES: [(&str, &[(&str, &str)]); 7] = [
        ("200", &[("content-type", "image/png")]),
        ("200", &[("content-type", "text/event-stream")]),
        ("200", &[("content-type", "text/plain"), ("content-encoding", "br")]),
        ("200", &[("content-type", "text/plain"), ("cache-control", "public, No-Transform")]),
        ("206", &[("content-type", "text/plain"), ("content-range", "bytes 0-1/9")]),
        ("206", &[("content-type", "text/plain")]),
        ("200", &[]),
    ];
    for (code, lines) in CASES {
        let (fixture, _task) = compressing(&["gzip"], lines).await;
        let request = get(&format!("/k/{code}"), "accept-encoding: gzip\r\n");
        let (head, body) = ask(&fixture, &request).await;
        assert!(!head.contains("gzip") && body == long_text().as_bytes(), "{lines:?}: {head}");
    }
    let (fixture, _task) = compressing(&["gzip"], PLAIN).await;
    let fixed = "accept-encoding: gzip\r\ncache-control: no-transform\r\n";
    assert_eq!(ask(&fixture, &get("/k/200", fixed)).await.1, long_text().as_bytes());
}

#[tokio::test]
async fn a_client_gets_its_own_entity_tag_back() {
    let task =
        Backend::serve(|_| async { status(304, &[("etag", "\"7\""), ("vary", "cookie")]) }).await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.routes[0].options.compress = vec!["gzip".parse().unwrap()];
    });
    let request = |tag: &str| get("/k/a", &format!("if-none-match: {tag}\r\n"));
    assert!(ask(&fixture, &request("\"6\", W/\"7\"")).await.0.contains("etag: W/\"7\"\r\n"));
    assert!(ask(&fixture, &request("\"7\"")).await.0.contains("etag: \"7\"\r\n"));
}

#[tokio::test]
async fn what_has_come_of_a_stream_can_be_read_at_once() {
    let task = Backend::serve(|_| async {
        let piece = stream::once(async { Ok(Frame::data(Bytes::from("as far as it goes"))) });
        let body = StreamBody::new(piece.chain(stream::pending())).boxed_unsync();
        Response::builder().header("content-type", "text/plain").body(body).unwrap()
    })
    .await;
    for coding in ["zstd", "br", "gzip"] {
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            config.routes[0].options.compress = vec![coding.parse().unwrap()];
        });
        let mut connection = fixture.connect().await;
        connection.send(get("/k/a", &format!("accept-encoding: {coding}\r\n"))).await;
        assert!(connection.head().await.contains(coding));
        let mut body = connection.unread();
        while decoded(coding, &joined(&body)) != "as far as it goes" {
            within("more", connection.stream.read_buf(&mut body)).await.unwrap();
        }
    }
}
