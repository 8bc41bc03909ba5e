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
use mandoline_core::answers::AnswerKind;
use mandoline_core::user_error::chain;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::gate::admission::{Admission, GateError};
use crate::gate::answer::{AnswerBody, RequestKind, carry_socket};
use crate::gate::options::GateArgs;
use crate::gate::state::{Conditions, ServerState};
use crate::gate::upload::Upload;
use crate::server_list::ServerUrl;

/// The key's fencing token, as 32 hexadecimal digits. So tokens sort as texts.
const FENCING_TOKEN: HeaderName = HeaderName::from_static("mandoline-fencing-token");
/// The generation since which no other task has had the key.
const SINCE: HeaderName = HeaderName::from_static("mandoline-since");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static WEBSOCKET: HeaderValue = HeaderValue::from_static("websocket");

/// How long a connection to the server is kept. Some servers close theirs after two seconds, and a
/// request that meets the close could not be repeated.
const KEEP_CONNECTION: Duration = Duration::from_secs(1);
/// How long the gate waits for an answer that goes to no caller. Until then the server may load or
/// change the key, so the hook has to wait, too.
const UNHEARD_WAIT: Duration = Duration::from_secs(60);
/// A GET without an answer for this long is taken for a long poll. Ordinary requests are quicker.
const POLL_AFTER: Duration = Duration::from_secs(3);
/// The most bytes that wait for one stream of HTTP/2. Within a data centre that is no brake.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The largest window. All callers share the connection to the server, so slow ones must not fill
/// its window.
const SERVER_WINDOW_BYTES: u32 = u32::MAX >> 1;

/// An answer to a caller.
pub(super) type Answer = Response<Either<Full<Bytes>, AnswerBody>>;
/// Takes the head of the answer to the caller, if the caller still waits.
pub(super) type Reply = oneshot::Sender<Result<Answer, GateError>>;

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
            .pool_idle_timeout(KEEP_CONNECTION)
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

    /// Carries out a request. If anybody waits for its handler, it goes on after the caller has
    /// left, because the handler may do so too.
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
        let answer = self.send(request, kind, cut, &admission, &mut reply).await;
        note_answer(&admission, kind, answer.as_ref(), clock.elapsed());
        match answer {
            Ok(answer) if answer.status() == StatusCode::SWITCHING_PROTOCOLS => {
                Box::pin(pass_on_socket(answer, upgrade, &admission, reply)).await;
            }
            Ok(answer) => pass_on_body(answer, kind, &admission, reply).await,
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

    /// Waits for the head of the server's answer. If the key is lost meanwhile, the caller gets its
    /// error at once, and `reply` leads nowhere afterwards. `cut` ends the upload.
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
        let mut sent = self.client.request(hold_body(request));
        let given_up = async {
            sleep(POLL_AFTER).await;
            admission.leaving_sound_server().await;
        };
        let unheard = async {
            reply.closed().await;
            if !is_subscription && !admission.is_unwatched() {
                sleep(UNHEARD_WAIT).await;
            }
        };
        let late = tokio::select! {
            biased;
            answer = &mut sent => {
                let answer = answer.map_err(|error| self.failure(&error, kind, admission))?;
                admission.state.note_answer();
                if admission.may_answer() {
                    return Ok(answer);
                }
                Some(answer)
            }
            () = given_up, if may_repeat => None,
            () = admission.leaving(), if is_subscription => None,
            () = admission.overdue() => None,
            () = unheard => None,
        };
        cut.cancel();
        if is_subscription {
            admission.abandon();
            return Err(GateError::SubscriptionEnded);
        }
        let Conditions { server, has_server_ended, .. } = admission.state.conditions();
        if may_repeat && server == ServerState::Answering {
            admission.abandon();
            return Err(admission.refusal().into());
        }
        // The end of a server may show before the break of its connections.
        let error = if has_server_ended { self.broken(kind) } else { GateError::Cut };
        if std::mem::replace(reply, oneshot::channel().0).send(Err(error)).is_ok() {
            admission.state.note_cut_answer(admission.key);
        }
        // A lost key has no store that would wait for its handler. So the hook can come after it.
        let late = match late {
            None if !admission.may_answer() => {
                timeout(UNHEARD_WAIT, sent).await.ok().and_then(Result::ok)
            }
            late => late,
        };
        late.ok_or(GateError::Cut).inspect_err(|_| admission.abandon())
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
        // Trailers could carry the gate's headers. Without this header, none are sent.
        remove_rare(headers, &header::TRAILER);
        // Without `Expect` the body is read at once, and that makes hyper ask the caller for it.
        if remove_rare(headers, &OWN_EXPECT).is_some()
            || self.is_http2
            || *version != Version::HTTP_11
        {
            headers.remove(header::EXPECT);
        }
        while let Some(forged) = headers.keys().find(|name| is_own(name)).cloned() {
            headers.remove(forged);
        }
        if let Some(host) = uri.authority() {
            headers.insert(header::HOST, value(host));
        }
        let token = u128::from_be_bytes(admission.guard.fencing_token().to_be_bytes());
        headers.insert(FENCING_TOKEN, value(format_args!("{token:032x}")));
        headers.insert(SINCE, value(admission.guard.since()));
        // Servers trust this header from loopback, and some read only one of its lines.
        headers.append(FORWARDED_FOR, value(caller.to_canonical()));
        join_lines(headers, FORWARDED_FOR, ", ");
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
            _ if error.is_connect() => GateError::Unreached(admission.slicelet.generation()),
            Some(cause) if cause.is_parse() => GateError::Garbled,
            _ => self.broken(kind),
        }
    }

    /// Returns the error for a server that broke off. Callers may repeat only a `Broken` request.
    fn broken(&self, kind: RequestKind) -> GateError {
        let is_once = kind == RequestKind::Get && !self.repeats_gets;
        if is_once { GateError::Garbled } else { GateError::Broken }
    }
}

