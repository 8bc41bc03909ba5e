//! One side of a connection: the frames that it reads. `sending` has those that it writes.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes, BytesMut};

use crate::event::{ConnectionError, Event, StreamError};
use crate::flow::{ReceiveWindow, SendWindow, WINDOW_BYTES, WINDOW_MAX};
use crate::frame::{self, ErrorCode, FrameHead, HEAD_BYTES, PAYLOAD_BYTES, PREFACE};
use crate::head::Block;
use crate::hpack::{Decoder, Encoder};
use crate::stream::Stream;

/// What one side allows the other.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The size of a message's headers.
    pub header_bytes: usize,
    /// What may come of one body before anybody has taken any of it.
    pub stream_window: u32,
    /// The same of all bodies.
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
/// A stream has the caller's token, which comes back with all that happens to it.
#[derive(Debug)]
pub struct Connection {
    pub(crate) side: Side,
    // The scheme of requests, for a client.
    pub(crate) scheme: &'static str,
    pub(crate) limits: ConnectionLimits,
    pub(crate) output: BytesMut,
    pub(crate) encoder: Encoder,
    pub(crate) decoder: Decoder,
    pub(crate) streams: BTreeMap<u32, Stream>,
    // The newest stream that the client has opened.
    pub(crate) newest: u32,
    // Those that have not ended for both sides.
    pub(crate) open: usize,
    // What the other side allows.
    pub(crate) most: usize,
    pub(crate) window: u32,
    pub(crate) send: SendWindow,
    pub(crate) receive: ReceiveWindow,
    pub(crate) block: Option<Block>,
    pub(crate) events: VecDeque<Event>,
    pub(crate) is_leaving: bool,
    // What each side has to send first.
    owes_preface: bool,
    has_settings: bool,
    // Streams that this side has reset. What was on its way to them is no mistake.
    pub(crate) reset: VecDeque<u32>,
    pub(crate) flood: Flood,
}

/// Counts what costs the other side next to nothing.
#[derive(Debug, Default)]
pub(crate) struct Flood {
    // Written since nothing waited to be written.
    answers: usize,
    pub(crate) heads: u32,
    resets: u32,
    empty: u32,
}

pub(crate) const PROTOCOL: ConnectionError = ConnectionError(ErrorCode::PROTOCOL_ERROR);
pub(crate) const SIZE: ConnectionError = ConnectionError(ErrorCode::FRAME_SIZE_ERROR);
const FLOW: ConnectionError = ConnectionError(ErrorCode::FLOW_CONTROL_ERROR);
pub(crate) const CALM: ConnectionError = ConnectionError(ErrorCode::ENHANCE_YOUR_CALM);

/// Who asks for so many answers, and reads none, wants more memory than an answer.
const ANSWERS_MAX: usize = 10_000;
/// Resets that are forgiven beside one for each two requests: who leaves a page resets all that it
/// had asked for.
const RESETS_MAX: u32 = 200;
/// What to assume before the server's settings (RFC 9113, 6.5.2 recommends at least this).
const STREAMS: usize = 100;
/// The `PING` whose answer says that a client has heard of the end.
pub(crate) const LAST_PING: &[u8; 8] = b"goodbye!";

impl Connection {
    /// Begins a client's side. `scheme` is that of its requests.
    pub fn client(scheme: &'static str, limits: ConnectionLimits) -> Self {
        let mut this = Self::new(Side::Client, scheme, limits);
        this.output.extend_from_slice(PREFACE);
        this.introduce(&[(frame::ENABLE_PUSH, 0)]);
        this
    }

    /// Begins a server's side.
    pub fn server(limits: ConnectionLimits) -> Self {
        let mut this = Self::new(Side::Server, "", limits);
        this.introduce(&[
            (frame::MAX_CONCURRENT_STREAMS, limits.streams),
            (frame::ENABLE_CONNECT_PROTOCOL, 1),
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
            newest: 0,
            open: 0,
            most: STREAMS,
            window: WINDOW_BYTES,
            send: SendWindow::new(WINDOW_BYTES),
            // What nobody takes of the other streams must not keep back what was taken of this one.
            receive: ReceiveWindow::new(
                limits.connection_window.max(WINDOW_BYTES),
                limits.stream_window.min(WINDOW_BYTES) / 2,
            ),
            block: None,
            events: VecDeque::new(),
            is_leaving: false,
            owes_preface: side == Side::Server,
            has_settings: false,
            reset: VecDeque::new(),
            flood: Flood::default(),
            limits,
        }
    }

    /// Sends the settings.
    fn introduce(&mut self, own: &[(u16, u32)]) {
        let header_bytes = u32::try_from(self.limits.header_bytes).unwrap_or(u32::MAX);
        let common = [
            (frame::INITIAL_WINDOW_SIZE, self.limits.stream_window),
            (frame::MAX_HEADER_LIST_SIZE, header_bytes),
        ];
        frame::settings(&[own, &common].concat(), &mut self.output);
        let more = self.limits.connection_window.saturating_sub(WINDOW_BYTES);
        if more > 0 {
            frame::frame(frame::WINDOW_UPDATE, 0, 0, &more.to_be_bytes(), &mut self.output);
        }
    }

    /// Returns true if the other side owes the rest of a head, or its settings. `buffer` has what
    /// was not read yet.
    pub fn is_in_head(&self, buffer: &[u8]) -> bool {
        let is_cut = FrameHead::read(buffer)
            .is_some_and(|head| matches!(head.kind, frame::HEADERS | frame::CONTINUATION));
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

    /// Counts frames that carried nothing. The caller sets it back, by its clock.
    pub const fn empty_frames(&mut self) -> &mut u32 {
        &mut self.flood.empty
    }

    /// Takes frames off the front of a buffer, up to the first that means something to the caller.
    /// Returns `None` if more has to be read.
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
            if owes_settings && (head.kind != frame::SETTINGS || head.has(frame::ACK)) {
                return Err(PROTOCOL);
            }
            if buffer.len() < HEAD_BYTES + head.length {
                return Ok(None);
            }
            buffer.advance(HEAD_BYTES);
            let payload = buffer.split_to(head.length).freeze();
            self.frame(head, payload)?;
        }
    }

