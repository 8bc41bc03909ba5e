//! One side of a connection: the frames that it reads. `sending` has those that it writes.
//!
//! The *peer* is the other side. The *caller* owns the socket. A *head* is the header block that
//! begins a request or response.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes, BytesMut};

use crate::event::{ConnectionError, Event, StreamError};
use crate::flow::{ReceiveWindow, SendWindow, WINDOW_BYTES, WINDOW_MAX};
use crate::frame::{
    self, ErrorCode, Flags, FrameHead, FrameKind, HEAD_BYTES, PAYLOAD_BYTES, PREFACE, Setting,
    StreamId,
};
use crate::head::PartialBlock;
use crate::hpack::{Decoder, Encoder};
use crate::stream::Stream;

/// The limits that this side sets for its peer.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The size of a message's headers.
    pub header_bytes: usize,
    /// The bytes of one body that may arrive before the caller consumes any.
    pub stream_window: u32,
    /// That limit for all bodies together.
    pub connection_window: u32,
    /// The number of requests at a time. Only a server states it.
    pub streams: u32,
}

/// The sides of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

/// One side of a connection.
///
/// The caller gives each stream a token, and each event of the stream carries that token.
#[derive(Debug)]
pub struct Connection {
    pub(crate) side: Side,
    // The scheme of requests, for a client.
    pub(crate) scheme: &'static str,
    pub(crate) limits: ConnectionLimits,
    pub(crate) output: BytesMut,
    pub(crate) encoder: Encoder,
    pub(crate) decoder: Decoder,
    pub(crate) streams: BTreeMap<StreamId, Stream>,
    // The newest stream that the client has opened.
    pub(crate) last_stream_id: StreamId,
    // The number of streams that are open in at least one direction.
    pub(crate) open_streams: usize,
    pub(crate) peer: PeerSettings,
    pub(crate) send: SendWindow,
    pub(crate) receive: ReceiveWindow,
    pub(crate) block: Option<PartialBlock>,
    pub(crate) events: VecDeque<Event>,
    pub(crate) is_leaving: bool,
    // The handshake: a client sends the preface first, and each side sends its settings.
    owes_preface: bool,
    has_settings: bool,
    // Streams that this side has reset. Frames that were already in flight for them are not errors.
    pub(crate) recent_resets: VecDeque<StreamId>,
    pub(crate) flood: FloodCounters,
}

/// The limits from the peer's `SETTINGS`.
#[derive(Debug)]
pub(crate) struct PeerSettings {
    pub(crate) max_streams: usize,
    pub(crate) initial_window: u32,
}

/// Counts frames that are cheap to send, to detect floods.
#[derive(Debug, Default)]
pub(crate) struct FloodCounters {
    // The acknowledgements since the output buffer was last empty.
    queued_acks: usize,
    pub(crate) heads: u32,
    resets: u32,
    empty: u32,
}

pub(crate) const PROTOCOL: ConnectionError = ConnectionError(ErrorCode::PROTOCOL_ERROR);
pub(crate) const SIZE: ConnectionError = ConnectionError(ErrorCode::FRAME_SIZE_ERROR);
const FLOW: ConnectionError = ConnectionError(ErrorCode::FLOW_CONTROL_ERROR);
pub(crate) const CALM: ConnectionError = ConnectionError(ErrorCode::ENHANCE_YOUR_CALM);

/// A peer that causes this many acknowledgements and reads none is trying to exhaust memory.
const QUEUED_ACKS_MAX: usize = 10_000;
/// The resets that are allowed in addition to one for every two requests. A browser that leaves a
/// page resets all its requests.
const RESETS_MAX: u32 = 200;
/// The stream limit to assume before the server's settings (RFC 9113, 6.5.2 recommends at least
/// this).
const DEFAULT_MAX_STREAMS: usize = 100;
/// The payload of the `PING` whose acknowledgement shows that the client has received the `GOAWAY`.
pub(crate) const SHUTDOWN_PING: &[u8; 8] = b"goodbye!";

impl Connection {
    /// Begins a client's side. `scheme` is that of its requests.
    pub fn client(scheme: &'static str, limits: ConnectionLimits) -> Self {
        let mut this = Self::new(Side::Client, scheme, limits);
        this.output.extend_from_slice(PREFACE);
        this.send_settings(&[(Setting::ENABLE_PUSH, 0)]);
        this
    }

    /// Begins a server's side.
    pub fn server(limits: ConnectionLimits) -> Self {
        let mut this = Self::new(Side::Server, "", limits);
        this.send_settings(&[
            (Setting::MAX_CONCURRENT_STREAMS, limits.streams),
            (Setting::ENABLE_CONNECT_PROTOCOL, 1),
        ]);
        this
    }

