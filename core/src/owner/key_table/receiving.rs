//! The next owner's side of a move that carries state.
//!
//! The application imports a key while the old owner still has it, so that a refusal loses nothing.
//! Such a key is *staged*, and gets no requests. The owner releases a key only after an offer that
//! was answered, and does not serve it in between. So the staged state of a released key is the
//! newest, and all other staged state has to be evicted.

use std::collections::BTreeSet;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::{Slice, difference, intersection, union};
use crate::model::time::Time;
use crate::owner::key_table::conditions::{Conditions, Pressure};
use crate::owner::key_table::entry::{KeyState, UnloadReason, bounds};
use crate::owner::key_table::{KeyLimit, KeyTable};
use crate::owner::named_key::NamedKey;

/// Where a key comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOrigin {
    /// A task that can keep the key if it is refused.
    StayingTask,
    /// A task that drains or is cut off from its store, or the old server of a reload.
    LeavingTask,
}

/// Why a task takes no offer at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    /// The task is under pressure.
    #[error("its server or its lease is ending")]
    Ending,
    /// Another offer for these keys is running.
    #[error("it is still busy with an earlier attempt")]
    Overlaps,
}

/// Why the application cannot import a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StageError {
    /// It has yet to evict the key, or to answer an earlier call for it.
    InUse,
    /// It has too many keys.
    Full,
}

/// What a task's newest assignment says about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The generation of the assignment.
    pub generation: Generation,
    /// The generation in which the key's hand-off began, if it has one.
    pub moving_since: Option<Generation>,
    /// The key's fencing token, if this task is its owner.
    pub own_token: Option<Generation>,
    /// Whether the slicelet has announced that ownership. Until then, the removal of an earlier
    /// ownership may still come, and would take the new state with it.
    pub is_announced: bool,
}

/// How the move of a staged key has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveEnd {
    /// The key is here, and its state is the newest.
    Arrived,
    /// The move was cancelled, or a newer offer has replaced this state.
    Unneeded,
    /// The key is here, but its former owner may have changed the state since.
    Lost,
}

impl<S: Clone> KeyTable<S> {
    /// Begins to take an offer for sorted ranges. [`Self::end_offer`] has to follow.
    pub fn begin_offer(
        &mut self,
        ranges: &[Slice],
        conditions: Conditions,
    ) -> Result<(), OfferError> {
        if conditions.pressure() != Pressure::None {
            return Err(OfferError::Ending);
        }
        // An offer that its owner has given up must not overtake the next one for the same keys.
        if !intersection(&self.receiving, ranges).is_empty() {
            return Err(OfferError::Overlaps);
        }
        self.receiving = union(self.receiving.iter().chain(ranges).copied());
        Ok(())
    }

    /// Adds a user that imports the state of a key, whose hand-off `began` then.
    pub fn stage(
        &mut self,
        now: Time,
        key: &NamedKey,
        began: Generation,
        origin: KeyOrigin,
    ) -> Result<(), StageError> {
        let has_room = self.has_room_for(origin);
        let entry = match self.keys.get_mut(key) {
            None if has_room => self.keys.entry(key.clone()).or_insert_with(|| self.index.add(now)),
            None => {
                self.search.is_search_wanted |= origin == KeyOrigin::LeavingTask;
                return Err(StageError::Full);
            }
            Some(entry) => match entry.state() {
                KeyState::Staged | KeyState::Cleared if entry.users() == 0 => entry,
                KeyState::Stale => {
                    self.index.clear_for_user(key, entry);
                    return Err(StageError::InUse);
                }
                _ => return Err(StageError::InUse),
            },
        };
        self.index.add_user(key, entry);
        self.index.stage(key, entry, began);
        self.spares.discard(key);
        Ok(())
    }

    /// Ends an offer, of which the application has imported the keys in `taken`. `None` if the
    /// batch never came: anyone can send such an offer, so it must change nothing.
    pub fn end_offer(&mut self, now: Time, ranges: &[Slice], taken: Option<&BTreeSet<NamedKey>>) {
        self.receiving = difference(&self.receiving, ranges);
        let Some(taken) = taken else { return };

        // The other staged keys have failed, or are from earlier offers and thus outdated.
        for range in ranges {
            self.end_moves(now, *range, |key, _| {
                (!taken.contains(key)).then_some(MoveEnd::Unneeded)
            });
        }
    }

    /// Loads or unloads each staged key of a slice whose move has ended. A task without a session
    /// has no placements, and no key can arrive there.
    pub fn settle(
        &mut self,
        now: Time,
        slice: Slice,
        placement_of: impl Fn(SliceKey) -> Option<Placement>,
    ) {
        self.end_moves(now, slice, |key, began| match placement_of(key.hash) {
            Some(placement) => placement.end_of_move(began),
            None => Some(MoveEnd::Unneeded),
        });
    }

    /// Counts the keys that may still arrive as lost, because the application has ended.
    pub fn lose_staged(&mut self, now: Time) {
        self.end_moves(now, Slice::FULL, |_, _| Some(MoveEnd::Lost));
    }

    fn end_moves(
        &mut self,
        now: Time,
        slice: Slice,
        end_of: impl Fn(&NamedKey, Generation) -> Option<MoveEnd>,
    ) {
        let staged = self.index.staged().range(bounds(slice));
        let ended = staged.filter_map(|(key, began)| Some((end_of(key, *began)?, key.clone())));
        for (end, key) in ended.collect::<Vec<_>>() {
            let state = match end {
                MoveEnd::Arrived => {
                    self.report.arrived += 1;
                    self.queue_store_work(&key);
                    KeyState::Loaded
                }
                MoveEnd::Lost if self.keys[&key].is_at_risk(self.home) => {
                    self.report.lost.push(key.hash);
                    KeyState::Due(UnloadReason::Lost)
                }
                MoveEnd::Unneeded | MoveEnd::Lost => KeyState::Due(UnloadReason::Lost),
            };
            self.set_state(now, &key, state);
        }
    }

    fn has_room_for(&self, origin: KeyOrigin) -> bool {
        match (self.limit, origin) {
            // A move for balance leaves room for new keys, which would otherwise displace others.
            (KeyLimit::Evict { max_keys, .. }, KeyOrigin::StayingTask) => {
                self.keys.len() < max_keys.saturating_mul(7) / 10
            }
            _ => !self.is_full(),
        }
    }
}

impl Placement {
    /// Returns how the hand-off that `began` then has ended. `None` if that is still open.
    fn end_of_move(self, began: Generation) -> Option<MoveEnd> {
        if self.moving_since == Some(began) || self.generation < began {
            return None;
        }
        match self.own_token {
            None => Some(MoveEnd::Unneeded),
            Some(_) if !self.is_announced => None,
            // Only a key that its owner has released gets `began` as its token.
            Some(token) if token == began => Some(MoveEnd::Arrived),
            // The owner's session has ended instead, maybe after it served the key again.
            Some(_) => Some(MoveEnd::Lost),
        }
    }
}
