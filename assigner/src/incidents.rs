//! Incidents: sessions that ended although their tasks did not leave. The cluster recovers within
//! seconds, so an operator who looks later would find no trace of the harm.
//!
//! Each node derives them from the log entries that it applies, so they outlast a change of leader.
//! A lease that ends without a leader counts once its task registers again. Snapshots have no
//! incidents, so a node that starts knows only those after its snapshot. The same holds for the
//! last reports of ended sessions, which say how much each has lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::log::command::{Command, EndReason, LogEntry};
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::reload::siblings;
use mandoline_core::model::task::{SessionId, TASKS_MAX, TaskPhase};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::model::work_report::{LastReport, Losses, StateAtRisk};
use mandoline_core::named_enum;
use mandoline_plumbing::lock::lock;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;

named_enum! {
    /// The kind of an incident.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum IncidentKind {
        /// A task crashed or fell silent. The log has the same entry for both.
        TaskLost = "task_lost",
        /// The lease of a running task ended.
        LeaseEnded = "lease_ended",
    }
}

impl IncidentKind {
    /// Returns what happened to the tasks, as the predicate of a sentence.
    pub(crate) const fn predicate(self) -> &'static str {
        match self {
            Self::TaskLost => "crashed or stopped sending heartbeats",
            Self::LeaseEnded => "stopped serving for lack of a lease",
        }
    }

    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::TaskLost => {
                "read the log of each task. If it did not crash, check its machine and its network to the assigners"
            }
            Self::LeaseEnded => {
                "the tasks run, but got no renewal in time: check the assigners' CPU time and disks, the network to them, and whether the tasks stall"
            }
        }
    }
}

/// A session that has ended although its task did not leave.
#[derive(Clone, Debug)]
pub(crate) struct Incident {
    pub(crate) kind: IncidentKind,
    pub(crate) task: TaskName,
    pub(crate) session: SessionId,
    pub(crate) age: Duration,
}

/// The end of a session.
#[derive(Clone, Debug)]
pub(crate) struct SessionEnd {
    /// `None` if the task has left, or was drained.
    pub(crate) incident: Option<IncidentKind>,
    pub(crate) task: TaskName,
    job: JobName,
    session: SessionId,
    /// By the leader's clock, so an entry that is applied again after a restart keeps its age.
    pub(crate) at: WallTime,
    /// Stands in for the last report of a lost task that carries state. The leader has none if the
    /// task has died together with the leader before it.
    presumed_report: Option<Arc<LastReport>>,
}

impl SessionEnd {
    /// Returns the end that an entry stands for, by the state before the entry.
    pub(crate) fn of(entry: &LogEntry, state: &ClusterState) -> Option<Self> {
        let (job, session, process) = match &entry.command {
            Command::EndSession { job, session, .. } => (job, *session, None),
            Command::Register { job, info, stopped } => (job, (*stopped)?, Some(info.incarnation)),
            _ => return None,
        };
        let assignment = &state.jobs.get(job)?.assignment;
        let task = assignment.tasks.get(&session)?;
        let incident = match entry.command {
            Command::EndSession { reason, .. } if reason != EndReason::Lost => None,
            // Operators may kill a drained task.
            _ if task.phase == TaskPhase::Draining && assignment.has_nothing_for(session) => None,
            _ if process == Some(task.info.incarnation) => Some(IncidentKind::LeaseEnded),
            _ => Some(IncidentKind::TaskLost),
        };
        // If one server of a reload leaves in order, its task stays.
        if incident.is_none() && siblings(assignment, session).next().is_some() {
            return None;
        }
        let at = entry.origin.as_ref()?.at;
        let has_lost_state = incident == Some(IncidentKind::TaskLost)
            && task.info.abilities.state.is_carried_without_store();
        let presumed_report = has_lost_state.then(|| {
            Arc::new(LastReport {
                task: task.info.name.clone(),
                session,
                process: task.info.incarnation,
                is_gate: task.info.abilities.is_gate,
                losses: Losses::default(),
                at_risk: Some(StateAtRisk::default()),
            })
        });
        let task = task.info.name.clone();
        Some(Self { incident, task, job: job.clone(), session, at, presumed_report })
    }

    fn age(&self, now: WallTime) -> Duration {
        time_since(self.at, now)
    }
}

const fn time_since(at: WallTime, now: WallTime) -> Duration {
    Duration::from_millis(now.as_millis().saturating_sub(at.as_millis()))
}

/// The recent incidents of all jobs. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct IncidentLog {
    started: WallTime,
    jobs: Arc<Mutex<BTreeMap<JobName, JobIncidents>>>,
}

#[derive(Debug, Default)]
struct JobIncidents {
    /// Newest first.
    recent: VecDeque<SessionEnd>,
    /// Newest first, each with the time of its entry.
    last_reports: VecDeque<(WallTime, Arc<LastReport>)>,
    counts: IncidentCounts,
}

