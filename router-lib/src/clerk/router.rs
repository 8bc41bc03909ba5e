//! Look-ups by one thread or one connection.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use arc_swap::cache::Cache;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::Ratio;

use crate::clerk::Clerk;
use crate::snapshot::{NoTask, SendReceipt, Snapshot, Target};
use crate::spill::{CallerSpill, ROUTER_LANE, TURN_STEP, Utilisation};

/// A handle on a clerk for one thread or one connection. It caches the snapshot and checks only for
/// a newer one.
///
/// An idle router keeps its last snapshot alive.
pub struct Router {
    clerk: Clerk,
    seen: Cache<Arc<ArcSwap<Snapshot>>, Arc<Snapshot>>,
    turn: u32,
    /// The spill state, from the first request of a job with spill on.
    spill: Option<Box<CallerSpill>>,
}

impl Router {
    pub(super) fn new(clerk: &Clerk) -> Self {
        let seen = Cache::new(Arc::clone(&clerk.inner.snapshot));
        Self { clerk: clerk.clone(), seen, turn: next_turn(), spill: None }
    }

    /// Finds the task for a key. Never waits and never allocates.
    #[inline]
    pub fn route(&mut self, key: &[u8]) -> Result<Target<&Snapshot>, NoTask> {
        self.route_at(SliceKey::of(key))
    }

    /// Finds the task for a slice key, such as a grouped one.
    #[inline]
    pub fn route_at(&mut self, key: SliceKey) -> Result<Target<&Snapshot>, NoTask> {
        let snapshot: &Snapshot = self.seen.load();
        if let Some(cap) = snapshot.spill {
            return route_or_spill(&mut self.spill, cap, snapshot, key);
        }
        let found = snapshot.find(key, || next_turn_of(&mut self.turn))?;
        Ok(Target::new(snapshot, key, found))
    }

    /// Finds the assigned task for a slice key, whatever its load. For the retry after a task
    /// refused a spilled request.
    #[inline]
    pub fn route_to_holder(&mut self, key: SliceKey) -> Result<Target<&Snapshot>, NoTask> {
        let snapshot: &Snapshot = self.seen.load();
        let found = snapshot.find(key, || next_turn_of(&mut self.turn))?;
        Ok(Target::new(snapshot, key, found))
    }

    /// Records the load of a task from its response to a request of this router: see
    /// [`Clerk::record_utilisation`].
    pub fn record_utilisation(&mut self, sent: SendReceipt, utilisation: Utilisation) {
        if let Some(spill) = &mut self.spill {
            spill.record(sent, utilisation);
        }
    }

    /// Returns the clerk of this handle.
    pub fn clerk(&self) -> &Clerk {
        &self.clerk
    }
}

/// Out of line, so that jobs without spill pay for one comparison only.
#[cold]
#[inline(never)]
fn route_or_spill<'a>(
    spill: &mut Option<Box<CallerSpill>>,
    cap: Ratio,
    snapshot: &'a Snapshot,
    key: SliceKey,
) -> Result<Target<&'a Snapshot>, NoTask> {
    let routed = CallerSpill::route(spill, cap, ROUTER_LANE, snapshot, key)?;
    Ok(Target::new(snapshot, key, routed.found).with_spill(routed.sent, routed.is_spilled))
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "router of {:?}", self.clerk)
    }
}

/// Returns the next turn among replicas.
#[inline]
fn next_turn_of(turn: &mut u32) -> u32 {
    *turn = turn.wrapping_add(TURN_STEP);
    *turn
}

/// Returns the next turn among replicas, for callers without a router.
pub(super) fn next_turn() -> u32 {
    thread_local! {
        static TURN: Cell<u32> = const { Cell::new(0) };
    }
    TURN.with(|turn| {
        turn.set(turn.get().wrapping_add(TURN_STEP));
        turn.get()
    })
}
