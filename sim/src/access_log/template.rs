//! Logs with a template, written like the proxy's `access_log.format`: names of fields stand in
//! braces, and a literal brace is written twice.
//!
//! ```text
//! {time} {client} "{method} {path}" {status} {header:x-user}
//! ```

use crate::access_log::LogProblem;
use crate::access_log::request::LoggedRequest;
use crate::access_log::text::unescape;
use crate::access_log::time;

/// A template for log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogTemplate {
    /// The text before the first field.
    before: Box<str>,
    /// The name of each field, and the text behind it.
    fields: Box<[(Box<str>, Box<str>)]>,
}

/// A template is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogTemplateError {
    /// A brace has no counterpart.
    #[error("a brace has no counterpart: write a literal brace twice")]
    Brace,
    /// Two fields have no text between them.
    #[error("two fields have no text between them: put a space there")]
    Together,
    /// The template has no path.
    #[error("{{path}} is missing: give the text of access_log.format in the proxy's file")]
    NoPath,
}

impl LogTemplate {
    /// Reads a template.
    pub(super) fn of(text: &str) -> Result<Self, LogTemplateError> {
        let mut before = String::new();
        let mut fields = Vec::<(Box<str>, String)>::new();
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            let after = &rest[first.len_utf8()..];
            let literal = fields.last_mut().map_or(&mut before, |(_, literal)| literal);
            if matches!(first, '{' | '}') {
                if let Some(after) = after.strip_prefix(first) {
                    literal.push(first);
                    rest = after;
                    continue;
                }
                if first == '}' {
                    return Err(LogTemplateError::Brace);
                }
                let (name, after) = after.split_once('}').ok_or(LogTemplateError::Brace)?;
                if literal.is_empty() && !fields.is_empty() {
                    return Err(LogTemplateError::Together);
                }
                fields.push((name.to_ascii_lowercase().into(), String::new()));
                rest = after;
            } else {
                literal.push(first);
                rest = after;
            }
        }
        if !fields.iter().any(|(name, _)| **name == *"path") {
            return Err(LogTemplateError::NoPath);
        }
        let fields = fields.into_iter().map(|(name, literal)| (name, literal.into())).collect();
        Ok(Self { before: before.into(), fields })
    }

    /// Parses one line. `header` names the header with the key.
    pub(super) fn parse<'a>(
        &self,
        line: &'a str,
        header: Option<&str>,
    ) -> Result<LoggedRequest<'a>, LogProblem> {
        let mut request = LoggedRequest::default();
        let mut rest = line.strip_prefix(&*self.before).ok_or(LogProblem::Template)?;
        for (name, literal) in &self.fields {
            let (value, after) = match &**literal {
                "" => (rest, ""),
                literal => rest.split_once(literal).ok_or(LogProblem::Template)?,
            };
            rest = after;
            let text = || unescape(value);
            match &**name {
                "time" => {
                    let at = time::rfc3339(value).ok_or_else(|| LogProblem::Time(value.into()))?;
                    request.at = Some(at);
                }
                "client" => request.client = value.into(),
                "host" => request.site = text(),
                "method" => request.method = text(),
                "path" => request.target = text(),
                "query" => request.query = Some(text()),
                "upstream_time" => request.took = time::span(value, 1.0),
                "bytes_out" => request.bytes = value.parse().ok(),
                name if name.strip_prefix("header:").is_some_and(|name| Some(name) == header) => {
                    request.header = Some(text());
                }
                _ => {}
            }
        }
        Ok(request)
    }
}
