//! The format of an access log line: JSON, or a template with field names in braces.
//!
//! Clients control much of the content. A template line has `\xHH` in place of quotes, backslashes
//! and everything except printable ASCII; JSON uses its own escapes. So nobody can forge a line or
//! a field. Headers and the query may hold secrets, so only a format that names them includes them.
//!
//! A value that is unknown is `null` in JSON, and `-` in a template. `time` is the arrival of the
//! request, in UTC. `generation` is that of the assignment that named the first attempt's task.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use http::header::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;

use crate::access_log::timestamp::timestamp;
use crate::request_record::{RequestInfo, RequestRecord};
use crate::template::{TemplatePart, parse_template};

/// The request behind one log line.
#[derive(Clone, Copy)]
struct LogEntry<'a> {
    /// The names of the headers copied from the request.
    headers: &'a [HeaderName],
    record: &'a RequestRecord,
    request: &'a RequestInfo,
    /// The time at which the request ended.
    now: SystemTime,
}

/// The value of a field.
enum FieldValue<'a> {
    /// Text of the proxy itself, safe to write unescaped.
    Trusted(Cow<'a, str>),
    /// Bytes from outside, to be escaped.
    Untrusted(&'a [u8]),
    Number(u64),
    /// A duration, written in seconds.
    Seconds(Duration),
}

/// Reads the value of a field, if the request has one.
type FieldReader = for<'a> fn(LogEntry<'a>) -> Option<FieldValue<'a>>;

/// All fields by name, in the order of the JSON output. A header is named `header:NAME`.
const FIELDS: [(&str, FieldReader); 23] = [
    ("time", |entry| {
        let began = entry.now.checked_sub(entry.record.duration);
        trusted_owned(timestamp(began.unwrap_or(entry.now)))
    }),
    ("client", |entry| trusted_owned(entry.request.client.to_string())),
    ("method", |entry| untrusted(entry.request.method.as_str())),
    ("host", |entry| match entry.request.uri.authority() {
        Some(authority) => untrusted(authority.as_str()),
        None => untrusted(entry.request.host.as_ref()?),
    }),
    ("path", |entry| untrusted(entry.request.uri.path())),
    ("query", |entry| untrusted(entry.request.uri.query()?)),
    ("protocol", |entry| trusted_owned(format!("{:?}", entry.request.version))),
    ("status", |entry| Some(FieldValue::Number(entry.record.status?.into()))),
    ("outcome", |entry| trusted(entry.record.outcome.as_str())),
    ("route", |entry| untrusted(entry.record.route.as_deref()?)),
    ("job", |entry| trusted(entry.request.job.as_ref()?.as_str())),
    ("key", |entry| trusted_owned(format!("{:016x}", entry.record.key?.0))),
    ("generation", |entry| {
        entry.record.first.and_then(|_| trusted_owned(entry.record.generation.to_string()))
    }),
    ("task", |entry| trusted_owned(entry.record.last?.to_string())),
    ("upstream", |entry| trusted_owned(entry.request.address.as_ref()?.to_string())),
    ("tries", |entry| Some(FieldValue::Number(entry.record.tries.into()))),
    ("held", |entry| Some(FieldValue::Seconds(entry.record.held))),
    ("upstream_time", |entry| Some(FieldValue::Seconds(entry.record.upstream))),
    ("duration", |entry| Some(FieldValue::Seconds(entry.record.duration))),
    ("bytes_out", |entry| Some(FieldValue::Number(entry.record.bytes_out))),
    ("reason", |entry| untrusted(entry.request.reason.as_deref()?)),
    ("trace", |entry| trusted(entry.request.trace.as_deref()?)),
    // Names of rules are plain text.
    ("shield", |entry| {
        let decisions = &entry.request.shield;
        if decisions.is_empty() { None } else { trusted(decisions) }
    }),
];

fn trusted_owned<'a>(text: String) -> Option<FieldValue<'a>> {
    Some(FieldValue::Trusted(text.into()))
}

fn trusted(text: &str) -> Option<FieldValue<'_>> {
    Some(FieldValue::Trusted(text.into()))
}

fn untrusted<T: AsRef<[u8]> + ?Sized>(bytes: &T) -> Option<FieldValue<'_>> {
    Some(FieldValue::Untrusted(bytes.as_ref()))
}

