//! The body of a response on its way to the client: bytes from the proxy itself, or a task's
//! stream. The task's connection returns to the pool once the stream has been read to its end.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use mandoline::OpenSocket;
use mandoline::http::grpc_end;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::config::compression::ResponseCoding;
use crate::messages::client_body::UnreadBody;
use crate::messages::trailers;
use crate::request_record::RequestOutcome;
use crate::response_cache::fetch::Recording;
use crate::stages::compression::Encoder;
use crate::stages::observe::Exchange;
use crate::upstreams::pool::upstream::{Checkout, ExchangeError, ResponseBody};
use crate::workers::Worker;

/// The body of a response.
pub(crate) enum Download {
    /// A complete body from the proxy itself.
    Own(Option<Bytes>),
    /// A task's stream.
    Task(Box<Stream>),
}

impl Download {
    /// Returns true while the response is on its way into the cache.
    pub(crate) fn is_recorded(&self) -> bool {
        matches!(self, Self::Task(stream) if stream.is_recorded())
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = DownloadError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, DownloadError>>> {
        match &mut *self {
            Self::Own(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Task(stream) => stream.poll(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(text) => text.is_none(),
            Self::Task(stream) => stream.is_over(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64))
            }
            Self::Task(stream) => stream.size_hint(),
        }
    }
}

/// A piece of a body or its trailers, once it has come.
type PolledFrame<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// The compression of a response.
pub(super) struct Compression {
    /// Absent once its last bytes were taken.
    encoder: Option<Encoder>,
    /// True if the encoder has kept something back.
    needs_flush: bool,
    trailers: Option<Frame<Bytes>>,
}

impl Compression {
    pub(super) const fn new(encoder: Encoder) -> Self {
        Self { encoder: Some(encoder), needs_flush: false, trailers: None }
    }

    pub(super) const fn is_over(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    /// Returns the next frame. `source` gives those of the task.
    pub(super) fn poll<E>(&mut self, mut source: impl FnMut() -> PolledFrame<E>) -> PolledFrame<E> {
        while let Some(encoder) = &mut self.encoder {
            let ready = match source() {
                // Flush, so that the client does not wait for data that the encoder already has.
                Poll::Pending if std::mem::take(&mut self.needs_flush) => encoder.flush(),
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Err(failure))) => return Poll::Ready(Some(Err(failure))),
                Poll::Ready(frame) => match frame.and_then(Result::ok).map(Frame::into_data) {
                    Some(Ok(piece)) => {
                        self.needs_flush = true;
                        encoder.add(&piece)
                    }
                    end => {
                        self.trailers = end.and_then(Result::err);
                        self.encoder.take().map(Encoder::finish).unwrap_or_default()
                    }
                },
            };
            if !ready.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(ready))));
            }
        }
        Poll::Ready(self.trailers.take().map(Ok))
    }
}

/// A task's stream, the connection it comes on, and the exchange that it ends.
pub(crate) struct Stream {
    source: ResponseBody,
    checkout: Option<Box<Checkout>>,
    worker: Rc<Worker>,
    exchange: Box<Exchange>,
    outcome: RequestOutcome,
    // The unread part of the request's body.
    unread_body: Option<UnreadBody>,
    // Set if the response is compressed on its way.
    compression: Option<Box<Compression>>,
    // Set if the response goes into the cache.
    recording: Option<Box<Recording>>,
    stall: Option<Pin<Box<Sleep>>>,
    // Set if a move of its key ends the response.
    key_moved: Option<Pin<Box<dyn Future<Output = ()>>>>,
    // Why the response breaks off.
    failure: Option<DownloadError>,
    ends_with_grpc_status: bool,
    // True while the end of the proxy resets the task's connection.
    resets_at_stop: bool,
    // True if a frame has arrived since the timer was set.
    has_progressed: bool,
}

impl Stream {
    pub(crate) fn new(
        source: ResponseBody,
        checkout: Box<Checkout>,
        worker: Rc<Worker>,
        exchange: Box<Exchange>,
        outcome: RequestOutcome,
        unread_body: Option<UnreadBody>,
        recording: Option<Box<Recording>>,
    ) -> Box<Self> {
        let mut stream = Box::new(Self {
            source,
            checkout: Some(checkout),
            worker,
            exchange,
            outcome,
            unread_body,
            compression: None,
            recording,
            stall: None,
            key_moved: None,
            failure: None,
            ends_with_grpc_status: false,
            resets_at_stop: false,
            has_progressed: false,
        });
        if stream.source.is_over() {
            stream.finish();
        }
        stream
    }

    /// Compresses the body, if there is one.
    pub(crate) fn compress(&mut self, coding: ResponseCoding) {
        if !self.source.is_over() {
            self.compression = Some(Box::new(Compression::new(Encoder::new(coding))));
        }
    }

    /// Ends the body with the status `UNAVAILABLE` if the task breaks off. A gRPC client would read
    /// a reset as `INTERNAL`, which it does not retry.
    pub(crate) const fn end_with_grpc_status(&mut self) {
        self.ends_with_grpc_status = true;
    }

    /// Ends the body cleanly when its key moves. Clients of event streams reconnect then, and drop
    /// an event that is not complete.
    pub(crate) fn end_when_moved(&mut self, socket: OpenSocket) {
        self.key_moved = Some(Box::pin(async move { socket.moved().await }));
    }

    /// Lets a gate tell the end of this proxy from the departure of the client.
    pub(crate) fn reset_at_stop(&mut self) {
        self.resets_at_stop = true;
        self.checkout.iter().for_each(|checkout| checkout.reset_on_close(true));
    }

