//! Keys that leave together: the quiet part of a slice, or one key that was split off.

use std::time::Duration;

use crate::model::backoff::Backoff;
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, difference, intersection};
use crate::model::time::Time;
use crate::model::work_report::StayingKey;

/// The pauses between attempts. The longest one is short beside the time that a stop has.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// The pause before a second attempt that closes sockets. It triples with each failure, so clients
/// reconnect at most five times within five minutes.
const SOCKET_PAUSE: Duration = Duration::from_secs(5);
/// The most parts that a piece's rest is split into at once. Each adds a slice to the job.
const REST_PARTS_MAX: u64 = 16;

/// The number of a call that evicts keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionId(pub(super) u64);

/// The stages of an attempt, in order. Only an open piece takes new work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Open,
    /// The piece waits for lasting work that is younger than `timeout`.
    Closing {
        timeout: Duration,
    },
    /// The remaining work must end by this time.
    Ending {
        until: Time,
    },
    /// The application evicts the keys.
    Evicting(EvictionId),
}

#[derive(Clone, Debug)]
pub(super) struct Piece {
    /// The generation of its hand-off.
    pub(super) began: Generation,
    /// Sorted, without overlap. A piece without keys is done.
    pub(super) ranges: Vec<Slice>,
    /// When the move is declined, or a drain cuts the work.
    pub(super) limit: Time,
    pub(super) stage: Stage,
    /// The time at which the last attempt ended.
    pub(super) opened: Time,
    /// The attempts that have failed.
    pub(super) failures: u32,
    /// Whether the attempt cuts lasting work. It is the last one.
    pub(super) is_cut: bool,
    /// Whether an attempt has closed sockets.
    pub(super) had_sockets: bool,
    /// Whether its ranges were narrowed to its sticky keys. That happens only once, because each
    /// further time would add slices.
    pub(super) is_narrowed: bool,
    /// The earliest time to close a key whose requests overlap.
    pub(super) next_window: Time,
    /// The keys that the last eviction has kept back.
    pub(super) staying: Vec<StayingKey>,
}

impl Piece {
    pub(super) fn new(now: Time, began: Generation, slice: Slice, limit: Time) -> Self {
        Self {
            began,
            ranges: vec![slice],
            limit,
            stage: Stage::Open,
            opened: now,
            failures: 0,
            is_cut: false,
            had_sockets: false,
            is_narrowed: false,
            next_window: now,
            staying: Vec::new(),
        }
    }

    /// Returns its key, if it has only one.
    pub(super) fn only_key(&self) -> Option<SliceKey> {
        match self.ranges[..] {
            [range] if range.first() == range.last() => Some(range.first()),
            _ => None,
        }
    }

    /// Makes a piece of each of these keys, which are in order.
    pub(super) fn split_off(&mut self, keys: &[SliceKey]) -> Vec<Self> {
        let ranges: Vec<Slice> = keys.iter().filter_map(|key| Slice::new(*key, *key)).collect();
        self.ranges = difference(&self.ranges, &ranges);
        let mut staying = std::mem::take(&mut self.staying);
        staying.sort_by_key(|it| it.key);
        let one = |range: Slice| {
            let found = staying.binary_search_by_key(&range.first(), |it| it.key);
            let staying = found.map(|index| staying[index].clone()).into_iter().collect();
            Self { ranges: vec![range], staying, ..*self }
        };
        ranges.into_iter().map(one).collect()
    }

    /// Keeps only these ranges, and makes a piece of the others, if there are any.
    pub(super) fn split_others(&mut self, kept: Vec<Slice>) -> Option<Self> {
        let ranges = difference(&self.ranges, &kept);
        self.ranges = kept;
        let others = Self { ranges, is_narrowed: false, staying: Vec::new(), ..*self };
        (!others.ranges.is_empty()).then_some(others)
    }

    /// Makes open pieces of the keys from `rest` on. Hashes spread evenly, so a part of half the
    /// width before `rest` is likely to fit into one eviction.
    pub(super) fn split_rest(&mut self, now: Time, rest: SliceKey) -> Vec<Self> {
        let first = self.ranges[0].first();
        let last = self.ranges[self.ranges.len() - 1].last();
        let narrowest = last.0.saturating_sub(rest.0) / REST_PARTS_MAX + 1;
        let width = narrowest.max(rest.0.saturating_sub(first.0) / 2);

        let mut parts = Vec::new();
        let mut next = Some(rest);
        while let Some(start) = next.filter(|start| *start <= last) {
            let end = SliceKey(start.0.saturating_add(width - 1));
            let part = Slice::new(start, end).expect("the width is not zero");
            let ranges = intersection(&self.ranges, &[part]);
            self.ranges = difference(&self.ranges, &ranges);
            // If the attempt has cut work, the part gets an attempt of its own for that.
            let mut piece = Self { ranges, is_cut: false, staying: Vec::new(), ..*self };
            piece.open(now);
            parts.push(piece);
            next = end.next();
        }
        parts.retain(|part| !part.ranges.is_empty());
        parts
    }

    pub(super) const fn open(&mut self, now: Time) {
        self.stage = Stage::Open;
        self.opened = now;
    }

    /// Opens the piece after a failed attempt.
    pub(super) const fn back_off(&mut self, now: Time) {
        self.open(now);
        self.failures = self.failures.saturating_add(1);
    }

    /// Returns true if the pause after the last failed attempt is over.
    pub(super) fn is_backoff_over(&self, now: Time, has_sockets: bool) -> bool {
        let Some(pauses) = self.failures.checked_sub(1) else { return true };
        let pause = if has_sockets {
            SOCKET_PAUSE * 3_u32.pow(pauses.min(3))
        } else {
            BACKOFF.after(pauses)
        };
        self.opened + pause <= now
    }
}
