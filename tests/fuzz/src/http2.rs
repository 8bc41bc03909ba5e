//! Both sides of HTTP/2, and the server's side compared with h2.
//!
//! The input is a list of frames with a short head: a byte each for length, type, flags and stream.
//! With the real head of nine bytes, nearly each mutation would end the connection.

use std::collections::BTreeMap;
use std::iter;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderMap};
use http::{Method, StatusCode, Uri};
use mandoline_http1::framing::content_length;
use mandoline_http2::connection::{Connection, ConnectionLimits};
use mandoline_http2::event::Event;
use mandoline_http2::frame::{self, Flags, FrameKind, PREFACE, StreamId};
use tokio::io;

use crate::common::{block_on, pieces};

pub(crate) fn check(input: &[u8]) -> bool {
    let frames = frames(input);
    let from_client = [PREFACE, &frames].concat();
    let requests = serve(iter::once(&*from_client));
    assert_eq!(requests, serve(pieces(&from_client)), "whole and in pieces");
    for (id, theirs) in block_on(requests_by_h2(&from_client)) {
        if let Some(ours) = requests.get(&id) {
            assert_eq!(*ours, theirs, "our request and h2's");
        }
    }
    let has_response = call(&frames);
    has_response || !requests.is_empty()
}

/// Returns the frames of an input in their real form, after empty settings.
fn frames(mut input: &[u8]) -> BytesMut {
    let mut frames = BytesMut::new();
    frame::settings(&[], &mut frames);
    while let Some(&[length, kind, flags, stream]) = input.split_off(..4)
        && let Some(payload) = input.split_off(..usize::from(length))
    {
        let stream = StreamId(stream.into());
        frame::write(FrameKind(kind), Flags(flags), stream, payload, &mut frames);
    }
    frames
}

/// The heads of requests, by stream.
type Requests = BTreeMap<StreamId, (Method, Uri, HeaderMap)>;

/// Acts as a server. It answers every second request at once, and leaves the others open.
fn serve<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> Requests {
    let mut server = Connection::server(LIMITS);
    let mut streams = Streams::default();
    let mut requests = Requests::new();
    let mut buffer = BytesMut::new();
    for piece in pieces {
        buffer.extend_from_slice(piece);
        while let Some(event) = server.read(&mut buffer).transpose() {
            let Ok(event) = event else { return requests };
            let Event::Request { id, head, is_end } = event else {
                streams.follow(event, &mut server);
                continue;
            };
            assert!(requests.keys().all(|earlier| *earlier < id), "{id:?} is not new");
            server.accept(id, id.0 as usize);
            let length = head.as_ref().and_then(|head| stated_length(&head.headers));
            streams.set(id.0 as usize, Stage::Body { remaining: length }, is_end);
            requests.extend(head.map(|head| (id, (head.method, head.target, head.headers))));
            if id.0 % 4 == 1 {
                server.respond(id, StatusCode::OK, &HeaderMap::new(), false);
                server.send(id, &mut Bytes::from_static(b"answer"), true);
            }
        }
    }
    requests
}

/// Acts as a client with three requests, the last of them with an unfinished body. Returns true if
/// the head of a response came.
fn call(from_server: &[u8]) -> bool {
    let mut client = Connection::client("http", LIMITS);
    let mut streams = Streams::default();
    for id in [1, 3, 5] {
        client.open(id, &Method::POST, &Uri::default(), &HeaderMap::new(), id != 5);
        streams.set(id, Stage::Head, false);
    }
    let mut buffer = BytesMut::from(from_server);
    let mut has_response = false;
    while let Ok(Some(event)) = client.read(&mut buffer) {
        has_response |= matches!(event, Event::Head { .. });
        streams.follow(event, &mut client);
    }
    for id in [1, 3, 5] {
        client.close(StreamId(id), 0, None);
    }
    has_response
}

/// What each stream may still receive. The token of a stream is its id.
#[derive(Default)]
struct Streams(BTreeMap<usize, Stage>);

#[derive(Clone, Copy, Debug)]
enum Stage {
    Head,
    Body { remaining: Option<u64> },
    Closed,
}

impl Streams {
    /// Checks the order of events, and that a body has the length that its head states.
    fn follow(&mut self, event: Event, connection: &mut Connection) {
        match event {
            Event::Request { .. } => panic!("a client got a request"),
            Event::Head { token, head, is_end } => {
                assert!(matches!(self.0[&token], Stage::Head), "a second head");
                let next = match head.status {
                    status if status.is_informational() => Stage::Head,
                    StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => {
                        Stage::Body { remaining: None }
                    }
                    _ => Stage::Body { remaining: stated_length(&head.headers) },
                };
                self.set(token, next, is_end);
            }
            Event::Data { token, data, is_end } => {
                let Stage::Body { remaining } = self.0[&token] else {
                    panic!("data outside a body")
                };
                let subtract =
                    |remaining: u64| remaining.checked_sub(data.len() as u64).expect("a long body");
                self.set(token, Stage::Body { remaining: remaining.map(subtract) }, is_end);
                connection.take(StreamId(token as u32), data.len());
            }
            Event::Trailers { token, .. } => self.set(token, self.0[&token], true),
            Event::Ended { token, .. } => {
                self.set(token, Stage::Closed, false);
                connection.close(StreamId(token as u32), 0, None);
            }
            Event::SendCapacity => {}
        }
    }

    fn set(&mut self, token: usize, stage: Stage, is_end: bool) {
        let may_end = matches!(stage, Stage::Body { remaining: None | Some(0) });
        assert!(may_end || !is_end, "stream {token} ends at {stage:?}");
        self.0.insert(token, if is_end { Stage::Closed } else { stage });
    }
}

fn stated_length(headers: &HeaderMap) -> Option<u64> {
    let length = content_length(headers);
    length.unwrap_or_else(|_| panic!("an accepted length: {:?}", headers[header::CONTENT_LENGTH]))
}

async fn requests_by_h2(input: &[u8]) -> Requests {
    let mut requests = Requests::new();
    let mut builder = h2::server::Builder::new();
    let socket = io::join(input, io::sink());
    let handshake = builder.enable_connect_protocol().handshake::<_, Bytes>(socket);
    let Ok(mut server) = handshake.await else { return requests };
    while let Some(Ok((request, response))) = server.accept().await {
        let (head, _) = request.into_parts();
        let id = StreamId(response.stream_id().as_u32());
        requests.insert(id, (head.method, head.uri, head.headers));
    }
    requests
}

/// Small enough for the fuzzer's inputs to reach them.
const LIMITS: ConnectionLimits =
    ConnectionLimits { header_bytes: 1024, stream_window: 200, connection_window: 0, streams: 4 };
