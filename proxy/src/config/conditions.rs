//! The conditions of a rule or a limit: the requests that it is for.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{self, HeaderName};
use http::request::Parts;
use http::{HeaderMap, Method};
use mandoline_shield::networks::NetworkSet;
use mandoline_shield::patterns::TextPatterns;
use mandoline_upstream::spelling::{PathForms, plain_query};

use crate::config::pattern::{RouteHostPattern, any_matches_host, normalize_path};

/// The conditions of a rule or a limit. A request has to meet all of them; of a list, one entry is
/// enough.
#[derive(Clone, Debug, Default)]
pub struct RequestConditions {
    /// The requested hosts; empty for all.
    pub hosts: Box<[RouteHostPattern]>,
    /// The path, however it is spelled.
    pub paths: Option<TextPatterns>,
    /// The decoded query.
    pub queries: Option<TextPatterns>,
    /// The methods; empty for all.
    pub methods: Box<[Method]>,
    /// The values of headers.
    pub headers: Box<[(HeaderCondition, TextPatterns)]>,
    /// The networks with the client; empty for all.
    pub networks: Box<[Arc<NetworkSet>]>,
    /// The body is longer than this. It counts only if the client announces its length.
    pub body_over: Option<u64>,
    /// True for a rule that lets requests pass. Then a path has to be spelled plainly, so that
    /// nothing else hides in it.
    pub needs_plain_path: bool,
}

/// The headers that a condition reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeaderCondition {
    /// The header of this name. An empty pattern matches a request without it.
    Named(HeaderName),
    /// Any header.
    Any,
}

/// The parts of a request that conditions read. Path and query are decoded once for all conditions.
pub(crate) struct ConditionInput<'a> {
    pub(super) head: &'a Parts,
    /// The host, which may include a port.
    pub(super) host: &'a str,
    pub(super) client: IpAddr,
    pub(super) path: PathForms<'a>,
    query: OnceCell<Cow<'a, [u8]>>,
}

impl<'a> ConditionInput<'a> {
    pub(crate) fn new(head: &'a Parts, host: Option<&'a str>, client: IpAddr) -> Self {
        let host = host.unwrap_or_default();
        let path = PathForms::of(head.uri.path());
        Self { head, host, client, path, query: OnceCell::new() }
    }

    pub(super) fn query(&self) -> &[u8] {
        self.query.get_or_init(|| plain_query(self.head.uri.query().unwrap_or_default()))
    }

    fn is_path_plain(&self) -> bool {
        normalize_path(self.head.uri.path()).is_some_and(|path| path == self.path.plain)
    }
}

impl RequestConditions {
    /// Returns true if a request meets all conditions. Those that cost least come first.
    pub(crate) fn are_met(&self, input: &ConditionInput<'_>) -> bool {
        let headers = &input.head.headers;
        (self.methods.is_empty() || self.matches_method(&input.head.method))
            && (self.hosts.is_empty() || any_matches_host(&self.hosts, input.host))
            && self.paths.as_ref().is_none_or(|paths| self.matches_path(paths, input))
            && self
                .body_over
                .is_none_or(|max_bytes| content_length(headers).is_some_and(|own| own > max_bytes))
            && self.queries.as_ref().is_none_or(|queries| queries.matches(input.query()))
            && self.headers.iter().all(|(header, values)| header.matches(headers, values))
            && (self.networks.is_empty()
                || self.networks.iter().any(|networks| networks.contains(input.client)))
    }

    /// Returns true if there are no conditions, so every request matches.
    pub(crate) const fn is_empty(&self) -> bool {
        let Self { hosts, paths, queries, methods, headers, networks, body_over, .. } = self;
        hosts.is_empty()
            && paths.is_none()
            && queries.is_none()
            && methods.is_empty()
            && headers.is_empty()
            && networks.is_empty()
            && body_over.is_none()
    }

    /// Returns the values that a header may have. Returns `None` if there is no condition on it.
    pub(super) fn header(&self, wanted: &HeaderCondition) -> Option<&TextPatterns> {
        self.headers.iter().find(|(header, _)| header == wanted).map(|(_, values)| values)
    }

    fn matches_path(&self, paths: &TextPatterns, input: &ConditionInput<'_>) -> bool {
        if self.needs_plain_path {
            return paths.matches(&input.path.plain) && input.is_path_plain();
        }
        input.path.any(|form| paths.matches(form))
    }

    /// Some applications read a method in any case.
    fn matches_method(&self, method: &Method) -> bool {
        self.methods.contains(method)
            || (!self.needs_plain_path
                && self
                    .methods
                    .iter()
                    .any(|own| own.as_str().eq_ignore_ascii_case(method.as_str())))
    }
}