/// The incidents of a job since this node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncidentCounts {
    /// Tasks that crashed or fell silent.
    pub tasks_lost: u64,
    /// Leases of running tasks that ended.
    pub leases_ended: u64,
}

impl IncidentLog {
    pub(crate) fn new(started: WallTime) -> Self {
        Self { started, jobs: Arc::default() }
    }

    /// Records the end of a session, unless its entry left the session in the state.
    pub(crate) fn record(&self, end: SessionEnd, after: &ClusterState) {
        let job = after.jobs.get(&end.job);
        if job.is_none_or(|job| job.assignment.tasks.contains_key(&end.session)) {
            return;
        }
        let mut jobs = self.lock();
        let JobIncidents { recent, counts, .. } = jobs.entry(end.job.clone()).or_default();
        // Old entries would look like a burst in the metrics after each start.
        if end.at >= self.started {
            match end.incident {
                Some(IncidentKind::TaskLost) => counts.tasks_lost += 1,
                Some(IncidentKind::LeaseEnded) => counts.leases_ended += 1,
                None => {}
            }
        }

        let unexpired = recent.partition_point(|older| older.age(end.at) < SHOWN_FOR);
        recent.truncate(unexpired.min(INCIDENTS_MAX - 1));
        recent.push_front(end);
    }

    /// Keeps the report of an entry, if it has one.
    pub(crate) fn record_last_report(&self, entry: &LogEntry, state: &ClusterState) {
        if let Command::NoteLastReport { job, report } = &entry.command
            && let Some(origin) = &entry.origin
            && state.jobs.contains_key(job)
        {
            let mut jobs = self.lock();
            let reports = &mut jobs.entry(job.clone()).or_default().last_reports;
            let unexpired =
                reports.partition_point(|(at, _)| time_since(*at, origin.at) < SHOWN_FOR);
            reports.truncate(unexpired.min(INCIDENTS_MAX - 1));
            reports.push_front((origin.at, Arc::clone(report)));
        }
    }

    /// Returns the last reports of a job's ended sessions, oldest first, each with its age.
    pub(crate) fn last_reports(
        &self,
        job: &JobName,
        now: WallTime,
    ) -> Vec<(Duration, Arc<LastReport>)> {
        let jobs = self.lock();
        let all = jobs.get(job).into_iter().flat_map(|job| job.last_reports.iter().rev());
        all.map(|(at, report)| (time_since(*at, now), Arc::clone(report))).collect()
    }

    /// Returns what is known of each recently lost task that carries state, without its report.
    pub(crate) fn presumed_reports(&self, job: &JobName) -> Vec<Arc<LastReport>> {
        let jobs = self.lock();
        let all = jobs.get(job).into_iter().flat_map(|job| job.recent.iter().rev());
        all.filter_map(|end| end.presumed_report.clone()).collect()
    }

    /// Forgets the incidents of deleted jobs.
    pub(crate) fn retain_jobs(&self, state: &ClusterState) {
        self.lock().retain(|job, _| state.jobs.contains_key(job));
    }

    pub(crate) fn counts(&self, job: &JobName) -> IncidentCounts {
        self.lock().get(job).map(|job| job.counts).unwrap_or_default()
    }

    /// Returns the incidents of a job within a time before now, newest first.
    pub(crate) fn within(&self, job: &JobName, time: Duration, now: WallTime) -> Vec<Incident> {
        let jobs = self.lock();
        let all = jobs.get(job).into_iter().flat_map(|job| &job.recent);
        let incident = |end: &SessionEnd| {
            let SessionEnd { task, session, .. } = end.clone();
            Some(Incident { kind: end.incident?, task, session, age: end.age(now) })
        };
        all.filter_map(incident).filter(|incident| incident.age < time).collect()
    }

    /// Returns the newest ends of a job's sessions, whatever their cause.
    pub(crate) fn ends(&self, job: &JobName, limit: usize, now: WallTime) -> Vec<SessionEnd> {
        let jobs = self.lock();
        let all = jobs.get(job).into_iter().flat_map(|job| &job.recent);
        all.filter(|end| end.age(now) < SHOWN_FOR).take(limit).cloned().collect()
    }

