//! The simulator matches reality. One trace runs through `mandoline dev`, in real time over
//! sockets, and through the simulator, on a virtual clock. Both must give the same imbalance and
//! the same churn.
//!
//! Both begin with the same layout. Otherwise the first layout would depend on the order in which
//! the tasks register, and this test does not compare that. The remaining difference is chance: the
//! simulator does not know at which moment of a round the load began. So it simulates several
//! moments, and the real run must lie among their results, or within a tenth of them.
//!
//! One task joins and one drains before balance is measured. These moves are large compared with
//! those by chance. No key of the trace has more than one request in three hundred. In `nasa_http`,
//! the hottest key has one in fourteen. Whether that key moves at the start depends on the phase of
//! the round, and single runs differ by a quarter.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::SessionId;
use mandoline_sim::replay::LoadReplay;
use mandoline_sim::timed_request::TimedRequest;
use mandoline_tests::command::{json, mandoline};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;

use crate::figures::rehearsal::{Rehearsal, RehearsalFigures};
use crate::recorded_traces::trace;

const TASKS: usize = 5;
/// The run stays well below the capacity of two cores. The simulator could not match a proxy that
/// falls behind.
const RATE: f64 = 200.0;
/// One task joins and one drains before balance is measured. Together with the start, this causes
/// enough churn to make chance small beside it.
const JOIN_AT: Duration = Duration::from_secs(8);
const DRAIN_AT: Duration = Duration::from_secs(14);
const LENGTH: Duration = Duration::from_secs(40);

#[test]
#[ignore = "a measurement: needs an idle machine"]
fn a_trace_does_to_the_simulator_what_it_does_to_the_real_thing() {
    let path = trace("arc_oltp_pages.tsv.zst");
    let (sums, start) = real(&path);
    // Some more than are sent, since the rate is not exact.
    let sent = (RATE * LENGTH.as_secs_f64() * 1.2) as usize;
    let events: Vec<TimedRequest> =
        LoadReplay::open(&path, None).unwrap().take(sent).map(Result::unwrap).collect();
    let simulated = simulated(&events, &start);
    let of_real = |figure: &str| sums[figure].as_f64().unwrap();
    for (what, real, simulated) in [
        ("imbalance", of_real("imbalance_p50"), range(simulated.iter().map(|s| s.imbalance_p50))),
        ("load churn", of_real("load_churn"), range(simulated.iter().map(|s| s.load_churn))),
    ] {
        let (low, high) = simulated;
        println!("{what}: real {real:.3}, simulated {low:.3} to {high:.3}");
        // The start of a run decides much, so the simulator gives a range, and one real run lies
        // anywhere in it.
        let is_near = (low * 0.9..=high * 1.1).contains(&real);
        assert!(is_near, "{what}: real {real:.3}, simulated {low:.3} to {high:.3}");
    }
}

/// Returns the least and the greatest of these.
fn range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    values.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)))
}

/// The start of a real run.
struct Start {
    layout: SliceMap<SessionId>,
    /// The task that drains: `dev` started it first.
    leaves: SessionId,
}

/// Simulates the trace with the real run's layout, for several moments of the round.
fn simulated(events: &[TimedRequest], Start { layout, leaves }: &Start) -> Vec<RehearsalFigures> {
    let spec = JobSpec {
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(1),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let play = |idle, lag| {
        let rehearsal = Rehearsal {
            spec: spec.clone(),
            tasks: TASKS as u32,
            layout: layout.clone(),
            lag: Duration::from_millis(lag),
            idle: Duration::from_millis(idle),
            join_at: JOIN_AT,
            drain_at: (DRAIN_AT, *leaves),
            rate: RATE,
            length: LENGTH,
        };
        rehearsal.play(events)
    };
    let idles = (1_000..2_000).step_by(200);
    let phases = idles.flat_map(|idle| [50, 150, 250, 350, 450].map(|lag| (idle, lag)));
    phases.map(|(idle, lag)| play(idle, lag)).collect()
}

/// Runs the trace through `dev`, and returns its results and its first layout.
fn real(path: &Path) -> (Value, Start) {
    let tasks = TASKS.to_string();
    let rate = RATE.to_string();
    let length = format!("{}s", LENGTH.as_secs());
    let mut command = mandoline(&[
        "dev",
        "--json",
        "--port-base",
        "0",
        "--assigners",
        "1",
        "--tasks",
        &tasks,
        "--replay",
        "-",
        "--rate",
        &rate,
        "--for",
        &length,
        "--add-task-at",
        &format!("{}s", JOIN_AT.as_secs()),
        "--drain-task-at",
        &format!("{}s", DRAIN_AT.as_secs()),
    ]);
    let (input, mut feed) = std::io::pipe().unwrap();
    command.stdin(input);
    let mut dev = Process::spawn(command);
    let node = dev.line("assigners ").split_whitespace().next().unwrap().to_owned();
    // On a busy machine, the last task may join a moment later.
    let shown = until("every task to have slices", || {
        let shown = json(&["assignment", "show", "kv", "-o", "json", "--assigners", &node]);
        let slices = shown["slices"].as_array().unwrap();
        let tasks = slices.iter().filter_map(|slice| slice["replicas"][0]["task"].as_str());
        (tasks.collect::<BTreeSet<_>>().len() == TASKS).then_some(shown)
    });
    let slices = shown["slices"].as_array().unwrap();
    let run = |slice: &Value| {
        assert_eq!(slice["load"], 0.0, "the load began before the layout was asked for");
        let first = slice["slice"].as_str().unwrap().split_once("..").unwrap().0;
        let session = slice["replicas"][0]["session"].as_u64().unwrap();
        (SliceKey(u64::from_str_radix(first, 16).unwrap()), SessionId(session))
    };
    let layout = SliceMap::from_runs(slices.iter().map(run).collect()).unwrap();
    let replicas = slices.iter().map(|slice| &slice["replicas"][0]);
    let leaves = replicas.into_iter().find(|replica| replica["task"] == "kv-0").unwrap();
    let leaves = SessionId(leaves["session"].as_u64().unwrap());
    // The load begins now. The run ends before the trace does, which breaks the pipe.
    drop(std::io::copy(&mut std::fs::File::open(path).unwrap(), &mut feed));
    drop(feed);
    assert_eq!(dev.ended(), Some(0), "{}", dev.stderr());
    let out = dev.stdout();
    let sums: Value = serde_json::from_str(out.lines().last().unwrap()).unwrap();
    println!("{sums}");
    (sums, Start { layout, leaves })
}
