//! The reasons to refuse a request, and the error that its client gets.

use std::fmt;

use bytes::Bytes;
use http::request::Parts;
use mandoline_config_values::units::ByteSize;
use mandoline_core::model::key_source::KeyError;
use mandoline_proto::external::envoy_ext_proc::processing_response::Response;
use mandoline_proto::external::envoy_ext_proc::{
    GrpcStatus, HeaderMutation, HttpStatus, ImmediateResponse, ProcessingResponse,
};
use ring::rand::{SystemRandom, generate};
use serde_json::json;
use tonic::Code;

use crate::messages::{reply, set_header};

/// Why a request gets no endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    BadKey(KeyError),
    NoModel,
    BodyTooLarge(ByteSize),
    BodyMemoryFull,
    QueueFull,
    NoAssignment,
    StaleAssignment,
    NoEndpoint,
    HostNames,
}

impl Refusal {
    /// Returns the reason in one word, for programs and metrics.
    pub(crate) const fn code(self) -> &'static str {
        match self {
            Self::BadKey(_) => "bad_key",
            Self::NoModel => "no_model",
            Self::BodyTooLarge(_) => "body_too_large",
            Self::BodyMemoryFull => "body_memory_full",
            Self::QueueFull => "queue_full",
            Self::NoAssignment => "no_assignment",
            Self::StaleAssignment => "stale_assignment",
            Self::NoEndpoint => "no_endpoint",
            Self::HostNames => "host_names",
        }
    }

    /// Returns the error in the form of the request's API: Anthropic's or OpenAI's.
    pub(crate) fn response(self, head: &Parts) -> ProcessingResponse {
        let (status, grpc_status, kind) = match self {
            Self::BadKey(_) | Self::NoModel => {
                (400, Code::InvalidArgument, "invalid_request_error")
            }
            Self::BodyTooLarge(_) => (413, Code::ResourceExhausted, "request_too_large"),
            Self::QueueFull => (429, Code::ResourceExhausted, "rate_limit_error"),
            _ => (503, Code::Unavailable, "api_error"),
        };
        let message = self.to_string();
        let code = self.code();
        let body = if head.uri.path().contains("/v1/messages") {
            json!({"type": "error", "error": {"type": kind, "message": message}})
        } else {
            json!({"error": {"type": kind, "code": code, "message": message}})
        };
        let mut set_headers = vec![
            set_header("content-type", "application/json"),
            set_header("mandoline-refusal", code),
        ];
        set_headers.extend(request_id(head).map(|id| set_header("x-request-id", id)));
        if status >= 429 {
            set_headers.push(set_header("retry-after", RETRY_AFTER_SECONDS));
        }
        reply(Response::ImmediateResponse(ImmediateResponse {
            status: Some(HttpStatus { code: status }),
            headers: Some(HeaderMutation { set_headers, remove_headers: Vec::new() }),
            body: body.to_string().into(),
            grpc_status: Some(GrpcStatus { status: grpc_status as u32 }),
            details: code.to_owned(),
        }))
    }
}

/// Clients read these texts, so the texts name no address and repeat nothing of the request.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::BadKey(error) => {
                return write!(f, "cannot find the session, since {error}: name it once, where the picker's --key looks for it");
            }
            Self::BodyTooLarge(limit) => {
                return write!(f, "the body is longer than the picker's --max-body of {limit}: name the session in a header, or send less");
            }
            Self::NoModel => "cannot replace the model: send JSON with one field `model`, a string without escapes",
            Self::BodyMemoryFull => "the picker's --body-memory is full: retry, or name the session in a header",
            Self::QueueFull => "the model server's queue is longer than the picker's --max-queue: retry later",
            Self::NoAssignment => "the picker has no assignment yet: retry, or check its --job and --assigners",
            Self::StaleAssignment => "the picker's assignment is older than its --max-staleness: retry, or check its --assigners",
            Self::NoEndpoint => "no model server is ready, or the gateway allows none that is: retry later",
            Self::HostNames => "the model servers have host names, but a gateway needs IP:port: register them by IP address",
        })
    }
}

/// Returns the request's id, or a new one.
fn request_id(head: &Parts) -> Option<Bytes> {
    if let Some(id) = head.headers.get("x-request-id") {
        return Some(Bytes::copy_from_slice(id.as_bytes()));
    }
    let random = generate(&SystemRandom::new()).ok()?.expose();
    Some(format!("{:032x}", u128::from_le_bytes(random)).into())
}

/// The picker reads the servers' load once a second.
const RETRY_AFTER_SECONDS: &str = "1";
