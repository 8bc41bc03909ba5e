//! Lists the hottest keys right now, for operators, with their load and their tasks.
//!
//! The balancer smooths loads over minutes. An operator who looks for a hot key needs the last few
//! seconds, so this module keeps the newest report of each task unchanged.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::model::assignment::Assignment;
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::load::Load;
use crate::model::report::{HotKey, Report};
use crate::model::slice::Slice;
use crate::model::task::SessionId;

/// A hot key or range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotRange {
    /// Its range in the key space; one slice key for a single key.
    pub slice: Slice,
    /// The text of the key, if a task or a caller has reported it.
    pub text: Option<KeyText>,
    /// Its load.
    pub load: Load,
    /// The tasks that serve it.
    pub tasks: Vec<SessionId>,
}

/// The newest report of each task.
#[derive(Clone, Debug, Default)]
pub struct HotKeys {
    tasks: BTreeMap<SessionId, HotKeyReport>,
}

#[derive(Clone, Debug, Default)]
struct HotKeyReport {
    total: Load,
    keys: Vec<HotKey>,
    texts: BTreeMap<SliceKey, KeyText>,
}

impl HotKeys {
    /// Replaces the previous report of a task. The text of a key is kept while the key is hot.
    pub fn note(&mut self, report: &Report) {
        let newest = self.tasks.entry(report.session).or_default();
        newest.total = report.slices.iter().map(|(_, load)| *load).sum();
        newest.keys.clone_from(&report.hot);
        let is_hot = |key: &SliceKey| report.hot.binary_search_by_key(key, |hot| hot.key).is_ok();
        newest.texts.retain(|key, _| is_hot(key));
        newest.texts.extend(report.texts.iter().filter(|(key, _)| is_hot(key)).cloned());
    }

    /// Forgets tasks that are gone.
    pub fn sync(&mut self, assignment: &Assignment) {
        self.tasks.retain(|session, _| assignment.tasks.contains_key(session));
    }

    /// Returns the total load in the newest reports, without the `suspects` tasks.
    pub fn total(&self, suspects: &BTreeSet<SessionId>) -> Load {
        self.trusted(suspects).map(|newest| newest.total).sum()
    }

    fn trusted(&self, suspects: &BTreeSet<SessionId>) -> impl Iterator<Item = &HotKeyReport> {
        self.tasks.iter().filter(|(task, _)| !suspects.contains(task)).map(|(_, newest)| newest)
    }

    /// Returns the hottest keys and groups, hottest first. If callers report more load on a key
    /// than its tasks, the callers' value counts.
    pub fn keys(
        &self,
        assignment: &Assignment,
        offered: &[HotKey],
        suspects: &BTreeSet<SessionId>,
        limit: usize,
    ) -> Vec<HotRange> {
        let loads = self.loads(offered, suspects);
        let mut hot = hottest(assignment, loads.into_iter().collect(), limit);
        let texts = self.tasks.values().flat_map(|newest| &newest.texts);
        add_texts(&mut hot, texts);
        // Keys move, so the wish of one task applies to its whole job.
        if assignment.tasks.values().any(|task| task.info.abilities.has_private_key_texts) {
            hot.iter_mut().filter_map(|hot| hot.text.as_mut()).for_each(KeyText::make_private);
        }
        hot
    }

    /// Returns the load of all hot keys and groups together.
    pub(crate) fn load_of_keys(&self, offered: &[HotKey], suspects: &BTreeSet<SessionId>) -> Load {
        self.loads(offered, suspects).into_values().sum()
    }

    fn loads(&self, offered: &[HotKey], suspects: &BTreeSet<SessionId>) -> BTreeMap<Slice, Load> {
        let mut loads: BTreeMap<Slice, Load> = BTreeMap::new();
        for hot in self.trusted(suspects).flat_map(|newest| &newest.keys) {
            *loads.entry(hot.slice()).or_default() += hot.load;
        }
        for hot in offered {
            let known = loads.entry(hot.slice()).or_default();
            *known = hot.load.max(*known);
        }
        loads
    }
}

/// Reads a name that lists of hot keys show in place of a key's text: `@` with a hash, or `group`
/// with a range. Hashing such a name again would lead to another task.
pub fn shown_hash(name: &str) -> Option<SliceKey> {
    let group = || name.strip_prefix("group ")?.parse::<Slice>().ok();
    let group = || group().filter(|slice| *slice == Slice::group_around(slice.first()));
    SliceKey::from_shown(name).or_else(|| Some(group()?.first()))
}

