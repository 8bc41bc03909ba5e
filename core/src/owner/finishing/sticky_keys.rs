//! The [sticky keys](crate::model::sticky) of an owner: which of them are in use, and whether moves
//! still wait for them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::reload::siblings;
use crate::model::slice::{Slice, intersection};
use crate::model::sticky::UNHEALTHY_HOLD;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;
use crate::owner::finishing::work_table::WorkTable;

/// The most ranges of a moving slice that wait for sticky keys. Each adds two slices to the job, so
/// neighbouring keys share a range, and only the widest gaps between them leave at once.
const RANGES_MAX: usize = 16;
/// Slices are divided only while the job has fewer than this many for each task. A range that
/// outlasts its hand-off cannot merge with its neighbours before the next drain or reload, so
/// balancing alone could add slices for ever. A leaving task may add as many again.
const SLICES_PER_TASK_MAX: usize = 1_000;

/// The most keys that wait for their second request, as a share of `max_keys`. A crawler makes a
/// new one with each request, so they have room of their own.
const NEW_KEYS_DIVISOR: usize = 10;

/// What a failed health check says about an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerHealth {
    /// It passes its checks.
    Healthy,
    /// It fails them, but still responds.
    Unhealthy,
    /// It does not respond, or is a release that was rejected.
    Unusable,
}

/// The settings of an owner with sticky keys. The default allows none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StickyLimits {
    /// A key stops being sticky after this time without a request or a socket.
    pub idle_after: Duration,
    /// The most sticky keys. Clients can invent any number of keys.
    pub max_keys: usize,
    /// Whether a drain, a reload or a stop waits for the keys too. Other moves always do.
    pub delays_leaving: bool,
}

/// The keys that stay with their owner while they are in use.
#[derive(Clone, Debug, Default)]
pub struct StickyKeys {
    limits: StickyLimits,
    keys: BTreeMap<SliceKey, KeyUse>,
    /// Each live key once, by the time at which it may have become idle. A request does not reorder
    /// this, so it costs only one look-up.
    checks: BTreeSet<(Time, SliceKey)>,
    /// Each new key once, by the end of its protection.
    new_keys: BTreeSet<(Time, SliceKey)>,
    /// When bad health ends the wait.
    health_limit: Option<Time>,
    /// When the task's drain or reload began.
    leaving_since: Option<Time>,
    /// An earlier end of that wait, by an operator's order.
    leaving_limit: Option<Time>,
    /// How many slices the job may still get.
    spare_slices: usize,
    /// Whether moves wait for the keys, as of the last tick.
    is_holding: bool,
}

#[derive(Clone, Copy, Debug)]
enum KeyUse {
    /// A proxy has just made the key, and its client has yet to return it.
    New {
        until: Time,
    },
    Live {
        last_used: Time,
        check_at: Time,
    },
}

impl StickyKeys {
    /// Makes an empty set.
    pub fn new(limits: StickyLimits) -> Self {
        Self { limits, is_holding: true, ..Self::default() }
    }

    /// Returns true if the owner may have sticky keys. Then it needs ticks even without moves.
    pub const fn is_enabled(&self) -> bool {
        self.limits.max_keys > 0
    }

    /// Makes a key live, while the owner has work on it. Returns false if there is no room.
    pub fn add(&mut self, now: Time, key: SliceKey) -> bool {
        let is_live = matches!(self.keys.get(&key), Some(KeyUse::Live { .. }));
        let has_room = self.checks.len() < self.limits.max_keys;
        if !is_live && has_room {
            self.remove(key);
            self.insert(key, now);
        }
        is_live || has_room
    }

    /// Keeps a key that a proxy has just made for this long, unless it becomes live before. If
    /// there are too many such keys, the one with the least time left makes room.
    pub fn add_new(&mut self, now: Time, key: SliceKey, protection: Duration) {
        if self.keys.contains_key(&key) {
            return;
        }
        let until = now + protection.min(self.limits.idle_after);
        self.keys.insert(key, KeyUse::New { until });
        self.new_keys.insert((until, key));
        if self.new_keys.len() > self.limits.max_keys.div_ceil(NEW_KEYS_DIVISOR)
            && let Some(&(_, first)) = self.new_keys.first()
        {
            self.remove(first);
        }
    }

    /// Removes the keys of ranges that the owner has lost, and returns the live ones. Most new keys
    /// are a crawler's, so their loss raises no alarm.
    pub fn take(&mut self, ranges: &[Slice]) -> Vec<SliceKey> {
        let mut keys: Vec<SliceKey> = self.within(ranges).collect();
        keys.retain(|key| matches!(self.remove(*key), Some(KeyUse::Live { .. })));
        keys
    }

    /// Counts the keys, live or new.
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// Counts the live keys.
    pub fn count_live(&self) -> usize {
        self.checks.len()
    }

