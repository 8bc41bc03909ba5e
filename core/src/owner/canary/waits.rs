//! The requests that a server has yet to answer, and which of them it is expected to answer soon.
//!
//! A request without a response is no failure by itself: it may be a long poll, an upload, or a
//! call of a slow model. So the old server shows what is usual. A request *hangs* only if it waits
//! for long at an endpoint where the old server answers promptly.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::model::time::Time;

/// An endpoint at which a request has waited this long may be one for long polls.
const SLOW_FROM: Duration = Duration::from_secs(1);
/// Such requests make their endpoint slow if they are one in so many. Fewer may have met a stall.
const SLOW_ONE_IN: usize = 20;
/// A request hangs after this time. A cold cache or a just-in-time compiler needs less.
pub(super) const HANGS_AFTER: Duration = Duration::from_secs(10);
/// A body or a socket that has lasted this long is a stream, whose end no trial can wait for.
const STREAM_FROM: Duration = Duration::from_secs(3);
/// A slow request says nothing about its endpoint after this time.
const SLOW_MEMORY: Duration = Duration::from_secs(10 * 60);
/// The most ended waits of each kind that a log keeps.
const WAITS_MAX: usize = 1_024;

/// The hashes of a request's method and path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    method: u64,
    path: u64,
}

/// The number of a request in a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(u64);

/// How long a server's requests wait for the heads of their responses.
#[derive(Clone, Debug, Default)]
pub struct WaitLog {
    last_id: RequestId,
    /// The gate's limit on connections bounds this.
    in_flight: BTreeMap<RequestId, Request>,
    /// The latest waits that have ended. Slow ones are rare, so the others must not push them out.
    prompt: VecDeque<Request>,
    slow: VecDeque<Request>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    began: Time,
    endpoint: Endpoint,
    head_at: Option<Time>,
}

/// How the old server has answered the requests from before a trial.
#[derive(Clone, Debug)]
pub(super) struct UsualWaits {
    prompt: BTreeSet<Endpoint>,
    slow: BTreeSet<Endpoint>,
    slow_methods: BTreeSet<u64>,
}

impl Endpoint {
    /// Hashes a method, and a path without its query.
    pub fn new(method: &str, path: &str) -> Self {
        Self { method: xxh3_64(method.as_bytes()), path: xxh3_64(path.as_bytes()) }
    }
}

impl WaitLog {
    /// Records that a request goes to the server.
    pub fn begin(&mut self, now: Time, endpoint: Endpoint) -> RequestId {
        self.last_id.0 += 1;
        self.in_flight.insert(self.last_id, Request { began: now, endpoint, head_at: None });
        self.last_id
    }

    /// Records that the head of the response has come.
    pub fn note_head(&mut self, now: Time, id: RequestId) {
        let Some(request) = self.in_flight.get_mut(&id) else { return };
        request.head_at = Some(now);
        let request = *request;
        self.note_wait(now, request);
    }

    /// Records that the response has ended, or that the gate waits no longer for it.
    pub fn end(&mut self, now: Time, id: RequestId) {
        let unanswered = self.in_flight.remove(&id).filter(|it| it.head_at.is_none());
        if let Some(request) = unanswered.filter(|it| now.since(it.began) >= SLOW_FROM) {
            self.note_wait(now, request);
        }
    }

    /// Counts all requests so far.
    pub(super) const fn count(&self) -> u64 {
        self.last_id.0
    }

    /// Returns what was usual for the requests that began before this time.
    pub(super) fn usual_before(&self, now: Time, before: Time) -> UsualWaits {
        UsualWaits {
            prompt: self.prompt.iter().map(|it| it.endpoint).collect(),
            slow: self.slow_groups(now, before, |endpoint| endpoint),
            slow_methods: self.slow_groups(now, before, |endpoint| endpoint.method),
        }
    }

    /// Returns the groups of endpoints that are often slow, or have a slow request in flight, as
    /// those with long polls always do.
    fn slow_groups<G: Ord>(
        &self,
        now: Time,
        before: Time,
        group_of: impl Fn(Endpoint) -> G,
    ) -> BTreeSet<G> {
        let is_known = |it: &&Request| it.began <= before && before.since(it.began) < SLOW_MEMORY;
        let mut counts = BTreeMap::<G, (usize, usize)>::new();
        for request in self.slow.iter().filter(is_known) {
            counts.entry(group_of(request.endpoint)).or_default().0 += 1;
        }
        for request in &self.prompt {
            counts.entry(group_of(request.endpoint)).and_modify(|(_, prompt)| *prompt += 1);
        }
        counts.retain(|_, (slow, prompt)| *slow * SLOW_ONE_IN > *prompt);

        let pending = self.waiting(now, SLOW_FROM).filter(|it| it.began <= before);
        counts.into_keys().chain(pending.map(|it| group_of(it.endpoint))).collect()
    }

    /// Counts the requests that should have a response, and have waited this long without one.
    pub(super) fn count_overdue(&self, now: Time, wait: Duration, usual: &UsualWaits) -> u32 {
        self.waiting(now, wait).filter(|it| usual.is_prompt(it.endpoint)).count() as u32
    }

    /// Counts the latest requests that have had a prompt response.
    pub(super) fn count_prompt(&self, now: Time, within: Duration) -> u32 {
        self.prompt.iter().filter(|it| now.since(it.began) < within).count() as u32
    }

    /// Returns true if a request from before `until` may yet hang, or may yet break off soon.
    pub(super) fn has_undecided(&self, now: Time, until: Time, usual: &UsualWaits) -> bool {
        self.in_flight.values().filter(|it| it.began <= until).any(|it| match it.head_at {
            None => usual.is_prompt(it.endpoint) && now.since(it.began) < HANGS_AFTER,
            // A late head must not prolong the trial.
            Some(_) => now.since(it.began) < STREAM_FROM,
        })
    }

    fn waiting(&self, now: Time, wait: Duration) -> impl Iterator<Item = &Request> {
        self.in_flight
            .values()
            .filter(move |it| it.head_at.is_none() && now.since(it.began) >= wait)
    }

    fn note_wait(&mut self, now: Time, request: Request) {
        let is_slow = now.since(request.began) >= SLOW_FROM;
        let waits = if is_slow { &mut self.slow } else { &mut self.prompt };
        if waits.len() == WAITS_MAX {
            waits.pop_front();
        }
        waits.push_back(request);
    }
}

impl UsualWaits {
    /// Adds what the old server has shown since. Its log forgets, but a trial must not.
    pub(super) fn extend(&mut self, mut later: Self) {
        self.slow.append(&mut later.slow);
        self.slow_methods.append(&mut later.slow_methods);
    }

    /// A path may have a key or a cursor, so for an unknown one the method decides.
    fn is_prompt(&self, endpoint: Endpoint) -> bool {
        !self.slow.contains(&endpoint)
            && (self.prompt.contains(&endpoint) || !self.slow_methods.contains(&endpoint.method))
    }
}
