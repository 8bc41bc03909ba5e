//! The application's measurements of slices besides load: other metrics, and the cost of a move.
//!
//! They are soft state like a forecast, and kept over rounds, so a task may skip a report. When a
//! slice is split, its values are divided by width; when slices merge, they are added up. This
//! lasts until the task reports the new slices. Jobs without such reports cost nothing here.

use std::collections::BTreeMap;

use crate::balance::load_table::LoadTable;
use crate::balance::plan::SLICES_MAX;
use crate::balance::planner::MetricLoads;
use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::load::Load;
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;
use crate::model::spec::{METRICS_MAX, Metric};
use crate::model::task::SessionId;

/// The highest cost of moving a slice, so that the costs of all slices add up in a `u64`. In bytes
/// it is 18 TB.
pub const COST_MAX: u64 = u64::MAX / SLICES_MAX as u64;

/// The application's measurements of all slices.
#[derive(Clone, Debug, Default)]
pub struct Sizes {
    known: Option<SliceMap<SliceSize>>,
    /// The metrics of each task at the last update.
    tasks: BTreeMap<SessionId, MetricValues>,
}

/// The value for each metric of the spec, in order.
pub type MetricValues = [Load; METRICS_MAX];

/// The measurements of one slice, over all its replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SliceSize {
    metrics: MetricValues,
    /// The cost of moving one replica, if reported.
    cost: Option<u64>,
}

impl Sizes {
    /// Takes the reports since the last round.
    pub fn update(&mut self, assignment: &Assignment, table: &LoadTable) {
        if self.known.is_some() || table.has_sizes() {
            let known =
                assignment.slices.map(|slice, assigned| self.newest(slice, assigned, table));
            self.tasks.clear();
            for (assigned, size) in assignment.slices.values().zip(known.values()) {
                let replicas = assigned.replicas.as_slice();
                for replica in replicas {
                    let sums = self.tasks.entry(replica.session).or_default();
                    for (sum, value) in sums.iter_mut().zip(size.metrics) {
                        *sum += value.each_of(replicas.len());
                    }
                }
            }
            self.known = Some(known);
        }
    }

    /// Returns the metrics of a task, as of the last update.
    pub fn of_task(&self, session: SessionId) -> MetricValues {
        self.tasks.get(&session).copied().unwrap_or_default()
    }

    /// Returns true if any task has a value for a metric, given by its index in the spec.
    pub fn has_values(&self, metric: usize) -> bool {
        self.tasks.values().any(|values| values[metric] > Load::ZERO)
    }

    /// Returns the loads by metric, each for all slices in order. Metrics without any value are
    /// left out.
    pub fn further(&self, assignment: &Assignment, metrics: &[Metric]) -> Vec<MetricLoads> {
        if self.known.is_none() || metrics.is_empty() {
            return Vec::new();
        }
        let known: Vec<SliceSize> =
            assignment.slices.iter().map(|(slice, _)| self.inherited(slice)).collect();
        let one = |(index, metric): (usize, &Metric)| {
            let loads: Vec<Load> = known.iter().map(|known| known.metrics[index]).collect();
            let any = loads.iter().any(|load| *load > Load::ZERO);
            any.then(|| MetricLoads { name: metric.name.clone(), band: metric.band, loads })
        };
        metrics.iter().take(METRICS_MAX).enumerate().filter_map(one).collect()
    }

    /// Returns the move cost of each slice, in order, or nothing if no cost was reported. A slice
    /// without a value gets the average cost for its width.
    pub fn costs(&self, assignment: &Assignment) -> Vec<u64> {
        if self.known.is_none() {
            return Vec::new();
        }
        let known: Vec<(u128, Option<u64>)> = assignment
            .slices
            .iter()
            .map(|(slice, _)| (slice.width(), self.inherited(slice).cost))
            .collect();
        let reported = || known.iter().filter_map(|(width, cost)| Some((*width, (*cost)?)));
        if reported().next().is_none() {
            return Vec::new();
        }
        let total: u128 = reported().map(|(_, cost)| u128::from(cost)).sum();
        // Widths and the total are up to 2^64, so their product would overflow.
        let width: u128 = reported().map(|(width, _)| width >> 16).sum();
        let usual = |slice: u128| {
            let cost = total * (slice >> 16) / width.max(1);
            u64::try_from(cost).unwrap_or(COST_MAX).min(COST_MAX)
        };
        known.iter().map(|(width, cost)| cost.unwrap_or_else(|| usual(*width))).collect()
    }

    /// Returns the newest reported values of a slice, or else the known ones.
    fn newest(&self, slice: Slice, assigned: &SliceAssignment, table: &LoadTable) -> SliceSize {
        let replicas = assigned.replicas.as_slice();
        let reported = replicas.iter().filter_map(|replica| table.sizes_of(replica.session, slice));
        let mut reporting_replicas = 0;
        let mut newest = SliceSize::default();
        for size in reported {
            reporting_replicas += 1;
            for (sum, load) in newest.metrics.iter_mut().zip(&size.metrics) {
                *sum += *load;
            }
            newest.cost = newest.cost.max(size.move_cost.map(|cost| cost.min(COST_MAX)));
        }
        if reporting_replicas == 0 {
            return self.inherited(slice);
        }
        // Replicas without a report count like the others.
        for sum in &mut newest.metrics {
            *sum = sum.share(replicas.len() as u128, reporting_replicas);
        }
        newest
    }

