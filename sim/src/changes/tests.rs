//! After each change, Mandoline is at least as even as a ring, at about a ring's hit rate.

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;

use crate::changes::case::{CaseEvent, ChangeCase, KeyPopularity};
use crate::changes::experiment::ChangeExperiment;
use crate::changes::figures::ChangeFigures;
use crate::recorded_traces::trace;
use crate::replay::LoadReplay;
use crate::virtual_job::Reporters;

/// Runs cases with the default spec, and fails with all limits that they miss.
fn check(cases: &[ChangeCase], rates: &[u32], reporters: Reporters) {
    let mut missed = Vec::new();
    for case in cases {
        // Fifty tasks have nothing to go by at two requests a second.
        for rate in rates.iter().filter(|rate| **rate > 2 || case.name != "grow-50") {
            let spec = JobSpec::new("kv".parse().unwrap());
            let experiment = ChangeExperiment { spec, reporters, rate: f64::from(*rate), seeds: 8 };
            let [ours, ring, _] = experiment.run(case, &|| ());
            for (limit, holds) in limits(case, *rate, &ours, &ring) {
                if !holds {
                    missed.push(format!(
                        "{} at {rate}/s: {limit}\n  {ours:.3?}\n  {ring:.3?}",
                        case.name
                    ));
                }
            }
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

/// Returns each limit, and whether it holds. The limits come from a model of the balancer, mostly
/// with three standard errors to spare.
fn limits(
    case: &ChangeCase,
    rate: u32,
    ours: &ChangeFigures,
    ring: &ChangeFigures,
) -> Vec<(&'static str, bool)> {
    if matches!(case.event, Some(CaseEvent::Tenant(_))) {
        // A ring hashes the whole key, so it never notices the tenant.
        return vec![
            ("busiest", ours.busiest <= 1.25 || rate == 2),
            ("moved", ours.moved < 0.3),
            ("settled", ours.settled_minutes <= 2.0 || rate == 2),
        ];
    }
    let name = case.name;
    // Fifty tasks need ten times the requests of a small job.
    let rate = if name == "grow-50" { rate / 10 } else { rate };
    let is_rollout = matches!(case.event, Some(CaseEvent::Rollout(_)));
    let is_resized = case.tasks.0 != case.tasks.1;
    let is_skewed =
        matches!(case.keys, KeyPopularity::Zipf { .. }) || matches!(name, "stays-hot" | "nasa");
    let behind_ring = match (name, rate) {
        (_, 2) => 0.15,
        ("bursts", _) => 0.10,
        _ => 0.05,
    };
    let busiest = match rate {
        20 if is_skewed => 1.22,
        200 if is_skewed => 1.12,
        _ => f64::MAX,
    };
    let (keys_least, keys_most) = if is_skewed { (0.0, 1.35) } else { (0.8, 1.2) };
    let hits_lost = match name {
        "was-hot" | "waves" | "rollout-disk" => 1.0,
        "stays-hot" | "rollout-same" => 0.03,
        _ => 0.015,
    };
    let moved = match name {
        _ if is_rollout => 1.6,
        _ if is_resized => 1.25 * ring.moved,
        "spike" => 0.1,
        _ => f64::MAX,
    };
    let moved_per_minute = match (name, &case.keys) {
        ("waves", _) => f64::MAX,
        ("bursts", _) => 0.025,
        (_, KeyPopularity::Uniform(_)) if !is_skewed => 0.002,
        _ => 0.01,
    };
    let settled_minutes = match name {
        _ if is_rollout => 4.0,
        _ if is_resized => 2.0,
        "spike" | "was-hot" => 2.0,
        _ => f64::MAX,
    };
    vec![
        ("busiest beside the ring's", ours.busiest <= ring.busiest + behind_ring),
        ("idlest beside the ring's", ours.idlest >= ring.idlest - behind_ring),
        ("busiest", ours.busiest <= busiest),
        ("key space", keys_least <= ours.keys_least && ours.keys_most <= keys_most),
        ("hit rate", ours.hit_rate >= ring.hit_rate - hits_lost),
        ("moved", ours.moved <= moved),
        ("moved per minute", ours.moved_per_minute <= moved_per_minute),
        ("settled", ours.settled_minutes <= settled_minutes),
    ]
}

#[test]
fn behind_a_proxy_each_change_ends_as_even_as_on_a_ring() {
    check(&ChangeCase::generated(), &[20], Reporters::Callers);
}

#[test]
fn with_return_slices_a_cache_on_disk_hits_as_often_as_on_a_ring() {
    let case = ChangeCase::generated().into_iter().find(|case| case.name == "rollout-disk");
    let spec = JobSpec { return_slices: true, ..JobSpec::new("kv".parse().unwrap()) };
    let experiment = ChangeExperiment { spec, reporters: Reporters::Callers, rate: 20.0, seeds: 8 };
    let [ours, ring, _] = experiment.run(&case.unwrap(), &|| ());
    assert!(ours.hit_rate >= ring.hit_rate - 0.015, "{ours:.3?} {ring:.3?}");
}

#[test]
#[ignore = "slow: a hundred million requests"]
fn at_low_and_high_rates_each_change_ends_as_even_as_on_a_ring() {
    check(&ChangeCase::generated(), &[2, 200], Reporters::Callers);
}

#[test]
#[ignore = "slow: twenty million requests"]
fn with_the_library_each_change_ends_as_even_as_on_a_ring() {
    check(&ChangeCase::generated(), &[20], Reporters::Tasks);
    check(&ChangeCase::generated(), &[20], Reporters::Both);
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_keys_end_as_even_as_on_a_ring() {
    let cases = |file: &str, cache_keys| {
        let requests = LoadReplay::open(&trace(file), None).unwrap();
        let keys = requests.map(|request| SliceKey::of(request.unwrap().key.as_bytes()));
        ChangeCase::recorded(keys.collect(), cache_keys)
    };
    check(&cases("cache2k_web12.tsv.zst", 500), &[2, 20], Reporters::Callers);
    let steady = cases("nasa_http_19950801.tsv.zst", 150).remove(0);
    check(&[ChangeCase { name: "nasa", ..steady }], &[2, 20], Reporters::Callers);
}
