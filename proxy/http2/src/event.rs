//! The events of a connection, and the errors that end streams and connections.
//!
//! A stream's *id* is its stream identifier on the wire. Its *token* is a number that the caller
//! chooses when it opens or accepts the stream, to find its own state for that stream.

use bytes::Bytes;
use http::header::HeaderMap;

use crate::frame::{ErrorCode, StreamId};
use crate::head::{Http2HeadError, Http2RequestHead, Http2ResponseHead};

/// An event that the peer's frames have caused.
#[derive(Debug)]
pub enum Event {
    /// A request. The caller has to [accept](crate::connection::Connection::accept) it.
    Request {
        /// The stream identifier. The stream gets its token when the caller accepts it.
        id: StreamId,
        /// The head, or `None` if it is too large.
        head: Option<Box<Http2RequestHead>>,
        /// True if there is no body.
        is_end: bool,
    },
    /// The head of a response. It may be an interim one.
    Head {
        /// The stream's token.
        token: usize,
        /// The head.
        head: Http2ResponseHead,
        /// True if there is no body.
        is_end: bool,
    },
    /// A piece of a body. See [`Connection::take`](crate::connection::Connection::take).
    Data {
        /// The stream's token.
        token: usize,
        /// The piece. It may be empty.
        data: Bytes,
        /// True if it is the last one.
        is_end: bool,
    },
    /// The trailers, which end a body.
    Trailers {
        /// The stream's token.
        token: usize,
        /// The trailers.
        trailers: HeaderMap,
    },
    /// The stream ended early, or the other side wants no more of the body.
    Ended {
        /// The stream's token.
        token: usize,
        /// The cause.
        error: StreamError,
    },
    /// The peer sent `WINDOW_UPDATE` or `SETTINGS`, which may allow more bytes or more streams.
    SendCapacity,
}

/// The reason why a stream ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The other side ended it.
    #[error("the other side reset the stream with code {}", .0.0)]
    Reset(ErrorCode),
    /// The server sent `GOAWAY`, and has not processed the request.
    #[error("the server closes the connection and has not looked at the request")]
    Unprocessed,
    /// The head cannot be used.
    #[error(transparent)]
    Head(#[from] Http2HeadError),
    /// The body is shorter or longer than `Content-Length`, or stands before the head.
    #[error("the body does not fit the head")]
    Body,
    /// The peer sent more data than the window allows.
    #[error("more came than the window allows")]
    Window,
    /// A frame arrived after the end of the stream.
    #[error("something came behind the end of the stream")]
    Closed,
    /// A frame has an invalid value: a `PROTOCOL_ERROR`.
    #[error("a frame broke a rule of HTTP/2")]
    Protocol,
}

impl StreamError {
    /// Returns the code for `RST_STREAM`, or `None` if no reset is needed.
    pub(crate) const fn reason(self) -> Option<ErrorCode> {
        match self {
            Self::Reset(_) | Self::Unprocessed => None,
            Self::Head(_) | Self::Body | Self::Protocol => Some(ErrorCode::PROTOCOL_ERROR),
            Self::Window => Some(ErrorCode::FLOW_CONTROL_ERROR),
            Self::Closed => Some(ErrorCode::STREAM_CLOSED),
        }
    }
}

/// The other side broke a rule that the whole connection depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the other side broke a rule of HTTP/2, code {}", .0.0)]
pub struct ConnectionError(pub ErrorCode);
