//! Rolling restarts under load, and the load that they move.

use std::time::Duration;

use crate::leader::health::{Health, HealthReport};
use crate::leader::machine::tests::{Scene, kv};
use crate::leader::machine::{Leader, LeaderEvent};
use crate::leader::restart::RestartDenied;
use crate::log::command::{Command, EndReason};
use crate::log::state::CommandError;
use crate::model::slice::Slice;
use crate::model::spec::{JobSpec, Ratio};
use crate::model::task::{SessionId, TaskInfo};

/// A load where some keys are five times as hot as others.
fn uneven(slice: Slice) -> u64 {
    let heat = 1 + (slice.first().0 >> 56) % 5;
    (slice.width() >> 44) as u64 * heat
}

impl Scene {
    fn moved(&self) -> Ratio {
        let churn = self.state.jobs[&kv()].churn.load;
        Ratio::from_millionths(u32::try_from(churn).unwrap())
    }

    /// Returns a task's share of the total load.
    fn share_of(&self, session: SessionId) -> f64 {
        let tasks = self.state.jobs[&kv()].assignment.tasks.keys();
        self.load_of(session) / tasks.map(|task| self.load_of(*task)).sum::<f64>()
    }

    /// Drains and stops a task.
    fn leave(&mut self, session: SessionId) {
        self.propose(Command::Drain { job: kv(), session });
        assert_eq!(self.keys_of(session), 0.0, "{session} is drained");
        self.propose(Command::EndSession { job: kv(), session, reason: EndReason::Left });
    }

    /// Stops a task, and starts it again after `away` seconds.
    fn restart(&mut self, id: u64, session: SessionId, away: u64, revision: &str) -> SessionId {
        self.leave(session);
        self.pass(away, &[], uneven);
        self.begin(id, 100 + id, revision)
    }

    fn begin(&mut self, id: u64, process: u64, revision: &str) -> SessionId {
        let info = TaskInfo {
            revision: revision.to_owned(),
            ..TaskInfo::new(
                format!("t{id}").parse().unwrap(),
                process,
                format!("h:{id}").parse().unwrap(),
            )
        };
        self.join(info)
    }
}

/// Returns the load moved by a rolling restart, as a share of all load and as a share of the
/// necessary moves.
///
/// Each slice has to move once. Those of the first task have to move twice, because no restarted
/// task is there yet to keep them.
fn moved_by_a_rolling_restart(tasks: u64, to: &str, pause: u64) -> (f64, f64) {
    let mut scene = Scene::new();
    let old: Vec<SessionId> = (1..=tasks).map(|id| scene.begin(id, id, "v1")).collect();
    scene.pass(60, &[], uneven);
    let before = scene.moved();
    let first = scene.share_of(old[0]);
    for (id, session) in (1..).zip(old) {
        scene.restart(id, session, 2, to);
        scene.pass(pause, &[], uneven);
    }
    // The rollout is over, and the last task is filled.
    scene.pass(90, &[], uneven);
    let tasks: Vec<SessionId> = scene.state.jobs[&kv()].assignment.tasks.keys().copied().collect();
    for task in &tasks {
        let part = scene.share_of(*task) * tasks.len() as f64;
        assert!((0.9..1.1).contains(&part), "{task} carries {part:.3} of its part at the end");
    }
    let moved = f64::from(scene.moved().millionths() - before.millionths()) / 1e6;
    (moved, moved / (1.0 + first))
}

#[test]
fn a_quick_rolling_restart_moves_each_slice_once_and_a_slow_one_twice() {
    for (to, pause, limit) in
        [("v1", 0, 1.1), ("v1", 4, 1.1), ("v2", 10, 1.1), ("v1", 25, 2.2), ("v2", 60, 2.2)]
    {
        let (of_all, of_must) = moved_by_a_rolling_restart(20, to, pause);
        println!(
            "20 tasks to {to}, {pause} s between them: {of_all:.3} of all load moved, {of_must:.3} of what had to"
        );
        assert!(of_must <= limit, "to {to} every {pause} s: {of_must}");
    }
}

/// Lets a task join four others at each second of a round. `before` happens first, and `meanwhile`
/// in each of the 20 s in which the task has to get half its share.
#[track_caller]
fn check_newcomer(
    before: impl Fn(&mut Scene, &[SessionId]),
    meanwhile: impl Fn(&mut Scene, &[SessionId]),
) {
    for second in 0..10 {
        let mut scene = Scene::new();
        let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "v1")).collect();
        scene.pass(60 + second, &[], uneven);
        before(&mut scene, &tasks);
        let new = scene.begin(9, 9, "v1");
        for _ in 0..20 {
            meanwhile(&mut scene, &tasks);
        }
        let serving = scene.state.jobs[&kv()].assignment.serving_tasks().count();
        let share = scene.keys_of(new) * serving as f64;
        assert!(share >= 0.5, "{share:.2} of its share, if it joins at second {second}");
    }
}

