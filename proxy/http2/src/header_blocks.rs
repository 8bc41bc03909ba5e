//! Reads header blocks: joins `HEADERS` and `CONTINUATION` frames, and turns each block into an
//! event.

use bytes::{Buf, Bytes, BytesMut};

use crate::connection::{CALM, Connection, PROTOCOL, SIZE, Side, unpadded};
use crate::event::{ConnectionError, Event, StreamError};
use crate::frame::{ErrorCode, Flags, FrameHead, FrameKind, StreamId};
use crate::head::{Fields, Http2HeadError, PartialBlock};
use crate::stream::Stream;

/// Compressed blocks are rarely larger than their fields.
const BLOCK_MAX_BYTES: usize = 64 << 10;
const BLOCK_MAX_FRAMES: usize = 128;
impl Connection {
    pub(crate) fn begin_block(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
    ) -> Result<(), ConnectionError> {
        self.flood.heads = self.flood.heads.saturating_add(1);
        let mut block = unpadded(head, &mut payload)?;
        let is_end = head.has(Flags::END_STREAM);
        if head.has(Flags::PRIORITY) {
            let dependency = StreamId::from_wire(block.try_get_u32().map_err(|_| SIZE)?);
            block.try_get_u8().map_err(|_| SIZE)?;
            if dependency == head.stream {
                return Err(PROTOCOL);
            }
        }
        if head.has(Flags::END_HEADERS) {
            return self.headers(head.stream, block, is_end);
        }
        let bytes = BytesMut::from(&block[..]);
        self.block = Some(PartialBlock { stream: head.stream, is_end, bytes, frames: 0 });
        Ok(())
    }

    pub(crate) fn continuation(
        &mut self,
        mut block: PartialBlock,
        head: FrameHead,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        if head.kind != FrameKind::CONTINUATION || head.stream != block.stream {
            return Err(PROTOCOL);
        }
        block.bytes.extend_from_slice(payload);
        block.frames += 1;
        let max_bytes = BLOCK_MAX_BYTES.max(2 * self.limits.header_bytes);
        if block.bytes.len() > max_bytes || block.frames > BLOCK_MAX_FRAMES {
            return Err(CALM);
        }
        if head.has(Flags::END_HEADERS) {
            return self.headers(block.stream, block.bytes.freeze(), block.is_end);
        }
        self.block = Some(block);
        Ok(())
    }

    fn headers(&mut self, id: StreamId, block: Bytes, is_end: bool) -> Result<(), ConnectionError> {
        let mut fields = Fields::new(self.limits.header_bytes);
        let decoded = self.decoder.decode(&block, |field| fields.add(field));
        decoded.map_err(|_| ConnectionError(ErrorCode::COMPRESSION_ERROR))?;
        if self.is_idle(id) {
            return if self.side == Side::Server && id.is_client_initiated() {
                self.request(id, fields, is_end);
                Ok(())
            } else {
                Err(PROTOCOL)
            };
        }
        let may_be_late = self.may_come_late(id);
        let Some(stream) = self.streams.get_mut(&id) else {
            return if may_be_late {
                Ok(())
            } else {
                Err(ConnectionError(ErrorCode::STREAM_CLOSED))
            };
        };
        if stream.is_receive_closed {
            if !may_be_late {
                self.fail(id, StreamError::Closed);
            }
            return Ok(());
        }
        match stream.message(fields, is_end) {
            Ok(event) => {
                if is_end {
                    stream.is_receive_closed = true;
                    self.open_streams -= usize::from(stream.is_send_closed);
                }
                self.events.push_back(event);
            }
            Err(error) => self.fail(id, error),
        }
        Ok(())
    }

    /// Opens a stream for a request.
    fn request(&mut self, id: StreamId, fields: Fields, is_end: bool) {
        self.last_stream_id = id;
        if self.open_streams >= self.limits.streams as usize {
            return self.write_reset(id, ErrorCode::REFUSED_STREAM);
        }
        let mut stream = Stream::new(0, self.peer.initial_window, self.limits.stream_window);
        let head = fields.into_request().and_then(|head| {
            stream.begin_body(&head.headers, is_end)?;
            Ok(head)
        });
        if matches!(head, Err(Http2HeadError::Malformed)) {
            return self.write_reset(id, ErrorCode::PROTOCOL_ERROR);
        }
        stream.is_receive_closed = is_end;
        self.open_streams += 1;
        self.streams.insert(id, stream);
        self.events.push_back(Event::Request { id, head: head.ok().map(Box::new), is_end });
    }
}
