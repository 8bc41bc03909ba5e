//! Collects the tasks' load reports on the leader, until the next balancing round reads them.
//!
//! A task's own count can mislead: an overloaded task counts only the requests that it accepted,
//! and a server without the library counts nothing. So callers may report the load that they
//! *offered*, and the table corrects the tasks' figures with it (`caller_reports` works out the
//! corrections).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Add;
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::load::Load;
use crate::model::report::{CheckedReport, HotKey, Report, Size, merge_by_key};
use crate::model::session_index::PerSession;
use crate::model::slice::Slice;
use crate::model::task::SessionId;

/// The reports since the last balancing round. Soft state: a new leader starts without any, and has
/// caught up after one reporting period.
#[derive(Clone, Debug, Default)]
pub struct LoadTable {
    reports: BTreeMap<SessionId, VecDeque<Report>>,
    /// The corrections that apply to these reports.
    pub(crate) corrections: LoadCorrections,
}

/// Corrections to the tasks' reports, based on the load offered by callers.
#[derive(Clone, Debug, Default)]
pub struct LoadCorrections {
    /// The load offered to each replica of a slice, sorted, without overlap.
    pub offered: Vec<OfferedLoad>,
    /// Hot keys according to callers, sorted.
    pub hot: Vec<HotKey>,
    /// Tasks whose reports count only up to the load offered by callers.
    pub suspects: BTreeSet<SessionId>,
    /// Tasks that report in another unit than the rest, each with the scale to apply.
    pub other_units: BTreeMap<SessionId, UnitScale>,
    /// Tasks that count nothing at all, such as servers without the library. On their slices only
    /// the callers' reports count.
    pub silent: BTreeSet<SessionId>,
}

/// The conversion of a load in another unit: `of` in the report counts as `counts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnitScale {
    /// The converted load.
    pub counts: Load,
    /// The reported load.
    pub of: Load,
}

impl UnitScale {
    /// Converts a load.
    pub fn apply(self, load: Load) -> Load {
        load.share(self.counts.milli().into(), self.of.milli().max(1).into())
    }
}

/// The load offered by callers to a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfferedLoad {
    /// The slice.
    pub slice: Slice,
    /// The total load.
    pub load: Load,
    /// The load of each replica.
    pub per_replica: Load,
    /// The length of the callers' window.
    pub window: Duration,
}

/// The mean load of one replica over a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Measurement {
    /// The length of the period. The longer it is, the less of the load is due to chance.
    pub(crate) window: Duration,
    pub(crate) load: Load,
}

/// A replica whose load is to be found in the reports of its task.
struct ReplicaLookup {
    /// The position among all replicas of the assignment.
    index: usize,
    slice: Slice,
    since: Generation,
}

/// How many reports of a task to keep between rounds. A round is about twice as long as a reporting
/// period, so this many exist only after a failed round.
const REPORTS_MAX: usize = 16;

impl LoadTable {
    /// Adds a report.
    pub fn receive(&mut self, CheckedReport { report, .. }: CheckedReport) {
        let reports = self.reports.entry(report.session).or_default();
        reports.push_back(report);
        reports.drain(..reports.len().saturating_sub(REPORTS_MAX));
    }

    /// Returns true if a task has reported.
    pub fn has_report(&self, session: SessionId) -> bool {
        self.reports.contains_key(&session)
    }

    /// Returns the newest report of each task, in order of their sessions.
    pub fn newest(&self) -> impl Iterator<Item = &Report> {
        self.reports.values().filter_map(VecDeque::back)
    }

    /// Returns what the task of each replica has measured on its slice, in order of the slices and
    /// their replicas. Only windows that began after the task got the slice count.
    pub(crate) fn served(&self, assignment: &Assignment) -> Vec<Option<Measurement>> {
        // Neighbouring slices have different tasks, so going through the slices in order would jump
        // between reports and miss the CPU cache. We first group the replicas by task.
        let empty_list =
            |report: &Report| (report.session, Vec::with_capacity(report.slices.len()));
        let mut lookups: PerSession<Vec<ReplicaLookup>> = self.newest().map(empty_list).collect();
        let mut served = Vec::with_capacity(assignment.slices.count());
        for (slice, assigned) in assignment.slices.iter() {
            for replica in assigned.replicas.as_slice() {
                if let Some(lookups) = lookups.get_mut(replica.session) {
                    lookups.push(ReplicaLookup {
                        index: served.len(),
                        slice,
                        since: replica.since,
                    });
                }
                served.push(None);
            }
        }

        // Both collections have one entry for each task that has reported, in the same order.
        for ((session, lookups), reports) in lookups.iter().zip(self.reports.values()) {
            let scale = self.corrections.other_units.get(&session);
            for (lookup, mean) in lookups.iter().zip(mean_loads(reports, lookups)) {
                let Some(mut measurement) = mean else { continue };
                if let Some(scale) = scale {
                    measurement.load = scale.apply(measurement.load);
                }
                served[lookup.index] = Some(measurement);
            }
        }
        served
    }

