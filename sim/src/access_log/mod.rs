//! Access logs of servers, proxies and load balancers, with one line for each request.
//!
//! `text` and `time` have the parts that formats share. `request` is the result of reading a line,
//! and `log_part` finds the key in it. Then each family of formats has a file. Bytes outside UTF-8
//! are replaced, so a crawler's odd bytes cost one odd key, not the line.

mod text;
mod time;
mod request;
pub(crate) mod log_part;
mod common;
mod json;
mod columns;
mod load_balancer;
mod template;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mandoline_core::model::key_hash::KEY_MAX_BYTES;

use crate::access_log::columns::Columns;
use crate::access_log::json::JsonLine;
use crate::access_log::log_part::LogPart;
use crate::access_log::request::LoggedRequest;

pub use crate::access_log::log_part::{KeyPart, KeyPartError, PastRequest};
pub use crate::access_log::template::{LogTemplate, LogTemplateError};

/// The format of a log, as given by `--format`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessLogFormat {
    /// `common`: Apache and nginx, also combined and `vhost_combined`, with or without a prefix of
    /// docker or kubectl.
    Common,
    /// `json`: one object a line, from the proxy, nginx, Caddy, Traefik or Envoy.
    Json,
    /// `w3c`: IIS and other servers that name their columns in a line `#Fields:`.
    W3c,
    /// `cloudfront`: Amazon CloudFront, also without its first lines.
    Cloudfront,
    /// `alb`: Amazon's load balancers.
    Alb,
    /// `haproxy`: HAProxy with `option httplog`.
    Haproxy,
    /// `envoy`: the default formats of Envoy and Istio.
    Envoy,
    /// A template as in the proxy's `access_log.format`.
    Template(Box<LogTemplate>),
}

/// A format is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessLogFormatError {
    /// The text is neither a known name nor a template with braces.
    #[error("{0:?} is not a log format: give {names}, or the proxy's access_log.format", names = names())]
    Name(String),
    /// The text has braces, but is not a valid template.
    #[error("the format {0:?} cannot be read: {1}")]
    Template(String, LogTemplateError),
}

impl AccessLogFormat {
    /// The formats that a line can reveal, the most likely first. Templates are missing: a line
    /// does not show where their fields end.
    const KNOWN: [(&str, Self); 7] = [
        ("common", Self::Common),
        ("json", Self::Json),
        ("w3c", Self::W3c),
        ("cloudfront", Self::Cloudfront),
        ("alb", Self::Alb),
        ("haproxy", Self::Haproxy),
        ("envoy", Self::Envoy),
    ];
}

fn names() -> String {
    AccessLogFormat::KNOWN.map(|(name, _)| name).join(", ")
}

impl FromStr for AccessLogFormat {
    type Err = AccessLogFormatError;

    fn from_str(text: &str) -> Result<Self, AccessLogFormatError> {
        let known = Self::KNOWN.into_iter().find(|(name, _)| text.eq_ignore_ascii_case(name));
        match known {
            Some((_, format)) => Ok(format),
            None if text.contains('{') => LogTemplate::of(text)
                .map(|template| Self::Template(Box::new(template)))
                .map_err(|error| AccessLogFormatError::Template(text.to_owned(), error)),
            None => Err(AccessLogFormatError::Name(text.to_owned())),
        }
    }
}

impl fmt::Display for AccessLogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = Self::KNOWN.iter().find(|(_, format)| format == self);
        f.write_str(known.map_or("template", |(name, _)| name))
    }
}

/// The fault in a line of an access log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogProblem {
    /// A field is missing or in the wrong place.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// The time is not valid.
    #[error("the time {0:?} cannot be read")]
    Time(String),
    /// The status is not a number from 100 to 999.
    #[error("the status {0:?} is not a number from 100 to 999")]
    Status(String),
    /// The size is neither `-` nor a whole number.
    #[error("the size {0:?} is neither - nor a whole number of bytes")]
    Bytes(String),
    /// The key is too long.
    #[error("the key is {0} bytes long: the most is {KEY_MAX_BYTES}")]
    Key(usize),
    /// The line has no JSON object.
    #[error("the line has no JSON object")]
    Json,
    /// The line does not follow the template.
    #[error("the line does not match the template of --format")]
    Template,
    /// No line has named the columns.
    #[error("no earlier line `#Fields: ...` names the columns")]
    Columns,
    /// The line is too long.
    #[error("the line is too long")]
    Long,
    /// The line has another format than those before.
    #[error("the line has the format {0}, unlike the lines before")]
    Other(AccessLogFormat),
    /// The line has an unknown format.
    #[error("the line has no known log format: name the format with --format")]
    Unknown,
}