/// Gives each single key without a text its text from a list.
pub fn add_texts<'a>(
    hot: &mut [HotRange],
    texts: impl Iterator<Item = (&'a SliceKey, &'a KeyText)>,
) {
    let unnamed = hot.iter_mut().filter(|hot| hot.slice.width() == 1 && hot.text.is_none());
    let mut unnamed: BTreeMap<SliceKey, _> = unnamed.map(|hot| (hot.slice.first(), hot)).collect();
    for (key, text) in texts {
        if let Some(hot) = unnamed.remove(key) {
            hot.text = Some(text.clone());
        }
    }
}

/// Returns the hottest slices of a job, hottest first, for jobs without hot keys.
pub fn hottest_slices(
    assignment: &Assignment,
    load: impl Fn(Slice) -> Load,
    limit: usize,
) -> Vec<HotRange> {
    let loads = assignment.slices.iter().map(|(slice, _)| (slice, load(slice)));
    hottest(assignment, loads.filter(|(_, load)| *load > Load::ZERO).collect(), limit)
}

fn hottest(assignment: &Assignment, mut loads: Vec<(Slice, Load)>, limit: usize) -> Vec<HotRange> {
    loads.sort_by_key(|(slice, load)| (Reverse(*load), *slice));
    loads.truncate(limit);
    let hot = |(slice, load): (Slice, Load)| {
        let replicas = assignment.slices.touching(slice).flat_map(|(_, it)| it.replicas.as_slice());
        let tasks: BTreeSet<SessionId> = replicas.map(|replica| replica.session).collect();
        HotRange { slice, text: None, load, tasks: tasks.into_iter().collect() }
    };
    loads.into_iter().map(hot).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::assignment::{Replica, Replicas, SliceAssignment};
    use crate::model::generation::Generation;

    const A: SessionId = SessionId(1);

    fn served_by_one() -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let one = Replicas::One(Replica { session: A, since: Generation::ZERO });
        assignment
            .slices
            .set(Slice::FULL, SliceAssignment { replicas: one, ..SliceAssignment::default() });
        assignment
    }

    fn hot(key: u64, milli: u64) -> HotKey {
        HotKey::new(SliceKey(key), Load::from_milli(milli))
    }

    fn report(hot: &[HotKey]) -> Report {
        let window = Duration::from_secs(5);
        let slices = vec![(Slice::FULL, Load::from_milli(10_000))];
        Report { hot: hot.to_vec(), ..Report::new(A, Generation::ZERO, window, slices) }
    }

    #[test]
    fn the_hottest_comes_first_with_its_text_and_its_task() {
        let mut hottest = HotKeys::default();
        let assignment = served_by_one();
        let nobody = BTreeSet::new();
        let texts = vec![(SliceKey(2), KeyText::new(b"user-2")), (SliceKey(9), KeyText::new(b"-"))];
        hottest.note(&Report { texts, ..report(&[hot(1, 300), hot(2, 900)]) });
        // The text of the first key was not reported again, and the other key has cooled.
        hottest.note(&report(&[hot(2, 700)]));
        let found = hottest.keys(&assignment, &[hot(2, 100), hot(5, 800)], &nobody, 9);
        let found: Vec<_> = found
            .iter()
            .map(|hot| (hot.slice.first().0, hot.load.milli(), hot.text.as_ref(), &hot.tasks[..]))
            .collect();
        let user = KeyText::new(b"user-2");
        assert_eq!(found, [(5, 800, None, &[A][..]), (2, 700, Some(&user), &[A][..])]);
        assert_eq!(hottest.total(&nobody).milli(), 10_000);
        assert_eq!(hottest.keys(&assignment, &[hot(5, 800)], &nobody, 1).len(), 1);
        let suspects = BTreeSet::from([A]);
        assert_eq!(hottest.keys(&assignment, &[], &suspects, 9), []);
        assert_eq!(hottest.total(&suspects), Load::ZERO);
    }

    #[test]
    fn tasks_that_are_gone_say_nothing() {
        let mut hottest = HotKeys::default();
        let assignment = served_by_one();
        hottest.note(&report(&[hot(1, 300)]));
        // No task is there, although the slice names one.
        hottest.sync(&assignment);
        let nobody = BTreeSet::new();
        assert_eq!(hottest.keys(&assignment, &[], &nobody, 9), []);
        assert_eq!(hottest.total(&nobody), Load::ZERO);
    }
}