    /// Returns the load of each replica of each slice, in order, after the corrections by callers.
    pub(crate) fn measurements(&self, assignment: &Assignment) -> Vec<Option<Measurement>> {
        let mut served = self.served(assignment);
        let LoadCorrections { offered, suspects, silent, .. } = &self.corrections;
        if offered.is_empty() && suspects.is_empty() && silent.is_empty() {
            return served;
        }

        // The offered loads are sorted like the slices, so one pass over both matches them up.
        let mut offered = offered.iter().peekable();
        let mut unread = served.iter_mut();
        for (slice, assigned) in assignment.slices.iter() {
            while offered.next_if(|offered| offered.slice < slice).is_some() {}
            let offered = offered.peek().copied().filter(|offered| offered.slice == slice);
            for (replica, served) in assigned.replicas.as_slice().iter().zip(&mut unread) {
                *served = self.corrected(replica.session, offered, *served);
            }
        }
        served
    }

    /// Corrects what `session` has `served` on a slice by what callers have `offered` to it.
    fn corrected(
        &self,
        session: SessionId,
        offered: Option<&OfferedLoad>,
        served: Option<Measurement>,
    ) -> Option<Measurement> {
        let is_suspect = self.corrections.suspects.contains(&session);
        let is_silent = self.corrections.silent.contains(&session);
        let Some(offered) = offered else {
            return if is_suspect || is_silent { None } else { served };
        };

        let by_callers = Measurement { window: offered.window, load: offered.per_replica };
        match served {
            Some(served) if is_suspect => {
                Some(Measurement { load: served.load.min(by_callers.load), ..served })
            }
            _ if is_silent => Some(by_callers),
            Some(served) if offered.is_beyond(served) => Some(by_callers),
            Some(served) => Some(served),
            // Callers report only their hottest slices, so zero from them means "unknown".
            None if by_callers.load == Load::ZERO => None,
            None => Some(by_callers),
        }
    }

    /// Returns the longest time that any task has measured since the table was cleared.
    pub fn window(&self) -> Duration {
        let spans = self.reports.values();
        spans
            .map(|reports| reports.iter().map(|report| report.window).sum())
            .max()
            .unwrap_or_default()
    }

    /// Returns the hot keys, sorted. The load of a key is the sum over all tasks, or the callers'
    /// value if it is higher. A report without the key counts as zero, so a key that moved half-way
    /// through the round counts half on each task.
    pub fn hot_keys(&self) -> Vec<HotKey> {
        let mut reported = Vec::new();
        for (session, reports) in &self.reports {
            let LoadCorrections { suspects, other_units, .. } = &self.corrections;
            if suspects.contains(session) || other_units.contains_key(session) {
                continue;
            }

            // Each report counts by its share of the task's total time. That total is not zero,
            // because a checked report covers at least a millisecond.
            let span: u128 = reports.iter().map(|report| report.window.as_millis()).sum();
            for report in reports {
                let window = report.window.as_millis();
                reported.extend(report.hot.iter().map(|hot| {
                    let share = u128::from(hot.load.milli()) * window / span;
                    let load = Load::from_milli(u64::try_from(share).expect("no more than it was"));
                    HotKey { load, ..*hot }
                }));
            }
        }

        let mut sum = Vec::new();
        merge_by_key(&mut sum, &reported, Load::add);
        merge_by_key(&mut sum, &self.corrections.hot, Load::max);
        sum
    }

    /// Returns true if any application has reported sizes.
    pub fn has_sizes(&self) -> bool {
        self.reports.values().flatten().any(|report| !report.sizes.is_empty())
    }

    /// Returns the newest size that `session` has reported for `slice`.
    pub fn sizes_of(&self, session: SessionId, slice: Slice) -> Option<&Size> {
        self.reports.get(&session)?.iter().rev().find_map(|report| {
            let at = report.sizes.binary_search_by_key(&slice, |size| size.slice).ok()?;
            report.sizes.get(at)
        })
    }
}

/// Returns the mean load of each of a task's slices, which are in rising order. Only the reports
/// count that began at its generation `since` or later. An earlier report includes time in which
/// the task did not have the slice, so its load would be too low.
fn mean_loads(
    reports: &VecDeque<Report>,
    lookups: &[ReplicaLookup],
) -> impl Iterator<Item = Option<Measurement>> {
    let mut sums = vec![(0, 0); lookups.len()];
    for report in reports {
        let (millis, mut load_of) = (report.window.as_millis(), report.load_cursor());
        for (lookup, (span, area)) in lookups.iter().zip(&mut sums) {
            if report.generation >= lookup.since
                && let Some(load) = load_of(lookup.slice)
            {
                *span += millis;
                *area += u128::from(load.milli()) * millis;
            }
        }
    }

    sums.into_iter().map(|(span, area): (u128, u128)| {
        let load = Load::from_milli(u64::try_from(area.checked_div(span)?).unwrap_or(u64::MAX));
        let window = Duration::from_millis(u64::try_from(span).unwrap_or(u64::MAX));
        Some(Measurement { window, load })
    })
}

/// Callers must exceed a task by this many standard deviations of counting noise to override it.
/// Below that, the larger of the two values would only be the luckier one.
const BEYOND_SIGMAS: u128 = 3;

