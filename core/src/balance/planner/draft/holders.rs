//! The tasks of a round as the draft sees them, and the labels that say where a part may go.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;

use crate::balance::planner::ids::HolderId;
use crate::balance::planner::proportion::scale;
use crate::balance::planner::round::Round;
use crate::model::region::REGION;
use crate::model::session_index::SessionIndex;
use crate::model::task::{SessionId, Task, TaskPhase};

/// A task that can hold parts.
pub(crate) struct Holder {
    pub(crate) session: SessionId,
    /// Whether it may be given slices.
    pub(crate) serving: bool,
    /// Whether it stays: it is not about to stop.
    pub(crate) stays: bool,
    /// Whether it serves quarantined keys and nothing else.
    pub(crate) keeper: bool,
    /// Whether it prepares for a slice before it serves the slice.
    pub(super) prepares: bool,
    /// Whether it held nothing when the round began.
    newcomer: bool,
    /// Whether it runs the newest of several revisions.
    pub(crate) newest: bool,
    /// The index of its value for the `spread` label.
    zone: u32,
    /// The index of its region.
    region: Option<u32>,
    /// Its load, without the reserve.
    pub(crate) load: u64,
    /// Its load when the round began, without the reserve.
    pub(crate) start: u64,
    /// Its share of the key space, in units of 2^20 keys.
    pub(crate) space: u64,
    /// Its capacity in thousandths of an ordinary task, or zero if it may not be given slices.
    capacity: u64,
    /// Its key space when the order by key space was last updated for it.
    sort_key: u64,
}

impl Holder {
    /// Returns its key space, scaled to an ordinary task.
    pub(crate) fn scaled_space(&self) -> u64 {
        scale(self.space, 1_000, self.capacity)
    }
}

/// The totals of a holder, or one part's contribution to them.
#[derive(Clone, Copy, Default)]
pub(super) struct PartTally {
    pub(super) parts: u32,
    /// The load with the reserve.
    pub(super) weight: u64,
    /// The load without the reserve.
    pub(super) load: u64,
    /// The share of the key space, in units of 2^20 keys.
    pub(super) space: u64,
}

/// All tasks of a round, in order of their sessions.
pub(crate) struct Holders<'a> {
    list: Vec<Holder>,
    index: SessionIndex,
    serving: usize,
    /// The regions of serving tasks, if the spec gives keys a home.
    regions: Vec<&'a str>,
    /// The number of values of the `spread` label among serving tasks.
    zones: usize,
    /// Holders that may be given slices, by key space.
    by_space: Option<BTreeSet<(u64, HolderId)>>,
}

impl<'a> Holders<'a> {
    /// Lists the tasks, as yet without load.
    pub(super) fn new(round: &'a Round) -> Self {
        let policy = &round.policy;
        let regions =
            if policy.spec.homes.is_empty() { Vec::new() } else { label_values(round, REGION) };
        let zones =
            policy.spec.spread.as_ref().map_or_else(Vec::new, |spread| label_values(round, spread));
        let is_keeper =
            |task: &Task| policy.quarantines.iter().any(|keys| keys.task == task.info.name);
        // If there is no other task for the rest, the keeper serves that too.
        let has_other_tasks = round.assignment.serving_tasks().any(|task| !is_keeper(task));
        let newest = newest_revision(round);
        let holder = |task: &Task| {
            let stays = task.phase == TaskPhase::Serving;
            let keeper = has_other_tasks && is_keeper(task);
            let zone = policy.spec.spread.as_ref().map_or(0, |spread| {
                zones.binary_search(&label(task, spread)).unwrap_or(usize::MAX) as u32
            });
            Holder {
                session: task.session,
                serving: stays && !keeper,
                stays,
                keeper,
                prepares: task.info.prepares,
                newcomer: false,
                newest: newest == Some(&task.info.revision),
                zone,
                region: regions.binary_search(&label(task, REGION)).ok().map(|index| index as u32),
                load: 0,
                start: 0,
                space: 0,
                capacity: 0,
                sort_key: 0,
            }
        };
        let list: Vec<Holder> = round.assignment.tasks.values().map(|task| holder(task)).collect();
        Self {
            serving: list.iter().filter(|holder| holder.serving).count(),
            index: SessionIndex::new(list.iter().map(|holder| holder.session).collect()),
            list,
            regions,
            zones: zones.len(),
            by_space: None,
        }
    }

    /// Returns the capacity of each holder in thousandths of an ordinary task, or zero if it may
    /// not be given slices.
    pub(super) fn capacities(&self, round: &Round) -> Vec<u64> {
        // In an emergency, tasks that are away may not learn of new slices, so they are passed over
        // unless all are away. Evening out load still counts them. A task that is away for a moment
        // keeps its slices.
        let is_reachable = |holder: &Holder| !round.ongoing.away.contains(&holder.session);
        let must_be_reachable = round.policy.frozen
            && self.list.iter().any(|holder| holder.serving && is_reachable(holder));
        let takes =
            |holder: &Holder| holder.serving && (!must_be_reachable || is_reachable(holder));
        let tasks = round.assignment.tasks.values().zip(&self.list);
        let capacity = |task: &Task| {
            let declared = u64::from(task.info.capacity.thousandths());
            round.weights.get(&task.session).map_or(declared, |weight| weight.of(declared).max(1))
        };
        tasks.map(|(task, holder)| if takes(holder) { capacity(task) } else { 0 }).collect()
    }

    /// Returns the number of holders.
    pub(crate) const fn count(&self) -> usize {
        self.list.len()
    }

