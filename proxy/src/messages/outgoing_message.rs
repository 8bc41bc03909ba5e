//! A message of HTTP/1.1 on its way to a socket: the head, and the body as it comes. Short pieces
//! leave together.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::response::Parts;
use http::{Method, StatusCode, Version};
use http_body::{Body, Frame};
use hyper::ext::ReasonPhrase;
use mandoline::http::headers::lists;
use mandoline_http1::encode::{self, CHUNK_END, LAST_CHUNK};
use mandoline_http1::framing;
use mandoline_http1::head::recycle;
use tokio::io::AsyncWrite;

use crate::messages::task_request::TaskRequest;

/// A message that is sent, or none. It is not used for a second message.
pub(crate) struct OutgoingMessage<B: Body> {
    // The head, the lines between chunks and short pieces of the body. Behind it comes `piece`, and
    // then `tail`.
    lines: BytesMut,
    piece: Bytes,
    tail: &'static [u8],
    body: Option<B>,
    // Why the body broke off.
    failure: Option<B::Error>,
    is_chunked: bool,
    // The headers, if they announce trailers.
    trailer_announcement: Option<HeaderMap>,
    has_written: bool,
    // True if the socket may hold back some of what was written.
    needs_flush: bool,
}

/// The reasons why a message was not sent to its end. `E` is the body's own error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError<E> {
    /// The connection was closed before anything was written.
    #[error("the connection was closed before the message")]
    Untouched(#[source] io::Error),
    /// The connection broke.
    #[error("the connection broke")]
    Broken(#[source] io::Error),
    /// The body broke off. What came before is written.
    #[error(transparent)]
    Body(E),
}

/// Shorter pieces are copied, so that they leave with the head or with others.
const COPIED_BYTES: usize = 2 << 10;
/// Once this many bytes are buffered, they are written before more of the body is read.
const LINES_MAX_BYTES: usize = 8 << 10;

impl<B: Body> Default for OutgoingMessage<B> {
    fn default() -> Self {
        Self {
            lines: BytesMut::new(),
            piece: Bytes::new(),
            tail: b"",
            body: None,
            failure: None,
            is_chunked: false,
            trailer_announcement: None,
            has_written: false,
            needs_flush: false,
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> OutgoingMessage<B> {
    /// Returns the buffer for the head and for short pieces. It is empty once the message is sent.
    pub(crate) const fn buffer(&mut self) -> &mut BytesMut {
        &mut self.lines
    }

    /// Begins a request. Its headers name the length of the body, or it is sent in chunks.
    pub(crate) fn begin_request(&mut self, request: TaskRequest<'_, B>) {
        let TaskRequest { method, target, mut headers, body } = request;
        let length = body.size_hint().exact();
        let has_body = !body.is_end_stream();
        let is_coded = headers.contains_key(header::TRANSFER_ENCODING);
        self.is_chunked = has_body && (length.is_none() || is_coded);
        if self.is_chunked {
            let headers = headers.to_mut();
            headers.remove(header::CONTENT_LENGTH);
            headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        } else {
            if is_coded {
                headers.to_mut().remove(header::TRANSFER_ENCODING);
            }
            if let Some(length) = length
                && has_body
                && framing::plain_length(&headers) != Some(length)
            {
                headers.to_mut().insert(header::CONTENT_LENGTH, length.into());
            }
        }
        encode::request_head(method, &target, &headers, &mut self.lines);
        self.begin_body(body, &headers);
    }

    /// Begins a response to a request with this method. The version is that of the request.
    pub(crate) fn begin_response(&mut self, method: &Method, mut head: Parts, body: B) {
        let length = body.size_hint().exact();
        let forbids_body = head.status.is_informational()
            || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let may_have_body = !forbids_body && *method != Method::HEAD;
        self.is_chunked = may_have_body && length.is_none() && head.version == Version::HTTP_11;
        if self.is_chunked {
            head.headers.remove(header::CONTENT_LENGTH);
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        } else if let Some(length) = length
            && may_have_body
            && !head.headers.contains_key(header::CONTENT_LENGTH)
        {
            head.headers.insert(header::CONTENT_LENGTH, length.into());
        }
        let reason = head.extensions.get::<ReasonPhrase>().map(ReasonPhrase::as_bytes);
        encode::response_head(head.version, head.status, reason, &head.headers, &mut self.lines);
        if may_have_body {
            self.begin_body(body, &head.headers);
        }
        recycle(head.headers);
    }

    fn begin_body(&mut self, body: B, headers: &HeaderMap) {
        let announces = self.is_chunked && headers.contains_key(header::TRAILER);
        self.trailer_announcement = announces.then(|| headers.clone());
        self.body = Some(body).filter(|body| !body.is_end_stream());
        if self.is_chunked && self.body.is_none() {
            self.end(HeaderMap::new());
        }
    }

    /// Buffers the available part of the body. Returns true if the whole message is in the buffer.
    pub(crate) fn gather_all(&mut self, context: &mut Context<'_>) -> bool {
        let is_gathered = self.poll_gather(context).is_ready() && self.body.is_none();
        is_gathered && self.failure.is_none() && self.piece.is_empty()
    }

    fn is_over(&self) -> bool {
        self.body.is_none() && self.failure.is_none() && !self.needs_flush && self.is_written()
    }

    fn is_written(&self) -> bool {
        self.lines.is_empty() && self.piece.is_empty() && self.tail.is_empty()
    }

    /// Writes the available data. Ready when the message is complete, or has failed.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
        io: &RefCell<impl AsyncWrite + Unpin>,
    ) -> Poll<Result<(), SendError<B::Error>>> {
        while !self.is_over() {
            let gathered = self.poll_gather(context);
            let mut io = io.borrow_mut();
            if !self.is_written() {
                let written = match ready!(self.poll_write_pieces(context, Pin::new(&mut *io))) {
                    Ok(0) => Err(io::ErrorKind::WriteZero.into()),
                    written => written,
                };
                self.advance(written.map_err(|error| self.write_error(error))?);
            }
            if self.is_written() {
                ready!(Pin::new(&mut *io).poll_flush(context))
                    .map_err(|error| self.write_error(error))?;
                self.needs_flush = false;
                if let Some(failure) = self.failure.take() {
                    return Poll::Ready(Err(SendError::Body(failure)));
                }
                ready!(gathered);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the pieces that wait. One alone costs the kernel less than a list.
    fn poll_write_pieces(
        &self,
        context: &mut Context<'_>,
        io: Pin<&mut impl AsyncWrite>,
    ) -> Poll<io::Result<usize>> {
        if self.piece.is_empty() && self.tail.is_empty() {
            return io.poll_write(context, &self.lines);
        }
        let pieces = [&self.lines[..], &self.piece, self.tail].map(IoSlice::new);
        io.poll_write_vectored(context, &pieces)
    }

    const fn write_error(&self, error: io::Error) -> SendError<B::Error> {
        if self.has_written { SendError::Broken(error) } else { SendError::Untouched(error) }
    }

    /// Buffers the available pieces of the body, as long as they are short. Pending if the body has
    /// nothing yet.
    fn poll_gather(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.piece.is_empty() && self.tail.is_empty() && self.lines.len() < LINES_MAX_BYTES {
            let Some(body) = &mut self.body else { break };
            let frame = match ready!(Pin::new(&mut *body).poll_frame(context)).transpose() {
                Ok(frame) => frame,
                Err(failure) => {
                    self.body = None;
                    self.failure = Some(failure);
                    break;
                }
            };
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => {
                    // The end of a body in chunks shows only when it is asked for.
                    if !self.is_chunked && body.is_end_stream() {
                        self.body = None;
                    }
                    self.add(data);
                }
                end => {
                    let trailers = end.and_then(|end| end.err()?.into_trailers().ok());
                    self.end(trailers.unwrap_or_default());
                }
            }
        }
        Poll::Ready(())
    }

    fn add(&mut self, data: Bytes) {
        // An empty chunk would end the body.
        if data.is_empty() {
            return;
        }
        let tail = if self.is_chunked { CHUNK_END } else { b"" };
        if self.is_chunked {
            encode::chunk_size(data.len(), &mut self.lines);
        }
        if data.len() <= COPIED_BYTES {
            self.lines.extend_from_slice(&data);
            self.lines.extend_from_slice(tail);
        } else {
            self.piece = data;
            self.tail = tail;
        }
    }

    /// Ends the body. Servers ignore trailers that the head has not announced.
    fn end(&mut self, mut trailers: HeaderMap) {
        self.body = None;
        if !self.is_chunked {
            return;
        }
        self.lines.extend_from_slice(LAST_CHUNK);
        let announced = self.trailer_announcement.take().unwrap_or_default();
        let is_unknown =
            |name: &&HeaderName| !lists(announced.get_all(header::TRAILER), name.as_str());
        let unknown: Vec<HeaderName> = trailers.keys().filter(is_unknown).cloned().collect();
        for name in &unknown {
            trailers.remove(name);
        }
        encode::header_lines(&trailers, &mut self.lines);
    }

    fn advance(&mut self, mut written: usize) {
        self.has_written = true;
        self.needs_flush = true;
        if written >= self.lines.len() {
            // `clear` keeps the whole capacity for the next message. `Buf::advance` does not.
            written -= self.lines.len();
            self.lines.clear();
        }
        for part in [&mut self.lines as &mut dyn Buf, &mut self.piece, &mut self.tail] {
            let here = written.min(part.remaining());
            part.advance(here);
            written -= here;
        }
    }
}
