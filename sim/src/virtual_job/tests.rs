//! The balancer alone, with the short rounds of `mandoline dev`.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;
use crate::percentile::Percentiles;
use crate::recorded_traces::trace;
use crate::replay::LoadReplay;
use crate::timed_request::TimedRequest;

const ONE: Load = Load::from_milli(1_000);

fn start(tasks: u32) -> VirtualJob {
    let spec = JobSpec {
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(1),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let mut job = VirtualJob::new(spec, Reporters::Tasks);
    for task in 0..tasks {
        job.join(task);
    }
    job
}

/// Plays a trace in two minutes. Returns the highest load over the mean, for each window of 5 s
/// after the first 20 s.
fn imbalances(job: &mut VirtualJob, events: &[TimedRequest]) -> Vec<f64> {
    let began = job.now();
    let speed = 120.0 / events.last().unwrap().at.as_secs_f64();
    let mut windows = BTreeMap::<u64, BTreeMap<SessionId, u64>>::new();
    for event in events {
        let at = event.at.mul_f64(speed);
        job.advance(began + at);
        let cost = Load::from_milli(event.weight * 1_000);
        let task = job.request(SliceKey::of(event.key.as_bytes()), cost).unwrap();
        *windows.entry(at.as_secs() / 5).or_default().entry(task).or_default() += event.weight;
    }
    let tasks = job.assignment().tasks.len() as f64;
    let imbalance = |loads: &BTreeMap<SessionId, u64>| {
        *loads.values().max().unwrap() as f64 * tasks / loads.values().sum::<u64>() as f64
    };
    windows.range(4..24).map(|(_, loads)| imbalance(loads)).collect()
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_load_stays_even_for_little_churn() {
    let path = trace("nasa_http_19950801.tsv.zst");
    let events: Vec<_> = LoadReplay::open(&path, None).unwrap().map(Result::unwrap).collect();
    for tasks in [4, 5] {
        let mut job = start(tasks);
        let before = job.churn().load;
        let median = Percentiles::of(imbalances(&mut job, &events)).unwrap().p50;
        let moved = job.churn().load - before;
        println!("{tasks} tasks: median {median:.3}, {moved} millionths of the load moved");
        assert!(median <= 1.25, "{tasks} tasks: {median}");
        // Twice the measured churn with 5 tasks.
        assert!(moved <= 600_000, "{tasks} tasks: {moved} millionths");
    }
}

#[test]
fn a_drained_task_gets_nothing_more() {
    let mut job = start(2);
    let leaving = job.join(2);
    job.drain(leaving);
    for key in 0..1_000_u64 {
        let task = job.request(SliceKey::of(&key.to_le_bytes()), ONE);
        assert!(task.is_some_and(|task| task != leaving), "key {key} went to {task:?}");
    }
}

/// On a busy machine, the few requests of a round arrive in bursts.
#[test]
fn noisy_load_leaves_most_keys_in_place_when_a_task_joins() {
    for seed in 0..200 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut job = start(4);
        let began = job.now();
        let before = job.churn().keys;
        for request in 0..300 {
            if prng.random_ratio(1, 30) {
                job.advance(began + Duration::from_millis(10 * request));
            }
            if request == 100 {
                job.join(4);
            }
            // About Zipf 1, over 100,000 keys.
            let key = 100_000_f64.powf(prng.random()) as u64;
            job.request(SliceKey::of(&key.to_le_bytes()), ONE);
        }
        job.advance(began + Duration::from_secs(3));
        let moved = job.churn().keys - before;
        assert!((1..500_000).contains(&moved), "seed {seed}: {moved} millionths of the keys moved");
    }
}
