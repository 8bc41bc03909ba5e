//! The slices that are about to leave a task, by which it answers pulls.

use std::collections::BTreeMap;

use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::PullKey;
use mandoline_proto::transfer::{Party, Pass};

/// The slices about to leave this task, as the slicelet knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingExports {
    /// This process, or `None` without a session.
    pub me: Option<Party>,
    /// The newest generation known here. A pull for a later hand-off may come early.
    pub known: Generation,
    /// The hand-offs away from this task.
    pub hand_offs: BTreeMap<HandOffId, PendingExport>,
}

/// A slice about to leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingExport {
    /// The leaving keys.
    pub slice: Slice,
    /// The new task.
    pub to: Party,
    /// The key that signs the new task's pulls. `None`: the new task has to show the token of this
    /// one.
    pub key: Option<PullKey>,
    /// The current pass. It is the last one once the slice has no guards and accepts none.
    pub due: Pass,
}

impl PendingExports {
    /// Finds the slices that are about to leave `me`. `is_quiet` tells if a slice being released
    /// has lost its last guard.
    pub fn of(assignment: &Assignment, me: Party, is_quiet: impl Fn(HandOffId) -> bool) -> Self {
        let leaving = |(slice, assigned): (Slice, &SliceAssignment)| {
            let transit = assigned.transit.as_deref()?;
            let is_mine = transit.from == Some(me.session);
            let to = assignment.tasks.get(&transit.to).filter(|_| is_mine)?;
            let key = to.info.pull_key;
            let to = Party { session: to.session, incarnation: to.info.incarnation };
            let is_last = transit.step == HandOffPhase::Releasing && is_quiet(transit.id);
            let due = if is_last { Pass::Last } else { Pass::Bulk };
            Some((transit.id, PendingExport { slice, to, key, due }))
        };
        let hand_offs = assignment.slices.iter().filter_map(leaving).collect();
        Self { me: Some(me), known: assignment.generation, hand_offs }
    }
}
