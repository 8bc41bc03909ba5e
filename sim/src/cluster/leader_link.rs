//! The connection of a task to the leading assigner: one stream at a time, with heartbeats.

use std::time::Duration;

use mandoline_core::time::{Time, jitter};
use rand_xoshiro::SplitMix64;

use crate::cluster::environment::Environment;
use crate::cluster::messages::StreamMessage;
use crate::cluster::network::{SimulatedStreamId, StreamSide};

/// The task's side of a stream.
pub(in crate::cluster) const HERE: StreamSide = 0;
/// How long the task waits for an assigner to answer.
const DIAL_PATIENCE: Duration = Duration::from_secs(5);
/// After this many heartbeats without a grant the task tries another assigner.
const SILENT_HEARTBEATS: u32 = 2;

/// A task's connection to the leader.
#[derive(Debug)]
pub(crate) struct LeaderLink {
    /// Chooses the assigner for the next stream.
    pub(crate) finder: LeaderFinder,
    stage: LinkStage,
    next_heartbeat: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkStage {
    Waiting { until: Time },
    Dialing { stream: SimulatedStreamId, to: usize, since: Time },
    Attached { stream: SimulatedStreamId, to: usize, unanswered: Option<Time> },
    Ended,
}

/// What a link needs from its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkStatus {
    /// Nothing: it waits.
    Waits,
    /// A new stream: the last one is closed, or there was none.
    NeedsStream,
    /// Heartbeats and reports.
    Attached,
}

impl LeaderLink {
    /// Makes the link of a task that does not run, for this number of assigners.
    pub(crate) fn new(assigners: usize) -> Self {
        let finder = LeaderFinder::new((0..assigners).collect());
        Self { finder, stage: LinkStage::Ended, next_heartbeat: Time::ZERO }
    }

    /// Returns the link of a new process in the same place.
    #[must_use]
    pub(crate) fn restarted(&self, now: Time) -> Self {
        let stage = LinkStage::Waiting { until: now };
        Self { stage, ..Self::new(self.finder.places.len()) }
    }

    /// Ends the link for good.
    pub(crate) const fn end(&mut self) {
        self.stage = LinkStage::Ended;
    }

    /// Returns true if the link has ended for good.
    pub(crate) fn has_ended(&self) -> bool {
        self.stage == LinkStage::Ended
    }

    /// Returns the open stream, and its assigner.
    pub(crate) const fn stream(&self) -> Option<(SimulatedStreamId, usize)> {
        match self.stage {
            LinkStage::Dialing { stream, to, .. } | LinkStage::Attached { stream, to, .. } => {
                Some((stream, to))
            }
            LinkStage::Waiting { .. } | LinkStage::Ended => None,
        }
    }

    /// Opens a stream with this first message, or waits a while.
    pub(crate) fn dial(&mut self, ground: &mut Environment, first: impl FnOnce() -> StreamMessage) {
        let now = ground.clock();
        self.stage = match self.finder.next(&mut ground.prng) {
            Err(pause) => LinkStage::Waiting { until: now + pause },
            Ok(to) => {
                let stream = ground.open(to);
                ground.send(stream, HERE, first());
                LinkStage::Dialing { stream, to, since: now }
            }
        };
    }

    /// Closes the stream.
    pub(crate) fn hang_up(&self, ground: &mut Environment) {
        if let Some((stream, _)) = self.stream() {
            ground.close(stream, HERE);
        }
    }

    /// Notes that the stream broke. If the assigner had taken the session on, the next stream goes there again.
    pub(crate) const fn broke(&mut self) {
        if let LinkStage::Attached { to, .. } = self.stage {
            self.finder.broken(to);
        }
    }

    /// Notes that the assigner took the session on. The first heartbeat is due at once.
    pub(crate) const fn attached(&mut self, now: Time) {
        self.finder.attached();
        self.next_heartbeat = now;
        if let Some((stream, to)) = self.stream() {
            self.stage = LinkStage::Attached { stream, to, unanswered: None };
        }
    }

    /// Sends a message, if the session is attached.
    pub(crate) fn say(&self, ground: &mut Environment, say: StreamMessage) {
        if let LinkStage::Attached { stream, .. } = self.stage {
            ground.send(stream, HERE, say);
        }
    }

