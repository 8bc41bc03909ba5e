//! The result of a request by its response. gRPC channels, HTTP clients, forwarding applications
//! and the proxy share it.
//!
//! As in Envoy's outlier detection, a 5xx is a failure. So are the corresponding gRPC statuses in
//! the head of a response, where a failed handler puts them. An unimplemented method says nothing
//! about the task: another task would not have it either. Nor does a failure of the job's store.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use mandoline_core::model::answers::AnswerKind;

use crate::http::headers::STORE_ERROR;
use crate::replica_choice::Verdict;

/// UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const FAILED: [&[u8]; 5] = [b"2", b"4", b"13", b"14", b"15"];

/// A look-up by text would compare it with all standard names first.
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns the result of a request that a task accepted.
pub fn verdict<B>(response: &Response<B>) -> Verdict {
    let status = response.status();
    let is_missing =
        matches!(status, StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED);
    let grpc = response.headers().get(&GRPC_STATUS);
    let has_failed = (status.is_server_error() && !is_missing)
        || grpc.is_some_and(|code| FAILED.contains(&code.as_bytes()));
    let is_at_fault = has_failed && !response.headers().contains_key(STORE_ERROR);
    if is_at_fault { Verdict::Failed } else { Verdict::Served }
}

/// Returns what a response says about its task, if anything. A refusal is quick whatever the task's
/// speed, so its time never counts.
#[doc(hidden)]
pub fn answer_kind<B>(response: &Response<B>, may_time: bool) -> Option<AnswerKind> {
    let (status, grpc) = (response.status(), response.headers().get(&GRPC_STATUS));
    if (200..400).contains(&status.as_u16()) && grpc.is_none() {
        return Some(if may_time { AnswerKind::Timed } else { AnswerKind::Untimed });
    }
    if response.headers().contains_key(STORE_ERROR) {
        return None;
    }
    let is_unavailable =
        status == StatusCode::SERVICE_UNAVAILABLE || grpc.is_some_and(|code| code == "14");
    Some(match verdict(response) {
        Verdict::Failed if is_unavailable => AnswerKind::Unavailable,
        Verdict::Failed => AnswerKind::Failed,
        _ => AnswerKind::Untimed,
    })
}

/// Returns the result of a gRPC call by its trailers, if the head has no status.
pub fn of_trailers(trailers: &HeaderMap) -> Verdict {
    // Without a status, the response broke off.
    let code = trailers.get(&GRPC_STATUS).map_or(&b"2"[..], HeaderValue::as_bytes);
    if FAILED.contains(&code) { Verdict::Failed } else { Verdict::Served }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_fails_where_it_says_that_it_does() {
        let of = |status: u16, grpc: Option<&str>| {
            let mut response = Response::builder().status(status);
            if let Some(code) = grpc {
                response = response.header("grpc-status", code);
            }
            verdict(&response.body(()).unwrap())
        };
        for status in [500, 502, 503, 504] {
            assert_eq!(of(status, None), Verdict::Failed, "{status}");
        }
        for status in [200, 404, 421, 429, 501, 505] {
            assert_eq!(of(status, None), Verdict::Served, "{status}");
        }
        assert_eq!(of(200, Some("13")), Verdict::Failed);
        assert_eq!(of(200, Some("14")), Verdict::Failed);
        assert_eq!(of(200, Some("0")), Verdict::Served);
        assert_eq!(of(200, Some("3")), Verdict::Served);

        let store_error = Response::builder().status(502).header(STORE_ERROR, "1").body(());
        assert_eq!(verdict(&store_error.unwrap()), Verdict::Served);
    }

    #[test]
    fn a_store_error_is_no_evidence_and_a_full_task_is_told_from_a_broken_one() {
        for (status, (name, value), expected) in [
            (200, ("x", ""), Some(AnswerKind::Timed)),
            (404, ("x", ""), Some(AnswerKind::Untimed)),
            (500, ("x", ""), Some(AnswerKind::Failed)),
            (503, ("x", ""), Some(AnswerKind::Unavailable)),
            (200, ("grpc-status", "13"), Some(AnswerKind::Failed)),
            (200, ("grpc-status", "14"), Some(AnswerKind::Unavailable)),
            (502, ("mandoline-store-error", "1"), None),
            (503, ("mandoline-store-error", "1"), None),
        ] {
            let response = Response::builder().status(status).header(name, value).body(());
            assert_eq!(answer_kind(&response.unwrap(), true), expected, "{status} {name}");
        }
    }

    #[test]
    fn the_end_of_an_answer_says_how_the_call_went() {
        let of = |code: &'static str| {
            let code = HeaderValue::from_static(code);
            of_trailers(&HeaderMap::from_iter([("grpc-status".parse().unwrap(), code)]))
        };
        assert_eq!((of("0"), of("5")), (Verdict::Served, Verdict::Served));
        assert_eq!((of("13"), of("14")), (Verdict::Failed, Verdict::Failed));
        assert_eq!(of_trailers(&HeaderMap::new()), Verdict::Failed);
    }
}
