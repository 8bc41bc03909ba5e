//! How an owner finishes its work on the slices that it is asked to give up.
//!
//! *Work* is a request or a socket. It is *interruptible* if it ends on demand, and *lasting*
//! otherwise. A key without lasting work is *quiet*. A *piece* is a set of keys that leave
//! together. The owner takes a few pieces at a time through these steps:
//!
//! 1. It closes the keys, so new work waits. Short requests end meanwhile.
//! 2. It splits off the keys with longer requests, and opens them again. Each of them starts over
//!    when its last request ends.
//! 3. It tells sockets and other interruptible work to end.
//! 4. The application evicts the keys. Those that it keeps back open again, and are retried.
//! 5. The keys are sealed, and the session gives its consent (`session::departures`).
//!
//! At the time limit, a move for balance is declined. A drain cuts the work and evicts the keys
//! instead, and declines only if that fails.
//!
//! During the trial of a reload (`canary`), only some keys may begin these steps. A range with a
//! [sticky key](crate::model::sticky) begins them only when that key is idle.

mod work_table;
mod sticky_keys;
mod piece;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::slice::{Slice, difference, intersection, union};
use crate::model::time::Time;
use crate::model::work_report::{NAMED_KEYS_MAX, PendingWork, StayReason, StayingKey};
use crate::owner::finishing::piece::{Piece, Stage};
use crate::owner::finishing::work_table::{Work, WorkTable};

pub use crate::owner::finishing::piece::EvictionId;
pub use crate::owner::finishing::sticky_keys::{OwnerHealth, StickyKeys, StickyLimits};
pub use crate::owner::finishing::work_table::WorkId;

/// The most slices, and the most single keys, that are closed at a time. So a drain goes at the
/// pace of the evictions, and the other keys are served meanwhile.
pub(crate) const CLOSED_SLICES_MAX: usize = 8;
const CLOSED_KEYS_MAX: usize = 64;
/// The most keys that are split off as pieces of their own. Each adds two slices to the job.
const SPLIT_KEYS_MAX: usize = 1_000;
/// If more keys of one piece fail, the application is at fault and not the keys.
const FAILED_KEYS_MAX: usize = 8;
/// The longest that keys wait for the work on another key.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest that a key stays closed for its own work: half of the callers' timeout.
const OWN_WORK_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two closings of a key whose requests overlap.
const WINDOW_EVERY: Duration = Duration::from_secs(30);
/// While evictions fail, only one piece in this time may close its sockets.
const TRIAL_EVERY: Duration = Duration::from_secs(5);

/// An action for the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FinishAction {
    /// Let the application evict these ranges, and call [`Finisher::evicted`].
    Evict(EvictionId, Vec<Slice>),
    /// These ranges of the hand-offs of a generation are sealed.
    Seal(Generation, Vec<Slice>),
    /// This range should stay.
    Decline(Generation, Slice),
}

/// The result of an eviction that has not failed as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionOutcome {
    /// The keys that the application has kept back.
    pub staying: Vec<StayingKey>,
    /// The first key for which it had no time or memory left: see [`Finisher::postpone`].
    pub rest: Option<SliceKey>,
}

/// How the state of an owner's keys reaches their next owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatePath {
    /// The application saves it when it evicts the keys, before or during the release.
    Eviction,
    /// The next owner pulls it for a fixed slice, so no slice is divided.
    Transfer,
    /// The application carries it there before the seal, so no key is sealed without that.
    Carry,
}

/// What a move asks of the work on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// Begin no more work.
    Wait,
    /// End the work that is interruptible.
    End,
    /// End all work.
    Cut,
}

