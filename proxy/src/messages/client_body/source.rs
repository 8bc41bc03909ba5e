//! Reads a request's body from the client: sends `100 Continue`, enforces the size limit, and
//! filters the trailers.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body::{Body, Frame};

use crate::messages::client_body::pace::PaceMeter;
use crate::messages::interim_responses::InterimSender;
use crate::messages::request_body::{RequestBody, RequestBodyError};
use crate::messages::trailers;
use crate::messages::verified_headers::VerifiedHeaders;
use crate::metrics::counters::{CounterId, Counters};
use crate::own_responses::proxy_error::ProxyError;

/// The client's side of a body.
///
/// Reading ends in one of three ways:
///
/// - *Complete*: the end or the trailers were read, which sets `has_ended`. A body with a declared
///   length is already over with its last byte.
/// - *Failed*: the body broke off, is malformed or is too long, which sets `fault`.
/// - *Cancelled*: the proxy does not need the rest, and has dropped `body`.
pub(super) struct BodySource {
    /// `None` once the rest is not needed. Dropping the body tells the client so.
    pub(super) body: Option<RequestBody>,
    expect: Expect,
    /// The length that the head declares.
    pub(super) length: Option<u64>,
    /// True once the end of the body or its trailers were read.
    pub(super) has_ended: bool,
    /// Woken when the last piece was read.
    pub(super) end_waker: Option<Waker>,
    /// The filtered trailers, kept for later attempts.
    pub(super) trailers: Option<HeaderMap>,
    pub(super) meter: PaceMeter,
    /// Set if the body failed before its end.
    pub(super) fault: Option<ProxyError>,
    /// Only a body without a declared length needs this.
    pub(super) size_limit: Option<SizeLimit>,
    /// The headers that no client may send, not even as trailers.
    pub(super) reserved_headers: Option<Arc<VerifiedHeaders>>,
}

/// The state of `Expect: 100-continue`. The first read leads to `Reading`.
enum Expect {
    /// The client sends the body without being asked.
    No,
    /// The client waits for `100 Continue`.
    Continue(InterimSender),
    Reading,
}

/// Why a body stopped coming.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    /// The client left or broke the framing.
    #[error("the client's body broke off")]
    Client(#[source] RequestBodyError),
    /// The body exceeds the size limit.
    #[error("the client's body is too long")]
    Long,
    /// This attempt was given up.
    #[error("the body is sent elsewhere by now")]
    GivenUp,
}

impl BodySource {
    /// `continue_sender` is set if the client waits for `100 Continue`.
    pub(super) fn new(body: RequestBody, continue_sender: Option<InterimSender>) -> Self {
        Self {
            length: body.size_hint().exact(),
            body: Some(body),
            expect: continue_sender.map_or(Expect::No, Expect::Continue),
            has_ended: false,
            end_waker: None,
            trailers: None,
            meter: PaceMeter::start(),
            fault: None,
            size_limit: None,
            reserved_headers: None,
        }
    }

    /// Returns true once the proxy has begun to read the body.
    pub(super) const fn has_started(&self) -> bool {
        matches!(self.expect, Expect::Reading)
    }

    /// Returns true if the whole body was read, or the rest is not needed.
    pub(super) fn is_over(&self) -> bool {
        self.has_ended || self.body.as_ref().is_none_or(RequestBody::is_end_stream)
    }

    /// Returns an upper bound for the bytes that can still be read.
    pub(super) fn remaining_bytes(&self) -> usize {
        if self.is_over() || self.fault.is_some() {
            return 0;
        }
        let exact = self.body.as_ref().and_then(|body| body.size_hint().exact());
        exact.map_or(usize::MAX, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    /// Reads the next frame, and records how the body ends.
    pub(super) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, UploadError>> {
        self.start();
        let Some(body) = &mut self.body else {
            return Poll::Ready(Err(UploadError::GivenUp));
        };
        let Poll::Ready(polled) = Pin::new(body).poll_frame(context) else {
            self.meter.begin_wait();
            return Poll::Pending;
        };
        self.meter.end_wait();

        let mut frame = match polled.transpose() {
            Ok(frame) => frame,
            Err(error) => {
                self.fault = Some(BROKEN);
                return Poll::Ready(Err(UploadError::Client(error)));
            }
        };

        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.count_bytes(data.len() as u64)?;
        }
        if frame.as_ref().is_none_or(Frame::is_trailers) {
            self.record_end(frame.as_mut().and_then(Frame::trailers_mut));
        }
        if self.end_waker.is_some()
            && self.is_over()
            && let Some(waker) = self.end_waker.take()
        {
            waker.wake();
        }
        Poll::Ready(Ok(frame))
    }

    /// Reads a frame that will be discarded, without `100 Continue`, limits or records.
    pub(super) fn poll_unchecked(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        Pin::new(body).poll_frame(context)
    }

    /// Sends `100 Continue` before the first read, if the client waits for it.
    fn start(&mut self) {
        if let Expect::Continue(client) = std::mem::replace(&mut self.expect, Expect::Reading) {
            client.send(StatusCode::CONTINUE, &HeaderMap::new());
        }
    }

    /// Marks the body as complete. Removes forbidden trailers, and keeps a copy of the others.
    fn record_end(&mut self, trailers: Option<&mut HeaderMap>) {
        if let Some(trailers) = trailers {
            trailers::strip(trailers);
            if let Some(reserved) = &self.reserved_headers {
                reserved.strip(trailers);
            }
            self.trailers = Some(trailers.clone());
        }
        self.has_ended = true;
    }

    /// Counts received bytes. Fails if they exceed the size limit.
    fn count_bytes(&mut self, bytes: u64) -> Result<(), UploadError> {
        self.meter.add_bytes(bytes);
        let Some(limit) = &mut self.size_limit else { return Ok(()) };
        let Some(left) = limit.left.checked_sub(bytes) else {
            self.fault = Some(limit.too_long());
            return Err(UploadError::Long);
        };
        limit.left = left;
        Ok(())
    }
}

/// The maximum size of a body, and the bytes that are still allowed.
pub(super) struct SizeLimit {
    pub(super) max_bytes: u64,
    pub(super) left: u64,
    pub(super) counters: Arc<Counters>,
}

impl SizeLimit {
    pub(super) fn too_long(&self) -> ProxyError {
        self.counters.count(CounterId::LongBodies);
        ProxyError::BodyTooLong(self.max_bytes)
    }
}

const BROKEN: ProxyError =
    ProxyError::Malformed("the body of the request broke off or is not well formed");
