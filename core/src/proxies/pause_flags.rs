//! Flags: the operator's instructions to every proxy, sent through the log of the control plane.
//! The only kind is a pause, which holds requests for a while.
//!
//! A pause has a duration, not an end time. Each proxy starts its own clock when it first hears of
//! the pause, so the pause ends even if no assigner is left. The leader removes a pause from the
//! log when the pause is over by its own clock. A new leader goes on from the pause's age.
//!
//! A proxy reacts to a new version of the flags as follows:
//!
//! | pause | reaction |
//! |---|---|
//! | new or unchanged | hold requests in its scope for its duration by the proxy's clock, then do `at_end` |
//! | `Releasing { over }` | release held requests, spread over that time; new requests queue behind them, then pass |
//! | gone, was `Holding` | the pause is over by the leader's clock: do `at_end` |
//! | gone, was `Releasing` | release all remaining requests |
//!
//! Ids are never reused. If a proxy has ended a pause by its own clock, the pause stays ended, even
//! while the flags still list it.
//!
//! A proxy follows the flags with `mandoline::flags::Follower`. It receives the flags, and sends
//! back a [`PauseReport`], so the leader knows when no request is in flight.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::name::JobName;
use crate::model::slice::Slice;
use crate::model::text::{SHOWN_MAX, parse_digits, shortened};

/// The most pauses at a time. A proxy checks each request against all of them.
pub const PAUSES_MAX: usize = 1_000;
/// The shortest pause. A shorter one would be over before all proxies have heard of it.
pub const LASTS_MIN: Duration = Duration::from_secs(1);
/// The longest pause. Clients give up long before, and a forgotten pause must not cause an outage
/// for a day.
pub const LASTS_MAX: Duration = Duration::from_secs(60 * 60);
/// The longest time over which held requests are released.
pub const RELEASE_MAX: Duration = Duration::from_secs(10 * 60);
/// The longest note on the reason for a pause, in bytes: one line.
pub const WHY_MAX_BYTES: usize = 200;
/// The longest host of a scope, in bytes: a DNS name.
pub const HOST_MAX_BYTES: usize = 253;
/// The longest path of a scope, in bytes.
pub const PATH_MAX_BYTES: usize = 1_024;
/// The most methods of a scope, more than HTTP has.
pub const METHODS_MAX: usize = 16;
/// The longest method, in bytes.
pub const METHOD_MAX_BYTES: usize = 32;

/// The identity of a pause. It is minted by `ClusterState::apply` and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PauseId(pub u64);

impl fmt::Display for PauseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("p{}", self.0))
    }
}

/// The error for an invalid pause id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no pause: give its id as `mandoline pause list` shows it, such as p7")]
pub struct PauseIdError(String);

impl FromStr for PauseId {
    type Err = PauseIdError;

    fn from_str(text: &str) -> Result<Self, PauseIdError> {
        let number = text.strip_prefix('p').and_then(parse_digits);
        number.map(Self).ok_or_else(|| PauseIdError(shortened(text, SHOWN_MAX)))
    }
}

/// The requests held by a pause: those that match all given parts. At least one part must be given,
/// see [`check`](Self::check).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PauseScope {
    /// The job.
    pub job: Option<JobName>,
    /// The range of keys. Requests without a key do not match.
    pub slice: Option<Slice>,
    /// The host, in lower case and without a port. `*.example.com` matches all names below
    /// `example.com`.
    pub host: Option<Box<str>>,
    /// The path with everything below it: `/carts` matches `/carts/7`, but not `/cartsy`.
    pub path: Option<Box<str>>,
    /// The methods, or empty for all.
    pub methods: Vec<Box<str>>,
}

/// The parts of a request that a scope can match.
#[derive(Clone, Copy, Debug)]
pub struct RequestAttributes<'a> {
    /// The job of its route, if it has one.
    pub job: Option<&'a JobName>,
    /// The hash of its key, if it has one.
    pub key: Option<SliceKey>,
    /// The requested host without its port, in any case. Empty if there is none.
    pub host: &'a str,
    /// The decoded path, without the query.
    pub path: &'a [u8],
    /// The method, unchanged.
    pub method: &'a str,
}

