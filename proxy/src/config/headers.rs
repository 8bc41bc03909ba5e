//! Rules that set and remove headers of requests and responses.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use http::header::{self, HeaderName};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use serde::Deserialize;

use crate::template::{TemplatePart, parse_template};

/// Changes to the headers of a request or response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "head"))]
#[cfg_attr(test, schemars(description = "Changes to the headers of a request or a response."))]
pub struct HeaderRules {
    /// The headers to remove, before any is set.
    pub remove: Vec<FieldName>,
    /// The headers to set. A value can contain placeholders such as `{client}`.
    pub set: BTreeMap<FieldName, HeaderTemplate>,
}

/// A header that rules may change. Headers for framing, routing and forwarding are excluded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldName(pub HeaderKey);

/// A header name with an order, for use in maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderKey(pub HeaderName);

impl Ord for HeaderKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.as_str().cmp(other.0.as_str())
    }
}

impl PartialOrd for HeaderKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

read_from_text!(FieldName, HeaderTemplate);

/// The value of a header: text with request values in braces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderTemplate(pub Vec<TemplatePart<TemplateValue>>);

/// A value of the request, for use in templates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateValue {
    /// The client's `x-request-id` if it is well-formed, or else a new unique ID of 32 hex digits.
    RequestId,
    /// The client's address.
    Client,
    /// The subject of the client's certificate, such as `CN=shop, O=Example`. Empty without a
    /// certificate.
    ClientSubject,
    /// The names in the client's certificate, such as `URI:spiffe://example.org/shop, DNS:shop`.
    /// Empty without a certificate.
    ClientNames,
    /// The requested host.
    Host,
    /// The name of the route.
    Route,
    /// The slice key, in 16 hex digits.
    Key,
    /// The translation of the key by the route's lookup. A byte that no header can hold is written
    /// as `%` and two hex digits. Empty without a lookup.
    Translation,
    /// The name of the task that gets the request.
    Task,
    /// The generation of the assignment that named the task.
    Generation,
}

/// The name of each value in a template.
const VALUES: [(TemplateValue, &str); 10] = [
    (TemplateValue::RequestId, "request_id"),
    (TemplateValue::Client, "client"),
    (TemplateValue::ClientSubject, "client_subject"),
    (TemplateValue::ClientNames, "client_names"),
    (TemplateValue::Host, "host"),
    (TemplateValue::Route, "route"),
    (TemplateValue::Key, "key"),
    (TemplateValue::Translation, "translation"),
    (TemplateValue::Task, "task"),
    (TemplateValue::Generation, "generation"),
];

/// Headers that rules must not change: for framing, for a single hop, and between proxies.
const FIXED: [HeaderName; 11] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
    header::EXPECT,
    header::HOST,
    header::VIA,
    header::FORWARDED,
    HeaderName::from_static("keep-alive"),
];

impl TextForm for FieldName {
    const PATTERN: Option<&str> = Some(r"^[A-Za-z0-9!#$%&'*+.^_`|~-]+$");
}

impl FromStr for FieldName {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let name = HeaderName::try_from(text);
        let name = name.map_err(|_| InvalidText::new(text, "is not a valid header name"))?;
        if FIXED.contains(&name) || name.as_str().starts_with("mandoline-") {
            let why = format!("{name} is set by the proxy itself and cannot be changed");
            return Err(InvalidText(why));
        }
        Ok(Self(HeaderKey(name)))
    }
}

const NOT_A_TEMPLATE: &str =
    "is not a valid template: write text with values in braces, and write a literal brace twice";

impl TextForm for HeaderTemplate {}

impl FromStr for HeaderTemplate {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let bad = || InvalidText::new(text, NOT_A_TEMPLATE);
        if text.bytes().any(|b| !(b == b' ' || b.is_ascii_graphic())) {
            return Err(bad());
        }
        let value = |name: &str| {
            let value = VALUES.iter().find(|(_, known)| *known == name);
            value.map(|(value, _)| *value).ok_or_else(|| {
                let all = VALUES.map(|(_, name)| format!("{{{name}}}")).join(", ");
                InvalidText(format!("{{{name}}} is not a known value: use one of {all}"))
            })
        };
        parse_template(text, value, bad).map(Self)
    }
}

impl fmt::Display for FieldName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_have_text_and_values() {
        let read = |text: &str| text.parse::<HeaderTemplate>().map(|HeaderTemplate(pieces)| pieces);
        let text = |text: &str| TemplatePart::Text(text.into());
        assert_eq!(read(""), Ok(vec![]));
        assert_eq!(read("plain"), Ok(vec![text("plain")]));
        assert_eq!(
            read("a {client}{key}-{{x}}"),
            Ok(vec![
                text("a "),
                TemplatePart::Value(TemplateValue::Client),
                TemplatePart::Value(TemplateValue::Key),
                text("-{x}")
            ])
        );
        let unknown = read("{clinet}").unwrap_err().to_string();
        assert!(unknown.starts_with("{clinet} is not a known value: use one of {request_id}, "));
        for bad in ["{", "}", "a{client", "a}b", "line\nbreak", "caf\u{e9}"] {
            let error = read(bad).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{bad:?} is not a valid template")), "{error}");
        }
    }

    #[test]
    fn what_frames_a_message_cannot_be_changed() {
        assert!("x-owner".parse::<FieldName>().is_ok());
        assert!("a b".parse::<FieldName>().is_err());
        for fixed in ["Content-Length", "transfer-encoding", "via", "mandoline-hops", "host"] {
            let error = fixed.parse::<FieldName>().unwrap_err().to_string();
            assert!(error.ends_with("is set by the proxy itself and cannot be changed"), "{error}");
        }
    }
}
