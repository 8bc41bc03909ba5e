//! Any number of routers against a hash ring, on a recorded trace.

use std::time::Duration;

use mandoline_core::model::spec::{Band, BandOf, JobSpec, Ratio, Spill};

use crate::fleet::Fleet;
use crate::llm::engine::EngineModel;
use crate::llm::experiment::{LlmExperiment, LlmPolicy};
use crate::llm::formats;
use crate::llm::trace::LlmTrace;
use crate::recorded_traces;

/// Returns the hits in percent and the 99th percentile to the first token, as means over the
/// traces. Each has its own seed.
fn means(traces: &[LlmTrace], servers: u32, policy: LlmPolicy, routers: u32) -> [f64; 2] {
    // As examples/llm/job.yaml.
    let spec = &JobSpec {
        spill: Some(Spill { cap: Ratio::percent(105) }),
        balance_every: Duration::from_secs(120),
        report_every: Duration::from_secs(120),
        band: Band::Fixed { ratio: Ratio::percent(75), of: BandOf::Mean },
        ..JobSpec::new("chat".parse().unwrap())
    };
    let fleet = &Fleet::steady(servers).unwrap();
    let model = EngineModel { cache_tokens: 524_288, prefill_rate: 8_000 };
    let mut sums = [0.0; 2];
    for (seed, trace) in (1..).zip(traces) {
        let outcome = LlmExperiment { trace, fleet, model, spec, seed }.run(policy, routers);
        sums = [sums[0] + outcome.hits * 100.0, sums[1] + outcome.first_token.p99];
    }
    sums.map(|sum| sum / traces.len() as f64)
}

fn check(is_heavy: bool) {
    let plain = formats::read(&recorded_traces::trace("llm/mooncake_conversation.jsonl.zst"));
    let mut traces = vec![plain.unwrap(); 5];
    for (seed, trace) in (1..).zip(&mut traces).filter(|_| is_heavy) {
        trace.add_heavy_sessions(seed).unwrap();
    }
    for servers in [4, 16] {
        let ring = means(&traces, servers, LlmPolicy::Ring, 1);
        for routers in [1, 2, 5] {
            let ours = means(&traces, servers, LlmPolicy::Mandoline, routers);
            let case =
                format!("{servers} servers, {routers} routers: {ours:.1?}, the ring {ring:.1?}");
            assert!(ours[0] >= ring[0] - 1.0 && ours[1] <= ring[1], "{case}");
        }
    }
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_sessions_have_the_hits_of_a_ring_and_wait_no_longer_with_any_number_of_routers() {
    check(false);
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_heavy_sessions_do_so_too() {
    check(true);
}
