//! Sends an admitted request to the server, with the headers that only the gate may set.

use std::error::Error as _;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use mandoline::http::forwarding::{
    HeldBody, NextHop, UpstreamConnector, asked_upgrade, hold_body, join_cookies, join_lines,
    keep_early_responses, prepare_request,
};
use mandoline::http::headers::{
    BROKEN, COST, GENERATION, OWN_EXPECT, OWNER, TRANSIT, lists, remove_rare, strip_hop_by_hop,
};
use mandoline::http::rejection::is_grpc;
use mandoline::http::verdict::answer_kind;
use mandoline::key_engine::{Conditions, ServerState};
use mandoline_core::answers::AnswerKind;
use mandoline_core::user_error::chain;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::gate::admission::{Admission, GateError};
use crate::gate::answer::{RequestKind, ResponseBody};
use crate::gate::head::remove_path_overrides;
use crate::gate::hook::POOL_IDLE_TIMEOUT;
use crate::gate::key_headers::{remove_forged, set_key, set_ownership, value};
use crate::gate::options::GateArgs;
use crate::gate::socket::carry_socket;
use crate::gate::upload::Upload;
use crate::server_list::ServerUrl;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static WEBSOCKET: HeaderValue = HeaderValue::from_static("websocket");

/// How long the gate waits for a response that goes to no caller. Until then the server may load or
/// change the key, so the hook has to wait, too.
const ABANDONED_WAIT: Duration = Duration::from_secs(60);
/// A GET without a response for this long is taken for a long poll. Ordinary requests are quicker.
const POLL_AFTER: Duration = Duration::from_secs(3);
/// The most bytes that wait for one stream of HTTP/2. Within a data centre this does not limit
/// throughput.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The largest window. All callers share the connection to the server, so slow ones must not fill
/// its window.
const SERVER_WINDOW_BYTES: u32 = u32::MAX >> 1;

/// A response to a caller.
pub(super) type GateResponse = Response<GateBody>;
pub(super) type GateBody = Either<Full<Bytes>, ResponseBody>;
/// Takes the head of the response to the caller, if the caller still waits.
pub(super) type Reply = oneshot::Sender<Result<GateResponse, GateError>>;

/// The client of the server.
pub(super) struct ServerClient {
    authority: Authority,
    is_http2: bool,
    client: Client<UpstreamConnector, HeldBody<Upload>>,
    /// Whether a move may give up a GET that waits, so that the next owner answers it.
    repeats_gets: bool,
    /// The paths of the gRPC methods that a move ends at once.
    subscriptions: Vec<String>,
}

