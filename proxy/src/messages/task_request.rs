//! A request as it goes to one task.

use std::borrow::Cow;

use http::header::HeaderMap;
use http::{Method, Uri};

/// A request as it goes to one task. Its head is the client's own until something in it has to
/// change, so most requests are sent without a copy.
pub(crate) struct TaskRequest<'a, B> {
    pub(crate) method: &'a Method,
    pub(crate) target: Cow<'a, Uri>,
    pub(crate) headers: Cow<'a, HeaderMap>,
    pub(crate) body: B,
}