impl PauseScope {
    /// Returns true if a request matches. A part that the request lacks never matches.
    pub fn covers(&self, request: &RequestAttributes<'_>) -> bool {
        self.job.as_ref().is_none_or(|job| request.job == Some(job))
            && self.slice.is_none_or(|slice| request.key.is_some_and(|key| slice.contains(key)))
            && self.host.as_ref().is_none_or(|host| is_host(host, request.host))
            && self.path.as_ref().is_none_or(|path| is_below(path, request.path))
            && (self.methods.is_empty() || self.methods.iter().any(|m| **m == *request.method))
    }

    /// Checks for at least one part, and for parts that no request can have.
    pub fn check(&self) -> Result<(), ScopeError> {
        if *self == Self::default() {
            return Err(ScopeError::Empty);
        }
        if let Some(host) = self.host.as_deref().filter(|host| !is_well_formed_host(host)) {
            return Err(ScopeError::Host(shortened(host, SHOWN_MAX)));
        }
        if let Some(path) = self.path.as_deref().filter(|path| !is_well_formed_path(path)) {
            return Err(ScopeError::Path(shortened(path, SHOWN_MAX)));
        }
        if self.methods.len() > METHODS_MAX {
            return Err(ScopeError::Methods(self.methods.len()));
        }
        let invalid = self.methods.iter().find(|method| !is_well_formed_method(method));
        invalid.map_or(Ok(()), |method| Err(ScopeError::Method(shortened(method, SHOWN_MAX))))
    }
}

/// Prints the scope for operators: `job shop, keys 00..ff, path /carts, method GET or PUT`.
impl fmt::Display for PauseScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { job, slice, host, path, methods } = self;
        let parts = [
            job.as_ref().map(|job| format!("job {job}")),
            slice.map(|slice| match slice.width() {
                1 => format!("key at {}", slice.first()),
                _ => format!("keys {slice}"),
            }),
            host.as_ref().map(|host| format!("host {host}")),
            path.as_ref().map(|path| format!("path {path}")),
            (!methods.is_empty()).then(|| format!("method {}", methods.join(" or "))),
        ];
        f.pad(&parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

/// Why a scope was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScopeError {
    /// No part is given, so the scope would match every request of every job.
    #[error(
        "the pause does not say which requests to hold: give a job, keys, a host, a path or methods"
    )]
    Empty,
    /// The host is invalid.
    #[error(
        "{0:?} is no host: give a name such as shop.example.com, or *.example.com for all below it, in lower case and without a port"
    )]
    Host(String),
    /// The path is invalid.
    #[error(
        "{0:?} is no path: begin it with /, without query, %, * or a slash at its end, in at most {PATH_MAX_BYTES} bytes"
    )]
    Path(String),
    /// There are too many methods.
    #[error("the pause names {0} methods: name {METHODS_MAX} at most, or none for all")]
    Methods(usize),
    /// A method is invalid.
    #[error("{0:?} is no method: give 1 to {METHOD_MAX_BYTES} letters or signs, such as GET")]
    Method(String),
}

named_enum! {
    /// What happens to held requests when the pause is over.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum AtEnd {
        /// They proceed, spread over the pause's release.
        #[default]
        GoOn = "go-on",
        /// They are refused with 503.
        Fail = "fail",
    }
}

/// A pause as ordered by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseOrder {
    /// The requests to hold.
    pub scope: PauseScope,
    /// The reason, for other people. May be empty.
    pub why: Box<str>,
    /// The maximum duration, counted by each proxy from when it first hears of the pause.
    pub lasts: Duration,
    /// What happens to held requests after that.
    pub at_end: AtEnd,
    /// The time over which held requests are released, unless the operator ends the pause with
    /// another one. Zero: all at once.
    pub release_over: Duration,
}

