//! The timeout that a gRPC client sends:
//! <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use mandoline::http::grpc_timeout;
use mandoline::http::rejection::is_grpc;

/// Returns the client's timeout, if the request is gRPC and has one.
pub(crate) fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    is_grpc(headers).then(|| grpc_timeout::of(headers))?
}

/// Tells the task how much time is left.
pub(crate) fn set_timeout(headers: &mut HeaderMap, left: Duration) {
    // The value has at most eight digits. It is rounded down, so the task never waits longer than
    // the client.
    let text = match left.as_micros() {
        micros @ 0..=99_999_999 => format!("{micros}u"),
        _ => format!("{}m", left.as_millis().min(99_999_999)),
    };
    headers.insert(TIMEOUT, HeaderValue::try_from(text).expect("digits and a letter fit a header"));
}

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout_of(kind: &'static str, timeout: &'static str) -> Option<Duration> {
        let mut headers = HeaderMap::new();
        headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static(kind));
        headers.insert(TIMEOUT, HeaderValue::from_static(timeout));
        client_timeout(&headers)
    }

    #[test]
    fn a_client_of_grpc_says_how_long_it_waits() {
        let one = Some(Duration::from_secs(1));
        assert_eq!(timeout_of("application/grpc", "1S"), one);
        assert_eq!(timeout_of("application/grpc+proto", "1S"), one);
        assert_eq!(timeout_of("application/grpc; x=1", "1S"), one);
        assert_eq!(timeout_of("application/grpc-web", "1S"), None);
        assert_eq!(timeout_of("text/plain", "1S"), None);
    }

    #[test]
    fn what_is_left_is_said_in_eight_digits_and_reads_back() {
        for (left, text) in [
            (Duration::ZERO, "0u"),
            (Duration::from_millis(1_500), "1500000u"),
            (Duration::from_secs(500), "500000m"),
            (Duration::MAX, "99999999m"),
        ] {
            let mut headers = HeaderMap::new();
            set_timeout(&mut headers, left);
            assert_eq!(headers[TIMEOUT], text);
            assert!(grpc_timeout::of(&headers).is_some());
        }
    }
}
