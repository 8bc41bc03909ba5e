//! Moves slices by pins, and counts the moves that the assignments show.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use mandoline::clerk::Clerk;
use mandoline_core::model::assignment::{Assignment, Replica};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_proto::pb;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::bench::processes::Cluster;

/// Moves slices to other tasks, one after another.
pub(super) struct SliceMover {
    clerk: Clerk,
    /// The interval of moves. `None` for a run without moves.
    every: Option<Duration>,
    due: Instant,
    // The last position, as a share of the key space. Steps by the golden ratio spread evenly, for
    // any number of them.
    at: f64,
    prng: SplitMix64,
    // Pinned slices, the oldest first. Once unpinned, a slice may stay or be moved by the balancer.
    pinned: VecDeque<Slice>,
}

impl SliceMover {
    pub(super) fn new(clerk: &Clerk, moves: u8) -> Self {
        let every = (moves > 0).then(|| Duration::from_secs(1) / u32::from(moves.max(1)));
        let clerk = clerk.clone();
        let prng = SplitMix64::seed_from_u64(1);
        let pinned = VecDeque::new();
        Self { clerk, every, due: Instant::now(), at: 0.0, prng, pinned }
    }

    /// Makes the moves that are due before `end`, then waits until `end`.
    pub(super) async fn until(&mut self, end: Instant, cluster: &Cluster) {
        if let Some(every) = self.every {
            // Skips moves from before the measurement.
            self.due = self.due.max(end - Duration::from_secs(1));
            while self.due < end {
                sleep_until(self.due).await;
                self.due += every;
                // An election or a slow leader reduces the number of moves, and the figures show
                // that.
                let result = timeout(ORDER_WITHIN, self.order(cluster)).await;
                match result {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => eprintln!("a pin failed: {error:#}"),
                    Err(_) => eprintln!("a pin took longer than {ORDER_WITHIN:?}"),
                }
            }
        }
        sleep_until(end).await;
    }

    async fn order(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let leader = cluster.leader(ORDER_WITHIN).await?;
        let mut admin = cluster.admin(leader.index);
        let job = || "kv".to_owned();
        if self.pinned.len() >= PINS {
            let slice = self.pinned.pop_front().map(Into::into);
            admin.unpin_slice(pb::UnpinSliceRequest { job: job(), slice }).await?;
        }
        let (slice, task) = self.next()?;
        let order = pb::PinSliceRequest { job: job(), slice: Some(slice.into()), task };
        // Noted first: the pin may hold even if the response is lost.
        self.pinned.push_back(slice);
        admin.pin_slice(order).await?;
        Ok(())
    }

    /// Chooses the next slice without a pin, and a task that does not own it.
    fn next(&mut self) -> anyhow::Result<(Slice, String)> {
        let assignment = self.clerk.assignment().context("the clerk knows an assignment")?;
        let probe = || {
            self.at = (self.at + 0.618_034) % 1.0;
            let (slice, assigned) = assignment.get(SliceKey((self.at * 2_f64.powi(64)) as u64));
            let is_free = self.pinned.iter().all(|pinned| pinned.overlap(slice).is_none());
            is_free.then_some((slice, assigned))
        };
        let free = std::iter::repeat_with(probe).take(PROBES_MAX).flatten().next();
        let (slice, assigned) =
            free.context("there are too few slices to move: use more --tasks")?;
        let owner = assigned.replicas.as_slice().first().map(|replica| replica.session);
        let others: Vec<_> =
            assignment.tasks.iter().filter(|(session, _)| Some(**session) != owner).collect();
        let chosen = self.prng.random_range(0..others.len().max(1) as u64) as usize;
        let (_, task) = others.get(chosen).context("there is another task")?;
        Ok((slice, task.info.name.to_string()))
    }
}

/// The moves of a second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct MovedSlices {
    pub(super) slices: u64,
    /// Share of all keys, and so of the load: keys are drawn evenly.
    pub(super) share: f64,
}

/// Compares each assignment with the one before.
pub(super) struct MoveCounter {
    moved: Arc<Mutex<MovedSlices>>,
    _watching: JoinSet<()>,
}

impl MoveCounter {
    pub(super) fn new(clerk: &Clerk) -> anyhow::Result<Self> {
        let mut before = clerk.assignment().context("the clerk knows an assignment")?;
        let moved = Arc::<Mutex<MovedSlices>>::default();
        let mut watching = JoinSet::new();
        let mut changes = clerk.changes();
        let sums = Arc::clone(&moved);
        watching.spawn(async move {
            while changes.changed().await.is_ok() {
                let newest = changes.borrow_and_update().clone();
                let Some(newest) = newest else { continue };
                let more = moved_between(&before, &newest);
                let mut sums = sums.lock().unwrap_or_else(PoisonError::into_inner);
                sums.slices += more.slices;
                sums.share += more.share;
                before = newest;
            }
        });
        Ok(Self { moved, _watching: watching })
    }

    pub(super) fn take(&self) -> MovedSlices {
        std::mem::take(&mut *self.moved.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Counts the slices with another owner, and adds up their keys.
fn moved_between(before: &Assignment, after: &Assignment) -> MovedSlices {
    let owner = |replicas: &[Replica]| replicas.first().map(|r| r.session);
    let mut moved = MovedSlices::default();
    for (slice, assigned) in after.slices.iter() {
        let new_owner = owner(assigned.replicas.as_slice());
        let other = before
            .slices
            .touching(slice)
            .filter(|(_, was)| new_owner.is_some() && owner(was.replicas.as_slice()) != new_owner)
            .filter_map(|(was, _)| was.overlap(slice));
        let share: f64 = other.map(width).sum();
        moved.slices += u64::from(share > 0.0);
        moved.share += share;
    }
    moved
}

/// Returns a slice's share of all keys.
pub(super) fn width(slice: Slice) -> f64 {
    slice.width() as f64 / 2_f64.powi(64)
}

/// Number of pinned slices. Small, so that there is always another slice to move.
const PINS: usize = 20;
/// Timeout of a move; the next ones wait meanwhile.
const ORDER_WITHIN: Duration = Duration::from_secs(1);
/// How many positions to try for a slice without a pin.
const PROBES_MAX: usize = 1_000;
