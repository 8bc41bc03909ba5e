//! Texts of a route in place of the proxy's own errors.

use std::collections::BTreeMap;
use std::str::FromStr;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use serde::Deserialize;
use serde_json::json;

use crate::preferences::weighted;

/// Texts for the errors of the proxy, by status. Clients that accept JSON get an object with the
/// text (RFC 9457).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(transparent)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct ErrorTexts(BTreeMap<ErrorStatus, String>);

/// A status such as `404`, or all of a class, such as `5xx`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ErrorStatus {
    One(u16),
    Class(u16),
}

read_from_text!(ErrorStatus);

impl TextForm for ErrorStatus {
    const PATTERN: Option<&str> = Some(r"^([45][0-9][0-9]|4xx|5xx)$");
}

impl FromStr for ErrorStatus {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        match (text, text.parse()) {
            ("4xx", _) => Ok(Self::Class(4)),
            ("5xx", _) => Ok(Self::Class(5)),
            (_, Ok(status @ 400..=599)) => Ok(Self::One(status)),
            _ => {
                Err(InvalidText::new(text, "is no status of an error: use 400 to 599, 4xx or 5xx"))
            }
        }
    }
}

impl ErrorTexts {
    /// Gives an error of the proxy the text of the route, in the form that the client prefers.
    ///
    /// If the route has no text or one in HTML, the `detail` of a JSON error is the proxy's own
    /// text.
    pub(crate) fn apply(&self, request_headers: &HeaderMap, response: &mut Response<Bytes>) {
        let status = response.status();
        if !status.is_client_error() && !status.is_server_error() {
            return;
        }
        let code = status.as_u16();
        let custom = [ErrorStatus::One(code), ErrorStatus::Class(code / 100)];
        let custom = custom.iter().find_map(|status| self.0.get(status));
        let (kind, text) = match custom {
            _ if accepts_json(request_headers) => {
                let custom = custom.filter(|text| !is_html(text));
                ("application/problem+json", problem(status, custom, response.body()))
            }
            Some(text) if is_html(text) => ("text/html; charset=utf-8", text.clone()),
            Some(text) => ("text/plain; charset=utf-8", text.clone()),
            None => return,
        };
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        *response.body_mut() = text.into();
    }
}

fn accepts_json(request_headers: &HeaderMap) -> bool {
    weighted(request_headers, header::ACCEPT)
        .any(|(kind, weight)| weight > 0 && kind.to_ascii_lowercase().ends_with("json"))
}

fn is_html(text: &str) -> bool {
    text.starts_with('<')
}

fn problem(status: StatusCode, custom: Option<&String>, default_text: &Bytes) -> String {
    let default_text = String::from_utf8_lossy(default_text);
    let text = custom.map_or_else(|| default_text.trim(), |custom| custom.trim());
    let title = status.canonical_reason().unwrap_or_default();
    json!({"status": status.as_u16(), "title": title, "detail": text}).to_string()
}
