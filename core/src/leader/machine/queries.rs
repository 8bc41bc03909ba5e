//! Reads the leader's soft state for status pages, metrics and alarms. Nothing here decides
//! anything.

use std::collections::BTreeMap;

use crate::balance::hot_keys::HotRange;
use crate::balance::sizes::MetricValues;
use crate::leader::brake::Hold;
use crate::leader::caller_reports::CallerTotals;
use crate::leader::hints::Hint;
use crate::leader::machine::Leader;
use crate::leader::performance::TaskPerformance;
use crate::log::state::ClusterState;
use crate::model::load::Load;
use crate::model::name::JobName;
use crate::model::sockets::TaskSockets;
use crate::model::task::SessionId;
use crate::model::time::Time;

impl Leader {
    /// Returns the hottest parts of a job and its total load. The parts are keys if tasks or
    /// callers report any, and slices otherwise.
    pub fn hottest(
        &self,
        state: &ClusterState,
        job: &JobName,
        limit: usize,
    ) -> (Vec<HotRange>, Load) {
        match (self.jobs.get(job), state.job(job)) {
            (Some(leader), Ok(job)) => leader.loads.hottest(&job.assignment, limit),
            _ => Default::default(),
        }
    }

    /// Returns the load of a task, as of the last round.
    pub fn load_of(&self, job: &JobName, session: SessionId) -> Load {
        self.jobs.get(job).map(|leader| leader.loads.load_of(session)).unwrap_or_default()
    }

    /// Returns true if the load of a task rests on too few requests to tell it from chance.
    pub fn has_too_few_requests(&self, job: &JobName, session: SessionId) -> bool {
        self.jobs.get(job).is_some_and(|leader| leader.loads.has_too_few_requests(session))
    }

    /// Returns a task's recent latency and failure rate, and the resulting limit.
    pub fn performance_of(&self, job: &JobName, session: SessionId) -> TaskPerformance {
        self.jobs.get(job).map(|leader| leader.performance.of(session)).unwrap_or_default()
    }

    /// Returns true if a task is connected to this node.
    pub fn is_connected(&self, job: &JobName, session: SessionId) -> bool {
        self.jobs.get(job).is_some_and(|leader| leader.failures.liveness.is_connected(session))
    }

    /// Returns true if a task has lost its connection or fallen silent. A task that a new leader
    /// has yet to hear from is neither connected nor away.
    pub fn is_away(&self, job: &JobName, session: SessionId) -> bool {
        self.jobs.get(job).is_some_and(|leader| leader.failures.liveness.is_away(session))
    }

    /// Iterates over the tasks of one job whose servers are unhealthy.
    pub fn unhealthy_in(&self, job: &JobName) -> impl Iterator<Item = SessionId> {
        self.jobs.get(job).into_iter().flat_map(|leader| leader.health.unhealthy())
    }

    /// Returns the metrics of a task, as of the job's last round.
    pub fn metrics_of(&self, job: &JobName, session: SessionId) -> MetricValues {
        self.jobs.get(job).map(|leader| leader.loads.sizes.of_task(session)).unwrap_or_default()
    }

    /// Returns the open sockets of each task of a job that has any, as of the newest reports.
    pub fn sockets(&self, now: Time, job: &JobName) -> BTreeMap<SessionId, TaskSockets> {
        self.jobs.get(job).map(|leader| leader.loads.sockets(now)).unwrap_or_default()
    }

    /// Returns the hints of each job that has any.
    pub fn hints(&self) -> impl Iterator<Item = (&JobName, &[Hint])> {
        let all = self.jobs.iter().map(|(job, leader)| (job, leader.loads.hints.hints()));
        all.filter(|(_, hints)| !hints.is_empty())
    }

    /// Returns the tasks of each job whose servers are unhealthy.
    pub fn unhealthy_tasks(&self) -> BTreeMap<JobName, Vec<SessionId>> {
        let jobs = self.jobs.iter();
        jobs.map(|(job, leader)| (job.clone(), leader.health.unhealthy().collect())).collect()
    }

    /// Returns the hold of a job's brake, if there is one.
    pub fn brake_hold(&self, job: &JobName) -> Option<&Hold> {
        self.jobs.get(job)?.failures.liveness.hold()
    }

    /// Returns all holds in progress.
    pub fn brake_holds(&self) -> impl Iterator<Item = (&JobName, &Hold)> {
        self.jobs.iter().filter_map(|(job, leader)| Some((job, leader.failures.liveness.hold()?)))
    }

    /// Returns the totals of the callers' load reports for each job, as of its last round.
    pub fn all_caller_totals(&self) -> impl Iterator<Item = (&JobName, &CallerTotals)> {
        self.jobs.iter().map(|(job, leader)| (job, &leader.loads.caller_reports.totals))
    }

    /// Returns the totals of the callers' load reports for a job, as of its last round.
    pub fn caller_totals(&self, job: &JobName) -> Option<&CallerTotals> {
        Some(&self.jobs.get(job)?.loads.caller_reports.totals)
    }
}
