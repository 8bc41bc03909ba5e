//! Control headers: what a task's response asks of the proxy. Routes that trust their tasks obey
//! them. Clients never see them.
//!
//! A header that is invalid, or that its route does not obey, is removed and counted in
//! `mandoline_proxy_control_headers_ignored`. It is not logged, because any response may have one.
//! A hold is for the key after its lookup, and its requests count against the limits for held
//! requests.

use std::time::Duration;

use http::Response;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use mandoline::http::headers::{has_rare, remove_rare};
use mandoline_http_cache::groups::{CACHE_GROUP_INVALIDATION, groups};
use sfparse::{Parser, Value};

use crate::hold::service_holds::SERVICE_HOLD_MAX;
use crate::metrics::counters::CounterId;
use crate::stages::incoming_request::{Admitted, IncomingRequest, Keyed};
use crate::upstreams::pool::upstream::ResponseBody;

/// For how many seconds later requests for the same key must wait.
static HOLD: HeaderName = HeaderName::from_static("mandoline-hold");

/// Carries out what a task's response asks for.
pub(crate) async fn obey(
    request: &IncomingRequest,
    admitted: &Admitted,
    keyed: &Keyed,
    response: &mut Response<ResponseBody>,
) {
    if let Some(value) = remove_rare(response.headers_mut(), &HOLD) {
        let length = seconds(&value).filter(|_| admitted.route.options().control_headers);
        let holds = &request.worker.pauses.registry().service_holds;
        let is_set = length.is_some_and(|length| holds.set(&admitted.job.name, keyed.key, length));
        if !is_set {
            request.worker.counters.count(CounterId::IgnoredControls);
        }
    }
    let is_change = !request.head.method.is_safe()
        && (response.status().is_success() || response.status().is_redirection());
    if is_change && has_rare(response.headers(), &CACHE_GROUP_INVALIDATION) {
        forget_groups(request, admitted, response.headers()).await;
    }
}

/// Forgets the responses that a change has made invalid.
///
/// This proxy forgets them before the client gets its response. Other proxies hear of it later.
async fn forget_groups(request: &IncomingRequest, admitted: &Admitted, response: &HeaderMap) {
    let Some(cache) = &request.setup.config.services.cache else { return };
    if admitted.route.cache.is_none() && !admitted.route.options().control_headers {
        return request.worker.counters.count(CounterId::IgnoredControls);
    }
    // The client knows this host.
    let host = request.client.forwarded_host().unwrap_or(&admitted.host.0);
    if let Ok(host) = host.to_str() {
        cache.purge_groups(host, groups(response, &CACHE_GROUP_INVALIDATION)).await;
    }
}

/// Reads a number of seconds, as an item of RFC 9651.
fn seconds(value: &HeaderValue) -> Option<Duration> {
    let mut parser = Parser::new(value.as_bytes());
    let seconds = match parser.parse_item().ok()?? {
        Value::Integer(seconds) => Duration::from_secs(seconds.try_into().ok()?),
        // At most three digits follow the point.
        Value::Decimal { numer, denom } => {
            let thousandths = numer.checked_mul(1_000)? / denom;
            Duration::from_millis(thousandths.try_into().ok()?)
        }
        _ => return None,
    };
    // Nothing may follow.
    matches!(parser.parse_item(), Ok(None)).then(|| seconds.min(SERVICE_HOLD_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_is_a_number_of_seconds() {
        for (text, expected) in [
            ("5", Some(5_000)),
            ("0.25", Some(250)),
            ("5;a=b", Some(5_000)),
            ("0", Some(0)),
            ("3600", Some(60_000)),
            ("-5", None),
            ("\"5\"", None),
            ("5 s", None),
            ("5, 6", None),
            ("", None),
        ] {
            let read = seconds(&HeaderValue::from_static(text));
            assert_eq!(read, expected.map(Duration::from_millis), "{text}");
        }
    }
}
