//! Tasks that answer slowly or fail. `sim queues` has the cases with real queues.

use std::time::Duration;

use crate::leader::caller_reports::{CallerId, CallerReport};
use crate::leader::machine::tests::{Scene, even, holder, kv};
use crate::leader::performance::TaskLimit;
use crate::log::command::Command;
use crate::model::answers::AnswerKind::{Failed, Timed, Unavailable, Untimed};
use crate::model::answers::{Answer, AnswerKind, CallerAnswers};
use crate::model::key_hash::SliceKey;
use crate::model::region::REGION;
use crate::model::slice::Slice;
use crate::model::spec::{BalanceBy, JobSpec};
use crate::model::task::{Capacity, SessionId, TaskInfo};

/// The kind of an answer and its milliseconds, by the numbers of its task and its key.
pub(super) type Behaviour = fn(u64, u64) -> (AnswerKind, u64);

pub(super) const WELL: (AnswerKind, u64) = (Timed, 50);
pub(super) const FIRST_FAILS: Behaviour = |task, _| if task == 1 { (Failed, 50) } else { WELL };
pub(super) const FIRST_IS_FULL: Behaviour =
    |task, _| if task == 1 { (Unavailable, 1) } else { WELL };
pub(super) const FIRST_IS_SLOW: Behaviour = |task, _| if task == 1 { (Timed, 200) } else { WELL };

/// Starts four tasks. `first` changes the first one.
pub(super) fn start(first: fn(&mut TaskInfo)) -> Scene {
    start_tasks(4, first)
}

fn start_tasks(count: u64, first: fn(&mut TaskInfo)) -> Scene {
    let mut scene = Scene::new();
    let mut info = TaskInfo::new("t1".parse().unwrap(), 1, "t1:1".parse().unwrap());
    first(&mut info);
    scene.join(info);
    (2..=count).for_each(|id| _ = scene.register(id));
    ask(&mut scene, 60, |_, _| WELL);
    scene
}

/// Asks for 200 keys every five seconds.
pub(super) fn ask(scene: &mut Scene, seconds: u64, behaviour: Behaviour) {
    for _ in 0..seconds / 5 {
        let answer = |number: u64| {
            let key = SliceKey::of(&number.to_le_bytes());
            let task = holder(scene, key).unwrap();
            let (kind, millis) = behaviour(task.0, number);
            Answer { key, task, took: Duration::from_millis(millis), kind }
        };
        let answers = (0..200).map(answer).collect();
        report(scene, answers);
    }
}

/// Reports the answers of five seconds. Another caller reports none.
pub(super) fn report(scene: &mut Scene, answers: Vec<Answer>) {
    let total = answers.len() as u64;
    let answers = CallerAnswers::new(answers, total);
    let empty = |caller| CallerReport::empty(CallerId(caller), Duration::from_secs(5));
    for report in [CallerReport { answers, ..empty(1) }, empty(2)] {
        scene.leader.receive_caller_report(scene.now, &kv(), report.try_into().unwrap());
    }
    scene.pass(5, &[], even);
}

pub(super) fn limits(scene: &Scene) -> String {
    let limit = |task| scene.leader.performance_of(&kv(), SessionId(task)).limit;
    (1..=4).filter_map(|task| Some(format!("t{task} {}", limit(task)?))).collect()
}

/// Returns the numbers of the ejected tasks, out of six.
fn ejected(scene: &Scene) -> Vec<u64> {
    let limit = |task| scene.leader.performance_of(&kv(), SessionId(task)).limit;
    (1..=6).filter(|task| matches!(limit(*task), Some(TaskLimit::Failing(..)))).collect()
}

#[test]
fn only_a_task_that_alone_is_slow_or_fails_gets_fewer_keys() {
    let slow = |times| format!("t1 answers {times} times more slowly, so it has fewer keys");
    let ejected = "t1 failed while the other tasks did not, so it has 1 % of its share of the keys";
    let cases: [(&str, Behaviour, &str); 13] = [
        ("slow", FIRST_IS_SLOW, &slow("2.8")),
        ("broken", FIRST_FAILS, ejected),
        ("for ever", |task, _| (Timed, if task == 1 { u64::MAX } else { 0 }), &slow("2.0")),
        ("timeouts", |task, _| if task == 1 { (Failed, 30_000) } else { WELL }, ejected),
        (
            "full",
            |task, key| {
                if task > 1 { WELL } else { [(Failed, 0), (Timed, 2_000)][key as usize % 2] }
            },
            &slow("8.0"),
        ),
        (
            "hits and timeouts",
            |task, key| if task == 1 && key % 2 == 0 { (Failed, 10_000) } else { WELL },
            "",
        ),
        ("no time at all", |task, _| if task == 1 { (Timed, 0) } else { WELL }, ""),
        ("all are quick", |task, _| (Timed, if task == 1 { 9 } else { 1 }), ""),
        ("named costs", |task, _| (Untimed, if task == 1 { 900 } else { 50 }), ""),
        ("polls", |task, key| if task == 1 && key % 2 == 0 { (Timed, 25_000) } else { WELL }, ""),
        ("bad keys", |_, key| if key < 20 { (Failed, 1) } else { WELL }, ""),
        ("three fail", |task, _| if task < 4 { (Failed, 1) } else { WELL }, ""),
        ("all fail", |_, _| (Failed, 1), ""),
    ];
    for (name, behaviour, expected) in cases {
        let mut scene = start(|_| ());
        ask(&mut scene, 120, behaviour);
        assert_eq!(limits(&scene), expected, "{name}");
        assert_eq!(scene.keys_of(SessionId(1)) < 0.15, !expected.is_empty(), "{name}");
    }
}

