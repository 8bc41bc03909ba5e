//! The state of a job: whether its requests are served now, and why not.
//!
//! This is the one definition, which the web page, `status`, `check` and the metrics all show. An
//! alarm waits until its condition has lasted, so that a restart pages nobody. The state does not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::leader::brake::CallerVerdict;
use mandoline_core::leader::caller_reports::CallerTotals;
use mandoline_core::leader::performance::TaskPerformance;
use mandoline_core::log::state::Job;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;
use mandoline_core::named_enum;
use mandoline_core::proxies::pause_flags::{Flags, Pause, PausePhase, PauseScope};
use mandoline_proto::pb;

use crate::incidents::task_list;
use crate::leader_loop::{ActiveBrake, LeaderHandle, TaskMeasurement};
use crate::raft::Consensus;
use crate::work_board::WorkBoard;

/// A task fails if this share of its responses does. Fewer errors are mostly those of some keys.
const FAILING_FROM: Ratio = Ratio::percent(50);
/// A quiet task can reach that share by chance, so it also takes this many failures in a period.
const FAILURES_MIN: usize = 3;

named_enum! {
    /// Whether the requests of a job are served.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Availability {
        /// Each key has a task that works.
        Served = "served",
        /// An operator's pause holds all requests in the proxies.
        Paused = "paused",
        /// The requests for some keys wait or fail.
        Degraded = "degraded",
        /// No key has a task that works.
        Failing = "failing",
        /// This node cannot tell.
        Unknown = "unknown",
        /// The job is new, and its first task has yet to start.
        NoTaskYet = "no_task_yet",
    }
}

/// The state of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobState {
    pub(crate) availability: Availability,
    /// Why requests are not served, and what to do. Both are empty if there is nothing to say.
    why: String,
    advice: String,
}

/// What this node knows at one moment, besides the leader's measurements of tasks.
pub(crate) struct StateSources {
    view: NodeView,
    flags: Arc<Flags>,
    pub(crate) brakes: BTreeMap<JobName, ActiveBrake>,
    pub(crate) callers: BTreeMap<JobName, CallerTotals>,
    work: WorkBoard,
}

#[derive(Clone, Copy, Debug)]
enum NodeView {
    Leader,
    Follower,
    /// The node hears no leader, with the time since it last did.
    NoLeader(Option<Duration>),
}

/// Why a task does not serve its keys. A task with several faults has the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TaskFault {
    /// It sends no heartbeats, so its lease ends, or its callers confirm that it is gone.
    Away,
    NoDatabase,
    Unhealthy,
    Errors,
    /// It serves, but some of its keys have lately failed to load or to be saved.
    StoreProblem,
    /// The leader does not hear from it, but it may well be serving.
    Unheard,
}

impl StateSources {
    pub(crate) fn read(consensus: &Consensus, leader: &LeaderHandle) -> Self {
        let is_leader = consensus.role().borrow().leader_term().is_some();
        let view = match (is_leader, consensus.has_leader_contact()) {
            (true, _) => NodeView::Leader,
            (false, true) => NodeView::Follower,
            (false, false) => {
                NodeView::NoLeader(consensus.last_leader_contact().map(|at| at.elapsed()))
            }
        };
        Self {
            view,
            flags: Arc::clone(&consensus.state().flags),
            brakes: leader.brakes(),
            callers: leader.caller_totals(),
            work: leader.work.clone(),
        }
    }

    /// Returns true if another node leads, and so knows the states.
    pub(crate) const fn follows_leader(&self) -> bool {
        matches!(self.view, NodeView::Follower)
    }

    /// Returns the state of a job.
    pub(crate) fn state_of(
        &self,
        job: &Job,
        measurements: &BTreeMap<SessionId, TaskMeasurement>,
    ) -> JobState {
        match self.view {
            NodeView::Leader => JobState::of(job, &self.faults(job, measurements), &self.flags),
            NodeView::Follower => JobState::new(
                Availability::Unknown,
                "only the leader knows which tasks work, and it has not answered",
                "ask again. If this lasts, run `mandoline check`",
            ),
            NodeView::NoLeader(silence) => JobState::without_leader(job, silence),
        }
    }

