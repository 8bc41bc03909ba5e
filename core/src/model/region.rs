//! Routes requests between regions: directly to the task, or through a gateway in the task's
//! region, which repeats the look-up.
//!
//! A gateway is a proxy, or an application's task that forwards requests. Gateways keep the
//! connections between two data centres few, and only they must be reachable from outside. Requests
//! go directly if the region has no gateway, or if the task has no region label.
//!
//! If a gateway refuses a connection, it is skipped for [`RETRY_AFTER`]. Then a single request
//! tries it again. So a dead gateway costs one connection timeout a second, and other requests are
//! not delayed.
//!
//! A request crosses regions at most once. If a gateway finds the key in yet another region, it
//! answers 421 with its generation. A sender with an older assignment waits for that one, and
//! routes the key again. If both have the same assignment, the gateway is listed for the wrong
//! region, and the client gets an error.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use crate::model::key_hash::SliceKey;
use crate::model::task::{Address, AddressError, LABEL_MAX_BYTES, SessionId, Task};
use crate::model::time::Time;

/// The task label with the region.
pub const REGION: &str = "region";
/// How long to skip a gateway after a refused connection. This is short, because the gateway may be
/// back soon, but long compared with the millisecond that a refused connection costs.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The most gateways in all regions. Each is an address written down by an operator.
pub const GATEWAYS_MAX: usize = 1_000;

/// The name of a region, as in the tasks' label `region`: 1 to 128 letters, digits, `-`, `_`, `.`
/// and `/`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Region(Arc<str>);

text_type!(Region);

/// The error for an invalid region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no region: give 1 to {LABEL_MAX_BYTES} of a-z, A-Z, 0-9, '-', '_', '.' and '/', as in the tasks' label region"
)]
pub struct RegionError(String);

impl FromStr for Region {
    type Err = RegionError;

    fn from_str(text: &str) -> Result<Self, RegionError> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'/');
        if (1..=LABEL_MAX_BYTES).contains(&text.len()) && text.bytes().all(allowed) {
            Ok(Self(text.into()))
        } else {
            Err(RegionError(text.chars().take(2 * LABEL_MAX_BYTES).collect()))
        }
    }
}

/// An entry point to another region: `us=gw1.us.example:8080`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Gateway {
    /// The region of the gateway.
    pub region: Region,
    /// The address for requests.
    pub address: Address,
}

/// Why a text is no gateway.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatewayError {
    /// There is no `=`.
    #[error("{0:?} is no gateway: give REGION=HOST:PORT, such as us=10.8.0.1:8080")]
    Form(String),
    /// The text before the `=` is no region.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The text after the `=` is no address.
    #[error(transparent)]
    Address(#[from] AddressError),
}

impl FromStr for Gateway {
    type Err = GatewayError;

    fn from_str(text: &str) -> Result<Self, GatewayError> {
        let form = || GatewayError::Form(text.chars().take(2 * LABEL_MAX_BYTES).collect());
        let (region, address) = text.split_once('=').ok_or_else(form)?;
        Ok(Self { region: region.parse()?, address: address.parse()? })
    }
}

impl fmt::Display for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { region, address } = self;
        write!(f, "{region}={address}")
    }
}

/// The regions known to a caller: its own, and those with gateways.
#[derive(Clone, Debug)]
pub struct Regions {
    home: Region,
    // By region. The caller's own region has none.
    gateways: Vec<Gateway>,
}

/// Why regions or gateways were refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegionsError {
    /// A gateway is in the caller's own region.
    #[error(
        "{0} is a gateway of this caller's own region: remove it, because requests go directly to tasks there"
    )]
    Home(Gateway),
    /// A gateway is listed twice.
    #[error("the gateway {0} is given twice")]
    Twice(Gateway),
    /// There are too many gateways.
    #[error("{0} gateways are too many: give at most {GATEWAYS_MAX}")]
    TooMany(usize),
    /// A gateway is on another host, and requests to gateways have no TLS.
    #[error(
        "requests to the gateway {0} would cross the network in plain text: name a TLS proxy on loopback, or call `Gateways::insecure` if a tunnel or a private network joins the regions"
    )]
    PlainText(Gateway),
}

