//! Spreads the moves of a drain over time, if they close many sockets.
//!
//! Clients reconnect at once and without jitter, so thousands of them would overload the other
//! tasks. The sockets of one key must close together, or its clients are split between two tasks
//! meanwhile. So the pace applies to whole slices: each gets a turn, and the planner leaves it
//! alone until then.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// The time between two turns. Each turn costs a generation.
const TURN_INTERVAL: Duration = Duration::from_millis(250);
/// A turn closes at least this many sockets, which any server takes at once.
const TURN_SOCKETS_MIN: u64 = 50;
/// The most turns. They take 10 s, which leaves most of the default grace of 25 s for the clients.
const TURNS_MAX: u64 = 40;

/// The turns of the slices of draining tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct DrainPace {
    /// For each draining task, the slices that wait, in the order of their turns.
    turns: BTreeMap<SessionId, Vec<(Slice, Time)>>,
    /// Tasks that drain without a pace.
    hurried: Vec<SessionId>,
}

impl DrainPace {
    /// Gives turns to the slices of tasks that have begun to drain. `sockets` returns the sockets
    /// of each slice.
    pub(super) fn sync(
        &mut self,
        now: Time,
        assignment: &Assignment,
        sockets: impl Fn() -> Vec<u64>,
    ) {
        let mut before = std::mem::take(&mut self.turns);
        self.hurried.retain(|session| assignment.tasks.contains_key(session));
        let sockets = std::cell::LazyCell::new(sockets);
        let draining = assignment.tasks.values().filter(|task| task.phase == TaskPhase::Draining);
        for session in draining.map(|task| task.session) {
            let turns = before.remove(&session).unwrap_or_else(|| {
                let is_paced = !self.hurried.contains(&session) && !sockets.is_empty();
                if is_paced { schedule(now, assignment, session, &sockets) } else { Vec::new() }
            });
            self.turns.insert(session, turns);
        }
    }

    /// Lets all slices of a task move at once, now or when it drains.
    pub(super) fn hurry(&mut self, now: Time, session: SessionId) {
        if !self.hurried.contains(&session) {
            self.hurried.push(session);
        }
        self.turns.get_mut(&session).into_iter().flatten().for_each(|(_, turn)| *turn = now);
    }

    /// Returns the indexes of the slices whose turn has not come.
    pub(super) fn waiting(&self, now: Time, assignment: &Assignment) -> Vec<u32> {
        let later = self.turns.values().flatten().filter(|(_, turn)| *turn > now);
        later.map(|(slice, _)| assignment.slices.index_of(slice.first()) as u32).collect()
    }

    /// Ends the wait of the slices whose turn has come. Returns true if there were any.
    pub(super) fn take_due(&mut self, now: Time) -> bool {
        let is_due = self.deadline().is_some_and(|turn| turn <= now);
        self.turns.values_mut().for_each(|turns| turns.retain(|(_, turn)| *turn > now));
        is_due
    }

    /// Returns the time of the next turn.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.turns.values().filter_map(|turns| Some(turns.first()?.1)).min()
    }
}

/// Returns the slices of a task that have to wait, each with its turn.
fn schedule(
    now: Time,
    assignment: &Assignment,
    session: SessionId,
    sockets: &[u64],
) -> Vec<(Slice, Time)> {
    let slices = assignment.slices.iter().zip(sockets);
    let own = slices.filter(|((_, assigned), _)| assigned.replicas.of(session).is_some());
    let own: Vec<(Slice, u64)> = own.map(|((slice, _), count)| (slice, *count)).collect();
    let total: u64 = own.iter().map(|(_, count)| count).sum();
    let per_turn = total.div_ceil(TURNS_MAX).max(TURN_SOCKETS_MIN);
    let mut turns = Vec::new();
    let mut closed = 0;
    for (slice, count) in own.into_iter().filter(|(_, count)| *count > 0) {
        if closed >= per_turn {
            turns.push((slice, now + TURN_INTERVAL * (closed / per_turn) as u32));
        }
        closed += count;
    }
    turns
}
