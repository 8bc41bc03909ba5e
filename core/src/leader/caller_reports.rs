//! Load reports of callers, and corrections to the load reports of tasks.
//!
//! A task counts only the requests it takes. Only callers know of requests that were refused or
//! never arrived. They report the load offered to each slice, so an overloaded task does not pass
//! for a merely busy one.
//!
//! All reports of a caller since the last round add up. If there is none, its newest one counts.
//!
//! Callers count requests, but a task may count something else. So the callers' reports correct a
//! task's only if at least half of the tasks agree with them within a quarter. They have two uses
//! then:
//!
//! * If callers offered clearly more than a task served, the callers' value counts. Differences
//!   within chance are ignored, because the larger of two noisy values would be no better.
//! * If a task reports implausibly much load, its report counts only up to the callers' value.
//!
//! Tasks without reports by callers are compared with other tasks (`unit_mismatch`).
//!
//! A task is *silent* if it counts nothing although requests are sent to it, such as a server
//! registered by an agent. On its slices only the callers' reports count, however few requests they
//! have.

mod report_sum;
mod comparison;
pub mod key_counts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Add, Deref};
use std::time::Duration;

use crate::balance::load_table::{LoadCorrections, LoadTable};
use crate::balance::unit_mismatch::find_unit_mismatches;
use crate::leader::brake::CallerVerdict;
use crate::leader::caller_reports::comparison::OfferedSums;
use crate::leader::caller_reports::report_sum::ReportSum;
use crate::model::answers::CallerAnswers;
use crate::model::assignment::Assignment;
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::load::Load;
use crate::model::report::{
    HotKey, ReportError, check_hot, check_sockets, check_window, merge_by_key, out_of_order,
};
use crate::model::slice::Slice;
use crate::model::sockets::SocketCount;
use crate::model::spec::Ratio;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// The most callers of a job that can report, as many as watchers of a node.
pub const CALLERS_MAX: usize = 20_000;
/// The most slices in one report, 200 KB on the wire. Callers report the heaviest. Slices left out
/// count as not offered, which does no harm.
pub const CALLER_SLICES_MAX: usize = 4_096;
/// The most texts of keys to keep of one report. `mandoline hot` shows as many keys.
pub const CALLER_TEXTS_MAX: usize = 20;
/// The most ejected tasks in one report. If more tasks fail together, the fault lies elsewhere.
pub const AVOIDED_MAX: usize = 256;
/// The most slices in the newest reports for one job, 48 MB. The sums of a round may have as many.
const SLICES_MAX: usize = 1_500_000;
/// A caller is forgotten after this many of its windows without a report.
const WINDOWS_KEPT: u32 = 3;
/// The requests that a task must have had for a comparison of its counts, in millionths.
const SIGNIFICANT_REQUESTS: u64 = 20_000_000;
/// A task counts as failing if more than this share of its requests fails. An overloaded task that
/// still lives fails less often.
const FAILING_SHARE: Ratio = Ratio::percent(90);

/// The identity of a caller, drawn at its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerId(pub u64);

/// The load offered by one caller to tasks over a window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerReport {
    /// The caller.
    pub caller: CallerId,
    /// The length of the window.
    pub window: Duration,
    /// The load by slice, sorted, without overlap.
    pub slices: Vec<CallerLoad>,
    /// The hottest keys, sorted.
    pub hot: Vec<HotKey>,
    /// The texts of some hot keys, for people.
    pub texts: Vec<(SliceKey, KeyText)>,
    /// Tasks that the caller has ejected because their requests fail, sorted.
    pub avoided: Vec<SessionId>,
    /// The caller does not know which of its requests failed.
    pub lacks_outcomes: bool,
    /// The sockets that are open through the caller.
    pub sockets: Vec<SocketCount>,
    /// Some of the answers that the caller got, if it times them.
    pub answers: CallerAnswers,
}

/// The load offered by one caller to a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerLoad {
    /// The slice.
    pub slice: Slice,
    /// The load of all requests, served or not.
    pub load: Load,
    /// The load of failed requests.
    pub failed: Load,
}