/// The route of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionRoute<'a> {
    /// Directly to this task.
    Straight(&'a Arc<Task>),
    /// Through a gateway of this region, which looks the key up again.
    Gateway(&'a Region),
}

impl Regions {
    /// Takes the caller's own region and the gateways of others.
    pub fn new(
        home: Region,
        gateways: impl IntoIterator<Item = Gateway>,
    ) -> Result<Self, RegionsError> {
        let mut known: Vec<Gateway> = Vec::new();
        for gateway in gateways {
            if gateway.region == home {
                return Err(RegionsError::Home(gateway));
            }
            if known.contains(&gateway) {
                return Err(RegionsError::Twice(gateway));
            }
            known.push(gateway);
        }
        if known.len() > GATEWAYS_MAX {
            return Err(RegionsError::TooMany(known.len()));
        }
        known.sort_by(|a, b| a.region.cmp(&b.region)); // stable: within a region the given order counts
        Ok(Self { home, gateways: known })
    }

    /// Returns the caller's own region.
    pub const fn home(&self) -> &Region {
        &self.home
    }

    /// Iterates over all gateways, by region.
    pub fn gateways(&self) -> impl Iterator<Item = Gateway> {
        self.gateways.iter().cloned()
    }

    /// Returns the route of a request whose look-up found `task` among `replicas`. A replica in the
    /// caller's own region comes first, even if `task` is elsewhere. `failed` did not answer a
    /// moment ago, and is skipped if there is another replica.
    pub fn way<'a>(
        &'a self,
        mut task: &'a Arc<Task>,
        replicas: impl ExactSizeIterator<Item = &'a Arc<Task>> + Clone,
        failed: Option<SessionId>,
    ) -> RegionRoute<'a> {
        let region = |task: &'a Task| task.info.labels.get(REGION).map(String::as_str);
        let is_far =
            |task: &'a Task| region(task).is_some_and(|region| region != self.home.as_str());
        if replicas.len() > 1 && (is_far(task) || failed == Some(task.session)) {
            let others = replicas.filter(|task| failed != Some(task.session));
            let near: Vec<_> = others.clone().filter(|task| !is_far(task)).collect();
            let choice = if near.is_empty() { others.collect() } else { near };
            // The requests for a skipped task are spread over the others by its session.
            if !choice.contains(&task) && !choice.is_empty() {
                task = choice[(task.session.0 % choice.len() as u64) as usize];
            }
        }

        if !is_far(task) {
            return RegionRoute::Straight(task);
        }
        let Some(far) = region(task) else { return RegionRoute::Straight(task) };
        let known = self.gateways.iter().find(|known| known.region.as_str() == far);
        known.map_or(RegionRoute::Straight(task), |known| RegionRoute::Gateway(&known.region))
    }
}

/// A caller's record of all gateways and their failures.
#[derive(Clone, Debug)]
pub struct GatewayPicker(BTreeMap<Gateway, Link>);

/// A caller's record of one gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// When to try the gateway again, if it refused the last connection.
    pub retry_at: Option<Time>,
    /// The number of requests sent to it.
    pub sent: u64,
    /// The number of requests whose connection it refused.
    pub failed: u64,
}

impl GatewayPicker {
    /// Starts with all gateways available.
    pub fn new(regions: &Regions) -> Self {
        Self(regions.gateways().map(|gateway| (gateway, Link::default())).collect())
    }

