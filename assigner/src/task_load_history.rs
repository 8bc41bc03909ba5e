//! The load of each task in the last half hour, so that the web page opens with a chart.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mandoline_core::log::state::Job;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::SessionId;

use crate::leader_loop::TaskMeasurement;

/// The loads of a job's tasks at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadSample {
    /// The time in milliseconds since 1970.
    pub at_ms: u64,
    /// The loads.
    pub loads: SampledLoads,
}

/// The lines of the chart at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SampledLoads {
    /// The load of each task, by name.
    Each(Vec<(TaskName, Load)>),
    /// The spread of the loads, if there are too many tasks to draw.
    Spread {
        /// The highest load.
        busiest: Load,
        /// The load in the middle.
        median: Load,
        /// The lowest load.
        idlest: Load,
    },
}

impl LoadSample {
    /// Takes a sample. Only the leader has measurements, so on other nodes it is empty.
    pub fn new(job: &Job, measurements: &BTreeMap<SessionId, TaskMeasurement>, at_ms: u64) -> Self {
        let loads = measurements.iter().filter_map(|(session, measurement)| {
            Some((&job.assignment.tasks.get(session)?.info.name, measurement.load))
        });
        Self { at_ms, loads: SampledLoads::of(loads) }
    }
}

impl SampledLoads {
    fn of<'a>(sessions: impl Iterator<Item = (&'a TaskName, Load)>) -> Self {
        // A task that reloads has several sessions, but keeps its one line in the chart.
        let mut by_name: BTreeMap<&TaskName, Load> = BTreeMap::new();
        for (name, load) in sessions {
            *by_name.entry(name).or_default() += load;
        }
        if by_name.len() <= LINES_MAX {
            return Self::Each(
                by_name.into_iter().map(|(name, load)| (name.clone(), load)).collect(),
            );
        }

        let mut loads: Vec<Load> = by_name.into_values().collect();
        loads.sort_unstable();
        Self::Spread {
            busiest: loads[loads.len() - 1],
            median: loads[loads.len() / 2],
            idlest: loads[0],
        }
    }
}

/// The newest samples of each job.
#[derive(Debug, Default)]
pub(crate) struct TaskLoadHistory(BTreeMap<JobName, VecDeque<LoadSample>>);

impl TaskLoadHistory {
    pub(crate) fn record(&mut self, job: &JobName, sample: LoadSample, samples_max: usize) {
        let samples = self.0.entry(job.clone()).or_default();
        samples.push_back(sample);
        samples.drain(..samples.len().saturating_sub(samples_max));
    }

    /// Forgets deleted jobs.
    pub(crate) fn retain(&mut self, exists: impl Fn(&JobName) -> bool) {
        self.0.retain(|job, _| exists(job));
    }

    /// Returns the samples of a job after a minute, oldest first.
    pub(crate) fn after(&self, job: &JobName, minute: u64) -> Vec<LoadSample> {
        let samples = self.0.get(job).into_iter().flatten();
        samples.filter(|sample| sample.at_ms / 60_000 > minute).cloned().collect()
    }
}

/// Returns the samples that each job keeps in a cluster with this many tasks.
pub(crate) fn samples_for(tasks: usize) -> usize {
    (LOADS_MAX / tasks.max(1)).clamp(1, SAMPLES_MAX)
}

/// Loads change once in a round, which by default takes this long.
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// More lines would only fill the chart.
const LINES_MAX: usize = 100;
/// The samples of half an hour.
const SAMPLES_MAX: usize = 180;
/// The loads in all samples, about 15 MB. A cluster with more than 3,300 tasks keeps less time.
const LOADS_MAX: usize = 600_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(names: &[TaskName]) -> SampledLoads {
        SampledLoads::of(names.iter().zip((1..).map(Load::from_milli)))
    }

    #[test]
    fn the_sessions_of_a_reloading_task_make_one_line() {
        let names = ["a", "b", "a"].map(|name| name.parse::<TaskName>().unwrap());
        let each =
            vec![(names[0].clone(), Load::from_milli(4)), (names[1].clone(), Load::from_milli(2))];
        assert_eq!(sample(&names), SampledLoads::Each(each));
    }

    #[test]
    fn a_large_job_has_only_its_spread() {
        let names: Vec<TaskName> = (0..101).map(|n| format!("t{n}").parse().unwrap()).collect();
        let [busiest, median, idlest] = [101, 51, 1].map(Load::from_milli);
        assert_eq!(sample(&names), SampledLoads::Spread { busiest, median, idlest });
    }

    #[test]
    fn old_samples_make_room_and_a_page_gets_only_those_that_it_lacks() {
        let job: JobName = "kv".parse().unwrap();
        let mut history = TaskLoadHistory::default();
        for minute in 1..=40 {
            history.record(&job, LoadSample { at_ms: minute * 60_000, loads: sample(&[]) }, 30);
        }
        assert_eq!(history.after(&job, 0)[0].at_ms, 11 * 60_000);
        assert_eq!(history.after(&job, 38).len(), 2);
        assert_eq!([0, 3_000, 20_000].map(samples_for), [180, 180, 30]);
    }
}
