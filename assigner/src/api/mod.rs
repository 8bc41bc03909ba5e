//! The services of a node: for tasks, proxies and operators. The distributor serves watchers.

mod relay;
pub mod task;
pub mod proxies;
pub mod admin;
pub mod restart_check;
pub mod web_page;
