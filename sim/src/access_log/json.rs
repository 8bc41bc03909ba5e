//! Logs with one JSON object a line: those of the proxy, nginx, Caddy, Traefik, Envoy, Cloudflare
//! and load balancers, by the names of their fields.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::access_log::LogProblem;
use crate::access_log::request::{LoggedRequest, method_of, target_of};
use crate::access_log::time;

/// A line of JSON: a request, or a line of another log wrapped by a container runtime.
pub(super) enum JsonLine<'a> {
    Request(LoggedRequest<'a>),
    Wrapped(Cow<'a, str>),
}

/// Parses one line. `header` names the header with the key.
pub(super) fn parse<'a>(line: &'a str, header: Option<&str>) -> Result<JsonLine<'a>, LogProblem> {
    // A prefix of docker or kubectl has no brace.
    let begin = line.find('{').ok_or(LogProblem::Json)?;
    let mut json = serde_json::Deserializer::from_str(&line[begin..]);
    let value = Value::deserialize(&mut json).map_err(|_| LogProblem::Json)?;
    let mut json_fields = JsonFields::default();
    json_fields.take_all(value.into_fields(), header, false);
    json_fields.into_line()
}

/// The values found in an object. Of several values for one field, the one nearest to the client's
/// request counts.
#[derive(Default)]
struct JsonFields<'a> {
    /// The request, without its target.
    request: LoggedRequest<'a>,
    /// A time that could not be read. It is an error unless another field has a valid one.
    bad_time: Option<String>,
    /// The path and query as the client sent them.
    raw_target: Option<Cow<'a, str>>,
    /// `GET /path HTTP/1.1`.
    request_line: Option<Cow<'a, str>>,
    /// The path; the server may have rewritten it.
    path: Option<Cow<'a, str>>,
    /// The line that a container runtime has wrapped.
    line: Option<Cow<'a, str>>,
    /// Whether `duration` is in seconds. Envoy has milliseconds under that name.
    is_caddy: bool,
}

impl<'a> JsonFields<'a> {
    fn take_all(&mut self, fields: Fields<'a>, header: Option<&str>, in_headers: bool) {
        for (name, value) in fields {
            match (&*name, value) {
                // Caddy, pino and Google's load balancers put the request into an inner object,
                // and Caddy and pino its headers into another.
                ("request" | "req" | "httpRequest", Value::Object(inner)) if !in_headers => {
                    self.take_all(inner, header, false);
                }
                ("headers" | "RequestHeaders", Value::Object(inner)) if !in_headers => {
                    self.take_all(inner, header, true);
                }
                (name, value) => self.take(name, value, header, in_headers),
            }
        }
    }

    fn take(&mut self, name: &str, value: Value<'a>, header: Option<&str>, in_headers: bool) {
        if let Some(wanted) = header
            && names_header(name, wanted, in_headers)
        {
            self.request.header = value.into_text();
            return;
        }
        if in_headers {
            return;
        }
        let request = &mut self.request;
        match name {
            "time" | "time_iso8601" | "time_local" | "timestamp" | "@timestamp" | "ts" | "msec"
            | "start_time" | "StartUTC" | "requestTime" | "EdgeStartTimestamp" => {
                self.take_time(value);
            }
            "client"
            | "remote_addr"
            | "client_ip"
            | "clientip"
            | "ClientHost"
            | "ClientIP"
            | "remoteIp"
            | "ip"
            | "downstream_remote_address" => request.client = value.text(),
            // Caddy has this field beside `client_ip`, which is the client behind the proxies.
            "remote_ip" if request.client.is_empty() => request.client = value.text(),
            "user" | "remote_user" | "ClientUsername" | "user_id" => request.user = value.text(),
            "host" | "http_host" | "RequestHost" | "authority" | "vhost" | "ClientRequestHost" => {
                request.site = value.text();
            }
            "method"
            | "request_method"
            | "RequestMethod"
            | "requestMethod"
            | "httpMethod"
            | "ClientRequestMethod" => {
                request.method = value.text();
            }
            "server_name" if request.site.is_empty() => request.site = value.text(),
            "request_uri" | "RequestPath" | "requestUrl" | "ClientRequestURI" => {
                self.raw_target = value.into_text();
            }
            "request" => self.request_line = value.into_text(),
            "path" | "uri" | "url" | "resourcePath" | "ClientRequestPath" => {
                self.path = value.into_text();
            }
            "query" | "args" | "query_string" => request.query = value.into_text(),
            "bytes_out"
            | "body_bytes_sent"
            | "bytes_sent"
            | "size"
            | "bytes"
            | "responseSize"
            | "EdgeResponseBytes"
            | "DownstreamContentSize" => request.bytes = value.into_number(),
            "upstream_time" | "upstream_response_time" => request.took = value.span(1.0),
            "upstream_service_time" | "OriginResponseDurationMs" => request.took = value.span(1e-3),
            "OriginDuration" | "OriginResponseTime" => request.took = value.span(1e-9),
            // These include the client's time.
            "request_time" if request.took.is_none() => request.took = value.span(1.0),
            "duration" if self.is_caddy => request.took = value.span(1.0),
            "logger" => self.is_caddy = value.text().starts_with("http.log.access"),
            "log" => self.line = value.into_text(),
            _ => {}
        }
    }

