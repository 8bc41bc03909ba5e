//! Samples responses on the request path, for the next load report. An `Answer` is one response's
//! key, task, latency and kind.
//!
//! Each lane of threads has its own sample, so a lock is hardly ever contended.

use std::sync::Mutex;

use mandoline_core::model::answers::{Answer, AnswerSample};
use mandoline_plumbing::lock::lock;

use crate::counters::{lane, lanes};

/// The answers since the last report.
pub(crate) struct AnswerLog<const CAPACITY: usize> {
    // Invariant: the number of lanes is a power of two.
    lanes: Box<[AnswerLane<CAPACITY>]>,
}

#[derive(Default)]
#[repr(align(64))]
struct AnswerLane<const CAPACITY: usize>(Mutex<AnswerSample<CAPACITY>>);

impl<const CAPACITY: usize> AnswerLog<CAPACITY> {
    pub(crate) fn new() -> Self {
        Self { lanes: (0..lanes()).map(|_| AnswerLane::default()).collect() }
    }

    /// Offers an answer. It is left out if its lane is in use, so that no request waits.
    pub(crate) fn note(&self, answer: Answer) {
        if let Ok(mut sample) = self.lanes[lane() & (self.lanes.len() - 1)].0.try_lock() {
            sample.add(answer, 1);
        }
    }

    /// Returns a sample of all lanes, and empties them.
    pub(crate) fn take(&self) -> AnswerSample<CAPACITY> {
        let mut all = AnswerSample::EMPTY;
        for lane in &self.lanes {
            let sample = std::mem::take(&mut *lock(&lane.0));
            sample.weighted().for_each(|(answer, weight)| all.add(answer, weight));
        }
        all
    }
}
