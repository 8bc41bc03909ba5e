//! The addresses of services and tables that the proxy asks by HTTP, and requests to them.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::chain;

use crate::dial::{ConnectError, HttpVersion, dial};
use crate::tls::UpstreamTls;
use crate::transport::Endpoint;

/// The URL of a service, such as `https://login.example.com/keys.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceUrl {
    text: Box<str>,
    /// True for `https`.
    pub is_secure: bool,
    /// The address to connect to.
    pub endpoint: Endpoint,
    /// The value of the header `Host`.
    pub host: HeaderValue,
    /// The path with the query.
    pub target: Uri,
}

impl FromStr for ServiceUrl {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let what = "is not a URL: use one such as https://login.example.com/keys.json";
        let bad = || InvalidText::new(text, what);
        let (is_secure, endpoint, host, target) = split_url(text).ok_or_else(bad)?;
        // `Uri` rejects a placeholder such as <tenant>, but would silently drop a fragment.
        if text.contains('#') {
            return Err(bad());
        }
        let target = target.parse::<Uri>().map_err(|_| bad())?;
        Ok(Self { text: text.into(), is_secure, endpoint, host, target })
    }
}

impl fmt::Display for ServiceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

/// Splits a URL: whether it needs TLS, the address, the host as text, and the rest, which begins
/// with `/`.
fn split_url(text: &str) -> Option<(bool, Endpoint, HeaderValue, String)> {
    let (scheme, rest) = text.split_once("://")?;
    let (is_secure, port) = match scheme {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return None,
    };
    let (host, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let with_port = host.parse().or_else(|_| format!("{host}:{port}").parse::<Address>());
    let target = if target.starts_with('/') { target.to_owned() } else { format!("/{target}") };
    Some((is_secure, with_port.ok()?.into(), HeaderValue::from_str(host).ok()?, target))
}

/// A connection for requests without a body, one at a time.
pub type HttpConnection = SendRequest<Empty<Bytes>>;

/// Opens a connection.
pub async fn connect(
    endpoint: &Endpoint,
    tls: Option<&UpstreamTls>,
) -> Result<HttpConnection, ConnectError> {
    let (io, _) = dial(endpoint, tls, HttpVersion::Http1).await?;
    let handshake = http1::handshake(TokioIo::new(io)).await;
    let (sender, connection) = handshake.map_err(|_| ConnectError::Closed(endpoint.clone()))?;
    tokio::spawn(async move {
        // The request reports the error.
        let _result = connection.await;
    });
    Ok(sender)
}

/// Fetches a file of up to `max_bytes` bytes. Redirects are not followed.
pub async fn http_get(
    url: &ServiceUrl,
    tls: Option<&UpstreamTls>,
    accept: &'static str,
    max_bytes: usize,
) -> Result<Bytes, String> {
    let mut connection = connect(&url.endpoint, tls).await.map_err(|error| chain(&error))?;
    let request = Request::get(url.target.clone())
        .header(header::HOST, &url.host)
        .header(header::USER_AGENT, HeaderValue::from_static("mandoline-proxy"))
        .header(header::ACCEPT, HeaderValue::from_static(accept))
        .header(header::CONNECTION, HeaderValue::from_static("close"))
        .body(Empty::new())
        .expect("all parts of the request are valid");
    let response = connection.send_request(request).await;
    let response = response.map_err(|error| format!("the connection broke: {}", chain(&error)))?;
    if response.status() != StatusCode::OK {
        return Err(format!("it answers {}", response.status()));
    }
    let body = Limited::new(response.into_body(), max_bytes).collect().await;
    Ok(body.map_err(|error| format!("its answer cannot be read: {error}"))?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_service() {
        for (url, endpoint, target) in [
            ("http://127.0.0.1:9/keys?a=b", "127.0.0.1:9", "/keys?a=b"),
            ("https://login.example.com", "login.example.com:443", "/"),
            ("https://[::1]?x", "[::1]:443", "/?x"),
        ] {
            let url: ServiceUrl = url.parse().unwrap();
            assert_eq!((&*url.endpoint.to_string(), &*url.target.to_string()), (endpoint, target));
        }
        for bad in [
            "",
            "a.org/keys",
            "ftp://a/",
            "http:///",
            "http://a/<tenant>/keys",
            "http://a/#b",
            "http://a/b c",
        ] {
            assert!(bad.parse::<ServiceUrl>().is_err(), "{bad}");
        }
    }
}
