//! Errors in bytes from outside: the field, and the problem.

use std::fmt;

use prost::Message;

/// A field with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct WireError {
    /// The path of the field, such as `slices[3].replicas[0].since`.
    pub field: String,
    /// The problem.
    pub problem: String,
}

impl WireError {
    /// Creates an error for a field.
    pub fn new(field: impl Into<String>, problem: impl fmt::Display) -> Self {
        Self { field: field.into(), problem: problem.to_string() }
    }

    /// Adds the name of the outer message to the path.
    #[must_use]
    pub fn within(self, outer: impl fmt::Display) -> Self {
        // An error about the whole value has no path yet, and one about an item of a list begins
        // with the index.
        let dot = if self.field.is_empty() || self.field.starts_with('[') { "" } else { "." };
        Self { field: format!("{outer}{dot}{}", self.field), problem: self.problem }
    }
}

impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Returns a required value, or an error if it is missing.
pub fn need<T>(value: Option<T>, field: &str) -> Result<T, WireError> {
    value.ok_or_else(|| WireError::new(field, "is missing"))
}

/// Decodes a message. An error has the name `what`.
pub fn decode<M: Message + Default>(bytes: impl bytes::Buf, what: &str) -> Result<M, WireError> {
    M::decode(bytes).map_err(|error| WireError::new(what, error))
}
