//! Tasks whose heartbeats reach the leader, but whose callers' requests fail.
//!
//! These alarms never advise a drain. To a caller, a broken task looks like one that is full or has
//! lost its database. A drain of those takes capacity away, or loses state.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{SessionId, TaskInfo};
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use tokio::time::Instant;

use crate::alarms::{AlarmKind, AlarmSubject, Finding};

/// The tasks to which callers get no connection, by the job and the id of each caller. Clones share
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrokenLinks(Arc<Mutex<LinkReports>>);

type LinkReports = BTreeMap<(JobName, u64), LinkReport>;

/// The addresses of the callers that cannot connect to each task, as far as they are known.
pub(super) type UnreachedTasks = BTreeMap<SessionId, Vec<Option<IpAddr>>>;

/// The part of a caller's load report that is about its connections.
#[derive(Debug)]
pub(crate) struct LinkReport {
    caller: u64,
    address: Option<IpAddr>,
    unreached: Vec<SessionId>,
    received: Instant,
    window: Duration,
}

impl From<&pb::Offer> for LinkReport {
    fn from(offer: &pb::Offer) -> Self {
        Self {
            caller: offer.caller,
            address: offer.caller_address.parse().ok(),
            unreached: offer.unreached.iter().take(TASKS_MAX).copied().map(SessionId).collect(),
            received: Instant::now(),
            window: Duration::from_millis(offer.window_ms),
        }
    }
}

impl BrokenLinks {
    /// Takes the report of a caller in place of its last one.
    pub(crate) fn record(&self, job: JobName, report: LinkReport) {
        let key = (job, report.caller);
        let mut reports = self.lock();
        reports.remove(&key);
        if !report.unreached.is_empty() && reports.len() < REPORTS_MAX {
            reports.insert(key, report);
        }
    }

    /// Returns the unreached tasks of each job, and forgets silent callers.
    pub(super) fn by_job(&self) -> BTreeMap<JobName, UnreachedTasks> {
        let mut reports = self.lock();
        reports.retain(|_, report| {
            report.received.elapsed() / REPORT_LIFETIME_WINDOWS < report.window
        });
        let mut jobs: BTreeMap<JobName, UnreachedTasks> = BTreeMap::new();
        for ((job, _), report) in &*reports {
            let tasks = jobs.entry(job.clone()).or_default();
            for session in &report.unreached {
                tasks.entry(*session).or_default().push(report.address);
            }
        }
        jobs
    }

    fn lock(&self) -> MutexGuard<'_, LinkReports> {
        lock(&self.0)
    }
}

/// Returns a finding for each task with heartbeats, if callers cannot connect to the task or avoid
/// it. Broken links come first, because an alarm shows only its first finding.
pub(super) fn failing_tasks(
    assignment: &Assignment,
    unreached: &UnreachedTasks,
    avoided: &BTreeMap<SessionId, usize>,
    sends_heartbeats: impl Fn(&SessionId) -> bool,
) -> Vec<Finding> {
    let only_avoided = avoided.keys().filter(|session| !unreached.contains_key(session));
    let finding = |session: &SessionId| {
        let task = &assignment.tasks.get(session)?.info;
        if !sends_heartbeats(session) {
            return None;
        }
        let (what, advice) = match unreached.get(session) {
            Some(callers) => describe_link(task, callers),
            None => describe_errors(task, avoided[session]),
        };
        let about = AlarmSubject::Job(assignment.job.clone());
        let detail = task.name.to_string();
        Some(Finding { kind: AlarmKind::TasksFailing, about, detail, what, advice })
    };
    unreached.keys().chain(only_avoided).filter_map(finding).collect()
}

fn describe_link(task: &TaskInfo, callers: &[Option<IpAddr>]) -> (String, String) {
    let TaskInfo { name, address, .. } = task;
    let from = callers.iter().flatten().min();
    let from = from.map_or_else(|| "an unknown address".to_owned(), IpAddr::to_string);
    let who = match callers.len() {
        1 => format!("the caller at {from}"),
        count => format!("{count} callers, one at {from},"),
    };
    (
        format!("{who} failed to connect to {name}, though the leader gets that task's heartbeats"),
        format!(
            "check the network from {from} to {address}. If it works, check that {name} accepts connections there, and its certificate"
        ),
    )
}

fn describe_errors(task: &TaskInfo, callers: usize) -> (String, String) {
    let name = &task.name;
    (
        format!("requests to {name} fail for {callers} callers, though it sends heartbeats"),
        format!(
            "read the log of {name}. If it is overloaded, add tasks or give it a lower capacity. Also check what it depends on, such as a database"
        ),
    )
}

/// A few tasks of each caller are enough to find the fault.
const TASKS_MAX: usize = 16;
/// The most reports of all jobs, some megabytes. Further callers are not named.
const REPORTS_MAX: usize = 20_000;
/// A report counts for this many of its windows, like the load in it.
const REPORT_LIFETIME_WINDOWS: u32 = 3;

#[cfg(test)]
mod tests {
    use mandoline_core::model::spec::Consistency;

    use super::*;
    use crate::incidents::tests::{applied, kv};

    #[tokio::test(start_paused = true)]
    async fn a_broken_link_is_named_until_its_caller_connects_or_is_gone() {
        let (_, state) = applied(Consistency::Affinity, 0, vec![]);
        let links = BrokenLinks::default();
        let report = |caller, unreached| {
            let caller_address = format!("10.0.0.{caller}");
            let offer =
                pb::Offer { caller, caller_address, unreached, window_ms: 1_000, ..<_>::default() };
            links.record(kv(), LinkReport::from(&offer));
        };
        let found = |sends_heartbeats: bool| {
            let unreached = links.by_job().remove(&kv()).unwrap_or_default();
            let avoided = [(SessionId(1), 2)].into();
            failing_tasks(&state.jobs[&kv()].assignment, &unreached, &avoided, |_| sends_heartbeats)
        };
        let check = |what: &str, advice: &str| {
            let [found] = &found(true)[..] else { panic!("not one finding for {what}") };
            assert!(found.what.starts_with(what) && found.advice.contains(advice), "{found:?}");
            assert!(!found.advice.contains("drain") && !found.advice.contains("restart"));
        };
        report(7, vec![1, 99]);
        report(8, vec![1]);
        check("2 callers, one at 10.0.0.7, failed to connect to a", "from 10.0.0.7 to a:1");
        assert_eq!(found(false), [], "the task may be dead");
        report(7, vec![]);
        check("the caller at 10.0.0.8 failed to connect to a", "from 10.0.0.8 to a:1");
        tokio::time::advance(Duration::from_secs(3)).await;
        check("requests to a fail for 2 callers", "add tasks");
    }
}
