//! The headers in which a proxy says who sends a request. A gate takes them only from proxies.

use http::HeaderName;

/// The caller's name.
pub const SUBJECT: HeaderName = HeaderName::from_static("mandoline-subject");
/// The auth method that accepted the request.
pub const AUTH: HeaderName = HeaderName::from_static("mandoline-auth");
/// The caller's identity for programs: a JSON web token signed by the proxy.
pub const ASSERTION: HeaderName = HeaderName::from_static("mandoline-assertion");
