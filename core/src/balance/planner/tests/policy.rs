//! Settings of the spec and the operator: bands, newcomers, zones, homes, pins, freezes, other
//! metrics, costs.

use crate::balance::plan::Reason;
use crate::balance::planner::draft::Draft;
use crate::balance::planner::ids::{LOAD, PartId};
use crate::balance::planner::plan;
use crate::balance::planner::tests::transcript::{
    carried, carried_out, check, key, round, servers, session, slices,
};
use crate::balance::planner::tuning::Tuning;
use crate::model::load::{LOAD_MAX_UNITS, Load};
use crate::model::spec::Ratio;

#[test]
fn a_fixed_band_has_a_lower_edge_that_cold_tasks_are_filled_to() {
    let slices = slices("abc", 32, 100).replace(" c 100", " c 90");
    let job = |band: &str| plan(&round(&format!("task a b c\nband {band}\n{slices}")));
    assert_eq!(
        job("adaptive 5%").moves().count(),
        0,
        "c is 7 % below the mean, the others 3 % above"
    );
    let fixed = job("fixed 5% of mean");
    assert!(fixed.moves().count() > 0);
    assert!(fixed.moves().all(|step| step.reason == Reason::Fill));
}

#[test]
fn within_a_fixed_band_nothing_moves() {
    let slices = slices("abc", 32, 100).replace(" c 100", " c 90");
    for band in ["8% of mean", "2.5% of hint 10000"] {
        let plan = plan(&round(&format!("task a b c\nband fixed {band}\n{slices}")));
        assert_eq!(plan.moves().count(), 0, "{band}");
    }
}

#[test]
fn every_task_is_within_a_fixed_band_after_one_round() {
    let slices = slices("abcd", 32, 100).replace(" a 100", " a 150").replace(" d 100", " d 60");
    let round = round(&format!("task a b c d\nband fixed 2.5% of hint 3280\n{slices}"));
    for (task, load) in carried(&round, &plan(&round)) {
        assert!((3_280 - 82..=3_280 + 82).contains(&load), "{task} carries {load}");
    }
}

#[test]
fn a_newcomer_is_given_no_more_than_the_fill_rate_in_one_round() {
    let slices = slices("abc", 32, 100);
    for (rate, max_load) in [(25, 600), (50, 1_200), (100, 2_400)] {
        let round = round(&format!("task a b c d\nfill {rate}%\n{slices}"));
        let given = carried(&round, &plan(&round))[&'d'];
        // A reserve of one percent counts too.
        assert!(
            (max_load.min(2_000) * 8 / 10..=max_load * 102 / 100).contains(&given),
            "{rate} %: {given}"
        );
    }
}

#[test]
fn load_goes_where_the_capacity_is() {
    let slices = slices("abcd", 32, 100);
    let round = round(&format!("task a b*0.5 c*2 d*4\nband adaptive 2%\n{slices}"));
    let carried = carried(&round, &plan(&round));
    for (task, times) in [('a', 1.0), ('b', 0.5), ('c', 2.0), ('d', 4.0)] {
        let busy = carried[&task] as f64 / (times * 12_800.0 / 7.5);
        assert!(busy <= 1.05, "{task} is busy {busy}: {carried:?}");
    }
}

#[test]
fn replicas_are_spread_over_the_zones() {
    let labels = "task a b c d e f\nlabel a zone=x\nlabel b zone=x\nlabel c zone=x\nlabel d zone=x
        label e zone=y\nlabel f zone=z\nspread zone\n";
    for slices in [slices("abcd", 32, 100), "0000..____ 12800\n".to_owned()] {
        let round = round(&format!("{labels}replicas 3..3\n{slices}"));
        for (slice, assigned) in carried_out(&round, &plan(&round)).iter() {
            let sessions = assigned.replicas.as_slice().iter().map(|replica| replica.session);
            let mut zones: Vec<_> = sessions
                .map(|session| round.assignment.tasks[&session].info.labels["zone"].clone())
                .collect();
            zones.sort_unstable();
            assert_eq!(zones, ["x", "y", "z"], "{slice}");
        }
    }
}

#[test]
fn keys_move_to_their_home() {
    check(
        "task a b\nlabel a region=us\nlabel b region=eu\nhome 0000..0fff eu\nbudget 0%
         0000..0fff a 10\n1000..7fff a 500\n8000..ffff b 490",
        "0000..0fff a -> b (home, 10: 510 to 500)
         imbalance 1.02 to 1.00",
    );
}

#[test]
fn a_home_takes_its_heavy_slices_though_its_task_is_new() {
    let round = round(
        "task a b\nlabel a region=us\nlabel b region=eu\nhome 0000..0fff eu\nfill 25%
         0000..0fff a 900\n1000..ffff a 1000",
    );
    assert_eq!(servers(&round, &plan(&round), key("0123")), "b");
}

#[test]
fn load_never_leaves_its_home_to_be_even() {
    let labels = "task a b\nlabel a region=us\nlabel b region=eu\nhome 0000..7fff us\n";
    let slices = slices("ab", 32, 100).replace(" a 100", " a 300");
    assert_eq!(plan(&round(&format!("{labels}{slices}"))).moves().count(), 0);
}

