//! Builds the response for the client once the stages have run: from a task's response, from the
//! cache, or from an error of the proxy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::response::Parts;
use http::{Method, Response, StatusCode, Version};
use mandoline::http::grpc_end;
use mandoline::http::headers::is_event_stream;
use mandoline::http::rejection::is_grpc;
use mandoline::{OpenSocket, SliceKey, Task};
use mandoline_core::model::sockets::has_moved;
use mandoline_http1::head::recycle;
use tokio::time::Instant;
use tokio::time::timeout;

use crate::config::upgrade::{OnMove, Upgrade};
use crate::identity::header_rewrite::RequestValues;
use crate::messages::client_body::ClientBody;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::request_record::RequestOutcome;
use crate::response_cache::StoredResponse;
use crate::response_cache::fetch::Recording;
use crate::stages::download::{Download, Stream};
use crate::stages::forward::message::UpstreamResponse;
use crate::stages::incoming_request::{Admitted, IncomingRequest, Keyed, values};
use crate::stages::stored_body::stored_body;
use crate::stages::tunnel::Tunnel;
use crate::workers::Worker;

/// The response that the stages have produced.
pub(super) enum StagesOutput {
    /// From a task.
    Task(Keyed, UpstreamResponse, Option<Box<Recording>>),
    /// From the cache.
    Stored(Response<Arc<StoredResponse>>),
}

/// Builds the response for the client.
pub(super) fn build_response(
    request: Box<IncomingRequest>,
    (admitted, output): (Box<Admitted>, StagesOutput),
) -> Response<Download> {
    match output {
        StagesOutput::Task(keyed, task_response, recording) => {
            from_task(request, admitted, &keyed, task_response, recording)
        }
        StagesOutput::Stored(response) => from_cache(request, admitted, response),
    }
}

/// Sends a stored response.
fn from_cache(
    request: Box<IncomingRequest>,
    mut admitted: Box<Admitted>,
    response: Response<Arc<StoredResponse>>,
) -> Response<Download> {
    let IncomingRequest { worker, client, mut exchange, head: request_head, .. } = *request;
    let (mut head, stored) = response.into_parts();
    let keyed = Keyed::default();
    if let Some(rules) = &admitted.route.options().response {
        rules.apply(&mut head.headers, &values(&client, &admitted, &keyed));
    }
    let accepted = admitted.accepted.take();
    let body = stored_body(&stored, &request_head, &mut head, accepted);
    add_own_headers(&mut admitted, &worker, &mut head);
    exchange.begin_response(head.status, &mut head.headers);
    exchange.record.bytes_out = body.as_ref().map_or(0, |body| body.len() as u64);
    exchange.record.outcome = RequestOutcome::Answered;
    Response::from_parts(head, Download::Own(body.filter(|body| !body.is_empty())))
}

/// Adds the headers that say something of the client or the proxy.
fn add_own_headers(admitted: &mut Admitted, worker: &Worker, head: &mut Parts) {
    if let Some(caller) = &admitted.caller {
        caller.set_cookies(&mut head.headers);
    }
    if let Some(session) = admitted.session.take() {
        session.add_to(&mut head.headers);
    }
    head.headers.append(header::VIA, worker.via(head.version));
    // A response from HTTP/2 takes the version of the client's connection.
    head.version = Version::HTTP_11;
}

/// Forwards a task's response. The exchange ends with its last byte.
fn from_task(
    request: Box<IncomingRequest>,
    mut admitted: Box<Admitted>,
    keyed: &Keyed,
    (response, mut checkout): UpstreamResponse,
    recording: Option<Box<Recording>>,
) -> Response<Download> {
    let is_subscription = request.head.method == Method::GET && is_event_stream(response.headers());
    let unread_body = request.body.unread_body(request.is_http2);
    let is_grpc_call = request.is_http2 && is_grpc(&request.head.headers);
    let is_head = request.head.method == Method::HEAD;
    let IncomingRequest { worker, client, mut exchange, switch, head: request_head, .. } = *request;
    recycle(request_head.headers);

    let (mut head, body) = response.into_parts();
    if let Some(rules) = &admitted.route.options().response {
        let task = Some(&checkout.upstream.name);
        let generation = exchange.record.generation;
        let values = RequestValues { task, generation, ..values(&client, &admitted, keyed) };
        rules.apply(&mut head.headers, &values);
    }
    // A response to HEAD has the head of one to GET.
    let has_content = !body.is_over() || is_head;
    let accepted = admitted.accepted.take();
    let coding = accepted.and_then(|accepted| accepted.begin(&mut head, has_content));
    add_own_headers(&mut admitted, &worker, &mut head);

    let is_gate = checkout.upstream.is_gate();
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let (switch, (protocol, permit)) = switch
            .zip(admitted.upgrade.take())
            .expect("an unrequested switch was rejected earlier");
        let is_websocket = Upgrade::WEBSOCKET.has_name(protocol.as_bytes());
        let key_and_task = keyed.key.zip(checkout.upstream.task.as_ref());
        let socket =
            key_and_task.and_then(|(key, task)| open_socket(&admitted, key, task, is_websocket));
        let counted = admitted.session_loads().zip(key_and_task);
        let counted =
            counted.map(|(loads, (_, task))| loads.count_socket(Instant::now(), task.session));
        if switch.is_stream() {
            // On HTTP/2 a tunnel begins with status 200, and there is no client key to confirm (RFC
            // 8441, 5).
            head.status = StatusCode::OK;
            head.headers.remove(header::SEC_WEBSOCKET_ACCEPT);
        } else {
            head.headers.insert(header::UPGRADE, protocol);
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        }
        exchange.begin_response(head.status, &mut head.headers);
        exchange.begin_tunnel(socket.is_some());
        let task = checkout.into_stream().expect("a connection that has switched is not shared");
        switch.set(Tunnel {
            worker,
            task,
            exchange,
            permit,
            socket,
            counted,
            is_websocket,
            is_gate,
        });
        return Response::from_parts(head, Download::Own(None));
    }
    exchange.begin_response(head.status, &mut head.headers);
    let outcome = if head.status.is_server_error() {
        RequestOutcome::Failed
    } else {
        RequestOutcome::Answered
    };
    // An event stream never ends, so a shutdown must not wait for it.
    if is_subscription {
        checkout.under_way = None;
    }
    let key_and_task = keyed.key.zip(checkout.upstream.task.as_ref()).filter(|_| is_subscription);
    let socket = key_and_task.and_then(|(key, task)| open_subscription(&admitted, key, task));

    let mut stream = Stream::new(body, checkout, worker, exchange, outcome, unread_body, recording);
    if let Some(socket) = socket {
        stream.end_when_moved(socket);
    }
    if is_subscription && is_gate {
        stream.reset_at_stop();
    }
    if let Some(coding) = coding {
        stream.compress(coding);
    }
    if is_grpc_call && grpc_end::is_in_trailers(&head.headers) {
        stream.end_with_grpc_status();
    }
    Response::from_parts(head, Download::Task(stream))
}