    /// Picks a gateway of a region for a key, except those already `tried`. Returns `None` if none
    /// is left. Each key keeps to one gateway, and keys are spread over all. The caller must report
    /// the result with `answered` or `failed`.
    pub fn next(
        &mut self,
        regions: &Regions,
        region: &Region,
        key: SliceKey,
        tried: &[Address],
        now: Time,
    ) -> Option<Gateway> {
        let mut regions = regions.gateways.chunk_by(|one, next| one.region == next.region);
        let list = regions.find(|list| list[0].region == *region)?;
        // The keys of a region may lie close together, so mix their bits first (Fibonacci hashing).
        let mixed = key.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let first = ((u128::from(mixed) * list.len() as u128) >> 64) as usize;
        let in_turn = list[first..].iter().chain(&list[..first]);
        for gateway in in_turn.filter(|gateway| !tried.contains(&gateway.address)) {
            let link = self.0.get_mut(gateway)?;
            match &mut link.retry_at {
                Some(retry_at) if *retry_at > now => continue,
                // This request tries the gateway, and others skip it meanwhile.
                Some(retry_at) => *retry_at = now + RETRY_AFTER,
                None => {}
            }
            link.sent += 1;
            return Some(gateway.clone());
        }
        None
    }

    /// Records that a gateway accepted a request. Returns true if it had failed before.
    pub fn answered(&mut self, gateway: &Gateway) -> bool {
        self.0.get_mut(gateway).is_some_and(|link| link.retry_at.take().is_some())
    }

    /// Records that a gateway refused a connection. Returns true if it had worked before.
    pub fn failed(&mut self, gateway: &Gateway, now: Time) -> bool {
        self.0.get_mut(gateway).is_some_and(|link| {
            link.failed += 1;
            link.retry_at.replace(now + RETRY_AFTER).is_none()
        })
    }

