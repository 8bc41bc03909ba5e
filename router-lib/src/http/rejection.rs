//! Refusals: how a task rejects a request, and how a caller reads that. In HTTP a refusal is a
//! status with two fields. In gRPC it is a status with the same two metadata entries, and a
//! `google.rpc.ErrorInfo` for callers without Mandoline.
//!
//! | reason | HTTP | gRPC | `ErrorInfo` reason |
//! |---|---|---|---|
//! | another task owns the key | 421 | `FAILED_PRECONDITION` | `NOT_OWNER` |
//! | its slice is moving | 503, `mandoline-transit` | `UNAVAILABLE`, `mandoline-transit` | `IN_TRANSIT` |
//! | this task has no lease | 503 | `UNAVAILABLE` | `NO_LEASE` |
//! | the request has no usable key | 400, or 431 for one too long | `INVALID_ARGUMENT` | `NO_KEY` |
//!
//! The first three guarantee that nothing was done, so the caller retries: see
//! [`crate::retry::Attempts`]. A task can guarantee this only for itself. If a handler passes on a
//! refusal from another job, `strip_rejection_headers` removes its fields. Otherwise the caller
//! would repeat the handler's work.

use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::task::Address;
use mandoline_proto::external::rpc_status::{self, Any, ErrorInfo};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::guard::{NotOwner, describe_owner};
use crate::http::headers::{BROKEN, GENERATION, OWNER, TRANSIT};
use crate::retry;

/// The domain of these reasons, in `google.rpc.ErrorInfo`.
pub const DOMAIN: &str = "mandoline";

/// The reason why a task refused a request.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Rejection {
    /// Another task owns the key.
    #[error("this task does not own the key{}", describe_owner(owner.as_ref()))]
    NotOwner {
        /// The address of the owner, if it is known. It is for people; no program connects to an
        /// address from a response.
        owner: Option<Address>,
        /// The generation of this task's assignment.
        generation: Generation,
    },
    /// The key's slice is moving to another task.
    #[error("the key is moving to another task (hand-off {id}): retry in a moment")]
    InTransit {
        /// The hand-off.
        id: HandOffId,
        /// The generation of this task's assignment.
        generation: Generation,
    },
    /// The task has no lease at the moment.
    #[error("this task has no lease from the assigner, so it cannot serve: retry in a moment")]
    NoLease {
        /// The newest generation that the task knows.
        generation: Generation,
    },
    /// The request has no usable key.
    #[error(transparent)]
    NoKey(KeyError),
}

impl From<NotOwner> for Rejection {
    fn from(why: NotOwner) -> Self {
        match why {
            NotOwner::Elsewhere { owner, generation } => Self::NotOwner { owner, generation },
            NotOwner::InTransit { id, generation } => Self::InTransit { id, generation },
            NotOwner::NoLease { generation } => Self::NoLease { generation },
            NotOwner::Cost(error) => unreachable!("layers ask at a cost of their own: {error}"),
        }
    }
}

impl Rejection {
    /// Makes the response: a gRPC status without a body, or an HTTP response with a text. A handler
    /// must return it unchanged; its fields are removed from any other response.
    pub fn answer(&self, is_grpc: bool) -> Response<Bytes> {
        if is_grpc {
            return Status::from(self).into_http();
        }
        let status = match self {
            Self::NotOwner { .. } => StatusCode::MISDIRECTED_REQUEST,
            Self::InTransit { .. } | Self::NoLease { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoKey(KeyError::TooLong(_)) => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::NoKey(_) => StatusCode::BAD_REQUEST,
        };
        let mut response = Response::new(Bytes::from(format!("{self}\n")));
        *response.status_mut() = status;
        response.extensions_mut().insert(LocalRejection);
        let headers = response.headers_mut();
        headers.extend(self.fields());
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }

    /// Reads a refusal from a response, if there is one and a retry may help.
    pub fn read<B>(response: &Response<B>) -> Option<retry::Refusal> {
        let headers = response.headers();
        let code = headers.get(Status::GRPC_STATUS);
        let has_status = |status: StatusCode, of_grpc: Code| match code {
            None => response.status() == status,
            Some(code) => Code::from_bytes(code.as_bytes()) == of_grpc,
        };
        let generation = parse_header::<Generation>(headers, &GENERATION);
        if has_status(StatusCode::MISDIRECTED_REQUEST, Code::FailedPrecondition) {
            return Some(retry::Refusal::NotOwner(generation?));
        }
        if has_status(StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable) {
            let transit = parse_header::<HandOffId>(headers, &TRANSIT);
            return match (transit, generation) {
                (Some(id), generation) => {
                    Some(retry::Refusal::InTransit(generation.unwrap_or(id.began)))
                }
                // A task without a lease gets one soon, or another task gets the key.
                (None, Some(_)) => Some(retry::Refusal::Unreached),
                (None, None) => None,
            };
        }
        None
    }

    fn fields(&self) -> HeaderMap {
        let (generation, other) = match self {
            Self::NotOwner { owner, generation } => {
                (generation, owner.as_ref().map(|owner| (OWNER, owner.to_string())))
            }
            Self::InTransit { id, generation } => (generation, Some((TRANSIT, id.to_string()))),
            Self::NoLease { generation } => (generation, None),
            Self::NoKey(_) => return HeaderMap::new(),
        };
        let fields = [(GENERATION, generation.to_string())].into_iter().chain(other);
        let value = |text| HeaderValue::try_from(text).expect("addresses and numbers fit a header");
        fields.map(|(name, text)| (name, value(text))).collect()
    }
}

impl From<&Rejection> for Status {
    fn from(rejection: &Rejection) -> Self {
        let (code, reason) = match rejection {
            Rejection::NotOwner { .. } => (Code::FailedPrecondition, "NOT_OWNER"),
            Rejection::InTransit { .. } => (Code::Unavailable, "IN_TRANSIT"),
            Rejection::NoLease { .. } => (Code::Unavailable, "NO_LEASE"),
            Rejection::NoKey(_) => (Code::InvalidArgument, "NO_KEY"),
        };
        let fields = rejection.fields();
        let text = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
        };
        let info = ErrorInfo {
            reason: reason.to_owned(),
            domain: DOMAIN.to_owned(),
            metadata: fields.iter().filter_map(text).collect(),
        };
        let details = rpc_status::Status {
            code: code as i32,
            message: rejection.to_string(),
            details: vec![Any {
                type_url: "type.googleapis.com/google.rpc.ErrorInfo".to_owned(),
                value: info.encode_to_vec().into(),
            }],
        };
        let details = details.encode_to_vec();
        let fields = MetadataMap::from_headers(fields);
        let message = rejection.to_string();
        let mut status = Self::with_details_and_metadata(code, message, details.into(), fields);
        status.set_source(Arc::new(LocalRejection));
        status
    }
}