#[test]
fn a_home_where_no_task_is_holds_nothing_back() {
    let labels = "task a b\nlabel a region=us\nlabel b region=us\nhome 0000..7fff eu\n";
    let slices = slices("ab", 32, 100).replace(" a 100", " a 300");
    let plan = plan(&round(&format!("{labels}{slices}")));
    assert!(plan.imbalance.1 <= Ratio::percent(110));
}

#[test]
fn pinned_keys_go_to_their_task_and_stay_whatever_it_carries() {
    let slices = slices("ab", 32, 100).replace(" a 100", " a 300");
    let round = round(&format!("task a b\nbudget 0%\npin 8000..83ff a\n{slices}"));
    let plan = plan(&round);
    assert!(plan.moves().all(|step| step.reason == Reason::Pin));
    assert_eq!(servers(&round, &plan, key("8000")), "a");
    assert_eq!(servers(&round, &plan, key("8400")), "b");
}

#[test]
fn a_hot_task_gives_what_is_not_pinned_to_it() {
    let slices = slices("ab", 32, 100).replace(" a 100", " a 300");
    let round = round(&format!("task a b\npin 0000..3fff a\n{slices}"));
    let plan = plan(&round);
    assert!(plan.imbalance.1 <= Ratio::percent(110));
    assert!(plan.moves().all(|step| step.slice.first() >= key("4000")));
}

#[test]
fn a_pin_holds_beside_replicas_and_round_after_round() {
    let slices = slices("abc", 32, 100);
    let mut round = round(&format!("task a b c\nreplicas 2..3\npin 8000..83ff a\n{slices}"));
    for at in 0..3 {
        let plan = plan(&round);
        assert_eq!(servers(&round, &plan, key("8123")), "a", "round {at}");
        let mut next = crate::model::assignment::Assignment::clone(&round.assignment);
        next.slices = carried_out(&round, &plan);
        round.loads = next.slices.iter().map(|(_, assigned)| assigned.load).collect();
        round.assignment = next.into();
    }
}

#[test]
fn a_pin_to_a_task_that_is_not_there_holds_nothing() {
    let slices = slices("ab", 32, 100);
    for tasks in ["task a b", "task a b c-"] {
        assert_eq!(
            plan(&round(&format!("{tasks}\npin 8000..ffff c\n{slices}"))).moves().count(),
            0
        );
    }
}

#[test]
fn a_frozen_job_moves_what_it_must_and_no_more() {
    let slices = slices("abcd", 32, 100).replace(" a 100", " a 300");
    let job = |tasks: &str| plan(&round(&format!("frozen\n{tasks}\nhot 0123 90\n{slices}")));
    assert_eq!(job("task a b c d").edits, [], "neither evened out, cut nor merged");
    assert_eq!(job("task a b c d e").moves().count(), 0, "nor filled");
    let lost = job("task a b c");
    assert_eq!(lost.moves().count(), 32);
    assert!(lost.moves().all(|step| step.reason == Reason::Lost));
    let drained = job("task a b c d-");
    assert_eq!(drained.moves().count(), 32);
    assert!(drained.moves().all(|step| step.reason == Reason::Drain));
}

#[test]
fn a_further_load_is_kept_within_its_band_as_well() {
    let slices = slices("abcd", 32, 100);
    let memory: String = (0..128).map(|at| if at < 32 { " 13" } else { " 10" }).collect();
    let round = round(&format!("task a b c d\nfurther 10%{memory}\n{slices}"));
    let plan = plan(&round);
    assert!(plan.moves().count() > 0, "the load is even, the memory is not");
    assert!(carried(&round, &plan).values().all(|load| *load <= 3_520 + 32));
    let mut carried = [0; 4];
    for (slice, assigned) in carried_out(&round, &plan).iter() {
        let at = round.assignment.slices.index_of(slice.first());
        let share = slice.width() as f64 / round.assignment.slices.slice_at(at).width() as f64;
        let memory = round.metrics[0].loads[at].milli() as f64 * share;
        let task = assigned.replicas.as_slice()[0].session.0 - u64::from(b'a');
        carried[task as usize] += memory as u64;
    }
    assert!(carried.iter().all(|memory| *memory <= 378), "{carried:?}");
}

#[test]
fn load_does_not_go_where_it_would_overload_the_memory() {
    let slices = slices("abc", 32, 100).replace(" a 100", " a 160").replace(" b 100", " b 60");
    let memory: String =
        (0..96).map(|at| if (32..64).contains(&at) { " 15" } else { " 13" }).collect();
    let plan = plan(&round(&format!("task a b c\nfurther 10%{memory}\n{slices}")));
    let to_b = plan.moves().filter(|step| step.to == Some(session("b"))).count();
    assert!(plan.moves().count() > 0);
    assert!(to_b <= 1, "b has room for one more slice's memory: {to_b}");
}

