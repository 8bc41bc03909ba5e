//! An error as an operator reads it: what went wrong, why, and what to try. Printed on stderr; the
//! exit code is 2.

use std::fmt;

/// What went wrong, why, and what to try.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct UserError {
    what: String,
    why: Option<String>,
    try_this: Option<String>,
}

impl UserError {
    /// Creates an error from a description of the failure.
    pub fn new(what: impl fmt::Display) -> Self {
        Self { what: what.to_string(), why: None, try_this: None }
    }

    /// Adds the cause.
    pub fn because(mut self, why: impl fmt::Display) -> Self {
        self.why = Some(why.to_string());
        self
    }

    /// Adds an error and its chain of sources as the cause.
    pub fn caused_by(self, error: &dyn std::error::Error) -> Self {
        self.because(chain(error))
    }

    /// Adds the location in a file.
    pub fn at(mut self, location: impl fmt::Display) -> Self {
        self.what = format!("{location}: {}", self.what);
        self
    }

    /// Adds what to try.
    pub fn try_this(mut self, hint: impl fmt::Display) -> Self {
        self.try_this = Some(hint.to_string());
        self
    }

    /// Formats the error as one line, for a log.
    pub fn line(&self) -> String {
        let hint = self.try_this.iter().map(|hint| format!("; {hint}"));
        std::iter::once(self.problem()).chain(hint).collect()
    }

    /// Returns the problem and its cause, without the advice.
    pub fn problem(&self) -> String {
        let why = self.why.iter().map(|why| format!(": {why}"));
        std::iter::once(self.what.clone()).chain(why).collect()
    }

    /// Returns the advice, if there is any.
    pub fn advice(&self) -> Option<&str> {
        self.try_this.as_deref()
    }
}

impl fmt::Display for UserError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error: {}", self.what)?;
        if let Some(why) = &self.why {
            write!(f, "\n  why: {why}")?;
        }
        if let Some(hint) = &self.try_this {
            write!(f, "\n  try: {hint}")?;
        }
        Ok(())
    }
}

impl std::error::Error for UserError {}

/// Writes an error and its sources in one line, leaving out what a source merely repeats.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(below) = source {
        let more = below.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = below.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_says_what_why_and_what_to_try() {
        let failure = UserError::new("no answer").because("refused").try_this("start one");
        assert_eq!(failure.to_string(), "error: no answer\n  why: refused\n  try: start one");
        assert_eq!(failure.line(), "no answer: refused; start one");
        assert_eq!(UserError::new("no answer").to_string(), "error: no answer");
    }
}
