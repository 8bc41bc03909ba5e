//! Puts services on hosts with systemd (docs/hosts.md).
//!
//! `mandoline setup` runs on the operator's machine, and opens no socket. It keeps a CA and lists
//! of hosts and services, and makes a bundle of plain files for each host from them. `mandoline
//! install` runs on a host, puts these files in place, and starts the package's units. Both can be
//! repeated after an interruption.

mod files;
mod service_layout;
mod layout;
mod authority;
mod roster;
mod bundle;
mod store_url;
mod services;
mod entrance;
mod service_files;
mod host_files;
mod risks;
mod setup;
mod install;

pub use crate::install::InstallArgs;
pub use crate::setup::SetupArgs;
