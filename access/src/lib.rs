//! Who calls, and what a caller may do. Ports ask this crate; it opens no socket itself.
//!
//! A caller proves its name by a token or a certificate (`callers`). A service then asks its
//! `caller` for the right that a call needs.

pub mod certificate;
pub mod tls_advice;
pub mod cross_site;
pub mod callers;
pub mod caller;
pub mod job_callers;
pub mod join_token;
