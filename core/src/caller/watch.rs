//! Keeps one job's assignment up to date: decides which source to ask next, and what to install.
//!
//! There are two lists. *Sources* are assigner nodes and distributors, all equally good. The
//! watcher begins at a random one, so that watchers spread out. *Peers* are slicelets and proxies.
//! They are asked only if every source has failed, and only for a while, because a peer may be cut
//! off without knowing.
//!
//! A source that has lost contact with the leader says so and ends its streams, and the watcher
//! looks for a better one. The watcher still counts as live during that search, unless the
//! leaderless source fails too. The reason is that the whole cluster may be without a leader, in
//! which case no newer assignment exists.
//!
//! Three guarantees hold for any input in any order: the known assignment never goes back, invalid
//! updates are never installed, and the known assignment is kept while no source can be reached.
//!
//! For each `WatchAction::Ask` the shell closes the previous stream and opens a new one. Later
//! messages of older streams are ignored.

mod source_rotation;
mod local_copy;
mod lag_detector;
mod stream_phase;
mod leader_contact;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use rand_xoshiro::SplitMix64;

use crate::caller::watch::lag_detector::LagDetector;
use crate::caller::watch::leader_contact::LeaderContact;
use crate::caller::watch::local_copy::{LocalCopy, UpdateResult};
use crate::caller::watch::source_rotation::SourceRotation;
use crate::caller::watch::stream_phase::{StreamDeadlines, StreamPhase};
use crate::model::assignment::Assignment;
use crate::model::delta::Delta;
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::time::{Time, jitter};

/// The longest wait before the first retry. It is short enough that callers do not notice it.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// The longest wait between retries. Twenty thousand watchers then make four thousand attempts a
/// second, which a node can handle.
pub const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long a source may take to accept a stream.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The silence after which the watcher pings its source. With `PING_TIMEOUT`, a watcher
/// leaves a frozen host at about the time when the leader gives away the keys of that host's tasks.
pub const PING_AFTER: Duration = Duration::from_secs(2);
/// How long a source may take to answer a ping. It covers a stall of a second and a long round
/// trip.
pub const PING_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a source may take to send a full assignment: 256 MiB over a slow connection.
pub const FULL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for an unknown job before asking another source, which may know it.
pub const UNKNOWN_JOB_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a source may lag behind a generation seen elsewhere before the watcher asks another
/// one.
pub const BEHIND_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time between two changes of source because of lag. A report of a generation that
/// never existed must not cause much traffic.
pub const BEHIND_EVERY: Duration = Duration::from_secs(1);
/// How long to ignore lag after all sources were asked in vain for a generation.
pub const BEHIND_REST: Duration = Duration::from_secs(30);
/// How long to stay with a peer before trying the sources again.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a source is without a leader before it ends its streams. An election, even a repeated
/// one, is shorter.
pub const LEADERLESS_AFTER: Duration = Duration::from_secs(3);
/// How long such a source keeps a new stream. It is a little over `BACKOFF_MAX`, so that watchers
/// take the stream for a good one, and ask the next source without a long pause.
pub const LEADERLESS_STAY: Duration = Duration::from_millis(5_500);

/// The identity of a stream. It grows with each `Ask`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// An event for the watcher.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// A source accepted the stream.
    Opened(StreamId),
    /// The stream delivered a full assignment.
    Full(StreamId, Arc<Assignment>),
    /// The stream delivered a delta.
    Delta(StreamId, Delta),
    /// The source does not know the job. The stream continues when it does.
    Unknown(StreamId),
    /// The source has no contact to a leader. It reports that before `Opened`, or before it ends
    /// the stream.
    Leaderless(StreamId),
    /// The stream could not be opened, broke, or delivered invalid data.
    Failed(StreamId, String),
    /// A generation was seen elsewhere, for instance on a request that a task refused.
    Seen(Generation),
}

/// An action for the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchAction {
    /// Close the previous stream, and open a new one.
    Ask {
        /// The identity of the new stream.
        stream: StreamId,
        /// The index of the source. Peers follow after the sources.
        source: usize,
        /// The known generation to send. The stream then begins with the changes since.
        known: Option<Generation>,
    },
    /// Close the stream. An `Ask` follows after a pause.
    Close,
    /// Use this assignment from now on.
    Install {
        /// The assignment.
        assignment: Arc<Assignment>,
        /// The delta that led to it, if there was one.
        delta: Option<Delta>,
    },
}

/// The reason why no source sends updates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchProblem {
    /// A source answers, but does not know the job.
    #[error("{0}")]
    UnknownJob(Cow<'static, str>),
    /// Another problem.
    #[error("{0}")]
    Other(Cow<'static, str>),
}

impl From<&'static str> for WatchProblem {
    fn from(text: &'static str) -> Self {
        Self::Other(text.into())
    }
}

impl From<String> for WatchProblem {
    fn from(text: String) -> Self {
        Self::Other(text.into())
    }
}

