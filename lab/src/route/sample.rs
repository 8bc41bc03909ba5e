//! The input of the look-up benchmark: an assignment, and the keys to find in it.

use std::sync::Arc;

use mandoline::{Assignment, Generation, SessionId, SliceKey, Task};
use mandoline_core::model::assignment::{Replica, SliceAssignment};
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::TaskInfo;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Number of tasks.
pub(super) const TASKS: u64 = 50;
/// Number of keys: 1 MiB of them, more than fits in the second-level cache.
const KEYS: usize = 1 << 16;

/// A key as the look-ups get it.
pub(super) type LookupKey = [u8; 16];

/// Builds an assignment with random slice boundaries, spread over the tasks.
pub(super) fn assignment(slices: usize) -> Arc<Assignment> {
    let generation = Generation { incarnation: 1, number: 1 };
    let mut prng = SplitMix64::seed_from_u64(slices as u64);
    let mut assignment = Assignment::new("bench".parse().expect("a name"), generation);
    for id in 1..=TASKS {
        let address = format!("10.0.0.{id}:80").parse().expect("an address");
        let info = TaskInfo::new(format!("t{id}").parse().expect("a name"), id, address);
        let task = Task::new(SessionId(id), info);
        assignment.tasks.insert(task.session, Arc::new(task));
    }
    let mut firsts: Vec<u64> = (1..slices).map(|_| prng.next_u64()).chain([0]).collect();
    firsts.sort_unstable();
    firsts.dedup();
    let run = |first| {
        let session = SessionId(1 + prng.random_range(0..TASKS));
        let replicas = [Replica { session, since: generation }].into_iter().collect();
        (SliceKey(first), SliceAssignment { replicas, ..SliceAssignment::default() })
    };
    assignment.slices = SliceMap::from_runs(firsts.into_iter().map(run).collect()).expect("sorted");
    Arc::new(assignment)
}

/// Draws the keys to find.
pub(super) fn keys() -> Vec<LookupKey> {
    let mut prng = SplitMix64::seed_from_u64(7);
    let mut key = || {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&prng.next_u64().to_le_bytes());
        key[8..].copy_from_slice(&prng.next_u64().to_le_bytes());
        key
    };
    (0..KEYS).map(|_| key()).collect()
}