/// An owner's work, and the keys on which it is finishing that work.
#[derive(Clone, Debug)]
pub struct Finisher {
    /// The time limit for finishing the work on a slice.
    within: Duration,
    state_path: StatePath,
    is_draining: bool,
    /// The time at which a task that stops cuts its work.
    deadline: Option<Time>,
    /// The only keys that may leave, in order, unless the task drains.
    canary_keys: Option<Vec<SliceKey>>,
    /// The keys that stay while they are in use.
    pub sticky: StickyKeys,
    work: WorkTable,
    pieces: Vec<Piece>,
    /// The pending calls that evict keys. Their keys stay closed even if their hand-off ends.
    evictions: BTreeMap<EvictionId, (Generation, Vec<Slice>)>,
    last_eviction: EvictionId,
    /// The sealed ranges, each with the generation of its hand-off.
    sealed: Vec<(Slice, Generation)>,
    /// The time of the next attempt that may close sockets, while evictions fail.
    next_trial: Option<Time>,
    /// The ranges that take no work, in order. This is derived from the rest.
    closed: Vec<ClosedRange>,
    /// Whether `closed` has changed since the last tick.
    has_new_demands: bool,
}

/// Keys that take no new work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClosedRange {
    range: Slice,
    /// The generation of the hand-off.
    began: Generation,
    demand: Demand,
}

impl Finisher {
    /// Creates a finisher that may take `within` for a slice.
    pub fn new(within: Duration, state_path: StatePath) -> Self {
        Self {
            within,
            state_path,
            is_draining: false,
            deadline: None,
            canary_keys: None,
            sticky: StickyKeys::default(),
            work: WorkTable::default(),
            pieces: Vec::new(),
            evictions: BTreeMap::new(),
            last_eviction: EvictionId::default(),
            sealed: Vec::new(),
            next_trial: None,
            closed: Vec::new(),
            has_new_demands: false,
        }
    }

    // --- Work.

    /// Begins work on a key. If the key is closed, returns the generation of its hand-off.
    pub fn begin_work(&mut self, now: Time, key: SliceKey) -> Result<WorkId, Generation> {
        match self.closed_range(key) {
            Some(closed) => Err(closed.began),
            None => Ok(self.work.begin(now, key)),
        }
    }

    /// Ends work. Returns true if a tick is due.
    pub fn end_work(&mut self, now: Time, id: WorkId) -> bool {
        self.work.end(id);
        self.sticky.note_use(now, id.key);
        // The key has to close before its next request comes, which may be at once.
        let waiting =
            |piece: &Piece| piece.stage == Stage::Open && piece.only_key() == Some(id.key);
        if let Some(index) = self.pieces.iter().position(waiting)
            && !self.is_held_back(&self.pieces[index])
            && !self.has_sticky_key(&self.pieces[index].ranges)
            && self.work.lasting(&self.pieces[index].ranges).next().is_none()
            && self.try_close(now, index)
        {
            self.update_closed_ranges();
        }
        self.closed_range(id.key).is_some()
    }

    /// Records that a listener starts or stops waiting for [`Demand::End`]. Work with such a
    /// listener is interruptible.
    pub fn set_listening(&mut self, id: WorkId, is_listening: bool) {
        let change = if is_listening { 1 } else { -1 };
        self.work.change(id, |work| work.listeners = work.listeners.saturating_add_signed(change));
    }

    /// Records the text of a key, for as long as this work lasts.
    pub fn name(&mut self, id: WorkId, text: KeyText) {
        self.work.change(id, |work| work.text = Some(text));
    }

    /// Returns what a move asks of the work on a key.
    pub fn demand(&self, key: SliceKey) -> Option<Demand> {
        self.closed_range(key).map(|closed| closed.demand)
    }

    /// Returns true if a slice is sealed, and no work on it is left.
    pub fn is_done(&self, slice: Slice) -> bool {
        let sealed = self.sealed.iter().filter_map(|(range, _)| range.overlap(slice));
        union(sealed) == [slice] && self.work.within(&[slice]).next().is_none()
    }

    // --- Moves.

    /// Begins to finish the work on a slice whose hand-off began in this generation.
    pub fn finish(&mut self, now: Time, began: Generation, slice: Slice) {
        self.pieces.push(Piece::new(now, began, slice, now + self.within));
    }

    /// Forgets ranges whose hand-offs are over. They are in order. Their keys open with the next
    /// tick.
    pub fn unseal(&mut self, ended: &[Slice]) {
        self.pieces.iter_mut().for_each(|piece| piece.ranges = difference(&piece.ranges, ended));
        self.pieces.retain(|piece| !piece.ranges.is_empty());
        let rest = |(range, began): (Slice, Generation)| {
            difference(&[range], ended).into_iter().map(move |range| (range, began))
        };
        self.sealed = std::mem::take(&mut self.sealed).into_iter().flat_map(rest).collect();
    }

