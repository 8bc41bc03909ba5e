//! Finds the route of a request: the most specific match by host, then path, then method, then
//! headers. This module does no I/O.
//!
//! Two routes that match the same request, neither more specific, are rejected when the table is
//! built. So the order of lines in a file never matters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;

use http::header::HeaderValue;
use http::request::Parts;
use http::{HeaderMap, Method};

use crate::config::headers::HeaderKey;
use crate::config::pattern::{RouteHostPattern, RoutePathPattern, normalize_path, without_port};

/// The conditions of a route. A request has to meet all of them; without conditions every request
/// matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Match {
    /// The host, without its port.
    pub host: Option<RouteHostPattern>,
    /// The path, without its query.
    pub path: Option<RoutePathPattern>,
    /// The allowed methods; empty for all.
    pub methods: Vec<Method>,
    /// The headers that a request must have, with their exact values.
    pub headers: BTreeMap<HeaderKey, HeaderValue>,
}

/// Writes a short form, such as `shop.example.com/carts/* GET x-canary=..`.
impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(host) = &self.host {
            host.fmt(f)?;
        }
        match &self.path {
            Some(path) => path.fmt(f)?,
            None => f.write_str("/*")?,
        }
        for (n, method) in self.methods.iter().enumerate() {
            write!(f, "{}{method}", if n == 0 { ' ' } else { ',' })?;
        }
        // Header values may be secrets, and this text is public.
        for name in self.headers.keys() {
            write!(f, " {}=..", name.0)?;
        }
        Ok(())
    }
}

/// The specificity of a route. Of two routes that match a request, the greater one gets it.
/// The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    host: PatternRank,
    path: PatternRank,
    has_methods: bool,
    header_count: usize,
}

/// The specificity of a host or path pattern, from lowest to highest. The number is its length.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PatternRank {
    Wildcard(usize),
    Exact(usize),
}

impl Match {
    fn rank(&self) -> Rank {
        let host = match &self.host {
            Some(RouteHostPattern::Exact(host)) => PatternRank::Exact(host.len()),
            Some(RouteHostPattern::Below(host)) => PatternRank::Wildcard(host.len()),
            None => PatternRank::Wildcard(0),
        };
        // The pattern `/*` matches everything, but still ranks above no path at all.
        let path = match &self.path {
            Some(RoutePathPattern::Exact(path)) => PatternRank::Exact(path.len() + 1),
            Some(RoutePathPattern::Below(path)) => PatternRank::Wildcard(path.len() + 1),
            None => PatternRank::Wildcard(0),
        };
        Rank { host, path, has_methods: !self.methods.is_empty(), header_count: self.headers.len() }
    }

    fn matches(&self, input: &MatchInput<'_>) -> bool {
        self.mismatches(input).next().is_none()
    }

    fn matches_except_method(&self, input: &MatchInput<'_>) -> bool {
        self.mismatches(input).all(|miss| matches!(miss, Mismatch::Method(_)))
    }

    /// Returns the conditions that a request does not meet.
    fn mismatches<'a>(&'a self, input: &MatchInput<'_>) -> impl Iterator<Item = Mismatch<'a>> {
        let host = self.host.iter().filter(|host| !host.matches(input.host)).map(Mismatch::Host);
        let path = self.path.iter().filter(|path| !path.matches(input.path)).map(Mismatch::Path);
        let is_missing = |(name, value): &(&HeaderKey, &HeaderValue)| {
            !input.headers.get_all(&name.0).iter().any(|given| given == *value)
        };
        let headers =
            self.headers.iter().filter(is_missing).map(|(name, _)| Mismatch::Header(name));
        let is_other = !self.methods.is_empty() && !self.methods.contains(input.method);
        let method = is_other.then_some(Mismatch::Method(&self.methods));
        host.chain(path).chain(headers).chain(method)
    }

    /// Returns true if a request could match both routes and neither is more specific.
    fn conflicts_with(&self, other: &Self) -> bool {
        let has_common_method = self.methods.is_empty()
            || other.methods.is_empty()
            || self.methods.iter().any(|method| other.methods.contains(method));
        let has_compatible_headers = self
            .headers
            .iter()
            .all(|(name, value)| other.headers.get(name).is_none_or(|theirs| theirs == value));
        self.rank() == other.rank()
            && self.host == other.host
            && self.path == other.path
            && has_common_method
            && has_compatible_headers
    }
}

