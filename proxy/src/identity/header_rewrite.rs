//! Applies a route's header rules to requests and responses.

use std::fmt::Write as _;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use mandoline::{Generation, SliceKey};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use rand::Rng;
use rand_xoshiro::SplitMix64;

use crate::config::headers::{FieldName, HeaderKey, HeaderRules, HeaderTemplate, TemplateValue};
use crate::identity::client::{ClientInfo, Host};
use crate::template::TemplatePart;

/// The values of one request for use in templates.
#[derive(Clone, Copy)]
pub(crate) struct RequestValues<'a> {
    pub(crate) request_id: &'a HeaderValue,
    pub(crate) client: &'a ClientInfo,
    pub(crate) host: &'a Host,
    pub(crate) route: &'a str,
    pub(crate) key: Option<SliceKey>,
    pub(crate) translation: Option<&'a [u8]>,
    pub(crate) task: Option<&'a HeaderValue>,
    pub(crate) generation: Generation,
}

impl HeaderRules {
    /// Returns true if a template uses this value.
    pub(crate) fn uses(&self, value: TemplateValue) -> bool {
        self.set.values().any(|template| template.0.contains(&TemplatePart::Value(value)))
    }

    /// Returns true if a rule sets or removes this header.
    pub(crate) fn changes(&self, name: &HeaderName) -> bool {
        self.remove
            .iter()
            .chain(self.set.keys())
            .any(|FieldName(HeaderKey(changed))| changed == name)
    }

    /// Applies the rules to the headers.
    pub(crate) fn apply(&self, headers: &mut HeaderMap, values: &RequestValues<'_>) {
        for FieldName(HeaderKey(name)) in &self.remove {
            headers.remove(name);
        }
        for (FieldName(HeaderKey(name)), template) in &self.set {
            headers.insert(name.clone(), values.fill(template));
        }
    }

    /// Adds the headers that the rules set to a response of the proxy itself. Existing headers are
    /// not replaced.
    ///
    /// `{task}` and `{translation}` are empty there.
    pub(crate) fn add_to_own(&self, headers: &mut HeaderMap, values: &RequestValues<'_>) {
        for (FieldName(HeaderKey(name)), template) in &self.set {
            if !describes_content(name) && !headers.contains_key(name) {
                headers.insert(name.clone(), values.fill(template));
            }
        }
    }
}

/// Returns true if a header is about the content of tasks. On an error it would make caches keep
/// it, or clients misread it.
fn describes_content(name: &HeaderName) -> bool {
    let is_of_content = matches!(
        *name,
        header::CONTENT_TYPE
            | header::CONTENT_ENCODING
            | header::CONTENT_DISPOSITION
            | header::ETAG
            | header::LAST_MODIFIED
            | header::EXPIRES
    );
    // Also `cdn-cache-control` and the like (RFC 9213).
    is_of_content || name.as_str().ends_with("cache-control") || name == "surrogate-control"
}

impl RequestValues<'_> {
    fn fill(&self, template: &HeaderTemplate) -> HeaderValue {
        match &template.0[..] {
            [TemplatePart::Value(TemplateValue::RequestId)] => return self.request_id.clone(),
            [TemplatePart::Value(TemplateValue::Client)] => return self.client.address_text(),
            [TemplatePart::Value(TemplateValue::Host)] => return self.host.0.clone(),
            [TemplatePart::Value(TemplateValue::Task)] if let Some(task) = self.task => {
                return task.clone();
            }
            _ => {}
        }
        let mut text = String::with_capacity(FILLED_BYTES);
        for piece in &template.0 {
            match piece {
                TemplatePart::Text(plain) => text.push_str(plain),
                TemplatePart::Value(value) => self.write(*value, &mut text),
            }
        }
        HeaderValue::from_maybe_shared(Bytes::from(text)).expect("every value fits a header")
    }

    fn write(&self, value: TemplateValue, text: &mut String) {
        let written = match value {
            TemplateValue::RequestId => text.write_str(visible(self.request_id)),
            TemplateValue::Client => text.write_str(visible(&self.client.address_text())),
            TemplateValue::ClientSubject => text
                .write_str(self.client.identity.as_ref().map_or("", |identity| &identity.subject)),
            TemplateValue::ClientNames => {
                let names = self.client.identity.as_ref().map(|identity| identity.names());
                text.write_str(&names.unwrap_or_default())
            }
            TemplateValue::Host => text.write_str(visible(&self.host.0)),
            TemplateValue::Route => text.write_str(self.route),
            TemplateValue::Key => self.key.map_or(Ok(()), |key| write!(text, "{key}")),
            TemplateValue::Translation => {
                encode(self.translation.unwrap_or_default(), text);
                Ok(())
            }
            TemplateValue::Task => text.write_str(self.task.map_or("", visible)),
            TemplateValue::Generation => write!(text, "{}", self.generation),
        };
        written.expect("writing to a string does not fail");
    }
}

/// Fits most results, such as an address or an ID of 32 digits.
const FILLED_BYTES: usize = 48;

/// Returns arbitrary bytes as a header value that can be decoded.
pub(crate) fn encoded(bytes: &[u8]) -> HeaderValue {
    let mut text = String::with_capacity(bytes.len());
    encode(bytes, &mut text);
    HeaderValue::try_from(text).expect("visible text fits a header")
}

/// Writes arbitrary bytes in a form that fits a header and can be decoded.
fn encode(bytes: &[u8], text: &mut String) {
    text.extend(percent_encode(bytes, UNSAFE_IN_HEADER));
}

fn visible(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or_default()
}

/// Returns the client's request ID if it is safe to forward and log, or else a new one.
pub(crate) fn request_id(headers: &HeaderMap, prng: &mut SplitMix64) -> HeaderValue {
    let mut given = headers.get_all(&REQUEST_ID).iter();
    if let (Some(one), None) = (given.next(), given.next())
        && (1..=GIVEN_MAX_BYTES).contains(&one.len())
        && one.as_bytes().iter().all(|b| b.is_ascii_alphanumeric() || b"-_.:/+=".contains(b))
    {
        return one.clone();
    }
    // By hand, since `format!` takes a thirtieth of a request's instructions.
    let mut digits = [0; 32];
    prng.fill_bytes(&mut digits);
    let digits = digits.map(|random| b"0123456789abcdef"[usize::from(random % 16)]);
    HeaderValue::from_bytes(&digits).expect("digits fit a header")
}

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The longest accepted ID of a client: twice that of common tracers.
const GIVEN_MAX_BYTES: usize = 128;

/// The characters to encode, so that any bytes fit a header and can be decoded again.
const UNSAFE_IN_HEADER: &AsciiSet = &CONTROLS.add(b'%');
