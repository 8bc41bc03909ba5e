//! Makes sure that the server reads a request's head as the gate does. Otherwise a caller could
//! reach the hook, or another key than the one that the gate has admitted.

use http::Version;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use mandoline::http::forwarding::asked_upgrade;
use mandoline::http::headers::{lists, looks_like, strip_hop_by_hop};
use mandoline::http::key::KeyFrom;
use mandoline::http::rejection::is_grpc;
use mandoline_upstream::request_head::{
    InvalidHead, check_framing, checked_host, convert_to_origin_form, is_cgi_path_variable,
};

/// Frameworks that support the rewrites of IIS take the path from these headers.
const REWRITTEN_URLS: [&str; 2] = ["x-original-url", "x-rewrite-url"];
/// Some frameworks join these headers and the path into a URL, and then parse that URL.
const URL_PARTS: [&str; 3] = ["x-forwarded-proto", "x-forwarded-host", "x-forwarded-port"];

/// Rejects a malformed head, as the proxy does. Afterwards the target is a path, and only `Host`
/// names the host.
pub(super) fn normalize(head: &mut Parts, has_body: bool) -> Result<(), InvalidHead> {
    check_framing(head)?;
    check_upgrade(head, has_body)?;
    let host = match checked_host(head) {
        // A gRPC client sends the name of its target as the authority. With a custom resolver that
        // name need not be a host, so the call goes on without it.
        Err(_) if head.version == Version::HTTP_2 && is_grpc(&head.headers) => {
            HeaderValue::from_static("")
        }
        checked => checked?,
    };
    convert_to_origin_form(head)?;
    if host.is_empty() {
        // A server might build the URL `http:///a/b`, which parsers read as the path `/b` at the
        // host `a`. Without the header, hyper sends the server's own address.
        head.headers.remove(header::HOST);
    } else {
        head.headers.insert(header::HOST, host);
    }
    Ok(())
}

/// A server may ignore the length of a request for a WebSocket, and take its body for the next
/// request.
fn check_upgrade(head: &Parts, has_body: bool) -> Result<(), InvalidHead> {
    let is_socket = head.version == Version::HTTP_11
        && lists(head.headers.get_all(header::UPGRADE), "websocket");
    if is_socket && (has_body || asked_upgrade(head).is_none()) {
        return Err(InvalidHead::Malformed(
            "the request for a WebSocket is invalid: send Connection: Upgrade, and no body",
        ));
    }
    Ok(())
}

/// Checks that the key is not in a header that `Connection` names, since those end at the gate.
pub(super) fn check_key_is_forwarded(head: &Parts, key: &KeyFrom) -> Result<(), InvalidHead> {
    let options = head.headers.get_all(header::CONNECTION);
    if !head.headers.keys().any(|name| lists(&options, name.as_str())) {
        return Ok(());
    }
    let mut forwarded = head.clone();
    strip_hop_by_hop(&mut forwarded.headers);
    if key.find(&forwarded).ok() == key.find(head).ok() {
        return Ok(());
    }
    Err(InvalidHead::Malformed("Connection names the header with the key: leave that name out"))
}

/// Removes the headers that would make some servers serve another path than the request's.
pub(super) fn remove_path_overrides(headers: &mut HeaderMap) {
    let overrides = headers.iter().filter(|(name, value)| overrides_path(name, value));
    let names: Vec<HeaderName> = overrides.map(|(name, _)| name.clone()).collect();
    for name in names {
        headers.remove(name);
    }
}

fn overrides_path(name: &HeaderName, value: &HeaderValue) -> bool {
    let is_among = |names: &[&str]| names.iter().any(|known| looks_like(name, known));
    if is_among(&URL_PARTS) {
        return value.is_empty() || value.as_bytes().iter().any(|byte| b"/\\?#".contains(byte));
    }
    is_cgi_path_variable(name) || is_among(&REWRITTEN_URLS)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn only_a_grpc_call_goes_on_without_its_invalid_authority() {
        let head_with = |content_type: &str| {
            let request = Request::post("http://a,b/kv.Kv/Get").version(Version::HTTP_2);
            let request = request.header("host", "a/_keys?").header("content-type", content_type);
            request.body(()).unwrap().into_parts().0
        };
        assert!(normalize(&mut head_with("text/plain"), true).is_err());

        let mut call = head_with("application/grpc");
        normalize(&mut call, true).unwrap();
        assert_eq!(call.uri.to_string(), "/kv.Kv/Get");
        assert!(!call.headers.contains_key(header::HOST));
    }
}
