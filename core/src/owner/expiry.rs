//! How long the state of each kind of key lasts after its last change, and how often a task looks
//! for state that is older. The key table decides whether such state may go.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::model::name::KindName;
use crate::model::wall_time::WallTime;
use crate::owner::named_key::NamedKey;

/// Zero may be meant as "never", and would delete everything. SQLite's rows have whole seconds.
const LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(36_500 * 86_400);
/// One pass may only notice a key's last change, and a later one then finds it old. So state
/// outlives its time by a tenth at most.
const PASSES_IN_A_LIFETIME: u32 = 20;
/// A pass of the rows reads all of them, and more passes would not let a database sleep.
const PASS_PAUSES: RangeInclusive<Duration> =
    Duration::from_millis(250)..=Duration::from_secs(3_600);

/// The time for which a state lasts after its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lifetime(Duration);

/// A duration that cannot be meant as a [`Lifetime`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("state can expire after 1 second to 100 years; leave the setting out to keep it for ever")]
pub struct InvalidLifetime;

/// The lifetimes of the kinds of key whose state expires. The unnamed kind is `None`.
#[derive(Clone, Debug, Default)]
pub struct Expiry(BTreeMap<Option<KindName>, Lifetime>);

impl TryFrom<Duration> for Lifetime {
    type Error = InvalidLifetime;

    fn try_from(duration: Duration) -> Result<Self, InvalidLifetime> {
        LIFETIMES.contains(&duration).then_some(Self(duration)).ok_or(InvalidLifetime)
    }
}

impl FromIterator<(Option<KindName>, Lifetime)> for Expiry {
    fn from_iter<I: IntoIterator<Item = (Option<KindName>, Lifetime)>>(kinds: I) -> Self {
        Self(kinds.into_iter().collect())
    }
}

impl Expiry {
    /// Returns true if the state of this key can expire.
    pub fn applies_to(&self, key: &NamedKey) -> bool {
        self.0.contains_key(&key.kind)
    }

    /// Returns true if the key's lifetime has passed since a change. Dates are rounded down, so it
    /// has to be exceeded.
    pub fn is_over(&self, date: WallTime, key: &NamedKey, changed_at: WallTime) -> bool {
        self.0.get(&key.kind).is_some_and(|lifetime| date.since(changed_at) > lifetime.0)
    }

    /// Returns the date after which no state has changed that is old now.
    pub fn cutoff(&self, date: WallTime) -> WallTime {
        WallTime::ZERO
            + self.shortest().map_or(Duration::ZERO, |it| date.since(WallTime::ZERO + it))
    }

    /// Returns the time between two passes through all keys, or `None` if nothing expires.
    pub fn pass_every(&self) -> Option<Duration> {
        let pause = self.shortest()? / PASSES_IN_A_LIFETIME;
        Some(pause.clamp(*PASS_PAUSES.start(), *PASS_PAUSES.end()))
    }

    fn shortest(&self) -> Option<Duration> {
        self.0.values().min().map(|lifetime| lifetime.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absurd_lifetimes_are_refused() {
        let millis = [0, 999, 1_000, 3_000_000_000_000, 4_000_000_000_000, u64::MAX];
        let is_valid = millis.map(|it| Lifetime::try_from(Duration::from_millis(it)).is_ok());
        assert_eq!(is_valid, [false, false, true, true, false, false]);
    }

    #[test]
    fn each_kind_has_its_own_lifetime_and_the_shortest_sets_the_pace() {
        let key = |kind: &str| NamedKey { kind: kind.parse().ok(), ..NamedKey::new("ann") };
        let lifetime = |seconds| Duration::from_secs(seconds).try_into().unwrap();
        let expiry = Expiry::from_iter([(None, lifetime(100)), (key("cart").kind, lifetime(20))]);
        let at = |seconds: u64| WallTime::from_millis(seconds * 1_000);

        let kinds = ["", "cart", "wallet"];
        let over = |date| kinds.map(|kind| expiry.is_over(at(date), &key(kind), at(50)));
        assert_eq!([over(0), over(70)], [[false; 3]; 2]);
        assert_eq!([over(71), over(151)], [[false, true, false], [true, true, false]]);
        assert_eq!([expiry.cutoff(at(71)), expiry.cutoff(at(5))], [at(51), at(0)]);
        assert_eq!(expiry.pass_every(), Some(Duration::from_secs(1)));
        assert_eq!(Expiry::default().pass_every(), None);
    }
}
