//! One stream of a connection.

use http::StatusCode;
use http::header::{self, HeaderMap};

use crate::event::{Event, StreamError};
use crate::flow::{ReceiveWindow, SendWindow};
use crate::head::{Fields, Http2HeadError};

/// A request and its response, as one side sees them.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) token: usize,
    pub(crate) send: SendWindow,
    pub(crate) receive: ReceiveWindow,
    pub(crate) is_send_closed: bool,
    pub(crate) is_receive_closed: bool,
    pub(crate) has_head: bool,
    // A response to HEAD has the headers of a body, but no body.
    pub(crate) is_head_request: bool,
    // The bytes of the body that have not arrived, if its length was stated.
    pub(crate) body_bytes_left: Option<u64>,
}

impl Stream {
    pub(crate) fn new(token: usize, send_window: u32, receive_window: u32) -> Self {
        Self {
            token,
            send: SendWindow::new(send_window),
            receive: ReceiveWindow::new(receive_window, receive_window / 2),
            is_send_closed: false,
            is_receive_closed: false,
            has_head: false,
            is_head_request: false,
            body_bytes_left: None,
        }
    }

    /// Counts a piece of the body. Returns false if it does not fit the head.
    #[must_use]
    pub(crate) fn receive_data(&mut self, length: usize, is_end: bool) -> bool {
        if let Some(left) = self.body_bytes_left {
            let Some(left) = left.checked_sub(length as u64) else {
                return false;
            };
            self.body_bytes_left = Some(left);
        }
        self.has_head && !(is_end && self.body_bytes_left.is_some_and(|left| left > 0))
    }

    /// Reads a header block: an interim response, the head of the response, or its trailers.
    pub(crate) fn message(&mut self, fields: Fields, is_end: bool) -> Result<Event, StreamError> {
        let token = self.token;
        if self.has_head {
            let trailers = fields.into_trailers()?;
            if !is_end || self.body_bytes_left.is_some_and(|left| left > 0) {
                return Err(StreamError::Body);
            }
            return Ok(Event::Trailers { token, trailers });
        }
        let head = fields.into_response()?;
        if head.status.is_informational() {
            return if is_end {
                Err(StreamError::Body)
            } else {
                Ok(Event::Head { token, head, is_end })
            };
        }
        let has_body = !self.is_head_request
            && !matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        if has_body {
            self.begin_body(&head.headers, is_end)?;
        }
        self.has_head = true;
        Ok(Event::Head { token, head, is_end })
    }

    /// Reads the length that a head states.
    pub(crate) fn begin_body(
        &mut self,
        headers: &HeaderMap,
        is_end: bool,
    ) -> Result<(), Http2HeadError> {
        self.has_head = true;
        self.body_bytes_left = length(headers)?;
        let is_cut = is_end && self.body_bytes_left.is_some_and(|left| left > 0);
        if is_cut { Err(Http2HeadError::Malformed) } else { Ok(()) }
    }
}

/// Returns the value of `Content-Length`. Several equal ones count as one.
fn length(headers: &HeaderMap) -> Result<Option<u64>, Http2HeadError> {
    let mut length = None;
    for line in headers.get_all(header::CONTENT_LENGTH) {
        let digits = line.as_bytes();
        if !digits.iter().all(u8::is_ascii_digit) {
            return Err(Http2HeadError::Malformed);
        }
        let number = std::str::from_utf8(digits).ok();
        let number: u64 =
            number.and_then(|digits| digits.parse().ok()).ok_or(Http2HeadError::Malformed)?;
        if length.replace(number).is_some_and(|other| other != number) {
            return Err(Http2HeadError::Malformed);
        }
    }
    Ok(length)
}
