//! The errors with which the proxy answers a request itself. Each has a status, a `Proxy-Status`
//! (RFC 9209) and a text with the next step.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Method, Response, StatusCode};
use mandoline::Generation;
use mandoline::clerk::StaleAssignment;
use mandoline::gateways::{Gateway, Region};
use mandoline::http::headers::{GENERATION, PROXY_STATUS};
use mandoline_lua::error::ScriptError;
use mandoline_upstream::request_head::InvalidHead;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tonic::Code;

use crate::lookup::LookupError;
use crate::no_assignment::NoAssignment;
use crate::own_responses::refusals::{
    AuthError, ChallengeResponse, LimitRefusal, PauseRefusal, ReadyResponse,
};
use crate::request_record::RequestOutcome;

/// An error with which the proxy answers in place of a task.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProxyError {
    /// The request is invalid, or cannot be forwarded safely.
    #[error("{0}")]
    Malformed(&'static str),
    /// The request has no usable key.
    #[error("{0}")]
    Key(String),
    /// The key is in the body, and the memory for such bodies is exhausted.
    #[error(
        "the key is in the request body, and this proxy has no memory left for such bodies: retry in a second, or raise limits.key_bytes"
    )]
    KeyBodiesFull,
    /// The lookup of the key failed.
    #[error("lookup of this request's key failed: {0}")]
    Lookup(LookupError),
    /// The request body stalled or arrived too slowly.
    #[error("timed out while reading the request body: send it faster")]
    SlowBody,
    /// The request body exceeds this limit in bytes.
    #[error(
        "the request body is larger than the limit of {0} bytes: send less, or raise body_bytes"
    )]
    BodyTooLong(u64),
    /// The session is in the body, which exceeds this limit in bytes.
    #[error(
        "the request has no session header, and its body is larger than the limit of {0} bytes: send x-session-id, or raise limits.llm_body_bytes and limits.key_bytes"
    )]
    LlmBodyTooLong(usize),
    /// No route matches.
    #[error("this proxy has no route for this host and path")]
    NoRoute,
    /// Routes match the host and path, but only for these methods.
    #[error("this proxy has routes for this host and path, but not for this method")]
    MethodNotRouted(Vec<Method>),
    /// `CONNECT` and `TRACE` are not supported.
    #[error("this proxy does not support the method {0}")]
    Method(&'static str),
    /// The request has an unknown `Expect` header.
    #[error("this proxy supports no expectation except 100-continue")]
    Expectation,
    /// The route does not allow the requested protocol.
    #[error(
        "this route does not allow the protocol in Upgrade: name one protocol that the route's upgrades list, or send the request without Upgrade"
    )]
    Upgrade,
    /// The body has an encoding that the proxy cannot forward.
    #[error("unsupported Transfer-Encoding: use chunked alone, or Content-Length")]
    TransferCoding,
    /// The head has too many bytes or headers.
    #[error(
        "the request head is too large: send fewer or shorter headers, or raise header_bytes or headers"
    )]
    HeadTooLong,
    /// `Max-Forwards` does not allow another hop, so the proxy answers the request itself.
    #[error("the request ends at this proxy because its Max-Forwards is 0")]
    MaxForwardsReached,
    /// The request has already passed this proxy.
    #[error("forwarding loop: the address of a task or gateway leads back to this proxy")]
    Loop,
    /// No task serves the key.
    #[error("no task serves this key at the moment: retry in a second")]
    Unserved,
    /// The job has no assignment yet.
    #[error("{0}, so this proxy does not know which task serves this key: retry in a second")]
    NoAssignment(NoAssignment),
    /// The pool has no available server.
    #[error("no server of this pool is available: retry in a second")]
    NoServer,
    /// The assignment may be older than `max_staleness` allows.
    #[error("{0}: retry in a second")]
    StaleAssignment(StaleAssignment),
    /// The task cannot be reached.
    #[error("the server for this request cannot be reached: retry in a second")]
    TaskUnreachable,
    /// The tasks that could own the key say that they do not.
    #[error(
        "this key is moving between tasks: retry in a second, and if that does not help, check that the proxy and the tasks take the key from the same place"
    )]
    Moving,
    /// The tasks reject the key, and no assigner can say who owns it.
    #[error(
        "no assigner answers with a lease, so no task may serve this key: retry in a second, and run `mandoline check`"
    )]
    NoAssigner,
    /// The key is moving to another task, and the queue for such requests is full.
    #[error(
        "this key is moving to another task, and the queue for moving keys is full: retry in a second"
    )]
    OwnerQueueFull,
    /// The key has been moving for longer than a request may wait.
    #[error("this key has been moving to another task for too long: retry in a second")]
    OwnerTimeout,
    /// A pause covers the request, but does not hold it until its end.
    #[error("{0}")]
    Paused(PauseRefusal),
    /// The client's own timeout ran out on hold.
    #[error("the client's own timeout ran out while the request was held")]
    ClientDeadline,
    /// The client disconnected while its request was held. Nobody reads this error.
    #[error("the client disconnected while its request was held")]
    ClientLeft,
    /// The task closed the connection, and may have carried out the request.
    #[error(
        "the task closed the connection before it answered: the request may have been carried out or not"
    )]
    TaskDisconnected,
    /// The task closed the connection, and the request can safely be repeated.
    #[error("the task closed the connection before it answered: retry in a second")]
    TaskDisconnectedRetryable,
    /// The task sent an invalid HTTP response.
    #[error("the task sent an invalid HTTP response: {0}")]
    InvalidResponse(&'static str),
    /// The task did not answer in time.
    #[error("the task did not answer in time: the request may have been carried out or not")]
    ResponseTimeout,
    /// No gateway of the key's region can be reached.
    #[error(
        "region {0}, where this key lives, cannot be reached because none of its gateways answers: retry in a second"
    )]
    RegionUnreachable(Region),
    /// The request came from another region and would have to cross to yet another. The sender
    /// looks up the key again.
    #[error(
        "this key lives in region {region} (generation {generation}), and this request may not cross to another region again"
    )]
    OtherRegion { region: Region, generation: Generation },
    /// A gateway rejects keys of its own region.
    #[error(
        "gateway {0} rejected a key of its own region: check that it is a gateway there and that its region is set correctly"
    )]
    GatewayRefused(Gateway),
    /// The limit on tunnels is reached.
    #[error("this proxy has reached its limit of tunnels: retry in a second")]
    TooManyTunnels,
    /// The limit on connections is reached.
    #[error("this proxy has reached its limit of connections: retry in a second")]
    TooManyConnections,
    /// The script of the route answers the request.
    #[error("the script of this route answered with {}", .0.status)]
    Scripted(Box<ReadyResponse>),
    /// The proxy tells a browser what pages of other origins may send.
    #[error("the proxy itself answers browsers that ask for pages of other origins")]
    Preflight(Box<ReadyResponse>),
    /// The auth service of the route answers the request.
    #[error("the auth service of this route answered with {}", .0.status)]
    Denied(Box<ReadyResponse>),
    /// The script of the route failed.
    #[error("{0}")]
    ScriptFailed(ScriptError),
    /// The request does not prove who sends it, or nobody can check the proof.
    #[error(transparent)]
    NotAuthenticated(AuthError),
    /// A rule of the shield refuses the request. This is its name.
    #[error("the rule {0} refuses this request")]
    RuleRefused(Arc<str>),
    /// The shield wants a proof of work, or the request brings one.
    #[error("{}", .0.reason)]
    Challenged(Box<ChallengeResponse>),
    /// A limit of the shield is reached.
    #[error("the limit {} is reached ({}): retry in {} s", .0.limit, .0.amount, .0.retry_seconds)]
    LimitReached(Box<LimitRefusal>),
    /// The task has more requests than it can serve.
    #[error(
        "the task of this request is overloaded, and its turn did not come in time: retry in {OVERLOAD_RETRY} s"
    )]
    Overloaded,
    /// A script wants to hold the request, and the queue for held requests is full.
    #[error("this proxy already holds as many requests as it may: retry in a second")]
    HoldsFull,
}

