//! Documents are parts of the configuration that the assigners send to all proxies.

mod updates;
pub(crate) mod in_force;
