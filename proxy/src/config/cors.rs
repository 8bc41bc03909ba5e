//! The pages of other origins that may read the responses of a route: CORS, by the Fetch standard.

use std::str::FromStr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text::Text;
use mandoline_config_values::text_form::TextForm;
use mandoline_config_values::units::HumanDuration;
use serde::Deserialize;

use crate::own_responses::refusals::ReadyResponse;

/// The pages of other origins that may read responses. Browsers ask before they send most requests
/// of such pages, and the proxy answers them itself.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "cors"))]
pub struct CorsConfig {
    /// The origins, such as `https://app.example`, `https://*.app.example`, or `*` for all.
    #[cfg_attr(test, schemars(length(min = 1)))]
    pub origins: Vec<CorsOrigin>,
    /// Whether browsers may send cookies. This needs named origins.
    #[serde(default)]
    pub credentials: bool,
    /// Further response headers that pages may read.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Vec<crate::config::headers::FieldName>"))]
    pub expose: Vec<Text<HeaderName>>,
    /// How long browsers cache a preflight. Without it, most use 5s.
    pub max_age: Option<HumanDuration>,
}

/// The origin of a page, such as `https://app.example`. `https://*.app.example` stands for all
/// hosts below that one, and `*` for all origins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorsOrigin(HeaderValue);

read_from_text!(CorsOrigin);

impl TextForm for CorsOrigin {
    const NAME: Option<&str> = Some("origin");
    const ABOUT: &str =
        "A scheme and a host with an optional port, such as `https://app.example`, or `*`.";
    const PATTERN: Option<&str> =
        Some(r"^(\*|[A-Za-z][A-Za-z0-9+.-]*://(\*\.)?[A-Za-z0-9._:\[\]-]+)$");
}

impl FromStr for CorsOrigin {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let (scheme, host) = text.split_once("://").unwrap_or_default();
        // `*.com` would admit the pages of strangers.
        let host = host.strip_prefix("*.").filter(|domain| domain.contains('.')).unwrap_or(host);
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
        let is_origin = !scheme.is_empty() && !host.is_empty() && host.bytes().all(allowed);
        let origin = text.to_ascii_lowercase();
        // Browsers leave out the usual port.
        let default_port = if scheme.eq_ignore_ascii_case("https") { ":443" } else { ":80" };
        let value =
            HeaderValue::try_from(origin.strip_suffix(default_port).unwrap_or(&origin)).ok();
        let what = "is not an origin: use one such as https://app.example or https://*.app.example, without a path, or *";
        match value {
            Some(value) if text == "*" || is_origin => Ok(Self(value)),
            _ => Err(InvalidText::new(text, what)),
        }
    }
}

impl CorsOrigin {
    fn admits(&self, origin: &HeaderValue) -> bool {
        let Some((scheme, domain)) = self.0.to_str().ok().and_then(|own| own.split_once("://*"))
        else {
            return self.0 == origin;
        };
        let host = origin.to_str().ok().and_then(|it| it.strip_prefix(scheme)?.strip_prefix("://"));
        let is_name = |b: u8| b.is_ascii_alphanumeric() || b"-._".contains(&b);
        let below = host.and_then(|host| host.strip_suffix(domain));
        below.is_some_and(|below| !below.is_empty() && below.bytes().all(is_name))
    }
}

impl CorsConfig {
    /// Returns the reason if the settings cannot work.
    pub(super) fn fault(&self) -> Option<&'static str> {
        if self.origins.is_empty() {
            return Some("has no origins: name at least one");
        }
        if self.allows_all() && self.credentials {
            return Some(
                "lets every page use the cookies of its visitors: name the origins, or remove credentials",
            );
        }
        None
    }

    fn allows_all(&self) -> bool {
        self.origins.iter().any(|CorsOrigin(origin)| origin == "*")
    }

    /// Sets the headers that let the page of this origin read a response. Removes the task's own
    /// values of these headers.
    pub(crate) fn apply(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        for name in [
            header::ACCESS_CONTROL_ALLOW_ORIGIN,
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
        ] {
            headers.remove(name);
        }
        let allowed = if self.allows_all() {
            HeaderValue::from_static("*")
        } else {
            headers.append(header::VARY, HeaderValue::from_static("origin"));
            let known = origin.filter(|origin| self.origins.iter().any(|it| it.admits(origin)));
            let Some(origin) = known else { return };
            origin.clone()
        };
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        if self.credentials {
            let yes = HeaderValue::from_static("true");
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, yes);
        }
        for Text(name) in &self.expose {
            headers.append(header::ACCESS_CONTROL_EXPOSE_HEADERS, name.clone().into());
        }
    }

    /// Returns the response to a preflight request. It allows the requested method, which the route
    /// has matched, and the requested headers, which the task will check.
    pub(crate) fn preflight_response(&self, request_headers: &HeaderMap) -> ReadyResponse {
        let mut headers = HeaderMap::new();
        for (allowed, requested) in [
            (header::ACCESS_CONTROL_ALLOW_METHODS, header::ACCESS_CONTROL_REQUEST_METHOD),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, header::ACCESS_CONTROL_REQUEST_HEADERS),
        ] {
            if let Some(requested) = request_headers.get(requested) {
                headers.insert(allowed, requested.clone());
            }
        }
        if let Some(HumanDuration(length)) = self.max_age {
            headers.insert(header::ACCESS_CONTROL_MAX_AGE, length.as_secs().into());
        }
        ReadyResponse { status: StatusCode::NO_CONTENT, headers, body: Default::default() }
    }
}

/// Returns the method that a page wants to use, if this is a preflight request.
pub(crate) fn requested_method(head: &Parts) -> Option<Method> {
    if head.method != Method::OPTIONS || !head.headers.contains_key(header::ORIGIN) {
        return None;
    }
    let method = head.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    Method::from_bytes(method.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_hosts_below_a_domain() {
        let wildcard: CorsOrigin = "https://*.app.example".parse().unwrap();
        let admits = |origin| wildcard.admits(&HeaderValue::from_static(origin));
        assert!(admits("https://pr-7.app.example") && admits("https://a.b.app.example"));
        for other in [
            "https://app.example",
            "https://myapp.example",
            "http://a.app.example",
            "https://a.app.example:8443",
            "https://a.app.example.org",
            "https://other.example/.app.example",
        ] {
            assert!(!admits(other), "{other}");
        }
        for bad in ["https://*", "https://*.com", "https://a.*.example", "https://*a.b.example"] {
            assert!(bad.parse::<CorsOrigin>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_origin_has_a_scheme_and_no_path() {
        let usual = |text: &str| text.parse::<CorsOrigin>().unwrap();
        assert_eq!(usual("https://App.example:443"), usual("https://app.example"));
        for good in ["*", "https://app.example", "http://localhost:3000", "http://[::1]:80"] {
            assert!(good.parse::<CorsOrigin>().is_ok(), "{good}");
        }
        for bad in ["", "null", "app.example", "https://", "https://a/", "https://a b", "://a"] {
            assert!(bad.parse::<CorsOrigin>().is_err(), "{bad}");
        }
    }
}
