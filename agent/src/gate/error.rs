//! The responses that the gate gives in place of its server.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use mandoline::Generation;
use mandoline::http::headers::{BROKEN, STORE_ERROR};
use mandoline::http::rejection::Rejection;
use mandoline::key_engine::Overloaded;
use mandoline::key_engine::STORED_KEY_MAX_BYTES;
use mandoline_upstream::new_key::AmbiguousPath;
use mandoline_upstream::request_head::InvalidHead;
use tonic::{Code, Status};

use crate::gate::held_output::Unsaved;
use crate::gate::marks::Unproven;

/// Why the gate answers a request itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum GateError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Head(#[from] InvalidHead),
    #[error(
        "the path must begin with one slash, and have no backslash and no . or .. segment: send the resolved path"
    )]
    Path,
    #[error(transparent)]
    AmbiguousPath(#[from] AmbiguousPath),
    #[error("{0}")]
    Forbidden(String),
    #[error("this path is not served")]
    HookPath,
    #[error("the key is not UTF-8, so the server's hook could not name it")]
    KeyEncoding,
    #[error("the server is still evicting this key, or making room for it: retry in a moment")]
    Unloading,
    #[error("the server accepts no connection: retry in a moment")]
    Unreachable(Generation),
    #[error(
        "the server closed the connection before it responded; the request may have had an effect"
    )]
    Broken,
    #[error("the server gave no valid response; the request may have had an effect")]
    InvalidResponse,
    #[error("the key is moving to another task: call again")]
    SubscriptionEnded,
    #[error("the key had to move before its server responded; the request may have had an effect")]
    Cut,
    #[error(
        "the key has over {STORED_KEY_MAX_BYTES} bytes, which the store cannot take: send a shorter one"
    )]
    KeyTooLong,
    #[error(
        "the key cannot be served from the store at the moment: retry, and see the gate's log for the cause"
    )]
    NotLoaded,
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
    #[error(transparent)]
    NotSaved(#[from] Unsaved),
    #[error("only the gate sends the header {0}: leave it out")]
    Forged(HeaderName),
    #[error(
        "the server has as many keys with state as it may have, so it takes no new one: raise --max-keys, add a server, or let keys expire by --expire-after"
    )]
    Full,
    #[error(
        "the server has not taken this new key at its hook: retry, and see the gate's log for the cause"
    )]
    NotBegun,
    #[error(transparent)]
    Unproven(#[from] Unproven),
    #[error(
        "the server has lost the key's state with its mandoline-mark, so the key begins empty: retry, and see the server's log for the cause"
    )]
    Forgotten,
}

impl GateError {
    /// Returns the response. Only a request that the server has not seen gets a refusal, which
    /// callers always repeat. After a break they decide as they would without a gate.
    pub(super) fn response(&self, is_grpc: bool) -> Response<Bytes> {
        let (status, code) = match self {
            Self::Rejected(rejection) => return rejection.answer(is_grpc),
            Self::Unreachable(generation) => {
                // Callers treat this like a task without a lease: they wait for another owner.
                let response = Rejection::NoLease { generation: *generation }.answer(is_grpc);
                return response
                    .map(|text| if is_grpc { text } else { format!("{self}\n").into() });
            }
            Self::Head(InvalidHead::TransferCoding) => {
                (StatusCode::NOT_IMPLEMENTED, Code::Unimplemented)
            }
            Self::Head(InvalidHead::Expectation) => {
                (StatusCode::EXPECTATION_FAILED, Code::Unimplemented)
            }
            Self::Head(InvalidHead::Malformed(_))
            | Self::Path
            | Self::AmbiguousPath(_)
            | Self::Forged(_)
            | Self::KeyEncoding => (StatusCode::BAD_REQUEST, Code::InvalidArgument),
            Self::HookPath => (StatusCode::NOT_FOUND, Code::Unimplemented),
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, Code::PermissionDenied),
            Self::KeyTooLong => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, Code::InvalidArgument)
            }
            Self::Unloading
            | Self::SubscriptionEnded
            | Self::NotLoaded
            | Self::Overloaded(_)
            | Self::NotBegun => (StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable),
            Self::Broken | Self::Cut | Self::NotSaved(_) | Self::Forgotten => {
                (StatusCode::BAD_GATEWAY, Code::Unavailable)
            }
            Self::Full => (StatusCode::INSUFFICIENT_STORAGE, Code::ResourceExhausted),
            Self::InvalidResponse | Self::Unproven(_) => (StatusCode::BAD_GATEWAY, Code::Internal),
        };
        let mut response = if is_grpc {
            Status::new(code, self.to_string()).into_http()
        } else {
            let head = Response::builder().status(status);
            let head = head.header(CONTENT_TYPE, "text/plain; charset=utf-8");
            head.body(format!("{self}\n").into()).expect("the head is valid")
        };
        let cause = match self {
            Self::Broken if !is_grpc => Some(BROKEN),
            Self::NotLoaded | Self::Overloaded(_) | Self::NotSaved(_) => Some(STORE_ERROR),
            _ => None,
        };
        response.headers_mut().extend(cause.map(|name| (name, HeaderValue::from_static("1"))));
        response
    }
}
