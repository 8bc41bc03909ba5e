//! HTTP/1.1, compared with hyper. The input is all that a client or a server sends on one
//! connection.
//!
//! Each parser may refuse more than the other. But if both accept a message, they must read the
//! same one. Otherwise a client could hide a request from the proxy.

use std::cell::RefCell;
use std::iter;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderMap};
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mandoline_http1::body::BodyReader;
use mandoline_http1::framing::{self, BodyLength};
use mandoline_http1::head::{HeadLimits, HeadReader};
use percent_encoding::{AsciiSet, percent_encode};
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};

use crate::common::{block_on, pieces};

pub(crate) fn check(input: &[u8]) -> bool {
    let requests = Socket::new(iter::once(input)).requests();
    assert_eq!(requests, Socket::new(pieces(input)).requests(), "whole and in pieces");
    for (ours, theirs) in iter::zip(&requests, block_on(requests_by_hyper(input))) {
        assert_eq!(*ours, theirs, "our request and hyper's");
    }

    let response = Socket::new(iter::once(input)).response();
    assert_eq!(response, Socket::new(pieces(input)).response(), "whole and in pieces");
    if let Some(ours) = &response
        && let Some(theirs) = block_on(response_by_hyper(input))
    {
        assert_eq!(*ours, theirs, "our response and hyper's");
    }
    !requests.is_empty() || response.is_some()
}

/// A request or a response, in a form that both parsers can give.
#[derive(Debug, PartialEq)]
struct Message {
    start_line: String,
    headers: HeaderMap,
    body: Bytes,
}

impl Message {
    fn new(start_line: String, mut headers: HeaderMap, body: Bytes) -> Self {
        // hyper drops a repeated length. The body shows which length a parser took.
        headers.remove(header::CONTENT_LENGTH);
        Self { start_line, headers, body }
    }

    fn request(method: &Method, target: &http::Uri, headers: HeaderMap, body: Bytes) -> Self {
        // Our parser encodes the characters that a client should have encoded.
        let mut start_line = format!("{method} ");
        let target = target.to_string();
        start_line.extend(percent_encode(target.as_bytes(), UNSAFE_IN_TARGET));
        Self::new(start_line, headers, body)
    }
}

/// Our parser, on bytes that arrive in pieces.
struct Socket<I> {
    pieces: I,
    buffer: BytesMut,
    heads: HeadReader,
}

impl<'a, I: Iterator<Item = &'a [u8]>> Socket<I> {
    fn new(pieces: I) -> Self {
        Self { pieces, buffer: BytesMut::new(), heads: HeadReader::default() }
    }

    /// Returns the requests that the proxy would forward.
    fn requests(mut self) -> Vec<Message> {
        iter::from_fn(|| self.request()).collect()
    }

    fn request(&mut self) -> Option<Message> {
        let head = loop {
            match self.heads.request(&mut self.buffer, &LIMITS).ok()? {
                Some(head) if head.ambiguity.is_some() => return None,
                Some(head) => break head,
                None => self.receive()?,
            }
        };
        let body = self.body(head.length)?;
        Some(Message::request(&head.method, &head.target, head.headers, body))
    }

    /// Returns the final response to a GET.
    fn response(mut self) -> Option<Message> {
        let head = loop {
            match self.heads.response(&mut self.buffer, &LIMITS).ok()? {
                Some(head) if head.status.is_informational() => {}
                Some(head) => break head,
                None => self.receive()?,
            }
        };
        let length = framing::response_body(&Method::GET, head.status, head.version, &head.headers);
        let body = self.body(length.ok()?)?;
        Some(Message::new(head.status.to_string(), head.headers, body))
    }

    fn body(&mut self, length: BodyLength) -> Option<Bytes> {
        let mut reader = BodyReader::new(length);
        let mut body = Vec::new();
        while !reader.is_over() {
            match reader.read(&mut self.buffer).ok()? {
                Some(frame) => body.extend(frame.into_data().unwrap_or_default()),
                None if self.receive().is_some() => {}
                None => reader.ended().ok()?,
            }
        }
        Some(body.into())
    }

    fn receive(&mut self) -> Option<()> {
        self.pieces.next().map(|piece| self.buffer.extend_from_slice(piece))
    }
}

async fn requests_by_hyper(input: &[u8]) -> Vec<Message> {
    let requests = RefCell::new(Vec::new());
    let service = service_fn(async |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        requests.borrow_mut().push(Message::request(&head.method, &head.uri, head.headers, body));
        hyper::Result::Ok(Response::new(Empty::<Bytes>::new()))
    });
    let socket = TokioIo::new(io::join(input, io::sink()));
    let mut server = hyper::server::conn::http1::Builder::new();
    // The requests before an error count, too.
    server.half_close(true).serve_connection(socket, service).await.ok();
    requests.into_inner()
}

async fn response_by_hyper(input: &[u8]) -> Option<Message> {
    let (socket, mut server) = io::duplex(input.len() + LIMITS.bytes);
    let (mut client, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.ok()?;
    let respond = async {
        server.read_u8().await?;
        server.write_all(input).await?;
        server.shutdown().await
    };
    let call = async move {
        let response = client.send_request(Request::new(Empty::<Bytes>::new())).await.ok()?;
        let (head, body) = response.into_parts();
        // For `identity` we take Content-Length, and hyper reads to the end of the connection.
        let coding = head.headers.get(header::TRANSFER_ENCODING);
        let is_identity = coding.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"identity"));
        if is_identity || head.status.is_informational() {
            return None;
        }
        let body = body.collect().await.ok()?.to_bytes();
        Some(Message::new(head.status.to_string(), head.headers, body))
    };
    tokio::join!(connection, respond, call).2
}

/// Small enough for the fuzzer's inputs to reach them.
const LIMITS: HeadLimits = HeadLimits { bytes: 1024, headers: 16 };

/// The characters that our parser encodes in a path or in a query.
const UNSAFE_IN_TARGET: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');