/// Why a caller's report was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerReportError {
    /// The report has a fault that a task's report may have too.
    #[error(transparent)]
    Report(#[from] ReportError),
    /// There are too many slices.
    #[error("the load report has {0} slices: send the {CALLER_SLICES_MAX} heaviest")]
    Many(usize),
    /// There are too many ejected tasks, or they are out of order.
    #[error(
        "the load report lists {0} ejected tasks: list at most {AVOIDED_MAX}, each once and in order"
    )]
    Avoided(usize),
    /// More load failed than was offered.
    #[error("more load of {0} failed than was offered")]
    Failed(Slice),
}

/// Why a valid report of a caller was refused. The previous report stays in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerLimitError {
    /// Too many callers report for the job.
    #[error(
        "{CALLERS_MAX} callers already report load for this job: let fewer report, one in ten is enough"
    )]
    Callers,
    /// All reports for the job together have too many slices.
    #[error(
        "callers already report {SLICES_MAX} slices for this job: let fewer report, one in ten is enough"
    )]
    Slices,
}

impl CallerReport {
    /// Creates the report of a caller that has sent nothing.
    pub const fn empty(caller: CallerId, window: Duration) -> Self {
        Self {
            caller,
            window,
            slices: Vec::new(),
            hot: Vec::new(),
            texts: Vec::new(),
            avoided: Vec::new(),
            lacks_outcomes: false,
            sockets: Vec::new(),
            answers: CallerAnswers::EMPTY,
        }
    }

    /// Returns the number of entries that the leader has to keep.
    const fn entries(&self) -> usize {
        self.slices.len() + self.sockets.len()
    }

    /// Checks the limits and the order of a report.
    pub fn check(&self) -> Result<(), CallerReportError> {
        check_window(self.window)?;
        if self.slices.len() > CALLER_SLICES_MAX {
            return Err(CallerReportError::Many(self.slices.len()));
        }
        if let Some(at) = out_of_order(self.slices.iter().map(|part| part.slice)) {
            return Err(ReportError::Order(at).into());
        }
        if let Some(part) = self.slices.iter().find(|part| part.failed > part.load) {
            return Err(CallerReportError::Failed(part.slice));
        }
        let is_sorted = self.avoided.is_sorted_by(|a, b| a < b);
        if self.avoided.len() > AVOIDED_MAX || !is_sorted {
            return Err(CallerReportError::Avoided(self.avoided.len()));
        }
        check_sockets(&self.sockets)?;
        Ok(check_hot(&self.hot)?)
    }
}

/// A caller's report that is in order and within its limits. The conversion from [`CallerReport`]
/// is the only check on the way to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedCallerReport(CallerReport);

impl TryFrom<CallerReport> for CheckedCallerReport {
    type Error = CallerReportError;

    fn try_from(mut report: CallerReport) -> Result<Self, CallerReportError> {
        report.check()?;
        report.texts.truncate(CALLER_TEXTS_MAX);
        Ok(Self(report))
    }
}

impl CheckedCallerReport {
    /// Takes the answers out. They count only once, while the rest stays in force.
    pub(crate) fn take_answers(&mut self) -> CallerAnswers {
        std::mem::take(&mut self.0.answers)
    }
}

impl Deref for CheckedCallerReport {
    type Target = CallerReport;

    fn deref(&self) -> &CallerReport {
        &self.0
    }
}

/// The reports of all callers of a job. Soft state, like the tasks' reports.
#[derive(Clone, Debug, Default)]
pub struct CallerReports {
    callers: BTreeMap<CallerId, ReportingCaller>,
    /// The number of slices in the newest reports, and in the sums.
    slices: usize,
    summed_slices: usize,
    last_round: Time,
    /// The totals, as of the last round.
    pub totals: CallerTotals,
}

#[derive(Clone, Debug)]
struct ReportingCaller {
    newest: CallerReport,
    received: Time,
    since_round: ReportSum,
}

impl ReportingCaller {
    /// Returns the newest report, unless the caller has been silent for too long.
    fn in_force(&self, now: Time) -> Option<&CallerReport> {
        (now.since(self.received) < self.newest.window * WINDOWS_KEPT).then_some(&self.newest)
    }

    /// Returns the caller's load in a round of this length that ends now, and begins the next one.
    fn end_round(&mut self, now: Time, round: Duration) -> Option<CallerReport> {
        let sum = std::mem::take(&mut self.since_round);
        if sum.is_empty() {
            self.in_force(now).cloned()
        } else {
            Some(sum.mean(round, &self.newest))
        }
    }
}

