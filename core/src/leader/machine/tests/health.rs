//! Tasks report the health checks and the crashes of their servers.

use super::*;
use crate::leader::health::{Health, HealthReport};

fn job(spec: JobSpec, tasks: usize) -> (Scene, Vec<SessionId>) {
    let mut scene = Scene::new();
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let sessions = (1..=tasks as u64).map(|id| scene.register(id)).collect();
    scene.pass(20, &[], even);
    (scene, sessions)
}

/// Plays one line for each task, with one character for each second: `.` passes, `?` is doubtful,
/// `x` is unhealthy, `s` passes after three seconds, and a space is no report. `expected` tells for
/// each task whether it has in the end more keys (`+`), the same (`=`), or none (`0`).
#[track_caller]
fn check(lines: &[&str], expected: &str) {
    let (mut scene, sessions) = job(JobSpec::new(kv()), lines.len());
    let before: Vec<f64> = sessions.iter().map(|session| scene.keys_of(*session)).collect();
    // Each task has been in its first state for a while.
    for second in [0; 5].into_iter().chain(0..lines[0].len()) {
        for (line, session) in lines.iter().zip(sessions.clone()) {
            let (health, age) = match line.as_bytes()[second] {
                b'.' => (Health::Passing, 0),
                b's' => (Health::Passing, 3),
                b'?' => (Health::Doubtful, 0),
                b'x' => (Health::Unhealthy, 0),
                _ => continue,
            };
            let report = HealthReport { health, age: Duration::from_secs(age) };
            scene.happen(LeaderEvent::HealthChecked { job: kv(), session, report });
        }
        scene.pass(1, &[], even);
    }
    let change = |(session, before): (&SessionId, f64)| match scene.keys_of(*session) {
        0.0 => '0',
        keys if keys > before => '+',
        keys if keys < before => '-',
        _ => '=',
    };
    assert_eq!(sessions.iter().zip(before).map(change).collect::<String>(), expected);
}

#[test]
fn an_unhealthy_task_loses_its_keys_to_all_healthy_ones() {
    check(&[".???", "....", "...."], "===");
    check(&[".??xx", ".....", "....."], "0++");
    check(&[".??xx", ".??xx", "....."], "00+");
}

#[test]
fn keys_do_not_wait_for_another_check_of_a_server_that_hangs() {
    // The report comes just after a round, which would move the keys too.
    check(&["....??x  ", "........."], "0+");
}

#[test]
fn if_all_are_unhealthy_all_stay() {
    check(&[".??xxxxxxxxxxxx"], "=");
    check(&[".??xxxxxxxxxxxx"; 2], "==");
    check(&[".??xxxxxxxxxxxx"; 8], "========");
}

#[test]
fn only_a_check_that_began_after_the_report_counts() {
    check(&[".??xx", "...??"], "==");
    check(&[".??xx", "...  "], "==");
    check(&[".??xx", ".   s"], "==");
    check(&[".??xx", ".    ", "....?", "....."], "0==+");
}

#[test]
fn the_first_task_to_recover_takes_keys_only_if_the_others_stay_unhealthy() {
    check(&[".??xxxxx", ".??x...."], "==");
    check(&["   xx", "  ..."], "==");
    check(&[".??xxx?...", ".??xxxxxxx"], "==");
    check(&[".??xxxxxxxx", ".??x......."], "0+");
}

#[test]
fn a_task_whose_check_flaps_keeps_its_keys_and_relieves_a_dead_one() {
    check(&["............", "?.?.?.??.?.?"], "==");
    check(&[".??xxx", "?..?.."], "0+");
}

#[test]
fn a_task_without_checks_counts_as_healthy() {
    check(&[".??x", "    "], "0+");
}

#[test]
fn a_task_that_has_just_connected_may_be_about_to_report_a_failure() {
    let (mut scene, sessions) = job(JobSpec::new(kv()), 1);
    let keys_after = |scene: &mut Scene, seconds| {
        for _ in 0..seconds {
            let report = HealthReport { health: Health::Unhealthy, age: Duration::ZERO };
            scene.happen(LeaderEvent::HealthChecked { job: kv(), session: sessions[0], report });
            scene.pass(1, &[], even);
        }
        scene.keys_of(sessions[0])
    };
    keys_after(&mut scene, 10);
    scene.register(2);
    assert_eq!(keys_after(&mut scene, 4), 1.0);
    assert_eq!(keys_after(&mut scene, 4), 0.0);
}

#[test]
fn a_task_that_recovers_in_its_session_gets_its_keys_back() {
    check(&[".??xx.", "......", "......"], "===");
}

#[test]
fn the_keeper_of_a_quarantine_takes_the_keys_if_no_other_task_is_healthy() {
    let (mut scene, sessions) = job(JobSpec::new(kv()), 2);
    let slices = vec![Slice::new(SliceKey(1), SliceKey(2)).unwrap()];
    let task = "t2".parse().unwrap();
    scene.propose(Command::Quarantine { job: kv(), slices, task, crashes: Vec::new() });
    for _ in 0..2 {
        let report = HealthReport { health: Health::Unhealthy, age: Duration::ZERO };
        scene.happen(LeaderEvent::HealthChecked { job: kv(), session: sessions[0], report });
        scene.pass(1, &[], even);
    }
    assert_eq!(scene.keys_of(sessions[1]), 1.0);
}

#[test]
fn the_keys_of_a_crashed_server_move_at_once_unless_the_job_has_a_grace() {
    for grace in [0, 600] {
        let spec = JobSpec { grace: Duration::from_secs(grace), ..JobSpec::new(kv()) };
        let (mut scene, sessions) = job(spec, 2);
        let own = scene.keys_of(sessions[1]);
        scene.happen(LeaderEvent::Crashed { job: kv(), session: sessions[0] });
        assert_eq!(scene.keys_of(sessions[0]), 0.0);
        assert_eq!(scene.keys_of(sessions[1]), if grace == 0 { 1.0 } else { own });
    }
}

#[test]
fn reported_crashes_end_in_a_quarantine() {
    let (mut scene, _) = job(JobSpec::new(kv()), 6);
    let key = SliceKey::of(b"fatal");
    for _ in 0..3 {
        let session = scene.state.jobs[&kv()].assignment.get(key).1.replicas.as_slice()[0].session;
        scene.happen(LeaderEvent::Crashed { job: kv(), session });
    }
    assert!(scene.state.jobs[&kv()].quarantines.iter().any(|it| it.slice.contains(key)));
}