    /// Sends a heartbeat, and waits for an answer from then on, unless it waits already.
    pub(crate) fn say_heartbeat(&mut self, ground: &mut Environment, request: u64) {
        self.say(ground, StreamMessage::Heartbeat(request));
        if let LinkStage::Attached { unanswered, .. } = &mut self.stage {
            unanswered.get_or_insert(ground.clock());
        }
    }

    /// Notes the answer to the newest heartbeat.
    pub(crate) const fn answered(&mut self) {
        if let LinkStage::Attached { unanswered, .. } = &mut self.stage {
            *unanswered = None;
        }
    }

    /// Closes a stream whose assigner has been silent for too long, and returns what the link needs.
    pub(crate) fn check(&mut self, ground: &mut Environment) -> LinkStatus {
        let now = ground.clock();
        match self.stage {
            LinkStage::Waiting { until } if until <= now => LinkStatus::NeedsStream,
            LinkStage::Dialing { since, .. } if since + DIAL_PATIENCE <= now => {
                self.hang_up(ground);
                LinkStatus::NeedsStream
            }
            LinkStage::Attached { to, unanswered: Some(at), .. }
                if now.since(at) >= ground.heartbeat * SILENT_HEARTBEATS =>
            {
                self.finder.silent(to);
                self.hang_up(ground);
                LinkStatus::NeedsStream
            }
            LinkStage::Attached { .. } => LinkStatus::Attached,
            _ => LinkStatus::Waits,
        }
    }

    /// Returns true if a heartbeat is due, and schedules the next one.
    pub(crate) fn take_heartbeat(&mut self, now: Time, every: Duration) -> bool {
        let is_due = self.next_heartbeat <= now;
        if is_due {
            self.next_heartbeat = now + every;
        }
        is_due
    }

    /// Returns the time of the next check. `report` is when the next report is due.
    pub(crate) fn deadline(&self, report: Time) -> Option<Time> {
        match self.stage {
            LinkStage::Waiting { until } => Some(until),
            LinkStage::Dialing { since, .. } => Some(since + DIAL_PATIENCE),
            LinkStage::Attached { .. } => Some(self.next_heartbeat.min(report)),
            LinkStage::Ended => None,
        }
    }
}

const PAUSE_FIRST: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const PAUSE_REFUSED: Duration = Duration::from_secs(1);
const HOPS_MAX: u32 = 3;

/// Finds the leading assigner for a task, as `distributor/src/dialer.rs` does, with numbers of machines instead of
/// addresses.
#[derive(Clone, Debug)]
pub(crate) struct LeaderFinder {
    places: Vec<usize>,
    at: usize,
    hint: Option<usize>,
    hops: u32,
    pause: Duration,
}

impl LeaderFinder {
    /// Begins with the first assigner of a list.
    pub(crate) const fn new(places: Vec<usize>) -> Self {
        Self { places, at: 0, hint: None, hops: 0, pause: PAUSE_FIRST }
    }

    /// Returns the next assigner to ask. After each round, returns how long to wait before the next one.
    fn next(&mut self, prng: &mut SplitMix64) -> Result<usize, Duration> {
        if let Some(hint) = self.hint.take() {
            return Ok(hint);
        }
        if let Some(place) = self.places.get(self.at) {
            self.at += 1;
            return Ok(*place);
        }
        let pause = self.pause;
        self.pause = (2 * pause).min(PAUSE_MAX);
        (self.at, self.hops) = (0, 0);
        Err(jitter(prng, pause))
    }

    /// The assigner named another one as the leader.
    pub(crate) const fn redirected(&mut self, to: usize) {
        if self.hops < HOPS_MAX {
            self.hops += 1;
            self.hint = Some(to);
        }
    }

    /// The assigner took the session on.
    pub(crate) const fn attached(&mut self) {
        (self.at, self.hops, self.pause) = (0, 0, PAUSE_FIRST);
    }

    /// The stream to this assigner broke: ask it again at once.
    pub(crate) const fn broken(&mut self, attached: usize) {
        self.hint = Some(attached);
    }

    /// This assigner does not answer: ask it last.
    pub(crate) fn silent(&mut self, attached: usize) {
        if let Some(at) = self.places.iter().position(|place| *place == attached) {
            self.places.rotate_left(at + 1);
        }
    }

    /// The assigner refused: only waiting helps.
    pub(crate) fn refused(&mut self, by: usize) {
        self.at = self.places.len();
        self.pause = PAUSE_REFUSED;
        if let Some(at) = self.places.iter().position(|place| *place == by) {
            self.places.rotate_left(at);
        }
    }
}
