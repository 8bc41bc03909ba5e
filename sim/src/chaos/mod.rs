//! Dicer's chaos test with our planner in place of Dicer's: recorded rounds, each with a new load,
//! other tasks and another spec.
//!
//! `spec_of` turns the `tolerance`, `max_load_hint`, `reservation_ratio`, `min_replicas` and
//! `max_replicas` of a round into the job's spec. Nothing else about the planner is set. The rounds
//! run through `ClusterState`, so a plan that the assigner would refuse is refused here, too. Our
//! plans are measured on the load map of the round; Dicer's figures come from the recording.

pub mod measures;
mod recording;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::planner::{self, BalancePolicy, Round};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::state::{ClusterState, CommandError};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::report::HotKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::{Band, BandOf, JobSpec, Ratio};
use mandoline_core::model::task::TaskInfo;

use crate::chaos::measures::{Measures, measure};
use crate::chaos::recording::RecordedRound;
use crate::input_lines::{InputError, InputLine, InputLines, InputProblem};

pub use crate::chaos::measures::PlannerSummary;

/// The result of a replay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ChaosReport {
    /// The number of rounds.
    pub rounds: usize,
    /// Our planner, on the load maps given.
    pub mandoline: PlannerSummary,
    /// Our plans on the load with the reservation added, in relation to the hint or the
    /// mean, whichever is greater. The recorded means show that Dicer's figures are computed in
    /// this way.
    pub reserved: PlannerSummary,
    /// Dicer, as recorded.
    pub dicer: PlannerSummary,
}

/// The measures of one round. `ChaosReport` describes the fields.
struct RoundMeasures {
    mandoline: Measures<f64>,
    reserved: Measures<f64>,
    dicer: Measures<f64>,
}

/// Replays a recording, plain or zstd. `clock` returns the CPU time of this thread; `done` is
/// called after each round.
pub fn replay(
    path: &Path,
    clock: &mut dyn FnMut() -> Duration,
    done: &mut dyn FnMut(),
) -> Result<ChaosReport, InputError> {
    let mut lines = InputLines::open(path)?;
    let mut line = InputLine::default();
    let mut service = ReplayedJob::default();
    let mut rounds: Vec<RoundMeasures> = Vec::new();
    while lines.next_into(&mut line)? {
        let recorded = RecordedRound::parse(&line.bytes);
        let measures = recorded.and_then(|recorded| Ok(service.replay_round(&recorded, clock)?));
        rounds.push(measures.map_err(|problem| {
            lines.error(Some(line.number), InputProblem::Round(Box::new(problem)))
        })?);
        done();
    }
    if rounds.is_empty() {
        return Err(lines.error(None, InputProblem::NoRound));
    }

    let summarize = |field: fn(&RoundMeasures) -> Measures<f64>| {
        PlannerSummary::of(&rounds.iter().map(field).collect::<Vec<_>>())
    };
    Ok(ChaosReport {
        rounds: rounds.len(),
        mandoline: summarize(|round| round.mandoline),
        reserved: summarize(|round| round.reserved),
        dicer: summarize(|round| round.dicer),
    })
}

/// The job of the recording, kept from round to round.
#[derive(Default)]
struct ReplayedJob {
    state: ClusterState,
    /// The number of registrations. Each is a new process.
    registrations: u64,
}

impl ReplayedJob {
    fn replay_round(
        &mut self,
        recorded: &RecordedRound,
        clock: &mut dyn FnMut() -> Duration,
    ) -> Result<RoundMeasures, CommandError> {
        let is_new = self.state.jobs.is_empty();
        self.state.apply(Command::ApplyJob { spec: spec_of(recorded), if_version: None })?;
        if is_new {
            // The first plan comes before any load, as in the recording.
            self.set_tasks(&recorded.tasks)?;
            self.plan(None, clock)?;
        }
        let before = self.assignment()?;
        self.set_tasks(&recorded.tasks)?;
        let ms = self.plan(Some(recorded), clock)?.as_secs_f64() * 1e3;
        let after = self.assignment()?;

        let hint = recorded.max_load_hint.milli() as f64;
        let mandoline = measure(&recorded.loads, &before, &after, ms, |_| hint);
        let loads = with_reservation(recorded);
        let reserved = measure(&loads, &before, &after, ms, |mean| hint.max(mean));
        Ok(RoundMeasures { mandoline, reserved, dicer: recorded.dicer })
    }

    fn assignment(&self) -> Result<Arc<Assignment>, CommandError> {
        Ok(Arc::clone(&self.state.job(&job())?.assignment))
    }

    /// Ends the sessions of tasks that are not in `tasks`, and begins sessions for new ones.
    fn set_tasks(&mut self, tasks: &[TaskName]) -> Result<(), CommandError> {
        let assignment = self.assignment()?;
        let known = |name: &TaskName| assignment.tasks.values().any(|task| task.info.name == *name);
        for task in assignment.tasks.values().filter(|task| !tasks.contains(&task.info.name)) {
            let session = task.session;
            let reason = EndReason::Lost;
            self.state.apply(Command::EndSession { job: job(), session, reason })?;
        }
        for name in tasks.iter().filter(|name| !known(name)) {
            self.registrations += 1;
            let address = format!("{name}:1").parse().expect("a task's name is a host's");
            let info = TaskInfo::new(name.clone(), self.registrations, address);
            self.state.apply(Command::Register { job: job(), info, stopped: None })?;
        }
        Ok(())
    }

    /// Plans a round and applies the plan. Returns the time for planning. Without `recorded` there
    /// is no load.
    fn plan(
        &mut self,
        recorded: Option<&RecordedRound>,
        clock: &mut dyn FnMut() -> Duration,
    ) -> Result<Duration, CommandError> {
        let round = self.round(recorded)?;
        let started_at = clock();
        let plan = planner::plan(&round);
        let took = clock().saturating_sub(started_at);
        self.state.apply(Command::ApplyPlan { job: job(), plan })?;
        Ok(took)
    }

