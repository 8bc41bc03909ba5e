//! Tasks report the status of their store: its database, its outages, and rows that crash servers.

use super::*;
use crate::log::feature::Feature;
use crate::model::database_identity::DatabaseIdentity;
use crate::model::store_report::{StoreReach, StoreStatus};

fn job(tasks: u64) -> (Scene, Vec<SessionId>) {
    let mut scene = Scene::new();
    let sessions = (1..=tasks).map(|id| scene.register(id)).collect();
    scene.pass(60, &[], even);
    (scene, sessions)
}

fn report(scene: &mut Scene, session: SessionId, status: StoreStatus) {
    scene.happen(LeaderEvent::StoreReported { job: kv(), session, status });
}

/// Plays one line for each task, with one character for four seconds: `.` reaches the store, `?` is
/// failing, `x` is cut off, and `z` sleeps. `expected` tells for each task whether
/// it has in the end more keys (`+`), no more (`=`), or none (`0`).
#[track_caller]
fn check(lines: &[&str], expected: &str) {
    let (mut scene, sessions) = job(lines.len() as u64);
    let before: Vec<f64> = sessions.iter().map(|session| scene.keys_of(*session)).collect();
    for second in 0..4 * lines[0].len() {
        for (line, session) in lines.iter().zip(&sessions) {
            let reach = match line.as_bytes()[second / 4] {
                b'.' => StoreReach::Reached,
                b'z' => StoreReach::Unknown,
                b'?' => StoreReach::Failing,
                _ => StoreReach::CutOff,
            };
            report(&mut scene, *session, StoreStatus { reach, ..StoreStatus::default() });
        }
        scene.pass(1, &[], even);
    }
    let change = |(session, before): (&SessionId, f64)| match scene.keys_of(*session) {
        0.0 => '0',
        keys if keys > before + 0.02 => '+',
        _ => '=',
    };
    assert_eq!(sessions.iter().zip(before).map(change).collect::<String>(), expected);
}

#[test]
fn a_task_that_alone_is_cut_off_loses_its_keys_until_it_recovers() {
    check(&[".???", "....", "...."], "===");
    check(&[".??x", "....", "...."], "0++");
    check(&[".??x", "...."], "0+");
    check(&[".??xxxx..", ".........", "........."], "===");
}

#[test]
fn a_common_outage_moves_nothing_even_if_one_task_recovers_late() {
    check(&[".??xxx"], "=");
    check(&[".??xxx", "..??xx", "......"], "===");
    check(&[".??xxxxx", ".??xxx..", ".??xxx.."], "===");
    check(&[".??xxxxxx", ".??xxx...", ".??xxx..."], "0++");
}

#[test]
fn only_tasks_that_are_known_to_reach_the_store_get_the_keys() {
    check(&[".??xxx", "zzzzzz", "zzzzzz"], "===");
    check(&[".??xxx", "zz....", "zzzzzz"], "0+=");
}

#[test]
fn at_most_a_third_of_the_tasks_lose_their_keys() {
    check(&["..xx", "..xx", "....", "....", "....", "...."], "00++++");
    check(&["..xx", "..xx", "....", "....", "...."], "=====");
}

#[test]
fn a_job_records_its_first_database_and_then_only_higher_timelines() {
    let (mut scene, sessions) = job(1);
    let database = |system, timeline| DatabaseIdentity {
        system: Some(system),
        oid: 5,
        timeline: Some(timeline),
    };
    let record = |scene: &mut Scene, seen| {
        report(scene, sessions[0], StoreStatus { database: Some(seen), ..StoreStatus::default() });
        scene.state.jobs[&kv()].database
    };
    assert_eq!(
        record(&mut scene, database(7, 2)),
        None,
        "older assigners would not know the command"
    );

    scene.propose(Command::EnableFeature { feature: Feature::JobStore });
    let set = |id: Option<&str>, database| Command::SetStore {
        job: kv(),
        id: id.map(Into::into),
        database,
    };
    scene.propose(set(Some("id"), None));
    for (seen, recorded) in [((7, 2), 2), ((7, 1), 2), ((8, 9), 2), ((7, 3), 3)] {
        assert_eq!(record(&mut scene, database(seen.0, seen.1)), Some(database(7, recorded)));
    }
    scene.propose(set(Some("id"), Some(database(8, 1))));
    assert_eq!(record(&mut scene, database(7, 4)), Some(database(8, 1)));
    scene.propose(set(None, None));
    assert_eq!(scene.state.jobs[&kv()].database, None);
}

#[test]
fn a_row_that_was_loading_in_three_crashes_is_quarantined_alone() {
    let (mut scene, _) = job(4);
    let key = SliceKey(0x7777_7777_7777_7777);
    let [neighbour, stranger] = [SliceKey(key.0 + 1), SliceKey(1)];
    let crashes = [vec![stranger, key, neighbour], vec![key, neighbour], vec![key, neighbour]];
    for (number, unanswered_loads) in crashes.into_iter().enumerate() {
        assert_eq!(scene.state.jobs[&kv()].quarantines, []);
        let session = holder(&scene, key).unwrap();
        let mut info = scene.state.jobs[&kv()].assignment.tasks[&session].info.clone();
        report(&mut scene, session, StoreStatus { unanswered_loads, ..StoreStatus::default() });
        scene.happen(LeaderEvent::Crashed { job: kv(), session });
        scene.pass(1, &[], even);
        info.incarnation = 100 + number as u64;
        scene.join(info);
    }

    scene.pass(30, &[], even);
    let job = &scene.state.jobs[&kv()];
    let [quarantine] = &job.quarantines[..] else { panic!("{:?}", job.quarantines) };
    assert_eq!((quarantine.slice, quarantine.crashes.len()), (Slice::new(key, key).unwrap(), 3));
    let keepers_slices = job.assignment.of(holder(&scene, key).unwrap()).map(|(slice, _)| slice);
    assert_eq!(keepers_slices.collect::<Vec<_>>(), [quarantine.slice]);
}
