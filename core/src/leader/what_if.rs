//! What a change of a job would do: the real state machine and the real planner, on copies of the
//! live ones.
//!
//! The leader handles the change as if it had just happened. For each command of the change:
//!
//! 1. *The state applies the command.* Until then the leader knows the job as it is. Afterwards the
//!    state is ahead by one command. If it refuses the command, the preview ends, so no half of a
//!    change is ever planned.
//! 2. *The leader gets `Applied`.* Until then it ignores all messages from a new session, because
//!    it does not know the session. Afterwards it knows the spec and the tasks, but the new task is
//!    not connected.
//! 3. *If the command began a session, the leader gets `Connected`.* Until then it does not even
//!    out load, because a task seems to be away. Afterwards the new task counts like the others.
//!
//! Nobody carries out the actions that the leader returns meanwhile. So its urgent plans never
//! arrive, and all moves are part of the next round. That round is planned once, for the job as it
//! is after the last command.

use crate::balance::planner::{self, RoundPreview};
use crate::leader::machine::{BalanceHold, Leader, LeaderEvent};
use crate::log::command::Command;
use crate::log::state::{ClusterState, CommandError, CommandReply, Job};
use crate::model::generation::Generation;
use crate::model::name::{JobName, TaskName};
use crate::model::spec::JobSpec;
use crate::model::task::{Address, TaskInfo};
use crate::model::time::Time;

/// A change to try out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposedChange {
    /// Another spec.
    Spec(Box<JobSpec>),
    /// These tasks drain.
    Drain(Vec<TaskName>),
    /// This number of tasks joins, like those that are there.
    MoreTasks(usize),
}

/// What a change would do.
#[derive(Clone, Debug)]
pub struct ChangePreview {
    /// The generation and version of the job that the change was tried on.
    pub base: (Generation, u64),
    /// The commands that carry out just what the preview shows.
    pub commands: Vec<Command>,
    /// The job after the change, but before the moves.
    pub job: Job,
    /// The next round. `None` if nothing can be planned.
    pub round: Option<RoundPreview>,
    /// Why load is not evened out, if so.
    pub hold: Option<BalanceHold>,
}

/// A reason why a change cannot be tried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangePreviewError {
    /// The state refuses the change.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// All tasks would drain.
    #[error("no task of job {0} would be left to take the slices: add tasks first")]
    NobodyLeft(JobName),
}

/// Tries out a change of a job. `leader` and `state` are copies of the live ones.
pub fn preview_change(
    now: Time,
    mut leader: Leader,
    state: &ClusterState,
    job: &JobName,
    change: ProposedChange,
) -> Result<ChangePreview, ChangePreviewError> {
    let before = state.job(job)?;
    let base = (before.assignment.generation, before.version);
    let mut state = state.clone();
    let drains = matches!(change, ProposedChange::Drain(_));
    let mut commands = commands(before, change)?;
    for command in &commands {
        let reply = state.apply(command.clone())?.reply;
        let mut notify = |event| leader.handle(now, &state, event, &mut Vec::new());
        notify(LeaderEvent::Applied { job: job.clone() });
        if let CommandReply::Session(session) = reply {
            notify(LeaderEvent::Connected { job: job.clone(), session });
        }
    }

    let after = state.job(job)?.clone();
    let can_serve = |job: &Job| job.assignment.serving_tasks().next().is_some();
    if can_serve(before) && !can_serve(&after) {
        return Err(ChangePreviewError::NobodyLeft(job.clone()));
    }

    let next = leader.next_round(now, &state, job);
    let (round, hold) = next.map_or((None, None), |next| (next.round, next.hold));
    // A drain does not wait for a round, and moves only the slices of its tasks.
    let round = round.map(|it| if drains && !it.fresh { it.emergencies_only() } else { it });
    let round = round.as_ref().map(planner::preview);
    if let Some(RoundPreview { plan, .. }) = &round {
        debug_assert_eq!(plan.base, after.assignment.generation, "the plan is for the changed job");
        if !plan.edits.is_empty() {
            commands.push(Command::ApplyPlan { job: job.clone(), plan: plan.clone() });
        }
    }
    Ok(ChangePreview { base, commands, job: after, round, hold })
}

