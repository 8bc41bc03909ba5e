//! The path of a request, from its head to the head of the response.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::response::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use mandoline::http::grpc_end;
use mandoline::http::headers::is_event_stream;
use mandoline::http::rejection::is_grpc;
use mandoline::{OpenSocket, SliceKey, Task};
use mandoline_core::sockets::{asks_to_close, asks_to_end_streams, has_moved};
use mandoline_http1::head::recycle;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::config::script::ScriptStage;
use crate::config::shield::LimitStage;
use crate::config::upgrade::{OnMove, Upgrade};
use crate::identity::client::ClientInfo;
use crate::identity::header_rewrite::RequestValues;
use crate::limits::task_queue::TaskTurn;
use crate::messages::client_body::ClientBody;
use crate::messages::request_body::RequestBody;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::request_record::RequestOutcome;
use crate::response_cache::fetch::{FetchLead, Recording};
use crate::response_cache::{ResponseCache, StoredResponse};
use crate::stages::admit::admit;
use crate::stages::authenticate::{authenticate, strip_forged_headers};
use crate::stages::cache::{CacheAnswer, Fetched, ask_cache};
use crate::stages::download::{Download, Stream};
use crate::stages::forward::message::Answer;
use crate::stages::forward::owner::forward;
use crate::stages::identify::identify;
use crate::stages::incoming_request::{
    Admitted, ClientLink, Effects, IncomingRequest, Keyed, Refresh, values,
};
use crate::stages::key::key;
use crate::stages::observe::Exchange;
use crate::stages::overload::take_turn;
use crate::stages::pause::pause;
use crate::stages::route::route;
use crate::stages::session_cookie::NewSession;
use crate::stages::stored_body::stored_body;
use crate::stages::tunnel::Tunnel;
use crate::stages::{control_headers, scripted, shield};
use crate::upstreams::target::RequestTarget;
use crate::workers::Worker;