/// The time until a retry if a task is overloaded, in seconds. Clients that come back at once would
/// make it worse.
const OVERLOAD_RETRY: u64 = 5;

impl From<InvalidHead> for ProxyError {
    fn from(invalid: InvalidHead) -> Self {
        match invalid {
            InvalidHead::Malformed(why) => Self::Malformed(why),
            InvalidHead::TransferCoding => Self::TransferCoding,
            InvalidHead::Expectation => Self::Expectation,
        }
    }
}

impl ProxyError {
    /// Returns the status, the error of `Proxy-Status` (RFC 9209) and the code for gRPC. The latter
    /// is the one that gRPC's own libraries use for the same HTTP error
    /// (<https://grpc.github.io/grpc/core/md_doc_statuscodes.html>).
    fn class(&self) -> (u16, &'static str, Code) {
        use Code::{
            Cancelled, DeadlineExceeded, FailedPrecondition, Internal, InvalidArgument,
            PermissionDenied, ResourceExhausted, Unauthenticated, Unavailable, Unimplemented,
            Unknown,
        };
        match self {
            Self::Malformed(_) | Self::Key(_) => (400, "http_request_error", InvalidArgument),
            Self::SlowBody => (408, "http_request_error", Cancelled),
            Self::BodyTooLong(_) | Self::LlmBodyTooLong(_) => {
                (413, "http_request_error", ResourceExhausted)
            }
            Self::HeadTooLong => (431, "http_request_error", ResourceExhausted),
            Self::Method(_) | Self::MethodNotRouted(_) => {
                (405, "http_request_error", Unimplemented)
            }
            Self::Expectation => (417, "http_request_error", Unimplemented),
            Self::Upgrade | Self::TransferCoding => (501, "http_request_error", Unimplemented),
            Self::MaxForwardsReached => (200, "", Unavailable),
            Self::Preflight(ready) => (ready.status.as_u16(), "", Unavailable),
            Self::Scripted(ready) | Self::Denied(ready) => match ready.status.as_u16() {
                status @ 400 => (status, "", Internal),
                status @ 401 => (status, "", Unauthenticated),
                status @ 403 => (status, "", PermissionDenied),
                status @ 404 => (status, "", Unimplemented),
                status @ (429 | 502 | 503 | 504) => (status, "", Unavailable),
                status => (status, "", Unknown),
            },
            Self::Challenged(ready) => (ready.response.status.as_u16(), "", PermissionDenied),
            Self::NotAuthenticated(AuthError::NoKeys(_)) => {
                (503, "proxy_internal_error", Unavailable)
            }
            Self::NotAuthenticated(error) if error.is_unavailable() => {
                (503, "http_request_denied", Unavailable)
            }
            Self::NotAuthenticated(_) => (401, "http_request_denied", Unauthenticated),
            Self::RuleRefused(_) => (403, "http_request_denied", PermissionDenied),
            Self::LimitReached(_) => (429, "http_request_denied", Unavailable),
            Self::Loop => (508, "proxy_loop_detected", Internal),
            Self::GatewayRefused(_) => (502, "proxy_loop_detected", Internal),
            Self::NoRoute => (404, "destination_not_found", Unimplemented),
            Self::Lookup(LookupError::NotFound) => (404, "destination_not_found", Unavailable),
            // Tasks answer with the same code in this case.
            Self::OtherRegion { .. } => (421, "destination_not_found", FailedPrecondition),
            Self::Lookup(LookupError::TwoAnswers | LookupError::BadLength(_)) => {
                (502, "proxy_internal_error", Unavailable)
            }
            Self::Lookup(_) | Self::KeyBodiesFull => (503, "proxy_internal_error", Unavailable),
            Self::ScriptFailed(_) => (500, "proxy_internal_error", Internal),
            Self::TaskUnreachable => (503, "connection_refused", Unavailable),
            Self::TaskDisconnected => (502, "connection_terminated", Unavailable),
            Self::TaskDisconnectedRetryable => (503, "connection_terminated", Unavailable),
            Self::InvalidResponse(_) => (502, "http_protocol_error", Internal),
            Self::ResponseTimeout | Self::ClientDeadline => {
                (504, "http_response_timeout", DeadlineExceeded)
            }
            Self::Overloaded | Self::TooManyConnections | Self::TooManyTunnels => {
                (503, "connection_limit_reached", Unavailable)
            }
            Self::ClientLeft => (503, "destination_unavailable", Cancelled),
            // The other errors are temporary, so a retry helps.
            _ => (503, "destination_unavailable", Unavailable),
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        let (status, ..) = self.class();
        StatusCode::from_u16(status).expect("each error has a valid status")
    }

    pub(crate) fn outcome(&self) -> RequestOutcome {
        match self {
            Self::ClientLeft => RequestOutcome::Abandoned,
            // What the client asks for is not possible here, whatever class its status has.
            Self::Upgrade | Self::TransferCoding | Self::Loop | Self::Denied(_) => {
                RequestOutcome::Refused
            }
            _ if self.status().is_client_error() => RequestOutcome::Refused,
            _ if self.status().is_server_error() => RequestOutcome::Failed,
            _ => RequestOutcome::Answered,
        }
    }

    /// Returns the value of `Proxy-Status` (RFC 9209).
    pub(crate) fn proxy_status(&self) -> String {
        let (_, error_type, _) = self.class();
        match (self, error_type) {
            (_, "") => "mandoline".to_owned(),
            // Region names have no quotes: see `Region`.
            (Self::RegionUnreachable(region), error) => {
                format!("mandoline; error={error}; details=\"region {region}\"")
            }
            (_, error) => format!("mandoline; error={error}"),
        }
    }

    /// Returns the number of seconds until a retry makes sense.
    fn retry_after(&self) -> u64 {
        match self {
            Self::Paused(paused) => paused.retry_after(),
            Self::LimitReached(refusal) => refusal.retry_seconds,
            Self::Overloaded => OVERLOAD_RETRY,
            _ => 1,
        }
    }

    /// Returns the text for the client: the cause and the next step. Internal details, such as the
    /// address of a lookup table, go only to the log.
    fn client_text(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Self::Lookup(LookupError::Unavailable(_)) => {
                "the table with this request's key is unavailable: retry in a second"
            }
            Self::GatewayRefused(_) => {
                "the gateway of this key's region rejected the request: the proxy's log says why"
            }
            Self::ScriptFailed(_) => {
                "the script of this route failed: the proxy's log says in which line"
            }
            Self::RuleRefused(_) => {
                "this site refuses requests like this one: if that is wrong, tell its operators the time and the address of the page"
            }
            Self::LimitReached(refusal) => {
                return format!("too many requests: retry in {} s", refusal.retry_seconds).into();
            }
            Self::Scripted(ready) | Self::Denied(ready) if !ready.body.is_empty() => {
                return String::from_utf8_lossy(&ready.body).into_owned().into();
            }
            Self::Challenged(ready) => return ready.reason.advice().into(),
            error => return error.to_string().into(),
        })
    }

    /// Returns the complete response, if the error carries one.
    pub(crate) fn ready_response(&self) -> Option<&ReadyResponse> {
        match self {
            Self::Scripted(ready) | Self::Denied(ready) | Self::Preflight(ready) => Some(ready),
            Self::Challenged(ready) => Some(&ready.response),
            _ => None,
        }
    }

    pub(crate) fn response(&self) -> Response<Bytes> {
        if let Some(ready) = self.ready_response() {
            let mut response = Response::new(ready.body.clone());
            *response.status_mut() = ready.status;
            *response.headers_mut() = ready.headers.clone();
            response.headers_mut().insert(PROXY_STATUS, HeaderValue::from_static("mandoline"));
            return response;
        }
        let mut response =
            Response::new(Bytes::from(format!("mandoline: {}\n", self.client_text())));
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        let status = HeaderValue::try_from(self.proxy_status());
        headers.insert(PROXY_STATUS, status.expect("the status is valid header text"));
        if let Self::OtherRegion { generation, .. } = self {
            let generation = HeaderValue::try_from(generation.to_string());
            headers.insert(GENERATION, generation.expect("a generation is two numbers and a dot"));
        }
        if matches!(self.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
        {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(self.retry_after()));
        }
        match self {
            // Only the task knows its methods. RFC 9110 (10.2.1) allows an empty list.
            Self::Method(_) => {
                headers.insert(header::ALLOW, HeaderValue::from_static(""));
            }
            Self::NotAuthenticated(error) if self.status() == StatusCode::UNAUTHORIZED => {
                headers.insert(header::WWW_AUTHENTICATE, error.challenge());
            }
            Self::MethodNotRouted(methods) => {
                let methods: Vec<&str> = methods.iter().map(Method::as_str).collect();
                let methods = HeaderValue::try_from(methods.join(", "));
                headers.insert(header::ALLOW, methods.expect("methods are valid header text"));
            }
            _ => {}
        }
        // If the end of the request is ambiguous, the bytes after it may not be a request.
        if matches!(
            self,
            Self::Malformed(_)
                | Self::TransferCoding
                | Self::SlowBody
                | Self::BodyTooLong(_)
                | Self::ClientLeft
        ) {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Builds the response for a gRPC client, which has only a head ("trailers-only").
    pub(crate) fn grpc_response(&self) -> Response<Bytes> {
        let (mut head, _) = self.response().into_parts();
        head.status = StatusCode::OK;
        let headers = &mut head.headers;
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let (.., grpc_code) = self.class();
        headers.insert("grpc-status", HeaderValue::from(grpc_code as i32));
        // Escape `%` and everything except visible ASCII and spaces.
        let mut message = "mandoline: ".to_owned();
        message.extend(percent_encode(self.client_text().as_bytes(), UNSAFE_IN_GRPC_MESSAGE));
        let message = HeaderValue::try_from(message).expect("the text is visible ASCII");
        headers.insert("grpc-message", message);
        Response::from_parts(head, Bytes::new())
    }
}

/// The characters that gRPC encodes in `grpc-message`.
const UNSAFE_IN_GRPC_MESSAGE: &AsciiSet = &CONTROLS.add(b'%');
