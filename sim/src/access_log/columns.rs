//! Logs with named columns: the extended format of W3C, as written by IIS, and Amazon CloudFront. A
//! line `#Fields: ...` names the columns.

use std::borrow::Cow;
use std::time::Duration;

use crate::access_log::LogProblem;
use crate::access_log::request::LoggedRequest;
use crate::access_log::text::field;
use crate::access_log::time;

/// The meaning of each column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Columns(Vec<Column>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Column {
    Date,
    Time,
    Client,
    User,
    /// The host in the request. The `cs(Host)` of CloudFront is only a fallback, because it is the
    /// domain of the distribution.
    Site {
        is_from_request: bool,
    },
    Method,
    Path,
    Query,
    Bytes,
    Took,
    Header(Box<str>),
    Other,
}

/// The start of the line that names the columns.
pub(super) const FIELDS: &str = "#Fields:";

/// The columns of CloudFront, for a log without its first lines.
const CLOUDFRONT: &str = "#Fields: date time x-edge-location sc-bytes c-ip cs-method cs(Host) cs-uri-stem sc-status cs(Referer) \
     cs(User-Agent) cs-uri-query cs(Cookie) x-edge-result-type x-edge-request-id x-host-header";

impl Columns {
    /// Reads the names of the columns; `None` if there is no path, because such a log gives no
    /// keys.
    pub(super) fn of(line: &str) -> Option<Self> {
        let names = line.strip_prefix(FIELDS)?;
        let columns: Vec<Column> = names.split_ascii_whitespace().map(Column::named).collect();
        columns.contains(&Column::Path).then_some(Self(columns))
    }

    /// Returns the columns of CloudFront.
    pub(super) fn cloudfront() -> Self {
        Self::of(CLOUDFRONT).expect("there is a path")
    }

    /// Parses one line. `header` names the header with the key.
    pub(super) fn parse<'a>(
        &self,
        line: &'a str,
        header: Option<&str>,
    ) -> Result<LoggedRequest<'a>, LogProblem> {
        let mut request = LoggedRequest::default();
        let mut date = None;
        let mut clock = None;
        // CloudFront separates values by tabs and may leave them empty. Other servers use spaces.
        let mut tabbed = line.contains('\t').then(|| line.split('\t'));
        let mut rest = line;
        for column in &self.0 {
            let value = match &mut tabbed {
                Some(values) => values.next(),
                None => field(rest).map(|(value, after)| {
                    rest = after;
                    value
                }),
            };
            let value = value.ok_or(LogProblem::Missing("a column"))?;
            match column {
                Column::Date => date = Some(value),
                Column::Time => clock = Some(value),
                Column::Client => request.client = value.into(),
                Column::User => request.user = value.into(),
                Column::Site { is_from_request } if *is_from_request || request.site.is_empty() => {
                    request.site = value.into();
                }
                Column::Method => request.method = value.into(),
                Column::Path => request.target = value.into(),
                Column::Query => request.query = Some(value.into()),
                // CloudFront writes seconds with a fraction, and IIS whole milliseconds.
                Column::Took => {
                    request.took = time::span(value, if value.contains('.') { 1.0 } else { 1e-3 });
                }
                Column::Bytes => request.bytes = value.parse().ok(),
                Column::Header(name) if header == Some(name) => {
                    request.header = Some(decode_plus(value));
                }
                Column::Site { .. } | Column::Header(_) | Column::Other => {}
            }
        }
        request.at = Some(parse_time(date, clock)?);
        Ok(request)
    }
}

impl Column {
    fn named(name: &str) -> Self {
        match name {
            "date" => Self::Date,
            "time" => Self::Time,
            "c-ip" => Self::Client,
            "cs-username" => Self::User,
            "x-host-header" | "cs-host" => Self::Site { is_from_request: true },
            "cs(Host)" => Self::Site { is_from_request: false },
            "cs-method" => Self::Method,
            "cs-uri-stem" | "cs-uri" => Self::Path,
            "cs-uri-query" => Self::Query,
            "time-taken" => Self::Took,
            "sc-bytes" => Self::Bytes,
            _ => match name.strip_prefix("cs(").and_then(|name| name.strip_suffix(')')) {
                Some(header) => Self::Header(header.to_ascii_lowercase().into()),
                None => Self::Other,
            },
        }
    }
}

fn parse_time(date: Option<&str>, clock: Option<&str>) -> Result<Duration, LogProblem> {
    let text = match (date, clock) {
        (Some(date), Some(clock)) => format!("{date}T{clock}"),
        _ => return Err(LogProblem::Missing("the column date or time")),
    };
    time::rfc3339(&text).ok_or(LogProblem::Time(text))
}

/// Replaces `+` by a space, as these logs write it.
fn decode_plus(value: &str) -> Cow<'_, str> {
    if value.contains('+') { value.replace('+', " ").into() } else { value.into() }
}
