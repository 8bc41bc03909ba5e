//! The error for a text that a setting cannot use.

use std::fmt;

/// A setting cannot use this text. The message says what to write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidText(pub String);

impl InvalidText {
    /// Quotes the text, and says what is wrong with it: `"h2" is not a known protocol: use auto,
    /// http1 or http2`.
    pub fn new(text: &str, why: impl fmt::Display) -> Self {
        Self(format!("{:?} {why}", shown(text)))
    }
}

/// Returns the beginning of a text, for an error.
pub fn shown(text: &str) -> &str {
    text.char_indices().nth(SHOWN_CHARS).map_or(text, |(end, _)| &text[..end])
}

const SHOWN_CHARS: usize = 300;
