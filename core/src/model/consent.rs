//! An owner's consent to a move.
//!
//! A release gives the owner at most one lease to finish its work on a slice, which is too short
//! for long requests. But that limit is only needed for an owner that has stopped sending
//! heartbeats. So an owner with `Abilities::finish_within` gets the phase `Finishing` before the
//! release. Its lease is renewed as usual while it finishes its work, and it tells the leader when
//! it is done (`docs/internals/protocol.md`, section 3).

use std::time::Duration;

use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::hand_off::Transit;
use crate::model::key_hash::SliceKey;

/// The most cuts in one answer, 36 KB on the wire. An owner asks for the rest afterwards.
pub const CUTS_MAX: usize = 4_096;

/// An owner's answer to a hand-off in the phase `Finishing`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerAnswer {
    /// The owner has finished its work on the whole slice, and begins no more.
    Clear,
    /// Only some of the keys can go yet. So a new slice should begin at each of these keys.
    Divide(Vec<SliceKey>),
    /// The owner cannot finish in time, so the slice should stay.
    Decline,
}

/// Returns how long the owner may take, if a hand-off needs its consent. The next owner must have
/// `finish_within` too. Stored logs replay by this rule, and so do assigners of 0.1.1.
pub fn consent_within(assignment: &Assignment, transit: &Transit) -> Option<Duration> {
    let owner = assignment.tasks.get(&transit.from?)?;
    let next = assignment.tasks.get(&transit.to)?;
    if !assignment.is_exclusive() || next.info.abilities.finish_within.is_none() {
        return None;
    }
    owner.info.abilities.finish_within
}

/// Returns true if a slice's owner carries state, but this hand-off could not deliver it.
pub(crate) fn loses_memory(assignment: &Assignment, assigned: &SliceAssignment) -> bool {
    let Some(transit) = assigned.transit.as_deref() else { return false };
    let Some(owner) = transit.from.and_then(|from| assignment.tasks.get(&from)) else {
        return false;
    };
    if !owner.info.abilities.state.is_carried() {
        return false;
    }

    let next = assignment.tasks.get(&transit.to);
    let next_accepts_state = next.is_some_and(|next| {
        next.info.abilities.state.is_carried()
            && !next.info.abilities.state.lacks_store_of(&owner.info.abilities.state)
    });

    // The owner sends the state before it consents, so a hand-off without consent sends none.
    let has_consent = consent_within(assignment, transit).is_some();

    // The next owner uses the state only if its token is the generation in which the hand-off
    // began, because that proves the consent. Tokens must grow, so it can get that token only if
    // the current one is lower.
    let can_prove_consent = assigned.token < transit.id.began;

    !(next_accepts_state && has_consent && can_prove_consent)
}