    fn round(&self, recorded: Option<&RecordedRound>) -> Result<Round, CommandError> {
        let spec = &self.state.job(&job())?.spec;
        let assignment = self.assignment()?;
        let loads = match recorded {
            Some(recorded) => loads_of(&assignment, &recorded.loads),
            None => vec![Load::ZERO; assignment.slices.count()],
        };
        // A run with a single key is a hot key. The planner gets it with its own load, as tasks
        // report it.
        let hot = recorded.map_or_else(Vec::new, |recorded| {
            let keys = recorded.loads.iter().filter(|(slice, _)| slice.width() == 1);
            keys.map(|(slice, load)| HotKey::new(slice.first(), *load)).collect()
        });
        let fresh = recorded.is_none();
        Ok(Round { hot, fresh, ..Round::new(assignment, loads, BalancePolicy::from(spec)) })
    }
}

fn job() -> JobName {
    "chaos".parse().expect("it is a name")
}

/// Returns the spec for a round. The churn budget is unlimited, because Dicer has none.
fn spec_of(recorded: &RecordedRound) -> JobSpec {
    JobSpec {
        band: Band::Fixed { ratio: recorded.tolerance, of: BandOf::Hint },
        max_load_hint: Some(recorded.max_load_hint),
        reservation: recorded.reservation,
        churn_budget: Ratio::percent(100),
        replicas: recorded.replicas,
        ..JobSpec::new(job())
    }
}

/// Returns the load of each slice, in order.
fn loads_of(assignment: &Assignment, loads: &SliceMap<Load>) -> Vec<Load> {
    let of = |slice: Slice| {
        let parts = loads.touching(slice).map(|(run, load)| {
            let common = run.overlap(slice).expect("it touches the slice");
            load.share(common.width(), run.width())
        });
        parts.sum()
    };
    assignment.slices.iter().map(|(slice, _)| of(slice)).collect()
}

/// Returns the load map with the reservation, spread evenly over all keys.
fn with_reservation(recorded: &RecordedRound) -> SliceMap<Load> {
    let each = recorded.reservation.of(recorded.max_load_hint.milli());
    let reservation = Load::from_milli(each * recorded.tasks.len() as u64);
    recorded.loads.map(|run, load| *load + reservation.share(run.width(), Slice::FULL.width()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::recorded_traces;

    fn still() -> impl FnMut() -> Duration {
        || Duration::ZERO
    }

    fn round(resources: &str, load_map: &str, replicas: (u32, u32)) -> String {
        let (min, max) = replicas;
        format!(
            r#"{{"resources":{resources},"load_map":{load_map},"max_load_hint":1000,"tolerance":0.025,"reservation_ratio":0.1,"min_replicas":{min},"max_replicas":{max},"dicer":{{"over":0.5,"under":0.25,"churn_add":0.125,"churn_rem":0.125,"churn_lb":0.25,"ms":3}}}}"#
        )
    }

    fn check(text: &str) -> Result<ChaosReport, InputError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        replay(file.path(), &mut still(), &mut || {})
    }

    #[test]
    fn tasks_join_and_leave_between_rounds() {
        let even = r#"[["",800.0]]"#;
        let text = [
            round(r#"["a","b"]"#, even, (1, 1)),
            round(r#"["a","b","c","d"]"#, even, (1, 1)),
            round(r#"["c","d"]"#, even, (2, 2)),
            round(r#"["a","c"]"#, r#"[["",0.0]]"#, (1, 2)),
        ];
        let found = check(&text.join("\n")).unwrap();
        assert_eq!(found.rounds, 4);
        assert!(found.mandoline.over.max < 0.05, "{found:?}");
        // In the third round a and b leave, and each slice is wanted twice: half of the load is new
        // on c, half on d.
        assert!(found.mandoline.churn.max >= 0.5, "{found:?}");
        assert_eq!(found.dicer.churn.p50, 0.5);
    }

    #[test]
    fn a_bad_round_is_named_by_its_line() {
        let good = round(r#"["a"]"#, r#"[["",1.0]]"#, (1, 1));
        let cases = [
            (String::new(), ": the file has no round"),
            (format!("{good}\n\n{{}}\n"), ":3: the line is not a recorded round: missing field"),
            (format!("{good}\n0.5 key 1"), ":2: the line is not a recorded round: "),
            (round(r#"["a"]"#, r#"[["",1.0]]"#, (3, 2)), ":1: replicas is min 3, max 2"),
            (round("[]", r#"[["",1.0]]"#, (1, 1)), ":1: `resources` is empty"),
        ];
        for (text, expected) in cases {
            let error = check(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    #[ignore = "needs recorded traces"]
    fn recorded_rounds_say_of_dicer_what_is_published_of_it() {
        let path = recorded_traces::trace("dicer_chaos_seed1.jsonl.zst");
        let mut rounds = 0;
        let found = replay(&path, &mut still(), &mut || rounds += 1).unwrap();
        assert_eq!((found.rounds, rounds), (1_000, 1_000));
        let near =
            |found: f64, expected: f64| assert!((found - expected).abs() < 0.0005, "{found}");
        near(found.dicer.over.p50, 0.0137);
        near(found.dicer.over.p90, 0.0247);
        near(found.dicer.over.p99, 0.0984);
        near(found.dicer.over.max, 0.4648);
        near(found.dicer.under.p50, 0.0155);
        near(found.dicer.under.p99, 0.0471);
        near(found.dicer.churn.p50, 0.5523);
        near(found.dicer.churn.p99, 0.852);
    }
}
