//! The queues of the servers that may get a request, and the rule for leaving one that both
//! policies share.

/// The tokens that wait at each server, in the key's own order. The owner is the first.
#[derive(Debug)]
pub(crate) struct Queues {
    loads: Vec<f64>,
    mean: f64,
    shortest: f64,
}

impl Queues {
    /// Returns `None` if there is no server.
    pub(crate) fn new(loads: Vec<f64>) -> Option<Self> {
        let shortest = loads.iter().copied().reduce(f64::min)?;
        let mean = loads.iter().sum::<f64>() / loads.len() as f64;
        Some(Self { loads, mean, shortest })
    }

    /// Returns true if a request should wait at this server, which has `cached` of its tokens.
    pub(crate) fn is_worth_waiting(&self, server: usize, cap: f64, cached: u64) -> bool {
        let worth = cached.saturating_sub(CHEAP_TOKENS) * CACHED_WORTH;
        self.loads[server] <= cap * self.mean + SLACK_TOKENS + worth as f64
    }

    /// Returns the first server whose queue is about as short as the shortest. Keys differ in their
    /// order, so requests that arrive at one moment do not all take the same server.
    pub(crate) fn first_short(&self) -> usize {
        self.first_within(self.shortest + SLACK_TOKENS)
    }

    /// Returns the first server whose queue is no longer than the mean. Routers that see slightly
    /// different queues mostly find the same one.
    pub(crate) fn first_below_mean(&self) -> usize {
        self.first_within(self.mean)
    }

    /// Returns the server with the shortest queue. Among equal ones, `turn` decides.
    pub(crate) fn shortest(&self, turn: usize) -> usize {
        let servers = 0..self.loads.len();
        let equal: Vec<usize> = servers.filter(|it| self.loads[*it] <= self.shortest).collect();
        equal[turn % equal.len()]
    }

    fn first_within(&self, max_load: f64) -> usize {
        self.loads.iter().position(|load| *load <= max_load).unwrap_or(OWNER)
    }
}

/// The index of the key's owner among the servers.
pub(crate) const OWNER: usize = 0;
/// A difference between queues that is no reason to leave a server: a quarter of a second of a
/// usual server's work.
const SLACK_TOKENS: f64 = 2_000.0;
/// A prompt of this length is cheap to compute again. The hosted APIs do not cache a shorter one.
const CHEAP_TOKENS: u64 = 1_024;
/// The tokens that may wait for each cached one. With less, overloaded servers have fewer hits in
/// `sim llm` than with a ring.
const CACHED_WORTH: u64 = 16;
