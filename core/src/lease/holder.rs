//! The task's end of the lease: which slices a session may serve, and until when.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::assignment::{Assignment, Replica, SliceAssignment};
use crate::generation::Generation;
use crate::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::key_hash::SliceKey;
use crate::lease::Margin;
use crate::slice::Slice;
use crate::task::SessionId;
use crate::time::Time;

/// How many unanswered renewals to remember. An answer to an older one would hardly extend the
/// lease.
const SENT_MAX: usize = 16;

/// An event at a task.
#[derive(Clone, Debug)]
pub enum LeaseEvent {
    /// The session has a new connection. `lease` is `None` in an affinity job.
    Connected {
        /// The session.
        session: SessionId,
        /// How long the session may serve after it sent a renewal.
        lease: Option<Duration>,
    },
    /// The leader granted a renewal.
    Granted {
        /// The session.
        session: SessionId,
        /// The number of the renewal.
        request: u64,
        /// The newest generation that the leader had applied.
        generation: Generation,
    },
    /// The session's own stream delivered a newer assignment.
    Assigned(Arc<Assignment>),
    /// The application is ready to serve an incoming slice.
    Prepared(HandOffId),
    /// The last guard of a slice in release is gone, and the slice's state was flushed and sent.
    Released(HandOffId),
    /// The leader reported that the session has ended.
    Ended,
}

/// An action for the shell of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Send a renewal with this number.
    Renew(u64),
    /// Serve the held slices until this time, by this task's clock.
    Extend(Time),
    /// Hold exactly these slices.
    Hold(Vec<HeldSlice>),
    /// Prepare for an incoming slice: fetch its state from the current owner.
    Prepare(IncomingSlice),
    /// Accept no new work on a slice, finish the work in progress, and send the changed state.
    Release(DepartingSlice),
    /// Accept work on a slice again, because its hand-off was aborted.
    Resume(HandOffId),
    /// Fetch the latest changes of an incoming slice. Its owner accepts no more work on it.
    Fetch(HandOffId),
    /// Serve a slice from its prepared state. It arrived by this hand-off.
    Arrived(HandOffId),
    /// Discard the prepared state of a slice. The slice does not come, or came another way.
    Discard(HandOffId),
    /// Tell the leader that the application is ready.
    Ready(HandOffId),
    /// Tell the leader that a slice is released.
    Acknowledge(HandOffId),
    /// The lease has expired and nothing is held. Register again, and declare this session stopped.
    LeaseExpired(SessionId),
}

/// A slice held by a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldSlice {
    /// The keys.
    pub slice: Slice,
    /// The generation since which the session has held it without a break.
    pub since: Generation,
    /// Its fencing token.
    pub token: Generation,
    /// The hand-off that it is released for, if any, and the end of the right to it.
    pub release: Option<(HandOffId, Time)>,
}

/// A slice on its way to this task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncomingSlice {
    /// The hand-off.
    pub id: HandOffId,
    /// The keys.
    pub slice: Slice,
    /// The current owner.
    pub from: Option<SessionId>,
}

/// A slice on its way to another task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DepartingSlice {
    /// The hand-off.
    pub id: HandOffId,
    /// The keys.
    pub slice: Slice,
    /// The next owner.
    pub to: SessionId,
    /// When the right to the slice ends, even with work in progress.
    pub until: Time,
}

type Actions = Vec<LeaseAction>;

/// The task's end of the lease: it knows which slices the session may serve.
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    margin: Margin,
    session: Option<SessionId>,
    lease: Option<Duration>,
    /// The number of the last renewal.
    last_request: u64,
    /// Unanswered renewals, each with its number and the time it was sent.
    sent: VecDeque<(u64, Time)>,
    /// The session may serve while `now < until`, and never later than by the leader's count.
    /// `None` before the first grant.
    until: Option<Time>,
    /// Grants that take effect once their generation is installed.
    pending: VecDeque<(Time, Generation)>,
    /// The newest assignment from the session's stream.
    known: Option<Arc<Assignment>>,
    releases: BTreeMap<HandOffId, PendingRelease>,
    incoming: BTreeMap<HandOffId, (IncomingSlice, HandOffPhase)>,
    /// Incoming slices that the application is ready for.
    ready: BTreeSet<HandOffId>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRelease {
    slice: Slice,
    /// The generation since which the slice is held. If the slice comes back with another one, it
    /// had another owner in between.
    since: Generation,
    /// When the right to the slice ends: with the last grant before the release.
    until: Option<Time>,
    is_acknowledged: bool,
}

impl LeaseHolder {
    /// Creates a holder without a session.
    pub const fn new(margin: Margin) -> Self {
        Self {
            margin,
            session: None,
            lease: None,
            last_request: 0,
            sent: VecDeque::new(),
            until: None,
            pending: VecDeque::new(),
            known: None,
            releases: BTreeMap::new(),
            incoming: BTreeMap::new(),
            ready: BTreeSet::new(),
        }
    }