/// The totals of all callers' reports, as of the last round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallerTotals {
    /// The number of callers.
    pub callers: usize,
    /// The offered load.
    pub load: Load,
    /// The load of failed requests.
    pub failed: Load,
    /// Tasks that report far more load than callers offered.
    pub suspects: BTreeSet<SessionId>,
    /// Tasks that callers have ejected, each with the number of such callers.
    pub outliers: BTreeMap<SessionId, usize>,
    /// Callers that keep sending keys to the wrong task, each with one such task.
    pub misrouting: BTreeMap<IpAddr, SessionId>,
    /// Whether the tasks count in another unit than the callers.
    pub tasks_name_costs: bool,
}

impl CallerReports {
    /// Starts without reports.
    pub fn new(now: Time) -> Self {
        Self { last_round: now, ..Self::default() }
    }

    /// Takes the report of a caller.
    pub fn receive(
        &mut self,
        now: Time,
        CheckedCallerReport(mut report): CheckedCallerReport,
    ) -> Result<(), CallerLimitError> {
        let known = self.callers.get(&report.caller);
        if self.callers.len() >= CALLERS_MAX && known.is_none() {
            return Err(CallerLimitError::Callers);
        }
        let slices = self.slices - known.map_or(0, |it| it.newest.entries()) + report.entries();
        if slices > SLICES_MAX {
            return Err(CallerLimitError::Slices);
        }

        self.slices = slices;
        let known = self.callers.remove(&report.caller);
        let mut sum = known.map(|known| known.since_round).unwrap_or_default();
        if self.summed_slices + report.slices.len() <= SLICES_MAX {
            self.summed_slices -= sum.slices();
            sum.add(&report);
            self.summed_slices += sum.slices();
        }
        report.texts.iter_mut().for_each(|(_, text)| text.make_private());
        let caller = ReportingCaller { newest: report, received: now, since_round: sum };
        self.callers.insert(caller.newest.caller, caller);
        Ok(())
    }

    /// Compares the callers' reports with those of tasks, and corrects the load table before a
    /// round is planned.
    pub fn weigh(&mut self, now: Time, assignment: &Assignment, table: &mut LoadTable) {
        let reports = self.end_round(now);
        let mut totals = CallerTotals { callers: reports.len(), ..CallerTotals::default() };
        for session in self.callers.values().flat_map(|caller| &caller.newest.avoided) {
            if assignment.tasks.contains_key(session) {
                *totals.outliers.entry(*session).or_default() += 1;
            }
        }
        for report in table.newest() {
            totals.misrouting.extend(report.misrouting.iter().map(|it| (*it, report.session)));
        }

        let mut corrections = LoadCorrections::default();
        if !reports.is_empty() {
            let sums = OfferedSums::of(assignment, reports.iter());
            totals.load = sums.load;
            totals.failed = sums.failed;
            let tasks = sums.compare(assignment, table);
            let offered = || sums.known(assignment);
            match tasks.units_agree() {
                Some(true) => {
                    corrections.offered = offered().collect();
                    corrections.hot = total_hot(reports.iter());
                    corrections.suspects = tasks.suspects();
                    corrections.silent = tasks.silent();
                }
                Some(false) => totals.tasks_name_costs = true,
                // Tasks that count may have another unit, so their reports stay uncorrected.
                None => {
                    let silent = tasks.silent();
                    let is_silent = |key| {
                        let replicas = assignment.get(key).1.replicas.as_slice();
                        replicas.iter().any(|replica| silent.contains(&replica.session))
                    };
                    corrections.offered =
                        offered().filter(|it| is_silent(it.slice.first())).collect();
                    corrections.hot = total_hot(reports.iter());
                    corrections.hot.retain(|hot| is_silent(hot.key));
                    corrections.silent = silent;
                }
            }
        }

        // The remaining tasks can only be compared with each other.
        corrections.other_units = find_unit_mismatches(table.newest());
        corrections.other_units.retain(|session, _| !corrections.suspects.contains(session));
        totals.suspects =
            corrections.suspects.iter().chain(corrections.other_units.keys()).copied().collect();
        table.corrections = corrections;
        self.totals = totals;
    }

