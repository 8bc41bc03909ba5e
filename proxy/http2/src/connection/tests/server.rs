//! A server, with a client of the same crate or with the bytes of another one.

use http::header::{HeaderMap, HeaderValue};
use http::{Method, StatusCode, Uri};
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;

const LIMITS: ConnectionLimits = ConnectionLimits {
    header_bytes: 4096,
    stream_window: 1000,
    connection_window: 100_000,
    streams: 3,
};

/// A server that has read the first frames of a client. Nothing waits to be written.
fn server() -> Connection {
    let mut server = Connection::server(LIMITS);
    let mut buffer = BytesMut::from(PREFACE);
    frame::settings(&[], &mut buffer);
    assert!(matches!(server.read(&mut buffer), Ok(Some(Event::SendCapacity))));
    server.output().clear();
    server
}

/// Writes the head of a request that ends its stream. `more` is a part of its header block.
fn head(stream: u32, more: &[u8], to: &mut BytesMut) {
    // GET, http, / and a host
    let block = [&[0x82, 0x86, 0x84, 0x01, 1, b'a'], more].concat();
    frame::write(
        FrameKind::HEADERS,
        Flags::END_HEADERS | Flags::END_STREAM,
        StreamId(stream),
        &block,
        to,
    );
}

/// Accepts each request. Its token is its stream.
fn read(server: &mut Connection, buffer: &mut BytesMut) -> Result<Vec<String>, ConnectionError> {
    let mut events = Vec::new();
    while let Some(event) = server.read(buffer)? {
        if let Event::Request { id, .. } = event {
            server.accept(id, id.0 as usize);
        }
        events.push(format!("{event:?}"));
    }
    Ok(events)
}

/// Returns the types, streams and payloads of the frames that wait to be written.
fn written(server: &mut Connection) -> Vec<(FrameKind, u32, Bytes)> {
    let output = server.output();
    let mut frames = Vec::new();
    while let Some(head) = FrameHead::read(output) {
        output.advance(HEAD_BYTES);
        frames.push((head.kind, head.stream.0, output.split_to(head.length).freeze()));
    }
    frames
}

#[test]
fn a_client_and_a_server_understand_each_other() {
    let mut client = Connection::client("http", LIMITS);
    let mut server = Connection::server(LIMITS);
    let mut headers = HeaderMap::new();
    headers.insert("te", HeaderValue::from_static("trailers"));
    headers.insert("host", HeaderValue::from_static("a"));
    let id = client.open(7, &Method::POST, &Uri::from_static("/b?c"), &headers, false);
    headers.remove("host");
    client.send(id, &mut Bytes::from_static(b"hello"), true);
    let events = read(&mut server, &mut client.output().split()).unwrap();
    let Some([request, data]) = events.last_chunk() else { panic!("{events:?}") };
    assert!(request.contains("POST") && request.contains("http://a/b?c"), "{request}");
    assert!(!request.contains("\"host\""), "{request}");
    assert_eq!(data, "Data { token: 1, data: b\"hello\", is_end: true }");
    server.respond(id, StatusCode::EARLY_HINTS, &HeaderMap::new(), false);
    server.respond(id, StatusCode::OK, &headers, false);
    server.send(id, &mut Bytes::from_static(b"bye"), false);
    server.send_trailers(id, &headers);
    let mut events = Vec::new();
    let mut buffer = server.output().split();
    while let Some(event) = client.read(&mut buffer).unwrap() {
        events.push(format!("{event:?}"));
    }
    let last: Vec<&str> = events.iter().rev().take(4).map(|event| &event[..4]).collect();
    assert_eq!(last, ["Trai", "Data", "Head", "Head"], "{events:?}");
    // The stream is over for both, so there is nothing to say about it.
    client.output().clear();
    client.close(id, 0, None);
    server.close(id, 0, None);
    assert!(client.output().is_empty() && server.output().is_empty());
}

#[test]
fn a_malformed_request_ends_its_own_stream_and_the_next_can_refer_to_its_fields() {
    for bad in [&b"\x40\x01X\x01y"[..], b"\x40\x01x\x01\n", b"\x40\x02:x\x01y", b"\x82", b"\x88"] {
        let mut server = server();
        let mut buffer = BytesMut::new();
        head(1, &[bad, b"\x40\x05after\x04kept"].concat(), &mut buffer);
        // The newest entry of the table has index 62.
        head(3, &[0x80 | 62], &mut buffer);
        let events = read(&mut server, &mut buffer).unwrap();
        assert_eq!(events.len(), 1, "{bad:x?}: {events:?}");
        assert!(events[0].contains("id: StreamId(3)") && events[0].contains("\"after\": \"kept\""));
        let reset = [(FrameKind::RST_STREAM, 1, Bytes::from_static(&[0, 0, 0, 1]))];
        assert_eq!(written(&mut server), reset);
    }
}

