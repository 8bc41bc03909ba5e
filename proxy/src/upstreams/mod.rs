//! The connections to tasks, servers and services.

pub mod certificate_review;
pub mod tls;
pub(crate) mod pool;
pub(crate) mod target;
