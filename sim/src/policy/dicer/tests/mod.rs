//! Tests of Dicer's objective, its cuts and whole rounds.

mod recorded;

use mandoline_core::model::key_hash::SliceKey;

use super::*;
use crate::interval::Interval;
use crate::layout::Holders;
use crate::policy::dicer::draft::ScoredChange;
use crate::policy::dicer::objective::LoadBounds;
use crate::policy::dicer::top_keys::find_even_cut;
use crate::policy::draft_layout::SliceChange;
use crate::policy::draft_layout::tests::{PART, draft, layout, members};
use crate::policy::planned;

fn round<'a>(members: &'a [FleetMember], previous: &'a Interval) -> PolicyRound<'a> {
    PolicyRound { members, previous: Some(previous), silent: &[], next: previous, interval: 1 }
}

/// Plans one round from a layout. Returns the new layout and the load of each task.
fn plan(
    config: &DicerConfig,
    members: &[FleetMember],
    before: Layout,
    previous: &Interval,
) -> (Layout, Vec<f64>) {
    let mut dicer = Dicer::new(config.clone());
    dicer.loads = vec![0.0; before.count()];
    dicer.layout = Some(before);
    dicer.known_tasks = members.iter().map(|member| member.id).collect();
    dicer.observe(&round(members, previous));
    dicer.plan(&round(members, previous));
    let after = dicer.layout();
    let (loads, _) = layout::task_loads(&after, previous, members);
    (after, loads)
}

fn imbalance(loads: &[f64]) -> f64 {
    let mean = loads.iter().sum::<f64>() / loads.len() as f64;
    loads.iter().fold(0.0, |max: f64, load| max.max(*load)) / mean
}

/// The same load on each 1,024th of the key space.
fn even(load: u64) -> Vec<(SliceKey, u64)> {
    (0..1_024).map(|part| (SliceKey(part * (PART / 4) + 1), load)).collect()
}

#[test]
fn a_task_outside_its_bounds_costs_what_the_objective_says() {
    let bounds = LoadBounds { min: 90.0, max: 110.0 };
    assert_eq!(bounds.penalty(90.0, 1), 0.0);
    assert_eq!(bounds.penalty(110.0, 1), 0.0);
    // 16 x 1.1² x 11, 4 x 1.5² x 45, and 4 x 2² x 90 + 100 x 110.
    assert!((bounds.penalty(121.0, 1) - 212.96).abs() < 1e-9);
    assert_eq!(bounds.penalty(45.0, 1), 405.0);
    assert_eq!(bounds.penalty(0.0, 0), 12_440.0);
}

#[test]
fn a_change_costs_moved_load_and_replicas_too() {
    // 130 and 70 at a mean of 100 and a tolerance of 10: moving 20 saves 16 (1.3/1.1)² 20 and 4
    // (1 + 20/90)² 20.
    let mut slices: Vec<(u64, f64, &[u32])> = vec![(0, 20.0, &[0]), (1, 110.0, &[0])];
    slices.push((128, 70.0, &[1]));
    let config =
        DicerConfig { replicas_per_task: 1, replicas_max: Some(2), ..DicerConfig::default() };
    let draft = DicerDraft {
        config: &config,
        draft_layout: draft(2, &slices),
        tops: &[],
        density: vec![0.0; 3],
        home: vec![vec![0], vec![0], vec![1]],
        is_new: vec![false; 2],
        reserved: 0.0,
        mean: 100.0,
        tolerance: 10.0,
    };
    let saved =
        16.0 * (1.3_f64 / 1.1).powi(2) * 20.0 + 4.0 * (1.0 + 20.0_f64 / 90.0).powi(2) * 20.0;
    let ScoredChange { delta, slice, change } = draft.best_change(0).unwrap();
    assert_eq!((slice, change), (0, SliceChange::Reassign(1)));
    assert!((delta - (0.25 * 20.0 - saved)).abs() < 1e-9, "{delta}");
    // Load that has left its home already moves again without cost.
    let moved = DicerDraft { home: vec![vec![], vec![0], vec![1]], ..draft };
    let ScoredChange { delta, .. } = moved.best_change(0).unwrap();
    assert!((delta + saved).abs() < 1e-9, "{delta}");
    // A replica of the slice with 110 costs that, and a quarter of the 55 that move. That is
    // too much for the gain.
    let fixed =
        moved.penalty_delta(0, -55.0, 0) + moved.penalty_delta(1, 55.0, 1) + 110.0 + 0.25 * 55.0;
    assert!(fixed > delta);
}

#[test]
fn nothing_moves_inside_the_tolerance() {
    // Task 0 has 69 of 128 slices, 8 % more than the mean.
    let config = DicerConfig { utilisation: 1.0, ..DicerConfig::default() };
    let mut before: Vec<(u64, f64, &[u32])> = Vec::new();
    for part in 0..128 {
        before.push((2 * part, 0.0, if part < 69 { &[0] } else { &[1] }));
    }
    let before = layout(&before);
    let previous = Interval::new(even(10));
    let (after, loads) = plan(&config, &members(2), before.clone(), &previous);
    assert!((1.07..1.08).contains(&imbalance(&loads)), "{loads:?}");
    assert_eq!(layout::churn(&before, &after, &previous).load, 0.0);
    let tight = DicerConfig { tolerance: 0.025, ..config };
    assert!(imbalance(&plan(&tight, &members(2), before, &previous).1) <= 1.03);
}

