//! A client, with the bytes of a server.

use bytes::BufMut;
use http::header::HeaderMap;
use http::{Method, Uri};
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;

const LIMITS: ConnectionLimits = ConnectionLimits {
    header_bytes: 4096,
    stream_window: 1000,
    connection_window: 100_000,
    streams: 0,
};

/// A client with open requests, whose tokens are 0, 1 and so on. Nothing waits to be written.
fn client(requests: usize) -> Connection {
    let mut client = Connection::client("http", LIMITS);
    let target = Uri::from_static("http://a/b");
    for token in 0..requests {
        client.open(token, &Method::GET, &target, &HeaderMap::new(), true);
    }
    client.output().clear();
    client
}

/// Writes a header block without an end of the stream, from literals that the table keeps.
fn head(stream: u32, fields: &[(&str, &[u8])], to: &mut BytesMut) {
    let mut block = BytesMut::new();
    for (name, value) in fields {
        block.put_u8(0x40);
        for text in [name.as_bytes(), value] {
            block.put_u8(u8::try_from(text.len()).unwrap());
            block.put_slice(text);
        }
    }
    frame::write(FrameKind::HEADERS, Flags::END_HEADERS, StreamId(stream), &block, to);
}

fn data(stream: u32, data: &[u8], to: &mut BytesMut) {
    frame::write(FrameKind::DATA, Flags::END_STREAM, StreamId(stream), data, to);
}

fn read(client: &mut Connection, buffer: &mut BytesMut) -> Result<Vec<String>, ConnectionError> {
    let mut events = Vec::new();
    while let Some(event) = client.read(buffer)? {
        events.push(format!("{event:?}"));
    }
    Ok(events)
}

/// Returns the types and streams of the frames that wait to be written.
fn written(client: &mut Connection) -> Vec<(FrameKind, u32)> {
    let output = client.output();
    let mut frames = Vec::new();
    while let Some(head) = FrameHead::read(output) {
        output.advance(HEAD_BYTES + head.length);
        frames.push((head.kind, head.stream.0));
    }
    frames
}

#[test]
fn a_malformed_response_ends_its_own_stream_and_the_next_can_refer_to_its_fields() {
    for bad in [
        ("X-Capital", &b"1"[..]),
        ("x-control", b"a\x01b"),
        ("x-edges", b" a"),
        ("x-edges", b"a\t"),
        ("connection", b"close"),
        ("content-length", b"+1"),
        (":status", b"200"),
        (":path", b"/"),
    ] {
        let mut client = client(2);
        let mut buffer = BytesMut::new();
        head(1, &[(":status", b"200"), bad, ("x-after", b"kept")], &mut buffer);
        data(1, b"ignored", &mut buffer);
        // The newest entry of the table has index 62.
        let block = [0x88, 0x80 | 62];
        frame::write(
            FrameKind::HEADERS,
            Flags::END_HEADERS | Flags::END_STREAM,
            StreamId(3),
            &block,
            &mut buffer,
        );
        let events = read(&mut client, &mut buffer).unwrap();
        assert_eq!(events.len(), 2, "{events:?}");
        assert_eq!(events[0], "Ended { token: 0, error: Head(Malformed) }", "{bad:?}");
        assert!(events[1].contains("token: 1") && events[1].contains("\"x-after\": \"kept\""));
        assert_eq!(written(&mut client), [(FrameKind::RST_STREAM, 1)]);
    }
}

#[test]
fn a_body_has_the_length_that_its_head_states() {
    for (stated, sent, fits) in
        [("3", &b"abc"[..], true), ("3", b"ab", false), ("3", b"abcd", false), ("0", b"", true)]
    {
        let mut client = client(1);
        let mut buffer = BytesMut::new();
        let fields = [(":status", &b"200"[..]), ("content-length", stated.as_bytes())];
        head(1, &fields, &mut buffer);
        data(1, sent, &mut buffer);
        let events = read(&mut client, &mut buffer).unwrap();
        assert_eq!(events[1].starts_with("Data"), fits, "{stated}: {events:?}");
    }
}

#[test]
fn a_server_may_send_what_was_taken_and_no_more() {
    let mut client = client(2);
    let mut buffer = BytesMut::new();
    let full = [b'x'; 1000];
    head(1, &[(":status", b"200")], &mut buffer);
    frame::write(FrameKind::DATA, Flags::NONE, StreamId(1), &full, &mut buffer);
    assert_eq!(read(&mut client, &mut buffer).unwrap().len(), 2);
    client.take(StreamId(1), 499);
    assert_eq!(written(&mut client), []);
    client.take(StreamId(1), 1);
    assert_eq!(
        written(&mut client),
        [(FrameKind::WINDOW_UPDATE, 0), (FrameKind::WINDOW_UPDATE, 1)]
    );
    frame::write(FrameKind::DATA, Flags::NONE, StreamId(1), &full[..500], &mut buffer);
    frame::write(FrameKind::DATA, Flags::NONE, StreamId(1), b"x", &mut buffer);
    let events = read(&mut client, &mut buffer).unwrap();
    assert!(events[0].starts_with("Data"), "{events:?}");
    assert_eq!(events[1], "Ended { token: 0, error: Window }");
}