impl FieldValue<'_> {
    fn to_json(&self) -> Value {
        match self {
            Self::Trusted(text) => Value::from(text.as_ref()),
            Self::Untrusted(bytes) => Value::from(String::from_utf8_lossy(truncate(bytes))),
            Self::Number(number) => Value::from(*number),
            Self::Seconds(length) => Value::from(length.as_micros() as f64 / 1e6),
        }
    }
}

/// Writes `\xHH` for quotes, backslashes and everything except printable ASCII, as nginx does.
impl fmt::Display for FieldValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Trusted(text) => f.write_str(text),
            Self::Untrusted(b"") => f.write_char('-'),
            Self::Untrusted(bytes) => {
                // Plain bytes are written together, which costs less than one by one.
                let mut runs =
                    truncate(bytes).chunk_by(|one, next| is_plain(*one) && is_plain(*next));
                runs.try_for_each(|run| match run {
                    [byte] if !is_plain(*byte) => write!(f, "\\x{byte:02X}"),
                    run => f.write_str(str::from_utf8(run).expect("the run is ASCII")),
                })
            }
            Self::Number(number) => number.fmt(f),
            Self::Seconds(length) => write!(f, "{:.6}", length.as_secs_f64()),
        }
    }
}

const fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\')
}

fn truncate(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(VALUE_BYTES_MAX)]
}

/// The longest logged part of one value, in bytes. It fits paths and browser names, and keeps one
/// request from filling a disk.
const VALUE_BYTES_MAX: usize = 2048;

/// A field of an access log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogField(FieldSource);

#[derive(Clone, Debug, PartialEq, Eq)]
enum FieldSource {
    /// An index into `FIELDS`.
    Request(usize),
    Header(HeaderName),
}

/// The reasons to reject a log format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogLineFormatError {
    /// The format names an unknown field.
    #[error(
        "the access log has no field {0:?}: use header:NAME or one of {known}",
        known = FIELDS.map(|(name, _)| name).join(", ")
    )]
    Unknown(String),
    /// The format names an invalid header.
    #[error("{0:?} is not a valid header name")]
    Header(String),
    /// The format has an unmatched brace.
    #[error("the format has an unmatched brace: write a literal brace twice")]
    Brace,
    /// The format has a control character, which could end a line or affect a terminal.
    #[error("the format has a control character, such as a line break: each request gets one line")]
    Control,
    /// The format names no field.
    #[error("the format names no field: add at least one, such as {{status}}")]
    Empty,
}

impl LogField {
    /// Returns a regular expression for the names of fields.
    #[cfg(test)]
    pub(crate) fn pattern() -> String {
        format!("^({}|header:.+)$", FIELDS.map(|(name, _)| name).join("|"))
    }

    /// Returns the names of all fields except headers.
    pub fn names() -> impl Iterator<Item = &'static str> {
        FIELDS.iter().map(|(name, _)| *name)
    }

    /// Returns the name of the header, if the field is one.
    const fn header(&self) -> Option<&HeaderName> {
        match &self.0 {
            FieldSource::Header(name) => Some(name),
            FieldSource::Request(_) => None,
        }
    }

    /// Returns the value for a request, if it has one.
    fn value<'a>(&self, entry: LogEntry<'a>) -> Option<FieldValue<'a>> {
        match &self.0 {
            FieldSource::Request(index) => FIELDS[*index].1(entry),
            FieldSource::Header(name) => {
                let index = entry.headers.iter().position(|known| known == name)?;
                untrusted(entry.request.headers.get(index)?.as_ref()?)
            }
        }
    }
}

impl FromStr for LogField {
    type Err = LogLineFormatError;

    fn from_str(name: &str) -> Result<Self, LogLineFormatError> {
        let short = || name.chars().take(80).collect::<String>();
        if let Some(header) = name.strip_prefix("header:") {
            let header = header.parse().map_err(|_| LogLineFormatError::Header(short()))?;
            return Ok(Self(FieldSource::Header(header)));
        }
        let index = Self::names().position(|known| known == name);
        let index = index.ok_or_else(|| LogLineFormatError::Unknown(short()))?;
        Ok(Self(FieldSource::Request(index)))
    }
}

impl fmt::Display for LogField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            FieldSource::Header(name) => write!(f, "header:{name}"),
            FieldSource::Request(index) => f.write_str(FIELDS[*index].0),
        }
    }
}