    /// Handles an event.
    pub fn handle(&mut self, now: Time, event: LeaseEvent, out: &mut Vec<LeaseAction>) {
        self.tick(now, out);
        match event {
            LeaseEvent::Connected { session, lease } => self.on_connected(session, lease, out),
            LeaseEvent::Granted { session, request, generation } => {
                self.on_grant(now, session, request, generation, out);
            }
            LeaseEvent::Assigned(assignment) => self.on_assignment(now, assignment, out),
            LeaseEvent::Prepared(id) => {
                if self.incoming.contains_key(&id) && self.ready.insert(id) {
                    out.push(LeaseAction::Ready(id));
                }
            }
            LeaseEvent::Released(id) => {
                if let Some(release) = self.releases.get_mut(&id)
                    && !release.is_acknowledged
                {
                    release.is_acknowledged = true;
                    out.push(LeaseAction::Acknowledge(id));
                }
            }
            LeaseEvent::Ended => self.end(out),
        }
    }

    /// Ends the session if its lease has expired.
    pub fn tick(&mut self, now: Time, out: &mut Vec<LeaseAction>) {
        if let Some(session) = self.session
            && self.until.is_some_and(|until| until <= now)
        {
            self.end(out);
            out.push(LeaseAction::LeaseExpired(session));
        }
    }

    /// Returns when to call `tick` next.
    pub const fn deadline(&self) -> Option<Time> {
        self.until
    }

    /// Renews the lease, and repeats messages that may have been lost. To be called at every
    /// heartbeat.
    pub fn heartbeat(&mut self, now: Time, out: &mut Vec<LeaseAction>) {
        self.tick(now, out);
        if self.session.is_none() {
            return;
        }
        self.last_request += 1;
        if self.lease.is_some() {
            self.sent.push_back((self.last_request, now));
            self.sent.drain(..self.sent.len().saturating_sub(SENT_MAX));
        }
        out.push(LeaseAction::Renew(self.last_request));
        self.repeat(out);
    }

    /// Returns the session, if there is one.
    pub const fn session(&self) -> Option<SessionId> {
        self.session
    }

    /// Returns true if there is a session, and it is in an exclusive job.
    pub const fn has_lease(&self) -> bool {
        self.lease.is_some()
    }

    /// Returns the number of the last renewal.
    pub const fn last_request(&self) -> u64 {
        self.last_request
    }

    /// Returns true if the task may accept new work on a key.
    pub fn accepts(&self, now: Time, key: SliceKey) -> bool {
        self.held(now, key).is_some_and(|held| held.release.is_none())
    }

    /// Returns true if this task believes that it owns a key. It may still finish work on a slice
    /// that it is releasing.
    pub fn believes_it_owns(&self, now: Time, key: SliceKey) -> bool {
        self.held(now, key).is_some_and(|held| match held.release {
            None => true,
            Some((id, until)) => now < until && !self.releases[&id].is_acknowledged,
        })
    }

    /// Returns the held slice that contains a key.
    pub fn held(&self, now: Time, key: SliceKey) -> Option<HeldSlice> {
        if self.lease.is_some() && self.until.is_none_or(|until| until <= now) {
            return None;
        }
        let (slice, assigned) = self.known.as_ref()?.get(key);
        self.held_slice(slice, assigned)
    }

    fn held_slice(&self, slice: Slice, assigned: &SliceAssignment) -> Option<HeldSlice> {
        let session = self.session?;
        let Replica { since, .. } = assigned.replicas.of(session)?;
        let release = assigned.transit.as_deref().filter(|transit| is_release(transit, session));
        let release = release.map(|transit| {
            let until = self.releases.get(&transit.id).and_then(|release| release.until);
            (transit.id, until.unwrap_or(Time::ZERO))
        });
        Some(HeldSlice { slice, since, token: assigned.token, release })
    }

    fn on_connected(&mut self, session: SessionId, lease: Option<Duration>, out: &mut Actions) {
        if self.session != Some(session) {
            self.end(out);
            self.session = Some(session);
            self.lease = lease;
        }
        self.repeat(out);
    }

    /// Repeats messages that the leader may have missed. The leader ignores duplicates.
    fn repeat(&self, out: &mut Actions) {
        out.extend(self.ready.iter().copied().map(LeaseAction::Ready));
        let done = self.releases.iter().filter(|(_, release)| release.is_acknowledged);
        out.extend(done.map(|(id, _)| LeaseAction::Acknowledge(*id)));
    }

    fn on_grant(
        &mut self,
        now: Time,
        session: SessionId,
        request: u64,
        generation: Generation,
        out: &mut Actions,
    ) {
        if self.session != Some(session) {
            return;
        }
        let Some(lease) = self.lease else { return };
        let Some(index) = self.sent.iter().position(|(number, _)| *number == request) else {
            return;
        };
        let (_, sent) = self.sent[index];
        // Earlier renewals would extend the lease less.
        self.sent.drain(..=index);
        let until = sent + self.margin.holder_lease(lease);
        if self.known.as_ref().is_some_and(|known| generation <= known.generation) {
            self.extend(now, until, out);
        } else if self.pending.len() < SENT_MAX {
            self.pending.push_back((until, generation));
        }
    }