/// The needed parts of a log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogLine<T> {
    /// The time of the request since 1970; `None` if the log has no times.
    pub(crate) at: Option<Duration>,
    /// The wanted part; `None` if the line has none, for example without a logged-in user.
    pub(crate) part: Option<T>,
    /// The number of bytes sent.
    pub(crate) bytes: Option<u64>,
    /// How long the server took.
    pub(crate) took: Option<Duration>,
}

/// Parses the lines of one log.
#[derive(Clone, Debug)]
pub(crate) struct AccessLogParser<P> {
    format: AccessLogFormat,
    /// The columns of the newest line `#Fields:`.
    columns: Option<Columns>,
    part: P,
}

impl<P: LogPart> AccessLogParser<P> {
    /// Makes a parser for a known format.
    pub(crate) fn new(format: AccessLogFormat, part: P) -> Self {
        let columns = (format == AccessLogFormat::Cloudfront).then(Columns::cloudfront);
        Self { format, columns, part }
    }

    /// Finds the format of a line; `None` if it is unknown.
    pub(crate) fn detect(line: &str, part: &P) -> Option<Self> {
        if Columns::of(line).is_some() {
            return Some(Self::new(AccessLogFormat::W3c, part.clone()));
        }
        let parsers =
            AccessLogFormat::KNOWN.into_iter().map(|(_, format)| Self::new(format, part.clone()));
        parsers.into_iter().find(|parser| {
            // A line whose key is too long still has the format.
            matches!(parser.parse(line), Ok(_) | Err(LogProblem::Key(_)))
        })
    }

    /// Returns the format of the log.
    pub(crate) fn format(&self) -> &AccessLogFormat {
        &self.format
    }

    /// Reads a line that begins with `#`: it may name the columns.
    pub(crate) fn comment(&mut self, line: &str) {
        if matches!(self.format, AccessLogFormat::W3c | AccessLogFormat::Cloudfront)
            && let Some(columns) = Columns::of(line)
        {
            self.columns = Some(columns);
        }
    }

    /// Parses one line.
    pub(crate) fn parse(&self, line: &str) -> Result<LogLine<P::Value>, LogProblem> {
        let header = self.part.header();
        let request = match &self.format {
            AccessLogFormat::Common => common::parse(line, header),
            AccessLogFormat::Json => match json::parse(line, header)? {
                JsonLine::Request(request) => Ok(request),
                JsonLine::Wrapped(line) => return self.parse_wrapped(&line),
            },
            AccessLogFormat::W3c | AccessLogFormat::Cloudfront => {
                self.columns.as_ref().ok_or(LogProblem::Columns)?.parse(line, header)
            }
            AccessLogFormat::Alb => load_balancer::amazon(line, header),
            AccessLogFormat::Haproxy => load_balancer::haproxy(line, header),
            AccessLogFormat::Envoy => load_balancer::envoy(line, header),
            AccessLogFormat::Template(template) => template.parse(line, header),
        }?;
        self.extract(&request)
    }

    fn extract(&self, request: &LoggedRequest<'_>) -> Result<LogLine<P::Value>, LogProblem> {
        Ok(LogLine {
            at: request.at,
            part: self.part.find(request)?,
            bytes: request.bytes,
            took: request.took,
        })
    }

    /// Parses a line that a container runtime has wrapped in a JSON object.
    fn parse_wrapped(&self, line: &str) -> Result<LogLine<P::Value>, LogProblem> {
        // The wrapped line may be JSON itself, but it wraps no third line.
        let inner = Self::new(AccessLogFormat::Common, self.part.clone());
        match inner.parse(line) {
            Err(LogProblem::Missing(_)) => match json::parse(line, self.part.header())? {
                JsonLine::Request(request) => self.extract(&request),
                JsonLine::Wrapped(_) => Err(LogProblem::Missing("the path")),
            },
            read => read,
        }
    }

    /// Returns a better problem if the line has another known format.
    pub(crate) fn explain(&self, line: &str, problem: LogProblem) -> LogProblem {
        match Self::detect(line, &self.part) {
            Some(other) if other.format != self.format => LogProblem::Other(other.format),
            _ => problem,
        }
    }
}

#[cfg(test)]
mod tests;
