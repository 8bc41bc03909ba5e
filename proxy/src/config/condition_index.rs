//! A prefilter for the shield: finds the conditions that a request may meet, without testing each.
//! Most requests only meet the conditions that apply to all requests.
//!
//! A condition's *position* is its index in the list that the index was built from. A *piece* is a
//! literal substring that a pattern requires.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method};
use mandoline_shield::networks::NetworkSet;
use mandoline_shield::patterns::{LetterCase, PieceSearch, TextPatterns};

use crate::config::conditions::{ConditionInput, HeaderCondition, RequestConditions};
use crate::config::pattern::{RouteHostPattern, any_matches_host};

/// A bit set of positions. The last bit stands for all positions from `LAST_BIT` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConditionSet(u128);

/// The last bit. It stands for several positions.
const LAST_BIT: usize = 127;

impl ConditionSet {
    /// Returns the positions of the conditions for which `is_in` returns true.
    pub(super) fn of<T>(conditions: &[(usize, T)], is_in: impl Fn(&T) -> bool) -> Self {
        let mut set = Self::default();
        for (position, condition) in conditions {
            if is_in(condition) {
                set.insert(*position);
            }
        }
        set
    }

    pub(crate) const fn insert(&mut self, position: usize) {
        self.0 |= 1 << if position < LAST_BIT { position } else { LAST_BIT };
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the positions in order. There are `count` conditions.
    pub(crate) const fn positions(self, count: usize) -> Positions {
        Positions { rest: self.0, last: 0..0, count }
    }
}

/// The positions of a set, in order.
pub(crate) struct Positions {
    rest: u128,
    /// The positions that the last bit stands for.
    last: Range<usize>,
    count: usize,
}

impl Iterator for Positions {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if self.rest == 0 {
            return self.last.next();
        }
        let position = self.rest.trailing_zeros() as usize;
        self.rest &= self.rest - 1;
        if position < LAST_BIT {
            return Some(position);
        }
        self.last = LAST_BIT..self.count;
        self.last.next()
    }
}

/// All conditions of a shield, arranged by what a request needs to meet them.
#[derive(Clone, Debug)]
pub(crate) struct ConditionIndex {
    /// Distinguishes the findings of this index from those of another.
    id: u64,
    /// By the byte after the first slash of a path, in lower case, and 0 for the path `/`: the
    /// conditions without a path, and those with a pattern that begins like this.
    by_path: Box<[ConditionSet; 256]>,
    /// For patterns of paths that begin with `*`.
    path_pieces: PieceFinder,
    query_pieces: PieceFinder,
    any_header_pieces: PieceFinder,
    /// The conditions on `User-Agent`, with their positions.
    agents: Box<[(usize, TextPatterns)]>,
    hosts: Box<[(usize, HostPatterns)]>,
    /// The conditions that need a header, by `name_bit`.
    by_header: Box<[(u64, ConditionSet)]>,
    other_than_get: ConditionSet,
    with_query: ConditionSet,
    /// The conditions on networks, with their positions.
    networks: Box<[(usize, NetworkSets)]>,
    with_networks: ConditionSet,
}

/// The hosts of a condition, any of which will do.
type HostPatterns = Box<[RouteHostPattern]>;

/// The lists of a condition, any of which may have the client.
type NetworkSets = Box<[Arc<NetworkSet>]>;

/// Looks for text that some conditions need.
#[derive(Clone, Debug, Default)]
struct PieceFinder {
    /// The conditions that need one of the pieces.
    needing: ConditionSet,
    pieces: Option<PieceSearch>,
}

/// An index's cached results for a client. They hold for all requests of a connection.
#[derive(Debug, Default)]
pub(crate) struct ClientFindings {
    agent: LatestText,
    host: LatestText,
    /// The result for the client's address. The address never changes, so the text is empty.
    networks: LatestText,
}

/// The latest text of a client, such as its `User-Agent`. Most clients send the same one each time.
/// It is boxed, so that a proxy without such conditions spends little memory on it in each
/// connection.
#[derive(Debug, Default)]
struct LatestText(RefCell<Option<Box<KnownText>>>);

#[derive(Debug)]
struct KnownText {
    text: Box<[u8]>,
    /// The ID of the index that computed `unmet`.
    index: u64,
    /// The conditions that it does not meet.
    unmet: ConditionSet,
}