    /// Returns the load of each caller since the last round, and forgets silent callers.
    fn end_round(&mut self, now: Time) -> Vec<CallerReport> {
        let round = now.since(std::mem::replace(&mut self.last_round, now));
        let reports = self.callers.values_mut().filter_map(|it| it.end_round(now, round)).collect();
        self.callers.retain(|_, caller| caller.in_force(now).is_some());
        self.slices = self.callers.values().map(|caller| caller.newest.entries()).sum();
        self.summed_slices = 0;
        reports
    }

    /// Returns the loads in the reports of the last window. A slice comes once for each caller.
    pub fn newest_slices(&self, now: Time) -> impl Iterator<Item = (Slice, Load)> {
        let callers =
            self.callers.values().filter(move |it| now.since(it.received) < it.newest.window);
        callers.flat_map(|caller| &caller.newest.slices).map(|part| (part.slice, part.load))
    }

    /// Returns the callers' verdict on each of these sessions. There is none if a task got too few
    /// requests, or if other tasks serve its slices too.
    pub fn verdicts(
        &self,
        now: Time,
        assignment: &Assignment,
        sessions: &BTreeSet<SessionId>,
    ) -> BTreeMap<SessionId, CallerVerdict> {
        let mut sent: BTreeMap<SessionId, (u64, u64)> = BTreeMap::new();
        let reports = self.callers.values().filter_map(|caller| caller.in_force(now));
        let reports = reports.filter(|report| !report.lacks_outcomes);
        for (report, part) in reports.flat_map(|o| o.slices.iter().map(move |part| (o, part))) {
            let (whole, assigned) = assignment.slices.get(part.slice.first());
            let replicas = assigned.replicas.as_slice();
            if !whole.contains(part.slice.last())
                || !replicas.iter().all(|replica| sessions.contains(&replica.session))
            {
                continue;
            }
            for replica in replicas {
                let (all, failed) = sent.entry(replica.session).or_default();
                *all += requests(part.load, report.window);
                *failed += requests(part.failed, report.window);
            }
        }

        let significant = sent.into_iter().filter(|(_, (all, _))| *all >= SIGNIFICANT_REQUESTS);
        significant
            .map(|(session, (all, failed))| {
                let fails = failed > FAILING_SHARE.of(all);
                (session, if fails { CallerVerdict::Failing } else { CallerVerdict::Served })
            })
            .collect()
    }

    /// Returns the hot keys in the callers' newest reports, in order, each with its total load.
    pub fn hot(&self) -> Vec<HotKey> {
        total_hot(self.callers.values().map(|caller| &caller.newest))
    }

    /// Returns the total load in the callers' newest reports.
    pub(crate) fn newest_load(&self) -> Load {
        self.callers.values().flat_map(|caller| &caller.newest.slices).map(|part| part.load).sum()
    }

    /// Returns the counts of sockets in the newest reports, without those of silent callers.
    pub fn sockets(&self, now: Time) -> impl Iterator<Item = &SocketCount> {
        let in_force = self.callers.values().filter_map(move |caller| caller.in_force(now));
        in_force.flat_map(|report| &report.sockets)
    }

    /// Returns the texts of keys in the callers' newest reports.
    pub fn texts(&self) -> impl Iterator<Item = (&SliceKey, &KeyText)> {
        let texts = self.callers.values().flat_map(|caller| &caller.newest.texts);
        texts.map(|(key, text)| (key, text))
    }
}

fn total_hot<'a>(reports: impl Iterator<Item = &'a CallerReport>) -> Vec<HotKey> {
    let named: Vec<HotKey> = reports.flat_map(|report| report.hot.iter().copied()).collect();
    let mut hot = Vec::new();
    merge_by_key(&mut hot, &named, Add::add);
    hot
}

/// Keeps only the heaviest slices, if there are more than a report may have.
pub fn heaviest(mut parts: Vec<CallerLoad>) -> Vec<CallerLoad> {
    if parts.len() > CALLER_SLICES_MAX {
        parts.sort_unstable_by_key(|part| (std::cmp::Reverse(part.load), part.slice));
        parts.truncate(CALLER_SLICES_MAX);
        parts.sort_unstable_by_key(|part| part.slice);
    }
    parts
}

/// Returns the requests in a load over a window, in millionths.
fn requests(load: Load, window: Duration) -> u64 {
    let millis = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
    load.milli().saturating_mul(millis)
}

#[cfg(test)]
mod tests;
