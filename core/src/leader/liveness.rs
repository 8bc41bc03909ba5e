//! Tracks which sessions of a job are alive, and decides which are lost.
//!
//! A session goes through these stages when its task stops sending heartbeats:
//!
//! 1. It is *quiet* after one and a half heartbeats, or as soon as its connection breaks. The brake
//!    counts quiet sessions to tell whether many tasks are vanishing at once.
//! 2. It is *missing* after three heartbeats, or one heartbeat after its connection broke. A broken
//!    connection alone proves nothing, because the task may be about to open another. The owner in
//!    an exclusive job is never missing before its lease is over.
//! 3. It is *lost* if the brake agrees, which it does unless too many tasks are quiet at once. A
//!    missing owner first gets time to *resume* if its keys would start empty elsewhere.
//!
//! The leader may be at fault itself. If it checks late, heartbeats may still be unread in its
//! queue, so every task gets more time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::leader::brake::{Brake, BrakeLimits, CallerVerdict, HeadCount, Hold};
use crate::model::spec::RESUME_WITHIN_FOR_STATE;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// How many heartbeats a connected task may miss. A short network problem can lose two, but rarely
/// three.
const SILENT_HEARTBEATS: u32 = 3;
/// How many heartbeats a task has to reconnect after its connection broke. Its first attempt comes
/// within 200 ms.
const BROKEN_HEARTBEATS: u32 = 1;
/// A task is quiet after this many half heartbeats without a message, which a healthy task never
/// reaches. If several tasks vanish together, all of them are quiet by the time the first one goes
/// missing, so the brake sees the whole loss at once.
const QUIET_HALF_HEARTBEATS: u32 = 3;

/// The last signs of life of a job's sessions. Soft state: a new leader starts anew.
#[derive(Clone, Debug)]
pub struct Liveness {
    heartbeat: Duration,
    /// How long an owner may be silent before the brake judges it, if the job says so.
    resume_within: Option<Duration>,
    /// The sessions whose keys would lose their state elsewhere. They get time by default.
    only_copies: BTreeSet<SessionId>,
    sessions: BTreeMap<SessionId, SessionHealth>,
    brake: Brake,
    /// When the missing sessions were last judged, while there are any.
    last_judged: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct SessionHealth {
    /// The duration of an owner's lease by the leader's clock. Until it is over, no other task can
    /// get the owner's slices.
    lease: Option<Duration>,
    /// When the timeout began. That is the last message, unless the leader has given the session
    /// more time since.
    silent_since: Time,
    /// When the session was last known to be alive: its last message, or the end of its connection.
    last_alive: Time,
    connection: ConnectionState,
    /// Whether the session has sent nothing since its relay was lost.
    has_lost_relay: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    /// Not heard from since this leader began, or since its relay was lost.
    Unseen,
    /// Connected.
    Open,
    /// The connection broke at this time.
    Broken(Time),
    /// Silent for too long, while the brake holds or the session may be resumed.
    Missing,
    /// Reported as lost. The caller ends the session.
    Lost,
}

impl SessionHealth {
    /// Restarts the session's timeout.
    const fn restart(&mut self, now: Time, connection: ConnectionState) {
        self.silent_since = now;
        self.last_alive = now;
        self.connection = connection;
        self.has_lost_relay = false;
    }
}

impl Liveness {
    /// Starts without sessions.
    pub const fn new(heartbeat: Duration, limits: BrakeLimits) -> Self {
        Self {
            heartbeat,
            resume_within: None,
            only_copies: BTreeSet::new(),
            sessions: BTreeMap::new(),
            brake: Brake::new(limits),
            last_judged: None,
        }
    }

    /// Sets the heartbeat and the limits after a change of the job's spec.
    pub const fn set_limits(&mut self, heartbeat: Duration, limits: BrakeLimits) {
        self.heartbeat = heartbeat;
        self.brake.limits = limits;
    }

    /// Sets how long the session of a silent owner lasts at least.
    pub const fn set_resume_within(&mut self, within: Option<Duration>) {
        self.resume_within = within;
    }

    /// Sets the sessions that have the only copy of their state.
    pub fn set_only_copies(&mut self, sessions: BTreeSet<SessionId>) {
        self.only_copies = sessions;
    }

    /// Updates the sessions and their leases. The timeouts of new sessions start now, and ended
    /// ones are removed.
    pub fn sync(
        &mut self,
        now: Time,
        sessions: impl Iterator<Item = (SessionId, Option<Duration>)>,
    ) {
        let mut old = std::mem::take(&mut self.sessions);
        self.sessions = sessions
            .map(|(session, lease)| {
                let connection = ConnectionState::Unseen;
                let new = SessionHealth {
                    lease,
                    silent_since: now,
                    last_alive: now,
                    connection,
                    has_lost_relay: false,
                };
                (session, old.remove(&session).unwrap_or(new))
            })
            .collect();
    }

