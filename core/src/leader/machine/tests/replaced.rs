//! Tasks that are replaced by others, all at once; and single tasks that crash and come back.

use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;

impl Scene {
    fn process(
        &mut self,
        task: u64,
        process: u64,
        stopped: Option<SessionId>,
    ) -> Option<SessionId> {
        let name = format!("t{task}");
        let address = format!("h:{process}");
        let info = TaskInfo::new(name.parse().unwrap(), process, address.parse().unwrap());
        let mut out = Vec::new();
        let stopped =
            self.leader.replaced_session(self.now, &self.state, &kv(), &info, stopped, &mut out);
        self.carry_out(out);
        let session = self.propose(Command::Register { job: kv(), info, stopped })?;
        self.happen(LeaderEvent::Connected { job: kv(), session });
        Some(session)
    }

    fn tasks(&self) -> Vec<SessionId> {
        self.state.jobs[&kv()].assignment.tasks.keys().copied().collect()
    }

    fn had_by(&self, session: SessionId) -> Vec<Slice> {
        self.state.jobs[&kv()].assignment.of(session).map(|(slice, _)| slice).collect()
    }

    /// Returns the maximum over the mean of a value of each task.
    fn peak(&self, of: impl Fn(SessionId) -> f64) -> f64 {
        let values: Vec<f64> = self.tasks().into_iter().map(of).collect();
        let mean = values.iter().sum::<f64>() / values.len() as f64;
        values.into_iter().fold(0.0, f64::max) / mean
    }

    fn peak_of_keys(&self) -> f64 {
        self.peak(|session| self.keys_of(session))
    }

    fn peak_of_load(&self, load: &impl Fn(Slice) -> u64) -> f64 {
        self.peak(|session| self.had_by(session).into_iter().map(load).sum::<u64>() as f64)
    }
}

/// A load of this many keys, with one request every ten seconds each.
fn few_requests(keys: u64) -> impl Fn(Slice) -> u64 {
    let mut prng = SplitMix64::seed_from_u64(keys);
    let keys: Vec<SliceKey> = (0..keys).map(|_| SliceKey(prng.next_u64())).collect();
    move |slice| 100 * keys.iter().filter(|key| slice.contains(**key)).count() as u64
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Killed,
    Drained,
    /// The new tasks join before the first old one stops.
    Relieved,
}

/// Replaces all tasks of a job with few requests by tasks with new names.
fn all_replaced(tasks: u64, how: Stop, load: &impl Fn(Slice) -> u64) -> Scene {
    let mut scene = Scene::new();
    let old: Vec<SessionId> = (1..=tasks).map(|id| scene.register(id)).collect();
    scene.pass(30, &[], load);
    let newcomers = |scene: &mut Scene| {
        for id in 1..=tasks {
            scene.register(tasks + id);
        }
    };
    let drain = |scene: &mut Scene| {
        for session in &old {
            scene.propose(Command::Drain { job: kv(), session: *session });
        }
        for session in &old {
            let session = *session;
            let reason = EndReason::Left;
            scene.propose(Command::EndSession { job: kv(), session, reason });
        }
    };
    match how {
        Stop::Killed => {
            for session in &old {
                scene.happen(LeaderEvent::Disconnected { job: kv(), session: *session });
            }
            newcomers(&mut scene);
            for _ in 0..100 {
                if scene.tasks().len() as u64 > tasks {
                    scene.pass(1, &old, |_| 0);
                }
            }
        }
        Stop::Drained => {
            drain(&mut scene);
            newcomers(&mut scene);
        }
        Stop::Relieved => {
            newcomers(&mut scene);
            drain(&mut scene);
        }
    }
    assert_eq!(scene.tasks().len() as u64, tasks, "the old ones are gone");
    scene
}

