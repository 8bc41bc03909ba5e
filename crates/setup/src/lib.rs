//! Puts a service on hosts with systemd (docs/hosts.md).
//!
//! `mandoline setup` runs on the operator's machine, and opens no socket. It keeps a CA and a list
//! of hosts, and makes a bundle of plain files for each host from them. `mandoline install` runs on
//! a host, puts these files in place, and starts the package's units. Both can be repeated after an
//! interruption.

mod files;
mod layout;
mod authority;
mod roster;
mod bundle;
mod store_url;
mod host_files;
mod setup;
mod install;

pub use crate::install::InstallArgs;
pub use crate::setup::SetupArgs;
