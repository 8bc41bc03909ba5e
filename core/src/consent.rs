//! An owner's consent to a move.
//!
//! A lease limits only an owner that is silent. An owner with the label [`FINISH_WITHIN`] gets the
//! phase `Finishing` before each release: its lease is renewed as usual while it finishes its work,
//! and it answers when it is done (`docs/internals/protocol.md`, section 3).

use std::time::Duration;

use crate::assignment::{Assignment, SliceAssignment};
use crate::hand_off::Transit;
use crate::key_hash::SliceKey;
use crate::task::TaskInfo;

/// The label with the seconds that a task may take to finish its work on a moving slice.
pub const FINISH_WITHIN: &str = "mandoline-finish-within";
/// The label of a gate. A gate always answers `Expect: 100-continue`, once it has admitted the
/// request.
pub const GATE: (&str, &str) = ("mandoline-gate", "yes");
/// The label of a gate that carries its server's memory to the next owner, and takes the memory of
/// others. Its value says how other gates connect: `plain` or `tls`.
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
    let limit = |session| finish_within(&assignment.tasks.get(&session)?.info);
    limit(transit.to).and(limit(transit.from?)).filter(|_| assignment.is_exclusive())
}

/// Returns true if a slice's hand-off would lose memory that its owner has to carry.
///
/// The owner carries it before it consents, and the next owner has to take it. That task uses the
/// memory only if its token is the generation in which the hand-off began, because that proves the
/// consent. So the owner's token must be lower. `allows_consent` tells whether `Feature::Consent`
/// is on.
pub(crate) fn loses_memory(
    assignment: &Assignment,
    assigned: &SliceAssignment,
    allows_consent: bool,
) -> bool {
    let Some(transit) = assigned.transit.as_deref() else { return false };
    let carrier = |session| assignment.tasks.get(&session).filter(|it| carries(&it.info));
    let Some(owner) = transit.from.and_then(carrier) else { return false };
    let can_carry = carrier(transit.to)
        .is_some_and(|next| !lacks_store_of(&next.info, &owner.info))
        && allows_consent
        && consent_within(assignment, transit).is_some()
        && assigned.token < transit.id.began;
    !can_carry
}