    /// Takes the task's connection, for an end that is not that of the proxy.
    fn take_checkout(&mut self) -> Option<Box<Checkout>> {
        let checkout = self.checkout.take()?;
        if self.resets_at_stop {
            checkout.reset_on_close(false);
        }
        Some(checkout)
    }

    pub(super) const fn is_recorded(&self) -> bool {
        self.recording.is_some()
    }

    /// Returns true if the response is complete. A source that broke off has nothing left either.
    pub(super) fn is_over(&self) -> bool {
        match &self.compression {
            _ if self.failure.is_some() => false,
            Some(compression) => compression.is_over(),
            None => self.source.is_over(),
        }
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        match &self.compression {
            Some(_) => SizeHint::default(),
            None => self.source.size_hint(),
        }
    }

    fn finish(&mut self) {
        self.exchange.record.outcome = self.outcome;
        if let Some(recording) = self.recording.take() {
            recording.finish();
        }
        if let Some(mut checkout) = self.take_checkout() {
            checkout.record_break();
            self.worker.pool.give_back(*checkout);
        }
        if let Some(unread_body) = self.unread_body.take() {
            self.worker.pool.spawn(unread_body.wait_for_end_or_stall(UNREAD_BODY_TIMEOUT));
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.resets_at_stop
            && !self.worker.stopping.get()
            && let Some(checkout) = self.take_checkout()
        {
            checkout.end_orderly();
        }
    }
}

/// How long a request's body may stall after the response is complete. Then the proxy cancels the
/// body (RFC 9113, 8.1), because some clients wait as long as they have more to send.
const UNREAD_BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a response broke off.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    /// The task broke off.
    #[error("the task's response was aborted")]
    Task(#[source] ExchangeError),
    /// The task fell silent.
    #[error("the task's response stalled")]
    Stalled,
}

impl Stream {
    /// Returns the next frame for the client.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> PolledFrame<DownloadError> {
        let frame = match self.compression.take() {
            None => ready!(self.poll_source(context)),
            Some(mut compression) => {
                let frame = compression.poll(|| self.poll_source(context));
                self.compression = Some(compression);
                ready!(frame)
            }
        };
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        self.exchange.record.bytes_out += data.map_or(0, Bytes::len) as u64;
        Poll::Ready(frame)
    }

    fn poll_source(&mut self, context: &mut Context<'_>) -> PolledFrame<DownloadError> {
        if let Some(failure) = self.failure.take() {
            return Poll::Ready(Some(match failure {
                DownloadError::Task(_) if self.ends_with_grpc_status => {
                    Ok(Frame::trailers(grpc_end::unavailable()))
                }
                failure => Err(failure),
            }));
        }
        if self.key_moved.take_if(|moved| moved.as_mut().poll(context).is_ready()).is_some() {
            self.exchange.record.outcome = self.outcome;
            self.recording = None;
            self.take_checkout();
        }

        let Some(checkout) = &mut self.checkout else { return Poll::Ready(None) };
        let mut frame = match checkout.poll_frame(context, &mut self.source) {
            Poll::Ready(frame) => frame.map(|frame| frame.map_err(DownloadError::Task)),
            Poll::Pending => {
                ready!(self.poll_stall(context));
                Some(Err(DownloadError::Stalled))
            }
        };
        self.has_progressed = true;
        if let Some(Ok(frame)) = &mut frame {
            self.inspect_frame(frame);
        }

        match frame {
            // The client sees its connection break too: a response must not seem whole when it is
            // not.
            Some(Err(failure)) => {
                self.exchange.record.outcome = RequestOutcome::Failed;
                self.recording = None;
                if let Some(mut checkout) = self.take_checkout() {
                    checkout.record_break();
                }
                // A failed HTTP/2 stream sends nothing more, so yield to let the earlier frames go
                // out first.
                self.failure = Some(failure);
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            Some(Ok(_)) if !self.source.is_over() => {}
            _ => self.finish(),
        }
        Poll::Ready(frame)
    }

    /// Filters trailers, and passes a frame to the task's call, the token count and the cache.
    fn inspect_frame(&mut self, frame: &mut Frame<Bytes>) {
        if let Some(trailers) = frame.trailers_mut() {
            trailers::strip(trailers);
            if let Some(checkout) = &mut self.checkout {
                checkout.record_trailers(trailers);
            }
        }
        if let Some(llm) = &mut self.exchange.llm
            && let Some(piece) = frame.data_ref()
        {
            llm.record_piece(piece);
        }
        if let Some(recording) = &mut self.recording {
            // A response with trailers would be stored without them.
            let is_whole = frame.data_ref().is_some_and(|piece| recording.add(piece));
            if !is_whole {
                self.recording = None;
            }
        }
    }

    /// Ready when the task has sent nothing for too long. The timer is set at the first wait, and
    /// reset only when it expires, so a frame costs only a flag.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let limit = self.worker.setup().config.timeouts.stall;
        let until = self.checkout.as_ref().and_then(|checkout| checkout.until);
        let next = || {
            let stalled = Instant::now() + limit;
            until.map_or(stalled, |until| until.min(stalled))
        };
        let stall = self.stall.get_or_insert_with(|| {
            self.has_progressed = false;
            Box::pin(sleep_until(next()))
        });
        loop {
            ready!(stall.as_mut().poll(context));
            let is_over = until.is_some_and(|until| until <= Instant::now());
            if !std::mem::take(&mut self.has_progressed) || is_over {
                return Poll::Ready(());
            }
            stall.as_mut().reset(next());
        }
    }
}
