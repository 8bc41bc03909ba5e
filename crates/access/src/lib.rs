//! Who calls, and what a caller may do. Ports ask this crate; it opens no socket itself.
//!
//! A caller proves its name by a token or a certificate (`caller_list`). A service then asks its
//! `caller` for the right that a call needs, and `rights` decides.

pub mod certificate;
pub mod proven_names;
pub mod tls_advice;
pub mod cross_site;
pub mod error;
pub mod rights;
pub mod caller_token;
pub mod certificate_pattern;
pub mod caller_list;
pub mod caller;
pub mod job_callers;
pub mod join_token;
