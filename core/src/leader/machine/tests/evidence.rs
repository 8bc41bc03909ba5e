//! How soon the leader acts on reports, and on which it does not.

use std::time::Duration;

use crate::leader::caller_reports::{CallerId, CallerReport};
use crate::leader::machine::LeaderEvent;
use crate::leader::machine::tests::answers::{
    Behaviour, FIRST_FAILS, FIRST_IS_FULL, FIRST_IS_SLOW, WELL, ask, limits, report, start,
};
use crate::leader::machine::tests::{Scene, even, holder, kv};
use crate::log::command::Command;
use crate::model::answers::AnswerKind::{Failed, Timed, Unavailable};
use crate::model::answers::{Answer, AnswerKind, CallerAnswers, TaskAnswers};
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::Report;
use crate::model::slice::Slice;
use crate::model::spec::{JobSpec, Ratio};
use crate::model::task::SessionId;

const FIRST: SessionId = SessionId(1);
/// The first task has a full queue, and completes half as many requests as the others.
const FIRST_FALLS_BEHIND: Behaviour = |task, key| match (task, key % 2) {
    (1, 0) => (Unavailable, 1),
    (1, _) => (Timed, 1_000),
    _ => WELL,
};

/// Returns the number of reports after which the first task has lost keys, within a minute.
fn reports_until_relief(scene: &mut Scene, behaviour: Behaviour) -> Option<u32> {
    let before = scene.keys_of(FIRST);
    (1..=12).find(|_| {
        ask(scene, 5, behaviour);
        scene.keys_of(FIRST) < 0.8 * before
    })
}

#[test]
fn the_size_of_an_effect_sets_the_wait() {
    let cases: [(&str, Behaviour, Option<u32>); 6] = [
        ("only errors", FIRST_FAILS, Some(1)),
        (
            "many errors",
            |task, key| if task == 1 && key % 3 > 0 { (Failed, 50) } else { WELL },
            Some(2),
        ),
        ("only refusals", FIRST_IS_FULL, Some(4)),
        ("falls behind", FIRST_FALLS_BEHIND, Some(3)),
        ("slow but keeps up", FIRST_IS_SLOW, Some(8)),
        ("hardly slower", |task, _| (Timed, if task == 1 { 70 } else { 50 }), None),
    ];
    let reports = cases
        .map(|(name, behaviour, _)| (name, reports_until_relief(&mut start(|_| ()), behaviour)));
    assert_eq!(reports, cases.map(|(name, _, expected)| (name, expected)));
}

#[test]
fn a_spec_that_slows_balancing_down_keeps_its_rounds() {
    let usual = JobSpec::new(kv());
    for (spec, is_early) in [
        (usual.clone(), true),
        (JobSpec { balance_every: Duration::from_secs(30), ..usual.clone() }, false),
        (JobSpec { churn_budget: Ratio::percent(50), ..usual.clone() }, false),
        (JobSpec { fill_rate: Ratio::percent(50), ..usual }, false),
    ] {
        let mut scene = start(|_| ());
        scene.propose(Command::ApplyJob { spec, if_version: None });
        scene.leader.balance_now(scene.now, &kv());
        ask(&mut scene, 5, |_, _| WELL);
        ask(&mut scene, 5, FIRST_FAILS);
        assert!(!limits(&scene).is_empty());
        assert_eq!(scene.keys_of(FIRST) < 0.2, is_early);
    }
}

#[test]
fn requests_from_before_a_step_cause_no_further_step() {
    let mut scene = start(|_| ());
    reports_until_relief(&mut scene, FIRST_FALLS_BEHIND).unwrap();
    let first_step = limits(&scene);

    // The queue still has requests that have waited since before the step.
    ask(&mut scene, 60, |task, _| if task == 1 { (Timed, 70_000) } else { WELL });
    assert_eq!(limits(&scene), first_step);
    ask(&mut scene, 60, |task, _| if task == 1 { (Timed, 2_000) } else { WELL });
    assert_ne!(limits(&scene), first_step);
}

#[test]
fn the_responses_after_a_stall_prove_nothing_however_late_they_come() {
    let mut scene = start(|_| ());
    let behaviours: [Behaviour; 5] = [
        |task, key| {
            if task == 1 { [(Unavailable, 1), (Timed, 5_000)][key as usize % 2] } else { WELL }
        },
        |task, key| {
            if task == 1 { [(Unavailable, 1), (Timed, 10_000)][key as usize % 2] } else { WELL }
        },
        |task, key| {
            if task == 1 { [(Unavailable, 1), (Timed, 15_000)][key as usize % 2] } else { WELL }
        },
        |task, _| if task == 1 { (Timed, 3_000) } else { WELL },
        |_, _| WELL,
    ];
    for behaviour in behaviours {
        ask(&mut scene, 5, behaviour);
        assert_eq!(limits(&scene), "");
    }
}

/// Lets a task report the responses to its keys, as a gate does.
fn report_own(scene: &mut Scene, task: u64, kind: AnswerKind) {
    let task = SessionId(task);
    let keys = (0..200_u64).map(|number| SliceKey::of(&number.to_le_bytes()));
    let own = keys.filter(|key| holder(scene, *key) == Some(task));
    let answers = own.map(|key| Answer { key, task, took: Duration::from_millis(50), kind });
    let answers = TaskAnswers::new(answers, 0);
    let generation = scene.state.jobs[&kv()].assignment.generation;
    let empty = Report::new(task, generation, Duration::from_secs(5), Vec::new());
    let report = Report { answers, ..empty }.try_into().unwrap();
    scene.happen(LeaderEvent::Reported { job: kv(), report });
}