/// The format of an access log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLineFormat {
    pieces: Vec<TemplatePart<LogField>>,
    is_json: bool,
    // The headers in the format, each once.
    headers: Vec<HeaderName>,
}

impl LogLineFormat {
    /// Returns a JSON format with all fields except the query and headers.
    pub fn usual() -> Self {
        let fields = LogField::names().filter(|name| *name != "query");
        let fields = fields.map(|name| name.parse().expect("the field exists"));
        Self::json(fields.collect()).expect("the format has fields")
    }

    /// Returns a JSON format with these fields.
    pub fn json(fields: Vec<LogField>) -> Result<Self, LogLineFormatError> {
        Self::new(fields.into_iter().map(TemplatePart::Value).collect(), true)
    }

    fn new(pieces: Vec<TemplatePart<LogField>>, is_json: bool) -> Result<Self, LogLineFormatError> {
        let mut headers = Vec::new();
        let mut has_field = false;
        for piece in &pieces {
            let TemplatePart::Value(field) = piece else { continue };
            has_field = true;
            if let Some(name) = field.header()
                && !headers.contains(name)
            {
                headers.push(name.clone());
            }
        }
        if has_field {
            Ok(Self { pieces, is_json, headers })
        } else {
            Err(LogLineFormatError::Empty)
        }
    }

    /// Copies the headers for the format from a request.
    pub(crate) fn headers(&self, request: &HeaderMap) -> Vec<Option<HeaderValue>> {
        self.headers.iter().map(|name| request.get(name).cloned()).collect()
    }

    /// Returns the line of a request that ended at `now`.
    pub(crate) fn line(
        &self,
        record: &RequestRecord,
        request: &RequestInfo,
        now: SystemTime,
    ) -> String {
        let entry = LogEntry { headers: &self.headers, record, request, now };
        let mut line = String::with_capacity(256);
        for (n, piece) in self.pieces.iter().enumerate() {
            let written = match piece {
                TemplatePart::Text(text) => line.write_str(text),
                TemplatePart::Value(field) if self.is_json => {
                    let before = if n == 0 { '{' } else { ',' };
                    let value = field.value(entry).map_or(Value::Null, |value| value.to_json());
                    write!(line, "{before}\"{field}\":{value}")
                }
                TemplatePart::Value(field) => match field.value(entry) {
                    Some(value) => write!(line, "{value}"),
                    None => line.write_char('-'),
                },
            };
            written.expect("writing to a string does not fail");
        }
        if self.is_json {
            line.push('}');
        }
        line
    }
}

/// Parses a template: text with `{FIELD}` in it. A literal brace is written twice.
impl FromStr for LogLineFormat {
    type Err = LogLineFormatError;

