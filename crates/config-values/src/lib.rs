//! What people write, in files and at the command line: YAML with positions and likely corrections,
//! durations, sizes and other values of text.

pub mod number;
#[macro_use]
pub mod text;
pub mod units;
pub mod yaml_file;
pub mod invalid_text;
pub mod text_form;
#[cfg(feature = "schema")]
mod schema;
