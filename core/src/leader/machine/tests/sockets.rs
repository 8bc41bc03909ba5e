//! Sockets that callers report: the pace of a drain, and the choice of slices to move.

use super::*;
use crate::model::sockets::{SocketCount, TaskSockets};

/// Returns ten units for each 64th of the keys.
fn even(slice: Slice) -> u64 {
    ((640_000 * slice.width()) >> 64) as u64
}

/// Returns a job of two tasks with even load, and the first task.
fn two_tasks() -> (Scene, SessionId) {
    let mut scene = Scene::new();
    let first = scene.register(1);
    scene.register(2);
    scene.pass(30, &[], even);
    (scene, first)
}

fn slices_of(scene: &Scene, task: SessionId) -> Vec<Slice> {
    scene.state.jobs[&kv()].assignment.of(task).map(|(slice, _)| slice).collect()
}

fn report(scene: &mut Scene, task: SessionId, slices: &[Slice], closes_on_move: bool, count: u32) {
    let count = |slice: &Slice| SocketCount { slice: *slice, task, closes_on_move, count };
    let report = CallerReport {
        sockets: slices.iter().map(count).collect(),
        ..CallerReport::empty(CallerId(1), Duration::from_secs(60))
    };
    let report = report.try_into().unwrap();
    scene.leader.receive_caller_report(scene.now, &kv(), report).unwrap().unwrap();
}

/// Drains a task of which 32 slices each have this many sockets. Returns how many slices it has
/// left, at once and after each second.
fn drain(sockets: u32, closes_on_move: bool, is_hurried: bool) -> Vec<usize> {
    let (mut scene, session) = two_tasks();
    let slices = slices_of(&scene, session);
    report(&mut scene, session, &slices[..32], closes_on_move, sockets);
    if is_hurried {
        scene.happen(LeaderEvent::DrainHurried { job: kv(), session });
    }
    scene.propose(Command::Drain { job: kv(), session });
    let mut left = vec![slices_of(&scene, session).len()];
    while scene.drained.is_empty() {
        scene.pass(1, &[], even);
        left.push(slices_of(&scene, session).len());
    }
    left
}

#[test]
fn a_drain_closes_many_sockets_slice_by_slice_within_ten_seconds() {
    assert_eq!(drain(160, true, false), [31, 28, 24, 21, 18, 15, 12, 8, 5, 2, 0]);
    assert_eq!(drain(10, true, false), [27, 7, 0]);
}

#[test]
fn a_drain_has_no_pace_without_need() {
    assert_eq!(drain(1, true, false), [0], "few sockets");
    assert_eq!(drain(160, false, false), [0], "sockets that stay open");
    assert_eq!(drain(160, true, true), [0], "a dead server");
}

#[test]
fn the_sockets_of_a_silent_caller_are_forgotten() {
    let (mut scene, session) = two_tasks();
    report(&mut scene, session, &[Slice::FULL], true, 7);
    let known = |scene: &Scene| scene.leader.sockets(scene.now, &kv());
    assert_eq!(known(&scene), [(session, TaskSockets { closing: 7, kept: 0 })].into());
    scene.pass(180, &[], even);
    assert_eq!(known(&scene), [].into());
}

#[test]
fn of_equal_load_the_slices_with_fewer_sockets_move() {
    let (mut scene, session) = two_tasks();
    let own = slices_of(&scene, session);
    let crowded: Vec<Slice> = own.iter().copied().step_by(2).collect();
    report(&mut scene, session, &crowded, true, 100);
    let is_own = |slice: Slice| own.iter().any(|it| it.overlap(slice).is_some());
    scene.pass(120, &[], |slice| even(slice) * if is_own(slice) { 2 } else { 1 });
    let left = slices_of(&scene, session);
    let has_moved = |slice: &&Slice| left.iter().all(|it| it.overlap(**slice).is_none());
    assert!(own.iter().filter(has_moved).count() >= 4, "{left:?}");
    assert_eq!(crowded.iter().filter(has_moved).count(), 0);
}