#[test]
fn where_all_tasks_are_replaced_the_keys_are_shared_at_once_and_the_load_after_two_rounds() {
    for (tasks, keys) in [(4, 60), (40, 60), (40, 600)] {
        let load = few_requests(keys);
        for how in [Stop::Killed, Stop::Drained, Stop::Relieved] {
            let mut scene = all_replaced(tasks, how, &load);
            let found = scene.peak_of_keys();
            assert!(
                found <= 1.3,
                "{tasks} tasks, {keys} keys, {how:?}: one has {found} x the mean"
            );
            scene.pass(20, &[], &load);
            // With so few requests the band is as wide as chance for the unluckiest task. One or
            // two requests per task are no measure.
            let found = scene.peak_of_load(&load);
            let each = keys as f64 / tasks as f64;
            let band = 1.0 + (2.0 * (tasks as f64).ln() / each).sqrt();
            assert!(
                found <= band || each < 2.0,
                "{tasks} tasks, {keys} keys, {how:?}: load {found}, not {band}"
            );
            let found = scene.peak_of_keys();
            assert!(found <= 1.3, "{tasks} tasks, {keys} keys, {how:?}: {found} in the end");
        }
    }
}

#[test]
fn tasks_that_come_one_after_another_to_a_job_that_nobody_uses_share_the_keys() {
    let load = few_requests(20);
    let mut scene = all_replaced(1, Stop::Drained, &load);
    scene.pass(300, &[], |_| 0);
    for id in 10..13 {
        scene.register(id);
        scene.pass(15, &[], |_| 0);
    }
    let found = scene.peak_of_keys();
    assert!(found <= 1.3, "one has {found} x the mean");
}

#[test]
fn a_task_that_crashed_and_is_back_at_once_has_its_own_keys_again_and_others_keep_theirs() {
    let load = few_requests(500);
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.process(id, id, None).unwrap()).collect();
    scene.pass(60, &[], &load);
    let had: Vec<Vec<Slice>> = tasks.iter().map(|task| scene.had_by(*task)).collect();
    let moves = scene.state.jobs[&kv()].churn.moves;
    scene.happen(LeaderEvent::Disconnected { job: kv(), session: tasks[1] });
    let back = scene.process(2, 20, None).expect("it need not wait until it is missed");
    let has = [tasks[0], back, tasks[2], tasks[3]].map(|task| scene.had_by(task));
    assert_eq!(has.as_slice(), had);
    scene.pass(30, &[], &load);
    let given_back = scene.state.jobs[&kv()].churn.moves - moves;
    assert_eq!(given_back, had[1].len() as u64, "nothing else moves");
}

#[test]
fn what_a_task_serves_that_crashes_again_at_once_goes_to_others() {
    let mut scene = Scene::new();
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.process(id, id, None).unwrap()).collect();
    scene.pass(60, &[], even);
    let crash = |scene: &mut Scene, session: SessionId, process: u64| {
        let had = scene.had_by(session);
        scene.happen(LeaderEvent::Disconnected { job: kv(), session });
        let back = scene.process(1, process, None).expect("it need not wait");
        let has = scene.had_by(back);
        (back, had.iter().filter(|slice| has.contains(slice)).count(), had.len())
    };
    let (back, again, had) = crash(&mut scene, tasks[0], 10);
    assert_eq!(again, had, "its own");
    scene.pass(5, &[], even);
    let (back, again, had) = crash(&mut scene, back, 11);
    assert_eq!((again, had > 0), (0, true));
    scene.pass(60, &[], even);
    let (_, again, had) = crash(&mut scene, back, 12);
    assert_eq!((again, had > 0), (had, true), "that was for another reason");
}

#[test]
fn a_task_that_answers_keeps_its_name_whatever_another_process_says() {
    let mut scene = Scene::new();
    let first = scene.process(1, 1, None).unwrap();
    let other = scene.process(2, 2, None).unwrap();
    scene.pass(20, &[], even);
    let had = scene.had_by(first);
    assert_eq!(scene.process(1, 9, Some(first)), None);
    assert_eq!(scene.process(1, 9, Some(other)), None);
    assert_eq!(scene.had_by(first), had);
    // A leader that has not heard from the task yet does not consider it gone.
    scene.leader = Leader::new(scene.now, &scene.state);
    assert_eq!(scene.process(1, 9, Some(first)), None);
    // A process may declare that it has itself stopped.
    let anew = scene.process(1, 1, Some(first)).unwrap();
    assert!(anew > first);
    scene.happen(LeaderEvent::Disconnected { job: kv(), session: anew });
    assert!(scene.process(1, 9, None).is_some(), "it does not answer");
}