    fn extend(&mut self, now: Time, until: Time, out: &mut Actions) {
        debug_assert!(self.lease.is_some(), "only an owner has a lease");
        if until > now && self.until.is_none_or(|before| before < until) {
            self.until = Some(until);
            out.push(LeaseAction::Extend(until));
        }
    }

    fn on_assignment(&mut self, now: Time, assignment: Arc<Assignment>, out: &mut Actions) {
        let Some(session) = self.session else { return };
        if self.known.as_ref().is_some_and(|known| assignment.generation <= known.generation) {
            return;
        }

        self.sync_hand_offs(session, &assignment, out);
        let newest = assignment.generation;
        self.known = Some(assignment);
        out.push(LeaseAction::Hold(self.all_held()));
        self.apply_pending_grants(now, newest, out);
    }

    /// Begins and ends the session's releases and arrivals, as a new assignment shows them.
    fn sync_hand_offs(&mut self, session: SessionId, assignment: &Assignment, out: &mut Actions) {
        let mut releases = BTreeMap::new();
        let mut arrivals = BTreeMap::new();
        for (slice, assigned) in assignment.slices.iter() {
            let Some(transit) = assigned.transit.as_deref() else { continue };
            if is_release(transit, session) {
                // The last grant that counts for this slice. Grants with or after this assignment
                // extend only the other slices.
                let Some(Replica { since, .. }) = assigned.replicas.of(session) else { continue };
                let first =
                    PendingRelease { slice, since, until: self.until, is_acknowledged: false };
                let known = self.releases.get(&transit.id).copied();
                releases.insert(transit.id, known.unwrap_or(first));
                if known.is_none() {
                    let id = transit.id;
                    let to = transit.to;
                    let until = first.until.unwrap_or(Time::ZERO);
                    out.push(LeaseAction::Release(DepartingSlice { id, slice, to, until }));
                }
            } else if transit.to == session {
                let arrival = IncomingSlice { id: transit.id, slice, from: transit.from };
                arrivals.insert(transit.id, (arrival, transit.step));
                let mut before = self.incoming.get(&transit.id);
                // The first piece of a divided slice keeps the id, but has other keys.
                if before.take_if(|(whole, _)| whole.slice != slice).is_some() {
                    self.ready.remove(&transit.id);
                    out.push(LeaseAction::Discard(transit.id));
                }
                let before = before.map(|(_, phase)| *phase);
                if before.is_none() {
                    out.push(LeaseAction::Prepare(arrival));
                }
                if transit.step == HandOffPhase::Releasing
                    && before != Some(HandOffPhase::Releasing)
                {
                    out.push(LeaseAction::Fetch(transit.id));
                }
            }
        }

        let own = |slice: Slice| assignment.get(slice.first()).1.replicas.of(session);
        for (id, release) in &self.releases {
            let is_still_held = own(release.slice).is_some_and(|own| own.since == release.since);
            if !releases.contains_key(id) && is_still_held {
                out.push(LeaseAction::Resume(*id));
            }
        }
        for (id, (arrival, _)) in &self.incoming {
            if !arrivals.contains_key(id) {
                // If the slice came another way, another owner may have written to it in between.
                let came_by_hand_off = own(arrival.slice).is_some_and(|own| own.since == id.began);
                out.push(if came_by_hand_off {
                    LeaseAction::Arrived(*id)
                } else {
                    LeaseAction::Discard(*id)
                });
            }
        }

        self.ready.retain(|id| arrivals.contains_key(id));
        self.releases = releases;
        self.incoming = arrivals;
    }

    /// Extends the lease by the grants that have waited for a generation up to `newest`.
    fn apply_pending_grants(&mut self, now: Time, newest: Generation, out: &mut Actions) {
        let grants = std::mem::take(&mut self.pending);
        let (due, pending): (VecDeque<_>, _) =
            grants.into_iter().partition(|(_, generation)| *generation <= newest);
        self.pending = pending;
        for (until, _) in due {
            self.extend(now, until, out);
        }
    }

    fn all_held(&self) -> Vec<HeldSlice> {
        let known = self.known.iter().flat_map(|known| known.slices.iter());
        known.filter_map(|(slice, assigned)| self.held_slice(slice, assigned)).collect()
    }

    /// Ends the session, if there is one. All slices are given up.
    fn end(&mut self, out: &mut Actions) {
        if self.session.is_none() {
            return;
        }
        let last_request = self.last_request;
        let old = std::mem::replace(self, Self::new(self.margin));
        // Numbers continue, so that an answer to the old session is not mistaken for one to the
        // new.
        self.last_request = last_request;
        out.push(LeaseAction::Hold(Vec::new()));
        out.extend(old.incoming.into_keys().map(LeaseAction::Discard));
    }
}

fn is_release(transit: &Transit, session: SessionId) -> bool {
    transit.step == HandOffPhase::Releasing && transit.from == Some(session)
}