#[test]
fn requests_beyond_the_limit_are_refused_until_one_is_over() {
    let mut server = server();
    let mut buffer = BytesMut::new();
    for stream in [1, 3, 5, 7] {
        head(stream, b"", &mut buffer);
    }
    assert_eq!(read(&mut server, &mut buffer).unwrap().len(), 3);
    assert_eq!(written(&mut server)[0].2[..], ErrorCode::REFUSED_STREAM.0.to_be_bytes());
    server.respond(StreamId(3), StatusCode::OK, &HeaderMap::new(), true);
    head(9, b"", &mut buffer);
    assert_eq!(read(&mut server, &mut buffer).unwrap().len(), 1);
}

#[test]
fn resets_may_be_half_of_the_requests_and_some() {
    let flood = |whole: u32| {
        let mut server = server();
        let mut buffer = BytesMut::new();
        for request in 0..5000 {
            let id = StreamId(2 * request + 1);
            head(id.0, b"", &mut buffer);
            if request % (whole + 1) == 0 {
                frame::reset(id, ErrorCode::CANCEL, &mut buffer);
            }
            read(&mut server, &mut buffer).ok()?;
            server.respond(id, StatusCode::OK, &HeaderMap::new(), true);
            server.close(id, 0, None);
            server.output().clear();
        }
        Some(())
    };
    assert_eq!((flood(0), flood(1)), (None, Some(())));
}

#[test]
fn a_server_that_leaves_serves_what_is_on_its_way() {
    let mut server = server();
    let mut buffer = BytesMut::new();
    server.graceful_shutdown();
    let frames = written(&mut server);
    assert_eq!((frames[0].0, frames[1].0), (FrameKind::GOAWAY, FrameKind::PING));
    head(1, b"", &mut buffer);
    frame::write(FrameKind::PING, Flags::ACK, StreamId(0), &frames[1].2, &mut buffer);
    // This one comes too late, with all that belongs to it.
    head(3, b"", &mut buffer);
    frame::write(FrameKind::DATA, Flags::END_STREAM, StreamId(3), b"x", &mut buffer);
    let events = read(&mut server, &mut buffer).unwrap();
    assert!(events.len() == 1 && events[0].contains("id: StreamId(1)"), "{events:?}");
    // The goodbye names the last stream that counts.
    assert_eq!(written(&mut server)[0].2[..], [0, 0, 0, 1, 0, 0, 0, 0]);
    assert!(server.is_leaving());
}

#[test]
fn whatever_a_client_sends_is_read_or_refused() {
    let mut whole = BytesMut::from(PREFACE);
    frame::settings(&[(Setting::INITIAL_WINDOW_SIZE, 10)], &mut whole);
    head(1, b"\x40\x01a\x01b", &mut whole);
    frame::write(
        FrameKind::HEADERS,
        Flags::END_HEADERS,
        StreamId(3),
        b"\x83\x86\x84\x01\x01a\xbe",
        &mut whole,
    );
    frame::write(FrameKind::DATA, Flags::PADDED, StreamId(3), b"\x02abc\0\0", &mut whole);
    frame::write(FrameKind::WINDOW_UPDATE, Flags::NONE, StreamId(3), &[0, 0, 0, 1], &mut whole);
    frame::write(FrameKind::HEADERS, Flags::END_STREAM, StreamId(3), b"\x40\x01c", &mut whole);
    frame::write(FrameKind::CONTINUATION, Flags::END_HEADERS, StreamId(3), b"\x01d", &mut whole);
    assert_eq!(read(&mut Connection::server(LIMITS), &mut whole.clone()).unwrap().len(), 6);
    let mut prng = SplitMix64::seed_from_u64(7);
    let mut refused = 0;
    let mut read_whole = 0;
    for _ in 0..20_000 {
        let mut buffer = whole.clone();
        for _ in 0..prng.random_range(1..4) {
            let offset = prng.random_range(PREFACE.len()..buffer.len());
            buffer[offset] = prng.next_u32() as u8;
        }
        match read(&mut Connection::server(LIMITS), &mut buffer) {
            Ok(_) => read_whole += 1,
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 1000 && read_whole > 1000, "{refused}, {read_whole}");
}