impl LatestText {
    /// Returns the conditions that a text does not meet.
    fn unmet<T>(
        &self,
        text: &[u8],
        index: u64,
        conditions: &[(usize, T)],
        is_met: impl Fn(&T) -> bool,
    ) -> ConditionSet {
        if conditions.is_empty() {
            return ConditionSet::default();
        }
        let mut latest = self.0.borrow_mut();
        if let Some(known) = &*latest
            && known.index == index
            && *known.text == *text
        {
            return known.unmet;
        }
        let unmet = ConditionSet::of(conditions, |condition| !is_met(condition));
        *latest = Some(Box::new(KnownText { text: text.into(), index, unmet }));
        unmet
    }
}

impl ConditionIndex {
    /// Arranges conditions. Those from `LAST_BIT` on share a bit, so they are candidates for each
    /// request.
    pub(crate) fn new<'a>(all: impl IntoIterator<Item = &'a RequestConditions>) -> Self {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let all: Vec<&RequestConditions> = all.into_iter().collect();
        let known = || all.iter().copied().take(LAST_BIT).enumerate();
        let set = |is_in: &dyn Fn(&RequestConditions) -> bool| {
            let mut set = ConditionSet::default();
            let positions = known().filter(|(_, conditions)| is_in(conditions));
            positions.for_each(|(position, _)| set.insert(position));
            set
        };
        let agent = HeaderCondition::Named(header::USER_AGENT);
        let agents =
            known().filter_map(|(position, one)| Some((position, one.header(&agent)?.clone())));
        let hosts = known().filter(|(_, one)| !one.hosts.is_empty());
        let networks = known().filter(|(_, one)| !one.networks.is_empty());
        Self {
            id: IDS.fetch_add(1, Ordering::Relaxed),
            by_path: by_path(&all),
            path_pieces: PieceFinder::new(known().filter_map(|(position, one)| {
                let pieces: Vec<&[u8]> = one.paths.as_ref()?.floating().collect();
                (!pieces.is_empty()).then_some((position, pieces))
            })),
            query_pieces: PieceFinder::new(
                known().filter_map(|(position, one)| {
                    Some((position, one.queries.as_ref()?.pieces()?))
                }),
            ),
            any_header_pieces: PieceFinder::new(known().filter_map(|(position, one)| {
                Some((position, one.header(&HeaderCondition::Any)?.pieces()?))
            })),
            by_header: by_header(&all),
            agents: agents.collect(),
            hosts: hosts.map(|(position, one)| (position, one.hosts.clone())).collect(),
            other_than_get: set(&|one| {
                !one.methods.is_empty() && !one.methods.contains(&Method::GET)
            }),
            with_query: set(&|one| {
                one.queries.as_ref().is_some_and(|queries| !queries.matches(b""))
            }),
            networks: networks.map(|(position, one)| (position, one.networks.clone())).collect(),
            with_networks: set(&|one| !one.networks.is_empty()),
        }
    }

    /// Returns the conditions that a request may meet. The request certainly meets no others.
    pub(crate) fn candidates(
        &self,
        input: &ConditionInput<'_>,
        findings: &ClientFindings,
    ) -> ConditionSet {
        let head = input.head;
        let mut found = self.by_path(&input.path.plain);
        for form in &input.path.others {
            found = found.or(self.by_path(form));
        }
        if head.method == Method::GET {
            found = found.without(self.other_than_get);
        }
        if head.uri.query().is_none() {
            found = found.without(self.with_query);
        } else if !found.and(self.query_pieces.needing).is_empty()
            && !self.query_pieces.finds(input.query())
        {
            found = found.without(self.query_pieces.needing);
        }
        found = self.by_headers(found, &head.headers, findings);
        let is_met = |hosts: &HostPatterns| any_matches_host(hosts, input.host);
        found =
            found.without(findings.host.unmet(input.host.as_bytes(), self.id, &self.hosts, is_met));
        if !found.and(self.with_networks).is_empty() {
            let has_client = |networks: &NetworkSets| {
                networks.iter().any(|networks| networks.contains(input.client))
            };
            found =
                found.without(findings.networks.unmet(b"", self.id, &self.networks, has_client));
        }
        found
    }

    /// Returns the conditions without a path, and those that may match this one.
    fn by_path(&self, path: &[u8]) -> ConditionSet {
        let found = self.by_path[usize::from(path.get(1).map_or(0, u8::to_ascii_lowercase))];
        if self.path_pieces.finds(path) { found.or(self.path_pieces.needing) } else { found }
    }

    /// Leaves out conditions on headers that the request does not have.
    fn by_headers(
        &self,
        mut found: ConditionSet,
        headers: &HeaderMap,
        findings: &ClientFindings,
    ) -> ConditionSet {
        let mut name_bits = 0;
        let mut has_piece = false;
        let mut agent = None;
        let mut agents = 0;
        for (name, value) in headers {
            name_bits |= name_bit(name);
            has_piece = has_piece || self.any_header_pieces.finds(value.as_bytes());
            if *name == header::USER_AGENT {
                agent = Some(value);
                agents += 1;
            }
        }
        for (bit, needing) in &self.by_header {
            if name_bits & bit == 0 {
                found = found.without(*needing);
            }
        }
        if !has_piece {
            found = found.without(self.any_header_pieces.needing);
        }
        // With several `User-Agent` lines, any of them may meet a condition.
        if let (Some(agent), 1) = (agent.map(HeaderValue::as_bytes), agents) {
            let is_met = |values: &TextPatterns| values.matches(agent);
            found = found.without(findings.agent.unmet(agent, self.id, &self.agents, is_met));
        }
        found
    }
}

