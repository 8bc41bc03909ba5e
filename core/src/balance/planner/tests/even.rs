//! An even start, and staying even: placing, filling and merging.

use std::fmt::Write;

use crate::balance::plan::{Edit, Reason, apply, never_hands_over};
use crate::balance::planner::tests::transcript::{SINCE, check, round, session};
use crate::balance::planner::{Round, plan};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::HotKey;
use crate::model::spec::{Band, BandOf, Ratio};

#[test]
fn an_even_start() {
    let round = round("task a b c d");
    let plan = plan(&round);
    let mut keys = [0_u128; 4];
    for step in plan.moves() {
        keys[(step.to.unwrap().0 - u64::from(b'a')) as usize] += step.slice.width();
    }
    assert_eq!(keys, [1 << 62; 4]);
}

#[test]
fn within_the_band_nothing_moves() {
    check(
        "task a b
         0000..7fff a 1090
         8000..ffff b 910",
        "imbalance 1.09 to 1.09",
    );
}

#[test]
fn a_hot_task_gives_its_excess_and_no_more() {
    check(
        "task a b
         0000..1fff a 700
         2000..3fff a 400
         4000..7fff a 100
         8000..ffff b 800",
        "2000..21ff a -> b (load, 25: 1200 to 1175)
         0400..05ff a -> b (load, 44: 1175 to 1131)
         0c00..0dff a -> b (load, 44: 1131 to 1087)
         imbalance 1.20 to 1.09",
    );
}

#[test]
fn too_few_requests_move_nothing() {
    let mut round = round("task a b\n replicas 1..2\n 0000..7fff a 100\n 8000..ffff b 0");
    round.too_few_requests = true;
    round.forecast_error = Ratio::percent(30);
    assert_eq!(plan(&round).moves().count(), 0);
    round.policy.spec.band = Band::Fixed { ratio: Ratio::percent(10), of: BandOf::Mean };
    assert_eq!(plan(&round).moves().count(), 0);
    round.too_few_requests = false;
    assert!(plan(&round).moves().count() > 0);
}

#[test]
fn a_task_of_twice_the_capacity_carries_twice_the_load() {
    check(
        "task a*2 b
         0000..1fff a 1900
         2000..ffff b 1000",
        "imbalance 1.04 to 1.04",
    );
}

#[test]
fn a_leaving_task_is_emptied_whatever_the_budget() {
    let round = round(
        "task a- b c
         budget 0%
         0000..3fff a 500
         4000..7fff a 300
         8000..bfff b 400
         c000..ffff c 400",
    );
    let plan = plan(&round);
    assert!(
        plan.moves().all(|step| step.from == Some(session("a")) && step.reason == Reason::Drain)
    );
    assert_eq!(
        (plan.moved(), plan.imbalance.1.millionths() / 10_000),
        (Load::from_milli(800), 100)
    );
}

#[test]
fn the_last_task_keeps_its_slices_until_it_is_gone() {
    check("task a-\n 0000..ffff a 100", "imbalance 1.00 to 1.00");
}

#[test]
fn what_a_lost_task_served_is_placed_whatever_the_budget() {
    let round =
        round("task b c\n budget 0%\n 0000..7fff 600\n 8000..bfff b 300\n c000..ffff c 300");
    let plan = plan(&round);
    assert!(plan.moves().all(|step| step.from.is_none() && step.reason == Reason::Lost));
    assert_eq!(plan.moved(), Load::from_milli(600));
}

#[test]
fn a_hot_key_whose_last_task_is_lost_gets_all_its_replicas_at_once() {
    let slice = |n: usize| {
        let first = n * 512;
        let holder = if n == 77 { "" } else { ["a", "b", "c"][n % 3] };
        let load = if n == 77 { 1_000 } else { 10 };
        format!("{first:04x}..{:04x} {holder} {load}\n", first + 511)
    };
    let slices: String = (0..128).map(slice).collect();
    let mut round = round(&format!("task a b c d\nreplicas 1..4\n{slices}"));
    let key = SliceKey((77 * 512 + 9) << 48);
    round.hot = vec![HotKey::new(key, Load::from_milli(900))];
    let plan = plan(&round);
    let takes = plan.moves().filter(|step| step.slice.first() == key && step.to.is_some());
    assert_eq!(takes.count(), 4);
}

/// Describes twenty even tasks, and the newcomer `z`.
fn twenty_and_a_newcomer() -> String {
    let names = "abcdefghijklmnopqrst";
    let mut text = format!("task {} z\n", names.split("").collect::<Vec<_>>().join(" "));
    for (at, name) in names.chars().enumerate() {
        writeln!(text, "{:04x}..____ {name} 1000", at * 0x0ccc).unwrap();
    }
    text
}

#[test]
fn a_newcomer_is_filled_however_noisy_the_load_is() {
    for error in [0, 10, 100] {
        let mut round = round(&twenty_and_a_newcomer());
        round.forecast_error = Ratio::percent(error);
        let moved = plan(&round).moved().milli();
        assert!((800..=1_000).contains(&moved), "{moved} with an error of {error} %");
    }
}

#[test]
fn a_newcomer_among_many_is_filled_at_a_bounded_rate() {
    let plan = plan(&round(&format!("budget 2%\n{}", twenty_and_a_newcomer())));
    assert!(plan.moves().all(|step| step.to == Some(session("z")) && step.reason == Reason::Fill));
    assert!((300..=400).contains(&plan.moved().milli()), "{:?}", plan.moved());
}