/// Tries out the spec of a job that does not exist yet. It has no tasks, so nothing moves.
pub fn preview_creation(
    state: &ClusterState,
    spec: JobSpec,
) -> Result<ChangePreview, CommandError> {
    let name = spec.name.clone();
    let create = Command::ApplyJob { spec, if_version: Some(0) };
    let mut state = state.clone();
    state.apply(create.clone())?;
    let job = state.job(&name)?.clone();
    let base = (Generation::ZERO, 0);
    Ok(ChangePreview { base, commands: vec![create], job, round: None, hold: None })
}

/// Returns the commands that make a change.
fn commands(job: &Job, change: ProposedChange) -> Result<Vec<Command>, CommandError> {
    let name = || job.spec.name.clone();
    match change {
        ProposedChange::Spec(spec) if *spec == job.spec => Ok(Vec::new()),
        ProposedChange::Spec(spec) => {
            Ok(vec![Command::ApplyJob { spec: *spec, if_version: Some(job.version) }])
        }
        ProposedChange::Drain(tasks) => {
            let mut drains = Vec::new();
            for task in tasks {
                // A task that reloads has several sessions.
                let known = job.assignment.tasks.values().filter(|known| known.info.name == task);
                let before = drains.len();
                drains.extend(
                    known.map(|known| Command::Drain { job: name(), session: known.session }),
                );
                if drains.len() == before {
                    return Err(CommandError::NoSuchTask(name(), task));
                }
            }
            Ok(drains)
        }
        ProposedChange::MoreTasks(count) => {
            let register = |info| Command::Register { job: name(), info, stopped: None };
            Ok(more_tasks(job, count).map(register).collect())
        }
    }
}