    /// Iterates over all gateways, by region.
    pub fn iter(&self) -> impl Iterator<Item = (&Gateway, Link)> {
        self.0.iter().map(|(gateway, link)| (gateway, *link))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::task::TaskInfo;

    fn regions(gateways: &[&str]) -> Result<Regions, RegionsError> {
        let gateways = gateways.iter().map(|text| text.parse().unwrap());
        Regions::new("eu".parse().unwrap(), gateways)
    }

    fn task(session: u64, region: &str) -> Arc<Task> {
        let name = format!("t{session}").parse().unwrap();
        let mut info = TaskInfo::new(name, session, "10.0.0.1:80".parse().unwrap());
        if !region.is_empty() {
            info.labels.insert(REGION.to_owned(), region.to_owned());
        }
        Arc::new(Task::new(SessionId(session), info))
    }

    #[test]
    fn only_what_lives_beyond_a_gateway_goes_by_one() {
        let regions = regions(&["us=10.8.0.1:80"]).unwrap();
        let us: Region = "us".parse().unwrap();
        for (region, way) in [
            ("eu", None),
            ("us", Some(&us)),
            // The region has no known gateway; the task has no region.
            ("ap", None),
            ("", None),
        ] {
            let task = task(1, region);
            let wanted = way.map_or(RegionRoute::Straight(&task), RegionRoute::Gateway);
            assert_eq!(regions.way(&task, [&task].into_iter(), None), wanted, "{region}");
        }
    }

    #[test]
    fn of_several_replicas_one_at_home_is_taken() {
        let regions = regions(&["us=10.8.0.1:80"]).unwrap();
        let replicas = [task(1, "us"), task(2, "eu"), task(3, "ap"), task(4, "eu"), task(5, "us")];
        for (found, taken) in [(0, 3), (1, 1), (2, 3), (3, 3), (4, 3)] {
            let way = regions.way(&replicas[found], replicas.iter(), None);
            assert_eq!(way, RegionRoute::Straight(&replicas[taken]), "{found}");
        }
        let far = [task(1, "us"), task(2, "us")];
        assert!(matches!(regions.way(&far[1], far.iter(), None), RegionRoute::Gateway(_)));
    }

    #[test]
    fn one_that_did_not_answer_is_passed_over_where_there_is_another() {
        let regions = regions(&["us=10.8.0.1:80"]).unwrap();
        let us: Region = "us".parse().unwrap();
        let [a, b, c] = [task(1, "eu"), task(2, "eu"), task(3, "us")];
        let failed = |task: &Arc<Task>| Some(task.session);
        let all = [&a, &b, &c];
        for found in all {
            assert_eq!(regions.way(found, all.into_iter(), failed(&a)), RegionRoute::Straight(&b));
        }
        // The last replica in the caller's own region has failed, so the request goes to the far
        // one through its gateway.
        for found in [&a, &c] {
            assert_eq!(
                regions.way(found, [&a, &c].into_iter(), failed(&a)),
                RegionRoute::Gateway(&us)
            );
        }
        // There is no other replica.
        assert_eq!(regions.way(&a, [&a].into_iter(), failed(&a)), RegionRoute::Straight(&a));
    }

    #[test]
    fn who_failed_is_passed_over_and_tried_again_by_one_request_at_a_time() {
        let regions = regions(&["us=a:80", "us=b:80", "ap=c:80"]).unwrap();
        let us: Region = "us".parse().unwrap();
        let mut links = GatewayPicker::new(&regions);
        let next = |links: &mut GatewayPicker, key: u64, tried: &[&str], now: Duration| {
            let tried: Vec<Address> = tried.iter().map(|text| text.parse().unwrap()).collect();
            let found = links.next(&regions, &us, SliceKey(key), &tried, Time::ZERO + now);
            found.map(|gateway| gateway.address.to_string())
        };
        let gateway = |text: &str| text.parse::<Gateway>().unwrap();
        let at = Duration::ZERO;
        let second = RETRY_AFTER;
        let keys: Vec<_> = (0..100).filter_map(|key| next(&mut links, key, &[], at)).collect();
        let of_a = keys.iter().filter(|address| *address == "a:80").count();
        assert!((30..=70).contains(&of_a), "the keys spread: {of_a} of 100");
        let of_b = (0..100).find(|key| keys[*key as usize] == "b:80").unwrap();
        assert_eq!(next(&mut links, of_b, &[], at).as_deref(), Some("b:80"), "a key keeps to one");
        assert!(links.failed(&gateway("us=b:80"), Time::ZERO));
        assert!(!links.failed(&gateway("us=b:80"), Time::ZERO), "that is no news");
        for _ in 0..3 {
            assert_eq!(next(&mut links, of_b, &[], at).as_deref(), Some("a:80"));
        }
        assert_eq!(next(&mut links, of_b, &["a:80"], at), None, "nobody is left");
        // After the wait a single request tries the gateway, and then the next one does.
        assert_eq!(next(&mut links, of_b, &[], second).as_deref(), Some("b:80"));
        assert_eq!(next(&mut links, of_b, &[], second).as_deref(), Some("a:80"));
        assert!(links.answered(&gateway("us=b:80")) && !links.answered(&gateway("us=a:80")));
        for _ in 0..3 {
            assert_eq!(next(&mut links, of_b, &[], second).as_deref(), Some("b:80"));
        }
        let (_, link) = links.iter().find(|(known, _)| **known == gateway("us=b:80")).unwrap();
        assert_eq!((link.failed, link.retry_at), (2, None));
        // The region has no gateways.
        let eu = "eu".parse().unwrap();
        assert_eq!(links.next(&regions, &eu, SliceKey(0), &[], Time::ZERO), None);
    }

    #[test]
    fn what_cannot_be_used_is_refused_by_name() {
        for (text, expected) in [
            ("us", "\"us\" is no gateway: give REGION=HOST:PORT"),
            ("=10.0.0.1:80", "\"\" is no region"),
            ("u s=10.0.0.1:80", "\"u s\" is no region"),
            ("us=10.0.0.1", "\"10.0.0.1\" is no address: give host:port"),
            ("us=10.0.0.1:0", "is no address"),
        ] {
            let error = text.parse::<Gateway>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        for (gateways, expected) in [
            (&["us=a:80", "eu=b:80"][..], "eu=b:80 is a gateway of this caller's own region"),
            (&["us=a:80", "us=a:80"], "the gateway us=a:80 is given twice"),
        ] {
            assert!(regions(gateways).unwrap_err().to_string().contains(expected), "{gateways:?}");
        }
        let many: Vec<String> = (1..=GATEWAYS_MAX + 1).map(|n| format!("us=a:{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(regions(&many).unwrap_err(), RegionsError::TooMany(GATEWAYS_MAX + 1));
        assert!(regions(&["us=a:80", "ap=a:80"]).is_ok(), "one may serve two regions");
    }
}
