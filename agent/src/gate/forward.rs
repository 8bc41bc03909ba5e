//! Sends an admitted request to the server, with the headers that only the gate may set.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::{Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use mandoline::http::headers::{COST, GENERATION, OWNER, TRANSIT, lists, strip_hop_by_hop};
use mandoline_core::task::Address;
use mandoline_core::user_error::chain;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::gate::admission::{Admission, GateError};
use crate::gate::answer::{AnswerBody, carry_socket};
use crate::gate::state::ServerState;
use crate::gate::upload::Upload;

/// The key's fencing token, as 32 hexadecimal digits. So tokens sort as texts.
const FENCING_TOKEN: HeaderName = HeaderName::from_static("mandoline-fencing-token");
/// The generation since which no other task has had the key.
const SINCE: HeaderName = HeaderName::from_static("mandoline-since");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// How long a connection to the server is kept. Some servers close theirs after two seconds, and a
/// request that meets the close could not be repeated.
const KEEP_CONNECTION: Duration = Duration::from_secs(1);
/// How long the gate waits for an answer that goes to no caller. Until then the server may load or
/// change the key, so the hook has to wait, too.
const UNHEARD_WAIT: Duration = Duration::from_secs(60);
/// A GET without an answer for this long is taken for a long poll. Ordinary requests are quicker.
const POLL_AFTER: Duration = Duration::from_secs(3);

/// An answer to a caller.
pub(super) type Answer = Response<Either<Full<Bytes>, AnswerBody>>;
/// Takes the head of the answer to the caller, if the caller still waits.
pub(super) type Reply = oneshot::Sender<Result<Answer, GateError>>;

/// The client of the server.
#[derive(Clone)]
pub(super) struct ServerClient {
    authority: Authority,
    client: Client<HttpConnector, Upload>,
    /// Whether a move may give up a GET that waits, so that the next owner answers it.
    repeats_gets: bool,
}

