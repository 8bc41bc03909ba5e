//! The task's end of the lease: which slices a session may serve, and until when.
//!
//! A task serves a slice only while the newest assignment names its session and, in an exclusive
//! job, its lease has not expired. Assignments and grants arrive separately, and [`LeaseHolder`]
//! combines them. It also turns the hand-offs in each assignment into actions: a *release* for a
//! slice that leaves this task, and the steps that prepare an *incoming* slice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::model::assignment::{Assignment, Replica, SliceAssignment};
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::task::SessionId;
use crate::model::time::Time;
use crate::owner::lease::Margin;

/// The most renewals that can wait for a grant, and the most grants that can wait for an
/// assignment. Dropping either is safe, because the lease then only ends earlier.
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
    /// If the slice is being released: its hand-off, and when the task must stop work on it.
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
    /// The renewals that have not been granted yet, oldest first.
    sent: VecDeque<SentRenewal>,
    /// The session may serve while `now < until`, and never later than by the leader's count.
    /// `None` before the first grant.
    until: Option<Time>,
    /// Grants that take effect once their generation is installed.
    pending: VecDeque<PendingGrant>,
    /// The newest assignment from the session's stream.
    known: Option<Arc<Assignment>>,
    releases: BTreeMap<HandOffId, PendingRelease>,
    incoming: BTreeMap<HandOffId, PendingArrival>,
    /// Incoming slices that the application is ready for.
    ready: BTreeSet<HandOffId>,
}

#[derive(Clone, Copy, Debug)]
struct SentRenewal {
    request: u64,
    sent_at: Time,
}

/// A grant that names a generation which this task has not installed yet.
#[derive(Clone, Copy, Debug)]
struct PendingGrant {
    until: Time,
    generation: Generation,
}

/// An incoming slice, as the newest assignment shows it.
#[derive(Clone, Copy, Debug)]
struct PendingArrival {
    incoming: IncomingSlice,
    phase: HandOffPhase,
}

/// A slice that this task was told to release, until an assignment shows the outcome.
#[derive(Clone, Copy, Debug)]
struct PendingRelease {
    slice: Slice,
    /// The generation since which the slice is held. If the slice comes back with another one, it
    /// had another owner in between.
    since: Generation,
    /// The end of the lease when the release began. Later grants do not extend it for this slice.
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
        // The timer may be late. If the lease has expired, the session must end before the event is
        // handled, or a late grant could revive it.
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
            self.sent.push_back(SentRenewal { request: self.last_request, sent_at: now });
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
        // An exclusive task holds nothing before its first grant, or after its lease has expired.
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
        // A reconnect within the same session keeps the lease and the slices.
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
        let Some(index) = self.sent.iter().position(|sent| sent.request == request) else {
            return;
        };

        // We count from when the renewal was sent, because the leader cannot have started its own
        // count before that. The grant itself may have been delayed for any length of time.
        let until = self.sent[index].sent_at + self.margin.holder_lease(lease);
        // A grant for an earlier renewal could not extend the lease beyond this one.
        self.sent.drain(..=index);

        // The grant's generation may have taken a slice from this task. Extending the lease before
        // we have installed that generation would extend it for that slice too.
        if self.known.as_ref().is_some_and(|known| generation <= known.generation) {
            self.extend(now, until, out);
        } else if self.pending.len() < SENT_MAX {
            self.pending.push_back(PendingGrant { until, generation });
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

        // The order matters. New releases must record the end of the lease before the grants that
        // waited for this assignment extend it.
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
                let Some(Replica { since, .. }) = assigned.replicas.of(session) else { continue };
                releases.insert(transit.id, self.follow_release(slice, since, transit, out));
            } else if transit.to == session {
                arrivals.insert(transit.id, self.follow_arrival(slice, transit, out));
            }
        }

        // An assignment does not say how a hand-off ended, and this task may have skipped
        // generations. So we infer the outcome from the generation since which we hold the slice.
        for (id, release) in &self.releases {
            let was_aborted = !releases.contains_key(id)
                && held_since(assignment, session, release.slice) == Some(release.since);
            if was_aborted {
                out.push(LeaseAction::Resume(*id));
            }
        }
        for (id, arrival) in &self.incoming {
            if arrivals.contains_key(id) {
                continue;
            }
            if held_since(assignment, session, arrival.incoming.slice) == Some(id.began) {
                out.push(LeaseAction::Arrived(*id));
            } else {
                // Either the slice did not come, or it came another way. In that case another owner
                // may have written to it after we fetched its state.
                out.push(LeaseAction::Discard(*id));
            }
        }

        self.ready.retain(|id| arrivals.contains_key(id));
        self.releases = releases;
        self.incoming = arrivals;
    }

    /// Returns the release of a slice that is leaving, and begins the release if it is new.
    fn follow_release(
        &self,
        slice: Slice,
        since: Generation,
        transit: &Transit,
        out: &mut Actions,
    ) -> PendingRelease {
        let Transit { id, to, .. } = *transit;
        if let Some(release) = self.releases.get(&id) {
            return *release;
        }

        // Without our acknowledgement, the leader gives the slice away one lease after it applied
        // the release, even if we keep renewing. So our right to the slice ends with the current
        // lease.
        let until = self.until.unwrap_or(Time::ZERO);
        out.push(LeaseAction::Release(DepartingSlice { id, slice, to, until }));
        PendingRelease { slice, since, until: self.until, is_acknowledged: false }
    }

    /// Returns the new state of an incoming slice, and asks for the steps that have become due.
    fn follow_arrival(
        &mut self,
        slice: Slice,
        transit: &Transit,
        out: &mut Actions,
    ) -> PendingArrival {
        let Transit { id, from, step: phase, .. } = *transit;
        let incoming = IncomingSlice { id, slice, from };
        let mut before = self.incoming.get(&id).copied();

        // The first piece of a divided slice keeps the id but has fewer keys, so it must be
        // prepared again, like the other pieces.
        if before.is_some_and(|before| before.incoming.slice != slice) {
            self.ready.remove(&id);
            out.push(LeaseAction::Discard(id));
            before = None;
        }

        // Both steps can be due at once, if we skipped the generations of the earlier phases.
        if before.is_none() {
            out.push(LeaseAction::Prepare(incoming));
        }
        let was_releasing = before.is_some_and(|before| before.phase == HandOffPhase::Releasing);
        if phase == HandOffPhase::Releasing && !was_releasing {
            out.push(LeaseAction::Fetch(id));
        }

        PendingArrival { incoming, phase }
    }

    /// Extends the lease by the grants that have waited for a generation up to `newest`.
    fn apply_pending_grants(&mut self, now: Time, newest: Generation, out: &mut Actions) {
        for grant in std::mem::take(&mut self.pending) {
            if grant.generation <= newest {
                self.extend(now, grant.until, out);
            } else {
                self.pending.push_back(grant);
            }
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

        // Renewals keep their numbering, so that a response to the old session cannot be mistaken
        // for a response to the new one.
        let old = std::mem::replace(self, Self::new(self.margin));
        self.last_request = old.last_request;

        out.push(LeaseAction::Hold(Vec::new()));
        out.extend(old.incoming.into_keys().map(LeaseAction::Discard));
    }
}

/// Returns the generation since which a session has held the first key of a slice, if it does.
fn held_since(assignment: &Assignment, session: SessionId, slice: Slice) -> Option<Generation> {
    let (_, assigned) = assignment.get(slice.first());
    assigned.replicas.of(session).map(|replica| replica.since)
}

fn is_release(transit: &Transit, session: SessionId) -> bool {
    transit.step == HandOffPhase::Releasing && transit.from == Some(session)
}