    /// Describes the recent incidents of a job, kind by kind.
    pub(crate) fn summaries(&self, job: &JobName, now: WallTime) -> Vec<pb::Incidents> {
        let recent = self.within(job, SHOWN_FOR, now);
        let summary = |kind: IncidentKind| {
            let incidents: Vec<_> = recent.iter().filter(|it| it.kind == kind).collect();
            let before_ms = millis(incidents.first()?.age);
            let tasks = task_list(incidents.iter().map(|incident| incident.task.as_str()));
            let count = incidents.len() as u64;
            let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
            let minutes = SHOWN_FOR.as_secs() / 60;
            let what = format!("{tasks} {}, {times} within {minutes} minutes", kind.predicate());
            let advice = kind.advice().to_owned();
            Some(pb::Incidents { name: kind.to_string(), what, advice, count, before_ms })
        };
        IncidentKind::ALL.into_iter().filter_map(summary).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<JobName, JobIncidents>> {
        lock(&self.jobs)
    }
}

/// Names a few tasks, each once, and counts the others.
pub(crate) fn task_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: BTreeSet<&str> = names.into_iter().collect();
    let named = names.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

/// Long enough for a person who was paged to reach a terminal.
pub(crate) const SHOWN_FOR: Duration = Duration::from_secs(15 * 60);
/// A few for each task of the largest job. Beyond that, a job forgets its oldest incident.
const INCIDENTS_MAX: usize = 4 * TASKS_MAX;
/// The names that fit a line.
const NAMES_MAX: usize = 3;

#[cfg(test)]
pub(crate) mod tests {
    use mandoline_core::model::origin::EntryOrigin;
    use mandoline_core::model::spec::{Consistency, JobSpec};
    use mandoline_core::model::task::TaskInfo;

    use super::*;

    pub(crate) fn kv() -> JobName {
        "kv".parse().unwrap()
    }

    pub(crate) const fn at(seconds: u64) -> WallTime {
        WallTime::from_millis(seconds * 1_000)
    }

    pub(crate) fn register(name: &str, process: u64, stopped: Option<u64>) -> Command {
        let address = format!("{name}:1").parse().unwrap();
        let info = TaskInfo::new(name.parse().unwrap(), process, address);
        Command::Register { job: kv(), info, stopped: stopped.map(SessionId) }
    }

    fn end(reason: EndReason) -> Command {
        Command::EndSession { job: kv(), session: SessionId(1), reason }
    }

    /// Applies commands at one time to a job with the task `a`. The node has started at 100 s.
    pub(crate) fn applied(
        consistency: Consistency,
        seconds: u64,
        commands: Vec<Command>,
    ) -> (IncidentLog, ClusterState) {
        let log = IncidentLog::new(at(100));
        let mut state = ClusterState::default();
        let spec = JobSpec { consistency, ..JobSpec::new(kv()) };
        state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
        state.apply(register("a", 1, None)).unwrap();
        for command in commands {
            let origin = Some(EntryOrigin { at: at(seconds), by: None });
            let entry = LogEntry { command, origin };
            let incident = SessionEnd::of(&entry, &state);
            log.record_last_report(&entry, &state);
            drop(state.apply(entry));
            if let Some(incident) = incident {
                log.record(incident, &state);
            }
        }
        (log, state)
    }

    #[test]
    fn only_a_session_that_ends_against_the_will_of_its_task_is_an_incident() {
        use Consistency::{Affinity, Exclusive};
        let drain = Command::Drain { job: kv(), session: SessionId(1) };
        for (case, consistency, commands, tasks_lost, leases_ended) in [
            ("it leaves", Affinity, vec![end(EndReason::Left)], 0, 0),
            ("a crash, proposed twice", Affinity, vec![end(EndReason::Lost); 2], 1, 0),
            ("killed after a drain", Affinity, vec![drain, end(EndReason::Lost)], 0, 0),
            ("a new process replaces it", Affinity, vec![register("a", 2, Some(1))], 1, 0),
            ("a new process is refused", Exclusive, vec![register("a", 2, Some(1))], 0, 0),
            ("another task calls it stopped", Affinity, vec![register("b", 2, Some(1))], 0, 0),
            ("its lease ends, said twice", Exclusive, vec![register("a", 1, Some(1)); 2], 0, 1),
        ] {
            let (log, _) = applied(consistency, 100, commands);
            assert_eq!(log.counts(&kv()), IncidentCounts { tasks_lost, leases_ended }, "{case}");
        }
    }

    #[test]
    fn an_incident_from_before_the_start_keeps_its_age_and_is_not_counted() {
        let (log, _) = applied(Consistency::Affinity, 40, vec![end(EndReason::Lost)]);
        assert_eq!(log.counts(&kv()), IncidentCounts::default());
        let shown = log.summaries(&kv(), at(100)).remove(0);
        assert_eq!(shown.what, "a crashed or stopped sending heartbeats, once within 15 minutes");
        assert_eq!(shown.before_ms, 60_000);
        assert_eq!(log.summaries(&kv(), at(40 + SHOWN_FOR.as_secs())), []);
        log.retain_jobs(&ClusterState::default());
        assert_eq!(log.summaries(&kv(), at(100)), [], "the job is deleted");
    }
}
