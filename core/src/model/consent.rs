//! An owner's consent to a move.
//!
//! A release gives the owner at most one lease to finish its work on a slice, which is too short
//! for long requests. But that limit is only needed for an owner that has stopped sending
//! heartbeats. So an owner with the label [`FINISH_WITHIN`] gets the phase `Finishing` before the
//! release. Its lease is renewed as usual while it finishes its work, and it tells the leader when
//! it is done (`docs/internals/protocol.md`, section 3).

use std::time::Duration;

use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::hand_off::Transit;
use crate::model::key_hash::SliceKey;
use crate::model::task::TaskInfo;

/// The label with the seconds that a task may take to finish its work on a moving slice.
pub const FINISH_WITHIN: &str = "mandoline-finish-within";
/// The label of a gate. A gate always answers `Expect: 100-continue`, once it has admitted the
/// request.
pub const GATE: (&str, &str) = ("mandoline-gate", "yes");
/// The label of a task that sends its keys' state to the next owner, and accepts the state of other
/// tasks. Its value says how they connect: `plain` or `tls`.
pub const CARRY: &str = "mandoline-carry";
/// The label of a task that saves its keys in a store. Its value is the id of that database.
pub const STORE: &str = "mandoline-store";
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

/// Returns how long a task may take to finish its work, if it asks for that.
pub fn finish_within(task: &TaskInfo) -> Option<Duration> {
    let seconds: u32 = task.labels.get(FINISH_WITHIN)?.parse().ok()?;
    Some(Duration::from_secs(seconds.into()))
}

/// Returns true if a task has the label [`GATE`].
pub fn is_gate(task: &TaskInfo) -> bool {
    task.labels.contains_key(GATE.0)
}

/// Returns true if a task has the label [`CARRY`].
pub fn carries(task: &TaskInfo) -> bool {
    task.labels.contains_key(CARRY)
}

/// Returns true if a task carries state and has no store, so its memory has the only copy.
pub fn has_only_copy(task: &TaskInfo) -> bool {
    carries(task) && !task.labels.contains_key(STORE)
}

/// Returns true if a task has a `Keyed<T>`: it carries state, and is no gate.
pub fn is_keyed(task: &TaskInfo) -> bool {
    carries(task) && !is_gate(task)
}

/// Returns true if a task would miss the state that an owner has saved, because it has another
/// store or none. It would serve those keys as empty.
pub fn lacks_store_of(task: &TaskInfo, owner: &TaskInfo) -> bool {
    owner.labels.get(STORE).is_some_and(|store| task.labels.get(STORE) != Some(store))
}

/// Returns how long the owner may take, if a hand-off needs its consent. The next owner must have
/// the label too, because earlier versions cannot follow a slice that is divided on its way.
pub fn consent_within(assignment: &Assignment, transit: &Transit) -> Option<Duration> {
    let owner = assignment.tasks.get(&transit.from?)?;
    let next = assignment.tasks.get(&transit.to)?;
    if !assignment.is_exclusive() || finish_within(&next.info).is_none() {
        return None;
    }
    finish_within(&owner.info)
}

/// Returns true if a slice's owner carries state, but this hand-off could not deliver it.
/// `allows_consent` tells whether `Feature::Consent` is on.
pub(crate) fn loses_memory(
    assignment: &Assignment,
    assigned: &SliceAssignment,
    allows_consent: bool,
) -> bool {
    let Some(transit) = assigned.transit.as_deref() else { return false };
    let Some(owner) = transit.from.and_then(|from| assignment.tasks.get(&from)) else {
        return false;
    };
    if !carries(&owner.info) {
        return false;
    }

    let next = assignment.tasks.get(&transit.to);
    let next_accepts_state =
        next.is_some_and(|next| carries(&next.info) && !lacks_store_of(&next.info, &owner.info));

    // The owner sends the state before it consents, so a hand-off without consent sends none.
    let has_consent = allows_consent && consent_within(assignment, transit).is_some();

    // The next owner uses the state only if its token is the generation in which the hand-off
    // began, because that proves the consent. Tokens must grow, so it can get that token only if
    // the current one is lower.
    let can_prove_consent = assigned.token < transit.id.began;

    !(next_accepts_state && has_consent && can_prove_consent)
}
