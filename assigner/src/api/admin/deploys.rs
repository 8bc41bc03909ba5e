//! The drains and the recent reloads of a job, each with what the operator can do next.

use std::collections::BTreeMap;

use mandoline_core::log::state::Job;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::task::{SessionId, Task, TaskPhase};
use mandoline_core::model::text::counted;
use mandoline_core::model::work_report::{PendingWork, ReloadStage, ReloadStatus};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;

use crate::incidents::SHOWN_FOR;
use crate::job_state::TaskFault;

/// What the leader knows of the work in a job's drains and reloads.
pub(super) struct DeployFacts<'a> {
    pub(super) job: &'a Job,
    /// The status of each session, in the order of the assignment.
    pub(super) tasks: &'a [pb::TaskStatus],
    pub(super) faults: &'a BTreeMap<SessionId, TaskFault>,
    pub(super) pending: &'a BTreeMap<SessionId, PendingWork>,
    pub(super) reloads: BTreeMap<TaskName, ReloadStatus>,
}

impl DeployFacts<'_> {
    /// Returns the deploys. Those that need attention come first, and finished ones last.
    pub(super) fn deploys(self) -> Vec<pb::Deploy> {
        let assignment = &self.job.assignment;
        let mut sessions: BTreeMap<&TaskName, usize> = BTreeMap::new();
        for task in assignment.tasks.values() {
            *sessions.entry(&task.info.name).or_default() += 1;
        }
        let works =
            |task: &Task| self.faults.get(&task.session).is_none_or(|it| !it.stops_service());
        let has_taker = assignment.serving_tasks().any(works);

        // A reload drains one of its task's sessions, and that is no drain of the task.
        let draining = assignment.tasks.values().zip(self.tasks).filter(|(task, _)| {
            task.phase == TaskPhase::Draining && sessions[&task.info.name] == 1
        });
        let drains = draining.map(|(task, status)| self.drain(task, status, has_taker));
        let reloads = self.reloads.iter().filter(|(task, status)| match sessions.get(task) {
            None => false,
            Some(1) => status.stage != ReloadStage::Stuck && status.age < SHOWN_FOR,
            Some(_) => true,
        });

        let mut deploys: Vec<_> = drains.chain(reloads.map(reload)).collect();
        deploys.sort_by_key(|it| (!it.needs_attention, it.stage == RELOADED, it.before_ms));
        deploys
    }

    fn drain(&self, task: &Task, status: &pb::TaskStatus, has_taker: bool) -> pb::Deploy {
        let name = &task.info.name;
        let job = &self.job.spec.name;
        let undrain = format!("mandoline task undrain {name} --job {job}");
        let deploy = |stage: &str, what, advice| pb::Deploy {
            task: name.to_string(),
            stage: stage.to_owned(),
            what,
            advice,
            ..pb::Deploy::default()
        };

        let Some(rest) = rest_of_drain(task, status) else {
            let advice = format!("you can stop it. To give it keys again: {undrain}");
            let what = match status.kept_sockets {
                0 => "it has no keys left".to_owned(),
                open => {
                    format!("it has no keys left, but a stop closes {}", counted(open, "socket"))
                }
            };
            return deploy("drained", what, advice);
        };
        let work = self.pending.get(&task.session);
        let (obstacle, remedy) = if self.faults.get(&task.session) == Some(&TaskFault::NoDatabase) {
            (TaskFault::NoDatabase.text(), "repair the database")
        } else if work.is_some_and(|it| it.unstored_keys + it.unsent_slices > 0) {
            ("it cannot hand their state over", "read its log, and repair the cause")
        } else if status.slices > 0 && !has_taker {
            ("no other task can take them", "start or repair another task")
        } else {
            return deploy("draining", rest, "wait, and do not stop it yet".to_owned());
        };
        let advice = format!(
            "do not stop it, because it may have the only copy of state. First {remedy}, and the drain goes on by itself"
        );
        let stuck = deploy("drain_stuck", format!("{rest}: {obstacle}"), advice);
        pb::Deploy { needs_attention: true, ..stuck }
    }
}