/// Records a tunnel with the job's clerk, and decides whether a move of its key closes it. A route
/// to model servers counts its load in tokens, so its tunnels are recorded only to be closed.
fn open_socket(
    admitted: &Admitted,
    key: SliceKey,
    task: &Arc<Task>,
    is_websocket: bool,
) -> Option<OpenSocket> {
    let route = &admitted.route;
    let clerk = &admitted.job.owners.clerk;
    let assignment = clerk.assignment()?;
    // There the proxy chooses tasks that do not own the key on purpose.
    let may_spill = route.is_llm || assignment.spill.is_some();
    let closes = match route.options().on_move {
        Some(OnMove::Close | OnMove::CloseAll) => !(may_spill && has_moved(&assignment, key, task)),
        Some(OnMove::Keep) => false,
        None => is_websocket && task.info.abilities.on_move.closes_sockets() && !may_spill,
    };
    (closes || !route.is_llm).then(|| clerk.open_socket(key, Arc::clone(task), closes))
}

/// Records an event stream with the job's clerk, if a move of its key ends it.
fn open_subscription(admitted: &Admitted, key: SliceKey, task: &Arc<Task>) -> Option<OpenSocket> {
    let route = &admitted.route;
    let clerk = &admitted.job.owners.clerk;
    let assignment = clerk.assignment()?;
    let may_spill = route.is_llm || assignment.spill.is_some();
    let ends = match route.options().on_move {
        Some(OnMove::CloseAll) => !(may_spill && has_moved(&assignment, key, task)),
        Some(OnMove::Close | OnMove::Keep) => false,
        None => task.info.abilities.on_move.ends_streams() && !may_spill,
    };
    ends.then(|| clerk.open_socket(key, Arc::clone(task), true))
}

/// Answers the request with an error of the proxy.
pub(super) fn refuse(request: Box<IncomingRequest>, refusal: &ProxyError) -> Response<Download> {
    let IncomingRequest {
        worker, client, mut exchange, body, expects_continue, waits, head, ..
    } = *request;
    // A client that waits for `100 Continue` reads the response before it sends its body.
    if !expects_continue && *refusal != ProxyError::ClientLeft {
        linger(&worker, body);
    }
    match refusal {
        ProxyError::Unserved | ProxyError::NoAssignment(_) => {
            worker.counters.count(CounterId::Unserved);
        }
        ProxyError::SlowBody => worker.counters.count(CounterId::SlowBodies),
        _ => {}
    }

    let is_grpc = is_grpc(&head.headers);
    let mut response = if is_grpc { refusal.grpc_response() } else { refusal.response() };
    if let Some(texts) = exchange.options().and_then(|options| options.errors.as_ref())
        && !is_grpc
        && refusal.ready_response().is_none()
    {
        texts.apply(&head.headers, &mut response);
    }
    exchange.add_route_headers(&client, response.headers_mut());
    let status = response.status();
    exchange.refuse(refusal, waits.held);
    exchange.begin_response(status, response.headers_mut());
    exchange.record.bytes_out = response.body().len() as u64;
    exchange.record.outcome = refusal.outcome();
    // Without a text there must be no body at all, so that the head ends the stream. gRPC clients
    // accept no other form of error.
    response.map(|text: Bytes| Download::Own(Some(text).filter(|text| !text.is_empty())))
}

/// Reads the rest of a request body for a moment. Closing a socket with unread bytes would reset
/// it, and the client might lose the response.
fn linger(worker: &Worker, body: ClientBody) {
    if body.is_empty() {
        return;
    }
    worker.pool.spawn(async move {
        // The limits apply even if the body has not ended.
        let _: Result<(), _> = timeout(LINGER_WAIT, body.discard(LINGER_BYTES)).await;
    });
}

/// The limits for reading an unwanted body: a few round trips' worth, so that rejecting a request
/// stays cheap.
pub(crate) const LINGER_WAIT: Duration = Duration::from_millis(500);
pub(crate) const LINGER_BYTES: usize = 1 << 20;