impl HeaderCondition {
    fn matches(&self, headers: &HeaderMap, values: &TextPatterns) -> bool {
        match self {
            Self::Named(name) => {
                let mut lines = headers.get_all(name).iter();
                match lines.next() {
                    None => values.given().any(str::is_empty),
                    Some(first) => {
                        values.matches(first.as_bytes())
                            || lines.any(|line| values.matches(line.as_bytes()))
                    }
                }
            }
            Self::Any => headers.values().any(|line| values.matches(line.as_bytes())),
        }
    }
}

/// Returns the length of a body, from `Content-Length`.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use http::Request;
    use mandoline_shield::patterns::LetterCase;

    use super::*;

    fn patterns(text: &str) -> Option<TextPatterns> {
        Some(TextPatterns::of_paths([text], LetterCase::Ignored))
    }

    fn meets(conditions: &RequestConditions, target: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::get(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let head = request.body(()).unwrap().into_parts().0;
        let client = "192.0.2.7".parse().unwrap();
        conditions.are_met(&ConditionInput::new(&head, Some("Shop.example.com:80"), client))
    }

    #[test]
    fn a_request_has_to_meet_all_conditions() {
        let all = RequestConditions {
            hosts: ["shop.example.com".parse().unwrap(), "a.org".parse().unwrap()].into(),
            paths: patterns("/carts/*"),
            queries: patterns("*debug=1*"),
            methods: [Method::GET].into(),
            headers: [(HeaderCondition::Named(header::USER_AGENT), patterns("curl*").unwrap())]
                .into(),
            networks: [Arc::new(NetworkSet::parse("192.0.2.0/24").unwrap())].into(),
            body_over: Some(10),
            needs_plain_path: false,
        };
        let headers = [("user-agent", "Curl/8"), ("content-length", "11")];
        assert!(meets(&all, "/carts/1?a&debug=1", &headers));
        assert!(!meets(&all, "/carts/1?a&debug=1", &headers[..1]));
        assert!(!meets(&all, "/carts/1?a&debug=1", &headers[1..]));
        assert!(!meets(&all, "/carts/1", &headers));
        assert!(!meets(&all, "/cart?debug=1", &headers));
        let elsewhere = RequestConditions {
            networks: [Arc::new(NetworkSet::parse("192.0.3.0/24").unwrap())].into(),
            ..all.clone()
        };
        assert!(!meets(&elsewhere, "/carts/1?a&debug=1", &headers));
        let posts = RequestConditions { methods: [Method::POST].into(), ..all.clone() };
        assert!(!meets(&posts, "/carts/1?a&debug=1", &headers));
        let other = RequestConditions { hosts: ["b.org".parse().unwrap()].into(), ..all };
        assert!(!meets(&other, "/carts/1?a&debug=1", &headers));
    }

    #[test]
    fn a_path_cannot_hide_from_a_rule_nor_pass_by_one() {
        let refuses =
            RequestConditions { paths: patterns("/admin/*"), ..RequestConditions::default() };
        let allows = RequestConditions { needs_plain_path: true, ..refuses.clone() };
        for (target, refused, allowed) in [
            ("/admin/x", true, true),
            ("/%61dmin/x", true, true),
            ("/%2561dmin/x", true, false),
            ("//admin/x", true, false),
            ("/admin%2Fx", true, false),
            ("/admin/../x", true, false),
            ("/x/%2e%2e/admin", true, false),
            ("/admin;a=b/x", true, false),
            ("/admin/..;/x", true, false),
            ("/;%2fx/admin/x", true, false),
            ("/;%2fadmin/x", true, false),
            ("/x", false, false),
        ] {
            assert_eq!(meets(&refuses, target, &[]), refused, "{target}");
            assert_eq!(meets(&allows, target, &[]), allowed, "{target}");
        }
    }

    #[test]
    fn an_empty_pattern_is_for_a_missing_header() {
        let with = |text: &str, header| RequestConditions {
            headers: [(header, patterns(text).unwrap())].into(),
            ..RequestConditions::default()
        };
        let agent = || HeaderCondition::Named(header::USER_AGENT);
        assert!(meets(&with("", agent()), "/", &[]));
        assert!(meets(&with("", agent()), "/", &[("user-agent", "")]));
        assert!(!meets(&with("", agent()), "/", &[("user-agent", "a")]));
        assert!(!meets(&with("*", agent()), "/", &[]));
        assert!(meets(&with("*", agent()), "/", &[("user-agent", "a")]));
        assert!(meets(
            &with("*${jndi:*", HeaderCondition::Any),
            "/",
            &[("a", "b"), ("c", "x${JNDI:y")]
        ));
        assert!(!meets(&with("*${jndi:*", HeaderCondition::Any), "/", &[("a", "$jndi")]));
    }
}
