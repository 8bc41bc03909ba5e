//! Code that the commands of `mandoline` share: common options, job files, tables, ports, and the
//! client for the admin API of assigners.

pub mod output;
pub mod text_table;
pub mod progress;
pub mod job_file;
pub mod job_text;
pub mod status_output;
pub mod ports;
pub mod shutdown_signal;
pub mod command_future;
pub mod server_defaults;
pub mod access_file;
pub mod access_args;
pub mod assigner_client;