    /// Records the owner's health. Sessions outlast a short illness, but no move waits for a server
    /// that cannot serve them at all.
    pub fn set_health(&mut self, now: Time, health: OwnerHealth) {
        let hold = match health {
            OwnerHealth::Healthy => return self.health_limit = None,
            OwnerHealth::Unhealthy if self.limits.delays_leaving => UNHEALTHY_HOLD,
            OwnerHealth::Unhealthy | OwnerHealth::Unusable => Duration::ZERO,
        };
        self.health_limit = self.health_limit.into_iter().chain([now + hold]).min();
    }

    /// Lets the present drain or reload wait only until this time.
    pub fn limit_leaving(&mut self, until: Time) {
        self.leaving_limit = self.leaving_limit.into_iter().chain([until]).min();
    }

    /// Reads from the newest assignment whether the owner is leaving, and how many slices there
    /// are.
    pub fn follow(&mut self, now: Time, assignment: &Assignment, me: SessionId) {
        let Some(task) = assignment.tasks.get(&me) else { return };
        let is_replaced = siblings(assignment, me)
            .any(|other| other.info.abilities.reload > task.info.abilities.reload);
        let is_leaving = is_replaced || task.phase == TaskPhase::Draining;
        if self.leaving_since.is_some() && !is_leaving {
            self.leaving_limit = None;
        }
        self.leaving_since = self.leaving_since.or(Some(now)).filter(|_| is_leaving);

        let per_task = if is_leaving { 2 * SLICES_PER_TASK_MAX } else { SLICES_PER_TASK_MAX };
        self.spare_slices =
            (per_task * assignment.tasks.len()).saturating_sub(assignment.slices.count());
    }

    /// Records the end of a request or a socket.
    pub(super) fn note_use(&mut self, now: Time, key: SliceKey) {
        if let Some(KeyUse::Live { last_used, .. }) = self.keys.get_mut(&key) {
            *last_used = now;
        }
    }

    /// Forgets the keys that have become idle.
    pub(super) fn expire(&mut self, now: Time, work: &WorkTable) {
        let until_now = ..=(now, SliceKey::MAX);
        let due = self.checks.range(until_now).chain(self.new_keys.range(until_now));
        for (_, key) in due.copied().collect::<Vec<_>>() {
            let Some(KeyUse::Live { last_used, .. }) = self.remove(key) else { continue };
            if work.has(key) {
                self.insert(key, now);
            } else if now.since(last_used) < self.limits.idle_after {
                self.insert(key, last_used);
            }
        }
    }

    /// Decides whether moves still wait. If a drain or a reload waits, then for `within` in all,
    /// however often its hand-offs start over, and a stop until its `deadline`.
    pub(super) fn update_hold(&mut self, now: Time, within: Duration, deadline: Option<Time>) {
        let leaving_end = self.leaving_since.map(|since| since + within);
        let ends = [leaving_end, self.leaving_limit, deadline, self.health_limit];
        self.is_holding =
            ends.into_iter().flatten().all(|end| self.limits.delays_leaving && now < end);
    }

    /// Returns the keys of these ranges that moves wait for.
    pub(super) fn held(&self, ranges: &[Slice]) -> impl Iterator<Item = SliceKey> {
        self.within(if self.is_holding { ranges } else { &[] })
    }

    /// Returns the narrowest few ranges that have all sticky keys of `ranges`. Returns `None` if
    /// the job has too many slices for that.
    pub(super) fn narrow(&mut self, ranges: &[Slice]) -> Option<Vec<Slice>> {
        if self.spare_slices == 0 {
            return None;
        }
        let keys: Vec<SliceKey> = self.within(ranges).collect();

        // Each range begins at the first key, or at the key after one of the widest gaps.
        let mut starts: Vec<usize> = (1..keys.len()).collect();
        starts.sort_unstable_by_key(|&index| (Reverse(keys[index].0 - keys[index - 1].0), index));
        starts.truncate(RANGES_MAX - 1);
        starts.extend([0, keys.len()]);
        starts.sort_unstable();

        let range = |pair: &[usize]| Slice::new(*keys.get(pair[0])?, keys[pair[1] - 1]);
        let narrowed: Vec<Slice> = starts.windows(2).filter_map(range).collect();
        self.spare_slices = self.spare_slices.saturating_sub(2 * narrowed.len());
        Some(intersection(&narrowed, ranges))
    }

    fn within(&self, ranges: &[Slice]) -> impl Iterator<Item = SliceKey> {
        ranges.iter().flat_map(|it| self.keys.range(it.first()..=it.last())).map(|(key, _)| *key)
    }

    fn insert(&mut self, key: SliceKey, last_used: Time) {
        let check_at = last_used + self.limits.idle_after;
        self.keys.insert(key, KeyUse::Live { last_used, check_at });
        self.checks.insert((check_at, key));
    }

    fn remove(&mut self, key: SliceKey) -> Option<KeyUse> {
        let key_use = self.keys.remove(&key)?;
        match key_use {
            KeyUse::New { until } => self.new_keys.remove(&(until, key)),
            KeyUse::Live { check_at, .. } => self.checks.remove(&(check_at, key)),
        };
        Some(key_use)
    }
}