    /// Sets whether the task drains. A draining task cuts work at the limit, so moves that were
    /// under way get their whole time again.
    pub fn set_draining(&mut self, now: Time, is_draining: bool) {
        if is_draining && !self.is_draining {
            self.pieces.iter_mut().for_each(|piece| piece.limit = now + self.within);
        }
        self.is_draining = is_draining;
    }

    /// Sets the time at which all moves cut their work, because the task stops.
    pub const fn set_deadline(&mut self, deadline: Time) {
        self.deadline = Some(deadline);
    }

    /// Lets only these keys leave, or all keys again. The others stay open, and their time limit
    /// does not run.
    pub fn set_canary_keys(&mut self, mut keys: Option<Vec<SliceKey>>) {
        keys.iter_mut().for_each(|keys| keys.sort_unstable());
        self.canary_keys = keys;
    }

    /// Takes the keys from `rest` on out of an eviction, because it had too much to do. They open
    /// again, as pieces of a size that it can manage. Call this before [`Self::evicted`].
    pub fn postpone(&mut self, now: Time, id: EvictionId, rest: SliceKey) {
        if let Some(piece) = self.pieces.iter_mut().find(|it| it.stage == Stage::Evicting(id)) {
            let mut parts = piece.split_rest(now, rest);
            self.pieces.append(&mut parts);
        }
    }

    /// Takes the result of an eviction: the keys that the application has kept back.
    pub fn evicted(
        &mut self,
        now: Time,
        id: EvictionId,
        mut staying: Vec<StayingKey>,
        out: &mut Vec<FinishAction>,
    ) {
        self.evictions.remove(&id);
        let Some(index) = self.pieces.iter().position(|it| it.stage == Stage::Evicting(id)) else {
            return;
        };
        let piece = &mut self.pieces[index];
        staying.retain(|it| piece.ranges.iter().any(|range| range.contains(it.key)));
        staying.sort_by_key(|it| it.key);
        staying.dedup_by_key(|it| it.key);

        let failed = staying.iter().filter(|it| it.reason == StayReason::Unstored).count();
        if failed > 0 {
            self.next_trial.get_or_insert(now + TRIAL_EVERY);
        } else if piece.had_sockets || !piece.staying.is_empty() {
            // Other pieces may have no state, so their success says nothing about the fault.
            self.next_trial = None;
        }

        // Carried keys that stay after the last attempt of a stop are lost, so the good ones have
        // to leave without the others.
        let is_last_chance =
            piece.is_cut && self.deadline.is_some() && self.state_path == StatePath::Carry;
        let may_split = failed <= FAILED_KEYS_MAX || is_last_chance;
        let keys: Vec<SliceKey> = staying.iter().map(|it| it.key).collect();
        piece.staying = staying;
        if may_split && self.split_off(index, &keys, |key| key.back_off(now)) {
            self.seal(index, out);
        } else {
            self.pieces[index].back_off(now);
        }
    }

    /// Records that an eviction has failed as a whole.
    pub fn eviction_failed(&mut self, now: Time, id: EvictionId) {
        self.evictions.remove(&id);
        self.next_trial.get_or_insert(now + TRIAL_EVERY);
        for piece in self.pieces.iter_mut().filter(|it| it.stage == Stage::Evicting(id)) {
            // The application named no keys, so report the piece's first key instead.
            let key = piece.ranges[0].first();
            piece.staying = vec![StayingKey { key, text: None, reason: StayReason::Unstored }];
            piece.back_off(now);
        }
    }

    /// Takes all steps that are due. Returns true if a demand has changed.
    pub fn tick(&mut self, now: Time, out: &mut Vec<FinishAction>) -> bool {
        self.sticky.expire(now, &self.work);
        self.sticky.update_hold(now, self.within, self.deadline);

        // The steps add pieces.
        let mut index = 0;
        while index < self.pieces.len() {
            while !self.pieces[index].ranges.is_empty() && self.advance_piece(now, index, out) {}
            index += 1;
        }
        self.pieces.retain(|piece| !piece.ranges.is_empty());
        if self.pieces.is_empty() {
            self.next_trial = None;
        }
        self.update_closed_ranges();
        std::mem::take(&mut self.has_new_demands)
    }