#[test]
fn two_hot_keys_on_one_task_dead_end() {
    // Two keys of 1,000 lie on task 0. Tasks 1 and 2 have 10 x 100 each. Moving either key
    // makes its new task as hot.
    let keys = [SliceKey(100), SliceKey(101)];
    let mut slices = vec![(0, 1), (100, 0), (101, 0), (102, 1)];
    slices.extend((1..96).map(|at: u64| (at * (u64::MAX / 96), 1 + (at % 2) as u32)));
    let held = slices.iter().map(|(start, id)| (SliceKey(*start), Holders::from(*id)));
    let held = Layout::from_runs(held.collect()).unwrap();
    let mut load = vec![(keys[0], 1_000), (keys[1], 1_000)];
    load.extend((1..96).map(|at| (SliceKey(at * (u64::MAX / 96) + 5), 21)));
    let config = DicerConfig { replicas_max: Some(1), ..DicerConfig::default() };
    let previous = Interval::new(load);
    let (_, loads) = plan(&config, &members(3), held, &previous);
    assert_eq!(loads[0], 2_000.0, "its source says so: nothing can be done");
    assert!(imbalance(&loads) > 1.5);
}

#[test]
fn a_hot_key_has_its_own_slice_and_tasks_after_one_round() {
    let hot = SliceKey(77 * PART + 12_345);
    let mut load = even(10);
    load.push((hot, 10_240));
    let config = DicerConfig::default();
    let members = members(8);
    let previous = Interval::new(load);
    let (after, loads) = plan(&config, &members, initial_layout(&config, &members), &previous);
    let (slice, held) = after.get(hot);
    assert_eq!((slice.first(), slice.last()), (hot, hot));
    assert!(held.len() >= 4);
    assert!(imbalance(&loads) < 1.16, "{loads:?}");
}

#[test]
fn halves_are_as_equal_as_they_can_be() {
    let whole = |tops: &[(u64, f64)], density| find_even_cut(0, u64::MAX, density, tops).unwrap();
    assert_eq!(whole(&[], 8.0), (1 << 63, 4.0));
    // The load is 6 before the key at 3/4, 5 at it and 2 after it: cut at the key.
    let key = 3 << 62;
    assert_eq!(whole(&[(key, 5.0)], 8.0), (key, 6.0));
    // The load is 2 before the key at 1/4, 5 at it and 6 after it: cut behind the key.
    let (at, left) = whole(&[(1 << 62, 5.0)], 8.0);
    assert_eq!((at, left.round()), ((1 << 62) + 1, 7.0));
    // All load is on two neighbours: cut between them.
    assert_eq!(whole(&[(7, 3.0), (8, 3.0)], 0.0), (8, 3.0));
    assert_eq!(find_even_cut(7, 8, 1.0, &[(8, 3.0)]).unwrap().0, 8);
    assert_eq!(find_even_cut(7, 7, 1.0, &[(7, 3.0)]), None);
    assert_eq!(find_even_cut(u64::MAX - 1, u64::MAX, 0.0, &[(u64::MAX, 1.0)]).unwrap().0, u64::MAX);
}

#[test]
fn slices_stay_between_32_and_64_a_task() {
    let config = DicerConfig::default();
    assert_eq!(initial_layout(&config, &members(3)).count(), 128, "96, to the next power of two");
    let few = layout(&[(0, 0.0, &[0]), (128, 0.0, &[1])]);
    let previous = Interval::new(even(10));
    assert_eq!(plan(&config, &members(2), few, &previous).0.count(), 64);
    let many = layout::even(1_024, |at| Holders::from(at as u32 % 2));
    assert_eq!(plan(&config, &members(2), many, &previous).0.count(), 128);
}

#[test]
fn a_rolling_restart_moves_every_key_about_once() {
    let previous = Interval::new(even(10));
    let mut policy = planned(Dicer::new(DicerConfig::default()));
    let mut tasks = members(9);
    let mut moved = 0.0;
    for step in 0..12_u32 {
        if let Some(slot) = step.checked_sub(2).filter(|slot| *slot < 9) {
            tasks.retain(|task| task.id != slot);
            tasks.push(FleetMember { id: 9 + slot, ..tasks[0] });
        }
        policy.observe(&round(&tasks, &previous));
        policy.plan(&round(&tasks, &previous));
        moved += policy.serve(&tasks, &previous).churn.load;
    }
    // The original has a bound of 1.05 here; a measured run with nine tasks gave .91.
    assert!((0.85..=1.05).contains(&moved), "{moved}");
}

#[test]
fn the_silent_report_no_keys() {
    let key = SliceKey(5);
    let previous = Interval::new(vec![(key, 100), (SliceKey(PART), 1)]);
    let layout = layout(&[(0, 0.0, &[0]), (128, 0.0, &[1])]);
    let tops = |silent: &[u32]| {
        let round = PolicyRound { silent, ..round(&[], &previous) };
        top_keys(&layout, &round)
    };
    assert_eq!(tops(&[]), [(5, 100.0)], "1 in 101 is less than 5 % of its slice");
    assert_eq!(tops(&[0]), []);
}

#[test]
fn odd_loads_and_fleets_are_planned_for() {
    let one = Interval::new(vec![(SliceKey(u64::MAX), 1_000_000)]);
    let ends = Interval::new(vec![(SliceKey(0), 1), (SliceKey(u64::MAX), u64::MAX / 2)]);
    let none = Interval::default();
    let mut policy = planned(Dicer::new(DicerConfig::default()));
    let mut previous = None;
    for (count, next) in [(1, &one), (5, &ends), (70, &none), (70, &one), (2, &one), (2, &none)] {
        let members = members(count);
        let silent: Vec<u32> = (0..count / 3).collect();
        let round = PolicyRound { members: &members, previous, silent: &silent, next, interval: 0 };
        policy.observe(&round);
        policy.plan(&round);
        assert_eq!(policy.serve(&members, next).unserved, 0.0, "{count} tasks");
        previous = Some(next);
    }
}