impl ServerClient {
    pub(super) fn new(server: &ServerUrl, args: &GateArgs) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .http2_only(server.grpc)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(SERVER_WINDOW_BYTES)
            .build(keep_early_responses(connector));
        Self {
            authority: server.address.as_str().parse().expect("an address is an authority"),
            is_http2: server.grpc,
            client,
            repeats_gets: !args.finish_gets,
            subscriptions: args.subscriptions.clone(),
        }
    }

    /// Carries out a request. If a hook or a next owner waits for its handler, the exchange goes on
    /// after the caller has left, because the handler may do so too.
    pub(super) async fn exchange(
        &self,
        request: Request<Incoming>,
        caller: IpAddr,
        admission: Admission,
        mut reply: Reply,
    ) {
        let kind = self.kind_of(&request);
        let (mut head, body) = request.into_parts();
        let is_socket = asked_upgrade(&head).is_some() && is_websocket(&head.headers);
        self.rewrite(&mut head, !body.is_end_stream(), is_socket, caller, &admission);

        let cut = CancellationToken::new();
        // The server sees the end of a call only when its upload ends, too.
        let is_call = matches!(kind, RequestKind::Call | RequestKind::Subscription);
        let _call = is_call.then(|| cut.clone().drop_guard());
        let mut request = Request::from_parts(head, Upload::new(body, cut.clone()));
        let upgrade = is_socket.then(|| hyper::upgrade::on(&mut request));

        let clock = request.body().clock();
        let response = self.send(request, kind, cut, &admission, &mut reply).await;
        report_outcome(&admission, kind, response.as_ref(), clock.elapsed());
        match response {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                Box::pin(pass_on_socket(response, upgrade, admission, reply)).await;
            }
            Ok(response) => pass_on_body(response, kind, admission, reply).await,
            Err(error) => {
                count(&admission, None);
                drop(reply.send(Err(error)));
            }
        }
    }

    fn kind_of(&self, request: &Request<Incoming>) -> RequestKind {
        if request.method() == Method::GET && request.body().is_end_stream() {
            RequestKind::Get
        } else if request.version() != Version::HTTP_2 || !is_grpc(request.headers()) {
            RequestKind::Other
        } else if self.subscriptions.iter().any(|path| path == request.uri().path()) {
            RequestKind::Subscription
        } else {
            RequestKind::Call
        }
    }

    /// Waits for the head of the server's response. If the key is lost meanwhile, the caller gets
    /// its error at once, and `reply` is replaced by a closed channel. `cut` ends the upload.
    async fn send(
        &self,
        request: Request<Upload>,
        kind: RequestKind,
        cut: CancellationToken,
        admission: &Admission,
        reply: &mut Reply,
    ) -> Result<Response<Incoming>, GateError> {
        let may_repeat = kind == RequestKind::Get && self.repeats_gets && admission.is_exclusive;
        let is_subscription = kind == RequestKind::Subscription;
        let mut pending_response = self.client.request(hold_body(request));
        let poll_given_up = async {
            sleep(POLL_AFTER).await;
            admission.leaving_responsive_server().await;
        };
        let caller_gone = async {
            reply.closed().await;
            if !is_subscription && !admission.is_unwatched() {
                sleep(ABANDONED_WAIT).await;
            }
        };
        let late_response = tokio::select! {
            biased;
            response = &mut pending_response => {
                let response = response.map_err(|error| self.failure(&error, kind, admission))?;
                admission.state.note_response();
                if admission.may_respond() {
                    return Ok(response);
                }
                Some(response)
            }
            () = poll_given_up, if may_repeat => None,
            () = admission.permit.leaving(), if is_subscription => None,
            () = admission.permit.overdue() => None,
            () = caller_gone => None,
        };

        cut.cancel();
        if is_subscription {
            admission.abandon();
            return Err(GateError::SubscriptionEnded);
        }
        let Conditions { server, has_server_ended, .. } = admission.state.task.conditions();
        if may_repeat && server == ServerState::Responsive {
            admission.abandon();
            return Err(admission.refusal().into());
        }

        // The end of a server may show before the break of its connections.
        let error = if has_server_ended { self.broken(kind) } else { GateError::Cut };
        if std::mem::replace(reply, oneshot::channel().0).send(Err(error)).is_ok() {
            admission.state.task.note_cut_response(admission.key);
        }
        // A lost key will not be stored, so there is time to let its handler finish before the hook
        // is called.
        let late_response = match late_response {
            None if !admission.may_respond() => {
                timeout(ABANDONED_WAIT, pending_response).await.ok().and_then(Result::ok)
            }
            late_response => late_response,
        };
        late_response.ok_or(GateError::Cut).inspect_err(|_| admission.abandon())
    }

    fn rewrite(
        &self,
        head: &mut Parts,
        has_body: bool,
        is_socket: bool,
        caller: IpAddr,
        admission: &Admission,
    ) {
        join_cookies(head);
        let upgrade = is_socket.then_some(&WEBSOCKET);
        let next = if self.is_http2 { NextHop::Http2 } else { NextHop::Http1(upgrade) };
        prepare_request(head, has_body, next);

        let Parts { headers, uri, version, .. } = head;
        // Trailers could carry the gate's headers. Without this header, HTTP/1.1 sends none.
        remove_rare(headers, &header::TRAILER);
        // Without `Expect` the body is read at once, and that makes hyper ask the caller for it.
        if remove_rare(headers, &OWN_EXPECT).is_some()
            || self.is_http2
            || *version != Version::HTTP_11
        {
            headers.remove(header::EXPECT);
        }
        if admission.has_hook() {
            remove_path_overrides(headers);
        }
        set_trusted_headers(headers, caller, admission);

        let mut target = std::mem::take(uri).into_parts();
        target.scheme = Some(Scheme::HTTP);
        target.authority = Some(self.authority.clone());
        *uri = Uri::from_parts(target).expect("an admitted request has a path");
        *version = Version::HTTP_11;
    }

    fn failure(
        &self,
        error: &legacy::Error,
        kind: RequestKind,
        admission: &Admission,
    ) -> GateError {
        debug!(key = %admission.key, error = chain(error), "Server gave no answer");
        match error.source().and_then(|source| source.downcast_ref::<hyper::Error>()) {
            _ if error.is_connect() => {
                GateError::Unreachable(admission.permit.slicelet.generation())
            }
            Some(cause) if cause.is_parse() => GateError::InvalidResponse,
            _ => self.broken(kind),
        }
    }

    /// Returns the error for a server that broke off. Callers may repeat only a `Broken` request.
    fn broken(&self, kind: RequestKind) -> GateError {
        let is_once = kind == RequestKind::Get && !self.repeats_gets;
        if is_once { GateError::InvalidResponse } else { GateError::Broken }
    }
}