impl ServerClient {
    pub(super) fn new(server: &Address, is_http2: bool, repeats_gets: bool) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(KEEP_CONNECTION)
            .http2_only(is_http2)
            .build(connector);
        let authority = server.as_str().parse().expect("an address is an authority");
        Self { authority, client, repeats_gets }
    }

    /// Carries out a request. It goes on if the caller leaves, because the server does.
    pub(super) async fn exchange(
        &self,
        mut request: Request<Incoming>,
        caller: IpAddr,
        admission: Admission,
        mut reply: Reply,
    ) {
        let upgrade = is_websocket(request.headers()).then(|| hyper::upgrade::on(&mut request));
        let (mut head, body) = request.into_parts();
        self.rewrite(&mut head, caller, &admission);
        let is_get = head.method == Method::GET && body.is_end_stream();
        let may_repeat = is_get && self.repeats_gets && admission.is_exclusive;
        match self.send(Request::from_parts(head, body), may_repeat, &admission, &mut reply).await {
            Ok(answer) if answer.status() == StatusCode::SWITCHING_PROTOCOLS => {
                pass_on_socket(answer, upgrade, &admission, reply).await;
            }
            Ok(answer) => pass_on_body(answer, is_get, &admission, reply).await,
            Err(error) => {
                count(&admission, None);
                drop(reply.send(Err(error)));
            }
        }
    }

    /// Waits for the head of the server's answer. If the key is lost meanwhile, the caller gets its
    /// error at once, and `reply` leads nowhere afterwards.
    async fn send(
        &self,
        request: Request<Incoming>,
        may_repeat: bool,
        admission: &Admission,
        reply: &mut Reply,
    ) -> Result<Response<Incoming>, GateError> {
        let cut = CancellationToken::new();
        let mut sent = self.client.request(request.map(|body| Upload::new(body, cut.clone())));
        let given_up = async {
            sleep(POLL_AFTER).await;
            admission.leaving_sound_server().await;
        };
        let unheard = async {
            reply.closed().await;
            sleep(UNHEARD_WAIT).await;
        };
        let late = tokio::select! {
            biased;
            answer = &mut sent => {
                let answer = answer.map_err(|error| failure(&error, admission))?;
                admission.state.note_answer();
                if admission.may_answer() {
                    return Ok(answer);
                }
                Some(answer)
            }
            () = given_up, if may_repeat => None,
            () = admission.overdue() => None,
            () = unheard => None,
        };
        cut.cancel();
        if may_repeat && admission.state.conditions().server == ServerState::Answering {
            admission.abandon();
            return Err(admission.refusal().into());
        }
        if std::mem::replace(reply, oneshot::channel().0).send(Err(GateError::Cut)).is_ok() {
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

    fn rewrite(&self, head: &mut Parts, caller: IpAddr, admission: &Admission) {
        let Parts { headers, uri, version, .. } = head;
        let is_socket = is_websocket(headers);
        let has_trailers = lists(headers.get_all(header::TE), "trailers");
        strip_hop_by_hop(headers);
        // Trailers could carry the gate's headers. Without this header, none are sent.
        headers.remove(header::TRAILER);
        // The gate answers this itself, when it begins to read the body.
        headers.remove(header::EXPECT);
        while let Some(forged) = headers.keys().find(|name| is_own(name)).cloned() {
            headers.remove(forged);
        }
        if is_socket {
            set_websocket(headers);
        } else if has_trailers {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        if let Some(host) = uri.authority() {
            headers.insert(header::HOST, value(host));
        }
        let token = u128::from_be_bytes(admission.guard.fencing_token().to_be_bytes());
        headers.insert(FENCING_TOKEN, value(format_args!("{token:032x}")));
        headers.insert(SINCE, value(admission.guard.since()));
        // Servers trust this header from loopback.
        headers.append(FORWARDED_FOR, value(caller.to_canonical()));
        let mut target = std::mem::take(uri).into_parts();
        target.scheme = Some(Scheme::HTTP);
        target.authority = Some(self.authority.clone());
        *uri = Uri::from_parts(target).expect("an admitted request has a path");
        *version = Version::HTTP_11;
    }
}

fn failure(error: &legacy::Error, admission: &Admission) -> GateError {
    debug!(key = %admission.key, error = chain(error), "Server gave no answer");
    match error.is_connect() {
        true => GateError::Unreached(admission.slicelet.generation()),
        false => GateError::Broken,
    }
}

async fn pass_on_body(
    answer: Response<Incoming>,
    is_get: bool,
    admission: &Admission,
    reply: Reply,
) {
    let (mut head, body) = answer.into_parts();
    count(admission, head.headers.get(COST));
    strip_hop_by_hop(&mut head.headers);
    // With these, callers would take the server's 421 or 503 for a refusal, and repeat the request.
    for refusal in [OWNER, GENERATION, TRANSIT] {
        head.headers.remove(refusal);
    }
    head.version = Version::HTTP_11;
    if body.is_end_stream() {
        return drop(reply.send(Ok(Response::from_parts(head, Either::Left(Full::default())))));
    }
    let (writer, reader) = AnswerBody::new(&head.headers, is_get);
    drop(reply.send(Ok(Response::from_parts(head, Either::Right(reader)))));
    writer.copy(body, admission).await;
}

async fn pass_on_socket(
    mut answer: Response<Incoming>,
    caller: Option<OnUpgrade>,
    admission: &Admission,
    reply: Reply,
) {
    // Requests inside another protocol would pass unchecked.
    let Some(caller) = caller.filter(|_| is_websocket(answer.headers())) else {
        return drop(reply.send(Err(GateError::Broken)));
    };
    let server = hyper::upgrade::on(&mut answer);
    strip_hop_by_hop(answer.headers_mut());
    set_websocket(answer.headers_mut());
    if reply.send(Ok(answer.map(|_| Either::Left(Full::default())))).is_ok() {
        carry_socket(caller, server, admission).await;
    }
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
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
}

fn value(text: impl ToString) -> HeaderValue {
    HeaderValue::try_from(text.to_string()).expect("numbers and addresses fit a header")
}