    /// Iterates over the sessions as of the last `sync`.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }

    /// Records a connection, a heartbeat or another message. If a message arrives after the
    /// connection broke, it came over a newer one.
    pub fn note_alive(&mut self, now: Time, session: SessionId) {
        if self.ends_shared_silence(now, session) {
            // The cause was probably on our side or in the network, so the other owners are about
            // to return too. Waiting one more lease for them is cheaper than losing their state.
            self.restart_timeouts(now);
        }

        if let Some(health) = self.sessions.get_mut(&session)
            && health.connection != ConnectionState::Lost
        {
            health.restart(now, ConnectionState::Open);
        }
    }

    /// Records the end of a session's connection.
    pub fn note_disconnected(&mut self, now: Time, session: SessionId) {
        if let Some(health) = self.sessions.get_mut(&session)
            && !matches!(health.connection, ConnectionState::Lost | ConnectionState::Missing)
        {
            health.last_alive = now;
            health.connection = ConnectionState::Broken(now);
        }
    }

    /// Records that the node that relayed a session is gone. The task gets as long to come back as
    /// after an election.
    pub fn note_relay_lost(&mut self, now: Time, session: SessionId) {
        if let Some(health) = self.sessions.get_mut(&session)
            && health.connection == ConnectionState::Open
        {
            health.restart(now, ConnectionState::Unseen);
            health.has_lost_relay = true;
        }
    }

    /// Returns true if nothing was heard of a session since its relay was lost.
    pub fn has_lost_relay(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|health| health.has_lost_relay)
    }

    /// Takes back the loss of a session, because the session did not end.
    pub fn undo_loss(&mut self, now: Time, session: SessionId) {
        if let Some(health) = self.sessions.get_mut(&session) {
            health.restart(now, ConnectionState::Unseen);
            self.brake.undo_loss();
        }
    }

    /// Returns when a session was last known to be alive: its last message, or the end of its
    /// connection.
    pub fn last_alive(&self, session: SessionId) -> Option<Time> {
        self.sessions.get(&session).map(|health| health.last_alive)
    }