    fn new(side: Side, scheme: &'static str, limits: ConnectionLimits) -> Self {
        Self {
            side,
            scheme,
            output: BytesMut::new(),
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            streams: BTreeMap::new(),
            last_stream_id: StreamId::CONNECTION,
            open_streams: 0,
            peer: PeerSettings { max_streams: DEFAULT_MAX_STREAMS, initial_window: WINDOW_BYTES },
            send: SendWindow::new(WINDOW_BYTES),
            // A small threshold, so that unconsumed data of other streams cannot delay the window
            // update for one stream.
            receive: ReceiveWindow::new(
                limits.connection_window.max(WINDOW_BYTES),
                limits.stream_window.min(WINDOW_BYTES) / 2,
            ),
            block: None,
            events: VecDeque::new(),
            is_leaving: false,
            owes_preface: side == Side::Server,
            has_settings: false,
            recent_resets: VecDeque::new(),
            flood: FloodCounters::default(),
            limits,
        }
    }

    /// Sends the settings.
    fn send_settings(&mut self, own: &[(Setting, u32)]) {
        let header_bytes = u32::try_from(self.limits.header_bytes).unwrap_or(u32::MAX);
        let common = [
            (Setting::INITIAL_WINDOW_SIZE, self.limits.stream_window),
            (Setting::MAX_HEADER_LIST_SIZE, header_bytes),
        ];
        frame::settings(&[own, &common].concat(), &mut self.output);
        let more = self.limits.connection_window.saturating_sub(WINDOW_BYTES);
        if more > 0 {
            frame::window_update(StreamId::CONNECTION, more, &mut self.output);
        }
    }

    /// Returns true if the other side owes the rest of a head, or its settings. `buffer` holds the
    /// unparsed input.
    pub fn is_in_head(&self, buffer: &[u8]) -> bool {
        let is_cut = FrameHead::read(buffer)
            .is_some_and(|head| matches!(head.kind, FrameKind::HEADERS | FrameKind::CONTINUATION));
        !self.has_settings || self.block.is_some() || is_cut
    }

    /// Returns the number of heads that have come.
    pub const fn heads(&self) -> u32 {
        self.flood.heads
    }

    /// Returns the number of requests that the client has reset.
    pub const fn resets(&self) -> u32 {
        self.flood.resets
    }

    /// Returns the counter of frames without content. The caller resets it periodically.
    pub const fn empty_frames(&mut self) -> &mut u32 {
        &mut self.flood.empty
    }

    /// Takes frames off the front of a buffer, up to the first that causes an event. Returns `None`
    /// if more has to be read.
    pub fn read(&mut self, buffer: &mut BytesMut) -> Result<Option<Event>, ConnectionError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            if self.owes_preface {
                let common = buffer.len().min(PREFACE.len());
                if buffer[..common] != PREFACE[..common] {
                    return Err(PROTOCOL);
                }
                if common < PREFACE.len() {
                    return Ok(None);
                }
                buffer.advance(common);
                self.owes_preface = false;
            }