    /// Returns true if the owner carries the state of each key to its next owner.
    pub fn carries(&self) -> bool {
        self.state_path == StatePath::Carry
    }

    /// Returns true if the work on some keys is not finished. Then `tick` has to be called.
    pub const fn is_finishing(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Returns the work that the moves wait for.
    pub fn pending(&self) -> PendingWork {
        let mut pending = PendingWork::default();
        let mut named = BTreeMap::new();
        for piece in &self.pieces {
            for staying in &piece.staying {
                let is_unstored = staying.reason == StayReason::Unstored;
                pending.unstored_keys += u64::from(is_unstored);
                pending.busy_keys += u64::from(!is_unstored);
                named.insert((staying.reason, Time::ZERO, staying.key), &staying.text);
            }
            pending.sticky_keys += self.sticky.held(&piece.ranges).count() as u64;
            let mut last_key = None;
            for (key, work) in self.work.lasting(&piece.ranges) {
                pending.answers += 1;
                if last_key.replace(key) != Some(key) {
                    named.insert((StayReason::Answering, work.began, key), &work.text);
                }
            }
        }
        let first = named.into_iter().take(NAMED_KEYS_MAX);
        let key = |((reason, _, key), text): (_, &Option<KeyText>)| StayingKey {
            key,
            text: text.clone(),
            reason,
        };
        PendingWork { named: first.map(key).collect(), ..pending }
    }

    /// Takes the next step of a piece. Returns false if the piece has to wait.
    fn advance_piece(&mut self, now: Time, index: usize, out: &mut Vec<FinishAction>) -> bool {
        let piece = &self.pieces[index];
        let is_late = piece.limit.min(self.deadline.unwrap_or(piece.limit)) <= now;
        let must_go = self.must_go();
        match piece.stage {
            Stage::Open if self.is_held_back(piece) => {
                self.split_off_canary_keys(now, index);
                false
            }
            Stage::Open if is_late && (piece.is_cut || !must_go) => {
                let began = piece.began;
                let ranges = std::mem::take(&mut self.pieces[index].ranges);
                out.extend(ranges.into_iter().map(|range| FinishAction::Decline(began, range)));
                false
            }
            // A request in flight may make a key sticky while its piece closes.
            Stage::Open | Stage::Closing { .. } if self.has_sticky_key(&piece.ranges) => {
                self.keep_sticky_ranges(now, index);
                false
            }
            Stage::Open if is_late && !self.may_close(piece) => false,
            Stage::Open | Stage::Closing { .. } if is_late && must_go && !piece.is_cut => {
                let piece = &mut self.pieces[index];
                piece.is_cut = true;
                piece.stage = Stage::Closing { timeout: NEIGHBOUR_TIMEOUT };
                true
            }
            Stage::Closing { timeout } if piece.is_cut => {
                // Short requests need no cut.
                let is_due =
                    self.work.lasting(&piece.ranges).all(|(_, it)| outlasts(now, timeout)(it));
                if is_due {
                    self.pieces[index].stage = Stage::Ending { until: now + OWN_WORK_TIMEOUT };
                }
                is_due
            }
            Stage::Open => self.try_close(now, index),
            Stage::Closing { timeout } => self.await_lasting_work(now, index, timeout),
            Stage::Ending { until } => self.await_all_work(now, index, until <= now, out),
            Stage::Evicting(_) => false,
        }
    }

    const fn must_go(&self) -> bool {
        self.is_draining || self.deadline.is_some()
    }

    fn is_held_back(&self, piece: &Piece) -> bool {
        let Some(keys) = self.canary_keys.as_ref().filter(|_| !self.must_go()) else {
            return false;
        };
        piece.only_key().is_none_or(|key| keys.binary_search(&key).is_err())
    }

    fn split_off_canary_keys(&mut self, now: Time, index: usize) {
        let piece = &mut self.pieces[index];
        piece.limit = now + self.within;
        let is_inside = |key: &SliceKey| piece.ranges.iter().any(|range| range.contains(*key));
        let keys: Vec<_> = self.canary_keys.iter().flatten().copied().filter(is_inside).collect();
        self.split_off(index, &keys, |key| key.open(now));
    }

    fn has_sticky_key(&self, ranges: &[Slice]) -> bool {
        self.sticky.held(ranges).next().is_some()
    }

    /// Leaves a piece open with the ranges that have sticky keys, and lets its other keys go on.
    fn keep_sticky_ranges(&mut self, now: Time, index: usize) {
        let piece = &mut self.pieces[index];
        piece.open(now);
        let narrowed = if piece.is_narrowed { None } else { self.sticky.narrow(&piece.ranges) };
        piece.is_narrowed |= narrowed.is_some();

        let mut kept = narrowed.unwrap_or_else(|| piece.ranges.clone());
        kept.retain(|range| self.has_sticky_key(&[*range]));
        let others = self.pieces[index].split_others(kept);
        self.pieces.extend(others);
    }

    /// Closes an open piece, if the attempt may succeed.
    fn try_close(&mut self, now: Time, index: usize) -> bool {
        let piece = &self.pieces[index];
        let Some(timeout) = self.closing_timeout(now, piece) else { return false };
        let has_sockets = self.work.within(&piece.ranges).any(|(_, it)| it.is_interruptible());
        let awaits_trial = has_sockets && self.next_trial.is_some_and(|trial| now < trial);
        if awaits_trial || !piece.is_backoff_over(now, has_sockets) || !self.may_close(piece) {
            return false;
        }
        if has_sockets && self.next_trial.is_some() {
            self.next_trial = Some(now + TRIAL_EVERY);
        }
        let piece = &mut self.pieces[index];
        piece.had_sockets |= has_sockets;
        piece.stage = Stage::Closing { timeout };
        if timeout == OWN_WORK_TIMEOUT {
            piece.next_window = now + WINDOW_EVERY;
        }
        true
    }

    /// Returns how long a piece should wait for its lasting work. `None`: it should stay open.
    fn closing_timeout(&self, now: Time, piece: &Piece) -> Option<Duration> {
        if piece.only_key().is_none() {
            let slow = self.work.keys_with(&piece.ranges, outlasts(now, NEIGHBOUR_TIMEOUT));
            return self.may_split_off(slow.len()).then_some(NEIGHBOUR_TIMEOUT);
        }
        let Some((_, oldest)) = self.work.lasting(&piece.ranges).next() else {
            return Some(NEIGHBOUR_TIMEOUT);
        };
        // The earlier requests have ended and others have come, so the key may never be quiet.
        let is_overlapping = oldest.began > piece.opened;
        let is_short = now.since(oldest.began) < OWN_WORK_TIMEOUT;
        (is_overlapping && is_short && piece.next_window <= now).then_some(OWN_WORK_TIMEOUT)
    }

    fn await_lasting_work(&mut self, now: Time, index: usize, timeout: Duration) -> bool {
        let slow = self.work.keys_with(&self.pieces[index].ranges, outlasts(now, timeout));
        let is_split = self.split_off(index, &slow, |key| key.open(now));
        let piece = &mut self.pieces[index];
        if !is_split {
            // A single key has to close as soon as it is quiet.
            if piece.only_key().is_some() {
                piece.open(now);
            } else {
                piece.back_off(now);
            }
            return false;
        }
        let is_quiet = self.work.lasting(&piece.ranges).next().is_none();
        if is_quiet {
            let timeout =
                if piece.only_key().is_some() { OWN_WORK_TIMEOUT } else { NEIGHBOUR_TIMEOUT };
            piece.stage = Stage::Ending { until: now + timeout };
        }
        is_quiet
    }

    fn await_all_work(
        &mut self,
        now: Time,
        index: usize,
        is_overdue: bool,
        out: &mut Vec<FinishAction>,
    ) -> bool {
        let in_use = self.work.keys_with(&self.pieces[index].ranges, |_| true);
        if !in_use.is_empty() && !is_overdue {
            return false;
        }
        let ending = Stage::Ending { until: now + OWN_WORK_TIMEOUT };
        let is_split = self.split_off(index, &in_use, |key| key.stage = ending);
        let piece = &mut self.pieces[index];
        if is_split {
            self.last_eviction.0 += 1;
            piece.stage = Stage::Evicting(self.last_eviction);
            self.evictions.insert(self.last_eviction, (piece.began, piece.ranges.clone()));
            out.push(FinishAction::Evict(self.last_eviction, piece.ranges.clone()));
        } else if piece.is_cut && self.deadline.is_some() && self.state_path != StatePath::Carry {
            // The keys cannot stay, and their release gives the work one more lease.
            self.seal(index, out);
        } else {
            piece.back_off(now);
        }
        false
    }

    /// Makes pieces of some keys of a piece. Returns false if that is not possible.
    fn split_off(&mut self, index: usize, keys: &[SliceKey], prepare: impl Fn(&mut Piece)) -> bool {
        if keys.is_empty() {
            return true;
        }
        if self.pieces[index].only_key().is_some() || !self.may_split_off(keys.len()) {
            return false;
        }
        let mut split = self.pieces[index].split_off(keys);
        split.iter_mut().for_each(prepare);
        self.pieces.append(&mut split);
        true
    }

    fn may_split_off(&self, keys: usize) -> bool {
        let alone = || self.pieces.iter().filter(|piece| piece.only_key().is_some()).count();
        let may_divide = self.state_path != StatePath::Transfer;
        keys == 0 || (may_divide && alone() + keys <= SPLIT_KEYS_MAX)
    }

    fn may_close(&self, piece: &Piece) -> bool {
        let is_key = piece.only_key().is_some();
        let counts_to_limit = |it: &&Piece| {
            it.stage != Stage::Open && !it.ranges.is_empty() && it.only_key().is_some() == is_key
        };
        let max_closed = if is_key { CLOSED_KEYS_MAX } else { CLOSED_SLICES_MAX };
        // The eviction for an earlier hand-off may still run.
        let is_apart =
            |(_, ranges): &(_, Vec<Slice>)| intersection(ranges, &piece.ranges).is_empty();
        self.pieces.iter().filter(counts_to_limit).take(max_closed).count() < max_closed
            && self.evictions.values().all(is_apart)
    }

    fn seal(&mut self, index: usize, out: &mut Vec<FinishAction>) {
        let piece = &mut self.pieces[index];
        let ranges = std::mem::take(&mut piece.ranges);
        self.sealed.extend(ranges.iter().map(|range| (*range, piece.began)));
        out.push(FinishAction::Seal(piece.began, ranges));
    }

    fn update_closed_ranges(&mut self) {
        let mut closed = Vec::new();
        for piece in &self.pieces {
            let demand = match piece.stage {
                Stage::Open | Stage::Evicting(_) => continue,
                Stage::Closing { .. } => Demand::Wait,
                Stage::Ending { .. } if piece.is_cut => Demand::Cut,
                Stage::Ending { .. } => Demand::End,
            };
            let began = piece.began;
            closed.extend(piece.ranges.iter().map(|&range| ClosedRange { range, began, demand }));
        }
        for (began, ranges) in self.evictions.values() {
            let demand = Demand::End;
            closed.extend(ranges.iter().map(|&range| ClosedRange { range, began: *began, demand }));
        }
        let sealed = self.sealed.iter().copied();
        closed.extend(sealed.map(|(range, began)| ClosedRange {
            range,
            began,
            demand: Demand::Cut,
        }));
        closed.sort_unstable_by_key(|closed| closed.range.first());
        self.has_new_demands |= closed != self.closed;
        self.closed = closed;
    }

    fn closed_range(&self, key: SliceKey) -> Option<&ClosedRange> {
        let after = self.closed.partition_point(|closed| closed.range.first() <= key);
        self.closed[..after].last().filter(|closed| closed.range.contains(key))
    }
}

/// Returns the test for lasting work that is older than `timeout`.
fn outlasts(now: Time, timeout: Duration) -> impl Fn(&Work) -> bool {
    move |work| !work.is_interruptible() && now.since(work.began) >= timeout
}

#[cfg(test)]
mod tests;