fn quiet_second(scene: &mut Scene, _: &[SessionId]) {
    scene.pass(1, &[], uneven);
}

#[test]
fn a_new_task_is_filled_after_others_were_removed() {
    check_newcomer(|scene, tasks| tasks[..2].iter().for_each(|it| scene.leave(*it)), quiet_second);
}

#[test]
fn a_new_task_is_filled_beside_one_that_stays_drained() {
    let drain = |scene: &mut Scene, tasks: &[SessionId]| {
        scene.propose(Command::Drain { job: kv(), session: tasks[0] });
    };
    check_newcomer(drain, quiet_second);
}

#[test]
fn a_new_task_is_filled_beside_one_that_restarts_all_the_time() {
    let restart = |scene: &mut Scene, _: &[SessionId]| {
        let session = scene.begin(8, 8, "v1");
        scene.pass(1, &[], uneven);
        scene.leave(session);
    };
    check_newcomer(restart, restart);
}

#[test]
fn a_new_task_is_filled_beside_a_canary() {
    check_newcomer(|scene, tasks| _ = scene.restart(1, tasks[0], 2, "v2"), quiet_second);
}

#[test]
fn a_new_task_is_filled_beside_one_that_stays_unhealthy() {
    let fail_check = |scene: &mut Scene, tasks: &[SessionId]| {
        let report = HealthReport { health: Health::Unhealthy, age: Duration::ZERO };
        scene.happen(LeaderEvent::HealthChecked { job: kv(), session: tasks[0], report });
        scene.pass(1, &[], uneven);
        assert_eq!(scene.keys_of(tasks[0]), 0.0);
    };
    let evict =
        |scene: &mut Scene, tasks: &[SessionId]| (0..3).for_each(|_| fail_check(scene, tasks));
    check_newcomer(evict, fail_check);
}

#[test]
fn a_new_task_is_filled_beside_one_that_never_stays_connected() {
    let register_and_vanish = |scene: &mut Scene, _: &[SessionId]| {
        let info = TaskInfo::new("t8".parse().unwrap(), 8, "h:8".parse().unwrap());
        let session = scene.propose(Command::Register { job: kv(), info, stopped: None }).unwrap();
        scene.pass(1, &[session], uneven);
        scene.propose(Command::EndSession { job: kv(), session, reason: EndReason::Left });
    };
    check_newcomer(quiet_second, register_and_vanish);
}

#[test]
fn a_restarted_task_stands_by_for_twelve_seconds() {
    for revision in ["v1", "v2"] {
        let mut scene = Scene::new();
        let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "v1")).collect();
        scene.pass(60, &[], uneven);
        let back = scene.restart(1, tasks[0], 2, revision);
        scene.pass(11, &[], uneven);
        assert_eq!(scene.keys_of(back), 0.0);
        scene.pass(1, &[], uneven);
        assert!(scene.keys_of(back) > 0.2, "{revision}: {}", scene.keys_of(back));
    }
}

#[test]
fn after_a_slow_step_of_a_rollout_a_restarted_task_is_filled_at_once() {
    for (pause, is_filled) in [(5, false), (20, true), (200, false)] {
        let mut scene = Scene::new();
        let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "v1")).collect();
        scene.pass(60, &[], uneven);
        scene.restart(1, tasks[0], 2, "v1");
        scene.pass(pause, &[], uneven);
        let second = scene.restart(2, tasks[1], 2, "v1");
        scene.pass(1, &[], uneven);
        let keys = scene.keys_of(second);
        assert!(if is_filled { keys > 0.15 } else { keys == 0.0 }, "after {pause} s: {keys}");
    }
}

#[test]
fn a_task_that_keeps_restarting_does_not_stop_balancing() {
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "")).collect();
    scene.pass(60, &[], uneven);
    let mut flapping = scene.restart(1, tasks[0], 0, "");
    let before = scene.moved();
    for _ in 0..18 {
        scene.pass(5, &[], uneven);
        flapping = scene.restart(1, flapping, 0, "");
    }
    assert!(scene.moved() > before);
}

#[test]
fn where_all_leave_nobody_waits() {
    let mut scene = Scene::new();
    let [one, two] = [1, 2].map(|id| scene.begin(id, id, ""));
    let drain = |session| Command::Drain { job: kv(), session };
    scene.propose(drain(one));
    assert_eq!(scene.drained, [one], "its slices have moved");
    scene.propose(drain(two));
    assert_eq!(scene.drained, [one, one, two], "and these have nowhere to go");
    scene.propose(Command::Undrain { job: kv(), session: one });
    assert_eq!((scene.keys_of(one), scene.drained.len()), (1.0, 4), "or they have, after all");
    assert_eq!(scene.drained[3], two);
}