impl PieceFinder {
    /// Makes a finder for the pieces that conditions need.
    fn new<'a>(needed: impl Iterator<Item = (usize, Vec<&'a [u8]>)>) -> Self {
        let mut needing = ConditionSet::default();
        let mut all = Vec::new();
        for (position, pieces) in needed {
            needing.insert(position);
            all.extend(pieces);
        }
        let pieces = (!all.is_empty()).then(|| PieceSearch::new(all, LetterCase::Ignored));
        Self { needing, pieces }
    }

    fn finds(&self, text: &[u8]) -> bool {
        self.pieces.as_ref().is_some_and(|pieces| pieces.finds(text))
    }
}

/// Arranges conditions by the first byte of their paths.
fn by_path(all: &[&RequestConditions]) -> Box<[ConditionSet; 256]> {
    let mut table = Box::new([ConditionSet::default(); 256]);
    for (position, conditions) in all.iter().enumerate() {
        let paths = match &conditions.paths {
            Some(paths) if position < LAST_BIT => paths,
            _ => {
                table.iter_mut().for_each(|set| set.insert(position));
                continue;
            }
        };
        for beginning in paths.beginnings() {
            match beginning.get(1) {
                Some(byte) => table[usize::from(byte.to_ascii_lowercase())].insert(position),
                None => table.iter_mut().for_each(|set| set.insert(position)),
            }
        }
    }
    table
}

/// Arranges conditions by the headers that they need.
fn by_header(all: &[&RequestConditions]) -> Box<[(u64, ConditionSet)]> {
    let mut found: BTreeMap<u64, ConditionSet> = BTreeMap::new();
    for (position, conditions) in
        all.iter().enumerate().filter(|(position, _)| *position < LAST_BIT)
    {
        for (header, values) in &conditions.headers {
            if let HeaderCondition::Named(name) = header
                && !values.given().any(str::is_empty)
            {
                found.entry(name_bit(name)).or_default().insert(position);
            }
        }
    }
    found.into_iter().collect()
}

/// Returns one of 64 bits for a name.
fn name_bit(name: &HeaderName) -> u64 {
    let name = name.as_str().as_bytes();
    let [first, last] =
        [name.first(), name.last()].map(|byte| byte.copied().map_or(0, usize::from));
    1 << ((name.len() * 49 + first * 7 + last) % 64)
}

#[cfg(test)]
mod tests {
    use http::Request;
    use mandoline_shield::patterns::TextPatterns;

    use super::*;

    fn positions(set: ConditionSet, count: usize) -> Vec<usize> {
        set.positions(count).collect()
    }

    #[test]
    fn a_set_has_any_number_of_places() {
        let mut set = ConditionSet::default();
        assert!(positions(set, 200).is_empty() && set.is_empty());
        for position in [0, 5, 126] {
            set.insert(position);
        }
        assert_eq!(positions(set, 200), [0, 5, 126]);
        set.insert(150);
        assert_eq!(positions(set, 130), [0, 5, 126, 127, 128, 129]);
    }

