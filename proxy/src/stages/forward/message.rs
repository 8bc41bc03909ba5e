//! Adapts a request to the connection that carries it to a task, and checks the response.

use std::borrow::Cow;
use std::cell::Cell;
use std::str::FromStr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode, Version};
use mandoline::http::headers::{
    COST, GENERATION, HOPS, LOAD, ROUTED, SPILL, has_rare, has_request_id, remove_rare,
    strip_hop_by_hop,
};
use mandoline::http::rejection::Rejection;
use mandoline::slicelet::COST_MAX_UNITS;
use mandoline::{Utilisation, retry};
use mandoline_core::caller::retry::Idempotence;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_upstream::request_head::is_host;
use mandoline_upstream::trace_context::TraceContext;
use tokio::time::Instant;

use crate::identity::header_rewrite::RequestValues;
use crate::limits::task_queue::TaskTurn;
use crate::messages::client_body::ClientBody;
use crate::messages::client_body::upload::Upload;
use crate::messages::task_request::TaskRequest;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::retry::AttemptError;
use crate::stages::incoming_request::Admitted;
use crate::stages::upgrade::task_accepts;
use crate::upstreams::pool::upstream::{Checkout, ResponseBody, TaskResponse};
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::{Worker, WorkerSetup};

/// A task's response and the connection it comes on.
pub(crate) type UpstreamResponse = (TaskResponse, Box<Checkout>);

/// A request on its way to a task, a server of a pool, or a gateway. It is the same for every
/// attempt.
pub(crate) struct ForwardedRequest<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) setup: &'a WorkerSetup,
    pub(crate) admitted: &'a Admitted,
    pub(crate) key: SliceKey,
    pub(crate) head: &'a Parts,
    pub(crate) body: &'a ClientBody,
    /// The values for header rules, as long as no task is chosen.
    pub(crate) values: RequestValues<'a>,
    pub(crate) is_grpc: bool,
    /// True for gRPC that arrived over HTTP/2, and so needs HTTP/2 to the task.
    pub(crate) needs_http2: bool,
    /// True for a request that asks a model for an answer.
    pub(crate) is_inference: bool,
    /// The earlier of the client's and the route's deadline.
    pub(crate) deadline: Option<Instant>,
    /// The turn at the task that is asked first, if tasks are protected from overload.
    pub(crate) turn: Cell<Option<TaskTurn>>,
    /// True once a connection has broken while it carried the request.
    pub(crate) has_broken: Cell<bool>,
    /// True once the request was repeated after a response that left its outcome open.
    pub(crate) has_asked_again: Cell<bool>,
}

impl ForwardedRequest<'_> {
    /// Returns true if each key has an owner, as in a job. Servers of a pool know of no keys.
    pub(crate) fn has_owner(&self) -> bool {
        self.admitted.route.key().is_some()
    }

    /// Returns true if the request may be sent again although `target` may have carried it out.
    pub(crate) fn is_idempotent(&self, target: &RequestTarget) -> bool {
        let method = &self.head.method;
        let is_declared = self.admitted.route.options().declares_idempotent(method);
        let idempotence = if is_declared || self.has_trusted_id() {
            Idempotence::Always
        } else if self.is_inference {
            // A model server has only a cache, but an exclusive task may keep the conversation.
            Idempotence::UnlessExclusive
        } else {
            Idempotence::of_method(method.as_str())
        };
        idempotence.holds(target.is_exclusive)
    }

    /// Returns true if the request has an id, and its route says that the tasks remember ids.
    pub(crate) fn has_trusted_id(&self) -> bool {
        self.admitted.route.options().idempotency_keys && has_request_id(&self.head.headers)
    }

    /// Returns the protocol that the connection is to be switched to, if any.
    pub(crate) fn upgrade(&self) -> Option<&HeaderValue> {
        self.admitted.upgrade.as_ref().map(|(protocol, _)| protocol)
    }
}

/// Builds the request for one connection. `trace` is set if the request is traced.
pub(crate) fn request<'a>(
    forwarded: &ForwardedRequest<'a>,
    target: &RequestTarget,
    trace: Option<TraceContext>,
    checkout: &Checkout,
    upload: Upload,
) -> Result<TaskRequest<'a, Upload>, AttemptError> {
    let head = forwarded.head;
    let options = forwarded.admitted.route.options();
    let mut headers = Cow::Borrowed(&head.headers);
    if let Some(rules) = &options.request {
        let task = Some(&checkout.upstream.name);
        let generation = target.generation;
        let values = RequestValues { task, generation, ..forwarded.values };
        rules.apply(headers.to_mut(), &values);
    }
    // A gateway may forward the request once more.
    let may_forward = matches!(target.to, NextHop::Region(_));
    if may_forward {
        headers.to_mut().insert(HOPS, HeaderValue::from_static("1"));
    } else if has_rare(&headers, &HOPS) {
        headers.to_mut().insert(HOPS, HeaderValue::from_static("0"));
    }
    if checkout.upstream.is_keyed() {
        headers.to_mut().insert(ROUTED, HeaderValue::from_static("1"));
    }
    if target.is_spilled {
        let generation = HeaderValue::try_from(target.generation.to_string());
        headers.to_mut().insert(SPILL, generation.expect("a generation fits a header"));
    }
    if let Some(trace) = trace {
        trace.put(headers.to_mut());
    }
    // Another proxy rewrites the path itself.
    let target = match options.rewrite.as_ref() {
        Some(rewrite) if !may_forward => rewrite
            .apply(&head.uri)
            .map_err(|why| AttemptError::Final(ProxyError::Malformed(why)))?,
        _ => Cow::Borrowed(&head.uri),
    };
    // The stage `identify` has checked the client's host, but not what a rule makes of it.
    if checkout.is_shared()
        && options.request.is_some()
        && let Some(host) = headers.get(header::HOST)
        && !is_host(host.as_bytes())
    {
        return Err(AttemptError::Final(ProxyError::Malformed("the host of the request is none")));
    }
    Ok(TaskRequest { method: &head.method, target, headers, body: upload })
}

