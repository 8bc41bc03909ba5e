//! A reload begins in `triggers`, and ends when `config_switch` has switched all workers.

mod needs_restart;
pub(crate) mod triggers;
