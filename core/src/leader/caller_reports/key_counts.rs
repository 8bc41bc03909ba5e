//! Load by key, from programs that know no slices. It becomes a caller's report.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::leader::caller_reports::{CallerId, CallerLoad, CallerReport, heaviest};
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::{HOT_MAX, HotKey};
use crate::model::slice::Slice;

/// The most keys that are counted one by one. A hot key is among the first of a window.
pub const KEYS_MAX: usize = 4_096;
/// With less load in a window, a key may be heavy by chance.
const HOT_AT_LEAST: Load = Load::from_milli(4_000);

/// The load of keys within one window. Its amounts are totals, not rates.
#[derive(Clone, Debug, Default)]
pub struct KeyCounts {
    keys: BTreeMap<SliceKey, Load>,
    /// The load of keys beyond `KEYS_MAX`, by the first key of their slice.
    overflow: BTreeMap<SliceKey, Load>,
    /// The load of up to `KEYS_MAX` groups, by their first key.
    groups: BTreeMap<SliceKey, Load>,
}

impl KeyCounts {
    /// Counts load for a key.
    pub fn add(&mut self, assignment: &Assignment, key: SliceKey, amount: Load) {
        if self.keys.len() < KEYS_MAX || self.keys.contains_key(&key) {
            *self.keys.entry(key).or_default() += amount;
        } else {
            *self.overflow.entry(assignment.get(key).0.first()).or_default() += amount;
        }
        let group = Slice::group_around(key).first();
        if self.groups.len() < KEYS_MAX || self.groups.contains_key(&group) {
            *self.groups.entry(group).or_default() += amount;
        }
    }

    /// Returns the report of a window: the load of each slice in a second, and the hot keys and
    /// groups.
    pub fn report(
        &self,
        caller: CallerId,
        window: Duration,
        assignment: &Assignment,
    ) -> CallerReport {
        let rate = |amount: Load| amount.share(1_000, window.as_millis().max(1));
        let mut amounts: BTreeMap<usize, Load> = BTreeMap::new();
        for (key, amount) in self.keys.iter().chain(&self.overflow) {
            *amounts.entry(assignment.slices.index_of(*key)).or_default() += *amount;
        }
        let total: Load = amounts.values().copied().sum();
        let hot_threshold =
            (total.share(1, HOT_MAX as u128) + Load::from_milli(1)).max(HOT_AT_LEAST);
        let is_hot = |(_, amount): &(&SliceKey, &Load)| **amount >= hot_threshold;
        let keys = self.keys.iter().filter(is_hot).map(|(key, it)| HotKey::new(*key, *it));
        let groups = self.groups.iter().filter(is_hot).map(|(key, it)| HotKey::group(*key, *it));
        let mut hot = HotKey::list(keys.collect(), groups, hot_threshold);
        hot.iter_mut().for_each(|hot| hot.load = rate(hot.load));
        let part = |(index, amount)| CallerLoad {
            slice: assignment.slices.slice_at(index),
            load: rate(amount),
            failed: Load::ZERO,
        };
        let slices = heaviest(amounts.into_iter().map(part).collect());
        CallerReport { slices, hot, lacks_outcomes: true, ..CallerReport::empty(caller, window) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::generation::Generation;

    const HALF: SliceKey = SliceKey(1 << 63);

    fn halves() -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        assignment.slices.split(HALF);
        assignment
    }

    fn units(units: u64) -> Load {
        Load::from_milli(units * 1_000)
    }

    #[test]
    fn totals_become_rates_by_slice_and_heavy_keys_are_named() {
        let assignment = halves();
        let mut counts = KeyCounts::default();
        for (key, amount) in [(SliceKey(1), 2), (SliceKey(1 << 32), 2), (HALF, 60), (HALF, 40)] {
            counts.add(&assignment, key, units(amount));
        }
        let report = counts.report(CallerId(1), Duration::from_secs(2), &assignment);
        let loads: Vec<Load> = report.slices.iter().map(|part| part.load).collect();
        assert_eq!(loads, [units(2), units(50)]);
        assert_eq!(report.hot, [HotKey::new(HALF, units(50))]);
        assert_eq!((report.check(), report.lacks_outcomes), (Ok(()), true));
    }

    #[test]
    fn keys_beyond_the_limit_count_for_their_slice_and_their_group() {
        let assignment = halves();
        let mut counts = KeyCounts::default();
        for nth in 0..3 * KEYS_MAX as u64 {
            counts.add(&assignment, SliceKey(HALF.0 + nth), units(1));
        }
        assert_eq!((counts.keys.len(), counts.overflow.len()), (KEYS_MAX, 1));
        let report = counts.report(CallerId(1), Duration::from_secs(1), &assignment);
        assert_eq!(report.slices[0].load, units(3 * KEYS_MAX as u64));
        assert_eq!(report.hot, [HotKey::group(HALF, units(3 * KEYS_MAX as u64))]);
    }
}
