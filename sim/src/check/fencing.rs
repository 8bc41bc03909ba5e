//! Fencing: the token of a key grows each time the key changes hands. Once a new owner has read
//! from storage, storage accepts no write of an earlier owner. Both hold however far clocks drift.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::SessionId;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "fencing";

/// The check of tokens and fences.
#[derive(Debug)]
pub(crate) struct Fencing {
    /// The newest generation so far.
    newest: Generation,
    /// The last owner of each key, and its token.
    owners: SliceMap<(Option<SessionId>, Generation)>,
    /// The greatest token of a read or write in storage.
    storage_tokens: SliceMap<Generation>,
}

impl Default for Fencing {
    fn default() -> Self {
        Self {
            newest: Generation::ZERO,
            owners: SliceMap::uniform((None, Generation::ZERO)),
            storage_tokens: SliceMap::uniform(Generation::ZERO),
        }
    }
}

impl Fencing {
    /// Checks each new assignment and each accepted write.
    pub(crate) fn observe(&mut self, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Holds { assignment, .. } if assignment.generation > self.newest => {
                self.newest = assignment.generation;
                self.check_assignment(assignment)
            }
            Observation::Read { slice, token } => {
                self.raise(*slice, *token);
                Ok(())
            }
            Observation::Wrote { key, token } => {
                let known = *self.storage_tokens.get(*key).1;
                let slice = Slice::new(*key, *key).expect("a key is a slice");
                if *token < known {
                    let message = format!(
                        "storage accepted a write with token {token} after one with {known}"
                    );
                    return Err((message, Some(slice)));
                }
                self.raise(slice, *token);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn raise(&mut self, slice: Slice, token: Generation) {
        let first = |part: Slice| part.first().max(slice.first());
        let lower: Vec<(SliceKey, SliceKey)> = self
            .storage_tokens
            .touching(slice)
            .filter(|(_, known)| **known < token)
            .map(|(part, _)| (first(part), part.last().min(slice.last())))
            .collect();
        for (first, last) in lower {
            let part = Slice::new(first, last).expect("what two have in common is not empty");
            self.storage_tokens.set(part, token);
        }
    }

    fn check_assignment(&mut self, assignment: &Arc<Assignment>) -> CheckResult {
        if !assignment.is_exclusive() {
            return Ok(());
        }
        let mut owners = Vec::with_capacity(assignment.slices.count());
        for (slice, assigned) in assignment.slices.iter() {
            let owner = assigned.replicas.as_slice().first().map(|replica| replica.session);
            let mut newest = Generation::ZERO;
            let mut last = owner;
            for (_, (before, token)) in self.owners.touching(slice) {
                newest = newest.max(*token);
                let is_token_valid = if *before == owner {
                    *token <= assigned.token
                } else {
                    *token < assigned.token
                };
                if owner.is_some() && !is_token_valid {
                    let message = format!(
                        "the token went from {token} to {} at a change of owner",
                        assigned.token
                    );
                    return Err((message, Some(slice)));
                }
                last = owner.or(*before);
            }
            // A key without an owner keeps its last owner and token here.
            owners.push((slice.first(), (last, newest.max(assigned.token))));
        }
        self.owners = SliceMap::from_runs(owners).expect("an assignment's slices are in order");
        Ok(())
    }
}