fn with_grace(seconds: u64) -> (Scene, Vec<SessionId>) {
    let mut scene = Scene::new();
    let spec = JobSpec { grace: Duration::from_secs(seconds), ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let tasks = (1..=4).map(|id| scene.begin(id, id, "")).collect();
    scene.pass(60, &[], uneven);
    (scene, tasks)
}

impl Scene {
    fn lose(&mut self, session: SessionId) {
        self.propose(Command::EndSession { job: kv(), session, reason: EndReason::Lost });
    }

    fn slices_of(&self, session: SessionId) -> Vec<Slice> {
        self.state.jobs[&kv()].assignment.of(session).map(|(slice, _)| slice).collect()
    }

    fn unserved(&self) -> usize {
        let slices = self.state.jobs[&kv()].assignment.slices.iter();
        slices.filter(|(_, assigned)| assigned.replicas.as_slice().is_empty()).count()
    }
}

#[test]
fn a_task_that_is_back_within_its_grace_has_its_slices_back() {
    let (mut scene, tasks) = with_grace(30);
    let had = scene.slices_of(tasks[1]);
    let moved = scene.moved();
    scene.lose(tasks[1]);
    scene.pass(25, &tasks[1..2], uneven);
    assert_eq!(scene.unserved(), had.len(), "they wait");
    let back = scene.begin(2, 102, "");
    assert_eq!((scene.slices_of(back), scene.moved()), (had, moved), "and nothing has moved");
}

#[test]
fn when_the_grace_is_over_others_serve() {
    let (mut scene, tasks) = with_grace(30);
    scene.lose(tasks[1]);
    scene.pass(29, &[], uneven);
    assert!(scene.unserved() > 0);
    scene.pass(2, &[], uneven);
    assert_eq!(scene.unserved(), 0);
    // A new leader restarts the grace period, but only once.
    scene.lose(tasks[2]);
    scene.pass(20, &[], uneven);
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(20, &[], uneven);
    assert!(scene.unserved() > 0);
    scene.pass(12, &[], uneven);
    assert_eq!(scene.unserved(), 0);
}

#[test]
fn who_drains_or_has_no_grace_is_not_waited_for() {
    let (mut scene, tasks) = with_grace(0);
    scene.lose(tasks[1]);
    assert_eq!(scene.unserved(), 0);
    let (mut scene, tasks) = with_grace(30);
    scene.propose(Command::Drain { job: kv(), session: tasks[0] });
    scene.lose(tasks[0]);
    scene.propose(Command::EndSession { job: kv(), session: tasks[1], reason: EndReason::Left });
    assert_eq!(scene.unserved(), 0);
}

impl Scene {
    fn may_restart(&mut self, task: &str) -> Result<Result<(), RestartDenied>, CommandError> {
        self.leader.may_restart(self.now, &self.state, &kv(), &task.parse().unwrap())
    }

    fn refusal(&mut self, task: &str) -> String {
        self.may_restart(task).unwrap().unwrap_err().to_string()
    }
}

#[test]
fn one_task_at_a_time_may_restart() {
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "")).collect();
    scene.pass(20, &[], uneven);
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())));
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())), "who was told yes may ask again");
    assert_eq!(
        scene.refusal("t2"),
        "1 may be unavailable at once, and t1 was told that it may restart (`max_unavailable` in the job's spec)"
    );
    scene.propose(Command::Drain { job: kv(), session: tasks[0] });
    assert!(scene.refusal("t2").contains("t1 is draining"));
    scene.propose(Command::EndSession { job: kv(), session: tasks[0], reason: EndReason::Left });
    scene.pass(30, &[], uneven);
    assert!(scene.refusal("t2").contains("t1 is not back yet"));
    scene.begin(1, 101, "");
    assert_eq!(scene.may_restart("t2"), Ok(Ok(())));
    // The task has not restarted after all.
    scene.pass(11, &[], uneven);
    assert_eq!(scene.may_restart("t3"), Ok(Ok(())));
    let unknown = scene.may_restart("t9").unwrap_err();
    assert!(matches!(unknown, CommandError::NoSuchTask { .. }), "{unknown}");
    // A task that is gone for good does not block others forever.
    scene.pass(11, &[], uneven);
    scene.lose(tasks[3]);
    assert!(scene.refusal("t2").contains("t4 is not back yet"));
    scene.pass(120, &[], uneven);
    assert_eq!(scene.may_restart("t2"), Ok(Ok(())));
}