/// Removes the task's load report from a response. An invalid report is ignored, so that the client
/// still gets the response.
pub(crate) fn load(response: &mut Response<ResponseBody>) -> Option<Utilisation> {
    remove_rare(response.headers_mut(), &LOAD)?.to_str().ok()?.parse().ok()
}

/// Takes the cost of the request out of its response. Returns the header as the error if it is no
/// cost.
pub(crate) fn cost(response: &mut Response<ResponseBody>) -> Option<Result<f64, HeaderValue>> {
    let header = remove_rare(response.headers_mut(), &COST)?;
    let cost = header.to_str().ok().and_then(|text| text.parse().ok());
    Some(cost.filter(|cost| (0.0..=COST_MAX_UNITS).contains(cost)).ok_or(header))
}

/// Detects that the task rejected the request without running it, so a retry may help: the task
/// does not own the key, hands it off, or has no lease. A 421 or 503 from a server that knows no
/// assignments is not such a rejection, and goes to the client.
pub(crate) fn refused(response: &Response<ResponseBody>, is_grpc: bool) -> Option<AttemptError> {
    match response.status() {
        StatusCode::MISDIRECTED_REQUEST | StatusCode::SERVICE_UNAVAILABLE => {}
        StatusCode::OK if is_grpc => {}
        _ => return None,
    }
    match Rejection::read(response)? {
        retry::Refusal::NotOwner(task_generation) => {
            Some(AttemptError::Misdirected(task_generation))
        }
        retry::Refusal::InTransit(task_generation) => {
            Some(AttemptError::InTransit(task_generation))
        }
        retry::Refusal::Unreached => {
            parse_header(response.headers(), &GENERATION).map(AttemptError::NoLease)
        }
    }
}

/// Checks a response, and removes its hop-by-hop headers.
pub(crate) fn accept(
    mut response: TaskResponse,
    checkout: Box<Checkout>,
    upgrade: Option<&HeaderValue>,
) -> Result<UpstreamResponse, AttemptError> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let garbled = |what| Err(AttemptError::Final(ProxyError::InvalidResponse(what)));
        match upgrade {
            None => return garbled("it switched protocols though nobody had asked"),
            Some(protocol) if !task_accepts(response.headers(), protocol) => {
                return garbled("it switched to another protocol than it was asked to");
            }
            // Behind its head there is another protocol, and no body.
            Some(_) => {
                response.headers_mut().remove(header::CONTENT_LENGTH);
            }
        }
    }
    normalize_framing(&mut response)?;
    strip_hop_by_hop(response.headers_mut());
    if !checkout.is_shared() {
        *response.version_mut() = Version::HTTP_11;
    }
    Ok((response, checkout))
}

/// Parses a header. Returns `None` if it is missing or invalid.
fn parse_header<T: FromStr>(headers: &HeaderMap, field: &HeaderName) -> Option<T> {
    headers.get(field)?.to_str().ok()?.parse().ok()
}

/// Makes the response's length unambiguous: removes headers that contradict the framing that the
/// parser has chosen.
fn normalize_framing(response: &mut Response<ResponseBody>) -> Result<(), AttemptError> {
    let has_no_body =
        matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let headers = response.headers();
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_chunked = match (codings.next(), codings.next()) {
        (None, _) => false,
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => true,
        // An older version of HTTP/1.1 uses `identity` for no coding.
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"identity") => false,
        _ => {
            return Err(AttemptError::Final(ProxyError::InvalidResponse(
                "its transfer coding is not chunked alone",
            )));
        }
    };
    let length = one_length(headers)?;
    let headers = response.headers_mut();
    if is_chunked || has_no_body {
        headers.remove(header::CONTENT_LENGTH);
    } else if let Some(length) = length {
        headers.insert(header::CONTENT_LENGTH, length);
    }
    Ok(())
}

/// Returns a single value for a `Content-Length` that is repeated or is a list.
fn one_length(headers: &HeaderMap) -> Result<Option<HeaderValue>, AttemptError> {
    let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let mut lines = headers.get_all(header::CONTENT_LENGTH).iter();
    let (Some(first), second) = (lines.next(), lines.next()) else { return Ok(None) };
    if second.is_none() && is_number(first.as_bytes()) {
        return Ok(None);
    }
    let lines = [first].into_iter().chain(second).chain(lines);
    let mut lengths =
        lines.flat_map(|line| line.as_bytes().split(|b| *b == b',')).map(<[u8]>::trim_ascii);
    let length = lengths.next().unwrap_or_default();
    if !is_number(length) || lengths.any(|other| other != length) {
        return Err(AttemptError::Final(ProxyError::InvalidResponse(
            "its Content-Length is no number, or says two things",
        )));
    }
    Ok(HeaderValue::from_bytes(length).ok())
}
