//! The stages of a request, in the order of `serve`.

pub(crate) mod upgrade;
pub(crate) mod taken_limits;
pub(crate) mod observe;
pub(crate) mod tunnel;
pub(crate) mod session_cookie;
pub mod compression;
pub mod explanation_draft;
pub(crate) mod incoming_request;
pub(crate) mod identify;
pub(crate) mod admit;
pub(crate) mod shield;
pub(crate) mod authenticate;
pub(crate) mod key_body;
pub(crate) mod scripted;
pub(crate) mod key;
pub(crate) mod pause;
pub(crate) mod route;
pub(crate) mod forward;
pub(crate) mod overload;
pub(crate) mod control_headers;
pub(crate) mod cache;
pub(crate) mod stored_body;
pub(crate) mod download;
pub(crate) mod serve;