    fn frame(&mut self, head: FrameHead, mut payload: Bytes) -> Result<(), ConnectionError> {
        if let Some(block) = self.block.take() {
            return self.continuation(block, head, &payload);
        }
        match head.kind {
            frame::DATA => self.data(head, payload),
            frame::HEADERS => self.begin_block(head, payload),
            frame::PRIORITY_FRAME if head.length != 5 => Err(SIZE),
            frame::PRIORITY_FRAME if head.stream == 0 => Err(PROTOCOL),
            frame::PRIORITY_FRAME => {
                self.flood.empty += 1;
                if payload.get_u32() & WINDOW_MAX == head.stream {
                    self.fail(head.stream, StreamError::Rule);
                }
                Ok(())
            }
            frame::RST_STREAM if head.length != 4 => Err(SIZE),
            frame::RST_STREAM if self.is_idle(head.stream) => Err(PROTOCOL),
            frame::RST_STREAM => {
                self.fail(head.stream, StreamError::Reset(ErrorCode(payload.get_u32())));
                self.count_reset()
            }
            frame::SETTINGS => self.settings(head, payload),
            frame::PING if head.length != 8 => Err(SIZE),
            frame::PING if head.stream != 0 => Err(PROTOCOL),
            frame::PING if head.has(frame::ACK) => {
                if payload[..] == LAST_PING[..] {
                    self.leave(ErrorCode::NO_ERROR);
                }
                Ok(())
            }
            frame::PING => self.answer(frame::PING, &payload),
            frame::GOAWAY if head.stream != 0 => Err(PROTOCOL),
            frame::GOAWAY => self.goaway(payload),
            frame::WINDOW_UPDATE => self.window_update(head, payload),
            // No side of ours allows the other to push, and a continuation has to follow its block.
            frame::PUSH_PROMISE | frame::CONTINUATION => Err(PROTOCOL),
            // Types that nobody knows yet (RFC 9113, 4.1).
            _ => {
                self.flood.empty += 1;
                Ok(())
            }
        }
    }

    /// Returns true if a stream was never opened.
    pub(crate) const fn is_idle(&self, id: u32) -> bool {
        // A server that has said goodbye looks at no new stream.
        id.is_multiple_of(2) || (id > self.newest && !self.has_said_goodbye())
    }

    /// Ends a stream early.
    pub(crate) fn fail(&mut self, id: u32, error: StreamError) {
        let reason = error.reason();
        let Some(stream) = self.streams.get_mut(&id) else {
            if let Some(reason) = reason {
                self.write_reset(id, reason);
            }
            return;
        };
        let is_over = stream.is_sent && stream.is_received;
        let token = stream.token;
        stream.is_sent = true;
        stream.is_received = true;
        if let Some(reason) = reason {
            self.write_reset(id, reason);
        }
        if !is_over {
            self.open -= 1;
            self.events.push_back(Event::Ended { token, error });
        }
    }

    /// Counts a request that the client has reset. Most requests have to be meant.
    const fn count_reset(&mut self) -> Result<(), ConnectionError> {
        let Flood { heads, resets, .. } = &mut self.flood;
        *resets = resets.saturating_add(1);
        if matches!(self.side, Side::Server) && *resets > RESETS_MAX + *heads / 2 {
            return Err(CALM);
        }
        // Both are let shrink, so that a connection's youth is forgotten in the end.
        if *heads > 8 * RESETS_MAX {
            *heads /= 2;
            *resets /= 2;
        }
        Ok(())
    }

    /// Returns true if frames for a stream that is gone were on their way when it ended.
    pub(crate) fn may_come_late(&self, id: u32) -> bool {
        self.side == Side::Client
            || self.reset.contains(&id)
            || (self.has_said_goodbye() && id > self.newest)
    }

    const fn has_said_goodbye(&self) -> bool {
        matches!(self.side, Side::Server) && self.is_leaving
    }

