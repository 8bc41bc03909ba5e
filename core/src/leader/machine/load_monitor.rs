//! The load of a job: the reports of its tasks and callers, and the forecast that rounds are
//! planned with.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::balance::forecast::Forecast;
use crate::balance::hot_keys::{self, HotKeys, HotRange};
use crate::balance::load_table::LoadTable;
use crate::balance::planner::{BalancePolicy, Round};
use crate::balance::sizes::Sizes;
use crate::balance::surge::{Excess, SurgeDetector};
use crate::leader::caller_reports::{CallerReports, CallerTotals};
use crate::leader::hints::HintTracker;
use crate::leader::performance::PerformanceMonitor;
use crate::log::command::Command;
use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::report::CheckedReport;
use crate::model::sockets::{SocketCount, TaskSockets, closed_by_moves, sockets_by_task};
use crate::model::task::SessionId;
use crate::model::time::Time;

/// How often to store loads with the assignment. A new leader starts from loads no older than this,
/// and the log hardly grows.
const STORE_EVERY: Duration = Duration::from_secs(60);
/// Explanations name a surge for this long, in which an operator may wonder about its moves.
const SURGE_SHOWN_FOR: Duration = Duration::from_secs(300);

/// The measured and the forecast load of a job.
#[derive(Clone, Debug)]
pub(super) struct LoadMonitor {
    /// The tasks' reports since the last round.
    table: LoadTable,
    /// Those of the round before, which may have a task's newest report.
    last_table: LoadTable,
    hottest: HotKeys,
    pub(super) caller_reports: CallerReports,
    /// The sockets in the newest report of each task.
    task_sockets: BTreeMap<SessionId, Vec<SocketCount>>,
    forecast: Forecast,
    surges: SurgeDetector,
    last_surge: Option<(Time, Excess)>,
    pub(super) sizes: Sizes,
    pub(super) hints: HintTracker,
    pub(super) next_store: Time,
}

impl LoadMonitor {
    /// Starts from the loads stored with the assignment.
    pub(super) fn new(now: Time, assignment: &Assignment) -> Self {
        Self {
            table: LoadTable::default(),
            last_table: LoadTable::default(),
            hottest: HotKeys::default(),
            caller_reports: CallerReports::new(now),
            task_sockets: BTreeMap::new(),
            forecast: Forecast::new(assignment),
            surges: SurgeDetector::default(),
            last_surge: None,
            sizes: Sizes::default(),
            hints: HintTracker::default(),
            next_store: now + STORE_EVERY,
        }
    }

    /// Takes a task's report.
    pub(super) fn receive(&mut self, report: CheckedReport) {
        self.hottest.note(&report);
        if report.sockets.is_empty() {
            self.task_sockets.remove(&report.session);
        } else {
            self.task_sockets.insert(report.session, report.sockets.clone());
        }
        self.table.receive(report);
    }

    /// Forgets tasks that are gone.
    pub(super) fn sync(&mut self, assignment: &Assignment) {
        self.hottest.sync(assignment);
        self.task_sockets.retain(|session, _| assignment.tasks.contains_key(session));
    }

    /// Returns true if all of these tasks have reported since the last round. Returns false if
    /// there is no report at all.
    pub(super) fn has_reports_of(&self, mut tasks: impl Iterator<Item = SessionId>) -> bool {
        !self.table.window().is_zero() && tasks.all(|session| self.table.has_report(session))
    }

    /// Updates the forecast with the reports since the last round.
    pub(super) fn update_forecast(&mut self, now: Time, assignment: &Assignment) {
        self.caller_reports.weigh(now, assignment, &mut self.table);
        self.forecast.update(assignment, &self.table);
        self.sizes.update(assignment, &self.table);
        self.last_table = std::mem::take(&mut self.table);
        // Until loads are stored, the assignment shows the job as idle.
        let has_stored = assignment.slices.iter().any(|(_, known)| known.load != Load::ZERO);
        if !self.forecast.is_fresh() && !has_stored {
            self.next_store = now;
        }
    }

    /// Returns true if the newest reports, each of about this `window`, show a surge.
    pub(super) fn find_surge(
        &mut self,
        now: Time,
        assignment: &Assignment,
        window: Duration,
    ) -> bool {
        if self.forecast.is_fresh() {
            return false;
        }
        let CallerTotals { suspects, tasks_name_costs, .. } = &self.caller_reports.totals;
        let older = self.last_table.newest().filter(|it| !self.table.has_report(it.session));
        let trusted =
            self.table.newest().chain(older).filter(|report| !suspects.contains(&report.session));
        let mut served = trusted.flat_map(|report| report.slices.iter().copied());
        let mut offered = self.caller_reports.newest_slices(now).filter(|_| !tasks_name_costs);
        let excess =
            Excess::largest(assignment, &self.forecast, [&mut served, &mut offered], window);
        let Some(surge) = self.surges.look(now, excess) else { return false };
        self.last_surge = Some((now, surge));
        true
    }

