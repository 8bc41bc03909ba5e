//! The edits of a draft, and the net moves that result.

use crate::balance::plan::{Edit, Move, Reason};
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{HolderId, PartId};
use crate::model::load::Load;
use crate::model::task::SessionId;

/// A part came to a holder, left one, or both.
#[derive(Clone, Copy)]
pub(super) struct DraftMove {
    pub(super) part: PartId,
    pub(super) to: Option<HolderId>,
    pub(super) reason: Reason,
}

/// The edits so far, each move with its reason.
#[derive(Default)]
pub(super) struct EditLog {
    pub(super) splits: Vec<Edit>,
    pub(super) moves: Vec<DraftMove>,
    pub(super) merges: Vec<Edit>,
}

impl EditLog {
    /// Records that a part has a new holder, or one fewer.
    pub(super) fn shift(&mut self, part: PartId, to: Option<HolderId>, reason: Reason) {
        self.moves.push(DraftMove { part, to, reason });
    }

    /// Records the moves of a part for a piece cut off it, too.
    pub(super) fn copy_moves(&mut self, part: PartId, piece: PartId) {
        let moves = self.moves.iter().filter(|draft_move| draft_move.part == part);
        let copies: Vec<_> =
            moves.map(|draft_move| DraftMove { part: piece, ..*draft_move }).collect();
        self.moves.extend(copies);
    }
}

impl Draft<'_> {
    /// Returns true if a part has other holders than before.
    pub(super) fn has_moved(&self, part: PartId) -> bool {
        if self.log.moves.is_empty() {
            return false;
        }
        let old = self.slices.before(part).replicas.as_slice();
        let new = self.replicas.of(part).iter().map(|holder| self.holders[*holder].session);
        !new.eq(old.iter().map(|replica| replica.session))
    }

    /// Returns true if a part goes to its new holder by a hand-off, and so stays where it is for
    /// now.
    pub(crate) fn hands_over(&self, part: PartId) -> bool {
        if self.log.moves.is_empty() {
            return false;
        }
        let old = &self.slices.before(part).replicas;
        let is_new = |holder: &&HolderId| old.of(self.holders[**holder].session).is_none();
        // The first task to serve a part does so at once.
        let at_once = usize::from(old.as_slice().is_empty());
        let mut later = self.replicas.of(part).iter().filter(is_new).skip(at_once);
        later.any(|holder| self.needs_hand_off(part, *holder))
    }

    /// Returns true if the current holder must serve until the new one is ready, or must let go
    /// first.
    fn needs_hand_off(&self, part: PartId, holder: HolderId) -> bool {
        self.slices.before(part).replicas.is_exclusive() || self.holders[holder].prepares
    }
}

/// The moves so far, and the load of each holder after them.
pub(super) struct PlannedMoves<'a> {
    draft: &'a Draft<'a>,
    loads: Vec<u64>,
    edits: &'a mut Vec<Edit>,
}

impl<'a> PlannedMoves<'a> {
    /// Appends the moves to `edits`, by part. A part that moved and came back is no move.
    pub(super) fn append(
        draft: &'a Draft<'a>,
        mut draft_moves: Vec<DraftMove>,
        edits: &'a mut Vec<Edit>,
    ) {
        let loads = draft.holders.iter().map(|holder| holder.start).collect();
        let mut moves = Self { draft, loads, edits };
        draft_moves.sort_by_key(|draft_move| draft_move.part); // stable, so the last reason counts
        for draft_moves in draft_moves.chunk_by(|a, b| a.part == b.part) {
            moves.add_part(draft_moves);
        }
    }

    /// Adds the moves of one part: each new holder takes over from one that left, if any remains.
    fn add_part(&mut self, draft_moves: &[DraftMove]) {
        let draft = self.draft;
        let part = draft_moves[0].part;
        let old = draft.slices.before(part).replicas.as_slice();
        let new = draft.replicas.of(part);
        let session = |holder: &HolderId| draft.holders[*holder].session;
        let stays = |old: &SessionId| new.iter().any(|holder| session(holder) == *old);
        let was_holder =
            |holder: &HolderId| old.iter().any(|replica| replica.session == session(holder));
        let mut removed = old.iter().map(|replica| replica.session).filter(|old| !stays(old));
        let added = new.iter().filter(|holder| !was_holder(holder));
        for (at, holder) in added.enumerate() {
            self.push(part, removed.next(), Some(*holder), reason(draft_moves, Some(*holder)));
            // A slice can only be in one hand-off, so any other change waits for a later round.
            if (at > 0 || !old.is_empty()) && draft.needs_hand_off(part, *holder) {
                return;
            }
        }
        for from in removed {
            self.push(part, Some(from), None, reason(draft_moves, None));
        }
    }

    fn push(
        &mut self,
        part: PartId,
        from: Option<SessionId>,
        to: Option<HolderId>,
        reason: Reason,
    ) {
        debug_assert!(from.is_some() || to.is_some(), "a move has a giver or a taker");
        let draft = self.draft;
        let load = draft.replicas.share(part, draft.load(part));
        // A lost task is not among the holders.
        let giver = from.and_then(|from| draft.holders.find(from));
        let side = giver.or(to).map_or(0, HolderId::index);
        let before = self.loads[side];
        if let Some(giver) = giver {
            let left = &mut self.loads[giver.index()];
            *left = left.saturating_sub(load);
        }
        if let Some(to) = to {
            self.loads[to.index()] += load;
        }
        self.edits.push(Edit::Move(Move {
            slice: draft.slices.of(part),
            from,
            to: to.map(|to| draft.holders[to].session),
            reason,
            load: Load::from_milli(load),
            before: Load::from_milli(before),
            after: Load::from_milli(self.loads[side]),
        }));
    }
}

/// Returns the last reason for which a part came to a holder, or else the reason of its last move.
fn reason(draft_moves: &[DraftMove], to: Option<HolderId>) -> Reason {
    let found = draft_moves.iter().rev().find(|draft_move| draft_move.to == to);
    found.unwrap_or_else(|| draft_moves.last().expect("a part that changed has steps")).reason
}
