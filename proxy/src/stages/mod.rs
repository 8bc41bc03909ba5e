//! The stages of a request, in the order of `serve`.
//!
//! Each stage can end a request with a response of the proxy itself:
//!
//! - `listen` reads the head, within limits on time and size: 400, 408, 431, 503.
//! - `identify` finds the client and the host: 400, 405, 417, 501, 508.
//! - `admit` finds the route: 404, 405 with `Allow`, 413, 501 for an upgrade, and 400 for a path
//!   with a `.` or `..` segment.
//! - `shield` applies rules and limits: 403, 429.
//! - `authenticate` finds the caller: 401, 503. The function `admit` of a script runs after it.
//! - `key` finds the key: 400.
//! - `pause`, `route` and `overload` hold the request and find its task: 503.
//! - `forward` sends it: 421, 502, 503, 504.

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
pub(crate) mod respond;
pub(crate) mod serve;
