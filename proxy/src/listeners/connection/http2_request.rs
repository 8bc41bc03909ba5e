//! One request of an HTTP/2 connection, from its head to the end of its response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, Version};
use http_body::Body;
use mandoline_http1::head::recycle;
use mandoline_http2::frame::ErrorCode;
use mandoline_http2::head::Http2RequestHead;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::timeouts::Timeouts;
use crate::identity::client::ClientInfo;
use crate::messages::deadline::Deadline;
use crate::messages::http2_bodies::{Http2Tunnel, OutgoingBody};
use crate::messages::http2_streams::{StreamBody, StreamHandle};
use crate::messages::interim_responses::InterimSender;
use crate::messages::request_body::RequestBody;
use crate::stages::download::Download;
use crate::stages::incoming_request::ClientLink;
use crate::stages::serve::serve;
use crate::stages::tunnel::ProtocolSwitch;
use crate::stages::upgrade::from_http2_connect;
use crate::workers::Worker;

/// What the requests of a connection have in common.
pub(crate) struct RequestContext {
    worker: Rc<Worker>,
    client: Rc<ClientInfo>,
    stop: CancellationToken,
    // Longer than all of the proxy's own waits together. A request that stalls for so long has a
    // client that does not read.
    stall_timeout: Duration,
}

impl RequestContext {
    pub(crate) fn new(
        worker: &Rc<Worker>,
        client: &Rc<ClientInfo>,
        timeouts: &Timeouts,
        stop: &CancellationToken,
    ) -> Self {
        let longest = timeouts.stall.max(timeouts.tunnel);
        Self {
            worker: Rc::clone(worker),
            client: Rc::clone(client),
            stop: stop.clone(),
            stall_timeout: timeouts.pause + timeouts.hold + timeouts.response + longest,
        }
    }
}

/// Answers a request. The stream ends with this, or earlier if the client ends it.
pub(crate) async fn serve_stream(
    context: &RequestContext,
    stream: Rc<StreamHandle>,
    head: Http2RequestHead,
    is_end: bool,
    may_be_reset: bool,
) {
    let is_head = head.method == Method::HEAD;
    let switch = head.protocol.is_some().then(ProtocolSwitch::stream);
    // From here on the request counts, even if its client has ended it already.
    let mut pending_response =
        pin!(begin(context, &stream, head, is_end, may_be_reset, switch.as_ref()));
    let exchange = async {
        let response = pending_response.as_mut().await;
        let has_switched = switch.as_ref().is_some_and(ProtocolSwitch::is_set);
        let body = begin_response(&context.worker, &stream, response, is_head, has_switched);
        if let Some(mut body) = body
            && poll_fn(|context| body.poll(context, &stream)).await.is_err()
        {
            // The client must not mistake a partial body for a complete one.
            stream.reset(ErrorCode::INTERNAL_ERROR);
        }
    };
    if run_until_stalled(pin!(exchange), &stream, context).await.is_some()
        && let Some(tunnel) = switch.and_then(|switch| switch.take())
    {
        Box::pin(tunnel.run(Http2Tunnel::new(stream), Bytes::new(), &context.stop)).await;
    }
}

/// Begins to serve a request. `switch` is there if it asks for a tunnel.
fn begin(
    context: &RequestContext,
    stream: &Rc<StreamHandle>,
    head: Http2RequestHead,
    is_end: bool,
    may_be_reset: bool,
    switch: Option<&ProtocolSwitch>,
) -> impl Future<Output = Response<Download>> + use<> {
    let RequestContext { worker, client, .. } = context;
    let mut request = Request::new(());
    *request.method_mut() = head.method;
    *request.uri_mut() = head.target;
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = head.headers;
    let is_tunnel =
        from_http2_connect(&mut request, head.protocol.as_ref(), &mut worker.prng.borrow_mut());
    let body = if is_end || is_tunnel {
        RequestBody::Empty
    } else {
        RequestBody::Http2(StreamBody::new(Rc::clone(stream), request.headers()))
    };
    let link = ClientLink {
        may_be_reset,
        interims: Some(InterimSender::of_stream(stream)),
        switch: switch.filter(|_| is_tunnel).cloned(),
        ..ClientLink::default()
    };
    serve(Rc::clone(worker), Rc::clone(client), request.map(|()| body), link)
}

/// Sends the head of a response. Returns its body, if it has one.
fn begin_response(
    worker: &Worker,
    stream: &StreamHandle,
    response: Response<Download>,
    is_head: bool,
    has_switched: bool,
) -> Option<OutgoingBody<Download>> {
    let (mut head, body) = response.into_parts();
    if !head.headers.contains_key(header::DATE) {
        head.headers.insert(header::DATE, worker.date.now());
    }
    if has_switched {
        stream.respond(head.status, &head.headers, false);
        return None;
    }
    let is_end = is_head || body.is_end_stream();
    if let Some(length) = body.size_hint().exact()
        && !is_end
        && !head.headers.contains_key(header::CONTENT_LENGTH)
    {
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    stream.respond(head.status, &head.headers, is_end);
    recycle(head.headers);
    (!is_end).then(|| OutgoingBody::new(body))
}

/// Goes on with a request until the client ends its stream, or nothing has happened to the request
/// for too long.
async fn run_until_stalled<T>(
    mut request: Pin<&mut impl Future<Output = T>>,
    stream: &StreamHandle,
    context: &RequestContext,
) -> Option<T> {
    let RequestContext { worker, stall_timeout: length, .. } = context;
    let deadline = worker.deadlines.take(Instant::now() + *length);
    let mut timer = StallTimer { length: *length, deadline, has_progressed: false };
    let result = poll_fn(|task: &mut Context<'_>| {
        if stream.poll_refused(task).is_ready() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(result) = request.as_mut().poll(task) {
            return Poll::Ready(Some(result));
        }
        timer.poll(task).map(|()| None)
    });
    let result = result.await;
    worker.deadlines.give_back(timer.deadline);
    result
}

/// Expires when nothing else has woken the task for `length`. It may take twice as long, because it
/// reads the clock only once per `length`.
struct StallTimer {
    length: Duration,
    deadline: Deadline,
    // True if the task was woken since the deadline was set.
    has_progressed: bool,
}

impl StallTimer {
    /// Call this each time the task is woken.
    fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let mut is_progress = true;
        while self.deadline.poll(task).is_ready() {
            if !std::mem::take(&mut self.has_progressed) {
                return Poll::Ready(());
            }
            self.deadline.set(Instant::now() + self.length);
            is_progress = false;
        }
        self.has_progressed = is_progress;
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn patience_ends_only_when_nothing_else_wakes_the_task() {
        let began = Instant::now();
        let length = Duration::from_secs(10);
        let deadline = Deadline::new(began + length);
        let mut timer = StallTimer { length, deadline, has_progressed: false };
        // Something happens every 8 s, for 80 s.
        for _ in 0..10 {
            let woken = timeout(Duration::from_secs(8), poll_fn(|task| timer.poll(task))).await;
            assert!(woken.is_err(), "it ended after {:?}", began.elapsed());
        }
        let last = Instant::now();
        poll_fn(|task| timer.poll(task)).await;
        assert!((length..=2 * length).contains(&last.elapsed()), "{:?}", last.elapsed());
    }
}