async fn pass_on_body(
    answer: Response<Incoming>,
    kind: RequestKind,
    admission: &Admission,
    reply: Reply,
) {
    let (mut head, mut body) = answer.into_parts();
    count(admission, head.headers.get(COST));
    strip_hop_by_hop(&mut head.headers);
    // With these, callers would take the server's error for the gate's, and repeat the request.
    for refusal in [OWNER, GENERATION, TRANSIT, BROKEN] {
        remove_rare(&mut head.headers, &refusal);
    }
    head.version = Version::HTTP_11;
    if body.is_end_stream() {
        return drop(reply.send(Ok(Response::from_parts(head, Either::Left(Full::default())))));
    }
    // Most bodies have arrived with their head, and need no channel.
    let first = match body.frame().now_or_never().flatten() {
        Some(Ok(frame)) if frame.is_data() && body.is_end_stream() && admission.may_answer() => {
            let whole = Full::new(frame.into_data().unwrap_or_default());
            return drop(reply.send(Ok(Response::from_parts(head, Either::Left(whole)))));
        }
        first => first,
    };
    let (writer, reader) = AnswerBody::new(&head.headers, kind);
    drop(reply.send(Ok(Response::from_parts(head, Either::Right(reader)))));
    Box::pin(writer.copy(first, body, admission)).await;
}

async fn pass_on_socket(
    mut answer: Response<Incoming>,
    caller: Option<OnUpgrade>,
    admission: &Admission,
    reply: Reply,
) {
    // Requests inside another protocol would pass unchecked.
    let Some(caller) = caller.filter(|_| is_websocket(answer.headers())) else {
        return drop(reply.send(Err(GateError::Garbled)));
    };
    let server = hyper::upgrade::on(&mut answer);
    strip_hop_by_hop(answer.headers_mut());
    set_websocket(answer.headers_mut());
    if reply.send(Ok(answer.map(|_| Either::Left(Full::default())))).is_ok() {
        carry_socket(caller, server, admission).await;
    }
}

/// Records the server's answer for the balancer. The gate's own refusals say nothing about it.
fn note_answer(
    admission: &Admission,
    request: RequestKind,
    answer: Result<&Response<Incoming>, &GateError>,
    took: Duration,
) {
    let may_time = request != RequestKind::Subscription;
    let kind = match answer {
        Ok(answer) => answer_kind(answer, may_time && !answer.headers().contains_key(COST)),
        Err(GateError::Broken | GateError::Garbled) => AnswerKind::Failed,
        Err(_) => return,
    };
    admission.slicelet.note_answer(admission.key, took, kind);
}

/// Counts a request as the proxy does, so that the leader finds both in agreement.
fn count(admission: &Admission, cost: Option<&HeaderValue>) {
    let cost = cost.and_then(|cost| cost.to_str().ok()?.trim().parse().ok());
    let count = |cost: f64| admission.slicelet.count_at(admission.key, cost);
    if cost.filter(|cost| *cost > 1.0).is_none_or(|cost| count(cost).is_err()) {
        count(1.0).expect("1 is a valid cost");
    }
}

/// Returns true if a server might take a header for one of the gate's. Servers in the manner of CGI
/// do not tell `-` from other signs.
fn is_own(name: &HeaderName) -> bool {
    let plain = || name.as_str().chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    [FENCING_TOKEN, SINCE].iter().any(|own| plain().eq(own.as_str().chars()))
}

fn is_websocket(headers: &HeaderMap) -> bool {
    lists(headers.get_all(header::UPGRADE), "websocket")
        && lists(headers.get_all(header::CONNECTION), "upgrade")
}

fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, WEBSOCKET.clone());
}

fn value(text: impl ToString) -> HeaderValue {
    HeaderValue::try_from(text.to_string()).expect("numbers and addresses fit a header")
}