/// Answers one request and never fails. The state is created outside of the future and moved into
/// it once, so that the future does not store it twice.
pub(crate) fn serve(
    worker: Rc<Worker>,
    client: Rc<ClientInfo>,
    request: Request<RequestBody>,
    link: ClientLink,
) -> impl Future<Output = Response<Download>> {
    let ambiguity = link.ambiguity;
    let may_be_reset = link.may_be_reset;
    let is_http2 = request.version() == Version::HTTP_2;
    let is_head = request.method() == Method::HEAD;
    let mut request = IncomingRequest::begin(worker, client, request, link, Exchange::begin);
    let headers = &request.head.headers;
    let most = request.setup.config.limits.headers;
    // For HTTP/1.1, the parser checks this.
    let is_too_long = is_http2 && headers.len() >= most && fields(headers) > most;
    async move {
        if may_be_reset {
            // Yield once, so that a request that was reset in the meantime is dropped before it
            // costs a task anything.
            yield_now().await;
        }
        let stopping = Rc::clone(&request.worker);
        let passed = match ambiguity {
            Some(reason) => Err(ProxyError::Malformed(reason)),
            None if is_too_long => Err(ProxyError::HeadTooLong),
            None => stages(&mut request).await,
        };
        let mut response = match passed {
            Ok(passed) => pass_on(request, passed),
            Err(refusal) => refuse(request, &refusal),
        };
        if is_http2 {
            // For HTTP/1.1, the connection removes the body from a response to HEAD.
            if is_head && let Download::Own(text) = response.body_mut() {
                text.take();
            }
        } else if stopping.stopping.get() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Counts headers as in HTTP/1.1, with a single `Cookie` and with `Host`.
fn fields(headers: &HeaderMap) -> usize {
    let crumbs = headers.get_all(header::COOKIE).iter().count();
    let host = usize::from(!headers.contains_key(header::HOST));
    headers.len() - crumbs.saturating_sub(1) + host
}

/// An answer to a request.
enum Passed {
    /// From a task.
    Task(Keyed, Answer, Option<Box<Recording>>),
    /// From the cache.
    Stored(Response<Arc<StoredResponse>>),
}

/// Runs the stages in order. Each may end the request, and skips the steps that its route does not
/// need.
async fn stages(request: &mut IncomingRequest) -> Result<(Box<Admitted>, Passed), ProxyError> {
    let admitted = enter(request).await?;
    if let Some(cache) = admitted.route.cache.clone() {
        return Box::pin(by_cache(request, admitted, cache)).await;
    }
    let (keyed, mut answer) = by_task(request, &admitted).await?;
    by_script(request, &admitted, ScriptStage::Respond, &mut answer.0).await?;
    Ok((admitted, Passed::Task(keyed, answer, None)))
}

/// Runs the stages before the cache. Explanations call them, too.
pub(crate) async fn enter<E: Effects>(
    request: &mut IncomingRequest<E>,
) -> Result<Box<Admitted>, ProxyError> {
    let host = identify(request)?;
    shield::take_proof(request)?;
    let mut admitted = admit(request, host)?;
    shield::screen(request, &admitted).await?;
    if let Some(refresh) = &request.refresh {
        // The headers already say who sends it.
        admitted.caller.clone_from(&refresh.caller);
    } else {
        if let Some(auth) = &admitted.route.auth {
            admitted.caller = Box::pin(authenticate(request, &admitted, auth)).await?;
        }
        strip_forged_headers(request);
        let route = &admitted.route;
        let caller = admitted.caller.as_deref();
        request.exchange.explain(|draft| draft.caller(route, caller));
        if let Some(caller) = &admitted.caller {
            caller.set_headers(&request.setup.config.verified, &mut request.head.headers)?;
        }
    }
    shield::limit(request, &admitted, None, LimitStage::Authenticated).await?;
    // A request of the proxy itself has the headers that the script left.
    let script = admitted.route.script_at(ScriptStage::Admit).filter(|_| request.refresh.is_none());
    if let Some(script) = script.map(Rc::clone) {
        scripted::admit(request, &mut admitted, script).await?;
    }
    if let Some(refresh) = &request.refresh {
        admitted.job = Rc::clone(&refresh.job);
    }
    if let Some(cookie) = &admitted.route.options().session_cookie {
        let is_https = request.client.is_https();
        admitted.session = NewSession::begin(cookie, &mut request.head, is_https).map(Box::new);
        if admitted.session.is_some() {
            request.exchange.explain(|draft| draft.session(cookie.name()));
        }
    }
    Ok(admitted)
}

/// Runs the stages that find a task which has time for the request. Explanations call them, too.
pub(crate) async fn find_task<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
) -> Result<(Keyed, RequestTarget, Option<TaskTurn>), ProxyError> {
    let mut keyed = key(request, admitted).await?;
    shield::limit(request, admitted, keyed.key, LimitStage::Keyed).await?;
    pause(request, admitted, &mut keyed).await?;
    let target = route(request, admitted, &keyed).await?;
    let turn = take_turn(request, admitted, &keyed, &target).await?;
    Ok((keyed, target, turn))
}

/// Gets the answer of a task.
async fn by_task(
    request: &mut IncomingRequest,
    admitted: &Admitted,
) -> Result<(Keyed, Answer), ProxyError> {
    let (keyed, mut target, turn) = find_task(request, admitted).await?;
    if let Some(caller) = &admitted.caller {
        // Signed this late, because a pause can last longer than an assertion.
        let job = &admitted.job.name;
        let headers = &mut request.head.headers;
        caller.set_assertion(&request.setup.config.verified, job, headers);
    }
    let mut answer = forward(request, admitted, &keyed, &mut target, turn).await?;
    control_headers::obey(request, admitted, &keyed, &mut answer.0).await;
    Ok((keyed, answer))
}

/// Gets the answer of the cache, or that of a task for the cache.
async fn by_cache(
    request: &mut IncomingRequest,
    admitted: Box<Admitted>,
    cache: ResponseCache,
) -> Result<(Box<Admitted>, Passed), ProxyError> {
    let mut cookies = Vec::new();
    let stored = match ask_cache(request, &admitted, &cache).await {
        CacheAnswer::Stored(stored, lead) => {
            if let Some(lead) = lead {
                refresh(request, &admitted, lead);
            }
            stored
        }
        CacheAnswer::Task(update) => {
            let (keyed, answer) = match by_task(request, &admitted).await {
                Ok((keyed, mut answer)) if update.stores() => {
                    let stored = by_script(request, &admitted, ScriptStage::Store, &mut answer.0);
                    (keyed, stored.await.map(|()| answer))
                }
                Ok((keyed, answer)) => (keyed, Ok(answer)),
                Err(refusal) => (Keyed::default(), Err(refusal)),
            };
            match update.finish(request, answer)? {
                Fetched::Stored(stored, new) => {
                    cookies = new;
                    stored
                }
                Fetched::New(mut answer, recording) => {
                    by_script(request, &admitted, ScriptStage::Respond, &mut answer.0).await?;
                    return Ok((admitted, Passed::Task(keyed, *answer, recording)));
                }
            }
        }
    };
    let mut headers = stored.head.for_client(cache.now());
    for cookie in cookies {
        headers.append(header::SET_COOKIE, cookie);
    }
    let status = stored.head.status;
    let mut response = Response::new(stored);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    by_script(request, &admitted, ScriptStage::Respond, &mut response).await?;
    Ok((admitted, Passed::Stored(response)))
}

/// Lets the route's script act on a response.
pub(crate) async fn by_script<E: Effects, B>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    stage: ScriptStage,
    response: &mut Response<B>,
) -> Result<(), ProxyError> {
    match admitted.route.script_at(stage).map(Rc::clone) {
        Some(script) => scripted::respond(request, admitted, (stage, script), response).await,
        None => Ok(()),
    }
}

