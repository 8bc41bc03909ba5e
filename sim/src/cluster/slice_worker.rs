//! A task's work on its slices: requests under guards, writes with tokens, and state that is
//! exported and imported.
//!
//! The counterpart of `router-lib` and an application around [`LeaseHolder`]. A guard delays the
//! acknowledgement of a release. A new slice is served only after storage has confirmed its owner.
//! The old owner sends its state in bulk while it serves, and the final state after the release.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::{Slice, difference};
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::{DepartingSlice, HeldSlice, LeaseHolder};
use mandoline_core::session::{AfterSession, RetainedSlices, SessionEvent};
use rand::RngExt;

use crate::check::Observation;
use crate::cluster::environment::{Environment, ProcessEvent};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::finishing_slices::FinishingSlices;
use crate::cluster::flaw::Flaw;
use crate::cluster::key_counters::KeyCounters;
use crate::cluster::messages::{Datagram, RESEND_AFTER};
use crate::cluster::request_guards::RequestGuards;
use crate::cluster::slice_imports::SliceImports;

/// How long an old owner waits for the receipt of the final state.
const FINAL_STATE_TIMEOUT: Duration = Duration::from_secs(1);

/// A task's work on its slices.
#[derive(Debug, Default)]
pub(crate) struct SliceWorker {
    pub(crate) guards: RequestGuards,
    data: KeyCounters,
    /// The slices as the lease holder last named them.
    pub(crate) held: Vec<HeldSlice>,
    /// Slices in `data` from a session whose lease has ended.
    retained: RetainedSlices,
    /// Slices that came back with their old state, before a lease allows serving them.
    resumed: Vec<(Slice, Generation)>,
    /// New slices whose owner storage has not confirmed yet.
    opening: Vec<SliceOpening>,
    exports: BTreeMap<HandOffId, SliceExport>,
    pub(crate) imports: SliceImports,
    pub(crate) finishing: FinishingSlices,
}

