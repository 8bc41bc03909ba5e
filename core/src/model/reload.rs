//! A task that reloads: its gate runs a new server beside the old one, each with a session.
//!
//! Such sessions are *siblings*. They have the same name and address, and the same secret proves
//! that they are of one process. Their slices pass between them by ordinary moves
//! (`leader/machine/reloads.rs`).

use crate::model::assignment::Assignment;
use crate::model::task::{SessionId, Task, TaskInfo};

/// The most sessions of one task. A server stays for as long as it has a key, so a third one may
/// have to take over from two.
pub const SIBLINGS_MAX: usize = 4;

/// Returns true if a registration may join a session as its sibling.
pub fn may_join(known: &TaskInfo, new: &TaskInfo) -> bool {
    (&known.name, &known.address) == (&new.name, &new.address)
        && known.secret_digest.is_some_and(|digest| new.secret_digest == Some(digest))
        && known.abilities.reload != new.abilities.reload
}

/// Returns true if two sessions serve from one gate or one program: they are siblings, or one has
/// resumed the other.
pub fn share_process(one: &TaskInfo, other: &TaskInfo) -> bool {
    may_join(one, other) || (&one.name, one.incarnation) == (&other.name, other.incarnation)
}

/// Iterates over the other sessions of a session's task.
pub fn siblings(assignment: &Assignment, session: SessionId) -> impl Iterator<Item = &Task> {
    let name = assignment.tasks.get(&session).map(|task| &task.info.name);
    let tasks = assignment.tasks.values().map(AsRef::<Task>::as_ref);
    tasks.filter(move |task| task.session != session && Some(&task.info.name) == name)
}