    fn take_time(&mut self, value: Value<'a>) {
        let at = match &value {
            Value::Number(number) => time::epoch(*number),
            Value::Text(text) => {
                let number = || text.parse().ok().and_then(time::epoch);
                time::rfc3339(text).or_else(|| time::common(text)).or_else(number)
            }
            Value::Object(_) | Value::Nothing => None,
        };
        match at {
            Some(at) => self.request.at = self.request.at.or(Some(at)),
            None => self.bad_time = value.into_text().map(Cow::into_owned),
        }
    }

    fn into_line(self) -> Result<JsonLine<'a>, LogProblem> {
        let mut request = self.request;
        if request.method.is_empty()
            && let Some(line) = self.request_line.as_deref()
        {
            request.method = method_of(line).to_owned().into();
        }
        match (
            self.raw_target.or_else(|| self.request_line.map(target_of)).or(self.path),
            self.line,
        ) {
            (None, Some(line)) => Ok(JsonLine::Wrapped(line)),
            (None, None) => Err(LogProblem::Missing("the path")),
            (Some(target), _) => match self.bad_time {
                Some(time) if request.at.is_none() => Err(LogProblem::Time(time)),
                _ => Ok(JsonLine::Request(LoggedRequest { target, ..request })),
            },
        }
    }
}

/// Returns true if a field has this header. Names differ: `header:x-user` (the proxy),
/// `http_x_user` (nginx), `request_X-User` (Traefik), `x-user` among the headers (Caddy),
/// `user_agent` (Envoy), `ClientRequestUserAgent` (Cloudflare).
fn names_header(name: &str, wanted: &str, in_headers: bool) -> bool {
    let same = |name: &str| {
        name.len() == wanted.len()
            && name.bytes().zip(wanted.bytes()).all(|(one, other)| {
                one.eq_ignore_ascii_case(&other) || (one == b'_' && other == b'-')
            })
    };
    if in_headers {
        return name.eq_ignore_ascii_case(wanted);
    }
    if let ("ClientRequestUserAgent", "user-agent") | ("ClientRequestReferer", "referer") =
        (name, wanted)
    {
        return true;
    }
    let prefixed =
        ["header:", "http_", "request_"].iter().find_map(|prefix| name.strip_prefix(prefix));
    prefixed.is_some_and(same) || matches!(wanted, "user-agent" | "referer") && same(name)
}

/// The names and values of an object, in order. Text is borrowed if it has no escapes.
type Fields<'a> = Vec<(Cow<'a, str>, Value<'a>)>;

/// The value of a field.
enum Value<'a> {
    Nothing,
    Number(f64),
    Text(Cow<'a, str>),
    Object(Fields<'a>),
}

impl<'a> Value<'a> {
    fn into_text(self) -> Option<Cow<'a, str>> {
        match self {
            Self::Text(text) => Some(text),
            Self::Number(number) => Some(number.to_string().into()),
            Self::Object(_) | Self::Nothing => None,
        }
    }

    fn text(self) -> Cow<'a, str> {
        self.into_text().unwrap_or_default()
    }

    fn span(self, unit: f64) -> Option<Duration> {
        time::span(&self.text(), unit)
    }

    fn into_fields(self) -> Fields<'a> {
        match self {
            Self::Object(fields) => fields,
            _ => Vec::new(),
        }
    }

    fn into_number(self) -> Option<u64> {
        match self {
            Self::Number(number) if number >= 0.0 => Some(number as u64),
            Self::Text(text) => text.parse().ok(),
            _ => None,
        }
    }
}

impl<'de> Deserialize<'de> for Value<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonValueVisitor)
    }
}

struct JsonValueVisitor;

impl<'de> Visitor<'de> for JsonValueVisitor {
    type Value = Value<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Value<'de>, E> {
        Ok(Value::Text(text.into()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value<'de>, E> {
        Ok(Value::Text(text.to_owned().into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value<'de>, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value<'de>, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value<'de>, E> {
        Ok(Value::Number(number))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Value<'de>, E> {
        Ok(Value::Nothing)
    }

    fn visit_unit<E>(self) -> Result<Value<'de>, E> {
        Ok(Value::Nothing)
    }

    /// Caddy writes a list for each header. A list of one is its value; with more, no single value
    /// counts.
    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<Value<'de>, S::Error> {
        let first = list.next_element()?.unwrap_or(Value::Nothing);
        let mut has_more = false;
        while list.next_element::<IgnoredAny>()?.is_some() {
            has_more = true;
        }
        Ok(if has_more { Value::Nothing } else { first })
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Value<'de>, M::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<Value<'de>, Value<'de>>()? {
            fields.extend(name.into_text().map(|name| (name, value)));
        }
        Ok(Value::Object(fields))
    }
}