    /// Returns the known values for the keys of a slice, even if they were in other slices before.
    fn inherited(&self, slice: Slice) -> SliceSize {
        let mut all = SliceSize::default();
        let Some(known) = &self.known else { return all };
        for (part, known) in known.touching(slice) {
            let overlap = part.overlap(slice).map_or(0, Slice::width);
            for (sum, load) in all.metrics.iter_mut().zip(known.metrics) {
                *sum += load.share(overlap, part.width());
            }
            if let Some(cost) = known.cost {
                let share = Load::from_milli(cost).share(overlap, part.width()).milli();
                all.cost = Some(all.cost.unwrap_or(0).saturating_add(share).min(COST_MAX));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::assignment::{Replica, Replicas};
    use crate::model::generation::Generation;
    use crate::model::report::{Report, Size};
    use crate::model::spec::Ratio;

    const WHOLE: &str = "0..ffffffffffffffff";
    const LOW: &str = "0..7fffffffffffffff";
    const HIGH: &str = "8000000000000000..ffffffffffffffff";

    /// Builds an assignment from slices and their sessions.
    fn assignment(slices: &[(&str, &[u64])]) -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        for (slice, sessions) in slices {
            let replica = |id: &u64| Replica { session: SessionId(*id), since: Generation::ZERO };
            let replicas: Replicas = sessions.iter().map(replica).collect();
            let assigned = SliceAssignment { replicas, ..SliceAssignment::default() };
            assignment.slices.set(slice.parse().unwrap(), assigned);
        }
        assignment
    }

    fn table(reported: &[(u64, &str, &[u64], Option<u64>)]) -> LoadTable {
        let mut table = LoadTable::default();
        for (session, slice, metrics, move_cost) in reported {
            let slice = slice.parse().unwrap();
            let metrics = metrics.iter().map(|milli| Load::from_milli(*milli)).collect();
            let generation = Generation::ZERO;
            let window = Duration::from_secs(5);
            let slices = vec![(slice, Load::ZERO)];
            let mut report = Report::new(SessionId(*session), generation, window, slices);
            report.sizes = vec![Size { slice, metrics, move_cost: *move_cost }];
            table.receive(report.try_into().unwrap());
        }
        table
    }

    fn metrics(count: usize) -> Vec<Metric> {
        let metric = |index| Metric { name: format!("m{index}"), band: Ratio::percent(20) };
        (0..count).map(metric).collect()
    }

    fn loads(sizes: &Sizes, assignment: &Assignment, count: usize) -> Vec<Vec<u64>> {
        let further = sizes.further(assignment, &metrics(count));
        further.iter().map(|one| one.loads.iter().map(|load| load.milli()).collect()).collect()
    }

    #[test]
    fn who_says_nothing_asks_nothing() {
        let mut sizes = Sizes::default();
        let halves = assignment(&[(LOW, &[1]), (HIGH, &[2])]);
        sizes.update(&halves, &LoadTable::default());
        assert_eq!(loads(&sizes, &halves, 2), Vec::<Vec<u64>>::new());
        assert_eq!(sizes.costs(&halves), Vec::<u64>::new());
    }

    #[test]
    fn what_was_said_is_kept_until_something_else_is() {
        let mut sizes = Sizes::default();
        let halves = assignment(&[(LOW, &[1]), (HIGH, &[2])]);
        sizes.update(&halves, &table(&[(1, LOW, &[600, 0], None), (2, HIGH, &[200], None)]));
        // The second metric has no values, so it is left out.
        assert_eq!(loads(&sizes, &halves, 2), [[600, 200]]);
        sizes.update(&halves, &LoadTable::default());
        sizes.update(&halves, &table(&[(2, HIGH, &[300, 7], None)]));
        assert_eq!(loads(&sizes, &halves, 2), [[600, 300], [0, 7]]);
        assert_eq!(loads(&sizes, &halves, 1), [[600, 300]], "the spec asks for one only");
    }

    #[test]
    fn splits_share_and_merges_add_up() {
        let mut sizes = Sizes::default();
        let whole = assignment(&[(WHOLE, &[1])]);
        let halves = assignment(&[(LOW, &[1]), (HIGH, &[1])]);
        sizes.update(&whole, &table(&[(1, WHOLE, &[1_000], Some(500))]));
        // A plan may come before the next round. It uses the known values for the current slices.
        assert_eq!(loads(&sizes, &halves, 1), [[500, 500]]);
        assert_eq!(sizes.costs(&halves), [250, 250]);
        sizes.update(&halves, &table(&[(1, HIGH, &[800], Some(300))]));
        assert_eq!(loads(&sizes, &halves, 1), [[500, 800]]);
        assert_eq!((loads(&sizes, &whole, 1), sizes.costs(&whole)), (vec![vec![1_300]], vec![550]));
    }

    #[test]
    fn replicas_that_say_nothing_are_like_those_that_do() {
        let mut sizes = Sizes::default();
        let both = assignment(&[(WHOLE, &[1, 2])]);
        sizes.update(&both, &table(&[(1, WHOLE, &[400], Some(9))]));
        assert_eq!((loads(&sizes, &both, 1), sizes.costs(&both)), (vec![vec![800]], vec![9]));
        let reported = table(&[(1, WHOLE, &[400], Some(9)), (2, WHOLE, &[500], Some(7))]);
        sizes.update(&both, &reported);
        assert_eq!((loads(&sizes, &both, 1), sizes.costs(&both)), (vec![vec![900]], vec![9]));
    }

    #[test]
    fn a_slice_without_a_cost_has_that_of_its_key_space() {
        let mut sizes = Sizes::default();
        let halves = assignment(&[(LOW, &[1]), (HIGH, &[2])]);
        sizes.update(&halves, &table(&[(1, LOW, &[], Some(40))]));
        assert_eq!(sizes.costs(&halves), [40, 40]);
        sizes.update(&halves, &table(&[(1, LOW, &[], Some(u64::MAX)), (2, HIGH, &[], Some(0))]));
        assert_eq!(sizes.costs(&halves), [COST_MAX, 0]);
    }
}