/// A condition that a request does not meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch<'a> {
    /// The route has another host.
    Host(&'a RouteHostPattern),
    /// The route has another path.
    Path(&'a RoutePathPattern),
    /// A required header is missing or has another value.
    Header(&'a HeaderKey),
    /// The route has other methods.
    Method(&'a [Method]),
}

impl fmt::Display for Mismatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(host) => write!(f, "its host is {host}"),
            Self::Path(path) => write!(f, "its path is {path}"),
            // The header's value may be a secret.
            Self::Header(name) => write!(f, "it requires a certain value of the header {}", name.0),
            Self::Method(methods) => {
                let methods: Vec<&str> = methods.iter().map(Method::as_str).collect();
                write!(f, "it takes {}", methods.join(", "))
            }
        }
    }
}

/// The parts of a request that decide its route.
struct MatchInput<'a> {
    host: &'a str,
    path: &'a [u8],
    method: &'a Method,
    headers: &'a HeaderMap,
}

/// All routes, the most specific first. Results are positions in the original list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteTable {
    /// Each route's conditions, with its position in the original list.
    entries: Vec<(Match, usize)>,
    /// True if a route has a path. Otherwise the paths of requests are not normalized.
    reads_paths: bool,
}

/// Two routes match the same request, and neither is more specific.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "routes {first} and {second} both match {what}, and neither is more specific: make them differ in host, path, method or headers"
)]
pub struct AmbiguousRoutes {
    /// The position of one route, counted from 1.
    pub first: usize,
    /// The position of the other route.
    pub second: usize,
    /// The requests that both match.
    pub what: String,
}

/// The reasons why a request has no route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoMatch {
    /// No route matches the request.
    NoRoute,
    /// Routes match the request except for its method. These are their methods.
    Method(Vec<Method>),
    /// The path has a `.` or `..` segment, which the next server might resolve to another path.
    Dots,
}

impl RouteTable {
    /// Builds the table, sorted by specificity.
    pub fn new<'a>(matches: impl IntoIterator<Item = &'a Match>) -> Result<Self, AmbiguousRoutes> {
        let mut entries: Vec<(Match, usize)> =
            matches.into_iter().cloned().enumerate().map(|(index, m)| (m, index)).collect();
        // The sort is stable, so conflicting routes stay in their original order.
        entries.sort_by_key(|(conditions, _)| Reverse(conditions.rank()));
        if let Some((first, second)) = first_conflict(&entries) {
            let (_, first) = &entries[first];
            let (other, second) = &entries[second];
            let first = first + 1;
            let second = second + 1;
            let what = other.to_string();
            return Err(AmbiguousRoutes { first, second, what });
        }
        let reads_paths = entries.iter().any(|(conditions, _)| conditions.path.is_some());
        Ok(Self { entries, reads_paths })
    }

    /// Returns the positions of the routes, the most specific first.
    pub fn order(&self) -> impl Iterator<Item = usize> {
        self.entries.iter().map(|(_, index)| *index)
    }

    /// Finds the route of a request to `host`, which may include a port.
    pub fn find(&self, head: &Parts, host: Option<&str>) -> Result<usize, NoMatch> {
        // Most proxies have a single route for everything.
        if let [(only, index)] = &self.entries[..]
            && *only == Match::default()
        {
            return Ok(*index);
        }
        self.with_input(head, host, |input| {
            let found = self.entries.iter().find(|(conditions, _)| conditions.matches(input));
            found.map(|(_, index)| *index).ok_or_else(|| self.no_match(input))
        })?
    }

    /// Returns the unmet conditions of each route, the most specific route first. The first route
    /// without any gets the request.
    pub fn mismatches(
        &self,
        head: &Parts,
        host: Option<&str>,
    ) -> Result<Vec<(usize, Vec<Mismatch<'_>>)>, NoMatch> {
        self.with_input(head, host, |input| {
            let all = self.entries.iter();
            all.map(|(conditions, index)| (*index, conditions.mismatches(input).collect()))
                .collect()
        })
    }

    fn with_input<T>(
        &self,
        head: &Parts,
        host: Option<&str>,
        read: impl FnOnce(&MatchInput<'_>) -> T,
    ) -> Result<T, NoMatch> {
        let path = head.uri.path();
        let path = if self.reads_paths {
            normalize_path(path).ok_or(NoMatch::Dots)?
        } else {
            path.as_bytes().into()
        };
        Ok(read(&MatchInput {
            host: without_port(host.unwrap_or_default()),
            path: &path,
            method: &head.method,
            headers: &head.headers,
        }))
    }

    fn no_match(&self, input: &MatchInput<'_>) -> NoMatch {
        let others =
            self.entries.iter().filter(|(conditions, _)| conditions.matches_except_method(input));
        let mut methods: Vec<Method> =
            others.flat_map(|(conditions, _)| conditions.methods.iter().cloned()).collect();
        methods.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        methods.dedup();
        if methods.is_empty() { NoMatch::NoRoute } else { NoMatch::Method(methods) }
    }
}