#[test]
fn up_to_a_third_of_the_tasks_are_ejected_until_the_others_fail_too() {
    let mut scene = start_tasks(6, |_| ());
    let mut ejected_after = |seconds, behaviour| {
        ask(&mut scene, seconds, behaviour);
        ejected(&scene)
    };
    assert_eq!(ejected_after(40, |task, _| if task <= 2 { (Failed, 1) } else { WELL }), [1, 2]);
    assert_eq!(ejected_after(40, |task, _| if task <= 3 { (Failed, 1) } else { WELL }), [1, 2]);
    assert_eq!(ejected_after(20, |_, _| (Failed, 1)), []);
    // The next attempt waits for longer.
    assert_eq!(ejected_after(30, FIRST_FAILS), []);
    assert_eq!(ejected_after(20, FIRST_FAILS), [1]);
}

#[test]
fn at_no_time_is_more_than_a_third_ejected() {
    let three_fail: Behaviour = |task, _| if task <= 3 { (Failed, 1) } else { WELL };
    let mut scene = start_tasks(7, |_| ());
    let mut counts = Vec::new();
    for _ in 0..12 {
        ask(&mut scene, 5, three_fail);
        counts.push(ejected(&scene).len());
    }
    assert_eq!(counts.iter().max(), Some(&2), "{counts:?}");

    // A third of the five tasks that are left is one.
    let two_fail: Behaviour = |task, _| if task <= 2 { (Failed, 1) } else { WELL };
    let mut scene = start_tasks(6, |_| ());
    ask(&mut scene, 40, two_fail);
    assert_eq!(ejected(&scene), [1, 2]);
    scene.propose(Command::Drain { job: kv(), session: SessionId(6) });
    ask(&mut scene, 15, two_fail);
    assert_eq!(ejected(&scene), [1]);
}

#[test]
fn keys_that_have_ejected_a_task_eject_no_other_until_they_have_worked() {
    let mut scene = start_tasks(6, |_| ());
    // One task gets only the first 20 keys, and four others share the rest.
    let mut ejected_after = |their_task, their_kind| {
        for _ in 0..8 {
            let answer = |number: u64| {
                let (task, kind) =
                    if number < 20 { (their_task, their_kind) } else { (3 + number % 4, Timed) };
                let key = SliceKey::of(&number.to_le_bytes());
                Answer { key, task: SessionId(task), took: Duration::from_millis(50), kind }
            };
            report(&mut scene, (0..200).map(answer).collect());
        }
        ejected(&scene)
    };
    assert_eq!(ejected_after(1, Failed), [1]);
    assert!(!ejected_after(2, Failed).contains(&2));
    assert!(!ejected_after(2, Timed).contains(&2));
    assert!(ejected_after(2, Failed).contains(&2));
}

#[test]
fn a_task_with_only_timeouts_is_not_ejected_while_it_gets_more_than_its_share() {
    for (requests, expected) in [(40, &[1][..]), (120, &[])] {
        let mut scene = start_tasks(6, |_| ());
        for _ in 0..8 {
            let answer = |number: u64| {
                let (task, kind, millis) = if number < requests {
                    (1, Failed, 10_000)
                } else {
                    (2 + number % 5, Timed, 50)
                };
                let key = SliceKey::of(&number.to_le_bytes());
                Answer { key, task: SessionId(task), took: Duration::from_millis(millis), kind }
            };
            report(&mut scene, (0..240).map(answer).collect());
        }
        assert_eq!(ejected(&scene), expected, "{requests} of 240 requests");
    }
}

#[test]
fn a_hiccup_moves_nothing_and_a_repaired_task_earns_its_share_back() {
    let mut scene = start(|_| ());
    let mut keys_after = |seconds, behaviour| {
        ask(&mut scene, seconds, behaviour);
        scene.keys_of(SessionId(1))
    };
    assert!(keys_after(10, FIRST_IS_FULL) > 0.2 && keys_after(10, |_, _| WELL) > 0.2);
    assert!(keys_after(30, FIRST_FAILS) < 0.02);
    assert!(keys_after(120, |_, _| WELL) > 0.2);
}

#[test]
fn a_freeze_a_pin_and_the_spec_keep_the_keys_of_a_failing_task() {
    let apply = |spec| Command::ApplyJob { spec, if_version: None };
    let quarter = Slice::new(SliceKey::MIN, SliceKey(u64::MAX / 4)).unwrap();
    for command in [
        Command::Freeze { job: kv() },
        Command::Pin { job: kv(), slice: quarter, task: "t1".parse().unwrap() },
        apply(JobSpec { balance_by: BalanceBy::Counts, ..JobSpec::new(kv()) }),
        apply(JobSpec { local_disks: Some(4), ..JobSpec::new(kv()) }),
    ] {
        let mut scene = start(|_| ());
        scene.propose(command.clone());
        ask(&mut scene, 60, FIRST_FAILS);
        assert!(scene.keys_of(SessionId(1)) > 0.2, "{command:?}");
        let failures = scene.leader.performance_of(&kv(), SessionId(1)).failures;
        assert_eq!(failures.unwrap().to_string(), "100%");
    }
}

#[test]
fn a_small_capacity_or_another_region_explains_slow_answers() {
    let small: fn(&mut TaskInfo) = |info| info.capacity = Capacity::new(0.25).unwrap();
    for first in [small, |info| drop(info.labels.insert(REGION.into(), "far".into()))] {
        let mut scene = start(first);
        ask(&mut scene, 120, FIRST_IS_SLOW);
        assert_eq!(limits(&scene), "");
    }
}
