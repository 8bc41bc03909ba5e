//! Parsers for configuration files and flags: YAML with positions and likely corrections,
//! durations, sizes and other values that are written as text.

pub mod number;
#[macro_use]
pub mod text;
pub mod units;
pub mod yaml_file;
pub mod invalid_text;
pub mod text_form;
#[cfg(feature = "schema")]
mod schema;
