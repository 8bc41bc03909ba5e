//! The leader ends pauses in the log when they are over by its clock.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;
use crate::leader::pause_tracker::DATE_TOLERANCE;
use crate::log::command::LogEntry;
use crate::model::origin::{EntryOrigin, Operator};
use crate::model::wall_time::WallTime;
use crate::proxies::pause_flags::{AtEnd, PauseId, PauseOrder, PausePhase, PauseScope};

/// Returns the flags of a scene at each second in which they change.
fn history(scene: &mut Scene, seconds: u64) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for second in 0..seconds {
        let pauses = scene.state.flags.pauses.values();
        let pauses = pauses.map(|pause| format!("{} {:?}", pause.id, pause.phase));
        let line = pauses.collect::<Vec<_>>().join(", ");
        if found.last().and_then(|last| last.split_once(": ")).is_none_or(|(_, was)| was != line) {
            found.push(format!("{second}: {line}"));
        }
        scene.pass(1, &[], |_| 0);
    }
    found
}

fn order(lasts: u64, at_end: AtEnd) -> PauseOrder {
    PauseOrder {
        scope: PauseScope { job: Some(kv()), ..PauseScope::default() },
        why: "".into(),
        lasts: Duration::from_secs(lasts),
        at_end,
        release_over: Duration::from_secs(4),
    }
}

fn pause(scene: &mut Scene, lasts: u64, at_end: AtEnd) {
    scene.propose(Command::AddPause { order: order(lasts, at_end) });
}

/// Returns the date on a node whose clock is ahead by this much.
fn date(scene: &Scene, ahead: Duration) -> WallTime {
    WallTime::ZERO + scene.now.since(Time::ZERO) + ahead
}

/// Adds a pause as an operator does, so that the record of changes has its date.
fn recorded_pause(scene: &mut Scene, lasts: u64) -> PauseId {
    let command = Command::AddPause { order: order(lasts, AtEnd::GoOn) };
    let origin = EntryOrigin { at: date(scene, Duration::ZERO), by: Some(Operator::new("ann")) };
    scene.state.apply(LogEntry { command, origin: Some(origin) }).unwrap();
    scene.happen(LeaderEvent::FlagsChanged);
    PauseId(scene.state.last_pause)
}

#[test]
fn restarts_of_the_assigners_neither_renew_a_pause_nor_end_it_early() {
    for seed in 0..100 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut scene = Scene::new();
        // The date of an earlier, equal pause must not count.
        recorded_pause(&mut scene, 100);
        scene.pass(rng.random_range(0..120), &[], |_| 0);
        let id = recorded_pause(&mut scene, 100);
        let end = scene.now + Duration::from_secs(100);
        let holds = |scene: &Scene| {
            scene.state.flags.pauses.get(&id).is_some_and(|it| it.phase == PausePhase::Holding)
        };

        while holds(&scene) {
            // No assigner runs for a while: for an election, or for minutes.
            let longest = if rng.random_bool(0.2) { 300 } else { 3 };
            scene.now += Duration::from_secs(rng.random_range(0..longest));
            let ahead = DATE_TOLERANCE.mul_f64(rng.random());
            scene.leader = Leader::new(scene.now, &scene.state);
            scene.leader.pauses.subtract_ages(&scene.state.pause_ages(date(&scene, ahead)));

            for _ in 0..rng.random_range(1..60) {
                scene.pass(1, &[], |_| 0);
                assert!(holds(&scene) || scene.now >= end, "seed {seed}: it ended early");
                assert!(!holds(&scene) || scene.now <= end + DATE_TOLERANCE, "seed {seed}: late");
            }
        }
    }
}

#[test]
fn pauses_end_by_the_leaders_clock_each_in_its_way() {
    let mut scene = Scene::new();
    pause(&mut scene, 10, AtEnd::GoOn);
    pause(&mut scene, 12, AtEnd::Fail);
    let expected = [
        "0: p1 Holding, p2 Holding",
        "10: p1 Releasing { over: 4s }, p2 Holding",
        "12: p1 Releasing { over: 4s }",
        "15: ",
    ];
    assert_eq!(history(&mut scene, 30), expected);
    assert_eq!(scene.leader.pauses.deadline(), None);
}

#[test]
fn an_operators_end_counts_and_a_pause_without_a_record_counts_anew() {
    let mut scene = Scene::new();
    pause(&mut scene, 10, AtEnd::GoOn);
    scene.pass(5, &[], |_| 0);
    let id = PauseId(1);
    let over = Duration::from_secs(2);
    scene.propose(Command::EndPause { id, over });
    assert_eq!(history(&mut scene, 10), ["0: p1 Releasing { over: 2s }", "3: "]);
    pause(&mut scene, 10, AtEnd::Fail);
    scene.pass(9, &[], |_| 0);
    scene.leader = Leader::new(scene.now, &scene.state);
    assert_eq!(history(&mut scene, 30), ["0: p2 Holding", "10: "]);
}
