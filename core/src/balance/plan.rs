//! The result of balancing: splits, merges and moves, each with its reason, in the order in which
//! they apply.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::assignment::{Replica, SliceAssignment};
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;
use crate::model::spec::Ratio;
use crate::model::task::SessionId;

/// The most slices of a job.
pub const SLICES_MAX: usize = 1_000_000;

named_enum! {
    /// Why a slice moved.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Reason {
        /// The slice was unserved, because the job is new or its last task had left.
        First = "first",
        /// The slice's task was lost.
        Lost = "lost",
        /// The slice's task is about to stop.
        Drain = "drain",
        /// The slice's task had too much load.
        Load = "load",
        /// The slice made room for something larger, or is the larger thing.
        Displace = "displace",
        /// An operator pinned the slice to a task.
        Pin = "pin",
        /// The slice is quarantined, or made room on the keeper of quarantined keys.
        Confine = "confine",
        /// The slice has its home in another region.
        Home = "home",
        /// The new task had next to no load, or far less key space than others, or it gets its
        /// former slice back.
        Fill = "fill",
        /// The spec asks for more replicas, or one task cannot carry the slice.
        Replicate = "replicate",
        /// The spec asks for fewer replicas, or one task can carry the slice again.
        Dereplicate = "dereplicate",
        /// The slice was cheap to move and lay between two slices of another task, so that the
        /// three can merge.
        Merge = "merge",
        /// The slice passes to another server of its task.
        Reload = "reload",
    }
}

/// A replica that moves, is added or is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The slice: exactly one of the assignment.
    pub slice: Slice,
    /// The task that stops serving the slice; `None` if a replica is added.
    pub from: Option<SessionId>,
    /// The task that begins to serve the slice; `None` if a replica is removed.
    pub to: Option<SessionId>,
    /// The reason.
    pub reason: Reason,
    /// The moved load.
    pub load: Load,
    /// The load of `from` before the move, or of `to` if there is no `from`.
    pub before: Load,
    /// The load of the same task after the move.
    pub after: Load,
}

/// A step of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Splits a slice. Both parts stay on their tasks.
    Split {
        /// The first key of the upper part.
        at: SliceKey,
        /// The load of the lower part.
        low: Load,
    },
    /// Merges several slices with the same tasks into this one.
    Merge(Slice),
    /// Moves a replica.
    Move(Move),
}

/// Why an edit did not apply: the plan was made for another assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// A slice already begins there.
    #[error("cannot split at {0}: a slice begins there")]
    Split(SliceKey),
    /// The range is not made up of whole slices, or other tasks serve some of them.
    #[error("cannot merge {0}: it is not made of whole slices that the same tasks serve")]
    Merge(Slice),
    /// The assignment has no such slice.
    #[error("cannot move {0}: the assignment has no such slice")]
    NoSuchSlice(Slice),
    /// `from` does not serve the slice, `to` already does, or both are `None`.
    #[error("cannot move {0}: its replicas are not as the move expects")]
    Replicas(Slice),
    /// The slice is in a hand-off.
    #[error("cannot change {0}: it is in a hand-off")]
    InTransit(Slice),
    /// An owner would lose the slice without a hand-off. It would not know of that, so the next
    /// task would be a second owner.
    #[error("cannot take {0} from its owner: hand it over, or end the owner's session")]
    Owned(Slice),
}

/// A predicate for moves that begin a hand-off. The slice stays where it is for now. All other
/// moves take effect at once.
pub type BeginsHandOff<'a> = &'a dyn Fn(&Move, &SliceAssignment) -> bool;

/// Makes every move take effect at once, for simulations without real tasks.
pub const fn never_hands_over(_: &Move, _: &SliceAssignment) -> bool {
    false
}

impl Edit {
    /// Applies the edit to `slices`, as of `generation`. Returns the changed range.
    pub fn apply(
        &self,
        slices: &mut SliceMap<SliceAssignment>,
        generation: Generation,
        hands_over: BeginsHandOff<'_>,
    ) -> Result<Slice, EditError> {
        let mut touched = Vec::new();
        apply_group(std::slice::from_ref(self), slices, generation, hands_over, &mut touched)?;
        Ok(touched[0])
    }
}

/// Applies edits in order, as of `generation`. Returns the new slices and the changed range of
/// each edit.
pub fn apply(
    edits: &[Edit],
    slices: &SliceMap<SliceAssignment>,
    generation: Generation,
    hands_over: BeginsHandOff<'_>,
) -> Result<(SliceMap<SliceAssignment>, Vec<Slice>), EditError> {
    let mut slices = slices.clone();
    let mut touched = Vec::with_capacity(edits.len());
    for group in edits.chunk_by(can_batch) {
        apply_group(group, &mut slices, generation, hands_over, &mut touched)?;
    }
    debug_assert_eq!(touched.len(), edits.len(), "each edit has its range");
    Ok((slices, touched))
}