    /// Conditions of all kinds, in a fixed mixture.
    fn conditions(number: usize) -> RequestConditions {
        let list = |all: &[&str]| TextPatterns::new(all.iter().copied(), LetterCase::Ignored);
        let paths = [
            None,
            Some(&["/admin/*"][..]),
            Some(&["*.php", "/a*"]),
            Some(&["*/.git/*"]),
            Some(&["*"]),
            Some(&["/"]),
        ];
        let paths = paths[number % 6]
            .map(|all| TextPatterns::of_paths(all.iter().copied(), LetterCase::Ignored));
        let agent = || HeaderCondition::Named(header::USER_AGENT);
        let headers = match number % 7 {
            1 => vec![(agent(), list(&["curl*", "*bot*"]))],
            2 => vec![(agent(), list(&[""]))],
            3 => vec![(HeaderCondition::Any, list(&["*${x*"]))],
            4 => vec![(HeaderCondition::Named(header::REFERER), list(&["*"]))],
            _ => vec![],
        };
        let networks = [None, Some("192.0.2.0/24"), Some("10.0.0.0/8")][number % 5 % 3];
        RequestConditions {
            hosts: match number % 5 {
                1 => ["*.example.com".parse().unwrap(), "b.org".parse().unwrap()].into(),
                2 => ["a.org".parse().unwrap()].into(),
                _ => [].into(),
            },
            paths,
            queries: (number % 11 == 1).then(|| list(&["*a=1*"])),
            methods: if number % 4 == 1 { [Method::POST].into() } else { [].into() },
            headers: headers.into(),
            networks: networks
                .map(|text| Arc::new(NetworkSet::parse(text).unwrap()))
                .into_iter()
                .collect(),
            needs_plain_path: number.is_multiple_of(3),
            ..RequestConditions::default()
        }
    }

    #[test]
    fn the_index_misses_no_condition_that_is_met() {
        let all: Vec<RequestConditions> = (0..400).map(conditions).collect();
        let index = ConditionIndex::new(&all);
        let mut met = 0;
        let mut candidates = 0;
        for target in [
            "/",
            "/;%2fx/admin/x",
            "/admin/x",
            "/Admin",
            "/x.PHP?a=1",
            "/a/.git/x",
            "/%2e%2e/admin",
            "/b?a=1",
            "/x/../admin/",
            "/a/.git/",
        ] {
            // One connection, with different headers.
            let findings = ClientFindings::default();
            for headers in [
                &[][..],
                &[("user-agent", "curl/8")],
                &[("user-agent", "a Bot"), ("referer", "x")],
                &[("x", "y${X}")],
                &[("user-agent", "firefox")],
                &[("user-agent", "curl/8"), ("user-agent", "firefox")],
            ] {
                for method in [Method::GET, Method::POST] {
                    let mut head = Request::builder().method(method).uri(target);
                    for (name, value) in headers {
                        head = head.header(*name, *value);
                    }
                    let head = head.body(()).unwrap().into_parts().0;
                    let client = "192.0.2.1".parse().unwrap();
                    let host = if headers.len() == 1 { "Shop.example.com:80" } else { "a.org" };
                    let input = ConditionInput::new(&head, Some(host), client);
                    let found: Vec<usize> =
                        index.candidates(&input, &findings).positions(all.len()).collect();
                    for (position, conditions) in all.iter().enumerate() {
                        let is_met = conditions.are_met(&input);
                        assert!(
                            !is_met || found.contains(&position),
                            "{target} {headers:?} {conditions:?}"
                        );
                        met += usize::from(is_met && position < LAST_BIT);
                    }
                    candidates += found.iter().filter(|position| **position < LAST_BIT).count();
                }
            }
        }
        assert!(met > 100 && candidates < met * 3 / 2, "{met} {candidates}");
    }

    #[test]
    fn a_new_configuration_looks_at_a_client_again() {
        let head = Request::get("/").header("user-agent", "curl/8").body(()).unwrap();
        let head = head.into_parts().0;
        let input = ConditionInput::new(&head, Some("a.org"), "192.0.2.1".parse().unwrap());
        let findings = ClientFindings::default();
        let conditions = |host: &str, agent, network| {
            let agents = TextPatterns::new([agent], LetterCase::Ignored);
            [
                RequestConditions { hosts: [host.parse().unwrap()].into(), ..Default::default() },
                RequestConditions {
                    headers: [(HeaderCondition::Named(header::USER_AGENT), agents)].into(),
                    ..Default::default()
                },
                RequestConditions {
                    networks: [Arc::new(NetworkSet::parse(network).unwrap())].into(),
                    ..Default::default()
                },
            ]
        };
        let found = |conditions: [RequestConditions; 3]| {
            let index = ConditionIndex::new(&conditions);
            index.candidates(&input, &findings).positions(3).collect::<Vec<_>>()
        };
        assert_eq!(found(conditions("b.org", "firefox*", "10.0.0.0/8")), [0; 0]);
        assert_eq!(found(conditions("a.org", "curl*", "192.0.2.0/24")), [0, 1, 2]);
    }
}