#[derive(Clone, Copy, Debug)]
struct SliceOpening {
    slice: Slice,
    token: Generation,
    resend_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct SliceExport {
    slice: Slice,
    to: usize,
    by: SessionId,
    state: ExportStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExportStage {
    /// Requests still hold guards.
    Draining,
    /// The final state is on its way.
    Sending { since: Time, resend_at: Time, is_received: bool },
    /// The slice is released.
    Gone,
}

impl SliceWorker {
    /// Serves a request under a guard. Returns false if the task may not serve the key.
    pub(crate) fn request(
        &mut self,
        env: &mut Environment,
        holder: &LeaseHolder,
        key: SliceKey,
    ) -> bool {
        let now = env.clock();
        let Some(held) = holder.held(now, key) else { return false };
        if !(holder.accepts(now, key) || self.guards.ignores_release)
            || self.opening.iter().any(|opening| opening.slice.contains(key))
            || self.finishing.is_sealed(key)
        {
            return false;
        }
        let guard = self.guards.open(key, held);
        env.tally.count(CountedEvent::Guards);
        // Most requests are short; a few last longer than a lease.
        let max_millis = match env.prng.random_range(0..50_u64) {
            0 => 15_000,
            1..=9 => 2_000,
            _ => 30,
        };
        let duration = Duration::from_millis(1 + env.prng.random_range(0..max_millis));
        env.schedule_in_process(duration, ProcessEvent::GuardDone(guard));
        true
    }

    /// Finishes the request of a guard. It writes to storage if the guard is still valid.
    pub(crate) fn finish_request(
        &mut self,
        env: &mut Environment,
        holder: &LeaseHolder,
        guard: u64,
    ) {
        let now = env.clock();
        let Some(guard) = self.guards.close(guard) else { return };
        if self.guards.is_valid(&guard, holder, now) {
            self.data.count(guard.key);
            env.send_write(Datagram::Write { key: guard.key, token: guard.token });
        } else {
            env.tally.count(CountedEvent::GuardsLost);
        }
    }

    // --- Actions of the lease holder.

    /// Replaces the slices that the task holds.
    pub(crate) fn hold(
        &mut self,
        env: &mut Environment,
        session: SessionId,
        assignment: &Assignment,
        held: Vec<HeldSlice>,
    ) {
        let now = env.clock();
        if env.flaw != Some(Flaw::MemoryKept) {
            let lost = self.retained.reclaim(session, assignment, &held);
            lost.into_iter().for_each(|slice| self.data.forget(slice));
        }

        let before = std::mem::replace(&mut self.held, held);
        let held = self.held.clone();
        for HeldSlice { slice, since, token, .. } in &held {
            // A piece may have merged with one that came before it.
            for slice in difference(&[*slice], &held_since(&before, *slice, *since)) {
                self.open(env, slice, *since);
                self.opening.push(SliceOpening { slice, token: *token, resend_at: now });
            }
        }
        self.imports.forget_arrived();

        let holds =
            |slice, since| enclosing(&held, slice).is_some_and(|current| current.since == since);
        for old in &before {
            let lost = difference(&[old.slice], &held_since(&held, old.slice, old.since));
            lost.into_iter().for_each(|slice| self.data.forget(slice));
        }
        self.resumed.retain(|(slice, since)| holds(*slice, *since));
        self.opening.retain(|opening| {
            enclosing(&held, opening.slice).is_some_and(|current| current.token == opening.token)
        });
        let lost = self.guards.retain_held(&held);
        (0..lost).for_each(|_| env.tally.count(CountedEvent::GuardsLost));
        self.exports.retain(|id, export| {
            let release = enclosing(&held, export.slice).and_then(|current| current.release);
            release.is_some_and(|(release, _)| release == *id)
        });
    }

    /// Begins to serve: the lease is valid. This includes slices that came back with their old
    /// state, unless the task is releasing them.
    pub(crate) fn serve(&mut self, env: &mut Environment) {
        let held = &self.held;
        let accepts =
            |slice| enclosing(held, slice).is_some_and(|current| current.release.is_none());
        for (slice, _) in self.resumed.extract_if(.., |(slice, _)| accepts(*slice)) {
            env.check(&Observation::UsesRetainedState { process: env.machine_id, slice });
        }
    }

    /// Opens a new slice, with its state if that has arrived.
    fn open(&mut self, env: &mut Environment, slice: Slice, since: Generation) {
        if self.retained.take(slice) {
            env.tally.count(CountedEvent::Resumed);
            self.resumed.push((slice, since));
            return;
        }
        let id = HandOffId { began: since, first: slice.first() };
        let imported = self.imports.take(id, env.flaw);
        let by = imported.as_ref().map(|(id, data)| (*id, data.checksum()));
        let count =
            if imported.is_some() { CountedEvent::Imports } else { CountedEvent::EmptyStarts };
        env.tally.count(count);
        env.check(&Observation::Opened { process: env.machine_id, slice, since, import: by });
        self.data.replace(slice, imported.map(|(_, data)| data).unwrap_or_default());
    }

    /// Stops serving because the session has ended.
    pub(crate) fn end(&mut self, env: &mut Environment, after: AfterSession) {
        let lost = self.guards.clear();
        (0..lost).for_each(|_| env.tally.count(CountedEvent::GuardsLost));
        for HeldSlice { slice, since, .. } in self.held.drain(..) {
            match after {
                AfterSession::Retain => self.retained.insert(slice, since),
                AfterSession::Release => self.data.forget(slice),
            }
        }
        self.resumed.clear();
        self.exports.clear();
        self.opening.clear();
        self.imports.end();
        self.finishing = FinishingSlices::default();
    }

    /// Begins to release a slice.
    pub(crate) fn release(&mut self, departing: DepartingSlice, to: usize, by: SessionId) {
        self.guards.ignores_release = false;
        let slice = departing.slice;
        let state = ExportStage::Draining;
        self.exports.insert(departing.id, SliceExport { slice, to, by, state });
    }

    /// Keeps a slice because its hand-off was aborted.
    pub(crate) fn resume(&mut self, env: &mut Environment, id: HandOffId) {
        self.exports.remove(&id);
        env.check(&Observation::Resumed(id));
    }

    /// Notes that a grant came.
    pub(crate) fn record_grant(&mut self, env: &Environment) {
        self.guards.ignores_release = env.flaw == Some(Flaw::GrantGivesBack);
    }

    // --- Datagrams from others.

    /// Handles a datagram; ignores those that are for others.
    pub(crate) fn handle_datagram(
        &mut self,
        env: &mut Environment,
        session: Option<SessionId>,
        from: usize,
        datagram: Datagram,
    ) {
        match datagram {
            Datagram::Pull(id) => {
                // A request that comes before this task knows of the hand-off is repeated later.
                let is_known = self.held.iter().any(|held| held.slice.contains(id.first));
                if is_known && let Some(by) = session {
                    env.send_datagram(from, Datagram::BulkState { id, by });
                }
            }
            Datagram::BulkState { id, by } => self.imports.receive_bulk_state(id, by),
            Datagram::FinalState { id, by, data, length, checksum } => {
                let is_whole = data.len() == length && data.checksum() == checksum;
                if is_whole && self.imports.receive_final_state(id, by, data) {
                    env.send_datagram(from, Datagram::FinalStateReceived(id));
                }
            }
            Datagram::FinalStateReceived(id) => {
                if let Some(SliceExport {
                    state: ExportStage::Sending { is_received, .. }, ..
                }) = self.exports.get_mut(&id)
                {
                    *is_received = true;
                }
            }
            Datagram::Advanced { slice, token } => {
                self.opening.retain(|opening| (opening.slice, opening.token) != (slice, token));
            }
            _ => {}
        }
    }

    /// Does the work that is due, and returns the progress of hand-offs for the session.
    pub(crate) fn tick(&mut self, env: &mut Environment, is_draining: bool) -> Vec<SessionEvent> {
        let prepared = self.imports.tick(env).into_iter();
        let mut events: Vec<SessionEvent> = prepared.map(SessionEvent::Prepared).collect();
        events.extend(self.finishing.tick(env, &mut self.guards, is_draining));
        self.advance_exports(env, &mut events);
        self.advance_fences(env);
        events
    }

    /// Moves each export through its stages, and adds an event for each released slice.
    fn advance_exports(&mut self, env: &mut Environment, events: &mut Vec<SessionEvent>) {
        let now = env.clock();
        for (id, export) in &mut self.exports {
            if export.state == ExportStage::Draining {
                let early = env.flaw == Some(Flaw::AcknowledgesEarly);
                if !early && self.guards.any_in(export.slice) {
                    continue;
                }
                // The state is final from here on, even before others know of the release.
                let checksum = self.data.of(export.slice).checksum();
                env.check(&Observation::Released { id: *id, checksum });
                export.state =
                    ExportStage::Sending { since: now, resend_at: now, is_received: false };
            }

            let ExportStage::Sending { since, resend_at, is_received } = &mut export.state else {
                continue;
            };
            if *is_received || now.since(*since) >= FINAL_STATE_TIMEOUT {
                export.state = ExportStage::Gone;
                events.push(SessionEvent::Released(*id));
                continue;
            }
            if *resend_at <= now {
                *resend_at = now + RESEND_AFTER;
                let mut data = self.data.of(export.slice);
                let length = data.len();
                let checksum = data.checksum();
                if env.prng.random_range(0..50_u64) == 0 {
                    data.truncate();
                }
                let last = Datagram::FinalState { id: *id, by: export.by, data, length, checksum };
                env.send_datagram(export.to, last);
            }
        }
    }

    /// Asks storage to confirm the owner of each new slice, if that request is due.
    fn advance_fences(&mut self, env: &mut Environment) {
        let now = env.clock();
        for SliceOpening { slice, token, resend_at } in &mut self.opening {
            if *resend_at <= now {
                *resend_at = now + RESEND_AFTER;
                let advance = Datagram::Advance { slice: *slice, token: *token };
                env.send_datagram(env.store(), advance);
            }
        }
    }

    /// Returns the time of the next tick.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let exports = self.exports.values().filter_map(|export| match export.state {
            ExportStage::Sending { since, resend_at, .. } => {
                Some(resend_at.min(since + FINAL_STATE_TIMEOUT))
            }
            ExportStage::Draining | ExportStage::Gone => None,
        });
        let opening = self.opening.iter().map(|opening| opening.resend_at);
        self.imports
            .deadline()
            .into_iter()
            .chain(self.finishing.deadline())
            .chain(exports)
            .chain(opening)
            .min()
    }
}