impl PauseOrder {
    /// Checks the limits of an order.
    pub fn check(&self) -> Result<(), PauseError> {
        self.scope.check()?;
        if !(LASTS_MIN..=LASTS_MAX).contains(&self.lasts) {
            return Err(PauseError::Lasts(self.lasts));
        }
        check_release(self.release_over)?;
        if self.why.len() > WHY_MAX_BYTES || self.why.chars().any(char::is_control) {
            return Err(PauseError::Why);
        }
        Ok(())
    }
}

/// Checks the time over which held requests are released.
pub fn check_release(over: Duration) -> Result<(), PauseError> {
    if over > RELEASE_MAX { Err(PauseError::Release(over)) } else { Ok(()) }
}

/// Why a pause was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PauseError {
    /// The scope is invalid.
    #[error(transparent)]
    Scope(#[from] ScopeError),
    /// The duration is too short or too long.
    #[error("the pause lasts {0:?}: give {LASTS_MIN:?} to {LASTS_MAX:?}")]
    Lasts(Duration),
    /// The release would take too long.
    #[error("the release of held requests takes {0:?}: give at most {RELEASE_MAX:?}")]
    Release(Duration),
    /// The reason is longer than a line.
    #[error(
        "the reason for the pause is too long or has control characters: give one line of at most {WHY_MAX_BYTES} bytes"
    )]
    Why,
}

/// The phase of a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PausePhase {
    /// Requests in its scope are held.
    Holding,
    /// Held requests are released, spread over this time from when a proxy hears of it. Zero: all
    /// at once.
    Releasing {
        /// The duration of the release.
        over: Duration,
    },
}

/// A pause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pause {
    /// The id.
    pub id: PauseId,
    /// The pause as ordered.
    pub order: PauseOrder,
    /// The current phase.
    pub phase: PausePhase,
}

/// All flags, as of one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// The version. It grows with each change, and also when a backup is restored. Zero before the
    /// first flag.
    pub version: Generation,
    /// The pauses by id, the oldest first.
    pub pauses: BTreeMap<PauseId, Pause>,
}

/// A proxy's report to the leader about the pauses it carries out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PauseReport {
    /// The version in force in the whole proxy. Every new request is checked against this version
    /// or a newer one.
    pub version: Generation,
    /// The matching requests for each pause of that version.
    pub counts: BTreeMap<PauseId, PauseCounts>,
}

/// The requests in a proxy that match the scope of a pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PauseCounts {
    /// Requests that were let through, before or after the pause, and have not ended.
    pub in_flight: u64,
    /// Requests that wait for the pause to end.
    pub held: u64,
}

/// How long each pause had lasted before this process or this leader began, as far as that is
/// known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PauseAges(pub BTreeMap<PauseId, Duration>);

impl PauseAges {
    /// Returns the flags for a clock that starts now: durations are shortened by the ages, and
    /// expired pauses are removed.
    pub fn apply_to(&self, flags: &Flags) -> Flags {
        let mut aged = flags.clone();
        aged.pauses.retain(|id, pause| {
            let age = self.0.get(id).copied().unwrap_or_default();
            pause.order.lasts = pause.order.lasts.saturating_sub(age);
            !pause.order.lasts.is_zero()
        });
        aged
    }
}

fn is_host(pattern: &str, host: &str) -> bool {
    // Resolvers treat `example.com.` as `example.com`.
    let host = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix('*') {
        None => host.eq_ignore_ascii_case(pattern),
        Some(end) => {
            let at = host.len().checked_sub(end.len()).filter(|at| *at > 0);
            at.and_then(|at| host.get(at..)).is_some_and(|found| found.eq_ignore_ascii_case(end))
        }
    }
}

fn is_below(prefix: &str, path: &[u8]) -> bool {
    // Every path is below the root.
    let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
    let rest = path.strip_prefix(prefix.as_bytes());
    rest.is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
}

fn is_well_formed_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_.".contains(&b);
    let is_address = host.starts_with('[') && host.ends_with(']') && !host.contains(['/', '@']);
    (1..=HOST_MAX_BYTES).contains(&host.len())
        && (is_address || name.bytes().all(allowed))
        && !name.is_empty()
        && !name.starts_with('.')
        && !name.ends_with('.')
}