/// Finds the first route that conflicts with a later one, and the first of those.
///
/// Only routes for one host and path that read as many headers can conflict. Of those that read the
/// same headers, only routes with the same values can. So a table with thousands of routes compares
/// few of them.
fn first_conflict(entries: &[(Match, usize)]) -> Option<(usize, usize)> {
    type ByValues<'a> = HashMap<Vec<&'a HeaderValue>, Vec<usize>>;
    let mut groups: HashMap<_, BTreeMap<Vec<&HeaderKey>, ByValues<'_>>> = HashMap::new();
    for (n, (conditions, _)) in entries.iter().enumerate() {
        let group = groups
            .entry((&conditions.host, &conditions.path, conditions.headers.len()))
            .or_default();
        let alike = group.entry(conditions.headers.keys().collect()).or_default();
        alike.entry(conditions.headers.values().collect()).or_default().push(n);
    }
    entries.iter().enumerate().find_map(|(n, (one, _))| {
        let group = &groups[&(&one.host, &one.path, one.headers.len())];
        let values: Vec<_> = one.headers.values().collect();
        let rivals = group.iter().flat_map(|(headers, by_values)| {
            let is_same = headers.iter().copied().eq(one.headers.keys());
            let same = if is_same { by_values.get(&values) } else { None };
            let others = (!is_same).then(|| by_values.values()).into_iter().flatten();
            same.into_iter().chain(others).flatten().copied()
        });
        let second = rivals.filter(|other| *other > n && one.conflicts_with(&entries[*other].0));
        Some((n, second.min()?))
    })
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    /// Parses `HOST/PATH METHOD,.. name=value`. Only the first part is mandatory; `*` is any host.
    fn read(text: &str) -> Match {
        let mut words = text.split(' ');
        let target = words.next().unwrap();
        let at = target.find('/').unwrap_or(target.len());
        let (host, path) = target.split_at(at);
        let mut read = Match {
            host: (host != "*").then(|| host.parse().unwrap()),
            path: (!path.is_empty()).then(|| path.parse().unwrap()),
            ..Match::default()
        };
        for word in words {
            match word.split_once('=') {
                Some((name, value)) => {
                    let name = HeaderKey(name.parse().unwrap());
                    read.headers.insert(name, value.parse().unwrap());
                }
                None => read.methods = word.split(',').map(|m| m.parse().unwrap()).collect(),
            }
        }
        read
    }

    fn table(routes: &[&str]) -> Result<RouteTable, AmbiguousRoutes> {
        let routes: Vec<Match> = routes.iter().map(|route| read(route)).collect();
        RouteTable::new(&routes)
    }

    fn find(table: &RouteTable, request: &str) -> Result<usize, NoMatch> {
        let mut words = request.split(' ');
        let method = words.next().unwrap();
        let target = words.next().unwrap();
        let (host, path) = target.split_at(target.find('/').unwrap());
        let mut head = Request::builder().method(method).uri(path);
        for (name, value) in words.map(|word| word.split_once('=').unwrap()) {
            head = head.header(name, value);
        }
        table.find(&head.body(()).unwrap().into_parts().0, Some(host))
    }

    #[test]
    fn twenty_thousand_routes_are_not_compared_one_by_one() {
        let routes = |number: usize, route: fn(usize) -> String| {
            (0..number).map(|n| read(&route(n))).collect::<Vec<_>>()
        };
        let shapes: [fn(usize) -> String; 4] = [
            |n| format!("a.example/{n:05}/*"),
            |n| format!("{n:05}.example"),
            |n| format!("a.example/shop x-tenant={n:05}"),
            |n| format!("a.example/shop x-tenant={n:05}{}", ["", " x-canary=yes"][n % 2]),
        ];
        for shape in shapes {
            let mut routes = routes(20_000, shape);
            // Comparing each with all others would take minutes in a build for tests.
            RouteTable::new(&routes).unwrap();
            routes.push(routes[700].clone());
            let conflict = RouteTable::new(&routes).unwrap_err();
            assert_eq!((conflict.first, conflict.second), (701, 20_001));
        }
    }

    #[test]
    fn the_most_specific_route_takes_a_request() {
        let table = table(&[
            "*/*",
            "*.example.com",
            "shop.example.com",
            "shop.example.com/carts/*",
            "shop.example.com/carts/new",
            "shop.example.com/carts/* GET",
            "shop.example.com/carts/* GET x-canary=yes",
            "*/carts/*",
        ])
        .unwrap();
        for (request, route) in [
            ("GET other.org/", 0),
            ("GET a.example.com/", 1),
            ("GET example.com/", 0),
            ("GET a.b.example.com:8080/x", 1),
            ("GET shop.example.com/", 2),
            ("GET SHOP.Example.com.:80/", 2),
            ("POST shop.example.com/carts", 3),
            ("POST shop.example.com/carts/1/2", 3),
            ("POST shop.example.com/cartsx", 2),
            ("GET shop.example.com/carts/new", 4),
            ("GET shop.example.com/carts/1", 5),
            ("GET shop.example.com/carts/1 x-canary=yes", 6),
            ("GET shop.example.com/carts/1 x-canary=no", 5),
            ("GET other.org/carts", 7),
            ("GET other.org/%63arts/1", 7),
            ("GET other.org/x%2fcarts", 0),
        ] {
            assert_eq!(find(&table, request), Ok(route), "{request}");
        }
    }

    #[test]
    fn a_request_that_no_route_takes_is_told_why() {
        let table = table(&["a.org/x/* GET", "a.org/x/* PUT,DELETE", "a.org/y"]).unwrap();
        assert_eq!(find(&table, "GET b.org/x"), Err(NoMatch::NoRoute));
        assert_eq!(find(&table, "GET a.org/z"), Err(NoMatch::NoRoute));
        assert_eq!(find(&table, "PUT a.org/y"), Ok(2));
        let methods = vec![Method::DELETE, Method::GET, Method::PUT];
        assert_eq!(find(&table, "POST a.org/x/1"), Err(NoMatch::Method(methods)));
        for dots in ["/x/../y", "/x/%2e%2E/y", "/./x", "/x/.."] {
            assert_eq!(find(&table, &format!("GET a.org{dots}")), Err(NoMatch::Dots), "{dots}");
        }
        assert_eq!(find(&table, "GET a.org/x/..."), Ok(0));
    }

    #[test]
    fn a_route_that_does_not_take_a_request_says_what_it_misses() {
        let table = table(&["a.org/x/* GET x-a=1", "a.org/x", "*/x/*", "b.org"]).unwrap();
        let head = Request::put("/x/1").body(()).unwrap().into_parts().0;
        let misses =
            table.mismatches(&head, Some("a.org")).unwrap().into_iter().map(|(index, misses)| {
                let misses: Vec<String> = misses.iter().map(ToString::to_string).collect();
                (index, misses.join("; "))
            });
        let expected = [
            (1, "its path is /x"),
            (0, "it requires a certain value of the header x-a; it takes GET"),
            (3, "its host is b.org"),
            (2, ""),
        ];
        let expected = expected.map(|(index, misses)| (index, misses.to_owned()));
        assert_eq!(misses.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn two_routes_for_one_request_are_refused() {
        for (routes, positions) in [
            (&["*/a", "*/b", "*/a"][..], (1, 3)),
            (&["a.org", "A.ORG"], (1, 2)),
            (&["a.org/x GET,PUT", "a.org/x PUT"], (1, 2)),
            (&["a.org x=1", "a.org y=2"], (1, 2)),
            (&["*", "*"], (1, 2)),
        ] {
            let error = table(routes).unwrap_err();
            assert_eq!((error.first, error.second), positions, "{routes:?}");
        }
        for fine in [
            &["a.org/x GET", "a.org/x PUT"][..],
            &["a.org x=1", "a.org x=2"],
            &["a.org x=1", "a.org GET"],
            &["a.org", "b.org", "*.org", "*"],
            &["*/*", "*"],
        ] {
            assert!(table(fine).is_ok(), "{fine:?}");
        }
    }
}
