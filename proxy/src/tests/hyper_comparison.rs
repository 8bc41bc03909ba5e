//! hyper must parse the same requests as the proxy, both from the client's bytes and from the bytes
//! that the proxy forwards.

use std::cell::RefCell;
use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderMap};
use http::{Method, Request, Response, Uri, Version};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mandoline_http1::body::BodyReader;
use mandoline_http1::encode::request_head;
use mandoline_http1::head::{HeadLimits, HeadReader};
use percent_encoding::{AsciiSet, percent_encode};
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::io::{AsyncWriteExt, duplex};

const LIMITS: HeadLimits = HeadLimits { bytes: 4096, headers: 16 };

/// Lines of heads, good and bad.
const LINES: [&str; 20] = [
    "host: a",
    "Content-Length: 3",
    "content-length: 3",
    "content-length: 03",
    "content-length: 4",
    "content-length : 3",
    "transfer-encoding: chunked",
    "Transfer-Encoding: gzip, chunked",
    "transfer-encoding: chunked, x",
    "connection: close",
    "connection: keep-alive",
    "expect: 100-continue",
    "upgrade: h2c",
    "trailer: x-sum",
    "x_y: ,;=",
    "cookie: a=b; c=d",
    "x:\u{e9}",
    " folded",
    "a",
    "",
];

/// Bodies that fit some of the heads.
const BODIES: [&str; 7] = [
    "",
    "abc",
    "3\r\nabc\r\n0\r\n\r\n",
    "3;a=\"b\"\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n",
    "01 \r\na\r\n2\r\nbc\r\n0\r\n\r\n",
    "+3\r\nabc\r\n0\r\n\r\n",
    "\r\n",
];

/// Fragments to insert at any position.
const PIECES: [&str; 18] = [
    " ", "/", "?", "%2f", "#", "*", "\u{e9}", "<", "\"", "1.0", "\r\n", "\r", "\n", "\t", ":", "0",
    ";", "\0",
];

/// Generates requests that are nearly valid.
fn requests(prng: &mut SplitMix64) -> Vec<u8> {
    let mut below = |bound: usize| prng.next_u64() as usize % bound;
    let mut text = String::new();
    for _ in 0..=below(3) {
        let method = ["GET", "POST"][below(2)];
        let minor = usize::from(below(5) > 0);
        text += &format!("{method} /a?b=c HTTP/1.{minor}\r\n");
        for _ in 0..below(4) {
            text += LINES[below(LINES.len() - 1)];
            text += "\r\n";
        }
        text += "\r\n";
        text += BODIES[below(BODIES.len())];
    }
    let mut text = text.into_bytes();
    for _ in 0..below(3) {
        let at = below(text.len());
        let piece = PIECES[below(PIECES.len())];
        let end = text.len().min(at + below(3));
        text.splice(at..end, piece.bytes());
    }
    text
}

/// A parsed request.
#[derive(Debug, PartialEq)]
struct Reading {
    method: Method,
    target: Uri,
    version: Version,
    // hyper joins equal lengths.
    headers: HeaderMap,
    body: Vec<u8>,
    trailers: Option<HeaderMap>,
}

/// Returns the requests that the proxy reads, each with its encoding for a task, and whether an
/// ambiguous one follows.
fn read_here(text: &[u8]) -> (Vec<(Reading, BytesMut)>, bool) {
    let mut heads = HeadReader::default();
    let mut buffer = BytesMut::from(text);
    let mut requests = Vec::new();
    while let Ok(Some(head)) = heads.request(&mut buffer, &LIMITS) {
        let mut sent = BytesMut::new();
        request_head(&head.method, &head.target, &head.headers, &mut sent);
        let mut body = BodyReader::new(head.length);
        let mut data = Vec::new();
        let mut trailers = None;
        let before = buffer.clone();
        while let Ok(Some(part)) = body.read(&mut buffer) {
            match part.into_data() {
                Ok(more) => data.extend(more),
                Err(part) => trailers = part.into_trailers().ok(),
            }
        }
        if head.ambiguity.is_some() {
            return (requests, true);
        }
        if !body.is_over() {
            break;
        }
        sent.extend_from_slice(&before[..before.len() - buffer.len()]);
        let mut headers = head.headers;
        headers.remove(header::CONTENT_LENGTH);
        let method = head.method;
        let target = head.target;
        let version = head.version;
        requests.push((Reading { method, target, version, headers, body: data, trailers }, sent));
        if !head.keeps_alive {
            break;
        }
    }
    (requests, false)
}

/// Returns the requests that hyper reads to their ends.
async fn read_by_hyper(text: &[u8]) -> Vec<Reading> {
    let (mut near, far) = duplex(LIMITS.bytes);
    near.write_all(text).await.unwrap();
    near.shutdown().await.unwrap();
    let requests = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async {
        let (mut head, body) = request.into_parts();
        if let Ok(body) = body.collect().await {
            head.headers.remove(header::CONTENT_LENGTH);
            requests.borrow_mut().push(Reading {
                method: head.method,
                target: encode(&head.uri),
                version: head.version,
                headers: head.headers,
                trailers: body.trailers().cloned(),
                body: body.to_bytes().into(),
            });
        }
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let mut server = Builder::new();
    server.half_close(true).max_headers(LIMITS.headers);
    // The bytes after the last request may be invalid.
    drop(server.serve_connection(TokioIo::new(far), service).await);
    requests.into_inner()
}

/// Encodes a target as the proxy does.
fn encode(target: &Uri) -> Uri {
    let encoded = percent_encode(target.to_string().as_bytes(), &AsciiSet::EMPTY).to_string();
    Uri::try_from(encoded).unwrap()
}

/// Returns true if the proxy may accept what hyper refuses, and encode it.
fn has_odd_target(text: &[u8]) -> bool {
    text.iter().any(|byte| b"<>`\"".contains(byte) || !byte.is_ascii())
}

/// `MANDOLINE_SEED` makes other requests.
#[tokio::test]
async fn hyper_reads_the_same_requests() {
    let seed = std::env::var("MANDOLINE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut prng = SplitMix64::seed_from_u64(seed);
    let mut same = 0;
    let mut refused = 0;
    for _ in 0..20_000 {
        let text = requests(&mut prng);
        let shown = String::from_utf8_lossy(&text);
        let (here, is_ambiguous) = read_here(&text);
        let by_hyper = read_by_hyper(&text).await;
        for ((request, _), by_hyper) in here.iter().zip(&by_hyper) {
            assert_eq!(request, by_hyper, "{shown:?}");
        }
        same += here.len().min(by_hyper.len());
        refused += usize::from(here.is_empty());
        let is_excused = match here.len().cmp(&by_hyper.len()) {
            // hyper takes a line feed alone for the end of a trailer, too.
            std::cmp::Ordering::Less => is_ambiguous || shown.replace("\r\n", "").contains('\n'),
            std::cmp::Ordering::Equal => true,
            std::cmp::Ordering::Greater => has_odd_target(&text),
        };
        assert!(is_excused, "{shown:?}: {here:?}, by hyper {by_hyper:?}");
        // A target that is only a host goes to no task.
        for (request, sent) in here.into_iter().filter(|(request, _)| request.target.path() != "") {
            let by_hyper = read_by_hyper(&sent).await;
            let [by_hyper] = &by_hyper[..] else { panic!("{sent:?}: {by_hyper:?}") };
            let version = Version::HTTP_11;
            assert_eq!(&Reading { version, ..request }, by_hyper, "{shown:?}: {sent:?}");
        }
    }
    assert!(same > 5_000 && refused > 5_000, "{same} were alike, {refused} texts were refused");
}
