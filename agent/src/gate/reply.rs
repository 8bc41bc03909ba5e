//! Passes the head of a server's response on to the caller, once it may go.

use std::io;

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, Version};
use http_body_util::{BodyExt as _, BodyStream, Either, Full};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::upgrade::OnUpgrade;
use mandoline::http::headers::{
    BROKEN, COST, GENERATION, OWNER, STORE_ERROR, TRANSIT, lists, remove_rare, strip_hop_by_hop,
};
use mandoline_upstream::waits::WaitCause;
use tokio::sync::oneshot;
use tracing::debug;

use crate::gate::admission::Admission;
use crate::gate::answer::ResponseBody;
use crate::gate::error::GateError;
use crate::gate::held_output::{HeldOutput, OutputKind, Piece};
use crate::gate::inline_state::remove_private;
use crate::gate::request_kind::RequestKind;
use crate::gate::socket::carry_socket;

pub(super) static WEBSOCKET: HeaderValue = HeaderValue::from_static("websocket");

/// A response to a caller.
pub(super) type GateResponse = Response<GateBody>;
pub(super) type GateBody = Either<Full<Bytes>, ResponseBody>;
/// Takes the head of the response to the caller, if the caller still waits.
pub(super) type Reply = oneshot::Sender<Result<GateResponse, GateError>>;

/// Passes on a response with its body.
pub(super) async fn pass_on_body(
    response: Response<Incoming>,
    kind: RequestKind,
    admission: Admission,
    reply: Reply,
) {
    let (mut head, mut body) = response.into_parts();
    count(&admission, head.headers.get(COST));
    strip_hop_by_hop(&mut head.headers);
    // With these, callers would take the server's error for the gate's, and repeat the request.
    for refusal in [OWNER, GENERATION, TRANSIT, BROKEN, STORE_ERROR] {
        remove_rare(&mut head.headers, &refusal);
    }
    head.version = Version::HTTP_11;

    // Most bodies have arrived with their head, and need no channel.
    let mut first = body.frame().now_or_never().flatten();
    let is_whole = body.is_end_stream() && (first.is_none() || admission.may_respond());
    let whole = match first.take_if(|it| is_whole && it.as_ref().is_ok_and(Frame::is_data)) {
        Some(frame) => frame.ok().and_then(|frame| frame.into_data().ok()),
        None => (is_whole && first.is_none()).then(Bytes::new),
    };
    if let Some(whole) = whole {
        let saved = hold_whole_output(OutputKind::Response, &admission).await;
        let response = Response::from_parts(head, Either::Left(Full::new(whole)));
        return drop(reply.send(saved.map(|()| response)));
    }

    Box::pin(async move {
        let (writer, reader) = ResponseBody::new(&head.headers, kind);
        let frames = stream::iter(first).chain(BodyStream::new(body)).map_err(io::Error::other);
        let frames = frames.map_ok(remove_private_trailers);
        let observe = admission.output_observer();
        let frames = frames.inspect(move |_| observe());
        let mut body = HeldOutput::new(frames, admission.hold(writer.output_kind()));
        if let Err(error) = hold_head(&mut body, &admission).await {
            if !body.is_complete() {
                if writer.output_kind() == OutputKind::Connection {
                    admission.undo_handshake();
                }
                admission.abandon();
            }
            return drop(reply.send(Err(error)));
        }
        drop(reply.send(Ok(Response::from_parts(head, Either::Right(reader)))));
        writer.copy(body, admission).await;
    })
    .await;
}

fn remove_private_trailers(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        remove_private(trailers);
    }
    frame
}

/// Waits until output that the gate has read to its end may go to the caller.
async fn hold_whole_output(kind: OutputKind, admission: &Admission) -> Result<(), GateError> {
    let Some(hold) = admission.hold(kind) else { return Ok(()) };
    let mut rest = HeldOutput::new(stream::empty::<io::Result<Bytes>>(), Some(hold));
    Box::pin(hold_head(&mut rest, admission)).await
}

/// Waits until the head before some output may go to the caller.
async fn hold_head<P: Piece>(
    output: &mut HeldOutput<impl Stream<Item = io::Result<P>> + Unpin>,
    admission: &Admission,
) -> Result<(), GateError> {
    if !output.is_held() {
        return Ok(());
    }
    let saved = tokio::select! {
        biased;
        saved = admission.waits.time(WaitCause::Save, output.until_head_is_saved()) => {
            saved.map_err(GateError::from)
        }
        () = admission.permit.overdue() => Err(cut_error(admission)),
    };
    // The lease may have ended during the wait.
    let result = saved
        .and_then(|()| admission.may_respond().then_some(()).ok_or_else(|| cut_error(admission)));
    if let Err(error) = &result {
        debug!(key = %admission.key, %error, "Response was not saved");
        // A reload has to notice a new server whose state cannot be saved.
        admission.state.note_outcome(admission.key, true);
    }
    result
}

/// Returns the error for a response that may not go to its caller.
pub(super) fn cut_error(admission: &Admission) -> GateError {
    if admission.is_void() { admission.void_error() } else { GateError::Cut }
}

/// Passes on a response that begins a WebSocket, and then carries that.
pub(super) async fn pass_on_socket(
    mut response: Response<Incoming>,
    caller: Option<OnUpgrade>,
    admission: Admission,
    reply: Reply,
) {
    // Requests inside another protocol would pass unchecked.
    let caller = match caller {
        Some(caller) if is_websocket(response.headers()) => caller,
        _ => {
            reply.send(Err(GateError::InvalidResponse)).ok();
            return;
        }
    };
    if let Err(error) = hold_whole_output(OutputKind::Connection, &admission).await {
        admission.undo_handshake();
        return drop(reply.send(Err(error)));
    }
    let server = hyper::upgrade::on(&mut response);
    strip_hop_by_hop(response.headers_mut());
    set_websocket(response.headers_mut());
    if reply.send(Ok(response.map(|_| Either::Left(Full::default())))).is_ok() {
        carry_socket(caller, server, admission).await;
    } else if admission.is_orphan() {
        admission.undo_handshake();
    }
}

/// Counts a request as the proxy does, so that the leader finds both in agreement.
pub(super) fn count(admission: &Admission, cost: Option<&HeaderValue>) {
    let cost = cost.and_then(|cost| cost.to_str().ok()?.trim().parse().ok());
    let count = |cost: f64| admission.permit.slicelet.count_at(admission.key, cost);
    if cost.filter(|cost| *cost > 1.0).is_none_or(|cost| count(cost).is_err()) {
        count(1.0).expect("1 is a valid cost");
    }
}

pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    lists(headers.get_all(header::UPGRADE), "websocket")
        && lists(headers.get_all(header::CONNECTION), "upgrade")
}

fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, WEBSOCKET.clone());
}