    /// Returns the sessions of a job that do not work, as the leader sees them.
    pub(crate) fn faults(
        &self,
        job: &Job,
        measurements: &BTreeMap<SessionId, TaskMeasurement>,
    ) -> BTreeMap<SessionId, TaskFault> {
        let name = &job.spec.name;
        let without_database = self.work.without_database(name);
        let stores = self.work.stores(name);
        // Callers avoid a task for minutes after its repair, but report no more failures.
        let do_callers_fail = self.callers.get(name).is_some_and(|it| it.failed > Load::ZERO);
        let verdict = |session| Some(self.brakes.get(name)?.hold.missing.get(session)?.as_ref()?.0);

        let fault = |session| {
            let Some(task) = measurements.get(session) else { return Some(TaskFault::Unheard) };
            let TaskPerformance { failures, failure_count, .. } = task.performance;
            let has_errors = (failures >= Some(FAILING_FROM) && failure_count >= FAILURES_MIN)
                || (task.avoided_by > 0 && do_callers_fail);
            match verdict(session) {
                // Tasks of an affinity job need no leader.
                _ if task.is_away && job.assignment.is_exclusive() => Some(TaskFault::Away),
                Some(CallerVerdict::Failing) => Some(TaskFault::Away),
                Some(CallerVerdict::Served) => None,
                None if !task.connected => Some(TaskFault::Unheard),
                None if without_database.contains(session) => Some(TaskFault::NoDatabase),
                None if task.is_unhealthy => Some(TaskFault::Unhealthy),
                None if has_errors => Some(TaskFault::Errors),
                None => stores.get(session)?.problem.as_ref().map(|_| TaskFault::StoreProblem),
            }
        };
        job.assignment.tasks.keys().filter_map(|it| Some((*it, fault(it)?))).collect()
    }
}

impl JobState {
    fn new(availability: Availability, why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { availability, why: why.into(), advice: advice.into() }
    }

    fn without_leader(job: &Job, silence: Option<Duration>) -> Self {
        let since = silence
            .map_or_else(|| "since it started".to_owned(), |it| format!("for {} s", it.as_secs()));
        let effect = match job.assignment.is_exclusive() {
            true => "Unless another node leads, all requests fail once the leases have ended",
            false => "Tasks go on serving, but the keys of a dead one do not move",
        };
        Self::new(
            Availability::Unknown,
            format!("this assigner has heard no leader {since}. {effect}"),
            "start the missing assigners, or repair the network between them. `mandoline check` names them",
        )
    }

    /// Judges a job by the tasks that have its keys. A fault of a task without keys harms nobody.
    fn of(job: &Job, faults: &BTreeMap<SessionId, TaskFault>, flags: &Flags) -> Self {
        let assignment = &job.assignment;
        if assignment.tasks.is_empty() && job.churn.moves == 0 {
            let why = "requests for its keys fail until its first task starts";
            return Self::new(Availability::NoTaskYet, why, "start tasks of the job");
        }

        let mut unserved = 0;
        let mut harmed = 0;
        let mut failing = 0;
        let mut culprits: BTreeMap<TaskFault, BTreeSet<&str>> = BTreeMap::new();
        for (_, assigned) in assignment.slices.iter() {
            let sessions = || assigned.replicas.as_slice().iter().map(|replica| &replica.session);
            if !sessions().all(|session| faults.contains_key(session)) {
                continue;
            }
            unserved += usize::from(sessions().next().is_none());
            harmed += usize::from(sessions().all(|it| faults[it] != TaskFault::Unheard));
            failing += usize::from(sessions().all(|it| faults[it].stops_service()));
            for session in sessions() {
                let name = assignment.tasks[session].info.name.as_str();
                culprits.entry(faults[session]).or_default().insert(name);
            }
        }

        let all = assignment.slices.count();
        let mut causes: Vec<(String, &str)> = culprits
            .into_iter()
            .map(|(fault, tasks)| {
                (format!("{} at {}", fault.text(), task_list(tasks)), fault.advice())
            })
            .collect();
        if unserved > 0 {
            let advice = match assignment.tasks.is_empty() {
                true => "start tasks of the job",
                false => "if this lasts, `mandoline explain` with any key says why",
            };
            causes.insert(0, (format!("{unserved} of {all} slices have no task"), advice));
        }
        let Some((_, advice)) = causes.first() else { return Self::without_fault(job, flags) };

        let why = causes.iter().map(|(why, _)| why.as_str()).collect::<Vec<_>>().join("; ");
        let availability = match harmed {
            0 => Availability::Unknown,
            _ if failing == all => Availability::Failing,
            _ => Availability::Degraded,
        };
        Self::new(availability, why, *advice)
    }

    fn without_fault(job: &Job, flags: &Flags) -> Self {
        let name = &job.spec.name;
        let holding = || {
            let all = flags.pauses.values().filter(|pause| pause.phase == PausePhase::Holding);
            all.filter(|pause| pause.order.scope.job.as_ref().is_none_or(|job| job == name))
        };
        let holds_all = |pause: &&Pause| {
            PauseScope { job: None, ..pause.order.scope.clone() } == PauseScope::default()
        };
        let paused = |availability, pause: &Pause, which: &str| {
            let why = format!("the pause {} {which} of its requests in the proxies", pause.id);
            Self::new(availability, why, "`mandoline pause list` says why, and for how long")
        };

        if let Some(pause) = holding().find(holds_all) {
            paused(Availability::Paused, pause, "holds all")
        } else if let Some(pause) = holding().next() {
            // Only the proxies know which job a host or a path leads to.
            paused(Availability::Degraded, pause, "may hold some")
        } else if job.frozen {
            let advice = format!("to balance it again: mandoline assignment unfreeze {name}");
            Self::new(Availability::Served, "an operator has frozen its assignment", advice)
        } else {
            Self::new(Availability::Served, "", "")
        }
    }
}