fn is_well_formed_path(path: &str) -> bool {
    path.starts_with('/')
        && (path == "/" || !path.ends_with('/'))
        && path.len() <= PATH_MAX_BYTES
        && path.bytes().all(|b| b.is_ascii_graphic() && !b"?#%*".contains(&b))
        && !path.split('/').any(|segment| matches!(segment, "." | ".."))
}

fn is_well_formed_method(method: &str) -> bool {
    let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    (1..=METHOD_MAX_BYTES).contains(&method.len()) && method.bytes().all(is_token)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a scope: `job=kv slice=0..ff host=a.b path=/x methods=GET,PUT`.
    fn scope(text: &str) -> PauseScope {
        let mut scope = PauseScope::default();
        for part in text.split_whitespace() {
            let (name, value) = part.split_once('=').unwrap();
            match name {
                "job" => scope.job = Some(value.parse().unwrap()),
                "slice" => scope.slice = Some(value.parse().unwrap()),
                "host" => scope.host = Some(value.into()),
                "path" => scope.path = Some(value.into()),
                "methods" => scope.methods = value.split(',').map(Into::into).collect(),
                _ => panic!("{name}"),
            }
        }
        scope
    }

    fn order(scope: PauseScope) -> PauseOrder {
        let lasts = Duration::from_secs(30);
        let release_over = Duration::ZERO;
        PauseOrder { scope, why: "schema change".into(), lasts, at_end: AtEnd::GoOn, release_over }
    }

    #[test]
    fn a_scope_covers_what_fits_each_of_its_parts() {
        let kv: JobName = "kv".parse().unwrap();
        let check = |text: &str, expected: [bool; 4]| {
            let request =
                |job, key: Option<u64>, host, path: &'static str, method| RequestAttributes {
                    job,
                    key: key.map(SliceKey),
                    host,
                    path: path.as_bytes(),
                    method,
                };
            let scope = scope(text);
            assert_eq!(scope.check(), Ok(()), "{text}");
            let requests = [
                request(Some(&kv), Some(7), "shop.example.com", "/carts/7", "GET"),
                request(Some(&kv), Some(0x100), "Shop.Example.com.", "/carts", "PUT"),
                request(None, None, "example.com", "/cartsy", "GET"),
                request(None, None, "", "/", "get"),
            ];
            assert_eq!(requests.map(|request| scope.covers(&request)), expected, "{text}");
        };
        check("job=kv", [true, true, false, false]);
        check("job=other", [false; 4]);
        check("slice=0..ff", [true, false, false, false]);
        check("slice=7..7", [true, false, false, false]);
        check("slice=0..ffffffffffffffff", [true, true, false, false]);
        check("host=shop.example.com", [true, true, false, false]);
        check("host=*.example.com", [true, true, false, false]);
        check("host=*.com", [true, true, true, false]);
        check("host=example.com", [false, false, true, false]);
        check("path=/carts", [true, true, false, false]);
        check("path=/carts/7", [true, false, false, false]);
        check("path=/", [true; 4]);
        check("methods=GET", [true, false, true, false]);
        check("methods=PUT,get", [false, true, false, true]);
        check("job=kv methods=GET", [true, false, false, false]);
        check("job=kv slice=0..ff path=/carts host=shop.example.com", [true, false, false, false]);
        check("job=kv path=/other", [false; 4]);
    }

    #[test]
    fn a_scope_that_means_nothing_or_cannot_be_is_refused() {
        let check = |text: &str, error: ScopeError| {
            assert_eq!(scope(text).check(), Err(error.clone()), "{text}");
            assert_eq!(order(scope(text)).check(), Err(error.into()), "{text}");
        };
        check("", ScopeError::Empty);
        for host in ["", "a:80", "A.com", ".a", "a.", "*", "*.", "*.*.a", "a/b", "[::1"] {
            check(&format!("host={host}"), ScopeError::Host(host.into()));
        }
        let long = "a".repeat(HOST_MAX_BYTES + 1);
        check(&format!("host={long}"), ScopeError::Host("a".repeat(80)));
        for path in ["", "carts", "/carts/", "/a?b", "/a%20b", "/a/*", "/a/../b", "/.", "//"] {
            check(&format!("path={path}"), ScopeError::Path(path.into()));
        }
        for method in ["", "G:T", "GE(T"] {
            check(&format!("methods={method}"), ScopeError::Method(method.into()));
        }
        let many = vec!["GET"; METHODS_MAX + 1].join(",");
        check(&format!("methods={many}"), ScopeError::Methods(METHODS_MAX + 1));
        assert_eq!(scope("host=[::1]").check(), Ok(()));
    }

    #[test]
    fn a_pause_has_an_end_that_is_neither_too_near_nor_too_far() {
        let good = order(scope("job=kv"));
        assert_eq!(good.check(), Ok(()));
        for lasts in [LASTS_MIN, LASTS_MAX] {
            assert_eq!(PauseOrder { lasts, ..good.clone() }.check(), Ok(()));
        }
        let milli = Duration::from_millis(1);
        for lasts in [Duration::ZERO, LASTS_MIN - milli, LASTS_MAX + milli, Duration::MAX] {
            let bad = PauseOrder { lasts, ..good.clone() };
            assert_eq!(bad.check(), Err(PauseError::Lasts(lasts)));
        }
        let release_over = RELEASE_MAX + milli;
        let slow = PauseOrder { release_over, ..good.clone() };
        assert_eq!(slow.check(), Err(PauseError::Release(release_over)));
        for why in ["x".repeat(WHY_MAX_BYTES + 1), "two\nlines".to_owned()] {
            let bad = PauseOrder { why: why.into(), ..good.clone() };
            assert_eq!(bad.check(), Err(PauseError::Why));
        }
    }

    #[test]
    fn all_pauses_that_cover_a_request_are_found_the_oldest_first() {
        let mut flags = Flags::default();
        for (id, text) in [(9, "path=/"), (3, "methods=PUT"), (4, "job=kv"), (5, "methods=GET")] {
            let id = PauseId(id);
            let phase = PausePhase::Holding;
            flags.pauses.insert(id, Pause { id, order: order(scope(text)), phase });
        }
        let kv: JobName = "kv".parse().unwrap();
        let request =
            RequestAttributes { job: Some(&kv), key: None, host: "", path: b"/a", method: "GET" };
        let found = flags.pauses.values().filter(|pause| pause.order.scope.covers(&request));
        let found: Vec<u64> = found.map(|pause| pause.id.0).collect();
        assert_eq!(found, [4, 5, 9]);
    }

    #[test]
    fn a_pause_of_some_age_lasts_less_and_then_is_gone() {
        let id = PauseId(7);
        let pause = Pause { id, order: order(scope("job=kv")), phase: PausePhase::Holding };
        let flags = Flags { pauses: [(id, pause)].into(), ..Flags::default() };
        let lasts = |seconds| {
            let age = PauseAges([(id, Duration::from_secs(seconds))].into());
            age.apply_to(&flags).pauses.get(&id).map(|pause| pause.order.lasts.as_secs())
        };
        assert_eq!([lasts(0), lasts(29), lasts(30), lasts(99)], [Some(30), Some(1), None, None]);
        assert_eq!(PauseAges::default().apply_to(&flags), flags);
    }

    #[test]
    fn ids_and_scopes_read_as_operators_write_them() {
        assert_eq!(PauseId(7).to_string().parse(), Ok(PauseId(7)));
        for bad in ["", "p", "7", "p-1", "p+1", "px", "p99999999999999999999"] {
            assert!(bad.parse::<PauseId>().is_err(), "{bad}");
        }
        let shown = scope("job=kv slice=0..ff path=/carts methods=GET,PUT").to_string();
        assert_eq!(
            shown,
            "job kv, keys 0000000000000000..00000000000000ff, path /carts, method GET or PUT"
        );
        assert_eq!(scope("slice=a..a").to_string(), "key at 000000000000000a");
    }
}
