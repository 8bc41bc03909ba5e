//! The frames that one side of a connection writes.

use bytes::{Buf, Bytes, BytesMut};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, StatusCode, Uri};

use crate::connection::{Connection, SHUTDOWN_PING, Side};
use crate::frame::{self, ErrorCode, Flags, FrameKind, PAYLOAD_BYTES, StreamId};
use crate::head::path;
use crate::stream::Stream;

/// This many streams are remembered after this side has reset them.
const RECENT_RESETS_MAX: usize = 1024;

impl Connection {
    /// Returns the bytes to write to the peer. The caller removes those that it has written.
    pub const fn output(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    /// Returns true if no more streams can be opened.
    pub const fn is_leaving(&self) -> bool {
        self.is_leaving || self.last_stream_id.0 >= StreamId::MAX.0 - 2
    }

    /// Returns the number of streams that may still be opened at this moment.
    pub const fn stream_capacity(&self) -> usize {
        if self.is_leaving() { 0 } else { self.peer.max_streams.saturating_sub(self.open_streams) }
    }

    /// Sends the head of a request, and returns its stream. [`Self::stream_capacity`] must be above
    /// zero. If the target is a path, `Host` names the host (RFC 9113, 8.3.1).
    pub fn open(
        &mut self,
        token: usize,
        method: &Method,
        target: &Uri,
        headers: &HeaderMap,
        is_end: bool,
    ) -> StreamId {
        let id = match self.last_stream_id {
            StreamId::CONNECTION => StreamId(1),
            StreamId(last) => StreamId(last + 2),
        };
        self.last_stream_id = id;
        self.open_streams += 1;
        let mut stream = Stream::new(token, self.peer.initial_window, self.limits.stream_window);
        stream.is_send_closed = is_end;
        stream.is_head_request = *method == Method::HEAD;
        self.streams.insert(id, stream);
        let encoder = &mut self.encoder;
        encoder.begin();
        encoder.pseudo(":method", method.as_str().as_bytes());
        encoder.pseudo(":scheme", target.scheme_str().unwrap_or(self.scheme).as_bytes());
        let authority = target.authority().map(|authority| authority.as_str().as_bytes());
        let host = || headers.get(header::HOST).map(HeaderValue::as_bytes);
        if let Some(host) = authority.or_else(host).filter(|host| !host.is_empty()) {
            encoder.pseudo(":authority", host);
        }
        encoder.pseudo(":path", path(target).as_bytes());
        encoder.headers(headers.iter().filter(|(name, _)| *name != header::HOST));
        self.write_block(id, is_end);
        id
    }

    /// Sets the token of a request's stream. Call this before the next read.
    pub fn accept(&mut self, id: StreamId, token: usize) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.token = token;
        }
    }

    /// Sends the head of a response, which may be an interim one.
    pub fn respond(&mut self, id: StreamId, status: StatusCode, headers: &HeaderMap, is_end: bool) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_send_closed) else {
            return;
        };
        stream.is_send_closed = is_end;
        self.open_streams -= usize::from(is_end && stream.is_receive_closed);
        self.encoder.begin();
        self.encoder.pseudo(":status", status.as_str().as_bytes());
        self.encoder.headers(headers);
        self.write_block(id, is_end);
    }

    /// Writes the encoded header block, in as many frames as it needs.
    fn write_block(&mut self, stream: StreamId, is_end: bool) {
        let mut rest = self.encoder.block();
        let mut kind = FrameKind::HEADERS;
        let mut flags = if is_end { Flags::END_STREAM } else { Flags::NONE };
        loop {
            let (payload, next) = rest.split_at(rest.len().min(PAYLOAD_BYTES));
            if next.is_empty() {
                let flags = flags | Flags::END_HEADERS;
                return frame::write(kind, flags, stream, payload, &mut self.output);
            }
            frame::write(kind, flags, stream, payload, &mut self.output);
            rest = next;
            kind = FrameKind::CONTINUATION;
            flags = Flags::NONE;
        }
    }

    /// Returns the number of bytes that the other side lets a stream send at this moment.
    pub fn send_window(&self, id: StreamId) -> usize {
        // Data for a closed stream is discarded, so the stream sets no limit.
        let window = self.streams.get(&id).map_or(usize::MAX, |stream| stream.send.left());
        window.min(self.send.left())
    }

    /// Sends as much of a piece of a body as the other side allows, and removes those bytes from
    /// `data`. `is_end` is true for the last piece.
    pub fn send(&mut self, id: StreamId, data: &mut Bytes, is_end: bool) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_send_closed) else {
            // The other side wants no more of it.
            return data.clear();
        };
        loop {
            let length =
                data.len().min(PAYLOAD_BYTES).min(stream.send.left()).min(self.send.left());
            if length == 0 && !data.is_empty() {
                return;
            }
            let is_last = is_end && length == data.len();
            let flags = if is_last { Flags::END_STREAM } else { Flags::NONE };
            if length > 0 || is_last {
                frame::write(FrameKind::DATA, flags, id, &data[..length], &mut self.output);
            }
            stream.send.send(length);
            self.send.send(length);
            data.advance(length);
            if is_last {
                stream.is_send_closed = true;
                self.open_streams -= usize::from(stream.is_receive_closed);
            }
            if data.is_empty() {
                return;
            }
        }
    }

    /// Sends trailers, which end a body.
    pub fn send_trailers(&mut self, id: StreamId, trailers: &HeaderMap) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_send_closed) else {
            return;
        };
        stream.is_send_closed = true;
        self.open_streams -= usize::from(stream.is_receive_closed);
        self.encoder.begin();
        self.encoder.headers(trailers);
        self.write_block(id, true);
    }

    /// Lets the other side send more, after the reader of a body has consumed `bytes`.
    pub fn take(&mut self, id: StreamId, bytes: usize) {
        let bytes = u32::try_from(bytes).expect("a frame is short");
        self.receive.take(bytes, StreamId::CONNECTION, &mut self.output);
        if let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_receive_closed) {
            stream.receive.take(bytes, id, &mut self.output);
        }
    }

    /// Removes a stream. If it is still open, resets it with `reason`, or by default with `CANCEL`
    /// or `NO_ERROR`. `untaken` is the number of received bytes that the caller has not consumed.
    pub fn close(&mut self, id: StreamId, untaken: usize, reason: Option<ErrorCode>) {
        let untaken = u32::try_from(untaken).unwrap_or(u32::MAX);
        self.receive.take(untaken, StreamId::CONNECTION, &mut self.output);
        let Some(stream) = self.streams.remove(&id) else { return };
        if !(stream.is_send_closed && stream.is_receive_closed) {
            self.open_streams -= 1;
            // After a whole response, a client need not send the rest of its body (RFC 9113, 8.1).
            let has_responded = self.side == Side::Server && stream.is_send_closed;
            let usual = if has_responded { ErrorCode::NO_ERROR } else { ErrorCode::CANCEL };
            self.write_reset(id, reason.unwrap_or(usual));
        }
    }

    /// Sends a `PING` to check that the peer is alive.
    pub fn ping(&mut self) {
        frame::ping(b"are you?", &mut self.output);
    }

    /// Begins a graceful shutdown: asks the client to open no more streams. New streams are
    /// accepted until the client acknowledges that.
    pub fn graceful_shutdown(&mut self) {
        if !self.is_leaving {
            frame::goaway(StreamId::MAX, ErrorCode::NO_ERROR, &mut self.output);
            frame::ping(SHUTDOWN_PING, &mut self.output);
        }
    }

    /// Sends `GOAWAY`. The caller closes the socket when the open streams have ended.
    pub fn leave(&mut self, reason: ErrorCode) {
        self.is_leaving = true;
        let last = if self.side == Side::Server { self.last_stream_id } else { StreamId(0) };
        frame::goaway(last, reason, &mut self.output);
    }

    /// Sends `RST_STREAM`, which closes a stream in both directions.
    pub(crate) fn write_reset(&mut self, id: StreamId, reason: ErrorCode) {
        frame::reset(id, reason, &mut self.output);
        if self.side == Side::Server {
            if self.recent_resets.len() == RECENT_RESETS_MAX {
                self.recent_resets.pop_front();
            }
            self.recent_resets.push_back(id);
        }
    }
}