/// The mark of a refusal made in this process. Extensions and error sources are not sent.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("this task refused the request")]
struct LocalRejection;

/// Removes the fields of a refusal from a handler's response, unless the handler refused the
/// request itself.
pub(crate) fn strip_rejection_headers<B>(response: &mut Response<B>) {
    if is_local_rejection(response) {
        return;
    }
    for field in [OWNER, GENERATION, TRANSIT, BROKEN] {
        response.headers_mut().remove(field);
    }
}

/// Returns true if a response was made from a [`Rejection`] in this process.
pub(crate) fn is_local_rejection<B>(response: &Response<B>) -> bool {
    let extensions = response.extensions();
    let source = extensions.get::<Status>().and_then(std::error::Error::source);
    extensions.get::<LocalRejection>().is_some()
        || source.is_some_and(|source| source.is::<LocalRejection>())
}

/// Parses a field of a response. An invalid one counts as missing.
fn parse_header<T: FromStr>(headers: &HeaderMap, field: &HeaderName) -> Option<T> {
    headers.get(field)?.to_str().ok()?.parse().ok()
}

/// Returns true for a gRPC message, by its content type.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    kind.and_then(|kind| kind.strip_prefix(b"application/grpc"))
        .is_some_and(|rest| rest.is_empty() || matches!(rest[0], b'+' | b';'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATION_7: Generation = Generation { incarnation: 1, number: 7 };

    fn all() -> Vec<Rejection> {
        let generation = GENERATION_7;
        let id =
            HandOffId { began: generation, first: mandoline_core::model::key_hash::SliceKey(9) };
        let owner = Some("10.0.0.1:80".parse().unwrap());
        vec![
            Rejection::NotOwner { owner, generation },
            Rejection::NotOwner { owner: None, generation },
            Rejection::InTransit { id, generation },
            Rejection::NoLease { generation },
            Rejection::NoKey(KeyError::Twice),
        ]
    }

    #[test]
    fn callers_read_what_tasks_say_in_either_language() {
        use retry::Refusal::{InTransit, NotOwner, Unreached};
        let expected = [
            Some(NotOwner(GENERATION_7)),
            Some(NotOwner(GENERATION_7)),
            Some(InTransit(GENERATION_7)),
            Some(Unreached),
            None,
        ];
        for (refused, expected) in all().iter().zip(expected) {
            assert_eq!(Rejection::read(&refused.answer(false)), expected, "{refused:?}");
            assert_eq!(Rejection::read(&refused.answer(true)), expected, "{refused:?}");
        }
    }

    #[test]
    fn an_application_s_own_answers_are_not_taken_for_refusals() {
        for status in [200, 404, 421, 503] {
            let response = Response::builder().status(status).body(()).unwrap();
            assert_eq!(Rejection::read(&response), None, "{status} without a generation");
        }
        for status in [Status::failed_precondition("mine"), Status::unavailable("later")] {
            assert_eq!(Rejection::read(&status.into_http::<()>()), None);
        }
        let response = Response::builder().header(GENERATION, "1.7").body(()).unwrap();
        assert_eq!(Rejection::read(&response), None, "it was taken");
    }

    #[test]
    fn who_knows_nothing_of_mandoline_reads_error_info() {
        let status = Status::from(&all()[0]);
        assert_eq!(status.code(), Code::FailedPrecondition);
        let details = rpc_status::Status::decode(status.details()).unwrap();
        let info = ErrorInfo::decode(&details.details[0].value[..]).unwrap();
        assert_eq!(
            (details.code, info.reason.as_str(), info.domain.as_str()),
            (9, "NOT_OWNER", DOMAIN)
        );
        assert_eq!(info.metadata["mandoline-owner"], "10.0.0.1:80");
        assert_eq!(info.metadata["mandoline-generation"], "1.7");
    }

    #[test]
    fn each_refusal_has_its_status() {
        let statuses =
            all().iter().map(|refused| refused.answer(false).status().as_u16()).collect::<Vec<_>>();
        assert_eq!(statuses, [421, 421, 503, 503, 400]);
        assert_eq!(
            Rejection::NoKey(KeyError::TooLong(1 << 20)).answer(false).status().as_u16(),
            431
        );
    }

    #[test]
    fn grpc_is_known_by_its_content_type() {
        let of = |kind: &'static str| {
            is_grpc(&HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(kind))]))
        };
        assert!(
            of("application/grpc") && of("application/grpc+proto") && of("application/grpc;x=y")
        );
        assert!(
            !of("application/grpc-web") && !of("application/json") && !is_grpc(&HeaderMap::new())
        );
    }
}
