//! A request as read from a line of an access log, the same for all formats.

use std::borrow::Cow;
use std::time::Duration;

/// A request in a log line. Missing parts are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoggedRequest<'a> {
    /// The time since 1970; `None` if the format has no times.
    pub(super) at: Option<Duration>,
    /// The client's address or name.
    pub(super) client: Cow<'a, str>,
    /// The authenticated user.
    pub(super) user: Cow<'a, str>,
    /// The host in the request, with or without a port.
    pub(super) site: Cow<'a, str>,
    pub(super) method: Cow<'a, str>,
    /// The path with its query, or a whole URL, as the client sent it.
    pub(super) target: Cow<'a, str>,
    /// The query, if the log has it apart from the target.
    pub(super) query: Option<Cow<'a, str>>,
    /// The value of the wanted header.
    pub(super) header: Option<Cow<'a, str>>,
    /// The size of the response in bytes.
    pub(super) bytes: Option<u64>,
    /// How long the server took.
    pub(super) took: Option<Duration>,
}

impl LoggedRequest<'_> {
    /// Returns the path and the query, also from a full URL (RFC 9112, 3.2.2).
    pub(super) fn path_and_query(&self) -> (&str, Option<&str>) {
        let target = match self.authority() {
            Some((_, "")) => "/",
            Some((_, path)) => path,
            None => &self.target,
        };
        match target.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (target, self.query.as_deref().filter(|query| !matches!(*query, "" | "-"))),
        }
    }

    /// Returns the host in the request.
    pub(super) fn host(&self) -> Option<&str> {
        let of_target = self.authority().map(|(authority, _)| authority);
        of_target.or_else(|| Some(&*self.site).filter(|site| !matches!(*site, "" | "-")))
    }

    /// Splits a full URL into its authority and the rest.
    fn authority(&self) -> Option<(&str, &str)> {
        let (scheme, rest) = self.target.split_once("://")?;
        let is_scheme = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        is_scheme.then(|| rest.split_at(end))
    }
}

/// Returns the method of `GET /path?query HTTP/1.1`; empty if there is none.
pub(super) fn method_of(request: &str) -> &str {
    request.split_once(' ').map_or("", |(method, _)| method)
}

/// Returns the target of `GET /path?query HTTP/1.1`; empty if there is none.
pub(super) fn target_of(request: Cow<'_, str>) -> Cow<'_, str> {
    match request {
        Cow::Borrowed(request) => target(request).into(),
        Cow::Owned(request) => target(&request).to_owned().into(),
    }
}

fn target(request: &str) -> &str {
    let Some((_method, rest)) = request.split_once(' ') else { return "" };
    // HTTP/0.9 has no version. A target may contain a space.
    match rest.rsplit_once(' ') {
        Some((target, version)) if version.starts_with("HTTP/") => target,
        _ => rest,
    }
}