/// Returns true if two edits can be applied in one pass over the slices. A plan begins with splits
/// and ends with merges, so each of these groups costs only one pass.
fn can_batch(one: &Edit, next: &Edit) -> bool {
    match (one, next) {
        (Edit::Split { .. }, Edit::Split { .. }) => true,
        (Edit::Merge(one), Edit::Merge(next)) => one.last() < next.first(),
        _ => false,
    }
}

/// Applies a move, or several splits or merges in one pass. Adds the changed range of each edit to
/// `touched`.
fn apply_group(
    group: &[Edit],
    slices: &mut SliceMap<SliceAssignment>,
    generation: Generation,
    hands_over: BeginsHandOff<'_>,
    touched: &mut Vec<Slice>,
) -> Result<(), EditError> {
    // The new slices by first key. A slice may be split several times.
    let mut new: BTreeMap<SliceKey, (Slice, SliceAssignment)> = BTreeMap::new();
    for edit in group {
        touched.push(match *edit {
            Edit::Move(slice_move) => apply_move(slices, slice_move, generation, hands_over)?,
            Edit::Merge(whole) => {
                new.insert(whole.first(), (whole, merged(slices, whole)?));
                whole
            }
            Edit::Split { at, low } => {
                let (whole, assigned) = slices.get(at);
                let piece = new.range(..=at).next_back().map(|(_, piece)| piece);
                let piece = piece.filter(|(piece, _)| piece.contains(at)).cloned();
                let (piece, assigned) = piece.unwrap_or_else(|| (whole, assigned.clone()));
                let (below, above) = piece.split_at(at).ok_or(EditError::Split(at))?;
                check_not_moving(whole, &assigned)?;
                let low = low.min(assigned.load);
                let upper = SliceAssignment { load: assigned.load - low, ..assigned.clone() };
                new.insert(below.first(), (below, SliceAssignment { load: low, ..assigned }));
                new.insert(at, (above, upper));
                whole
            }
        });
    }
    slices.set_all(&new.into_values().collect::<Vec<_>>());
    Ok(())
}

/// Fails if a slice is in a hand-off. Only the hand-off may change it.
fn check_not_moving(slice: Slice, assigned: &SliceAssignment) -> Result<(), EditError> {
    if assigned.transit.is_some() { Err(EditError::InTransit(slice)) } else { Ok(()) }
}

/// Returns the state of a range as a single slice.
fn merged(slices: &SliceMap<SliceAssignment>, whole: Slice) -> Result<SliceAssignment, EditError> {
    let mut parts = slices.touching(whole);
    let (first, merged) = parts.next().expect("a slice touches at least one");
    let mut last = first;
    let mut merged = merged.clone();
    check_not_moving(first, &merged)?;
    for (part, assigned) in parts {
        check_not_moving(part, assigned)?;
        let same = |replica: &Replica| merged.replicas.of(replica.session).is_some();
        let replicas = assigned.replicas.as_slice();
        if replicas.len() != merged.replicas.as_slice().len() || !replicas.iter().all(same) {
            return Err(EditError::Merge(whole));
        }
        // Owners write with the token of the slice. A token that grows without a change of hands
        // would shut the owner out of its own writes.
        let differs = merged.replicas != assigned.replicas || merged.token != assigned.token;
        if assigned.replicas.is_exclusive() && differs {
            return Err(EditError::Merge(whole));
        }
        // A replica has held the whole range only since it got the last part.
        merged.replicas = merged.replicas.map(|Replica { session, since }| {
            let other = assigned.replicas.of(session).map_or(since, |other| other.since);
            Replica { session, since: since.max(other) }
        });
        merged.load += assigned.load;
        merged.token = merged.token.max(assigned.token);
        last = part;
    }
    if first.first() != whole.first() || last.last() != whole.last() || first == last {
        return Err(EditError::Merge(whole));
    }
    Ok(merged)
}

fn apply_move(
    slices: &mut SliceMap<SliceAssignment>,
    slice_move: Move,
    generation: Generation,
    hands_over: BeginsHandOff<'_>,
) -> Result<Slice, EditError> {
    let index = slices.index_of(slice_move.slice.first());
    if slices.slice_at(index) != slice_move.slice {
        return Err(EditError::NoSuchSlice(slice_move.slice));
    }
    let assigned = slices.value_at_mut(index);
    check_not_moving(slice_move.slice, assigned)?;
    if assigned.replicas.is_exclusive() && slice_move.from.is_some() && slice_move.to.is_none() {
        return Err(EditError::Owned(slice_move.slice));
    }

    let new_replica = slice_move.to.map(|session| Replica { session, since: generation });
    let moved = assigned.replicas.moved(slice_move.from, new_replica);
    let is_no_op = (slice_move.from, slice_move.to) == (None, None);
    if is_no_op {
        return Err(EditError::Replicas(slice_move.slice));
    }
    let moved = moved.ok_or(EditError::Replicas(slice_move.slice))?;

    match slice_move.to {
        Some(to) if hands_over(&slice_move, assigned) => {
            let id = HandOffId { began: generation, first: slice_move.slice.first() };
            let transit = Transit { id, from: slice_move.from, to, step: HandOffPhase::Preparing };
            assigned.transit = Some(Arc::new(transit));
        }
        _ => {
            assigned.replicas = moved;
            assigned.token = generation;
        }
    }
    Ok(slice_move.slice)
}

