//! The reasons why a request was not forwarded, and the response for each.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use tonic::Status;

use crate::http::headers::PROXY_STATUS;
use crate::http::rejection::Rejection;
use crate::http::route::RouteError;

/// The reason why a request was not forwarded.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    #[error("forwarding loop: two tasks each take the other for the owner of this key")]
    Loop,
    #[error(transparent)]
    Route(#[from] RouteError),
}

impl ForwardError {
    pub(super) fn into_response(self, is_grpc: bool, name: &str) -> Response<Bytes> {
        let (status, proxy_error) = match &self {
            Self::Loop | Self::Route(RouteError::Astray(_)) => {
                (StatusCode::BAD_GATEWAY, "proxy_loop_detected")
            }
            Self::Route(RouteError::Key(_)) => (StatusCode::BAD_REQUEST, "http_request_error"),
            Self::Route(RouteError::GaveUp(_) | RouteError::TooOld(_) | RouteError::Lost(_)) => {
                (StatusCode::SERVICE_UNAVAILABLE, "destination_unavailable")
            }
            Self::Route(RouteError::Address(_)) => {
                (StatusCode::BAD_GATEWAY, "destination_not_found")
            }
            Self::Route(RouteError::Task { .. }) => {
                (StatusCode::BAD_GATEWAY, "connection_terminated")
            }
            Self::Route(RouteError::Crossed { generation, .. }) => {
                // The sender has another assignment, and has to look again.
                let refused = Rejection::NotOwner { owner: None, generation: *generation };
                return refused.answer(is_grpc);
            }
        };
        // The name of a region never holds a quote: see `Region`.
        let details = match &self {
            Self::Route(RouteError::Lost(region)) => format!("; details=\"region {region}\""),
            _ => String::new(),
        };
        let message = self.to_string();
        let mut response = match self {
            Self::Loop if is_grpc => Status::internal(message).into_http(),
            Self::Route(error) if is_grpc => Status::from(error).into_http(),
            _ => {
                let mut response = Response::new(Bytes::from(format!("{message}\n")));
                *response.status_mut() = status;
                response
            }
        };
        let name = structured_item(name);
        if let Ok(status) = HeaderValue::try_from(format!("{name}; error={proxy_error}{details}")) {
            response.headers_mut().insert(PROXY_STATUS, status);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Formats a task's name as a list item of a header field. A name that begins with a digit needs
/// quotes (RFC 8941, 3.3).
fn structured_item(name: &str) -> Cow<'_, str> {
    let is_token = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._~".contains(&b));
    if is_token { name.into() } else { format!("{name:?}").into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_no_token_is_quoted() {
        for (name, wanted) in [("kv-0", "kv-0"), ("0kv", "\"0kv\""), ("a b", "\"a b\"")] {
            assert_eq!(structured_item(name), wanted);
        }
    }
}