/// The connection state of a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchState {
    /// No assignment is known yet.
    Empty {
        /// When the state began.
        since: Time,
        /// The last error.
        why: WatchProblem,
    },
    /// A source is connected. The assignment is current, unless the source has no contact to a
    /// leader.
    Live {
        /// When the state began.
        since: Time,
        /// The index of the source.
        source: usize,
    },
    /// An assignment is known, but may be outdated because no source is connected.
    Stale {
        /// When the state began.
        since: Time,
        /// The last error.
        why: WatchProblem,
    },
}

/// The state machine that keeps one job's assignment up to date.
#[derive(Clone, Debug)]
pub struct Watcher {
    copy: LocalCopy,
    sources: SourceRotation,
    lag: LagDetector,
    contact: LeaderContact,
    prng: SplitMix64,
    /// The stream of the last `Ask`.
    stream: StreamId,
    phase: StreamPhase,
    state: WatchState,
}

impl Watcher {
    /// Creates a watcher for a job. `known` is an assignment from before, for instance from disk.
    /// There must be at least one source or peer.
    ///
    /// The first `tick` asks a source.
    pub fn new(
        job: JobName,
        sources: usize,
        peers: usize,
        known: Option<Arc<Assignment>>,
        now: Time,
        mut prng: SplitMix64,
    ) -> Self {
        let why = "no source was asked yet".into();
        let state = match known {
            Some(_) => WatchState::Stale { since: now, why },
            None => WatchState::Empty { since: now, why },
        };
        Self {
            copy: LocalCopy::new(job, known),
            sources: SourceRotation::new(sources, peers, &mut prng),
            lag: LagDetector::new(now),
            contact: LeaderContact::new(now),
            prng,
            stream: StreamId::default(),
            phase: StreamPhase::Waiting { until: now },
            state,
        }
    }

    /// Returns the known assignment.
    pub fn known(&self) -> Option<&Arc<Assignment>> {
        self.copy.assignment.as_ref()
    }

    /// Returns the connection state.
    pub fn state(&self) -> &WatchState {
        &self.state
    }

    /// Returns since when no source with a leader is connected.
    pub const fn leaderless_since(&self) -> Option<Time> {
        self.contact.lost_at
    }

    /// Handles an event.
    pub fn handle(&mut self, now: Time, event: WatchEvent, out: &mut Vec<WatchAction>) {
        match event {
            WatchEvent::Seen(generation) => self.on_generation_seen(now, generation),
            WatchEvent::Opened(stream) if self.is_current(stream) => self.on_opened(now),
            WatchEvent::Full(stream, full) if self.is_current(stream) => {
                let result = self.copy.take_full(full);
                self.on_update(now, result, None, out);
            }
            WatchEvent::Delta(stream, delta) if self.is_current(stream) => {
                let result = self.copy.apply(&delta);
                self.on_update(now, result, Some(delta), out);
            }
            WatchEvent::Unknown(stream) if self.is_current(stream) => self.on_unknown_job(now),
            WatchEvent::Leaderless(stream) if self.is_current(stream) => {
                self.contact.note_leaderless(now, stream, self.sources.current);
            }
            WatchEvent::Failed(stream, why) if self.is_current(stream) => self.fail(now, why, out),
            // The stream is not the current one.
            _ => {}
        }
    }

    /// Does all work that is due. It may be called early, late or twice.
    pub fn tick(&mut self, now: Time, out: &mut Vec<WatchAction>) {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return;
        }