/// Describes what keeps a draining task from being stopped, if anything does.
pub(super) fn rest_of_drain(task: &Task, status: &pb::TaskStatus) -> Option<String> {
    let pb::TaskStatus { slices, closing_sockets, last_requests, waits_for, .. } = status;
    // A gate finishes its own requests when it stops.
    let last_requests = if task.info.abilities.is_gate { &0 } else { last_requests };
    let parts = [
        (*slices > 0).then(|| format!("has {} left", counted(*slices, "slice"))),
        (!waits_for.is_empty()).then(|| format!("waits for {waits_for}")),
        (*closing_sockets > 0)
            .then(|| format!("has {} to close", counted(*closing_sockets, "socket"))),
        (*last_requests > 0)
            .then(|| format!("has {} in flight", counted(*last_requests, "request"))),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("it {}", parts.join(", and ")))
}

fn reload((task, status): (&TaskName, &ReloadStatus)) -> pb::Deploy {
    const WAIT: &str = "wait for this reload before you begin the next";
    let (stage, advice) = match status.stage {
        ReloadStage::Starting => ("starting", WAIT),
        ReloadStage::Canary => {
            ("canary", "wait for the verdict. A bad version is rejected by itself")
        }
        ReloadStage::Passing => ("passing", WAIT),
        ReloadStage::Done => (RELOADED, ""),
        ReloadStage::Failed => {
            ("reload_failed", "read the gate's log, and reload with a fixed version")
        }
        ReloadStage::Stuck => ("reload_stuck", "read the gate's log"),
    };
    pb::Deploy {
        task: task.to_string(),
        stage: stage.to_owned(),
        what: status.what.clone(),
        advice: status.advice.as_deref().unwrap_or(advice).to_owned(),
        needs_attention: matches!(status.stage, ReloadStage::Failed | ReloadStage::Stuck),
        before_ms: Some(millis(status.age)),
    }
}

const RELOADED: &str = "reloaded";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_core::log::command::Command;
    use mandoline_core::model::spec::Consistency;

    use super::*;
    use crate::incidents::tests::{applied, kv, register};

    /// Returns the deploys of a job in which `a` drains with this many slices, beside `b`.
    fn deploys(
        slices: u64,
        faults: &[(u64, TaskFault)],
        reload: Option<(ReloadStage, u64)>,
    ) -> Vec<String> {
        let drain = Command::Drain { job: kv(), session: SessionId(1) };
        let (_, state) = applied(Consistency::Exclusive, 0, vec![register("b", 2, None), drain]);
        let status = |(stage, minutes)| {
            let age = Duration::from_secs(minutes * 60);
            ("b".parse().unwrap(), ReloadStatus { stage, what: "news".into(), advice: None, age })
        };
        let facts = DeployFacts {
            job: state.job(&kv()).unwrap(),
            tasks: &[pb::TaskStatus { slices, ..<_>::default() }, pb::TaskStatus::default()],
            faults: &faults.iter().map(|(id, fault)| (SessionId(*id), *fault)).collect(),
            pending: &BTreeMap::new(),
            reloads: reload.map(status).into_iter().collect(),
        };
        facts.deploys().iter().map(|it| format!("{} {}: {}", it.task, it.stage, it.what)).collect()
    }

    #[test]
    fn a_drain_is_stuck_only_if_something_stands_in_its_way() {
        assert_eq!(deploys(0, &[(2, TaskFault::Away)], None), ["a drained: it has no keys left"]);
        assert_eq!(deploys(73, &[], None), ["a draining: it has 73 slices left"]);
        assert_eq!(
            deploys(73, &[(1, TaskFault::NoDatabase)], None),
            ["a drain_stuck: it has 73 slices left: the database does not answer"]
        );
        assert_eq!(
            deploys(1, &[(2, TaskFault::Unhealthy)], None),
            ["a drain_stuck: it has 1 slice left: no other task can take them"]
        );
    }

    #[test]
    fn a_failed_reload_comes_first_until_it_is_old() {
        let first = |stage, minutes| deploys(1, &[], Some((stage, minutes))).remove(0);
        assert_eq!(first(ReloadStage::Failed, 14), "b reload_failed: news");
        assert!(first(ReloadStage::Done, 0).starts_with("a draining"));
        assert_eq!(deploys(1, &[], Some((ReloadStage::Failed, 15))).len(), 1);
        assert_eq!(deploys(1, &[], Some((ReloadStage::Stuck, 0))).len(), 1, "it has ended since");
    }
}
