//! Measures of an assignment under a load: its balance, and the share of the load that it moved.

use std::collections::BTreeMap;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::load::Load;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::SessionId;

use crate::percentile::Percentiles;

/// The measures of one round, or their percentiles over all rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measures<T> {
    /// The hottest task's load above the mean, in relation to the hint.
    pub over: T,
    /// The coldest task's load below the mean, in relation to the hint.
    pub under: T,
    /// The share of the load that is new on its task. In a slice with r replicas, each new one
    /// counts 1/r.
    pub churn: T,
    /// The time for the plan, in milliseconds of one processor.
    pub ms: T,
}

/// The measures of one planner over all rounds.
pub type PlannerSummary = Measures<Percentiles>;

impl PlannerSummary {
    pub(in crate::chaos) fn of(rounds: &[Measures<f64>]) -> Self {
        let of = |field: fn(&Measures<f64>) -> f64| {
            Percentiles::of(rounds.iter().map(field).collect()).unwrap_or_default()
        };
        Self {
            over: of(|round| round.over),
            under: of(|round| round.under),
            churn: of(|round| round.churn),
            ms: of(|round| round.ms),
        }
    }
}

/// Measures the change from one assignment to another under a load, which lies evenly within its
/// runs of keys. `hint` takes the mean load of a task, and returns the hint in thousandths of a
/// unit.
pub(in crate::chaos) fn measure(
    loads: &SliceMap<Load>,
    before: &Assignment,
    after: &Assignment,
    ms: f64,
    hint: impl FnOnce(f64) -> f64,
) -> Measures<f64> {
    let mut tasks: BTreeMap<SessionId, u64> =
        after.tasks.keys().map(|session| (*session, 0)).collect();
    let mut total = 0;
    let mut moved_load = 0;
    for (run, load) in loads.iter() {
        total += load.milli();
        for (slice, current) in after.slices.touching(run) {
            let range = slice.overlap(run).expect("it touches the run");
            for (slice, earlier) in before.slices.touching(range) {
                let piece = slice.overlap(range).expect("it touches the range");
                let replicas = current.replicas.as_slice();
                let load = load.share(piece.width(), run.width()).milli();
                let each = load / (replicas.len() as u64).max(1);
                for replica in replicas {
                    *tasks.entry(replica.session).or_default() += each;
                    if earlier.replicas.of(replica.session).is_none() {
                        moved_load += each;
                    }
                }
            }
        }
    }
    let mean = total as f64 / (tasks.len() as f64).max(1.0);
    let max_load = tasks.values().copied().max().unwrap_or(0);
    let min_load = tasks.values().copied().min().unwrap_or(0);
    let hint = hint(mean);
    Measures {
        over: (max_load as f64 - mean).max(0.0) / hint,
        under: (mean - min_load as f64).max(0.0) / hint,
        churn: moved_load as f64 / (total as f64).max(1.0),
        ms,
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::assignment::{Replica, SliceAssignment};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::task::{Task, TaskInfo};

    use super::*;

    const HALF: u64 = 1 << 63;

    fn assignment(low: &[u64], high: &[u64]) -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        for session in 1..=3 {
            let name = format!("t{session}").parse().unwrap();
            let info = TaskInfo::new(name, 1, format!("t:{session}").parse().unwrap());
            let session = SessionId(session);
            let task = Task::new(session, info);
            assignment.tasks.insert(session, task.into());
        }
        let (below, above) = Slice::FULL.split_at(SliceKey(HALF)).unwrap();
        for (slice, sessions) in [(below, low), (above, high)] {
            let since = Generation::ZERO;
            let replica = |id: &u64| Replica { session: SessionId(*id), since };
            let replicas = sessions.iter().map(replica).collect();
            assignment
                .slices
                .set(slice, SliceAssignment { replicas, ..SliceAssignment::default() });
        }
        assignment
    }

    fn weigh(before: &Assignment, after: &Assignment) -> Measures<f64> {
        // The lower half has 600, half of it on each quarter; the upper half has 300.
        let runs = [(0, 300), (HALF / 2, 300), (HALF, 300)];
        let runs = runs.map(|(first, load)| (SliceKey(first), Load::from_milli(load)));
        let loads = SliceMap::from_runs(runs.to_vec()).unwrap();
        measure(&loads, before, after, 0.0, |_| 1_000.0)
    }

    #[test]
    fn a_replica_that_is_new_counts_its_share_of_the_load() {
        let one = assignment(&[1], &[2]);
        let two = assignment(&[1, 3], &[2]);
        let found = weigh(&one, &two);
        // Each of the three tasks has 300. Half of the lower half's 600 is on a new task.
        let expected = Measures { over: 0.0, under: 0.0, churn: 300.0 / 900.0, ms: 0.0 };
        assert_eq!(found, expected);
        assert_eq!(weigh(&two, &one).churn, 0.0);
    }

    #[test]
    fn over_and_under_are_distances_from_the_mean_of_all_tasks() {
        let found = weigh(&assignment(&[1], &[2]), &assignment(&[2], &[1]));
        let expected = Measures { over: 0.3, under: 0.3, churn: 1.0, ms: 0.0 };
        assert_eq!(found, expected);
    }
}