    fn from_str(text: &str) -> Result<Self, LogLineFormatError> {
        if text.contains(char::is_control) {
            return Err(LogLineFormatError::Control);
        }
        Self::new(parse_template(text, str::parse, || LogLineFormatError::Brace)?, false)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use http::Request;
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::task::SessionId;

    use super::*;
    use crate::request_record::RequestOutcome;

    fn record() -> RequestRecord {
        RequestRecord {
            route: Some("carts".into()),
            key: Some(SliceKey(0xab)),
            generation: Generation { incarnation: 1, number: 42 },
            first: Some(SessionId(7)),
            last: Some(SessionId(8)),
            first_try_right: false,
            tries: 2,
            status: Some(200),
            outcome: RequestOutcome::Answered,
            held: Duration::from_millis(1_500),
            upstream: Duration::from_micros(250),
            duration: Duration::from_secs(2),
            bytes_out: 512,
        }
    }

    fn line(
        format: &LogLineFormat,
        record: &RequestRecord,
        change: impl FnOnce(&mut RequestInfo),
    ) -> String {
        let head = Request::get("/carts/1?token=secret")
            .header("host", "shop.example.com")
            .header("cookie", "session=secret")
            .header("user-agent", "a \"b\"\\c");
        let (mut head, ()) = head.body(()).unwrap().into_parts();
        head.headers.insert("x-strange", HeaderValue::from_bytes(b"a\xffb\tc").unwrap());
        let mut request =
            RequestInfo::of("10.0.0.1".parse().unwrap(), &head, format.headers(&head.headers));
        request.job = Some("carts".parse().unwrap());
        request.address = Some("10.0.0.2:80".parse().unwrap());
        change(&mut request);
        let now = UNIX_EPOCH + Duration::from_millis(1_753_000_002_345);
        format.line(record, &request, now)
    }

    #[test]
    fn json_has_all_but_what_may_be_secret() {
        let line = line(&LogLineFormat::usual(), &record(), |request| {
            request.trace = Some("4b".to_owned());
        });
        let expected = r#"{"time":"2025-07-20T08:26:40.345Z","client":"10.0.0.1","method":"GET","host":"shop.example.com","path":"/carts/1","protocol":"HTTP/1.1","status":200,"outcome":"answered","route":"carts","job":"carts","key":"00000000000000ab","generation":"1.42","task":"s8","upstream":"10.0.0.2:80","tries":2,"held":1.5,"upstream_time":0.00025,"duration":2.0,"bytes_out":512,"reason":null,"trace":"4b","shield":null}"#;
        assert_eq!(line, expected);
        assert!(!line.contains("secret"));
        assert!(serde_json::from_str::<Value>(&line).is_ok());
    }

    #[test]
    fn a_template_tells_what_it_names() {
        let format: LogLineFormat =
            "{client} \"{method} {path}?{query}\" {status} {{{header:user-agent}}} {held} {reason}"
                .parse()
                .unwrap();
        let expected =
            "10.0.0.1 \"GET /carts/1?token=secret\" 200 {a \\x22b\\x22\\x5Cc} 1.500000 -";
        assert_eq!(line(&format, &record(), |_| {}), expected);
    }

    #[test]
    fn no_client_can_forge_a_line_or_a_field() {
        let evil = "x\r\n127.0.0.1 \"GET /admin\" 200\u{2028}\u{1b}[2J\"";
        let change = |request: &mut RequestInfo| request.reason = Some(evil.to_owned());
        for format in ["{reason} {header:x-strange}".parse().unwrap(), {
            let fields = ["reason", "header:x-strange"].map(|name| name.parse().unwrap());
            LogLineFormat::json(fields.to_vec()).unwrap()
        }] {
            let line = line(&format, &record(), change);
            let tame = |c: char| !c.is_control();
            assert!(line.chars().all(tame), "{line:?}");
            if format.is_json {
                let value: Value = serde_json::from_str(&line).unwrap();
                assert_eq!(value["reason"], evil);
                assert_eq!(value["header:x-strange"], "a\u{fffd}b\tc");
            } else {
                let expected = "x\\x0D\\x0A127.0.0.1 \\x22GET /admin\\x22 200\\xE2\\x80\\xA8\\x1B[2J\\x22 a\\xFFb\\x09c";
                assert_eq!(line, expected);
            }
        }
        let long = line(&"{reason}".parse().unwrap(), &record(), |request| {
            request.reason = Some("x".repeat(1 << 20));
        });
        assert_eq!(long.len(), VALUE_BYTES_MAX);
    }

    #[test]
    fn what_is_not_known_is_a_dash_or_null() {
        let none = RequestRecord {
            route: None,
            key: None,
            first: None,
            last: None,
            status: None,
            outcome: RequestOutcome::Abandoned,
            ..record()
        };
        let format = "{status} {route} {key} {generation} {task} {header:x-not-there}";
        assert_eq!(line(&format.parse().unwrap(), &none, |_| {}), "- - - - - -");
    }

    #[test]
    fn a_format_that_cannot_be_is_refused() {
        for (format, error) in [
            ("{staus}", LogLineFormatError::Unknown("staus".to_owned())),
            ("{header:a b}", LogLineFormatError::Header("header:a b".to_owned())),
            ("{status", LogLineFormatError::Brace),
            ("status}", LogLineFormatError::Brace),
            ("a\n{status}", LogLineFormatError::Control),
            ("status", LogLineFormatError::Empty),
            ("", LogLineFormatError::Empty),
        ] {
            assert_eq!(format.parse::<LogLineFormat>(), Err(error), "{format}");
        }
        for name in LogField::names() {
            assert_eq!(name.parse::<LogField>().unwrap().to_string(), name);
        }
        let page = include_str!("../../../docs/proxy/running.md");
        for name in LogField::names() {
            assert!(
                page.contains(&format!("`{name}`")),
                "docs/proxy/running.md does not name {name}"
            );
        }
    }
}
