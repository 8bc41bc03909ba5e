//! The load that callers offered to tasks, beside the load that the tasks counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::balance::load_table::{LoadTable, OfferedLoad};
use crate::leader::caller_reports::{CallerReport, SIGNIFICANT_REQUESTS, requests};
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::session_index::PerSession;
use crate::model::task::SessionId;

/// The total load offered by callers, by slice of an assignment.
pub(super) struct OfferedSums {
    slices: Vec<OfferedSum>,
    /// The load offered to all slices.
    pub(super) load: Load,
    /// The load of failed requests.
    pub(super) failed: Load,
    /// The shortest window of a report.
    window: Duration,
}

#[derive(Clone, Copy, Default)]
struct OfferedSum {
    load: Load,
    /// Whether a report covers several slices at once, so that its load cannot be attributed.
    is_ambiguous: bool,
}

impl OfferedSums {
    /// Adds up reports.
    pub(super) fn of<'a>(
        assignment: &Assignment,
        reports: impl Iterator<Item = &'a CallerReport>,
    ) -> Self {
        let slices = vec![OfferedSum::default(); assignment.slices.count()];
        let load = Load::ZERO;
        let failed = Load::ZERO;
        let mut sums = Self { slices, load, failed, window: Duration::MAX };
        for report in reports {
            sums.window = sums.window.min(report.window);
            for part in &report.slices {
                sums.load += part.load;
                sums.failed += part.failed;
                let first = assignment.slices.index_of(part.slice.first());
                if assignment.slices.slice_at(first).contains(part.slice.last()) {
                    sums.slices[first].load += part.load;
                } else {
                    let last = assignment.slices.index_of(part.slice.last());
                    sums.slices[first..=last].iter_mut().for_each(|sum| sum.is_ambiguous = true);
                }
            }
        }
        sums
    }

    /// Returns the load offered to each slice with a known load.
    pub(super) fn known<'a>(
        &'a self,
        assignment: &'a Assignment,
    ) -> impl Iterator<Item = OfferedLoad> {
        let known = assignment.slices.iter().zip(&self.slices).filter(|(_, sum)| !sum.is_ambiguous);
        known.map(|((slice, assigned), sum)| {
            let replicas = assigned.replicas.as_slice();
            let each = sum.load.each_of(replicas.len());
            OfferedLoad { slice, load: sum.load, per_replica: each, window: self.window }
        })
    }

    /// Compares each task's report with the load that callers offered to it.
    pub(super) fn compare(&self, assignment: &Assignment, table: &LoadTable) -> LoadComparisons {
        debug_assert_eq!(
            self.slices.len(),
            assignment.slices.count(),
            "the sums are for these slices"
        );
        let mut tasks: PerSession<Option<LoadComparison>> =
            table.newest().map(|report| (report.session, None)).collect();
        let mut served = table.served(assignment).into_iter();
        for ((_, assigned), sum) in assignment.slices.iter().zip(&self.slices) {
            let replicas = assigned.replicas.as_slice();
            let each = sum.load.each_of(replicas.len());
            for (replica, served) in replicas.iter().zip(&mut served) {
                let Some((served, task)) = served.zip(tasks.get_mut(replica.session)) else {
                    continue;
                };
                let task = task.get_or_insert_default();
                task.has_counted |= served.load > Load::ZERO;
                if !sum.is_ambiguous {
                    task.served += served.load;
                    task.offered += each;
                    task.is_significant =
                        requests(task.offered, self.window) >= SIGNIFICANT_REQUESTS;
                }
            }
        }
        LoadComparisons(
            tasks.iter().filter_map(|(session, task)| Some((session, (*task)?))).collect(),
        )
    }
}

/// A task's own count and the callers' count, on the slices where both are known.
#[derive(Clone, Copy, Debug, Default)]
struct LoadComparison {
    served: Load,
    offered: Load,
    /// Whether callers offered enough requests for a comparison.
    is_significant: bool,
    /// Whether the task counted anything on any of its slices.
    has_counted: bool,
}

/// The comparison for each task with a report.
pub(super) struct LoadComparisons(BTreeMap<SessionId, LoadComparison>);

impl LoadComparisons {
    /// Returns whether at least half of the tasks that count agree with their callers within a
    /// quarter. Only tasks with enough requests are considered. Returns `None` if there is no such
    /// task.
    pub(super) fn units_agree(&self) -> Option<bool> {
        let significant = || self.0.values().filter(|task| task.has_counted && task.is_significant);
        let agreeing = significant().filter(|task| {
            let served = u128::from(task.served.milli());
            let offered = u128::from(task.offered.milli());
            served * 5 >= offered * 4 && served * 4 <= offered * 5
        });
        significant().next().map(|_| agreeing.count() * 2 >= significant().count())
    }

    /// Returns the tasks that count nothing.
    pub(super) fn silent(&self) -> BTreeSet<SessionId> {
        self.sessions(|task| !task.has_counted)
    }

    /// Returns the tasks that report far more load than other tasks, and than callers offered to
    /// them.
    pub(super) fn suspects(&self) -> BTreeSet<SessionId> {
        let total: Load = self.0.values().map(|task| task.served).sum();
        let others = (self.0.len() as u64).saturating_sub(1).max(1);
        self.sessions(|task| {
            let mean = total.saturating_sub(task.served).milli() / others;
            let served = task.served.milli();
            served > mean.saturating_mul(SUSPECT_TIMES)
                && served > task.offered.milli().saturating_mul(SUSPECT_OVER_OFFERED)
        })
    }

    fn sessions(&self, wanted: impl Fn(&LoadComparison) -> bool) -> BTreeSet<SessionId> {
        self.0.iter().filter(|(_, task)| wanted(task)).map(|(session, _)| *session).collect()
    }
}

/// A task is suspect if it reports more than this multiple of the mean of the others.
const SUSPECT_TIMES: u64 = 100;
/// A suspect task must also report more than this multiple of the load offered by callers.
const SUSPECT_OVER_OFFERED: u64 = 10;
