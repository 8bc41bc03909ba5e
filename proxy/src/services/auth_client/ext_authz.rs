//! Calls an auth service by Envoy's gRPC protocol `ext_authz`.
//!
//! The proxy does not send `destination`, the port and certificate of `source`,
//! `context_extensions` or the body. It obeys `headers_to_remove`, except for `Host`, the headers
//! that frame a message, and its own. Of `headers` it passes on those in `claims`, and of
//! `response_headers_to_add` only `Set-Cookie`. It ignores `query_parameters_to_set`,
//! `query_parameters_to_remove` and `dynamic_metadata`.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{StatusCode, Version};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::{UserError, chain};
use mandoline_proto::external::envoy_auth::authorization_client::AuthorizationClient;
use mandoline_proto::external::envoy_auth::{
    self as pb, AttributeContext, CheckRequest, CheckResponse, DeniedHttpResponse,
    HeaderValueOption, HttpAttributes, HttpRequest, Peer, SocketAddress, Timestamp,
};
use tonic::transport::{Channel, Endpoint};

use crate::config::headers::FieldName;
use crate::identity::auth_method::{AcceptedHead, AuthServiceError, AuthVerdict, RequestHead};
use crate::own_responses::refusals::ReadyResponse;
use crate::services::auth_client::{DENIAL_MAX_BYTES, accepted_head, strip_body_headers};

/// A client of one service. Its channel connects again by itself.
pub(super) struct ExtAuthzClient(AuthorizationClient<Channel>);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

impl ExtAuthzClient {
    pub(super) fn new(address: &Address) -> Result<Self, UserError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
            UserError::new(format!("{address} is no address of an auth service")).because(error)
        })?;
        // Without these, a host that has vanished would be waited for until TCP gives up.
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT);
        let client = AuthorizationClient::new(endpoint.connect_lazy());
        Ok(Self(client.max_decoding_message_size(2 * DENIAL_MAX_BYTES)))
    }

    pub(super) async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let request = CheckRequest { attributes: Some(attributes(head)) };
        let response = self.0.clone().check(request).await;
        let response = response.map_err(|status| AuthServiceError::Unavailable(chain(&status)))?;
        Ok(verdict(response.into_inner()))
    }
}

fn attributes(head: RequestHead) -> AttributeContext {
    let RequestHead { method, target, version, mut headers, host, is_https, client } = head;
    strip_body_headers(&mut headers);
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let mut lines = BTreeMap::<String, String>::new();
    for (name, value) in &headers {
        let line = lines.entry(name.as_str().to_owned()).or_default();
        if !line.is_empty() {
            line.push(',');
        }
        line.push_str(&text(value));
    }
    let scheme = if is_https { "https" } else { "http" };
    // Envoy has these among the headers, and policies look for them there.
    for (name, value) in [
        (":method", method.to_string()),
        (":path", target.to_string()),
        (":authority", text(&host)),
        (":scheme", scheme.to_owned()),
        ("x-forwarded-proto", scheme.to_owned()),
    ] {
        lines.insert(name.to_owned(), value);
    }
    let address = SocketAddress { address: client.to_canonical().to_string() };
    let http = HttpRequest {
        id: headers.get("x-request-id").map(text).unwrap_or_default(),
        method: method.to_string(),
        headers: lines,
        path: target.to_string(),
        host: text(&host),
        scheme: scheme.to_owned(),
        size: -1,
        protocol: if version == Version::HTTP_2 { "HTTP/2" } else { "HTTP/1.1" }.to_owned(),
    };
    AttributeContext {
        source: Some(Peer { address: Some(pb::Address { socket_address: Some(address) }) }),
        request: Some(HttpAttributes { time: Some(now()), http: Some(http) }),
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanos: since.subsec_nanos() as i32 }
}

/// Only a status of zero lets a request pass. A missing one is zero, as in Envoy.
fn verdict(response: CheckResponse) -> AuthVerdict {
    if response.status.is_none_or(|status| status.code == 0) {
        let ok = response.ok_response.unwrap_or_default();
        // Framing headers and the proxy's own headers cannot be removed.
        let removed = ok.headers_to_remove.iter();
        let removed = removed.filter_map(|name| Some(name.parse::<FieldName>().ok()?.0.0));
        return AuthVerdict::Allowed(AcceptedHead {
            removed: removed.collect(),
            ..accepted_head(header_map(ok.headers), &header_map(ok.response_headers_to_add))
        });
    }
    let DeniedHttpResponse { status, headers, body } = response.denied_response.unwrap_or_default();
    let code = status.and_then(|status| u16::try_from(status.code).ok());
    let status = code.and_then(|code| StatusCode::from_u16(code).ok());
    // The client needs a final response, so 1xx is not allowed.
    let status = status.filter(|status| !status.is_informational());
    let mut headers = header_map(headers);
    strip_body_headers(&mut headers);
    AuthVerdict::Denied(Box::new(ReadyResponse {
        status: status.unwrap_or(StatusCode::FORBIDDEN),
        headers,
        body: Bytes::from(body),
    }))
}

/// Returns the headers that are valid.
fn header_map(options: Vec<HeaderValueOption>) -> HeaderMap {
    let mut map = HeaderMap::new();
    for pb::HeaderValue { key, value, raw_value } in options.into_iter().flat_map(|one| one.header)
    {
        let value = if value.is_empty() { raw_value } else { value.into() };
        if let (Ok(name), Ok(value)) =
            (HeaderName::try_from(key), HeaderValue::from_maybe_shared(value))
        {
            map.append(name, value);
        }
    }
    map
}