    /// Returns all holders.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = HolderId> + use<> {
        (0..self.list.len()).map(HolderId::at)
    }

    /// Iterates over all holders with their data.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Holder> + ExactSizeIterator {
        self.list.iter()
    }

    /// Returns the index of a session, if its task is there.
    pub(crate) fn find(&self, session: SessionId) -> Option<HolderId> {
        self.index.find(session).map(|index| HolderId::at(index as usize))
    }

    /// Returns the number of tasks that may be given slices.
    pub(crate) const fn serving_count(&self) -> usize {
        self.serving
    }

    /// Returns true if a task had no slices when the round began.
    pub(crate) fn has_newcomer(&self) -> bool {
        self.list.iter().any(|holder| holder.newcomer && holder.serving)
    }

    /// Returns true if a holder is in a region, or if no serving task is.
    pub(super) fn is_in(&self, holder: HolderId, region: &str) -> bool {
        let known = self.regions.iter().position(|known| *known == region);
        known.is_none_or(|region| self[holder].region == Some(region as u32))
    }

    /// Returns true if the replicas of a part stay spread over the values of the `spread` label
    /// when this holder joins the others.
    pub(super) fn stay_spread(
        &self,
        holder: HolderId,
        others: impl Iterator<Item = HolderId>,
    ) -> bool {
        if self.zones < 2 {
            return true;
        }
        let mut all = 1;
        let mut same = 1;
        for other in others {
            all += 1;
            same += usize::from(self[other].zone == self[holder].zone);
        }
        same <= usize::div_ceil(all, self.zones)
    }

    /// Sets what each holder has when the round begins.
    pub(super) fn begin(&mut self, held: &[PartTally], capacities: &[u64]) {
        for ((holder, tally), capacity) in self.list.iter_mut().zip(held).zip(capacities) {
            holder.capacity = *capacity;
            holder.start = tally.load;
            holder.load = tally.load;
            holder.newcomer = tally.parts == 0;
            holder.space = tally.space;
        }
    }

    /// Adds load and key space to a holder.
    pub(super) fn add(&mut self, holder: HolderId, load: u64, space: u64) {
        let holder = &mut self.list[holder.index()];
        holder.load += load;
        holder.space += space;
    }

    /// Takes load and key space from a holder.
    pub(super) fn take(&mut self, holder: HolderId, load: u64, space: u64) {
        let holder = &mut self.list[holder.index()];
        holder.load = holder.load.saturating_sub(load);
        holder.space = holder.space.saturating_sub(space);
    }

    /// Sorts the holders that may be given slices by key space.
    pub(crate) fn sort_by_space(&mut self) {
        self.list.iter_mut().for_each(|holder| holder.sort_key = holder.scaled_space());
        let takers =
            (0..).map(HolderId::at).zip(&self.list).filter(|(_, holder)| holder.capacity > 0);
        self.by_space = Some(takers.map(|(id, holder)| (holder.sort_key, id)).collect());
    }

    /// Updates the position of a holder in the order by key space, if there is one.
    pub(super) fn update_order(&mut self, holder: HolderId) {
        let Some(order) = &mut self.by_space else { return };
        let it = &mut self.list[holder.index()];
        let after = it.scaled_space();
        let before = std::mem::replace(&mut it.sort_key, after);
        if order.remove(&(before, holder)) {
            order.insert((after, holder));
        }
    }

    /// Returns true if the holders were sorted by key space.
    pub(crate) const fn is_sorted_by_space(&self) -> bool {
        self.by_space.is_some()
    }

    /// Returns the sorted holder that comes before this one, or the one with the most key space.
    pub(crate) fn next_emptier(&self, than: Option<(u64, HolderId)>) -> Option<(u64, HolderId)> {
        self.by_space
            .as_ref()?
            .range(..than.unwrap_or((u64::MAX, HolderId::MAX)))
            .next_back()
            .copied()
    }

    /// Returns the sorted holders, the one with the least key space first.
    pub(crate) fn by_space(&self) -> impl Iterator<Item = (u64, HolderId)> {
        self.by_space.iter().flatten().copied()
    }
}

impl PartTally {
    pub(super) const fn add(&mut self, other: Self) {
        self.parts += other.parts;
        self.weight += other.weight;
        self.load += other.load;
        self.space += other.space;
    }
}

impl Index<HolderId> for Holders<'_> {
    type Output = Holder;

    fn index(&self, holder: HolderId) -> &Holder {
        &self.list[holder.index()]
    }
}

/// Returns the value of a task's label, or an empty one.
fn label<'a>(task: &'a Task, name: &str) -> &'a str {
    task.info.labels.get(name).map_or("", String::as_str)
}

/// Returns the values of a label among serving tasks, in order.
fn label_values<'a>(round: &'a Round, name: &str) -> Vec<&'a str> {
    let values: BTreeSet<&str> =
        round.assignment.serving_tasks().map(|task| label(task, name)).collect();
    values.into_iter().collect()
}

/// Returns the newest revision if there are several. Session ids grow, so it is the one with the
/// youngest first task.
fn newest_revision(round: &Round) -> Option<&str> {
    let mut revisions: BTreeMap<&str, SessionId> = BTreeMap::new();
    for task in round.assignment.tasks.values() {
        revisions.entry(&task.info.revision).or_insert(task.session);
    }
    if revisions.len() < 2 {
        return None;
    }
    revisions.iter().max_by_key(|(_, first)| **first).map(|(revision, _)| *revision)
}