/// Sets the headers that the server relies on, and removes a caller's forgeries of them.
fn set_trusted_headers(headers: &mut HeaderMap, caller: IpAddr, admission: &Admission) {
    remove_forged(headers);
    set_ownership(headers, admission.permit.guard.since(), admission.permit.guard.fencing_token());
    if let Some(key) = &admission.key_bytes {
        set_key(headers, key);
    }
    if let Some(key) = &admission.new_key {
        key.add_to(headers);
    }
    // Servers trust this header from loopback, and some read only one of its lines.
    headers.append(FORWARDED_FOR, value(caller.to_canonical()));
    join_lines(headers, FORWARDED_FOR, ", ");
}

async fn pass_on_body(
    response: Response<Incoming>,
    kind: RequestKind,
    admission: Admission,
    reply: Reply,
) {
    let (mut head, mut body) = response.into_parts();
    count(&admission, head.headers.get(COST));
    strip_hop_by_hop(&mut head.headers);
    // With these, callers would take the server's error for the gate's, and repeat the request.
    for refusal in [OWNER, GENERATION, TRANSIT, BROKEN] {
        remove_rare(&mut head.headers, &refusal);
    }
    head.version = Version::HTTP_11;
    if body.is_end_stream() {
        reply.send(Ok(Response::from_parts(head, Either::Left(Full::default())))).ok();
        return;
    }

    // Most bodies have arrived with their head, and need no channel.
    let first = match body.frame().now_or_never().flatten() {
        Some(Ok(frame)) if frame.is_data() && body.is_end_stream() && admission.may_respond() => {
            let whole = Full::new(frame.into_data().unwrap_or_default());
            reply.send(Ok(Response::from_parts(head, Either::Left(whole)))).ok();
            return;
        }
        first => first,
    };
    let (writer, reader) = ResponseBody::new(&head.headers, kind);
    drop(reply.send(Ok(Response::from_parts(head, Either::Right(reader)))));
    Box::pin(writer.copy(first, body, admission)).await;
}

async fn pass_on_socket(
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
    let server = hyper::upgrade::on(&mut response);
    strip_hop_by_hop(response.headers_mut());
    set_websocket(response.headers_mut());
    if reply.send(Ok(response.map(|_| Either::Left(Full::default())))).is_ok() {
        carry_socket(caller, server, admission).await;
    }
}

/// Records the server's response for the balancer. The gate's own refusals say nothing about it.
fn report_outcome(
    admission: &Admission,
    request: RequestKind,
    response: Result<&Response<Incoming>, &GateError>,
    latency: Duration,
) {
    let may_time = request != RequestKind::Subscription;
    let kind = match response {
        Ok(response) => answer_kind(response, may_time && !response.headers().contains_key(COST)),
        Err(GateError::Broken | GateError::InvalidResponse) => AnswerKind::Failed,
        Err(_) => return,
    };
    admission.state.note_outcome(admission.key, kind == AnswerKind::Failed);
    admission.permit.slicelet.note_answer(admission.key, latency, kind);
}

/// Counts a request as the proxy does, so that the leader finds both in agreement.
fn count(admission: &Admission, cost: Option<&HeaderValue>) {
    let cost = cost.and_then(|cost| cost.to_str().ok()?.trim().parse().ok());
    let count = |cost: f64| admission.permit.slicelet.count_at(admission.key, cost);
    if cost.filter(|cost| *cost > 1.0).is_none_or(|cost| count(cost).is_err()) {
        count(1.0).expect("1 is a valid cost");
    }
}

fn is_websocket(headers: &HeaderMap) -> bool {
    lists(headers.get_all(header::UPGRADE), "websocket")
        && lists(headers.get_all(header::CONNECTION), "upgrade")
}

fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, WEBSOCKET.clone());
}