/// Lets a second pass without any report.
fn pass_second(scene: &mut Scene) {
    let tasks = [1, 2, 3, 4].map(SessionId);
    for session in tasks {
        scene.happen(LeaderEvent::Heartbeat { job: kv(), session });
    }
    scene.pass(1, &tasks, even);
}

#[test]
fn a_shared_fault_ejects_no_task_that_merely_reports_it_first() {
    let mut scene = start(|_| ());
    // The first task's reports end the periods, four seconds after those of the others. So it sees
    // the fault first.
    pass_second(&mut scene);
    let calm = [(Timed, Timed); 3];
    for (others, first) in [&calm[..], &[(Timed, Failed), (Failed, Failed)]].concat() {
        (2..=4).for_each(|task| report_own(&mut scene, task, others));
        (0..4).for_each(|_| pass_second(&mut scene));
        report_own(&mut scene, 1, first);
        pass_second(&mut scene);
        assert_eq!(limits(&scene), "");
    }
}

#[test]
fn a_report_that_misses_its_period_clears_no_evidence() {
    let mut scene = start(|_| ());
    for period in 0..8 {
        (2..=4).for_each(|task| report_own(&mut scene, task, Timed));
        // Each second report comes just after the review.
        let is_late = period % 2 == 1;
        for second in 0..5 {
            if second == u32::from(is_late) {
                report_own(&mut scene, 1, Unavailable);
            }
            pass_second(&mut scene);
        }
    }
    assert!(limits(&scene).contains("t1 failed"));
}

#[test]
fn a_burst_of_repeated_errors_ejects_nobody() {
    let mut scene = start(|_| ());
    let answer = |number: u64| {
        let key = SliceKey::of(&(number % 200).to_le_bytes());
        let kind = if number < 200 { Timed } else { Failed };
        Answer { key, task: holder(&scene, key).unwrap(), took: Duration::from_millis(1), kind }
    };
    // The task has served its usual requests, and five times as many errors in one moment.
    let answers = (0..1_200).map(answer).filter(|it| it.kind == Timed || it.task == FIRST);
    let answers = answers.collect();
    report(&mut scene, answers);
    assert_eq!(limits(&scene), "");
}

#[test]
fn a_step_waits_for_the_round_that_carries_out_the_last_one() {
    let mut scene = start(|_| ());
    let spec = JobSpec { balance_every: Duration::from_secs(600), ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    ask(&mut scene, 60, FIRST_IS_SLOW);
    let first_step = limits(&scene);
    ask(&mut scene, 240, FIRST_IS_SLOW);
    assert!(!first_step.is_empty() && limits(&scene) == first_step, "{first_step}");
}

#[test]
fn a_task_that_joins_while_requests_queue_is_filled_at_once() {
    let all_queue: Behaviour = |_, _| (Timed, 500);
    for (behaviour, is_filled) in [(all_queue, true), (|_, _| WELL, false)] {
        let mut scene = start(|_| ());
        ask(&mut scene, 10, behaviour);
        scene.leader.balance_now(scene.now, &kv());
        scene.pass(1, &[], even);
        let new = scene.register(5);
        scene.pass(2, &[], even);
        assert_eq!(scene.keys_of(new) > 0.1, is_filled);
    }
}

#[test]
fn absurd_times_and_a_client_with_slow_keys_empty_no_task() {
    let mut scene = start(|_| ());
    for _ in 0..60 {
        // Each of the first task's keys takes an age, wherever its share ends.
        let answer = |number: u64| {
            let key = SliceKey::of(&number.to_le_bytes());
            let task = holder(&scene, key).unwrap();
            let took = if task == FIRST { Duration::MAX } else { Duration::ZERO };
            Answer { key, task, took, kind: Timed }
        };
        let answers = (0..500).map(answer).collect();
        report(&mut scene, answers);
        assert!(scene.keys_of(FIRST) > 0.03, "{}", limits(&scene));
    }
}

/// Reports carry no dates, so a wrong clock shows in their durations and rates.
#[test]
fn a_caller_whose_clock_is_wrong_empties_no_task() {
    for speed in [0.002, 500.0] {
        let mut scene = start(|_| ());
        for _ in 0..60 {
            // This caller only ever talks to the first task, so no other task looks as odd.
            let keys = (1_000..1_500_u64).map(|number| SliceKey::of(&number.to_le_bytes()));
            let own = keys.filter(|key| holder(&scene, *key) == Some(FIRST));
            let took = Duration::from_millis(WELL.1).mul_f64(speed);
            let answers = own.take(20).map(|key| Answer { key, task: FIRST, took, kind: Timed });
            let empty = CallerReport::empty(CallerId(3), Duration::from_secs(5).mul_f64(speed));
            let report = CallerReport { answers: CallerAnswers::new(answers, 0), ..empty };
            scene.leader.receive_caller_report(scene.now, &kv(), report.try_into().unwrap());
            ask(&mut scene, 5, |_, _| WELL);
            assert!(scene.keys_of(FIRST) > 0.03, "{speed}: {}", limits(&scene));
        }
    }
}

#[test]
fn a_report_tells_the_shell_when_its_review_is_due() {
    let mut scene = start(|_| ());
    assert_eq!(scene.leader.next_review(), None);
    let slices = vec![(Slice::FULL, Load::from_milli(1_000))];
    let report = Report::new(FIRST, Generation::ZERO, Duration::from_secs(5), slices);
    scene.happen(LeaderEvent::Reported { job: kv(), report: report.try_into().unwrap() });
    assert!(scene.leader.next_review().is_some_and(|due| due < scene.now + Duration::from_secs(1)));
}