#[test]
fn a_client_sends_what_the_server_allows() {
    let mut client = client(0);
    let mut buffer = BytesMut::new();
    frame::settings(
        &[(Setting::INITIAL_WINDOW_SIZE, 10), (Setting::MAX_CONCURRENT_STREAMS, 1)],
        &mut buffer,
    );
    read(&mut client, &mut buffer).unwrap();
    assert_eq!(client.stream_capacity(), 1);
    let target = Uri::from_static("/");
    let id = client.open(0, &Method::POST, &target, &HeaderMap::new(), false);
    assert_eq!(client.stream_capacity(), 0);
    client.output().clear();
    let mut body = Bytes::from_static(b"0123456789abc");
    client.send(id, &mut body, true);
    assert_eq!((&body[..], written(&mut client)), (&b"abc"[..], vec![(FrameKind::DATA, 1)]));
    frame::write(FrameKind::WINDOW_UPDATE, Flags::NONE, StreamId(1), &[0, 0, 0, 5], &mut buffer);
    assert_eq!(read(&mut client, &mut buffer).unwrap(), ["SendCapacity"]);
    client.send(id, &mut body, true);
    assert!(body.is_empty());
    assert_eq!(written(&mut client), [(FrameKind::DATA, 1)]);
}

#[test]
fn a_server_that_leaves_says_which_requests_it_has_not_seen() {
    let mut client = client(3);
    let mut buffer = BytesMut::new();
    frame::write(
        FrameKind::GOAWAY,
        Flags::NONE,
        StreamId(0),
        &[0, 0, 0, 3, 0, 0, 0, 0],
        &mut buffer,
    );
    assert_eq!(read(&mut client, &mut buffer).unwrap(), ["Ended { token: 2, error: Unprocessed }"]);
    assert!(client.is_leaving() && client.stream_capacity() == 0);
    head(1, &[(":status", b"200")], &mut buffer);
    assert_eq!(read(&mut client, &mut buffer).unwrap().len(), 1);
}

#[test]
fn a_long_head_takes_several_frames() {
    let mut client = client(0);
    let mut headers = HeaderMap::new();
    headers.insert("x-long", "x".repeat(40_000).parse().unwrap());
    client.open(0, &Method::GET, &Uri::from_static("/"), &headers, true);
    let kinds: Vec<FrameKind> = written(&mut client).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [FrameKind::HEADERS, FrameKind::CONTINUATION, FrameKind::CONTINUATION]);
}

/// What a server may send in answer to two requests.
fn conversation() -> BytesMut {
    let mut buffer = BytesMut::new();
    frame::settings(&[(Setting::INITIAL_WINDOW_SIZE, 10)], &mut buffer);
    head(1, &[(":status", b"103"), ("link", b"a")], &mut buffer);
    head(1, &[(":status", b"200"), ("content-length", b"3")], &mut buffer);
    head(3, &[(":status", b"200"), ("x", b"y")], &mut buffer);
    frame::write(FrameKind::PING, Flags::NONE, StreamId(0), &[0; 8], &mut buffer);
    frame::write(FrameKind::DATA, Flags::PADDED, StreamId(3), b"\x02abc\0\0", &mut buffer);
    data(1, b"abc", &mut buffer);
    // Trailers in two pieces.
    frame::write(FrameKind::HEADERS, Flags::END_STREAM, StreamId(3), &[0x40, 1, b'a'], &mut buffer);
    frame::write(FrameKind::CONTINUATION, Flags::END_HEADERS, StreamId(3), &[1, b'b'], &mut buffer);
    buffer
}

#[test]
fn frames_mean_the_same_however_they_arrive() {
    let whole = read(&mut client(2), &mut conversation()).unwrap();
    assert_eq!(whole.len(), 7, "{whole:#?}");
    for length in 1..200 {
        let mut client = client(2);
        let mut buffer = BytesMut::new();
        let mut events = Vec::new();
        for piece in conversation().chunks(length) {
            buffer.extend_from_slice(piece);
            events.extend(read(&mut client, &mut buffer).unwrap());
        }
        assert_eq!(events, whole, "in pieces of {length}");
    }
}

#[test]
fn whatever_a_server_sends_is_read_or_refused() {
    let mut prng = SplitMix64::seed_from_u64(7);
    let mut refused = 0;
    let mut read_whole = 0;
    for _ in 0..20_000 {
        let mut buffer = conversation();
        for _ in 0..prng.random_range(1..4) {
            let offset = prng.random_range(0..buffer.len());
            buffer[offset] = prng.next_u32() as u8;
        }
        match read(&mut client(2), &mut buffer) {
            Ok(_) => read_whole += 1,
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 1000 && read_whole > 1000, "{refused}, {read_whole}");
}
