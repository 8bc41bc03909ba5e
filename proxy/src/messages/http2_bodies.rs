//! Bodies on streams of HTTP/2: one that is sent, taken from its source as fast as the other side
//! reads, and the bytes of a tunnel in both directions.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::{Body, Frame};
use mandoline_http1::head::recycle;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::messages::http2_streams::{OUTPUT_BYTES, StreamBody, StreamHandle};

/// The client's side of a tunnel on a stream.
pub(crate) struct Http2Tunnel {
    body: StreamBody,
    // What was read and not taken yet.
    rest: Bytes,
}

impl Http2Tunnel {
    pub(crate) fn new(stream: Rc<StreamHandle>) -> Self {
        Self { body: StreamBody::new(stream, &HeaderMap::new()), rest: Bytes::new() }
    }
}

impl AsyncRead for Http2Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            let Some(frame) = ready!(self.body.poll_frame(context)) else {
                return Poll::Ready(Ok(()));
            };
            // Trailers mean nothing in a tunnel.
            self.rest = frame.map(Frame::into_data).map_err(io::Error::other)?.unwrap_or_default();
        }
        let length = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..length]);
        self.rest.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Http2Tunnel {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.body.stream.poll_send(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.body.stream.send_end();
        Poll::Ready(Ok(()))
    }
}

/// A body on its way to the other side.
pub(crate) struct OutgoingBody<B> {
    body: B,
    piece: Option<Bytes>,
    next: Next,
}

/// What follows the piece that is sent.
enum Next {
    Unknown,
    Piece(Bytes),
    Trailers(HeaderMap),
    End,
}

impl<B: Body<Data = Bytes> + Unpin> OutgoingBody<B> {
    pub(crate) const fn new(body: B) -> Self {
        Self { body, piece: None, next: Next::Unknown }
    }

    /// Sends the available data. Ready when the body has ended, or the peer refuses the rest.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
        stream: &StreamHandle,
    ) -> Poll<Result<(), B::Error>> {
        loop {
            let window = {
                let streams = &mut *stream.streams.borrow_mut();
                if streams.inboxes[stream.token].is_refused {
                    return Poll::Ready(Ok(()));
                }
                if streams.connection.output().len() > OUTPUT_BYTES {
                    streams.blocked.push(context.waker().clone());
                    return Poll::Pending;
                }
                streams.connection.send_window(stream.id)
            };
            // The last piece carries the end-of-stream flag, so look ahead before sending a piece.
            // But do not read past a piece that must wait for the window: a client that reads
            // nothing must not fill the memory.
            let fits_window = self.piece.as_ref().is_none_or(|piece| piece.len() <= window);
            if fits_window
                && matches!(self.next, Next::Unknown)
                && let Poll::Ready(next) = self.poll_next(context)
            {
                self.next = next?;
            }
            let streams = &mut *stream.streams.borrow_mut();
            if let Some(piece) = &mut self.piece {
                let is_end = matches!(self.next, Next::End);
                streams.connection.send(stream.id, piece, is_end);
                streams.flush();
                if !piece.is_empty() {
                    streams.blocked.push(context.waker().clone());
                    return Poll::Pending;
                }
                self.piece = None;
                if is_end {
                    return Poll::Ready(Ok(()));
                }
            }
            match std::mem::replace(&mut self.next, Next::Unknown) {
                Next::Unknown => return Poll::Pending,
                Next::Piece(piece) => self.piece = Some(piece),
                Next::Trailers(trailers) => {
                    streams.connection.send_trailers(stream.id, &trailers);
                    recycle(trailers);
                    streams.flush();
                    return Poll::Ready(Ok(()));
                }
                Next::End => {
                    streams.connection.send(stream.id, &mut Bytes::new(), true);
                    streams.flush();
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Next, B::Error>> {
        if self.body.is_end_stream() {
            return Poll::Ready(Ok(Next::End));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        Poll::Ready(Ok(match frame.map(Frame::into_data) {
            None => Next::End,
            Some(Ok(data)) => Next::Piece(data),
            Some(Err(frame)) => Next::Trailers(frame.into_trailers().unwrap_or_default()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::convert::Infallible;
    use std::rc::Rc;
    use std::task::Waker;

    use bytes::BytesMut;
    use futures_util::stream;
    use http::{Method, Uri};
    use http_body_util::StreamBody;
    use mandoline_http2::connection::{Connection, ConnectionLimits};
    use mandoline_http2::event::Event;

    use super::*;
    use crate::messages::http2_streams::{Inbox, Streams};

    /// Opens a stream whose other side accepts 64 KiB.
    fn stream() -> StreamHandle {
        let window = 1 << 16;
        let limits = ConnectionLimits {
            header_bytes: 4096,
            stream_window: window,
            connection_window: window,
            streams: 1,
        };
        let mut client = Connection::client("http", limits);
        client.open(0, &Method::GET, &Uri::from_static("http://a/"), &HeaderMap::new(), true);
        let streams = Streams::new(Connection::server(limits));
        let mut received: BytesMut = client.output().split();
        let id = loop {
            let event = streams.borrow_mut().connection.read(&mut received).unwrap();
            if let Some(Event::Request { id, .. }) = event {
                break id;
            }
        };
        let token = streams.borrow_mut().inboxes.insert(Inbox::of_request(true));
        streams.borrow_mut().connection.accept(id, token);
        StreamHandle { streams, token, id }
    }

    #[test]
    fn a_body_that_nobody_reads_stays_where_it_is() {
        let taken = Rc::new(Cell::new(0));
        let pieces = stream::iter((0..100).map(|_| {
            taken.set(taken.get() + 1);
            Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[b'x'; 30_000])))
        }));
        let mut body = OutgoingBody::new(StreamBody::new(pieces));
        let stream = stream();
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..10 {
            assert!(body.poll(&mut context, &stream).is_pending());
            stream.streams.borrow_mut().connection.output().clear();
        }
        // Two fit, and the third waits.
        assert_eq!(taken.get(), 3);
    }
}