            let Some(head) = FrameHead::read(buffer) else { return Ok(None) };
            if head.length > PAYLOAD_BYTES {
                return Err(SIZE);
            }
            let owes_settings = self.side == Side::Server && !self.has_settings;
            if owes_settings && (head.kind != FrameKind::SETTINGS || head.has(Flags::ACK)) {
                return Err(PROTOCOL);
            }
            if buffer.len() < HEAD_BYTES + head.length {
                return Ok(None);
            }
            buffer.advance(HEAD_BYTES);
            let payload = buffer.split_to(head.length).freeze();
            self.receive_frame(head, payload)?;
        }
    }

    fn receive_frame(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
    ) -> Result<(), ConnectionError> {
        if let Some(block) = self.block.take() {
            return self.continuation(block, head, &payload);
        }
        match head.kind {
            FrameKind::DATA => self.receive_data(head, payload),
            FrameKind::HEADERS => self.begin_block(head, payload),
            FrameKind::PRIORITY if head.length != 5 => Err(SIZE),
            FrameKind::PRIORITY if head.stream == StreamId::CONNECTION => Err(PROTOCOL),
            FrameKind::PRIORITY => {
                self.flood.empty += 1;
                if StreamId::from_wire(payload.get_u32()) == head.stream {
                    self.fail(head.stream, StreamError::Protocol);
                }
                Ok(())
            }
            FrameKind::RST_STREAM if head.length != 4 => Err(SIZE),
            FrameKind::RST_STREAM if self.is_idle(head.stream) => Err(PROTOCOL),
            FrameKind::RST_STREAM => {
                self.fail(head.stream, StreamError::Reset(ErrorCode(payload.get_u32())));
                self.count_reset()
            }
            FrameKind::SETTINGS => self.receive_settings(head, payload),
            FrameKind::PING if head.length != 8 => Err(SIZE),
            FrameKind::PING if head.stream != StreamId::CONNECTION => Err(PROTOCOL),
            FrameKind::PING if head.has(Flags::ACK) => {
                if payload[..] == SHUTDOWN_PING[..] {
                    self.leave(ErrorCode::NO_ERROR);
                }
                Ok(())
            }
            FrameKind::PING => self.acknowledge(FrameKind::PING, &payload),
            FrameKind::GOAWAY if head.stream != StreamId::CONNECTION => Err(PROTOCOL),
            FrameKind::GOAWAY => self.receive_goaway(payload),
            FrameKind::WINDOW_UPDATE => self.receive_window_update(head, payload),
            // Push is never enabled, and a continuation has to follow its block.
            FrameKind::PUSH_PROMISE | FrameKind::CONTINUATION => Err(PROTOCOL),
            // Unknown frame types are ignored (RFC 9113, 4.1).
            _ => {
                self.flood.empty += 1;
                Ok(())
            }
        }
    }

    /// Returns true if a stream was never opened.
    pub(crate) fn is_idle(&self, id: StreamId) -> bool {
        // A server ignores new streams after its `GOAWAY`.
        !id.is_client_initiated() || (id > self.last_stream_id && !self.has_sent_goaway())
    }

    /// Ends a stream early.
    pub(crate) fn fail(&mut self, id: StreamId, error: StreamError) {
        let reason = error.reason();
        let Some(stream) = self.streams.get_mut(&id) else {
            if let Some(reason) = reason {
                self.write_reset(id, reason);
            }
            return;
        };
        let was_closed = stream.is_send_closed && stream.is_receive_closed;
        let token = stream.token;
        stream.is_send_closed = true;
        stream.is_receive_closed = true;
        if let Some(reason) = reason {
            self.write_reset(id, reason);
        }
        if !was_closed {
            self.open_streams -= 1;
            self.events.push_back(Event::Ended { token, error });
        }
    }

    /// Counts a request that the client has reset. Fails if the client resets most of its requests.
    const fn count_reset(&mut self) -> Result<(), ConnectionError> {
        let FloodCounters { heads, resets, .. } = &mut self.flood;
        *resets = resets.saturating_add(1);
        if matches!(self.side, Side::Server) && *resets > RESETS_MAX + *heads / 2 {
            return Err(CALM);
        }
        // Halve both counters, so that old traffic loses its weight.
        if *heads > 8 * RESETS_MAX {
            *heads /= 2;
            *resets /= 2;
        }
        Ok(())
    }

    /// Returns true if frames for a stream that is gone may have been in flight when it ended.
    pub(crate) fn may_come_late(&self, id: StreamId) -> bool {
        self.side == Side::Client
            || self.recent_resets.contains(&id)
            || (self.has_sent_goaway() && id > self.last_stream_id)
    }

    const fn has_sent_goaway(&self) -> bool {
        matches!(self.side, Side::Server) && self.is_leaving
    }

    fn receive_data(&mut self, head: FrameHead, mut payload: Bytes) -> Result<(), ConnectionError> {
        let length = u32::try_from(head.length).map_err(|_| SIZE)?;
        if self.is_idle(head.stream) {
            return Err(PROTOCOL);
        }
        if !self.receive.receive(length) {
            return Err(FLOW);
        }
        let data = unpadded(head, &mut payload)?;
        let is_end = head.has(Flags::END_STREAM);
        self.flood.empty += u32::from(data.is_empty() && !is_end);
        let Some(stream) = self.streams.get_mut(&head.stream) else {
            self.receive.take(length, StreamId::CONNECTION, &mut self.output);
            return if self.may_come_late(head.stream) {
                Ok(())
            } else {
                Err(ConnectionError(ErrorCode::STREAM_CLOSED))
            };
        };

        let error = if stream.is_receive_closed {
            Some(StreamError::Closed)
        } else if !stream.receive.receive(length) {
            Some(StreamError::Window)
        } else {
            (!stream.receive_data(data.len(), is_end)).then_some(StreamError::Body)
        };
        if let Some(error) = error {
            self.receive.take(length, StreamId::CONNECTION, &mut self.output);
            if !(error == StreamError::Closed && self.may_come_late(head.stream)) {
                self.fail(head.stream, error);
            }
            return Ok(());
        }
        let token = stream.token;
        let padding = length - u32::try_from(data.len()).map_err(|_| SIZE)?;
        if padding > 0 {
            self.receive.take(padding, StreamId::CONNECTION, &mut self.output);
            stream.receive.take(padding, head.stream, &mut self.output);
        }
        if is_end {
            stream.is_receive_closed = true;
            self.open_streams -= usize::from(stream.is_send_closed);
        }
        self.events.push_back(Event::Data { token, data, is_end });
        Ok(())
    }

    fn receive_settings(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
    ) -> Result<(), ConnectionError> {
        if head.stream != StreamId::CONNECTION {
            return Err(PROTOCOL);
        }
        if !payload.len().is_multiple_of(6) || (head.has(Flags::ACK) && !payload.is_empty()) {
            return Err(SIZE);
        }
        self.flood.empty += 1;
        self.has_settings = true;
        if head.has(Flags::ACK) {
            return Ok(());
        }

        while payload.has_remaining() {
            let setting = Setting(payload.get_u16());
            let value = payload.get_u32();
            match setting {
                Setting::MAX_CONCURRENT_STREAMS => self.peer.max_streams = value as usize,
                Setting::INITIAL_WINDOW_SIZE => {
                    let increment = i64::from(value) - i64::from(self.peer.initial_window);
                    self.peer.initial_window = value;
                    let fits = self.streams.values_mut().all(|stream| stream.send.grow(increment));
                    if value > WINDOW_MAX || !fits {
                        return Err(FLOW);
                    }
                }
                Setting::ENABLE_PUSH if value > 1 => return Err(PROTOCOL),
                // The value is checked but not used, because frames above the default size would
                // delay other streams.
                Setting::MAX_FRAME_SIZE if !(16_384..1 << 24).contains(&value) => {
                    return Err(PROTOCOL);
                }
                _ => {}
            }
        }
        self.events.push_back(Event::SendCapacity);
        self.acknowledge(FrameKind::SETTINGS, b"")
    }

    fn acknowledge(&mut self, kind: FrameKind, payload: &[u8]) -> Result<(), ConnectionError> {
        self.flood.empty += 1;
        self.flood.queued_acks =
            if self.output.is_empty() { 1 } else { self.flood.queued_acks + 1 };
        frame::write(kind, Flags::ACK, StreamId::CONNECTION, payload, &mut self.output);
        if self.flood.queued_acks > QUEUED_ACKS_MAX { Err(CALM) } else { Ok(()) }
    }

    fn receive_goaway(&mut self, mut payload: Bytes) -> Result<(), ConnectionError> {
        let last = StreamId::from_wire(payload.try_get_u32().map_err(|_| SIZE)?);
        // A client that sends `GOAWAY` still waits for its responses.
        if self.side == Side::Client {
            self.is_leaving = true;
            let untouched = self.streams.keys().copied().filter(|id| *id > last);
            for id in untouched.collect::<Vec<_>>() {
                self.fail(id, StreamError::Unprocessed);
            }
        }
        Ok(())
    }

    fn receive_window_update(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
    ) -> Result<(), ConnectionError> {
        if head.length != 4 {
            return Err(SIZE);
        }
        let increment = i64::from(payload.get_u32() & WINDOW_MAX);
        if head.stream == StreamId::CONNECTION {
            if increment == 0 {
                return Err(PROTOCOL);
            }
            if !self.send.grow(increment) {
                return Err(FLOW);
            }
        } else if self.is_idle(head.stream) {
            return Err(PROTOCOL);
        } else if let Some(stream) = self.streams.get_mut(&head.stream) {
            if increment == 0 {
                self.fail(head.stream, StreamError::Protocol);
            } else if !stream.send.grow(increment) {
                self.fail(head.stream, StreamError::Window);
            }
        }
        self.events.push_back(Event::SendCapacity);
        Ok(())
    }
}

/// Takes the padding off a payload.
pub(crate) fn unpadded(head: FrameHead, payload: &mut Bytes) -> Result<Bytes, ConnectionError> {
    if head.has(Flags::PADDED) {
        let padding = usize::from(payload.try_get_u8().map_err(|_| SIZE)?);
        payload.truncate(payload.len().checked_sub(padding).ok_or(PROTOCOL)?);
    }
    Ok(std::mem::take(payload))
}

#[cfg(test)]
mod tests;
