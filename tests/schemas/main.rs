//! The JSON Schemas of our files agree with their parsers, and with the manual.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

mod json_schema;
mod job_file;
mod proxy_file;