/// Renews a stored response, beside the request that got the stale one.
fn refresh(request: &IncomingRequest, admitted: &Admitted, lead: FetchLead) {
    let mut own = Request::new(RequestBody::Empty);
    *own.uri_mut() = request.head.uri.clone();
    *own.headers_mut() = request.head.headers.clone();
    own.headers_mut().remove(header::RANGE);
    own.headers_mut().insert(header::HOST, admitted.host.0.clone());
    let worker = Rc::clone(&request.worker);
    let client = Rc::clone(&request.client);
    let passing = Rc::clone(&worker);
    let link = ClientLink::default();
    let mut own = IncomingRequest::begin(passing, client, own, link, Exchange::begin);
    let job = Rc::clone(&admitted.job);
    let caller = admitted.caller.clone();
    own.refresh = Some(Refresh { lead, job, caller });
    // Boxed as a trait object, because this future is a part of itself.
    let renewed: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
        let mut body = match stages(&mut own).await {
            Ok(passed) => pass_on(own, passed).into_body(),
            Err(refusal) => return drop(refuse(own, &refusal)),
        };
        // The rest of a response that is not stored is for nobody.
        while body.is_recorded() {
            drop(poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await);
        }
    });
    worker.pool.spawn(renewed);
}

/// Passes an answer on to the client.
fn pass_on(
    request: Box<IncomingRequest>,
    (admitted, passed): (Box<Admitted>, Passed),
) -> Response<Download> {
    match passed {
        Passed::Task(keyed, answer, recording) => {
            pass_on_task(request, admitted, &keyed, answer, recording)
        }
        Passed::Stored(response) => pass_on_stored(request, admitted, response),
    }
}

/// Sends a stored response.
fn pass_on_stored(
    request: Box<IncomingRequest>,
    mut admitted: Box<Admitted>,
    response: Response<Arc<StoredResponse>>,
) -> Response<Download> {
    let IncomingRequest { worker, client, mut exchange, head: asked, .. } = *request;
    let (mut head, stored) = response.into_parts();
    let keyed = Keyed::default();
    if let Some(rules) = &admitted.route.options().response {
        rules.apply(&mut head.headers, &values(&client, &admitted, &keyed));
    }
    let accepted = admitted.accepted.take();
    let body = stored_body(&stored, &asked, &mut head, accepted);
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
fn pass_on_task(
    request: Box<IncomingRequest>,
    mut admitted: Box<Admitted>,
    keyed: &Keyed,
    (response, mut checkout): Answer,
    recording: Option<Box<Recording>>,
) -> Response<Download> {
    let is_subscription = request.head.method == Method::GET && is_event_stream(response.headers());
    let rest = request.body.rest(request.is_http2);
    let is_grpc_call = request.is_http2 && is_grpc(&request.head.headers);
    let is_head = request.head.method == Method::HEAD;
    let IncomingRequest { worker, client, mut exchange, switch, head: asked, .. } = *request;
    recycle(asked.headers);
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
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let (switch, (protocol, permit)) = switch
            .zip(admitted.upgrade.take())
            .expect("an unrequested switch was rejected earlier");
        let is_websocket = Upgrade::WEBSOCKET.is(protocol.as_bytes());
        let place = keyed.key.zip(checkout.upstream.task.as_ref());
        let socket = place.and_then(|(key, task)| open_socket(&admitted, key, task, is_websocket));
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
        switch.set(Tunnel { worker, task, exchange, permit, socket, is_websocket });
        return Response::from_parts(head, Download::Own(None));
    }
    exchange.begin_response(head.status, &mut head.headers);
    let outcome = if head.status.is_server_error() {
        RequestOutcome::Failed
    } else {
        RequestOutcome::Answered
    };
    // It is endless, so no stop must wait for it.
    checkout.under_way.take_if(|_| is_subscription);
    let place = keyed.key.zip(checkout.upstream.task.as_ref()).filter(|_| is_subscription);
    let socket = place.and_then(|(key, task)| open_subscription(&admitted, key, task));
    let mut stream = Stream::new(body, checkout, worker, exchange, outcome, rest, recording);
    if let Some(socket) = socket {
        stream.end_when_moved(socket);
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
        None => is_websocket && asks_to_close(task) && !may_spill,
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
        None => asks_to_end_streams(task) && !may_spill,
    };
    ends.then(|| clerk.open_socket(key, Arc::clone(task), true))
}

/// Answers the request with an error of the proxy.
fn refuse(request: Box<IncomingRequest>, refusal: &ProxyError) -> Response<Download> {
    let IncomingRequest {
        worker, client, mut exchange, body, waits_for_leave, waits, head, ..
    } = *request;
    // A client that waits for `100 Continue` reads the response before it sends its body.
    if !waits_for_leave && *refusal != ProxyError::ClientLeft {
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
        && refusal.ready_answer().is_none()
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