#[test]
fn a_slice_that_one_task_cannot_carry_is_replicated_where_the_spec_allows_it() {
    let mut text = String::from("task a b c d\n");
    for at in 0..128 {
        let holder = ["a", "b", "c", "d"][at / 32];
        writeln!(text, "{:04x}..____ {holder} {}", at * 512, if at == 0 { 2_000 } else { 10 })
            .unwrap();
    }
    let alone = plan(&round(&text));
    assert!(alone.moves().all(|step| step.reason != Reason::Replicate));
    let shared = plan(&round(&format!("replicas 1..4\n{text}")));
    assert!(shared.moves().filter(|step| step.reason == Reason::Replicate).count() >= 3);
}

#[test]
fn cold_neighbours_of_one_task_are_merged_when_there_are_too_many() {
    let mut text = String::from("task a b\n");
    for at in 0..256 {
        writeln!(
            text,
            "{:04x}..____ {} {}",
            at * 256,
            if at < 128 { "a" } else { "b" },
            if at % 128 < 8 { 900 } else { 1 }
        )
        .unwrap();
    }
    let plan = plan(&round(&text));
    assert_eq!(plan.moves().count(), 0);
    let merged: u128 = plan
        .edits
        .iter()
        .map(|edit| if let Edit::Merge(slice) = edit { slice.width() >> 56 } else { 0 })
        .sum();
    assert!(merged >= 128, "{merged} of 256 slices are merged");
}

#[test]
fn a_job_that_is_idle_for_a_while_stays_as_it_is() {
    let mut idle = round("task a b\n 0000..0fff a 0\n 1000..ffff b 0");
    assert!(plan(&idle).moves().count() > 0, "a fresh one becomes even in keys");
    idle.fresh = false;
    idle.idle = true;
    assert_eq!(plan(&idle).moves().count(), 0);
}

#[test]
fn only_a_wide_gap_in_key_space_is_evened_out() {
    let after =
        |slices| keys_after(&Round { fresh: false, ..round(&format!("task a b\n{slices}")) });
    assert_eq!(after("0000..73ff a 0\n 7400..ffff b 0")[0], 29.0 / 64.0);
    assert!(after("0000..0fff a 0\n 1000..ffff b 0")[0] > 0.48);
}

#[test]
fn key_space_goes_only_where_it_makes_the_load_no_less_even() {
    // The task `a` has an eighth of the keys. The band is too wide for load to move anything.
    let keys_of_a = |load: u64, more: &str| {
        let slices = format!("0000..1fff a {load}\n 2000..ffff b 70000");
        keys_after(&round(&format!("task a b\n band adaptive 90%\n {more}\n {slices}")))[0]
    };
    assert!(keys_of_a(10_000, "") > 0.47);
    assert!((0.22..0.26).contains(&keys_of_a(50_000, "")), "up to the mean load");
    assert_eq!(keys_of_a(75_000, ""), 0.125);
    assert_eq!(keys_of_a(10_000, "frozen"), 0.125);
    assert_eq!(keys_of_a(10_000, "pin 2000..ffff b"), 0.125);
    assert!((0.15..0.18).contains(&keys_of_a(10_000, "budget 5%")));
}

#[test]
fn a_newcomer_gets_its_share_of_the_keys_and_not_only_the_hot_ones() {
    let slice = |nth: u64| {
        let task = ["a", "b"][nth as usize % 2];
        let load = if nth % 4 < 2 { 400 } else { 100 };
        format!("{:04x}..____ {task} {load}\n", nth * 1_024)
    };
    let text = format!("task a b c*2\n{}", (0..64).map(slice).collect::<String>());
    let keys = keys_after(&round(&text));
    assert!((0.42..0.58).contains(&keys[2]), "{keys:?}");
}

/// Returns each task's share of the keys after a plan.
fn keys_after(round: &Round) -> Vec<f64> {
    let (slices, _) =
        apply(&plan(round).edits, &round.assignment.slices, SINCE.next(), &never_hands_over)
            .unwrap();
    let of = |session| {
        let own = slices.iter().filter(|(_, assigned)| assigned.replicas.of(session).is_some());
        own.map(|(slice, _)| slice.width() as f64).sum::<f64>() / 2_f64.powi(64)
    };
    round.assignment.tasks.keys().map(|session| of(*session)).collect()
}

#[test]
fn keys_that_nobody_asks_for_are_shared_by_what_tasks_can_carry() {
    // The slices are unserved, or on the job's only task.
    for (tasks, asked_for, rest, expected) in [
        ("a b", "0000..00ff a 100\n 0100..01ff b 100", "", [0.5, 0.5]),
        ("a*3 b", "0000..00ff a 100\n 0100..01ff b 100", "", [0.75, 0.25]),
        ("a b", "0000..00ff a 100\n 0100..01ff a 100", "a", [0.5, 0.5]),
    ] {
        let text = format!("task {tasks}\n{asked_for}\n0200..ffff {rest} 0");
        for (found, expected) in keys_after(&round(&text)).iter().zip(expected) {
            assert!((found / expected - 1.0).abs() < 0.15, "{text}: {found} of all");
        }
    }
}

#[test]
fn what_a_task_served_that_crashed_and_is_back_is_its_own_again() {
    let mut round =
        round("task a b c\n budget 0%\n 0000..7fff a 10\n 8000..8fff 900\n 9000..ffff c 10");
    let lost = round.assignment.slices.slice_at(1);
    for back in ["a", "b", "c"] {
        round.ongoing.returns = vec![(lost, session(back))];
        let plan = plan(&round);
        assert!(plan.moves().all(|step| step.to == Some(session(back))), "{back}");
    }
}
