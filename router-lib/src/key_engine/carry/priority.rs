//! Lets a batch go first if a request waits for one of its keys.
//!
//! Up to eight batches run at once, and share the time of both applications. The keys of a batch
//! leave together, so their order within it gains nothing. But a batch for which nobody waits can
//! stand back for one that holds a request up.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// A batch stands back only for this long after its start, because the other batch may hang. That
/// leaves it half of its time for calls.
const GIVE_WAY_FOR: Duration = Duration::from_millis(250);

/// The running batches and the waiting requests of a task.
#[derive(Default)]
pub(super) struct BatchPriority(watch::Sender<Demand>);

#[derive(Default)]
struct Demand {
    /// The ranges of the running batches, which never overlap.
    sending: Vec<Slice>,
    /// The number of requests that wait for each key.
    waiting: BTreeMap<SliceKey, usize>,
}

/// A request that waits for its key.
pub(in crate::key_engine) struct WaitingRequest<'a> {
    priority: &'a BatchPriority,
    key: SliceKey,
}

/// A batch that is on its way.
pub(super) struct RunningBatch<'a> {
    priority: &'a BatchPriority,
    ranges: &'a [Slice],
    began: Instant,
}

impl BatchPriority {
    pub(super) fn add_request(&self, key: SliceKey) -> WaitingRequest<'_> {
        self.0.send_modify(|demand| *demand.waiting.entry(key).or_default() += 1);
        WaitingRequest { priority: self, key }
    }

    pub(super) fn add_batch<'a>(&'a self, ranges: &'a [Slice]) -> RunningBatch<'a> {
        self.0.send_modify(|demand| demand.sending.extend(ranges));
        RunningBatch { priority: self, ranges, began: Instant::now() }
    }
}

impl RunningBatch<'_> {
    /// Waits while requests wait for other batches, but none for this one.
    pub(super) async fn give_way(&self) {
        let may_go = |it: &Demand| it.waits_for(self.ranges) || !it.waits_for(&it.sending);
        let mut demand = self.priority.0.subscribe();
        drop(timeout_at(self.began + GIVE_WAY_FOR, demand.wait_for(may_go)).await);
    }
}

impl Demand {
    fn waits_for(&self, ranges: &[Slice]) -> bool {
        ranges.iter().any(|range| self.waiting.range(range.first()..=range.last()).next().is_some())
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.priority.0.send_modify(|demand| {
            if let Entry::Occupied(mut count) = demand.waiting.entry(self.key) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        });
    }
}

impl Drop for RunningBatch<'_> {
    fn drop(&mut self) {
        self.priority.0.send_modify(|it| it.sending.retain(|range| !self.ranges.contains(range)));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_batch_stands_back_only_for_an_awaited_one_and_not_for_ever() {
        let priority = BatchPriority::default();
        let ranges = [1, 2].map(|key| [Slice::new(SliceKey(key), SliceKey(key)).unwrap()]);
        let [first, second] = ranges.each_ref().map(|ranges| priority.add_batch(ranges));
        let goes = |batch: &RunningBatch<'_>| batch.give_way().now_or_never().is_some();

        let _outside = priority.add_request(SliceKey(3));
        assert!(goes(&first) && goes(&second));
        let _for_first = priority.add_request(SliceKey(1));
        assert!(goes(&first) && !goes(&second));
        let for_second = priority.add_request(SliceKey(2));
        assert!(goes(&second));
        drop(for_second);
        assert!(!goes(&second));
        tokio::time::advance(GIVE_WAY_FOR).await;
        assert!(goes(&second));
    }
}