#[test]
fn none_may_restart_while_others_are_not_heard() {
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=5).map(|id| scene.begin(id, id, "")).collect();
    scene.pass(20, &[], uneven);
    // The task was killed a moment ago, and the leader does not know yet that it is lost.
    scene.happen(LeaderEvent::Disconnected { job: kv(), session: tasks[0] });
    assert!(scene.refusal("t5").contains("and t1 is not connected ("), "{}", scene.refusal("t5"));
    scene.happen(LeaderEvent::Connected { job: kv(), session: tasks[0] });
    // With this many tasks missing the brake holds, and no session ends.
    scene.pass(300, &tasks[..3], uneven);
    assert!(scene.leader.brake_hold(&kv()).is_some());
    let refusal = scene.refusal("t5");
    assert!(
        refusal.contains("t1 is not connected, t2 is not connected, t3 is not connected ("),
        "{refusal}"
    );
    assert!(scene.refusal("t1").contains("t2 is not connected, t3"), "nor is one of them replaced");
    scene.pass(1, &[], uneven);
    assert_eq!(scene.may_restart("t5"), Ok(Ok(())));
}

#[test]
fn more_may_restart_at_once_where_the_spec_says_so() {
    let mut scene = Scene::new();
    let max_unavailable = crate::model::spec::MaxUnavailable::Share(Ratio::percent(50));
    let spec = JobSpec { max_unavailable, ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    for id in 1..=4 {
        scene.begin(id, id, "");
    }
    assert_eq!([scene.may_restart("t1"), scene.may_restart("t4")], [Ok(Ok(())), Ok(Ok(()))]);
    assert!(scene.refusal("t2").starts_with("2 may be unavailable at once, and t1 was told"));
}

#[test]
fn a_leader_that_began_lately_does_not_know_who_may_restart() {
    let mut scene = Scene::new();
    scene.begin(1, 1, "");
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())), "it has seen everyone come");
    scene.leader = Leader::new(scene.now, &scene.state);
    assert!(scene.refusal("t1").ends_with("ask again in 10s"), "{}", scene.refusal("t1"));
    scene.pass(10, &[], uneven);
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())));
}

#[test]
fn a_new_leader_knows_who_is_not_back() {
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.begin(id, id, "")).collect();
    scene.pass(20, &[], uneven);
    scene.propose(Command::Drain { job: kv(), session: tasks[0] });
    scene.propose(Command::EndSession { job: kv(), session: tasks[0], reason: EndReason::Left });
    let without = scene.state.clone();
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(60, &[], uneven);
    assert!(scene.refusal("t2").contains("t1 is not back yet"), "{}", scene.refusal("t2"));
    // The new leader does not know for how long, so it waits the full time.
    scene.pass(60, &[], uneven);
    assert_eq!(scene.may_restart("t2"), Ok(Ok(())));
    // A task that has come back since does not block others, whatever its name is.
    for name in ["t1", "t9"] {
        let info = TaskInfo::new(name.parse().unwrap(), 9, "h:9".parse().unwrap());
        scene.state = without.clone();
        scene.state.apply(Command::Register { job: kv(), info, stopped: None }).unwrap();
        scene.leader = Leader::new(scene.now, &scene.state);
        scene.pass(11, &[], uneven);
        assert_eq!(scene.may_restart("t2"), Ok(Ok(())), "{name}");
    }
}

#[test]
fn the_last_that_could_take_over_may_not_restart() {
    let replicated = JobSpec {
        replicas: crate::model::spec::ReplicaBounds { min: 2, max: 2 },
        max_unavailable: crate::model::spec::MaxUnavailable::Tasks(9),
        ..JobSpec::new(kv())
    };
    let mut scene = Scene::new();
    scene.propose(Command::ApplyJob { spec: replicated, if_version: None });
    for id in 1..=3 {
        scene.begin(id, id, "");
    }
    scene.pass(30, &[], uneven);
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())));
    assert!(scene.refusal("t2").starts_with("no other available task serves 0"));
    let owned = crate::model::spec::Consistency::Exclusive;
    let exclusive = JobSpec {
        consistency: owned,
        max_unavailable: crate::model::spec::MaxUnavailable::Tasks(9),
        ..JobSpec::new(kv())
    };
    let mut state = crate::log::state::ClusterState::default();
    state.apply(Command::ApplyJob { spec: exclusive, if_version: None }).unwrap();
    scene.leader = Leader::new(scene.now, &state);
    scene.state = state;
    scene.begin(1, 1, "");
    let other = scene.begin(2, 2, "");
    scene.happen(LeaderEvent::Disconnected { job: kv(), session: other });
    assert!(scene.refusal("t1").starts_with("no other task could take its slices"));
    scene.happen(LeaderEvent::Connected { job: kv(), session: other });
    assert_eq!(scene.may_restart("t1"), Ok(Ok(())));
    assert!(scene.refusal("t2").starts_with("no other task could take its slices"));
}
