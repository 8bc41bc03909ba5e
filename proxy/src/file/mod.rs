//! The proxy's configuration file: its sections, the texts that it names, and the `config` that it
//! describes. Nothing here starts anything.

pub(crate) mod transport;
pub(crate) mod remote_texts;
pub(crate) mod named_texts;
mod key_form;
pub mod sections;
pub mod options;
mod document_folder;
pub mod settings;
pub mod built_config;
pub(crate) mod watched_files;
pub mod schema;