impl From<JobState> for pb::JobState {
    fn from(JobState { availability, why, advice }: JobState) -> Self {
        Self { name: availability.to_string(), why, advice }
    }
}

impl TaskFault {
    /// Returns true if the task is known to serve none of its keys.
    pub(crate) const fn stops_service(self) -> bool {
        !matches!(self, Self::StoreProblem | Self::Unheard)
    }

    /// Describes the fault in a few words.
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Away => "heartbeats have stopped",
            Self::NoDatabase => "the database does not answer",
            Self::Unhealthy => "health checks fail",
            Self::Errors => "requests fail",
            Self::StoreProblem => "keys have lately failed to load or to be saved",
            Self::Unheard => "the leader hears no heartbeats",
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Away | Self::Unheard => {
                "start these tasks. If they run, check their network to the assigners"
            }
            Self::NoDatabase => {
                "start the database, or repair the network to it. The tasks recover without a restart"
            }
            Self::StoreProblem => {
                "read the logs of these tasks, which say whether the database or the server is at fault"
            }
            Self::Unhealthy | Self::Errors => {
                "read the logs of these tasks, and check what their servers depend on"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::spec::{Consistency, JobSpec};

    use super::*;
    use crate::incidents::tests::{applied, kv, register};

    /// Returns a job with the tasks `a`, `b` and `c`. Each of its two slices has these sessions.
    fn job(slices: [&[u64]; 2]) -> Job {
        let others = vec![register("b", 2, None), register("c", 3, None)];
        let (_, state) = applied(Consistency::Affinity, 0, others);
        let mut job = state.job(&kv()).unwrap().clone();
        let assignment = Arc::make_mut(&mut job.assignment);
        assignment.slices.split(SliceKey(1 << 63));
        for (index, sessions) in slices.into_iter().enumerate() {
            let since = assignment.generation;
            let add = |replicas: Replicas, id: &u64| {
                replicas.moved(None, Some(Replica { session: SessionId(*id), since })).unwrap()
            };
            let replicas = sessions.iter().fold(Replicas::default(), add);
            *assignment.slices.value_at_mut(index) =
                SliceAssignment { replicas, ..SliceAssignment::default() };
        }
        job
    }

    fn line(state: &JobState) -> String {
        format!("{}: {}", state.availability, state.why)
    }

    #[track_caller]
    fn check(slices: [&[u64]; 2], faults: &[(u64, TaskFault)], expected: &str) {
        let faults = faults.iter().map(|(id, fault)| (SessionId(*id), *fault)).collect();
        assert_eq!(line(&JobState::of(&job(slices), &faults, &Flags::default())), expected);
    }

    #[test]
    fn a_job_is_judged_by_the_tasks_that_have_its_keys() {
        use TaskFault::{Away, Errors, NoDatabase, StoreProblem, Unheard};
        check(
            [&[1], &[1]],
            &[(1, StoreProblem)],
            "degraded: keys have lately failed to load or to be saved at a",
        );
        check([&[1], &[2]], &[], "served: ");
        check([&[1], &[2]], &[(3, Away)], "served: ");
        check([&[1, 3], &[2]], &[(1, Away)], "served: ");
        check([&[1], &[2]], &[(2, Errors)], "degraded: requests fail at b");
        check([&[1], &[]], &[], "degraded: 1 of 2 slices have no task");
        check([&[1], &[2]], &[(1, Unheard)], "unknown: the leader hears no heartbeats at a");
        let both = [(1, NoDatabase), (2, NoDatabase)];
        check([&[1], &[2]], &both, "failing: the database does not answer at a, b");
        let expected = "failing: 1 of 2 slices have no task; heartbeats have stopped at a";
        check([&[1], &[]], &[(1, Away)], expected);
    }

    #[test]
    fn a_new_job_has_no_task_yet_and_one_that_has_lost_its_tasks_fails() {
        let mut job = Job::new(JobSpec::new(kv()), job([&[], &[]]).assignment.generation);
        let state = |job: &Job| JobState::of(job, &BTreeMap::new(), &Flags::default()).availability;
        assert_eq!(state(&job), Availability::NoTaskYet);
        job.churn.moves = 1;
        assert_eq!(state(&job), Availability::Failing);
    }

    #[test]
    fn a_node_without_a_leader_says_how_old_its_knowledge_is() {
        let state = JobState::without_leader(&job([&[1], &[2]]), Some(Duration::from_secs(40)));
        assert!(line(&state).starts_with("unknown: this assigner has heard no leader for 40 s. "));
    }
}
