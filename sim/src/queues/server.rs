//! A server with workers, a queue and a cache. It refuses requests while its queue is full.

use std::collections::VecDeque;

use crate::lru::Lru;
use crate::queues::case::{QueueCase, Request, Trouble};

pub(super) struct Server {
    /// When each worker is free.
    workers: Vec<f64>,
    /// When each waiting request gets a worker.
    queue: VecDeque<f64>,
    cache: Lru,
    work: (f64, f64),
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Hit,
    Miss,
    Poll,
    /// The queue is full.
    Refusal,
    Error,
}

impl Server {
    pub(super) fn new(case: &QueueCase, scale: u32) -> Self {
        Self {
            workers: vec![f64::MIN; WORKERS * scale as usize],
            queue: VecDeque::new(),
            cache: Lru::new(case.cache_keys),
            work: case.work,
        }
    }

    /// Serves a request for this entry of the cache. Also returns the seconds until the response.
    pub(super) fn serve(
        &mut self,
        request: &Request,
        entry: u64,
        trouble: Option<Trouble>,
    ) -> (Outcome, f64) {
        let (times, wait) = match trouble {
            Some(Trouble::Error) => return (Outcome::Error, REFUSAL),
            Some(Trouble::Poll) => return (Outcome::Poll, 25.0 * request.size),
            Some(Trouble::Slow(times)) => (times, 0.0),
            Some(Trouble::Wait(wait)) => (1.0, wait),
            Some(Trouble::Pause(end)) => {
                self.workers.iter_mut().for_each(|free| *free = free.max(end));
                (1.0, 0.0)
            }
            Some(Trouble::Link(_)) | None => (1.0, 0.0),
        };
        self.queue.drain(..self.queue.partition_point(|start| *start <= request.at));
        if self.queue.len() >= QUEUE_PER_WORKER * self.workers.len() {
            return (Outcome::Refusal, REFUSAL);
        }
        let (outcome, work) = match self.cache.touch(entry) {
            true => (Outcome::Hit, self.work.0),
            false => (Outcome::Miss, self.work.1),
        };
        let free = self.workers.iter_mut().min_by(|one, other| one.total_cmp(other));
        let free = free.expect("a server has workers");
        let start = free.max(request.at);
        self.queue.push_back(start);
        *free = start + work * times * (0.5 + request.size);
        (outcome, *free - request.at + wait)
    }
}

const WORKERS: usize = 2;
const QUEUE_PER_WORKER: usize = 6;
/// The seconds until an error is answered.
const REFUSAL: f64 = 0.002;
