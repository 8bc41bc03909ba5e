//! Reads environment variables, with errors that name them.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::path::PathBuf;

use crate::error_text::debug_as_text;
use crate::startup_warning::AGENT_ADVICE;

debug_as_text!(EnvError);

/// The reason why the environment does not describe a task.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EnvError {
    /// A required variable is unset or empty.
    #[error("{variable} is not set: {advice}")]
    Missing {
        /// The name of the variable.
        variable: &'static str,
        /// What to set it to.
        advice: &'static str,
    },
    /// A variable, or the file that it names, cannot be used.
    #[error("{variable} is invalid: {problem}")]
    Invalid {
        /// The name of the variable.
        variable: &'static str,
        /// What is wrong. It never contains a token or a key.
        problem: String,
    },
    /// A gate or another agent has started this program, and registers it as a task already.
    #[error("{AGENT_ADVICE}")]
    StartedByAgent,
}

impl EnvError {
    pub(super) fn invalid(variable: &'static str, problem: impl Display) -> Self {
        Self::Invalid { variable, problem: problem.to_string() }
    }
}

/// A copy of the environment.
pub(super) struct Variables(BTreeMap<OsString, OsString>);

impl Variables {
    /// Leaves out empty variables, because templates write those for settings without a value.
    pub(super) fn new(all: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        Self(all.into_iter().filter(|(_, value)| !value.is_empty()).collect())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(OsStr::new(name))
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.0.get(OsStr::new(name)).map(PathBuf::from)
    }

    /// Parses a variable, if it is set.
    pub(super) fn parse<T, E: Display>(
        &self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, EnvError> {
        let Some(value) = self.0.get(OsStr::new(name)) else { return Ok(None) };
        let text = value.to_str().ok_or_else(|| EnvError::invalid(name, "expected UTF-8 text"))?;
        parse(text.trim()).map(Some).map_err(|error| EnvError::invalid(name, error))
    }

    /// Parses a variable whose items are separated by commas.
    pub(super) fn list<T, E: Display>(
        &self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<Vec<T>>, EnvError> {
        self.parse(name, |text| text.split(',').map(|item| parse(item.trim())).collect())
    }
}

pub(super) const ASSIGNERS: &str = "MANDOLINE_ASSIGNERS";
pub(super) const LISTEN: &str = "MANDOLINE_LISTEN";
pub(super) const JOB: &str = "MANDOLINE_JOB";
pub(super) const ADVERTISE: &str = "MANDOLINE_ADVERTISE";
pub(super) const NAME: &str = "MANDOLINE_NAME";
pub(super) const WATCH_LISTEN: &str = "MANDOLINE_WATCH_LISTEN";
pub(super) const LABELS: &str = "MANDOLINE_LABELS";
pub(super) const CAPACITY: &str = "MANDOLINE_CAPACITY";
pub(super) const REVISION: &str = "MANDOLINE_REVISION";
pub(super) const TOKEN: &str = "MANDOLINE_TOKEN";
pub(super) const TOKEN_FILE: &str = "MANDOLINE_TOKEN_FILE";
pub(super) const TLS_CA: &str = "MANDOLINE_TLS_CA";
pub(super) const TLS_CERT: &str = "MANDOLINE_TLS_CERT";
pub(super) const TLS_KEY: &str = "MANDOLINE_TLS_KEY";
pub(super) const TLS_CRL: &str = "MANDOLINE_TLS_CRL";
pub(super) const TLS_NAME: &str = "MANDOLINE_TLS_NAME";
pub(super) const INSECURE: &str = "MANDOLINE_INSECURE";