    fn data(&mut self, head: FrameHead, mut payload: Bytes) -> Result<(), ConnectionError> {
        let length = u32::try_from(head.length).map_err(|_| SIZE)?;
        if self.is_idle(head.stream) {
            return Err(PROTOCOL);
        }
        if !self.receive.receive(length) {
            return Err(FLOW);
        }
        let data = unpadded(head, &mut payload)?;
        let is_end = head.has(frame::END_STREAM);
        self.flood.empty += u32::from(data.is_empty() && !is_end);
        let Some(stream) = self.streams.get_mut(&head.stream) else {
            self.receive.take(length, 0, &mut self.output);
            return if self.may_come_late(head.stream) {
                Ok(())
            } else {
                Err(ConnectionError(ErrorCode::STREAM_CLOSED))
            };
        };
        let error = if stream.is_received {
            Some(StreamError::Closed)
        } else if !stream.receive.receive(length) {
            Some(StreamError::Window)
        } else {
            (!stream.receive_data(data.len(), is_end)).then_some(StreamError::Body)
        };
        if let Some(error) = error {
            self.receive.take(length, 0, &mut self.output);
            if !(error == StreamError::Closed && self.may_come_late(head.stream)) {
                self.fail(head.stream, error);
            }
            return Ok(());
        }
        let token = stream.token;
        let padding = length - u32::try_from(data.len()).map_err(|_| SIZE)?;
        if padding > 0 {
            self.receive.take(padding, 0, &mut self.output);
            stream.receive.take(padding, head.stream, &mut self.output);
        }
        if is_end {
            stream.is_received = true;
            self.open -= usize::from(stream.is_sent);
        }
        self.events.push_back(Event::Data { token, data, is_end });
        Ok(())
    }

    fn settings(&mut self, head: FrameHead, mut payload: Bytes) -> Result<(), ConnectionError> {
        if head.stream != 0 {
            return Err(PROTOCOL);
        }
        if !payload.len().is_multiple_of(6) || (head.has(frame::ACK) && !payload.is_empty()) {
            return Err(SIZE);
        }
        self.flood.empty += 1;
        self.has_settings = true;
        if head.has(frame::ACK) {
            return Ok(());
        }
        while payload.has_remaining() {
            let setting = payload.get_u16();
            let value = payload.get_u32();
            match setting {
                frame::MAX_CONCURRENT_STREAMS => self.most = value as usize,
                frame::INITIAL_WINDOW_SIZE => {
                    let by = i64::from(value) - i64::from(self.window);
                    self.window = value;
                    let fits = self.streams.values_mut().all(|stream| stream.send.grow(by));
                    if value > WINDOW_MAX || !fits {
                        return Err(FLOW);
                    }
                }
                frame::ENABLE_PUSH if value > 1 => return Err(PROTOCOL),
                // Longer frames than each side takes would keep other streams waiting.
                frame::MAX_FRAME_SIZE if !(16_384..1 << 24).contains(&value) => {
                    return Err(PROTOCOL);
                }
                _ => {}
            }
        }
        self.events.push_back(Event::Room);
        self.answer(frame::SETTINGS, b"")
    }

    fn answer(&mut self, kind: u8, payload: &[u8]) -> Result<(), ConnectionError> {
        self.flood.empty += 1;
        self.flood.answers = if self.output.is_empty() { 1 } else { self.flood.answers + 1 };
        frame::frame(kind, frame::ACK, 0, payload, &mut self.output);
        if self.flood.answers > ANSWERS_MAX { Err(CALM) } else { Ok(()) }
    }

    fn goaway(&mut self, mut payload: Bytes) -> Result<(), ConnectionError> {
        let last = payload.try_get_u32().map_err(|_| SIZE)? & WINDOW_MAX;
        // A client that says goodbye still waits for its answers.
        if self.side == Side::Client {
            self.is_leaving = true;
            let untouched = self.streams.keys().copied().filter(|id| *id > last);
            for id in untouched.collect::<Vec<_>>() {
                self.fail(id, StreamError::Untouched);
            }
        }
        Ok(())
    }

    fn window_update(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
    ) -> Result<(), ConnectionError> {
        if head.length != 4 {
            return Err(SIZE);
        }
        let by = i64::from(payload.get_u32() & WINDOW_MAX);
        if head.stream == 0 {
            if by == 0 {
                return Err(PROTOCOL);
            }
            if !self.send.grow(by) {
                return Err(FLOW);
            }
        } else if self.is_idle(head.stream) {
            return Err(PROTOCOL);
        } else if let Some(stream) = self.streams.get_mut(&head.stream) {
            if by == 0 {
                self.fail(head.stream, StreamError::Rule);
            } else if !stream.send.grow(by) {
                self.fail(head.stream, StreamError::Window);
            }
        }
        self.events.push_back(Event::Room);
        Ok(())
    }
}

/// Takes the padding off a payload.
pub(crate) fn unpadded(head: FrameHead, payload: &mut Bytes) -> Result<Bytes, ConnectionError> {
    if head.has(frame::PADDED) {
        let padding = usize::from(payload.try_get_u8().map_err(|_| SIZE)?);
        payload.truncate(payload.len().checked_sub(padding).ok_or(PROTOCOL)?);
    }
    Ok(std::mem::take(payload))
}

#[cfg(test)]
mod tests;
