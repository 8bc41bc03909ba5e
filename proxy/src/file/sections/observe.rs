//! The sections `access_log` and `traces` of a proxy's configuration file.

use std::str::FromStr;

use mandoline_config_values::text::{Text, from_text};
use mandoline_config_values::units::{HumanDuration, Percentage};
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::user_error::UserError;
use serde::Deserialize;

use crate::access_log::AccessLog;
use crate::access_log::format::{LogField, LogLineFormat, LogLineFormatError};
use crate::access_log::writer::LogOutput;
use crate::file::sections::names::suggest;
use crate::services::trace_export::CollectorUrl;

/// The access log: its output, its format and its selection of requests.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "access_log"))]
pub(crate) struct AccessLogSection {
    /// `stdout`, `stderr`, or a file's path with a slash in it.
    #[serde(deserialize_with = "from_text")]
    #[cfg_attr(test, schemars(with = "Text<LogOutput>"))]
    pub(crate) to: LogOutput,
    /// `json`, or a template such as `{client} "{path}" {status}`. Quote fields that can contain
    /// spaces.
    #[cfg_attr(test, schemars(length(min = 1), extend("default" = "json")))]
    format: Option<Spanned<String>>,
    /// The fields of a JSON line. The default is all except `query` and headers. Values end after 2
    /// KiB.
    #[cfg_attr(test, schemars(length(min = 1), inner(pattern(LogField::pattern()))))]
    fields: Option<Vec<Spanned<String>>>,
    /// The share of requests to log. Failed requests are always logged.
    #[cfg_attr(test, schemars(extend("default" = "100%")))]
    share: Option<Percentage>,
    /// Requests that take this long are always logged.
    slow: Option<HumanDuration>,
}

impl AccessLogSection {
    /// Returns the log.
    pub(crate) fn access_log(&self) -> Result<AccessLog, UserError> {
        let template = self.format.as_ref().filter(|format| format.value != "json");
        let format = match (template, &self.fields) {
            (None, None) => LogLineFormat::usual(),
            (Some(template), None) => parse(template)?,
            (None, Some(names)) => {
                let fields = names.iter().map(parse).collect::<Result<_, _>>()?;
                LogLineFormat::json(fields).map_err(UserError::new)?
            }
            (Some(template), Some(_)) => {
                return Err(UserError::new("fields need format: json, but format is a template")
                    .at(template.position())
                    .try_this("put the fields into the template, or remove format"));
            }
        };
        let share = checked_share("the access log's share", self.share, Ratio::percent(100))?;
        let slow = self.slow.map(|HumanDuration(slow)| slow);
        Ok(AccessLog { share, slow, ..AccessLog::new(format) })
    }
}

/// Reads a template or a field.
fn parse<T: FromStr<Err = LogLineFormatError>>(given: &Spanned<String>) -> Result<T, UserError> {
    given.value.parse::<T>().map_err(|error| {
        let failure = UserError::new(&error).at(given.position());
        match &error {
            LogLineFormatError::Unknown(name) => suggest(failure, name, LogField::names(), None),
            _ => failure,
        }
    })
}

/// Traces: the share of requests, and the collector of their spans.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "traces"))]
pub(crate) struct TracesSection {
    /// The `http://` URL of a collector that takes OTLP over gRPC.
    otlp: Text<CollectorUrl>,
    /// The share to record of the requests without a `traceparent`.
    #[cfg_attr(test, schemars(extend("default" = "1%")))]
    share: Option<Percentage>,
}

impl TracesSection {
    /// Returns the collector, and the share of requests that it gets.
    pub(crate) fn plan(&self) -> Result<(CollectorUrl, Ratio), UserError> {
        let Text(collector) = self.otlp.clone();
        // The default is small. The file can set the share to 100 %.
        Ok((collector, checked_share("the share of traces", self.share, Ratio::percent(1))?))
    }
}

/// Returns the given share, or the default. Fails above 100 %.
fn checked_share(
    what: &str,
    given: Option<Percentage>,
    default: Ratio,
) -> Result<Ratio, UserError> {
    let share = given.map_or(default, |Percentage(share)| share);
    if share > Ratio::percent(100) {
        return Err(UserError::new(format!("{what} is {share}: give at most 100%")));
    }
    Ok(share)
}