    /// Returns true if a session is connected.
    pub fn is_connected(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|health| health.connection == ConnectionState::Open)
    }

    /// Returns true if a session is away: disconnected without a new connection, or silent for too
    /// long. A session that this leader has not heard from yet is not away.
    pub fn is_away(&self, session: SessionId) -> bool {
        let away = |health: &SessionHealth| {
            matches!(
                health.connection,
                ConnectionState::Broken(_) | ConnectionState::Missing | ConnectionState::Lost
            )
        };
        self.sessions.get(&session).is_some_and(away)
    }

    /// Returns the brake's hold, if too many tasks are missing.
    pub const fn hold(&self) -> Option<&Hold> {
        self.brake.hold.as_ref()
    }

    /// Takes the callers' verdicts on missing sessions.
    pub fn hear_callers(&mut self, now: Time, verdicts: &BTreeMap<SessionId, CallerVerdict>) {
        self.brake.hear_callers(now, verdicts);
    }

    /// Returns newly lost sessions, once each. Sessions in `presumed_lost` are lost as soon as they
    /// are missing, even if the brake holds or they could still be resumed.
    pub fn tick(&mut self, now: Time, presumed_lost: &BTreeSet<SessionId>) -> Vec<SessionId> {
        self.mark_missing(now);

        // Owners that may still resume their sessions are not put before the brake yet.
        let (awaited, missing): (BTreeSet<SessionId>, BTreeSet<SessionId>) = self
            .sessions_where(|health| health.connection == ConnectionState::Missing)
            .partition(|it| self.may_resume(now, *it) && !presumed_lost.contains(it));
        if missing.is_empty() && self.brake.hold.is_none() {
            self.last_judged = (!awaited.is_empty()).then_some(now);
            return Vec::new();
        }

        let quiet = self.sessions_where(|health| self.is_quiet(health, now)).count();
        // Sessions reported as lost no longer count.
        let tasks =
            self.sessions_where(|health| health.connection != ConnectionState::Lost).count();
        let lost = self.brake.judge(
            now,
            HeadCount { missing: &missing, quiet, tasks, declared_lost: presumed_lost },
        );

        self.mark(lost.iter(), ConnectionState::Lost);
        self.last_judged = (self.brake.hold.is_some() || !awaited.is_empty()).then_some(now);
        lost.into_iter().collect()
    }

    /// Marks the sessions whose timeout has expired as missing.
    fn mark_missing(&mut self, now: Time) {
        let Some(first) = self.first_timeout().filter(|first| *first <= now) else { return };

        // If we are more than a heartbeat late, this process was stalled, and heartbeats may be
        // waiting unread in its queue. Blaming the tasks would end healthy sessions.
        if now.since(first) > self.heartbeat {
            self.restart_timeouts(now);
        }

        let is_due = |health: &SessionHealth| self.lost_at(health).is_some_and(|at| at <= now);
        let missing: Vec<SessionId> = self.sessions_where(is_due).collect();
        self.mark(missing.iter(), ConnectionState::Missing);
    }

    fn first_timeout(&self) -> Option<Time> {
        self.sessions.values().filter_map(|health| self.lost_at(health)).min()
    }

    /// Returns when to call `tick` next.
    pub fn deadline(&self) -> Option<Time> {
        // A missing session is reconsidered at every heartbeat.
        let recheck = self.last_judged.map(|judged_at| judged_at + self.heartbeat);
        self.first_timeout().into_iter().chain(recheck).min()
    }

    fn sessions_where(
        &self,
        predicate: impl Fn(&SessionHealth) -> bool,
    ) -> impl Iterator<Item = SessionId> {
        self.sessions
            .iter()
            .filter(move |(_, health)| predicate(health))
            .map(|(session, _)| *session)
    }

    fn mark<'a>(&mut self, sessions: impl Iterator<Item = &'a SessionId>, state: ConnectionState) {
        for session in sessions {
            self.sessions.get_mut(session).expect("it was just found").connection = state;
        }
    }

    fn may_resume(&self, now: Time, session: SessionId) -> bool {
        let health = &self.sessions[&session];
        let default = self.only_copies.contains(&session).then_some(RESUME_WITHIN_FOR_STATE);
        let within = self.resume_within.or(default).unwrap_or_default();
        health.lease.is_some() && now < health.silent_since + within
    }

    fn is_quiet(&self, health: &SessionHealth, now: Time) -> bool {
        match health.connection {
            ConnectionState::Broken(_) | ConnectionState::Missing => true,
            ConnectionState::Open | ConnectionState::Unseen => {
                now.since(health.silent_since) > self.heartbeat * QUIET_HALF_HEARTBEATS / 2
            }
            ConnectionState::Lost => false,
        }
    }

    /// Returns true if all owners stopped sending heartbeats at about the same time, and this one
    /// is the first to return. After a whole lease, the brake waits for the others instead.
    fn ends_shared_silence(&self, now: Time, session: SessionId) -> bool {
        let quiet_after = self.heartbeat * QUIET_HALF_HEARTBEATS / 2;
        let Some(first) = self.sessions.get(&session) else { return false };
        let has_lease = first.lease.is_some_and(|lease| now < first.silent_since + lease);
        if !has_lease || now.since(first.silent_since) <= quiet_after {
            return false;
        }

        // A task that stopped well before this one has a problem of its own. We compare with
        // `last_alive`, which extra time does not reset, so that a dead task cannot be given more
        // time again and again.
        self.sessions.values().all(|other| {
            now.since(other.silent_since) > quiet_after
                && first.silent_since.since(other.last_alive) <= quiet_after
        })
    }

    /// Returns when a session times out, or `None` if it has already.
    fn lost_at(&self, health: &SessionHealth) -> Option<Time> {
        let silent = health.silent_since + self.heartbeat * SILENT_HEARTBEATS;
        match (health.connection, health.lease) {
            (ConnectionState::Lost | ConnectionState::Missing, _) => None,
            // An owner's slices cannot move before its lease is over, so a broken connection does
            // not shorten its timeout.
            (_, Some(lease)) => Some(silent.max(health.silent_since + lease)),
            (ConnectionState::Broken(at), None) => {
                Some(silent.min(at + self.heartbeat * BROKEN_HEARTBEATS))
            }
            (ConnectionState::Open | ConnectionState::Unseen, None) => Some(silent),
        }
    }

    /// Gives every session that has not timed out its whole timeout again.
    fn restart_timeouts(&mut self, now: Time) {
        for health in self.sessions.values_mut() {
            match &mut health.connection {
                ConnectionState::Lost | ConnectionState::Missing => continue,
                ConnectionState::Broken(at) => *at = now,
                ConnectionState::Open | ConnectionState::Unseen => {}
            }
            health.silent_since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::spec::{Consistency, Ratio};

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const LIMITS: BrakeLimits = BrakeLimits {
        share: Ratio::percent(50),
        lease: Duration::from_secs(5),
        consistency: Consistency::Affinity,
    };

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    fn roster(sessions: u64) -> Liveness {
        // The cases with few sessions are about time alone, so they have no brake.
        let share = if sessions < 4 { Ratio::percent(100) } else { LIMITS.share };
        let mut roster = Liveness::new(Duration::from_secs(1), BrakeLimits { share, ..LIMITS });
        roster.sync(at(0), (1..=sessions).map(|session| (SessionId(session), None)));
        for session in 1..=sessions {
            roster.note_alive(at(0), SessionId(session));
        }
        roster
    }

    #[test]
    fn a_broken_connection_is_confirmed_by_the_missed_heartbeat() {
        let none = BTreeSet::new();
        let mut roster = roster(2);
        roster.note_disconnected(at(500), A);
        roster.note_alive(at(900), B);
        assert_eq!(roster.deadline(), Some(at(1_500)));
        assert_eq!(roster.tick(at(1_499), &none), []);
        assert_eq!(roster.tick(at(1_500), &none), [A]);
        assert_eq!(roster.tick(at(1_501), &none), [], "each is given out once");
    }

    #[test]
    fn a_task_that_comes_back_in_time_is_not_lost() {
        let none = BTreeSet::new();
        let mut roster = roster(2);
        roster.note_disconnected(at(500), A);
        roster.note_alive(at(700), A);
        roster.note_alive(at(2_000), B);
        assert_eq!(roster.tick(at(1_600), &none), []);
        assert_eq!(
            roster.tick(at(3_700), &none),
            [A],
            "three silent heartbeats after it was last heard of"
        );
    }

    #[test]
    fn a_roster_that_looks_late_pardons_everyone() {
        let none = BTreeSet::new();
        let mut roster = roster(2);
        assert_eq!(roster.tick(at(60_000), &none), []);
        assert_eq!(roster.tick(at(62_999), &none), []);
        assert_eq!(roster.tick(at(63_000), &none), [A, B]);
    }

    #[test]
    fn most_tasks_vanishing_at_once_are_not_believed() {
        for silent in [false, true] {
            let mut roster = roster(5);
            let mut lost = Vec::new();
            for tenth in 0..1_000 {
                let now = at(100 + tenth * 100);
                for session in 1..=5 {
                    // Each session has heartbeats at a time of its own. Three sessions stop.
                    let beats = tenth % 10 == session && (session > 3 || tenth < 20);
                    if beats {
                        roster.note_alive(now, SessionId(session));
                    }
                    if tenth == 20 && session <= 3 && !silent {
                        roster.note_disconnected(now, SessionId(session));
                    }
                }
                if roster.deadline().is_some_and(|deadline| deadline <= now) {
                    lost.extend(roster.tick(now, &BTreeSet::new()));
                }
            }
            assert_eq!(lost, [], "silent: {silent}");
            let hold = roster.hold().unwrap();
            assert_eq!(hold.missing.keys().copied().collect::<Vec<_>>(), [A, B, SessionId(3)]);
            let by_declaration = roster.tick(at(101_000), &BTreeSet::from([A, B]));
            assert_eq!(
                by_declaration,
                [A, B, SessionId(3)],
                "one of the three that are left is no mass"
            );
        }
    }

    #[test]
    fn those_that_come_back_end_the_hold_and_are_watched_as_before() {
        let none = BTreeSet::new();
        let mut roster = roster(4);
        for blip in [0, 100_000] {
            let all = (1..=4).map(SessionId);
            all.clone().for_each(|session| roster.note_alive(at(blip), session));
            all.clone().for_each(|session| roster.note_disconnected(at(blip + 100), session));
            assert_eq!(roster.tick(at(blip + 1_100), &none), [], "blip at {blip}");
            assert!(roster.hold().is_some());
            all.for_each(|session| roster.note_alive(at(blip + 1_200), session));
            assert_eq!(roster.tick(at(blip + 2_000), &none), [], "blip at {blip}");
            assert_eq!((roster.hold(), roster.deadline()), (None, Some(at(blip + 4_200))));
        }
    }

    #[test]
    fn a_judgement_of_which_nothing_came_is_taken_back() {
        let none = BTreeSet::new();
        let mut roster = roster(1);
        assert_eq!(roster.tick(at(3_000), &none), [A]);
        roster.note_alive(at(3_100), A);
        roster.undo_loss(at(3_200), A);
        assert_eq!(roster.tick(at(6_199), &none), []);
        assert_eq!(roster.tick(at(6_200), &none), [A]);
    }

    #[test]
    fn ticking_early_or_twice_does_no_harm() {
        let none = BTreeSet::new();
        let mut roster = roster(3);
        for millis in 0..2_999 {
            assert_eq!(roster.tick(at(millis), &none), []);
        }
    }
}
