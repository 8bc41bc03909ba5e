//! Records the load of each job over time, by key and by task, while this node leads. A new leader
//! begins anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use mandoline_core::balance::heat_map::{HeatColumn, HeatMaps};
use mandoline_core::balance::imbalance::{SessionLoad, loads_over_mean};
use mandoline_core::leader::machine::NextRound;
use mandoline_core::log::state::Job;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{SessionId, TaskPhase};
use mandoline_plumbing::lock::lock;
use tokio::time::{MissedTickBehavior, interval};

use crate::leader_loop::{LeaderHandle, TaskMeasurement};
use crate::raft::Consensus;
use crate::task_load_history::{LoadSample, SAMPLE_EVERY, TaskLoadHistory, samples_for};
use crate::wall_clock::wall_time;

/// The recorded load of all jobs. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct HeatRecorder(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    maps: HeatMaps,
    tasks: TaskLoadHistory,
}

impl HeatRecorder {
    /// Records until the end of the node.
    pub async fn run(self, consensus: Consensus, leader: LeaderHandle) {
        let mut tick = interval(SAMPLE_EVERY);
        let mut last_minute = 0;
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            if consensus.role().borrow().leader_term().is_none() {
                // The maps would have a gap for the time in which another node leads.
                *self.lock() = Recording::default();
                last_minute = 0;
                continue;
            }
            let minute = wall_time().as_millis() / 60_000;
            if minute + 1 < last_minute {
                // The clock was ahead and was corrected.
                *self.lock() = Recording::default();
            }
            last_minute = minute;
            let state = consensus.state();
            let all = leader.all_measurements().await;
            let samples_max = samples_for(all.values().map(BTreeMap::len).sum());
            for (name, measurements) in &all {
                let Ok(job) = state.job(name) else { continue };
                // Most jobs of a large cluster are idle, and need no look at their slices.
                let slices = match measurements.values().all(|task| task.load == Load::ZERO) {
                    true => Vec::new(),
                    false => slice_loads(job, leader.next_round(name.clone()).await.as_deref()),
                };
                let sample = LoadSample::new(job, measurements, wall_time().as_millis());
                let mut recording = self.lock();
                recording.maps.record(name, minute, &slices, busiest(job, measurements));
                recording.tasks.record(name, sample, samples_max);
            }
            let mut recording = self.lock();
            recording.maps.retain(|job| state.jobs.contains_key(job));
            recording.tasks.retain(|job| state.jobs.contains_key(job));
        }
    }

    /// Returns the loads of a job's tasks after a minute, oldest first.
    pub fn task_loads_after(&self, job: &JobName, minute: u64) -> Vec<LoadSample> {
        self.lock().tasks.after(job, minute)
    }

    /// Returns the columns of a job after a minute, oldest first.
    pub fn columns_after(&self, job: &JobName, minute: u64) -> Vec<HeatColumn> {
        self.lock().maps.columns_after(job, minute)
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        lock(&self.0)
    }
}

/// Returns the load of the busiest task over the mean, both relative to capacity. Returns `None` if
/// there are too few requests.
pub fn busiest(job: &Job, measurements: &BTreeMap<SessionId, TaskMeasurement>) -> Option<Ratio> {
    let is_significant = measurements.values().any(|task| !task.too_few_requests);
    let highest = loads_over_mean_of(job, measurements).into_values().max_by(f64::total_cmp);
    highest.filter(|_| is_significant).map(|ratio| Ratio::from_millionths((ratio * 1e6) as u32))
}

/// Returns the measured load of each task over the mean, by the task's name.
pub fn loads_over_mean_of<'a>(
    job: &'a Job,
    measurements: &BTreeMap<SessionId, TaskMeasurement>,
) -> BTreeMap<&'a str, f64> {
    loads_over_mean(job.assignment.tasks.values().map(|task| SessionLoad {
        task: task.info.name.as_str(),
        load: measurements.get(&task.session).map(|it| it.load).unwrap_or_default(),
        capacity: task.info.capacity.thousandths(),
        is_draining: task.phase == TaskPhase::Draining,
    }))
}

/// Returns the load of each slice, as the leader forecasts it. Without a forecast, returns the
/// stored loads.
pub fn slice_loads(job: &Job, next: Option<&NextRound>) -> Vec<(Slice, Load)> {
    match next.and_then(|next| next.round.as_ref()) {
        Some(round) => {
            let slices = round.assignment.slices.iter().map(|(slice, _)| slice);
            slices.zip(round.loads.iter().copied()).collect()
        }
        None => job.assignment.slices.iter().map(|(slice, it)| (slice, it.load)).collect(),
    }
}
