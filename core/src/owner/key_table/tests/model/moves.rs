//! The model's moves: an owner exports and offers its keys, and the next owner stages them.

use std::collections::BTreeSet;

use super::{KEYS, Version, Work, World, named, slice};
use crate::model::generation::Generation;
use crate::model::slice::{Slice, union};
use crate::model::time::Time;
use crate::owner::key_table::{
    Batch, Export, KeyOrigin, KeyRight, NamedKey, StageError, UnloadReason,
};

pub(super) struct Offer {
    sent_at: Time,
    began: Generation,
    ranges: Vec<Slice>,
    states: Vec<(usize, Version)>,
    taken: BTreeSet<NamedKey>,
    refused: Vec<usize>,
    /// The number of keys that found no room, and that the store has anyway.
    skipped: usize,
}

pub(super) struct Attempt {
    pub(super) began: Generation,
    pub(super) closed: Vec<usize>,
    batch: Batch<Version>,
    phase: Phase,
}

#[derive(PartialEq)]
enum Phase {
    /// The store has to confirm the closed keys. The batch is still empty.
    Flushing,
    Offered(Time),
    Answered,
    Unloading(Vec<Slice>),
}

impl World {
    pub(super) fn send(&mut self, me: usize) {
        self.tasks[me].attempt = match self.tasks[me].attempt.take() {
            None => self.begin_attempt(me),
            Some(attempt) => self.continue_attempt(me, attempt),
        };
    }

    /// Closes the quiet keys of a hand-off, exports them, and offers them.
    fn begin_attempt(&mut self, me: usize) -> Option<Attempt> {
        let first = self.below(KEYS);
        let task = &self.tasks[me];
        let began = task.known.keys[first].moving_since?;
        let may_close = |&key: &usize| {
            task.known.keys[key].moving_since == Some(began)
                && self.right(me, key) == KeyRight::Owned
                && !task.has_guard(key)
        };
        let closed: Vec<usize> = (first..KEYS).filter(may_close).collect();
        if self.store.is_some() {
            let batch = self.export(me, &[], false);
            return Some(Attempt { began, closed, batch, phase: Phase::Flushing });
        }
        self.offer(me, began, closed, false)
    }

    pub(super) fn offer(
        &mut self,
        me: usize,
        began: Generation,
        closed: Vec<usize>,
        is_cut_off: bool,
    ) -> Option<Attempt> {
        let batch = self.export(me, &union(closed.iter().copied().map(slice)), is_cut_off);
        let ranges = batch.ranges();
        let first = ranges.first()?.first().0 as usize;
        if !self.tasks[me].table.needs_offer(began, &batch) {
            return Some(Attempt { began, closed, batch, phase: Phase::Answered });
        }

        let next = &mut self.tasks[1 - me];
        if next.known.keys[first].moving_since != Some(began) {
            return None;
        }
        next.table.begin_offer(&ranges, next.conditions).ok()?;
        next.in_flight.push(Work::Offer(Offer {
            sent_at: self.now,
            began,
            ranges,
            states: batch.states().map(|(key, state)| (key.hash.0 as usize, *state)).collect(),
            taken: BTreeSet::new(),
            refused: Vec::new(),
            skipped: 0,
        }));
        Some(Attempt { began, closed, batch, phase: Phase::Offered(self.now) })
    }

    fn export(&mut self, me: usize, ranges: &[Slice], is_cut_off: bool) -> Batch<Version> {
        let task = &mut self.tasks[me];
        let (mut batch, keys) = task.table.begin_batch(ranges, task.conditions);
        for key in keys {
            if self.fails(15) {
                batch.end_before(key.hash);
                break;
            }
            match self.tasks[me].table.copy(&key) {
                Some(copy) => batch.add(key, copy),
                None if self.fails(15) => batch.add(key, Export::Busy),
                None if self.fails(15) => batch.add_failure(key),
                None if is_cut_off => {
                    let export = self.export_unflushed(me, &key);
                    batch.add(key, export);
                }
                None if self.store.is_some() => match self.export_saved(me, &key) {
                    Some(export) => batch.add(key, export),
                    None => batch.add_failure(key),
                },
                None => {
                    let task = &mut self.tasks[me];
                    let spare = task.table.spare(&key).copied().map(Export::State);
                    let export = spare.unwrap_or_else(|| task.export(&key));
                    batch.add(key, export);
                }
            }
        }
        batch
    }

    fn continue_attempt(&mut self, me: usize, mut attempt: Attempt) -> Option<Attempt> {
        let gives_up = self.fails(5);
        let task = &mut self.tasks[me];
        match &attempt.phase {
            Phase::Flushing => return self.continue_flush(me, attempt),
            Phase::Offered(_) if gives_up => return None,
            Phase::Offered(_) => {}
            Phase::Answered => {
                let leaving = task.table.end_batch(&attempt.batch, task.conditions).ok()?;
                leaving.iter().for_each(|range| task.table.unload(*range, UnloadReason::Moved));
                attempt.phase = Phase::Unloading(leaving);
            }
            Phase::Unloading(leaving) if leaving.iter().any(|it| task.table.is_evicting(*it)) => {}
            Phase::Unloading(leaving) => {
                for key in attempt.closed {
                    if leaving.iter().any(|range| range.contains(named(key).hash))
                        && task.table.unevicted(slice(key)).next().is_none()
                    {
                        task.sealed[key] = Some(attempt.began);
                    }
                }
                return None;
            }
        }
        Some(attempt)
    }

    pub(super) fn take_next_key(&mut self, me: usize, mut offer: Offer) {
        let tried = offer.taken.len() + offer.refused.len() + offer.skipped;
        let Some(&(key, state)) = offer.states.get(tried).filter(|_| !self.fails(15)) else {
            self.tasks[me].table.end_offer(self.now, &offer.ranges, Some(&offer.taken));
            if let Some(attempt) = &mut self.tasks[1 - me].attempt
                && attempt.phase == Phase::Offered(offer.sent_at)
            {
                attempt.batch.note_receipt(tried, &offer.refused).unwrap();
                attempt.phase = Phase::Answered;
            }
            return;
        };

        let is_late = self.fails(8);
        // The origin decides how much room the key may take, and only a store has a low limit.
        let is_drain = self.store.is_some() && self.below(2) == 0;
        let origin = if is_drain { KeyOrigin::LeavingTask } else { KeyOrigin::StayingTask };
        let task = &mut self.tasks[me];
        match task.table.stage(self.now, &named(key), offer.began, origin) {
            Ok(()) if is_late => {
                task.in_flight.push(Work::LateImport { key, state, token: offer.began });
                offer.refused.push(tried);
            }
            Ok(()) => {
                self.import(me, key, state, offer.began);
                let task = &mut self.tasks[me];
                task.table.leave(self.now, &named(key));
                task.table.keep_spare(&named(key), state, 1);
                offer.taken.insert(named(key));
            }
            Err(StageError::Full)
                if self.store.as_ref().is_some_and(|it| it.has_exported(state)) =>
            {
                offer.skipped += 1;
            }
            Err(_) => offer.refused.push(tried),
        }
        self.tasks[me].in_flight.push(Work::Offer(offer));
    }
}