/// Returns new tasks with the labels, capacities and revisions of those that are there, in turn.
fn more_tasks(job: &Job, count: usize) -> impl Iterator<Item = TaskInfo> {
    let known: Vec<TaskInfo> =
        job.assignment.tasks.values().map(|task| task.info.clone()).collect();
    let new = |number: u64| {
        let name: TaskName = format!("new-{number}").parse().ok()?;
        let address = format!("{name}.invalid:1").parse();
        let address: Address = address.expect("a task's name is part of a host name");
        let is_free = known.iter().all(|known| known.name != name);
        is_free.then(|| TaskInfo::new(name, number, address))
    };
    let new: Vec<TaskInfo> = (1..).filter_map(new).take(count).collect();
    new.into_iter().enumerate().map(move |(index, new)| {
        let Some(model) = known.get(index % known.len().max(1)) else { return new };
        let TaskInfo { name, incarnation, address, .. } = new;
        TaskInfo { name, incarnation, address, watch: None, ..model.clone() }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::log::feature::Feature;
    use crate::model::spec::{Consistency, Ratio, ReplicaBounds};
    use crate::model::task::{SessionId, TaskPhase};

    const NOW: Time = Time::from_millis(1_000);

    fn kv() -> JobName {
        "kv".parse().unwrap()
    }

    /// A cluster with one job and its leader, and a log of one node.
    struct Scene {
        state: ClusterState,
        leader: Leader,
    }

    impl Scene {
        fn new(spec: JobSpec, tasks: u64) -> Self {
            let mut state = ClusterState::default();
            state.apply(Command::EnableFeature { feature: Feature::Together }).unwrap();
            let leader = Leader::new(NOW, &state);
            let mut scene = Self { state, leader };
            scene.apply(Command::ApplyJob { spec, if_version: None });
            for id in 1..=tasks {
                let name = format!("t{id}").parse().unwrap();
                let info = TaskInfo::new(name, id, format!("h:{id}").parse().unwrap());
                scene.apply(Command::Register { job: kv(), info, stopped: None });
            }
            scene.balance();
            scene
        }

        fn apply(&mut self, command: Command) -> crate::log::state::ApplyResult {
            let applied = self.state.apply(command).unwrap();
            if let CommandReply::Session(session) = applied.reply {
                self.handle(LeaderEvent::Applied { job: kv() });
                self.handle(LeaderEvent::Connected { job: kv(), session });
            }
            self.handle(LeaderEvent::Applied { job: kv() });
            applied
        }

        fn handle(&mut self, event: LeaderEvent) {
            self.leader.handle(NOW, &self.state, event, &mut Vec::new());
        }

        fn balance(&mut self) {
            let next = self.leader.next_round(NOW, &self.state, &kv()).unwrap();
            let plan = planner::plan(&next.round.unwrap());
            self.apply(Command::ApplyPlan { job: kv(), plan });
        }

        fn preview(&self, change: ProposedChange) -> Result<ChangePreview, ChangePreviewError> {
            let leader = self.leader.copy_for(&kv()).unwrap();
            preview_change(NOW, leader, &self.state, &kv(), change)
        }

        fn job(&self) -> &Job {
            &self.state.jobs[&kv()]
        }
    }

    fn together(preview: &ChangePreview) -> Command {
        let (base, version) = preview.base;
        Command::ApplyTogether { job: kv(), base, version, commands: preview.commands.clone() }
    }

    #[test]
    fn a_plan_is_applied_exactly_or_refused() {
        let mut prng = SplitMix64::seed_from_u64(1);
        let mut applied = 0;
        let mut refused = 0;
        for consistency in [Consistency::Affinity, Consistency::Exclusive] {
            let spec = JobSpec { consistency, ..JobSpec::new(kv()) };
            let mut scene = Scene::new(spec, 6);
            for round in 0..50_u32 {
                let change = match prng.random_range(0..2_u64) {
                    0 => {
                        let band =
                            crate::model::spec::Band::Adaptive(Ratio::percent(2 + round % 7));
                        let spec = JobSpec { band, ..scene.job().spec.clone() };
                        ProposedChange::Spec(Box::new(spec))
                    }
                    _ => {
                        let tasks = scene.job().assignment.tasks.values();
                        let serving = tasks.filter(|task| task.phase == TaskPhase::Serving);
                        let mut names: Vec<TaskName> =
                            serving.map(|task| task.info.name.clone()).collect();
                        let index = prng.random_range(0..names.len() as u64) as usize;
                        ProposedChange::Drain(vec![names.swap_remove(index)])
                    }
                };
                let preview = scene.preview(change).unwrap();
                if prng.random_range(0..4_u64) == 0 {
                    // Another change comes first: a task joins.
                    let name = format!("u{round}").parse().unwrap();
                    let port = format!("u:{}", round + 1).parse().unwrap();
                    let info = TaskInfo::new(name, u64::from(round), port);
                    scene.apply(Command::Register { job: kv(), info, stopped: None });
                    let before = scene.state.clone();
                    let outdated = scene.state.apply(together(&preview)).unwrap_err();
                    assert_eq!(
                        (outdated, scene.state == before),
                        (CommandError::PlanOutdated(kv()), true)
                    );
                    refused += 1;
                } else {
                    let before = Arc::clone(&scene.job().assignment);
                    let result = scene.apply(together(&preview));
                    let planned: Vec<_> = preview
                        .round
                        .iter()
                        .flat_map(|round| round.plan.moves())
                        .copied()
                        .collect();
                    let moves = scene.job().history.iter().rev().take(planned.len()).rev();
                    assert!(moves.map(|past| past.step).eq(planned), "round {round}");
                    let after = &scene.job().assignment;
                    match result.delta {
                        Some(delta) => assert_eq!(delta.apply_to(&before).as_ref(), Ok(&**after)),
                        None => assert_eq!(before, *after),
                    }
                    applied += 1;
                }
                // Hand-offs end, drained tasks leave, and new ones take their place.
                finish_hand_offs(&mut scene);
                replace_drained(&mut scene, round);
            }
        }
        assert!(applied > 50 && refused > 10, "{applied}, {refused}");
    }

    fn finish_hand_offs(scene: &mut Scene) {
        use crate::model::hand_off::HandOffStep;
        for step in [HandOffStep::Release, HandOffStep::Lapsed] {
            let slices = scene.job().assignment.slices.iter();
            let ids = slices.filter_map(|(_, assigned)| Some(assigned.transit.as_ref()?.id));
            let steps: Vec<_> = ids.map(|id| (id, step)).collect();
            if !steps.is_empty() {
                scene.apply(Command::HandOff { job: kv(), steps });
            }
        }
    }

    fn replace_drained(scene: &mut Scene, round: u32) {
        let tasks = scene.job().assignment.tasks.values();
        let drained: Vec<SessionId> = tasks
            .filter(|task| task.phase == TaskPhase::Draining)
            .map(|task| task.session)
            .collect();
        for session in drained {
            let reason = crate::log::command::EndReason::Left;
            scene.apply(Command::EndSession { job: kv(), session, reason });
            let name = format!("r{}", session.0).parse().unwrap();
            let info =
                TaskInfo::new(name, u64::from(round), format!("r:{}", session.0).parse().unwrap());
            scene.apply(Command::Register { job: kv(), info, stopped: None });
        }
        scene.balance();
    }

    #[test]
    fn another_spec_makes_a_plan_void_though_nothing_moved() {
        let mut scene = Scene::new(JobSpec::new(kv()), 2);
        let preview = scene.preview(ProposedChange::Drain(vec!["t1".parse().unwrap()])).unwrap();
        let generation = scene.job().assignment.generation;
        let spec = JobSpec { confine_after: 9, ..JobSpec::new(kv()) };
        scene.apply(Command::ApplyJob { spec, if_version: None });
        assert_eq!(scene.job().assignment.generation, generation);
        let refused = scene.state.apply(together(&preview)).unwrap_err();
        assert_eq!(refused, CommandError::PlanOutdated(kv()));
    }

    #[test]
    fn new_tasks_get_their_part_and_more_replicas_are_added() {
        let scene = Scene::new(JobSpec::new(kv()), 4);
        let preview = scene.preview(ProposedChange::MoreTasks(4)).unwrap();
        let round = preview.round.unwrap();
        assert_eq!(round.tasks.len(), 8);
        let keys: u128 = round.plan.moves().map(|step| step.slice.width()).sum();
        let share = keys as f64 / (1_u128 << 64) as f64;
        assert!((0.4..0.6).contains(&share), "half of the keys move: {share}");
        let replicas = ReplicaBounds { min: 2, max: 2 };
        let spec = JobSpec { replicas, ..JobSpec::new(kv()) };
        let preview = scene.preview(ProposedChange::Spec(Box::new(spec))).unwrap();
        let moves = preview.round.unwrap().plan.moves().filter(|step| step.from.is_none()).count();
        assert_eq!(moves, scene.job().assignment.slices.count(), "each slice gets a second task");
        assert_eq!(preview.base.1, 1);
    }

    #[test]
    fn a_drain_of_all_tasks_is_refused() {
        let scene = Scene::new(JobSpec::new(kv()), 2);
        let all = ["t1", "t2"].map(|name| name.parse().unwrap());
        let refused = scene.preview(ProposedChange::Drain(all.to_vec())).unwrap_err();
        assert_eq!(refused, ChangePreviewError::NobodyLeft(kv()));
        let one = scene.preview(ProposedChange::Drain(all[..1].to_vec())).unwrap();
        let sessions: Vec<_> = one.round.iter().flat_map(|round| round.plan.moves()).collect();
        assert!(
            !sessions.is_empty() && sessions.iter().all(|step| step.from == Some(SessionId(1)))
        );
        let missing = scene.preview(ProposedChange::Drain(vec!["t9".parse().unwrap()]));
        assert!(matches!(
            missing,
            Err(ChangePreviewError::Refused(CommandError::NoSuchTask { .. }))
        ));
        let same = scene.preview(ProposedChange::Spec(Box::new(JobSpec::new(kv())))).unwrap();
        assert!(same.commands.is_empty(), "{:?}", same.commands);
    }
}