    /// Returns the last surge with its age, if it is recent.
    pub(super) fn recent_surge(&self, now: Time) -> Option<(Duration, Excess)> {
        let (at, surge) = self.last_surge?;
        Some((now.since(at), surge)).filter(|(age, _)| *age < SURGE_SHOWN_FOR)
    }

    /// Counts a round for the hints.
    pub(super) fn update_hints(&mut self, job: &Job, performance: &PerformanceMonitor) {
        self.hints.end_round(job, &self.forecast, &self.sizes, performance);
    }

    /// Returns the load of a task, as of the last round.
    pub(super) fn load_of(&self, session: SessionId) -> Load {
        self.forecast.load_of_task(session)
    }

    /// Returns true if the load of a task rests on too few requests, as of the last round.
    pub(super) fn has_too_few_requests(&self, session: SessionId) -> bool {
        self.forecast.has_too_few_requests(session)
    }

    /// Returns the sockets that a move of each slice would close, or nothing if there are none.
    pub(super) fn closed_by_moves(&self, now: Time, assignment: &Assignment) -> Vec<u64> {
        let mut sockets = closed_by_moves(assignment, self.caller_reports.sockets(now));
        // A socket through a proxy and a gate is in the reports of both.
        let of_tasks = closed_by_moves(assignment, self.task_sockets.values().flatten());
        sockets.resize(sockets.len().max(of_tasks.len()), 0);
        sockets.iter_mut().zip(of_tasks).for_each(|(sockets, own)| *sockets = own.max(*sockets));
        sockets
    }

    /// Returns the open sockets of each task that has any.
    pub(super) fn sockets(&self, now: Time) -> BTreeMap<SessionId, TaskSockets> {
        let mut tasks = sockets_by_task(self.caller_reports.sockets(now));
        for (session, own) in sockets_by_task(self.task_sockets.values().flatten()) {
            let closing = &mut tasks.entry(session).or_default().closing;
            *closing = own.closing.max(*closing);
        }
        tasks
    }

    /// Returns the hottest parts of the job and its total load. The parts are keys if tasks or
    /// callers report any, and slices otherwise.
    pub(super) fn hottest(&self, assignment: &Assignment, limit: usize) -> (Vec<HotRange>, Load) {
        let CallerTotals { suspects, .. } = &self.caller_reports.totals;
        let offered = self.caller_reports.hot();
        let mut keys = self.hottest.keys(assignment, &offered, suspects, limit);
        hot_keys::add_texts(&mut keys, self.caller_reports.texts());
        if !keys.is_empty() {
            // The total comes from the same reports as the keys. Each key has the greater of two
            // estimates from different windows, so the keys together may exceed both counts.
            let counted = self.hottest.total(suspects).max(self.caller_reports.newest_load());
            return (keys, counted.max(self.hottest.load_of_keys(&offered, suspects)));
        }
        // The forecast is slower than the reports, so the total must be the forecast's too.
        let slices =
            hot_keys::hottest_slices(assignment, |slice| self.forecast.load_of(slice), limit);
        (slices, self.forecast.loads(assignment).into_iter().sum())
    }

    /// Returns a round for this assignment with all loads, and nothing else.
    pub(super) fn round(&self, assignment: &Arc<Assignment>, policy: BalancePolicy) -> Round {
        let (loads, usual) = self.forecast.loads_now_and_usual(assignment);
        let metrics = self.sizes.further(assignment, &policy.spec.metrics);
        Round {
            usual,
            // Tasks that report a metric have something to lose, even without requests.
            fresh: self.forecast.is_fresh() && metrics.is_empty(),
            hot: self.forecast.hot().to_vec(),
            metrics,
            costs: self.sizes.costs(assignment),
            forecast_error: self.forecast.error(),
            surprise: self.forecast.surprise(),
            idle: self.forecast.is_idle(),
            too_few_requests: assignment.tasks.keys().all(|it| self.has_too_few_requests(*it)),
            ..Round::new(Arc::clone(assignment), loads, policy)
        }
    }

    /// Returns the command that stores the loads with the assignment, if that is due and a load has
    /// changed.
    pub(super) fn store(&mut self, now: Time, assignment: &Assignment) -> Option<Command> {
        if now < self.next_store {
            return None;
        }
        self.next_store = now + STORE_EVERY;
        let loads = self.forecast.loads(assignment);
        let mut slices = assignment.slices.iter().zip(&loads);
        let has_changed = slices.any(|((_, assigned), load)| assigned.load != *load);
        let job = assignment.job.clone();
        let base = assignment.generation;
        has_changed.then_some(Command::StoreLoads { job, base, loads })
    }
}
