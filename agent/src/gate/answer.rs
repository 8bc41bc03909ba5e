//! Passes on the server's response while the key is owned: a body or an endless stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use hyper::body::{Body, Frame};
use mandoline::http::grpc_end::{is_in_trailers, unavailable_because};
use mandoline::http::headers::is_event_stream;
use mandoline::key_engine::PauseEnd;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::gate::admission::Admission;
use crate::gate::held_output::{HeldOutput, OutputKind};
use crate::gate::request_kind::RequestKind;

/// How long the gate reads a body that goes to no caller. The server may still be working.
const UNREAD_BODY_WAIT: Duration = Duration::from_secs(5);

/// A body on its way to the caller.
pub(super) struct ResponseBody {
    /// `None` marks the end, so a body without that mark was cut.
    frames: mpsc::Receiver<Option<Frame<Bytes>>>,
    end: BodyEnd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyEnd {
    /// A cut body fails.
    Plain,
    /// A cut call of gRPC ends with `UNAVAILABLE`, as one whose server has gone.
    OwesStatus,
    /// The trailers with the gRPC status were sent.
    HasStatus,
}

/// The writing side of a [`ResponseBody`].
pub(super) struct BodyWriter {
    frames: mpsc::Sender<Option<Frame<Bytes>>>,
    kind: BodyKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyKind {
    /// Server-sent events for a GET, or a stream of gRPC that is listed in `--subscriptions`. They
    /// are endless, and their client reconnects at their end.
    Subscription,
    /// Server-sent events for another request. Their server stops its work when the caller leaves.
    EventStream,
    Other,
}

impl ResponseBody {
    /// Makes the body for a response with these headers.
    pub(super) fn new(headers: &HeaderMap, request: RequestKind) -> (BodyWriter, Self) {
        let kind = match (request, is_event_stream(headers)) {
            (RequestKind::Get, true) | (RequestKind::Subscription, _) => BodyKind::Subscription,
            (_, true) => BodyKind::EventStream,
            (_, false) => BodyKind::Other,
        };
        let is_call = matches!(request, RequestKind::Call | RequestKind::Subscription);
        let end =
            if is_call && is_in_trailers(headers) { BodyEnd::OwesStatus } else { BodyEnd::Plain };
        // A slow caller slows the server down. The second slot is for the end marker.
        let (frames, receiver) = mpsc::channel(2);
        (BodyWriter { frames, kind }, Self { frames: receiver, end })
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = match self.end {
            BodyEnd::HasStatus => return Poll::Ready(None),
            BodyEnd::OwesStatus => ready!(self.frames.poll_recv(context)).flatten(),
            BodyEnd::Plain => {
                let next = ready!(self.frames.poll_recv(context));
                let next = next.ok_or_else(|| io::Error::other("the response was aborted"));
                return Poll::Ready(next.transpose());
            }
        };
        let frame = frame.unwrap_or_else(|| {
            Frame::trailers(unavailable_because(
                "mandoline: the key has moved, or its server closed the connection",
            ))
        });
        if frame.is_trailers() {
            self.end = BodyEnd::HasStatus;
        }
        Poll::Ready(Some(Ok(frame)))
    }
}

impl BodyWriter {
    pub(super) fn output_kind(&self) -> OutputKind {
        match self.kind {
            BodyKind::Subscription => OutputKind::Connection,
            BodyKind::EventStream | BodyKind::Other => OutputKind::Response,
        }
    }

    /// Copies the server's body until it ends or has to end. Only a subscription ends cleanly
    /// before its server ends it.
    pub(super) async fn copy(
        self,
        mut body: HeldOutput<impl Stream<Item = io::Result<Frame<Bytes>>> + Unpin>,
        admission: Admission,
    ) {
        let Self { frames, kind } = self;
        if kind == BodyKind::Subscription && admission.pauses_sockets {
            return copy_with_pauses(body, frames, admission).await;
        }

        let pass_on = async {
            while let Some(frame) = body.next().await {
                admission.state.note_response();
                let permit = frames.reserve().await.ok()?;
                let frame = frame.inspect_err(|_| admission.note_broken_off()).ok()?;
                if !admission.may_respond() {
                    return None;
                }
                permit.send(Some(frame));
            }
            // The caller may have gone with the last byte.
            frames.send(None).await.ok();
            Some(())
        };
        let is_overdue = tokio::select! {
            biased;
            whole = pass_on => if whole.is_some() { return } else { !admission.may_respond() },
            () = admission.permit.leaving(), if kind == BodyKind::Subscription => {
                drop(frames.try_send(None));
                false
            }
            () = frames.closed() => false,
            () = admission.permit.overdue() => true,
        };
        if is_overdue && kind != BodyKind::Subscription {
            admission.note_cut();
        }
        drop(frames);

        // The hook saves nothing for a lost key, so this wait puts no state at risk.
        let is_lost = !admission.may_respond();
        body.stop_holding();
        let discard_rest = async { while let Some(Ok(_)) = body.next().await {} };
        let has_ended = kind == BodyKind::Other
            && !admission.is_unwatched()
            && tokio::select! {
                biased;
                ended = timeout(UNREAD_BODY_WAIT, discard_rest) => ended.is_ok(),
                () = admission.permit.overdue(), if !is_lost => false,
            };
        if !has_ended {
            admission.abandon();
        }
    }
}

/// Copies a subscription of a gate that pauses sockets. When its key leaves, the server's side
/// stays open and unread until the key's state is copied.
async fn copy_with_pauses(
    body: impl Stream<Item = io::Result<Frame<Bytes>>>,
    frames: mpsc::Sender<Option<Frame<Bytes>>>,
    mut admission: Admission,
) {
    // A frame stays in the stream until it may be sent, so a pause loses none.
    let mut body = Box::pin(body.peekable());
    loop {
        let pass_on = async {
            while body.as_mut().peek().await.is_some() {
                admission.state.note_response();
                let permit = frames.reserve().await.ok()?;
                if !admission.may_respond() {
                    return None;
                }
                let frame = body.next().await?;
                permit.send(Some(frame.inspect_err(|_| admission.note_broken_off()).ok()?));
            }
            frames.send(None).await.ok();
            Some(())
        };
        let must_pause = tokio::select! {
            biased;
            () = admission.until_leaving() => true,
            whole = pass_on => if whole.is_some() { return } else { !admission.may_respond() },
            () = frames.closed() => false,
        };
        if !must_pause && !admission.is_orphan() {
            return admission.abandon();
        }

        admission = match admission.pause().await {
            PauseEnd::Resumed(admission) => admission,
            PauseEnd::Closing(closing) => {
                drop(frames.try_send(None));
                // The server's side closes before the hook can be called.
                drop(body);
                return closing.key_use.abandon();
            }
        };
    }
}