#[test]
fn of_two_slices_as_hot_the_one_that_is_cheaper_to_move_goes() {
    let slices = slices("ab", 32, 100).replacen(" a 100", " a 300", 2).replace(" a 100", " a 120");
    for (costs, first, second) in [("9 1", "a", "b"), ("1 9", "b", "a")] {
        let rest = " 5".repeat(62);
        let text = format!("task a b\nband adaptive 2%\ncost {costs}{rest}\n{slices}");
        let round = round(&text);
        let plan = plan(&round);
        let serve = ["0000", "0400"].map(|at| servers(&round, &plan, key(at)));
        assert_eq!(serve, [first, second], "{costs}");
    }
}

#[test]
fn the_pieces_of_a_cut_slice_share_its_cost_by_key_space() {
    let round = round("task a\ncost 1 1\n0000..7fff a 4000\n8000..ffff a 4000");
    let mut draft = Draft::new(&round, &Tuning::STANDARD);
    let [whole, first_quarter] = [0, 1].map(PartId::at);
    let half = draft.cut(first_quarter, key("c000"), 3_000).unwrap();
    let second_quarter = draft.cut(first_quarter, key("a000"), 1_000).unwrap();

    // Each part would relieve all of this excess, so the scores differ only by the costs.
    let excess = 500;
    let parts = [whole, half, first_quarter, second_quarter];
    let scores: Vec<u64> = draft.scores(LOAD, &parts, excess).map(|(_, score)| score).collect();
    let percent_of_whole = |score: &u64| (100 * scores[0] + score / 2) / score;
    let costs: Vec<u64> = scores.iter().map(percent_of_whole).collect();
    assert_eq!(costs, [100, 50, 25, 25]);
}

#[test]
fn load_in_flight_counts_on_both_sides() {
    // b just took a slice from a, and many callers still ask a for it. So c is given the excess of
    // d, not a.
    let slices = slices("abcd", 32, 100)
        .replace("4000..____ b 100", "4000..____ b 600")
        .replace(" a 100", " a 90")
        .replace(" d 100", " d 130");
    let takes = |flight: &str| {
        let round = round(&format!("task a b c d\n{flight}{slices}"));
        let plan = plan(&round);
        carried(&round, &plan)[&'a'] - 2_880
    };
    let settled = takes("");
    let flying = takes("flight 4000..41ff a\n");
    assert!(flying < settled, "{flying} of {settled}");
}

#[test]
fn in_a_rollout_what_is_drained_goes_to_the_newest_revision() {
    let slices = slices("abc", 32, 100);
    let text = format!(
        "task a- b c x\nrevision a v1\nrevision b v1\nrevision c v1\nrevision x v2\nbudget 0%\n{slices}"
    );
    let round = round(&text);
    let carried = carried(&round, &plan(&round));
    assert_eq!((carried[&'a'], carried[&'x']), (0, 3_200));
}

#[test]
fn the_budget_bounds_what_evening_out_moves() {
    let slices = slices("abcd", 32, 100).replace(" a 100", " a 900");
    for budget in [0, 1, 5, 20] {
        let plan = plan(&round(&format!("task a b c d e\nbudget {budget}%\n{slices}")));
        assert!(plan.moved().milli() <= plan.total.milli() * budget / 100, "{budget} %");
        assert_eq!(plan.moves().count() > 0, budget > 0);
    }
}

#[test]
fn slices_of_different_tasks_are_never_merged() {
    let mut text = String::from("task a b\n");
    for at in 0..256 {
        text += &format!("{:04x}..____ {} 1\n", at * 256, if at % 2 == 0 { "a" } else { "b" });
    }
    assert_eq!(plan(&round(&text)).edits, []);
}

#[test]
fn a_task_that_claims_a_billion_units_gives_what_it_has_and_no_other_task_moves() {
    let mut round = round(&format!("task a b c d\n{}", slices("abcd", 32, 100)));
    let claimed = Load::from_units(LOAD_MAX_UNITS).unwrap();
    round.loads[..32].fill(claimed);
    let plan = plan(&round);
    let liar = session("a");
    assert!(plan.moves().all(|step| step.from == Some(liar)));
    assert!(plan.moves().count() <= 32 * 4 / 3, "{}", plan.moves().count());
}

#[test]
fn a_single_slice_that_claims_a_billion_units_moves_next_to_nothing() {
    let mut round = round(&format!("task a b c d\n{}", slices("abcd", 32, 100)));
    round.loads[5] = Load::from_units(LOAD_MAX_UNITS).unwrap();
    let liar = session("a");
    assert!(plan(&round).moves().all(|step| step.from == Some(liar)));
}

#[test]
fn a_lost_slice_is_served_whole_though_a_piece_of_it_is_given_on_in_the_same_round() {
    // The task that takes the unserved slice is too hot then, and only a piece of it is small
    // enough to move on.
    let slices = slices("ab", 32, 100).replacen(" a 100", " 3000", 1);
    let round = round(&format!("task a b\nband adaptive 2%\n{slices}"));
    let after = carried_out(&round, &plan(&round));
    assert!(after.count() > 64, "it was cut");
    assert!(after.iter().all(|(_, assigned)| assigned.replicas.as_slice().len() == 1));
}
