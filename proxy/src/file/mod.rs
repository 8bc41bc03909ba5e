//! The proxy's configuration file: its sections, the texts that it names, and the `config` that it
//! describes. Nothing here starts anything.

pub(crate) mod transport;
pub(crate) mod remote_texts;
pub(crate) mod named_texts;
pub mod sections;
pub mod options;
mod document_folder;
pub mod settings;
pub mod built_config;
pub(crate) mod watched_files;
#[cfg(test)]
mod schema;

/// The JSON Schema of the file, for editors and other programs. A test generates it from the types.
pub const SCHEMA: &str = include_str!("schema.json");