/// The balancer's decisions in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The generation that the plan was made for. It applies to no other.
    pub base: Generation,
    /// The edits, in order.
    pub edits: Vec<Edit>,
    /// The highest load relative to capacity over the mean, before and after the plan. One is
    /// perfect.
    pub imbalance: (Ratio, Ratio),
    /// The total load of the job, as known to the plan.
    pub total: Load,
    /// For how many more rounds to tolerate excess load as a possible spike. The leader keeps it
    /// for the next round; the log does not have it.
    pub patience: u32,
}

impl Plan {
    /// Iterates over the moves.
    pub fn moves(&self) -> impl Iterator<Item = &Move> {
        self.edits.iter().filter_map(|edit| {
            if let Edit::Move(slice_move) = edit { Some(slice_move) } else { None }
        })
    }

    /// Returns the total load that tasks begin to serve.
    pub fn moved(&self) -> Load {
        self.moves()
            .filter(|slice_move| slice_move.to.is_some())
            .map(|slice_move| slice_move.load)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::assignment::Replicas;

    const NOW: Generation = Generation { incarnation: 1, number: 9 };

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    fn step(slice: Slice, from: Option<u64>, to: Option<u64>) -> Edit {
        let from = from.map(SessionId);
        let to = to.map(SessionId);
        let none = Load::ZERO;
        Edit::Move(Move {
            slice,
            from,
            to,
            reason: Reason::Load,
            load: none,
            before: none,
            after: none,
        })
    }

    fn served_by_one() -> SliceMap<SliceAssignment> {
        let one = Replica { session: SessionId(1), since: Generation::ZERO };
        let assigned = SliceAssignment {
            replicas: Replicas::One(one),
            load: Load::from_milli(100),
            ..SliceAssignment::default()
        };
        SliceMap::uniform(assigned)
    }

    #[test]
    fn a_split_keeps_since_and_token_and_a_move_renews_them() {
        let mut slices = served_by_one();
        Edit::Split { at: SliceKey(50), low: Load::from_milli(30) }
            .apply(&mut slices, NOW, &never_hands_over)
            .unwrap();
        let (_, low) = slices.get(SliceKey(0));
        assert_eq!((low.load.milli(), low.token), (30, Generation::ZERO));
        step(slice(0, 49), Some(1), Some(2)).apply(&mut slices, NOW, &never_hands_over).unwrap();
        let (_, low) = slices.get(SliceKey(0));
        assert_eq!((low.replicas.as_slice()[0].since, low.token), (NOW, NOW));
        let (_, high) = slices.get(SliceKey(50));
        assert_eq!((high.load.milli(), high.replicas.as_slice()[0].since), (70, Generation::ZERO));
    }

    #[test]
    fn a_merge_counts_from_when_the_last_part_came() {
        let mut slices = served_by_one();
        Edit::Split { at: SliceKey(50), low: Load::ZERO }
            .apply(&mut slices, NOW, &never_hands_over)
            .unwrap();
        step(slice(0, 49), Some(1), Some(2)).apply(&mut slices, NOW, &never_hands_over).unwrap();
        assert_eq!(
            Edit::Merge(Slice::FULL).apply(&mut slices, NOW, &never_hands_over),
            Err(EditError::Merge(Slice::FULL))
        );
        step(slice(0, 49), Some(2), Some(1)).apply(&mut slices, NOW, &never_hands_over).unwrap();
        Edit::Merge(Slice::FULL).apply(&mut slices, NOW, &never_hands_over).unwrap();
        let (whole, assigned) = slices.get(SliceKey(7));
        assert_eq!((whole, assigned.replicas.as_slice()[0].since), (Slice::FULL, NOW));
    }

    #[test]
    fn edits_made_for_another_assignment_are_refused() {
        let mut slices = served_by_one();
        let before = slices.clone();
        let cases = [
            (Edit::Split { at: SliceKey(0), low: Load::ZERO }, EditError::Split(SliceKey(0))),
            (Edit::Merge(Slice::FULL), EditError::Merge(Slice::FULL)),
            (Edit::Merge(slice(0, 9)), EditError::Merge(slice(0, 9))),
            (step(slice(0, 9), Some(1), Some(2)), EditError::NoSuchSlice(slice(0, 9))),
            (step(Slice::FULL, Some(2), Some(3)), EditError::Replicas(Slice::FULL)),
            (step(Slice::FULL, None, Some(1)), EditError::Replicas(Slice::FULL)),
            (step(Slice::FULL, None, None), EditError::Replicas(Slice::FULL)),
        ];
        for (edit, error) in cases {
            assert_eq!(edit.apply(&mut slices, NOW, &never_hands_over), Err(error));
            assert_eq!(slices, before);
        }
    }
}