impl OfferedLoad {
    /// Returns true if each replica was offered more than it `served`, beyond chance. Counts one
    /// unit as one request.
    fn is_beyond(&self, served: Measurement) -> bool {
        let window = self.window.min(served.window).as_millis();
        let count = |load: Load| u128::from(load.milli()) * window / 1_000_000;
        let offered = count(self.per_replica);
        let served = count(served.load);
        let more = offered.saturating_sub(served);

        // The variance of a difference of counts is their sum. We compare squares to avoid taking
        // its root.
        more * more > BEYOND_SIGMAS * BEYOND_SIGMAS * (offered + served).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::assignment::{Replica, SliceAssignment};
    use crate::model::report::tests::{FIVE, hot, report, slice};

    fn holding(slices: &[(Slice, &[Replica])]) -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        for (slice, replicas) in slices {
            let replicas = replicas.iter().copied().collect();
            assignment
                .slices
                .set(*slice, SliceAssignment { replicas, ..SliceAssignment::default() });
        }
        assignment
    }

    impl LoadTable {
        /// Returns the corrected measurement of a task that has held a slice `since` a generation.
        pub(crate) fn measured(
            &self,
            session: SessionId,
            since: Generation,
            slice: Slice,
        ) -> Option<(Duration, Load)> {
            let assignment = holding(&[(slice, &[Replica { session, since }])]);
            self.measurements(&assignment)[0].map(|it| (it.window, it.load))
        }

        /// Returns the load offered by callers to a slice, if known.
        pub(crate) fn offered(&self, slice: Slice) -> Option<Load> {
            let mut offered = self.corrections.offered.iter();
            offered.find(|offered| offered.slice == slice).map(|offered| offered.load)
        }
    }

    #[test]
    fn hot_keys_add_up_over_tasks_and_average_over_windows() {
        let mut table = LoadTable::default();
        let slices = vec![(slice(0, 9), Load::from_milli(1_000))];
        let one = Report { hot: vec![hot(3, 90), hot(7, 30)], ..report(slices) };
        let later = Report { window: FIVE * 2, hot: vec![hot(3, 30)], ..one.clone() };
        let other = Report { session: SessionId(2), hot: vec![hot(3, 500)], ..one.clone() };
        for report in [one, later, other] {
            table.receive(report.try_into().unwrap());
        }
        assert_eq!(table.hot_keys(), [hot(3, 550), hot(7, 10)]);
    }

    #[test]
    fn the_newest_size_counts() {
        let mut table = LoadTable::default();
        let size = |cost| Size { slice: slice(0, 9), metrics: vec![], move_cost: Some(cost) };
        for cost in [5, 7] {
            let report = Report { sizes: vec![size(cost)], ..report(vec![]) };
            table.receive(report.try_into().unwrap());
        }
        table.receive(report(vec![]).try_into().unwrap());
        assert_eq!(table.sizes_of(SessionId(1), slice(0, 9)), Some(&size(7)));
        assert_eq!(table.sizes_of(SessionId(1), slice(0, 8)), None);
        assert_eq!(table.sizes_of(SessionId(2), slice(0, 9)), None);
    }

    #[test]
    fn reports_since_the_last_round_count_by_their_length() {
        let mut table = LoadTable::default();
        table.receive(report(vec![(slice(0, 9), Load::from_milli(70))]).try_into().unwrap());
        let longer =
            Report { window: FIVE * 2, ..report(vec![(slice(0, 9), Load::from_milli(10))]) };
        table.receive(longer.try_into().unwrap());
        let measured = table.measured(SessionId(1), Generation::ZERO, slice(0, 9));
        assert_eq!(measured, Some((FIVE * 3, Load::from_milli(30))));
    }

    #[test]
    fn a_window_that_began_before_the_slice_came_says_nothing_of_it() {
        let mut table = LoadTable::default();
        table.receive(report(vec![(slice(0, 9), Load::ZERO)]).try_into().unwrap());
        assert_eq!(table.measured(SessionId(1), Generation::ZERO.next(), slice(0, 9)), None);
    }

    #[test]
    fn each_replica_gets_the_load_that_its_own_task_measured() {
        let of = |first, last, milli| (slice(first, last), Load::from_milli(milli));
        let mut table = LoadTable::default();
        table.receive(report(vec![of(0, 9, 10), of(20, 29, 12)]).try_into().unwrap());
        let other = Report { session: SessionId(3), ..report(vec![of(0, 9, 30), of(10, 19, 31)]) };
        table.receive(other.try_into().unwrap());
        let [one, silent, three] =
            [1, 2, 3].map(|id| Replica { session: SessionId(id), since: Generation::ZERO });
        let assignment = holding(&[
            (slice(0, 9), &[three, silent, one]),
            (slice(10, 19), &[three]),
            (slice(25, 29), &[one]),
        ]);
        let served = table.served(&assignment);
        let loads: Vec<_> = served.iter().map(|it| it.map(|it| it.load.milli())).collect();
        assert_eq!(loads, [Some(30), None, Some(10), Some(31), Some(6)]);
    }
}
