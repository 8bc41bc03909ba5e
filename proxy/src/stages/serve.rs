//! Runs the stages of a request in order. `respond` builds the client's response from their result.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use mandoline_distributor::spans::request_span;
use tokio::task::yield_now;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::config::script::ScriptStage;
use crate::config::shield::LimitStage;
use crate::identity::client::ClientInfo;
use crate::limits::task_queue::TaskTurn;
use crate::messages::request_body::RequestBody;
use crate::own_responses::proxy_error::ProxyError;
use crate::response_cache::ResponseCache;
use crate::response_cache::fetch::FetchLead;
use crate::stages::admit::admit;
use crate::stages::authenticate::{authenticate, strip_forged_headers};
use crate::stages::cache::{CacheDecision, FetchOutcome, query_cache};
use crate::stages::download::Download;
use crate::stages::forward::message::UpstreamResponse;
use crate::stages::forward::owner::forward;
use crate::stages::identify::identify;
use crate::stages::incoming_request::{
    Admitted, ClientLink, Effects, IncomingRequest, Keyed, Refresh,
};
use crate::stages::key::key;
use crate::stages::observe::Exchange;
use crate::stages::overload::take_turn;
use crate::stages::pause::pause;
use crate::stages::respond::{StagesOutput, build_response, refuse};
use crate::stages::route::route;
use crate::stages::session_cookie::NewSession;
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
    let max_headers = request.setup.config.limits.headers;
    // For HTTP/1.1, the parser checks this.
    let is_too_long =
        is_http2 && headers.len() >= max_headers && count_headers(headers) > max_headers;

    async move {
        if may_be_reset {
            // Yield once, so that a request that was reset in the meantime is dropped before it
            // costs a task anything.
            yield_now().await;
        }
        let worker = Rc::clone(&request.worker);
        let span = request_span(request.client.address());
        request.exchange.span = span.clone();
        let output = match ambiguity {
            Some(reason) => Err(ProxyError::Malformed(reason)),
            None if is_too_long => Err(ProxyError::HeadTooLong),
            // Pinned first, so that the large future is not moved.
            None => pin!(stages(&mut request)).instrument(span.clone()).await,
        };
        let _entered = span.enter();
        let mut response = match output {
            Ok(output) => build_response(request, output),
            Err(refusal) => refuse(request, &refusal),
        };
        if is_http2 {
            // For HTTP/1.1, the connection removes the body from a response to HEAD.
            if is_head && let Download::Own(text) = response.body_mut() {
                text.take();
            }
        } else if worker.stopping.get() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Counts headers as in HTTP/1.1, with a single `Cookie` and with `Host`.
fn count_headers(headers: &HeaderMap) -> usize {
    let crumbs = headers.get_all(header::COOKIE).iter().count();
    let host = usize::from(!headers.contains_key(header::HOST));
    headers.len() - crumbs.saturating_sub(1) + host
}

/// Runs the stages in order. Each may end the request, and skips the steps that its route does not
/// need.
async fn stages(
    request: &mut IncomingRequest,
) -> Result<(Box<Admitted>, StagesOutput), ProxyError> {
    let admitted = enter(request).await?;
    if let Some(cache) = admitted.route.cache.clone() {
        return Box::pin(fetch_through_cache(request, admitted, cache)).await;
    }
    let (keyed, mut task_response) = fetch_from_task(request, &admitted).await?;
    run_script(request, &admitted, ScriptStage::Respond, &mut task_response.0).await?;
    Ok((admitted, StagesOutput::Task(keyed, task_response, None)))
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
        let host = request.client.forwarded_host().unwrap_or(&admitted.host.0);
        admitted.session =
            NewSession::begin(cookie, &admitted.job, &mut request.head, host, is_https)
                .map(Box::new);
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

/// Gets the response of a task.
async fn fetch_from_task(
    request: &mut IncomingRequest,
    admitted: &Admitted,
) -> Result<(Keyed, UpstreamResponse), ProxyError> {
    let (keyed, mut target, turn) = find_task(request, admitted).await?;
    if let Some(loads) = admitted.session_loads() {
        loads.count_request(Instant::now(), target.session());
    }
    if let Some(caller) = &admitted.caller {
        // Signed this late, because a pause can last longer than an assertion.
        let job = &admitted.job.name;
        let headers = &mut request.head.headers;
        caller.set_assertion(&request.setup.config.verified, job, headers);
    }
    let mut task_response = forward(request, admitted, &keyed, &mut target, turn).await?;
    control_headers::obey(request, admitted, &keyed, &mut task_response.0).await;
    Ok((keyed, task_response))
}

/// Gets the response of the cache, or that of a task for the cache.
async fn fetch_through_cache(
    request: &mut IncomingRequest,
    admitted: Box<Admitted>,
    cache: ResponseCache,
) -> Result<(Box<Admitted>, StagesOutput), ProxyError> {
    let mut cookies = Vec::new();
    let stored = match query_cache(request, &admitted, &cache).await {
        CacheDecision::Stored(stored, lead) => {
            if let Some(lead) = lead {
                refresh(request, &admitted, lead);
            }
            stored
        }
        CacheDecision::Task(update) => {
            let (keyed, task_response) = match fetch_from_task(request, &admitted).await {
                Ok((keyed, mut task_response)) if update.stores() => {
                    let stored =
                        run_script(request, &admitted, ScriptStage::Store, &mut task_response.0);
                    (keyed, stored.await.map(|()| task_response))
                }
                Ok((keyed, task_response)) => (keyed, Ok(task_response)),
                Err(refusal) => (Keyed::default(), Err(refusal)),
            };
            match update.finish(request, task_response)? {
                FetchOutcome::Stored(stored, new) => {
                    cookies = new;
                    stored
                }
                FetchOutcome::New(mut task_response, recording) => {
                    run_script(request, &admitted, ScriptStage::Respond, &mut task_response.0)
                        .await?;
                    return Ok((admitted, StagesOutput::Task(keyed, *task_response, recording)));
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
    run_script(request, &admitted, ScriptStage::Respond, &mut response).await?;
    Ok((admitted, StagesOutput::Stored(response)))
}

/// Lets the route's script act on a response.
pub(crate) async fn run_script<E: Effects, B>(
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
    let own_worker = Rc::clone(&worker);
    let link = ClientLink::default();
    let mut own = IncomingRequest::begin(own_worker, client, own, link, Exchange::begin);
    let job = Rc::clone(&admitted.job);
    let caller = admitted.caller.clone();
    own.refresh = Some(Refresh { lead, job, caller });
    // Boxed as a trait object, because this future is a part of itself.
    let renewal: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
        let mut body = match stages(&mut own).await {
            Ok(output) => build_response(own, output).into_body(),
            Err(refusal) => {
                // This counts and logs the error. No client waits for the response.
                refuse(own, &refusal);
                return;
            }
        };
        // Read the body only while the cache records it, because there is no client.
        while body.is_recorded() {
            drop(poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await);
        }
    });
    worker.pool.spawn(renewal);
}