        match &self.phase {
            StreamPhase::Waiting { .. } => self.ask(now, out),
            StreamPhase::Opening { .. } => self.fail(now, "the source did not answer", out),
            StreamPhase::Open { deadlines, .. } => {
                if let Some((_, why)) = deadlines.first() {
                    self.fail(now, why, out);
                }
            }
        }
    }

    /// Returns when to call `tick` next.
    pub fn deadline(&self) -> Option<Time> {
        self.phase.deadline()
    }

    /// Returns true if a stream is the newest one and has not been closed. During the pause after a
    /// failure, `self.stream` still has the id of the closed stream.
    fn is_current(&self, stream: StreamId) -> bool {
        stream == self.stream && !matches!(self.phase, StreamPhase::Waiting { .. })
    }

    fn ask(&mut self, now: Time, out: &mut Vec<WatchAction>) {
        self.stream.0 += 1;
        self.phase = StreamPhase::Opening { since: now };

        // A source that is not told a generation begins with a full assignment.
        let known = if self.copy.needs_full() { None } else { self.copy.generation() };
        out.push(WatchAction::Ask { stream: self.stream, source: self.sources.current, known });
    }

    /// Records that the source has accepted the stream. Updates call this too, so it does nothing
    /// if the stream is open already.
    fn on_opened(&mut self, now: Time) {
        if !matches!(self.phase, StreamPhase::Opening { .. }) {
            return;
        }

        self.contact.note_answer(self.stream);
        let needs_full = self.copy.needs_full();
        let is_fallback = self.sources.is_fallback();
        let deadlines = StreamDeadlines {
            full: needs_full.then_some(now + FULL_TIMEOUT),
            fallback: is_fallback.then(|| now + jitter(&mut self.prng, PEER_TIMEOUT)),
            ..StreamDeadlines::default()
        };
        self.phase = StreamPhase::Open { since: now, deadlines };

        self.limit_lag(now);

        // A source sends nothing while our assignment is current, so we cannot wait for an update
        // to count as live.
        if !needs_full {
            self.mark_live(now);
        }
    }

    /// Handles the result of a full assignment or a delta.
    fn on_update(
        &mut self,
        now: Time,
        result: UpdateResult,
        delta: Option<Delta>,
        out: &mut Vec<WatchAction>,
    ) {
        match result {
            UpdateResult::Installed { assignment, is_newer } => {
                if is_newer {
                    self.sources.note_progress();
                }
                self.settle(now);
                out.push(WatchAction::Install { assignment, delta });
            }
            UpdateResult::Confirmed => self.settle(now),
            UpdateResult::Outdated => {}
            UpdateResult::NeedsFull(why) => {
                // A delta did not fit our copy. That need not be the fault of the source, so we ask
                // the same one for a full assignment, without a pause.
                self.mark_not_live(now, why);
                self.ask(now, out);
            }
            UpdateResult::Rejected(why) => self.fail(now, why, out),
        }
    }

    fn on_unknown_job(&mut self, now: Time) {
        self.on_opened(now);

        // This source may be behind the others, so we move on after a while. If it is the only one,
        // we stay, because the stream continues once the job exists.
        let has_others = self.sources.count > 1;
        let until = has_others.then(|| now + jitter(&mut self.prng, UNKNOWN_JOB_TIMEOUT));
        if let StreamPhase::Open { deadlines, .. } = &mut self.phase {
            *deadlines = StreamDeadlines { unknown: until, ..StreamDeadlines::default() };
        }

        let job = &self.copy.job;
        let why = format!("the source does not know job {job}: `mandoline job apply` makes one");
        self.mark_not_live(now, WatchProblem::UnknownJob(why.into()));
    }

    fn on_generation_seen(&mut self, now: Time, generation: Generation) {
        let known = self.copy.generation();
        let sources = self.sources.count;
        // If there is no other source, another stream would not help.
        if sources > 1 && self.lag.note_seen(generation, known, sources) {
            self.limit_lag(now);

            // Somebody has received a newer generation, so the sources are probably reachable
            // again. We cut the backoff short, but only once for each generation.
            if let StreamPhase::Waiting { until } = &mut self.phase {
                self.sources.reset_backoff();
                *until = (*until).min(now + jitter(&mut self.prng, BACKOFF_FIRST));
            }
        }
    }

    /// Sets a deadline for the source to reach the generation seen elsewhere.
    fn limit_lag(&mut self, now: Time) {
        if let StreamPhase::Open { deadlines, .. } = &mut self.phase
            && deadlines.behind.is_none()
        {
            deadlines.behind = self.lag.next_deadline(now);
        }
    }

    /// Clears the deadlines, because the source and the watcher have the same assignment.
    fn settle(&mut self, now: Time) {
        self.on_opened(now);
        let is_current = self.lag.note_known(self.copy.generation());
        if let StreamPhase::Open { deadlines, .. } = &mut self.phase {
            deadlines.full = None;
            deadlines.unknown = None;
            if is_current {
                deadlines.behind = None;
            }
        }
        self.mark_live(now);
    }

    /// Leaves the source. The next one is asked after a pause.
    fn fail(&mut self, now: Time, why: impl Into<WatchProblem>, out: &mut Vec<WatchAction>) {
        if let StreamPhase::Open { since, deadlines } = &self.phase {
            // Only a stream that lasted resets the backoff. Otherwise a source that accepts streams
            // and drops them at once would be retried at full speed.
            if now.since(*since) >= BACKOFF_MAX {
                self.sources.reset_backoff();
            }
            if deadlines.behind.is_some() {
                self.lag.note_missed(now);
            }
        }

        let may_go_back = self.contact.note_end(now, self.stream, self.sources.current);
        let pause = self.sources.advance(&mut self.prng);
        self.phase = StreamPhase::Waiting { until: now + jitter(&mut self.prng, pause) };

        // While we can go back to a leaderless source, we are only looking for a better one. If
        // that search fails, we have been stale since the last working stream ended.
        let stays_live = may_go_back && matches!(self.state, WatchState::Live { .. });
        if !stays_live {
            self.mark_not_live(self.contact.ended_at.unwrap_or(now), why);
        }
        out.push(WatchAction::Close);
    }

    fn mark_live(&mut self, now: Time) {
        let source = self.sources.current;
        let since = match self.state {
            WatchState::Live { since, .. } => since,
            WatchState::Empty { .. } | WatchState::Stale { .. } => now,
        };
        self.state = WatchState::Live { since, source };
    }

    fn mark_not_live(&mut self, since: Time, why: impl Into<WatchProblem>) {
        let why = why.into();
        self.state = match self.state {
            WatchState::Live { .. } => WatchState::Stale { since, why },
            WatchState::Stale { since, .. } => WatchState::Stale { since, why },
            WatchState::Empty { since, .. } => WatchState::Empty { since, why },
        };
    }
}

#[cfg(test)]
mod tests;