/// Returns the held slices that touch a range, and are held since this generation.
fn held_since(held: &[HeldSlice], range: Slice, since: Generation) -> Vec<Slice> {
    let from = held.partition_point(|held| held.slice.last() < range.first());
    let touching = held[from..].iter().take_while(|held| held.slice.first() <= range.last());
    touching.filter(|held| held.since == since).map(|held| held.slice).collect()
}

/// Returns the held slice in which another one begins.
fn enclosing(held: &[HeldSlice], slice: Slice) -> Option<&HeldSlice> {
    held.iter().find(|held| held.slice.contains(slice.first()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mandoline_core::model::task::{Task, TaskInfo};
    use rand::SeedableRng;
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::check::Checks;
    use crate::cluster::clock::DriftingClock;
    use crate::cluster::environment::SimulatedMachine;
    use crate::cluster::messages::address_of;
    use crate::cluster::network::{NetworkConditions, SimulatedNetwork};
    use crate::cluster::trace::Trace;

    fn generation(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    #[test]
    fn a_slice_that_came_back_and_leaves_again_before_the_lease_begins_is_never_served() {
        let machine =
            |n| SimulatedMachine::new(format!("task-{n}"), DriftingClock::new(Time::ZERO, 0));
        let network = SimulatedNetwork::new(2, NetworkConditions::FAIR);
        let prng = SplitMix64::seed_from_u64(1);
        let machines = (0..2).map(machine).collect();
        let checks = Checks::new(false);
        let mut env = Environment::new(machines, network, prng, Trace::new(false), None, checks);
        let since = generation(2);
        let slice = Slice::FULL;
        let id = HandOffId { began: generation(5), first: SliceKey::MIN };
        let held = HeldSlice { slice, since, token: since, release: None };
        let session = SessionId(1);
        let mut known = Assignment::exclusive("kv".parse().unwrap(), generation(5));
        let info = TaskInfo::new("task-0".parse().unwrap(), 0, address_of(0));
        known.tasks.insert(session, Arc::new(Task::new(session, info)));
        let mut task = SliceWorker::default();
        task.hold(&mut env, session, &known, vec![held]);
        task.end(&mut env, AfterSession::Retain);
        task.hold(&mut env, session, &known, vec![held]);
        // The task releases the slice, and another one gets it, before a grant arrives.
        let releasing = HeldSlice { release: Some((id, Time::ZERO)), ..held };
        task.hold(&mut env, session, &known, vec![releasing]);
        let opened = Observation::Opened { process: 1, slice, since: generation(5), import: None };
        env.check(&opened);
        task.serve(&mut env);
        assert_eq!(env.violation, None);
        // A task that serves it is found out.
        task.hold(&mut env, session, &known, vec![held]);
        task.serve(&mut env);
        assert_eq!(env.violation.as_ref().map(|found| found.check), Some("memory"));
    }
}
